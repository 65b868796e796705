//! Imports: a file that is set as it comes in, in commits of many items, on threads that serve no one. Owns how much of it is in
//! memory and what has become of it; what its records mean is `kvd-wire`'s.

use std::sync::Arc;

use bytes::Bytes;
use http::Response;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use kvd_engine::{Engine, Position, Worker};
use kvd_types::{Command, Database, Error, OnFailure, Reply, Set, Transaction, Ttl};
use kvd_wire::rest::body::ImportAnswer;
use kvd_wire::rest::import::{Import, ImportReader, Read};
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::reads::Reads;
use kvd_wire::rest::response::Answer;
use tokio::time::timeout;

use super::blocking;
use super::body::Reserved;
use super::door::{Principal, Request};
use super::execute::Executor;
use super::shared::Shared;

/// Bytes of the file that are read before they are worked on. An item that is longer is waited for.
const PIECE_BYTES: usize = 1 << 20;

/// Items of a commit. Few enough that it holds nobody up.
const COMMIT_ITEMS: usize = 1_000;

/// From this length on, in bytes, what was read is given back before it is stored: a value would need its memory twice.
const LARGE_BYTES: usize = 2 * PIECE_BYTES;

/// Items that were read and are still to be set.
struct Large {
    sets: Vec<Set<'static>>,
    /// What is wrong behind them.
    refusal: Option<Problem>,
}

/// A file that is being imported.
struct Importer {
    engine: Engine,
    shared: Arc<Shared>,
    principal: Principal,
    answer: Answer,
    reader: ImportReader,
    /// What waits for the memory of its text.
    large: Option<Large>,
    /// So far.
    done: ImportAnswer,
    /// What the answer waits for.
    position: Position,
}

/// Imports the file that is `body`: all of it into `target`, or each item into the database that it names.
///
/// # Errors
/// What is wrong with the file, or with the store; the problem says how many items are done.
pub(super) async fn import(
    shared: &Arc<Shared>,
    executor: &Executor,
    principal: &Principal,
    import: Import,
    target: Option<Database>,
    answer: &Answer,
    body: &mut Incoming,
) -> Result<Response<Bytes>, Problem> {
    let since = executor.reign();
    let engine = shared.enter(principal, &Request::Import)?.engine()?;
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
    // It is missing when the thread that had it failed: then nobody knows how far it came.
    let Some(Importer { done, position, reader, .. }) = importer else { return Err(Problem::internal()) };
    executor.reach(position, Reads::Linearizable, since).await?;
    match outcome {
        Ok(()) => Ok(answer.imported(&ImportAnswer { skipped: done.items - done.created - done.replaced, ..done })),
        Err(problem) if reader.can_go_on() => Err(problem.after_items(done.items)),
        Err(problem) => Err(problem),
    }
}

/// What sets the items of a file.
pub(super) trait Setter {
    /// Sets all items that are whole, and takes them out. `is_end`: nothing follows.
    async fn work_on(&mut self, read: &mut Pending<'_>, is_end: bool) -> Result<(), Problem>;
}

/// Reads to the end, or to what is wrong.
pub(super) async fn read_all(shared: &Shared, body: &mut Incoming, setter: &mut impl Setter) -> Result<(), Problem> {
    let mut read = Pending { bytes: Vec::new(), reserved: shared.inbound.reserve() };
    let mut enough = PIECE_BYTES;
    loop {
        let frame = timeout(shared.limits.body_idle_timeout, body.frame()).await;
        let Some(frame) = frame.map_err(|_| Problem::request_timeout())? else {
            return setter.work_on(&mut read, true).await;
        };
        // Trailers say nothing to us.
        let Ok(data) = frame.map_err(|_| Problem::incomplete_body())?.into_data() else { continue };
        if !read.take(&data) {
            // What has come whole makes room.
            setter.work_on(&mut read, false).await?;
            if !read.take(&data) {
                let (needed, max) = (read.bytes.len() + data.len(), shared.inbound.item_bytes_max());
                return Err(if needed > max { Problem::item_without_room(max) } else { Problem::busy() });
            }
        }
        if read.bytes.len() >= enough {
            setter.work_on(&mut read, false).await?;
            // Twice as much, so that a long item is not looked at again for every packet of it.
            enough = PIECE_BYTES.max(2 * read.bytes.len());
        }
    }
}

/// What has come of the file and is not stored yet.
pub(super) struct Pending<'a> {
    pub(super) bytes: Vec<u8>,
    reserved: Reserved<'a>,
}

impl Pending<'_> {
    /// Returns whether there is memory for this, too.
    fn take(&mut self, data: &[u8]) -> bool {
        let has_room = self.reserved.hold_item(self.bytes.len() + data.len());
        if has_room {
            self.bytes.extend_from_slice(data);
        }
        has_room
    }
}

impl Setter for Option<Importer> {
    async fn work_on(&mut self, read: &mut Pending<'_>, is_end: bool) -> Result<(), Problem> {
        loop {
            let Some(mut on_thread) = self.take() else { return Err(Problem::internal()) };
            if let Some(member) = on_thread.shared.member() {
                member.cluster().gets_time().await;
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
            // The value is the store's from here on, and counted there.
            read.bytes.shrink_to_fit();
            read.reserved.hold(read.bytes.len());
        }
    }
}

impl Importer {
    /// Sets the items that are whole, or some of them, where `large` has more to be set. Returns how many bytes are behind us.
    /// Long work.
    fn take(&mut self, bytes: &[u8], is_end: bool) -> Result<usize, Problem> {
        let mut worker = self.engine.worker();
        worker.set_request_bytes(bytes.len());
        if let Some(Large { sets, refusal }) = self.large.take() {
            self.set_all(&mut worker, sets, refusal)?;
        }
        let mut behind = 0;
        loop {
            let Read { bytes: read, sets, refusal } = self.reader.read(&bytes[behind..], is_end, COMMIT_ITEMS);
            behind += read;
            if read >= LARGE_BYTES {
                let sets = sets.into_iter().map(Set::into_owned).collect();
                self.large = Some(Large { sets, refusal });
                return Ok(behind);
            }
            self.set_all(&mut worker, sets, refusal)?;
            if read == 0 {
                return Ok(behind);
            }
        }
    }

    /// One commit, and why nothing comes behind it, if so.
    fn set_all(&mut self, worker: &mut Worker, sets: Vec<Set<'_>>, refusal: Option<Problem>) -> Result<(), Problem> {
        self.set(worker, sets)?;
        self.done.items = self.reader.items();
        refusal.map_or(Ok(()), Err)
    }

    /// One commit.
    fn set(&mut self, worker: &mut Worker, sets: Vec<Set<'_>>) -> Result<(), Problem> {
        let commands = alive(&self.shared, sets);
        if commands.is_empty() {
            return Ok(());
        }
        // Its token may have been changed since the upload began.
        self.principal = self.shared.renewed(&self.principal)?;
        self.shared.enter(&self.principal, &Request::Run(&commands))?;
        let outcome = commit(&self.engine, worker, commands, &mut self.done);
        self.position = self.position.and(worker.position());
        outcome.map_err(|error| self.answer.refuse_whole(error))
    }
}

/// The sets that have not expired since they were exported.
pub(super) fn alive<'s>(shared: &Shared, sets: Vec<Set<'s>>) -> Vec<Command<'s>> {
    let opened = shared.inside.opened();
    // A store without expiries moves its time seldom.
    opened.tick();
    let wall_ms = opened.engine.now().wall_ms();
    let is_alive = |set: &Set<'_>| !matches!(set.ttl, Ttl::At(at_ms) if at_ms <= wall_ms);
    sets.into_iter().filter(is_alive).map(Command::Set).collect()
}

/// Makes one commit of sets, and counts them in `done`. What doesn't meet its condition is passed over.
///
/// # Errors
/// The store's.
pub(super) fn commit(
    engine: &Engine,
    worker: &mut Worker,
    commands: Vec<Command<'_>>,
    done: &mut ImportAnswer,
) -> Result<(), Error> {
    // Not a multi-set, which takes a key once: here the last one of a file wins, wherever it stands.
    let on_failure = OnFailure::Continue;
    let command = Command::Transaction(Transaction { checks: Vec::new(), commands, otherwise: None, on_failure });
    let Reply::Transaction { revision, replies, .. } = engine.execute_own(worker, &command)? else {
        unreachable!("a transaction is answered as one");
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
