//! Exports a consistent snapshot of all partitions, by locking all keys while each partition opens its view. A sorted
//! export merges the partitions, and an unsorted export reads them one after another.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http::Response;
use kvd_atomic::Failure;
use kvd_atomic::cbor::WireKey;
use kvd_types::{Database, Databases, Revision};
use kvd_wire::rest::body::Format;
use kvd_wire::rest::export::{Export, ExportEncoder};
use kvd_wire::rest::partitions::Revisions;
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::response::ResponseBuilder;
use tokio::time::{Instant, interval_at};
use tracing::debug;

use super::merged::Writer;
use super::records::{KeepAlive, OpenExport, Record, Records};
use super::wire::{WireId, ask};
use super::{RequestContext, spanned};
use crate::server::export::enter;
use crate::server::partitions::{Router, WirePrincipal};
use crate::server::rest::session::{Outgoing, Session};

/// The bytes of records requested at a time, divided among the partitions being merged.
const RECORDS_BYTES: usize = 2 << 20;

/// The buffer size in bytes at which output is sent to the client.
const FRAME_BYTES: usize = 256 << 10;

/// The per-partition exports that are still open.
struct Parts {
    router: Rc<Router>,
    open: RefCell<BTreeMap<u16, WireId>>,
}

impl Session {
    /// Serves an export. Errors are detected before streaming starts wherever possible.
    pub(super) async fn export_all(
        &self,
        export: Export<'_>,
        answer: &ResponseBuilder,
        asker: &RequestContext<'_>,
    ) -> Result<Response<Outgoing>, Problem> {
        let epoch = enter(&self.shared, &asker.principal, &export)?.epoch();
        let (export, router) = (export.into_owned(), self.router());
        let partitions = spanned(self.partitions(), &export.prefix);
        let open = OpenExport {
            prefix: WireKey(export.prefix.clone()),
            all_databases: export.all_databases,
            sorted: export.sorted,
            is_cbor: export.format == Format::Cbor,
            reads: self.reads_of(answer, partitions.len())?,
            who: Some(WirePrincipal::of(&asker.principal)),
            is_held: partitions.len() > 1
                && router.node().supports_prepared_locks()
                && !answer.reads(self.shared.reads).is_local(),
        };
        let parts = Parts { router: Rc::clone(router), open: RefCell::default() };
        let opened = match open.is_held {
            true => {
                let holding = router.with_partitions_locked(
                    WirePrincipal::of(&asker.principal),
                    partitions.clone(),
                    None,
                    async || parts.open(partitions.clone(), &open).await,
                );
                Box::pin(holding)
                    .await
                    .map_err(|failure| match failure {
                        Failure::OutcomeUnknown => Problem::no_leader(),
                        failure => self.failed(failure),
                    })
                    .and_then(|(opened, _)| opened)
            }
            false => parts.open(partitions.clone(), &open).await,
        };
        let (revisions, used) = match opened {
            Ok(opened) => opened,
            Err(problem) => {
                parts.hold(false).await;
                return Err(problem);
            }
        };
        let epoch = if partitions.len() == 1 { router.node().epoch_of(partitions.start) } else { epoch };
        let mut head = export.head(epoch, revisions.highest(), used);
        revisions.add_to(head.headers_mut());
        if answer.is_head() {
            parts.hold(false).await;
            return Ok(self.buffered(head.map(|()| Bytes::new())));
        }
        let (response, writer) = self.merged(head, asker, false);
        let period = self.shared.limits.transaction_idle_timeout / 3;
        tokio::task::spawn_local(parts.serve(export, revisions.highest(), writer, period));
        Ok(response)
    }
}

impl Parts {
    /// Opens the export in each partition, replacing those from an earlier attempt. Returns their revisions and the
    /// non-empty databases.
    async fn open(&self, partitions: Range<u16>, open: &OpenExport) -> Result<(Revisions, Databases), Problem> {
        self.hold(false).await;
        self.open.borrow_mut().clear();
        let opened = join_all(partitions.clone().map(|partition| ask(&self.router, partition, open))).await;
        let (mut revisions, mut used, mut failure) = (Revisions::default(), Databases::default(), None);
        for (partition, opened) in partitions.zip(opened) {
            match opened {
                Ok(opened) => {
                    self.open.borrow_mut().insert(partition, opened.id);
                    revisions.0.insert(partition, Revision(opened.revision));
                    used = opened.databases.into_iter().filter_map(Database::new).fold(used, Databases::with);
                }
                Err(problem) => failure = failure.or(Some(problem)),
            }
        }
        failure.map_or(Ok((revisions, used)), Err)
    }

    /// Streams the export, and sends each partition a keepalive once per `period`.
    async fn serve(self, export: Export<'static>, revision: Revision, writer: Writer, period: Duration) {
        let holding = async {
            let mut times = interval_at(Instant::now() + period, period);
            loop {
                times.tick().await;
                self.hold(true).await;
            }
        };
        let written = tokio::select! {
            written = self.write(&export, revision, &writer) => written,
            never = holding => never,
        };
        if let Err(problem) = written {
            writer.abort(problem).await;
        }
        drop(writer);
        self.hold(false).await;
    }

    async fn write(&self, export: &Export<'_>, revision: Revision, writer: &Writer) -> Result<(), Problem> {
        let mut to = Vec::new();
        let mut text = ExportEncoder::begin(export, revision, &mut to);
        let partitions: Vec<u16> = self.open.borrow().keys().copied().collect();
        for merged in partitions.chunks(if export.sorted { partitions.len() } else { 1 }) {
            let bytes = RECORDS_BYTES / merged.len();
            let firsts = join_all(merged.iter().map(|partition| self.next(*partition, bytes))).await;
            let mut sources = firsts.into_iter().collect::<Result<Vec<_>, _>>()?;
            // A min-heap with the next record of each partition.
            let heads = sources.iter_mut().enumerate().filter_map(|(at, source)| Some(Reverse((source.next()?, at))));
            let mut heads: BinaryHeap<Reverse<(Record, usize)>> = heads.collect();
            while let Some(Reverse(((_, record), at))) = heads.pop() {
                text.add(record.into(), &mut to);
                if to.len() >= FRAME_BYTES {
                    writer.write(std::mem::take(&mut to)).await;
                }
                // Check for a disconnect only between requests, because a partition's export cannot be closed while it
                // is being read.
                if writer.has_left() {
                    return Ok(());
                }
                if sources[at].len() == 0 {
                    sources[at] = self.next(merged[at], bytes).await?;
                }
                heads.extend(sources[at].next().map(|record| Reverse((record, at))));
            }
        }
        text.end(&mut to);
        writer.write(to).await;
        Ok(())
    }

    /// Fetches the next records of a partition. Returns none once the partition is exhausted.
    async fn next(&self, partition: u16, bytes: usize) -> Result<std::vec::IntoIter<Record>, Problem> {
        let Some(id) = self.open.borrow().get(&partition).copied() else { return Ok(Vec::new().into_iter()) };
        let (records, is_last) = ask(&self.router, partition, &Records(id, bytes)).await?;
        if is_last {
            self.open.borrow_mut().remove(&partition);
        }
        Ok(records.into_iter())
    }

    /// Keeps the open per-partition exports alive, or closes them if `is_needed` is false. The export on an unreachable
    /// partition times out, and its next read fails.
    async fn hold(&self, is_needed: bool) {
        let hold = async |(partition, id)| {
            if let Err(problem) = ask(&self.router, partition, &KeepAlive { id, is_needed }).await {
                debug!(partition, "cannot reach a partition during an export: {}", problem.detail());
            }
        };
        let open = self.open.borrow().clone();
        join_all(open.into_iter().map(hold)).await;
    }
}
