//! Compares each member's data after a round with the acknowledged writes and with the other members.

use std::collections::{BTreeMap, BTreeSet};

use kvd_client::{Etag, ListOptions, ListValues, Reads, Revision};

use crate::clients::RoundContext;
use crate::clients::writes::Written;
use crate::group::Group;
use crate::settle::SETTLE;
use crate::systems::Client;
use crate::time::until;

/// The keys of a run on one member, with their values and versions.
type Contents = BTreeMap<String, (String, Etag)>;

/// Checks that the members are identical and have all acknowledged writes and no rejected ones. Also checks that no
/// revision was reused, including the other workloads' `revisions`, which are pairs of partition and revision.
pub(crate) fn check_members(
    group: &Group,
    context: &RoundContext,
    written: &[Written],
    revisions: Vec<(usize, u64)>,
) -> Result<(), String> {
    // Retry if the members differ, because a write with an unknown outcome or an expiry can happen between two
    // listings. A lost write fails immediately.
    let contents = until(SETTLE, || {
        let listings = list_all(group, context)?;
        for (at, listing) in listings.iter().enumerate() {
            let get = |key: &str| Ok(listing.get(key).map(|(value, _)| value.clone()));
            if let Err(flaw) = compare(&group.name(at).to_string(), written, get) {
                return Ok(Err(flaw));
            }
        }

        for (at, other) in listings.iter().enumerate() {
            if let Some(key) =
                listings[0].keys().chain(other.keys()).find(|key| listings[0].get(*key) != other.get(*key))
            {
                return Err(format!(
                    "{} has {:?} for {key}, but {} has {:?}",
                    group.name(0),
                    listings[0].get(key).map(abridged),
                    group.name(at),
                    other.get(key).map(abridged)
                ));
            }
        }
        Ok(Ok(listings.into_iter().next().expect("there are members")))
    })??;

    if context.partitions.is_some() {
        let placements = group.placements()?;
        let is_foreign = |key: &str, tag: &Etag| tag.epoch.to_string() != placements[context.partition_of(key)].epoch;
        if let Some((key, (_, tag))) = contents.iter().find(|(key, (_, tag))| is_foreign(key, tag)) {
            return Err(format!("the ETag {tag} of {key} does not name the key's partition"));
        }
    }

    let keys = written.iter().flat_map(|client| client.acknowledged.keys());
    let written_revisions = keys.map(|key| (context.partition_of(key), contents[key].1.revision.0));
    let mut seen = BTreeSet::new();
    match written_revisions.chain(revisions).find(|revision| !seen.insert(*revision)) {
        Some((partition, revision)) => {
            Err(format!("two acknowledged writes have revision {revision} of partition {partition}"))
        }
        None => Ok(()),
    }
}

/// Describes a value without repeating all of a large one.
fn abridged((value, etag): &(String, Etag)) -> String {
    format!("{value:.60} ({} bytes, ETag {etag})", value.len())
}

/// Lists the keys of every member after it has applied the newest commit of each partition.
fn list_all(group: &Group, context: &RoundContext) -> Result<Vec<Contents>, String> {
    let client = context.rest(&context.addresses);
    let mut newest = Vec::new();
    for key in context.all().map(|partition| context.key(partition, "newest")) {
        let set = client.set(&key, "1").map_err(|error| error.to_string())?;
        newest.push((key, set.etag.ok_or("a write has no revision")?.revision));
    }

    let list = |at| {
        list(group, context, at, &newest).map_err(|error| {
            format!("the cluster reported full redundancy, but {} cannot be read: {error}", group.name(at))
        })
    };
    (0..group.size()).map(list).collect()
}

/// Lists a member's keys with local reads, which use the member's own replica if it has one.
fn list(
    group: &Group,
    context: &RoundContext,
    at: usize,
    newest: &[(String, Revision)],
) -> Result<Contents, kvd_client::Error> {
    let client = group.client(at);
    for (key, revision) in newest {
        client.reading(Reads::Local(*revision)).get(key)?;
    }

    let options =
        ListOptions { values: ListValues::Full, limit: Some(10_000), ..ListOptions::of_prefix(context.prefix.clone()) };
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();

    let mut contents = Contents::new();
    for page in client.reading(Reads::Local(Revision(0))).pages(options) {
        for item in page?.items {
            let tag = item.meta.and_then(|meta| meta.etag).expect("it is committed");
            contents.insert(text(item.key.as_bytes()), (text(&item.value.expect("values were asked for")), tag));
        }
    }
    Ok(contents)
}

/// Checks the writes to Redis or etcd by reading each key from a member that accepts writes.
pub(crate) fn check_keys(context: &RoundContext, written: &[Written]) -> Result<(), String> {
    let mut clients: Vec<Box<dyn Client>> =
        context.addresses.iter().map(|address| context.system.client(*address)).collect();
    clients.retain_mut(|client| client.set(&[("settled".to_owned(), "1".to_owned())])[0].is_ok());
    compare("the cluster", written, |key| {
        let found = clients.iter_mut().find_map(|client| client.get(key).ok());
        found.ok_or_else(|| format!("cannot read {key}"))
    })
}

fn compare(
    source: &str,
    written: &[Written],
    mut get: impl FnMut(&str) -> Result<Option<String>, String>,
) -> Result<(), String> {
    let mut lost = 0;
    let mut example = String::new();
    for client in written {
        for (key, value) in &client.acknowledged {
            if get(key)?.as_ref() != Some(value) {
                lost += 1;
                example = key.clone();
            }
        }
        if let Some(key) = client.refused.iter().find(|key| matches!(get(key), Ok(Some(_)))) {
            return Err(format!("{source} has {key}, although the write was rejected"));
        }
    }
    if lost == 0 { Ok(()) } else { Err(format!("{source} has lost {lost} acknowledged writes, {example} among them")) }
}
