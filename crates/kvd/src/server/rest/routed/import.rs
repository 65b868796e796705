//! Imports a file into a partitioned store in batches. The next batch starts only after every partition has committed
//! its share of the previous one. After a failure, all items before `items_done` are stored, and some items of the
//! failed batch may be.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use http::Response;
use hyper::body::Incoming;
use kvd_atomic::LockSet;
use kvd_atomic::cbor::bytes as as_bytes;
use kvd_engine::Position;
use kvd_types::{Command, Database, Partitions};
use kvd_wire::rest::body::ImportAnswer;
use kvd_wire::rest::import::{Import, ImportChunk, ImportReader, pack, unpack};
use kvd_wire::rest::partitions::Revisions;
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::reads::Reads;
use kvd_wire::rest::response::ResponseBuilder;
use minicbor::{Decode, Encode};

use super::preauthorized;
use super::wire::{RpcResult, Wire, ask, unless_moved};
use crate::server::authorize::{Permission, Principal};
use crate::server::blocking;
use crate::server::import::{ImportSink, Pending, commit, read_all, unexpired_commands};
use crate::server::partitions::{Kind, Rpc, Sessions, WirePrincipal};
use crate::server::rest::Session;
use crate::server::state::ServerState;

/// The number of items in an import batch. It equals the default batch limit, because all items may belong to one
/// partition.
const BATCH_ITEMS: usize = 10_000;

/// One partition's items from an import batch. They are written in a single commit.
#[derive(Clone, Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct Sets(#[n(0)] Vec<Packed>, #[n(1)] Option<WirePrincipal>);

#[derive(Clone, Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
#[cbor(transparent)]
struct Packed(#[cbor(n(0), with = "as_bytes")] Bytes);

/// The state of an import in progress.
struct Splitter<'s> {
    session: &'s Session,
    principal: Principal,
    reader: ImportReader,
    /// The totals of the completed batches.
    done: ImportAnswer,
    revisions: Revisions,
}

/// One batch of parsed items, grouped by partition.
struct ImportBatch {
    /// The number of input bytes that the batch consumed.
    bytes: usize,
    sets: BTreeMap<u16, Sets>,
    /// The error in the input that follows the batch, if any.
    refusal: Option<Problem>,
}

impl Session {
    /// Imports the file in `body`, either entirely into `target` or into the database that each item names.
    pub(super) async fn import_all(
        &self,
        principal: &Principal,
        import: Import,
        target: Option<Database>,
        answer: &ResponseBuilder,
        body: &mut Incoming,
    ) -> Result<Response<Bytes>, Problem> {
        self.shared.authorize(principal, &Permission::Import)?;
        let (reader, (done, revisions)) = (ImportReader::new(import).with_target(target), Default::default());
        let mut splitter = Splitter { session: self, principal: principal.clone(), reader, done, revisions };
        let outcome = read_all(&self.shared, body, &mut splitter).await;
        let Splitter { reader, done, revisions, .. } = splitter;
        let (revision, skipped) = (revisions.highest(), done.items - done.created - done.replaced);
        match outcome {
            Ok(()) => Ok(answer.merged(&revisions, &ImportAnswer { revision, skipped, ..done })),
            Err(problem) if reader.can_resume() => Err(problem.after_items(done.items)),
            Err(problem) => Err(problem),
        }
    }
}

impl ImportSink for Splitter<'_> {
    async fn consume(&mut self, read: &mut Pending<'_>, is_end: bool) -> Result<(), Problem> {
        loop {
            // The client's token may have changed since the upload began.
            self.principal = self.session.shared.refresh_principal(&self.principal)?;
            let (shared, partitions) = (Arc::clone(&self.session.shared), self.session.partitions());
            let (principal, mut reader, mut bytes) =
                (self.principal.clone(), self.reader.clone(), std::mem::take(&mut read.bytes));
            let splitting = blocking::run(move |_| {
                let round = split(&shared, partitions, &principal, reader.read(&bytes, is_end, BATCH_ITEMS))?;
                bytes.drain(..round.bytes);
                Ok::<_, Problem>((round, reader, bytes))
            });
            let round;
            (round, self.reader, read.bytes) = splitting.await??;
            self.set(&round.sets).await?;
            self.done.items = self.reader.items();
            if round.bytes == 0 || round.refusal.is_some() {
                return round.refusal.map_or(Ok(()), Err);
            }
        }
    }
}

impl Splitter<'_> {
    async fn set(&mut self, sets: &BTreeMap<u16, Sets>) -> Result<(), Problem> {
        let setting = sets.iter().map(|(partition, sets)| ask(self.session.router(), *partition, sets));
        for (partition, outcome) in sets.keys().zip(join_all(setting).await) {
            let Wire(part) = outcome.map_err(|problem| {
                let detail = format!("{}; other partitions may have stored later items", problem.detail());
                if sets.len() > 1 { problem.with_detail(detail) } else { problem }
            })?;
            self.done.created += part.created;
            self.done.replaced += part.replaced;
            self.revisions.0.insert(*partition, part.revision);
        }
        Ok(())
    }
}

/// Checks permissions for the parsed items, and groups them by partition.
fn split(
    shared: &ServerState,
    partitions: Partitions,
    principal: &Principal,
    read: ImportChunk<'_>,
) -> Result<ImportBatch, Problem> {
    let mut sets: BTreeMap<u16, Sets> = BTreeMap::new();
    for set in &read.sets {
        sets.entry(partitions.of(set.key.as_bytes()))
            .or_insert_with(|| Sets(Vec::new(), Some(WirePrincipal::of(principal))))
            .0
            .push(Packed(pack(set).into()));
    }
    shared.authorize(principal, &Permission::Run(&read.sets.into_iter().map(Command::Set).collect::<Vec<_>>()))?;
    Ok(ImportBatch { bytes: read.bytes, sets, refusal: read.decode_error })
}

impl Rpc for Sets {
    const KIND: Kind = Kind::Sets;
    type Response = RpcResult<Wire<ImportAnswer>>;

    fn footprint(&self) -> LockSet {
        LockSet::Whole
    }

    fn is_repeatable(&self) -> bool {
        false
    }

    async fn run(&self, sessions: &Sessions) -> Option<Self::Response> {
        sessions.executor.wait_for_clock().await;
        let (since, shared, sets) = (sessions.executor.leadership(), Arc::clone(&sessions.shared), self.clone());
        let setting = async {
            self.1.iter().try_for_each(|who| who.check(sessions))?;
            let (done, position) = blocking::run(move |_| sets.commit(&shared)).await??;
            sessions.executor.wait_visible(position, Reads::Linearizable, since).await?;
            done.map(Wire)
        };
        unless_moved(sessions, setting.await)
    }
}

impl Sets {
    /// Commits the items. Returns the result and the position that must be visible before it is sent. Call this on a
    /// blocking thread.
    fn commit(&self, shared: &ServerState) -> Result<(Result<ImportAnswer, Problem>, Position), Problem> {
        let sets = self.0.iter().map(|Packed(set)| unpack(set)).collect::<Result<_, _>>()?;
        let (engine, commands) =
            (preauthorized(shared, &Permission::Import)?.engine()?, unexpired_commands(shared, sets));
        let (mut worker, mut done) =
            (engine.worker(), ImportAnswer { revision: engine.revision(), ..Default::default() });
        let outcome = if commands.is_empty() { Ok(()) } else { commit(engine, &mut worker, commands, &mut done) };
        Ok((outcome.map(|()| done).map_err(|error| ResponseBuilder::default().request_error(error)), worker.position()))
    }
}
