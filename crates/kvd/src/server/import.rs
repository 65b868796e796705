//! Streams an import into the store as it is uploaded, in multi-item commits on blocking threads. This module bounds
//! memory use and tracks progress. `kvd-wire` parses the records.

use std::sync::Arc;

use bytes::Bytes;
use http::Response;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use kvd_engine::{Engine, Position, Worker};
use kvd_types::{Command, Database, Error, OnFailure, Reply, Set, Transaction, Ttl};
use kvd_wire::rest::body::ImportAnswer;
use kvd_wire::rest::import::{Import, ImportChunk, ImportReader};
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::reads::Reads;
use kvd_wire::rest::response::ResponseBuilder;
use tokio::time::timeout;

use super::authorize::{Permission, Principal};
use super::blocking;
use super::body::Reserved;
use super::execute::Executor;
use super::state::ServerState;

/// The number of bytes buffered before parsing. A longer item is buffered until it is complete.
const PIECE_BYTES: usize = 1 << 20;

/// The number of items per commit, small enough not to delay other clients.
const COMMIT_ITEMS: usize = 1_000;

/// Input of at least this size is freed before its items are stored, so that a large value is not held in memory twice.
const LARGE_BYTES: usize = 2 * PIECE_BYTES;

/// Items that are parsed but not stored yet.
struct Large {
    sets: Vec<Set<'static>>,
    /// The parse error that follows these items, if any.
    refusal: Option<Problem>,
}

struct Importer {
    engine: Engine,
    shared: Arc<ServerState>,
    principal: Principal,
    answer: ResponseBuilder,
    reader: ImportReader,
    /// Large parsed items, which are written to the store only after their input buffer has been freed.
    large: Option<Large>,
    done: ImportAnswer,
    /// The position that must be visible before the response is sent.
    position: Position,
}

/// Imports `body` into `target`, or each item into the database that it names if there is no target. After a failure,
/// the error says how many items were imported.
pub(super) async fn import(
    shared: &Arc<ServerState>,
    executor: &Executor,
    principal: &Principal,
    import: Import,
    target: Option<Database>,
    answer: &ResponseBuilder,
    body: &mut Incoming,
) -> Result<Response<Bytes>, Problem> {
    let since = executor.leadership();
    let engine = shared.authorize(principal, &Permission::Import)?.engine()?;
    let reader = ImportReader::new(import).with_target(target);
    let (done, position) = (ImportAnswer { revision: engine.revision(), ..ImportAnswer::default() }, Position::NONE);
    let (on_thread, answering) = (engine.clone(), answer.clone());
    let importer = Importer {
        engine: on_thread,
        shared: Arc::clone(shared),
        principal: principal.clone(),
        answer: answering,
        reader,
        large: None,
        done,
        position,
    };
    let mut importer = Some(importer);
    let outcome = read_all(shared, body, &mut importer).await;
    // The importer is lost if its thread panicked, and then the progress is unknown.
    let Some(Importer { done, position, reader, .. }) = importer else { return Err(Problem::internal()) };
    executor.wait_visible(position, Reads::Linearizable, since).await?;
    match outcome {
        Ok(()) => Ok(answer.imported(&ImportAnswer { skipped: done.items - done.created - done.replaced, ..done })),
        Err(problem) if reader.can_resume() => Err(problem.after_items(done.items)),
        Err(problem) => Err(problem),
    }
}

/// A destination for imported items.
pub(super) trait ImportSink {
    /// Writes all complete items to the store and removes their input from `read`. `is_end` means that no more input
    /// follows.
    async fn consume(&mut self, read: &mut Pending<'_>, is_end: bool) -> Result<(), Problem>;
}

/// Feeds the body to `setter` until it ends or an error occurs.
pub(super) async fn read_all(
    shared: &ServerState,
    body: &mut Incoming,
    setter: &mut impl ImportSink,
) -> Result<(), Problem> {
    let mut read = Pending { bytes: Vec::new(), reserved: shared.inbound.reserve() };
    let mut enough = PIECE_BYTES;
    loop {
        let frame = timeout(shared.limits.body_idle_timeout, body.frame()).await;
        let Some(frame) = frame.map_err(|_| Problem::request_timeout())? else {
            return setter.consume(&mut read, true).await;
        };
        // Ignore HTTP trailers.
        let Ok(data) = frame.map_err(|_| Problem::incomplete_body())?.into_data() else { continue };
        if !read.take(&data) {
            // The memory budget is exhausted. Commit the items that are fully received, to free their part of the input
            // buffer.
            setter.consume(&mut read, false).await?;
            if !read.take(&data) {
                let (needed, max) = (read.bytes.len() + data.len(), shared.inbound.item_bytes_max());
                return Err(if needed > max { Problem::item_without_room(max) } else { Problem::busy() });
            }
        }
        if read.bytes.len() >= enough {
            setter.consume(&mut read, false).await?;
            // Wait for the buffered input to double before parsing again, so that a long item is not reparsed for every
            // packet.
            enough = PIECE_BYTES.max(2 * read.bytes.len());
        }
    }
}

/// Uploaded bytes that have not been imported yet, and their memory reservation.
pub(super) struct Pending<'a> {
    pub(super) bytes: Vec<u8>,
    reserved: Reserved<'a>,
}

impl Pending<'_> {
    /// Appends `data`, or returns `false` if the memory budget does not allow it.
    fn take(&mut self, data: &[u8]) -> bool {
        let has_room = self.reserved.resize_for_item(self.bytes.len() + data.len());
        if has_room {
            self.bytes.extend_from_slice(data);
        }
        has_room
    }
}

impl ImportSink for Option<Importer> {
    async fn consume(&mut self, read: &mut Pending<'_>, is_end: bool) -> Result<(), Problem> {
        loop {
            let Some(mut on_thread) = self.take() else { return Err(Problem::internal()) };
            if let Some(member) = on_thread.shared.member() {
                member.cluster().wait_time_grant().await;
            }
            let bytes = std::mem::take(&mut read.bytes);
            let (back, bytes, behind) = blocking::run(move |_| {
                let behind = on_thread.take(&bytes, is_end);
                (on_thread, bytes, behind)
            })
            .await?;
            let is_done = back.large.is_none();
            (*self, read.bytes) = (Some(back), bytes);
            read.bytes.drain(..behind?);
            if is_done {
                return Ok(());
            }
            // Release the memory reserved for the consumed input, because the store accounts for the large value from
            // now on.
            read.bytes.shrink_to_fit();
            read.reserved.resize(read.bytes.len());
        }
    }
}

impl Importer {
    /// Stores the complete items and returns the number of bytes consumed. Stops early after a large item, which is
    /// left in `large` for the next call. Call this on a blocking thread.
    fn take(&mut self, bytes: &[u8], is_end: bool) -> Result<usize, Problem> {
        let mut worker = self.engine.worker();
        worker.set_request_bytes(bytes.len());
        if let Some(Large { sets, refusal: decode_error }) = self.large.take() {
            self.set_all(&mut worker, sets, decode_error)?;
        }
        let mut behind = 0;
        loop {
            let ImportChunk { bytes: read, sets, decode_error } =
                self.reader.read(&bytes[behind..], is_end, COMMIT_ITEMS);
            behind += read;
            if read >= LARGE_BYTES {
                let sets = sets.into_iter().map(Set::into_owned).collect();
                self.large = Some(Large { sets, refusal: decode_error });
                return Ok(behind);
            }
            self.set_all(&mut worker, sets, decode_error)?;
            if read == 0 {
                return Ok(behind);
            }
        }
    }

    /// Commits `sets`, then returns the parse error that followed them, if any.
    fn set_all(
        &mut self,
        worker: &mut Worker,
        sets: Vec<Set<'_>>,
        decode_error: Option<Problem>,
    ) -> Result<(), Problem> {
        self.set(worker, sets)?;
        self.done.items = self.reader.items();
        decode_error.map_or(Ok(()), Err)
    }

    fn set(&mut self, worker: &mut Worker, sets: Vec<Set<'_>>) -> Result<(), Problem> {
        let commands = unexpired_commands(&self.shared, sets);
        if commands.is_empty() {
            return Ok(());
        }
        // The client's token may have changed since the upload began.
        self.principal = self.shared.refresh_principal(&self.principal)?;
        self.shared.authorize(&self.principal, &Permission::Run(&commands))?;
        let outcome = commit(&self.engine, worker, commands, &mut self.done);
        self.position = self.position.and(worker.position());
        outcome.map_err(|error| self.answer.request_error(error))
    }
}

/// Converts sets into commands, dropping items that have expired since the export.
pub(super) fn unexpired_commands<'s>(shared: &ServerState, sets: Vec<Set<'s>>) -> Vec<Command<'s>> {
    let opened = shared.resources.opened();
    // Update the clock first, because a store without TTLs updates it rarely.
    opened.tick();
    let wall_ms = opened.engine.now().wall_ms();
    let is_alive = |set: &Set<'_>| !matches!(set.ttl, Ttl::At(at_ms) if at_ms <= wall_ms);
    sets.into_iter().filter(is_alive).map(Command::Set).collect()
}

/// Commits the set commands in one transaction, and adds the numbers of created and replaced keys to `done`. Items
/// whose condition fails are skipped.
pub(super) fn commit(
    engine: &Engine,
    worker: &mut Worker,
    commands: Vec<Command<'_>>,
    done: &mut ImportAnswer,
) -> Result<(), Error> {
    // Use a transaction because a multi-set rejects duplicate keys. In an import, the last occurrence of a key wins.
    let on_failure = OnFailure::Continue;
    let command = Command::Transaction(Transaction { checks: Vec::new(), commands, otherwise: None, on_failure });
    let Reply::Transaction { revision, replies, .. } = engine.execute_internal(worker, &command)? else {
        unreachable!("unexpected reply to a transaction");
    };
    done.revision = revision;
    for reply in replies {
        match reply {
            Ok(Reply::Set { created: true, .. }) => done.created += 1,
            Ok(_) => done.replaced += 1,
            Err(Error::PreconditionFailed { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
