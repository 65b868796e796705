//! Exports a consistent snapshot of all partitions, by locking all keys while each partition opens its view. A sorted
//! export merges the partitions, and an unsorted export reads them one after another.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::{LocalBoxFuture, join_all};
use kvd_rest::body::Format;
use kvd_rest::export::{Export, ExportEncoder};
use kvd_rest::partitions::Revisions;
use kvd_two_phase::cbor::WireKey;
use kvd_types::{Database, Databases, Revision};
use tokio::time::{Instant, interval_at};
use tracing::debug;

use super::codec::WireId;
use super::records::{KeepAlive, OpenExport, Record, Records};
use super::router::Partitioned;
use super::rpc::WirePrincipal;
use crate::budget::account::Account;
use crate::context::Context;
use crate::error::StoreError;

/// The bytes of records requested at a time, divided among the partitions being merged.
const RECORDS_BYTES: usize = 2 << 20;

/// The buffer size in bytes at which output is sent to the client.
const FRAME_BYTES: usize = 256 << 10;

/// The records of one response that have not been merged yet.
type Fetched = std::vec::IntoIter<Record>;

/// An export of several partitions.
pub struct MergedExport {
    export: Export<'static>,
    pub revisions: Revisions,
    /// The databases that have keys.
    pub databases: Databases,
    has_collections: Cell<bool>,
    store: Rc<Partitioned>,
    /// The exports of the partitions that are still open.
    open: RefCell<BTreeMap<u16, WireId>>,
}

impl MergedExport {
    /// The memory that an export of short values holds while it runs.
    pub const MEMORY_BYTES: usize = 2 * RECORDS_BYTES;

    /// Opens an authorized export in each partition that it spans.
    pub async fn begin(
        store: &Rc<Partitioned>,
        cx: &Context<'_>,
        export: Export<'static>,
    ) -> Result<MergedExport, StoreError> {
        let partitions = store.node.spanned_by(&export.prefix);
        let principal = WirePrincipal::of(cx.principal);
        let request = OpenExport {
            prefix: WireKey(export.prefix.clone()),
            all_databases: export.all_databases,
            sorted: export.sorted,
            is_cbor: export.format == Format::Cbor,
            reads: store.node.reads_of(cx.reads, partitions.len())?,
            principal: Some(principal.clone()),
            is_held: partitions.len() > 1 && !cx.reads.is_local(),
        };

        let (revisions, databases, has_collections, open) = Default::default();
        let merged = MergedExport { export, revisions, databases, has_collections, store: Rc::clone(store), open };

        let open = async || merged.open(partitions.clone(), &request).await;
        let opened = if request.is_held {
            match Box::pin(store.with_partitions_locked(principal, partitions.clone(), None, open)).await {
                Ok((opened, _)) => opened,
                Err(StoreError::DecisionUnknown) => Err(StoreError::NoLeader),
                Err(error) => Err(error),
            }
        } else {
            open().await
        };
        match opened {
            Ok((revisions, databases)) => Ok(MergedExport { revisions, databases, ..merged }),
            Err(error) => {
                merged.close().await;
                Err(error)
            }
        }
    }

    /// Passes the export file to `send` in pieces, and keeps the partitions' exports alive meanwhile. Stops early once
    /// `is_cancelled` returns true. Large records are charged to `account`. Call [`MergedExport::close`] afterwards.
    pub async fn stream(
        &self,
        account: &Arc<Account>,
        send: impl AsyncFn(Vec<u8>),
        is_cancelled: impl Fn() -> bool,
    ) -> Result<(), StoreError> {
        self.keep_alive_during(self.write(account, send, is_cancelled)).await
    }

    /// Runs `work`, and keeps the partitions' exports from timing out meanwhile.
    pub async fn keep_alive_during<T>(&self, work: impl Future<Output = T>) -> T {
        let keeping_alive = async {
            let period = self.store.node.config.limits.transaction_idle_timeout / 3;
            let mut ticks = interval_at(Instant::now() + period, period);
            loop {
                ticks.tick().await;
                self.hold(true).await;
            }
        };

        tokio::select! {
            result = work => result,
            never = keeping_alive => never,
        }
    }

    /// Closes the partitions' exports.
    pub async fn close(self) {
        self.hold(false).await;
    }

    /// Opens the export in each partition, replacing those from an earlier attempt. Returns their revisions and the
    /// non-empty databases.
    async fn open(&self, partitions: Range<u16>, open: &OpenExport) -> Result<(Revisions, Databases), StoreError> {
        self.hold(false).await;
        self.open.borrow_mut().clear();
        let opened = join_all(partitions.clone().map(|partition| self.store.call(partition, open))).await;

        let mut revisions = Revisions::default();
        let mut used = Databases::default();
        let mut failure = None;
        for (partition, opened) in partitions.zip(opened) {
            match opened {
                Ok(opened) => {
                    self.open.borrow_mut().insert(partition, opened.id);
                    self.has_collections.update(|has| has || opened.has_collections);
                    revisions.0.insert(partition, Revision(opened.revision));
                    used = opened.databases.into_iter().filter_map(Database::new).fold(used, Databases::with);
                }
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        failure.map_or(Ok((revisions, used)), Err)
    }

    async fn write(
        &self,
        account: &Arc<Account>,
        send: impl AsyncFn(Vec<u8>),
        is_cancelled: impl Fn() -> bool,
    ) -> Result<(), StoreError> {
        let export = &self.export;
        let revision = self.revisions.highest();
        let mut buffer = Vec::new();
        let mut encoder = ExportEncoder::begin(export, revision, self.has_collections.get(), &mut buffer);
        let mut last_key = None;
        let partitions: Vec<u16> = self.open.borrow().keys().copied().collect();

        for merged in partitions.chunks(if export.sorted { partitions.len() } else { 1 }) {
            let bytes = RECORDS_BYTES / merged.len();
            let firsts = join_all(merged.iter().map(|partition| self.fetch(*partition, bytes, true))).await;
            let mut sources = firsts.into_iter().collect::<Result<Vec<_>, _>>()?;

            // A min-heap with the next record of each partition.
            let heads = sources.iter_mut().enumerate().filter_map(|(at, source)| Some(Reverse((source.next()?, at))));
            let mut heads: BinaryHeap<Reverse<(Record, usize)>> = heads.collect();
            while let Some(Reverse(((key, record), at))) = heads.pop() {
                // A large record is fetched only when its turn has come, so that a merge does not hold one for each partition.
                if record.is_empty() {
                    sources[at] = self.fetch_large(account, merged[at]).await?;
                    heads.extend(sources[at].next().map(|record| Reverse((record, at))));
                    continue;
                }

                encoder.add(record.into(), last_key.as_ref() != Some(&key), &mut buffer);
                last_key = Some(key);
                if buffer.len() >= FRAME_BYTES {
                    send(std::mem::take(&mut buffer)).await;
                }

                // Check for a disconnect only between requests, because a partition's export cannot be closed while it
                // is being read.
                if is_cancelled() {
                    return Ok(());
                }
                if sources[at].len() == 0 {
                    sources[at] = self.fetch(merged[at], bytes, true).await?;
                }
                heads.extend(sources[at].next().map(|record| Reverse((record, at))));
            }
        }

        encoder.end(&mut buffer);
        send(buffer).await;
        Ok(())
    }

    /// Fetches the next records of a partition, and returns none once the partition is exhausted. With `defers_large`, the last
    /// record can be empty, which announces a large record of its key.
    fn fetch(
        &self,
        partition: u16,
        bytes_max: usize,
        defers_large: bool,
    ) -> LocalBoxFuture<'_, Result<Fetched, StoreError>> {
        Box::pin(async move {
            let Some(id) = self.open.borrow().get(&partition).copied() else { return Ok(Vec::new().into_iter()) };
            let request = Records { id, bytes_max, defers_large };
            let (records, is_last) = self.store.call(partition, &request).await?;
            if is_last {
                self.open.borrow_mut().remove(&partition);
            }
            Ok(records.into_iter())
        })
    }

    /// Fetches the record that a partition has announced, once `account` has the memory. The caller must send it without waiting
    /// for anything else, because it has no charge until then.
    fn fetch_large<'a>(
        &'a self,
        account: &'a Arc<Account>,
        partition: u16,
    ) -> LocalBoxFuture<'a, Result<Fetched, StoreError>> {
        Box::pin(async move {
            let fetch = async || self.fetch(partition, 1, false).await;
            match account.bounded(fetch).await {
                Ok((fetched, _claims)) => fetched,
                Err(no_room) => {
                    // An export cannot skip a value, however large it is.
                    let mut charge = account.charge_for_data();
                    charge.insist(no_room.needed_bytes).await;
                    fetch().await
                }
            }
        })
    }

    /// Keeps the open per-partition exports alive, or closes them if `is_needed` is false. The export on an unreachable
    /// partition times out, and its next read fails.
    fn hold(&self, is_needed: bool) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            let hold = async |(partition, id)| {
                if let Err(error) = self.store.call(partition, &KeepAlive { id, is_needed }).await {
                    debug!(partition, "cannot reach a partition during an export: {error}");
                }
            };
            let open = self.open.borrow().clone();
            join_all(open.into_iter().map(hold)).await;
        })
    }
}
