//! Lists one partition's share of a page. The result is always sorted, because a position in key order is valid on
//! every replica, while a position in hash order is valid on only one.

use kvd_atomic::cbor::WireKey;
use kvd_engine::{Awaited, Engine, Position};
use kvd_types::{Command, ListSorted, ListValues, Reply, SortedPage};
use kvd_wire::rest::body::ListAnswer;
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::reads::Reads;
use kvd_wire::rest::response::{ResponseBuilder, StoreContext};
use minicbor::{Decode, Encode};

use super::preauthorized;
use super::wire::{RpcResult, Wire, text, unless_moved};
use crate::server::authorize::Permission;
use crate::server::blocking;
use crate::server::partitions::{Kind, Rpc, RpcTarget, Sessions, WirePrincipal};

/// A request for one partition's share of a page. The fields match those of a sorted list.
#[derive(Clone, Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct Page {
    #[n(0)]
    pub(super) prefix: WireKey,
    #[n(1)]
    pub(super) delimiter: Option<WireKey>,
    #[n(2)]
    pub(super) after: Option<WireKey>,
    #[n(3)]
    pub(super) rest: Option<u64>,
    #[n(4)]
    pub(super) limit: usize,
    /// The size limit for the returned keys and values. The last item may exceed it.
    #[n(5)]
    pub(super) bytes_max: usize,
    #[n(6)]
    pub(super) has_meta: bool,
    #[n(7)]
    pub(super) has_values: bool,
    #[cbor(n(8), with = "text")]
    pub(super) reads: Reads,
    #[n(9)]
    pub(super) who: Option<WirePrincipal>,
}

/// One partition's share of a page.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct Part {
    #[n(0)]
    pub(super) page: Wire<ListAnswer>,
    /// A continuation ID that is valid for resuming after any name in the page.
    #[n(1)]
    pub(super) rest: Option<u64>,
    #[n(2)]
    pub(super) is_last: bool,
}

impl Rpc for Page {
    const KIND: Kind = Kind::Page;
    type Response = RpcResult<Part>;

    fn needs(&self) -> RpcTarget {
        if self.reads.is_local() { RpcTarget::Any } else { RpcTarget::LeaderAfterLocks }
    }

    fn is_read(&self) -> bool {
        true
    }

    async fn run(&self, sessions: &Sessions) -> Option<RpcResult<Part>> {
        let (executor, WireKey(prefix)) = (&sessions.executor, &self.prefix);
        let reading = async {
            self.who.iter().try_for_each(|who| who.check(sessions))?;
            let opened =
                preauthorized(&sessions.shared, &Permission::Scan(prefix.database(), prefix.as_bytes()))?.opened();
            executor.wait_for_revision(self.reads).await?;
            let (since, asked, engine) = (executor.leadership(), self.clone(), opened.engine.clone());
            let store = StoreContext { epoch: engine.epoch(), now: opened.now() };
            let part = blocking::run(move |awaited| asked.read(&engine, store, awaited)).await??;
            executor.wait_visible(Position::NONE, self.reads, since).await?;
            Ok(part)
        };
        unless_moved(sessions, reading.await)
    }
}

impl Page {
    fn read(self, engine: &Engine, store: StoreContext, awaited: Awaited) -> Result<Part, Problem> {
        let values = match (self.has_meta, self.has_values) {
            (_, true) => ListValues::Full,
            (true, false) => ListValues::Meta,
            (false, false) => ListValues::None,
        };
        let mut worker = engine.worker();
        // Every replica numbers its lists from 0. Offset the IDs by a per-replica value, so that an ID from another
        // replica matches no list here.
        let own = u64::from(engine.cursor_at(&mut worker, 0).epoch.0);
        let (database, rest) = (self.prefix.0.database(), self.rest.and_then(|rest| rest.checked_sub(own)));
        let (delimiter, after) = (self.delimiter.map(|key| key.0), self.after.map(|key| key.0.in_database(database)));
        let list = ListSorted { prefix: self.prefix.0, delimiter, limit: self.limit, after, rest, values };
        worker.scan_while(awaited);
        worker.keep_shown_names();
        let reply = engine.execute(&mut worker, &Command::ListSorted(list));
        let Reply::SortedPage(mut page) = reply.map_err(|error| ResponseBuilder::default().request_error(error))?
        else {
            unreachable!("ListSorted returns SortedPage");
        };
        let is_cut = cut(&mut page, self.has_values, self.bytes_max);
        let (rest, is_last) = (page.rest.map(|rest| rest + own), page.after.is_none() && !is_cut);
        Ok(Part { page: Wire(ListAnswer::of_partition(store, values, page)), rest, is_last })
    }
}

/// Truncates a page after the item that takes it over `bytes_max`. Returns whether any item was removed.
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
