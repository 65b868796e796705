//! Lists one partition's share of a page. The result is always sorted, because a position in key order is valid on
//! every replica, while a position in hash order is valid on only one.

use kvd_engine::{Awaited, Engine};
use kvd_rest::body::ListAnswer;
use kvd_rest::reads::Reads;
use kvd_rest::response::StoreContext;
use kvd_two_phase::cbor::WireKey;
use kvd_types::{Command, ListSorted, ListValues, Reply, SortedPage};
use minicbor::{Decode, Encode};

use super::codec::{RpcResult, Wire, text};
use super::router::{Handler, Target};
use super::rpc::{Kind, Repetition, Rpc, RpcTarget, WirePrincipal};
use crate::blocking;
use crate::context::Receipt;
use crate::error::StoreError;

/// A request for one partition's share of a page. The fields match those of a sorted list.
#[derive(Clone, Debug, Encode, Decode)]
pub(crate) struct Page {
    #[n(0)]
    pub prefix: WireKey,
    #[n(1)]
    pub(crate) delimiter: Option<WireKey>,
    #[n(2)]
    pub after: Option<WireKey>,
    #[n(3)]
    pub rest: Option<u64>,
    #[n(4)]
    pub limit: usize,
    /// The size limit for the returned keys and values. The last item may exceed it.
    #[n(5)]
    pub bytes_max: usize,
    #[n(6)]
    pub(crate) has_meta: bool,
    #[n(7)]
    pub(crate) has_values: bool,
    #[cbor(n(8), with = "text")]
    pub reads: Reads,
    #[n(9)]
    pub principal: Option<WirePrincipal>,
}

/// One partition's share of a page.
#[derive(Debug, Encode, Decode)]
pub(crate) struct Part {
    #[n(0)]
    pub page: Wire<ListAnswer>,
    /// A continuation ID that is valid for resuming after any name in the page.
    #[n(1)]
    pub rest: Option<u64>,
    #[n(2)]
    pub(crate) is_last: bool,
}

impl Rpc for Page {
    const KIND: Kind = Kind::Page;
    type Response = RpcResult<Part>;

    fn needs(&self) -> RpcTarget {
        if self.reads.is_local() { RpcTarget::Any } else { RpcTarget::LeaderAfterLocks }
    }

    fn repetition(&self) -> Repetition {
        Repetition::Read
    }
}

impl Handler for Page {
    async fn run(&self, at: &Target<'_>) -> Option<RpcResult<Part>> {
        let reading = async {
            at.check(self.principal.as_ref())?;
            at.group.wait_for_revision(self.reads).await?;
            let receipt = at.group.receipt();
            let request = self.clone();
            let engine = at.storage().engine.clone();

            let store = StoreContext { epoch: engine.epoch(), now: at.storage().now() };
            let part = blocking::run_metered(move |awaited| request.read(&engine, store, awaited)).await??;
            at.group.barrier(Receipt { reads: self.reads, ..receipt }).await.map(|()| part)
        };
        at.unless_moved(reading.await)
    }
}

impl Page {
    fn read(self, engine: &Engine, store: StoreContext, awaited: Awaited) -> Result<Part, StoreError> {
        let values = match (self.has_meta, self.has_values) {
            (_, true) => ListValues::Full,
            (true, false) => ListValues::Meta,
            (false, false) => ListValues::None,
        };

        let mut worker = engine.worker();
        // Every replica numbers its lists from 0. Offset the IDs by a per-replica value, so that an ID from another
        // replica matches no list here.
        let id_offset = u64::from(engine.cursor_at(&mut worker, 0).epoch.0);
        let database = self.prefix.0.database();
        let rest = self.rest.and_then(|rest| rest.checked_sub(id_offset));
        let delimiter = self.delimiter.map(|key| key.0);
        let after = self.after.map(|key| key.0.in_database(database));
        let list = ListSorted { prefix: self.prefix.0, delimiter, limit: self.limit, after, rest, values };

        worker.scan_while(awaited);
        worker.keep_shown_names();
        let reply = engine.execute(&mut worker, &Command::ListSorted(list));
        let Reply::SortedPage(mut page) = reply? else {
            unreachable!("ListSorted returns SortedPage");
        };

        let is_cut = cut(&mut page, self.has_values, self.bytes_max);
        let rest = page.rest.map(|rest| rest + id_offset);
        let is_last = page.after.is_none() && !is_cut;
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
