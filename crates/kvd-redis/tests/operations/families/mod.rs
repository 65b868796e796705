//! Describes how to generate the requests of each family of commands, and how to compare their replies.

mod dumps;
mod geo;
mod hashes;
mod hyperloglogs;
mod lists;
mod sets;
mod sort;
mod sorted_sets;
mod streams;

use std::collections::BTreeSet;

use crate::generator::Random;
use crate::reply::Reply;
use crate::{Request, Target};

pub(crate) const FAMILIES: &[Family] = &[
    dumps::FAMILY,
    geo::FAMILY,
    hashes::FAMILY,
    hyperloglogs::FAMILY,
    lists::FAMILY,
    sets::FAMILY,
    sort::FAMILY,
    sorted_sets::FAMILY,
    streams::FAMILY,
    streams::GROUPS,
];

pub(crate) struct Family {
    pub(crate) name: &'static str,
    /// The templates of requests, each with its relative frequency. [`crate::generator`] describes their syntax.
    pub(crate) templates: &'static [(usize, &'static str)],
    /// Returns a random argument for a placeholder of this family.
    pub(crate) argument: fn(&str, &mut Random) -> Option<String>,
    /// Returns whether Redis defines the result of a request, given its current data. Other requests are skipped.
    pub(crate) is_defined: fn(&Request, &mut dyn Target) -> bool,
    /// Removes the permitted differences from two successful replies, which must then be equal.
    pub(crate) reconcile: fn(&mut Exchange<'_>),
}

/// A request that kvd and Redis have both executed.
pub(crate) struct Exchange<'a> {
    pub(crate) request: &'a Request,
    pub(crate) kvd: Side<'a>,
    pub(crate) redis: Side<'a>,
}

pub(crate) struct Side<'a> {
    pub(crate) reply: Reply,
    /// The request's keyspace notifications, as `key event`.
    pub(crate) events: Vec<String>,
    /// The target accepts further requests, such as those that make the data equal again after a random choice.
    pub(crate) target: &'a mut dyn Target,
}

impl Exchange<'_> {
    /// Changes both replies in the same way.
    pub(crate) fn normalize(&mut self, change: impl Fn(&mut Reply)) {
        change(&mut self.kvd.reply);
        change(&mut self.redis.reply);
    }

    /// Empties the strings of both replies, which leaves only their shapes to compare.
    pub(crate) fn clear_strings(&mut self) {
        self.normalize(|reply| {
            reply.walk(&mut |reply| {
                if let Reply::Bytes(text) | Reply::Double(text) = reply {
                    text.clear();
                }
            });
        });
    }

    /// Accepts that kvd sends no notification for a write that changes nothing, whereas Redis sends one.
    pub(crate) fn accept_unchanged(&mut self) {
        if self.kvd.events.is_empty() {
            self.redis.events.clear();
        }
    }

    /// Checks the random members of HRANDFIELD, SRANDMEMBER or ZRANDMEMBER with `lookup`, a command that reads one member.
    pub(crate) fn check_sample(&mut self, lookup: &str) {
        let request = self.request;
        let strings = self.kvd.reply.strings();
        let members = strings.chunks(if request.len() == 4 { 2 } else { 1 });
        if request.get(2).is_some_and(|count| !count.starts_with(b"-")) {
            assert_eq!(members.clone().collect::<BTreeSet<_>>().len(), members.len(), "a member is repeated");
        }

        for member in members {
            let mut found = self.kvd.target.call(&vec![lookup.into(), request[1].clone(), member[0].clone()]);
            let exists = !matches!(found, Reply::Null | Reply::Integer(0));
            assert!(exists && found.strings().starts_with(&member[1..]), "a random member is not in the collection");
        }
        self.clear_strings();
    }

    /// Continues HSCAN, SSCAN or ZSCAN to the end, and replaces each reply with the sorted members. A member has `width` items.
    pub(crate) fn complete_scans(&mut self, width: usize) {
        for side in [&mut self.kvd, &mut self.redis] {
            let mut request = self.request.clone();
            let mut members = Vec::new();
            // Each server has its own cursors, so a scan that starts elsewhere is not comparable.
            request[2] = b"0".to_vec();

            loop {
                let mut reply = side.target.call(&request);
                let [Reply::Bytes(cursor), page] = reply.items() else { panic!("a scan returns {reply}") };
                members.extend(page.items().chunks(width).map(<[Reply]>::to_vec));
                request[2] = cursor.clone();
                if cursor == b"0" {
                    break;
                }
            }

            members.sort();
            members.dedup();
            side.reply = Reply::Array(members.concat());
        }
    }
}
