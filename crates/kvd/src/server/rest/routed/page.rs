//! One partition's part of a page. It is always sorted, because a place among sorted keys is good at every replica, and a place
//! among hashes only at one.

use kvd_atomic::cbor::SentKey;
use kvd_engine::{Awaited, Engine, Position};
use kvd_types::{Command, ListSorted, ListValues, Reply, SortedPage};
use kvd_wire::rest::body::ListAnswer;
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::reads::Reads;
use kvd_wire::rest::response::{Answer, Store};
use minicbor::{Decode, Encode};

use super::judged;
use super::sent::{Done, Sent, text, unless_moved};
use crate::server::blocking;
use crate::server::door::Request;
use crate::server::partitions::{Kind, Needs, Sessions, Who, Work};

/// Asks for such a part. The fields are those of a sorted list.
#[derive(Clone, Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct Page {
    #[n(0)]
    pub(super) prefix: SentKey,
    #[n(1)]
    pub(super) delimiter: Option<SentKey>,
    #[n(2)]
    pub(super) after: Option<SentKey>,
    #[n(3)]
    pub(super) rest: Option<u64>,
    #[n(4)]
    pub(super) limit: usize,
    /// Of keys and of values that are shown; one item may exceed them alone.
    #[n(5)]
    pub(super) bytes_max: usize,
    #[n(6)]
    pub(super) has_meta: bool,
    #[n(7)]
    pub(super) has_values: bool,
    #[cbor(n(8), with = "text")]
    pub(super) reads: Reads,
    #[n(9)]
    pub(super) who: Option<Who>,
}

/// Such a part.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct Part {
    #[n(0)]
    pub(super) page: Sent<ListAnswer>,
    /// Good after any name of the page.
    #[n(1)]
    pub(super) rest: Option<u64>,
    #[n(2)]
    pub(super) is_last: bool,
}

impl Work for Page {
    const KIND: Kind = Kind::Page;
    type Done = Done<Part>;

    fn needs(&self) -> Needs {
        if self.reads.is_local() { Needs::Any } else { Needs::LeaderAfterHolds }
    }

    fn is_read(&self) -> bool {
        true
    }

    async fn run(&self, sessions: &Sessions) -> Option<Done<Part>> {
        let (executor, SentKey(prefix)) = (&sessions.executor, &self.prefix);
        let reading = async {
            self.who.iter().try_for_each(|who| who.check(sessions))?;
            let opened = judged(&sessions.shared, &Request::Walk(prefix.database(), prefix.as_bytes()))?.opened();
            executor.has(self.reads).await?;
            let (since, asked, engine) = (executor.reign(), self.clone(), opened.engine.clone());
            let store = Store { epoch: engine.epoch(), now: opened.now() };
            let part = blocking::run(move |awaited| asked.read(&engine, store, awaited)).await??;
            executor.reach(Position::NONE, self.reads, since).await?;
            Ok(part)
        };
        unless_moved(sessions, reading.await)
    }
}

impl Page {
    fn read(self, engine: &Engine, store: Store, awaited: Awaited) -> Result<Part, Problem> {
        let values = match (self.has_meta, self.has_values) {
            (_, true) => ListValues::Full,
            (true, false) => ListValues::Meta,
            (false, false) => ListValues::None,
        };
        let mut worker = engine.worker();
        // Each replica numbers its lists from 0. With this, the number from another replica names no list here.
        let own = u64::from(engine.cursor_at(&mut worker, 0).epoch.0);
        let (database, rest) = (self.prefix.0.database(), self.rest.and_then(|rest| rest.checked_sub(own)));
        let (delimiter, after) = (self.delimiter.map(|key| key.0), self.after.map(|key| key.0.in_database(database)));
        let list = ListSorted { prefix: self.prefix.0, delimiter, limit: self.limit, after, rest, values };
        worker.walk_while(awaited);
        worker.keep_shown_names();
        let reply = engine.execute(&mut worker, &Command::ListSorted(list));
        let Reply::SortedPage(mut page) = reply.map_err(|error| Answer::default().refuse_whole(error))? else {
            unreachable!("a sorted list is answered with such a page");
        };
        let is_cut = cut(&mut page, self.has_values, self.bytes_max);
        let (rest, is_last) = (page.rest.map(|rest| rest + own), page.after.is_none() && !is_cut);
        Ok(Part { page: Sent(ListAnswer::of_partition(store, values, page)), rest, is_last })
    }
}

/// Ends a page with the item that brings it to `bytes_max`. Returns whether one came after it.
fn cut(page: &mut SortedPage, has_values: bool, bytes_max: usize) -> bool {
    let mut bytes = 0;
    let beyond = page.items.iter().position(|item| {
        let is_beyond = bytes > bytes_max;
        bytes += item.key.len() + if has_values { item.entry.value.len() } else { 0 };
        is_beyond
    });
    let Some(beyond) = beyond else { return false };
    page.prefixes.retain(|prefix| *prefix < page.items[beyond].key);
    page.items.truncate(beyond);
    true
}
