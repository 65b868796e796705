//! Executes store commands. Consecutive commands run in chunks, so that the store can prefetch their records.
//!
//! A command that visits many members of a collection *stalls* its chunk. It then runs on a blocking thread, and the later
//! commands stay in the chunk until it has finished. A write also stalls the chunk while a job has its key's lane.

use std::rc::Rc;
use std::slice;
use std::sync::Arc;

use kvd_engine::Position;
use kvd_redis::reply::{self, ReplyFormat};
use kvd_redis::{Commands, TransactionEncoder};
use kvd_resp::encode::Output;
use kvd_resp::error::{WRONG_TYPE, refusal};
use kvd_resp::parse::{LARGE_BYTES, Request};
use kvd_store::blocking::{self, LONG_WORK_BYTES};
use kvd_store::{BeforeLongRun as _, CommandRef, Executed, Receipt, Store, claims};
use kvd_types::{Answer, Collection, Command, Error, Key, Kind, Modify, Now, OnFailure, Reply, Rule, Transaction};

use super::long_run::LongRun;
use super::session::Session;

/// The maximum number of commands in a chunk.
pub(crate) const CHUNK: usize = 16;

/// Store commands that are waiting to run: either only GETs or only other commands.
pub(crate) struct Chunk<'r> {
    gets: Vec<Key<'r>>,
    commands: Vec<Command<'r>>,
    kinds: Vec<ReplyKind>,
    /// The maximum number of commands that this chunk will hold. If it is 1, the command runs at once, without allocating.
    capacity: usize,
    /// Whether the first command must wait for a lane or run on a blocking thread. See [`Chunk::resume`].
    pub(crate) is_stalled: bool,
}

/// How to format a command's reply.
#[derive(Clone, Copy)]
enum ReplyKind {
    /// Format a single reply.
    One(ReplyFormat),
    /// Format the replies of a transaction's commands as one response.
    Several(ReplyFormat),
}

impl<'r> Chunk<'r> {
    pub(crate) fn new(requests: usize) -> Chunk<'r> {
        Chunk {
            gets: Vec::new(),
            commands: Vec::new(),
            kinds: Vec::new(),
            capacity: requests.min(CHUNK),
            is_stalled: false,
        }
    }

    /// Returns the number of requests that are waiting.
    pub(crate) fn len(&self) -> usize {
        self.gets.len() + self.commands.len()
    }

    /// Returns whether a waiting command can stall the chunk.
    pub(crate) fn may_stall(&self, session: &Session<'_>) -> bool {
        let is_always_brief = |command: &Command<'_>| {
            matches!(command, Command::Get { .. } | Command::Set(_) | Command::Delete(_) | Command::Modify(_))
        };
        needs_lane(session, &self.commands) || !self.commands.iter().all(is_always_brief)
    }

    /// Adds a GET. Returns `false` if the chunk has stalled.
    #[inline]
    pub(crate) fn push_get(&mut self, session: &mut Session<'_>, key: Key<'r>) -> bool {
        if !self.commands.is_empty() && !self.run(session) {
            self.commands.push(Command::Get { key });
            self.kinds.push(ReplyKind::One(ReplyFormat::Value));
            return false;
        }
        if let Some(store) = session.store.filter(|store| self.capacity == 1 && can_read_visible(session, store)) {
            run_gets(session, store, &[key.as_bytes()]);
            return true;
        }

        // Allocate the full capacity at once to avoid reallocations.
        self.gets.reserve_exact(self.capacity - self.gets.len());
        self.gets.push(key);
        self.gets.len() < CHUNK && !session.is_frugal() || self.run(session)
    }

    /// Adds a request's commands. Returns `false` if the chunk has stalled.
    #[inline]
    pub(crate) fn push(&mut self, session: &mut Session<'_>, commands: Commands<'r>, format: ReplyFormat) -> bool {
        if !self.gets.is_empty() {
            self.run(session);
        }

        let (command, kind) = as_one(commands, format);
        if let Some(store) = session.store
            && self.capacity == 1
        {
            let commands = slice::from_ref(&command);
            if !needs_lane(session, commands) && run_commands(session, store, commands, &[kind]) == 1 {
                return true;
            }
            self.commands = vec![command];
            self.kinds = vec![kind];
            self.is_stalled = true;
            return false;
        }

        self.commands.reserve_exact(self.capacity - self.commands.len());
        self.kinds.reserve_exact(self.capacity - self.kinds.len());
        self.commands.push(command);
        self.kinds.push(kind);
        self.commands.len() < CHUNK && !session.is_frugal() || self.run(session)
    }

    /// Executes the commands in the chunk, and empties it. Returns `false` if the chunk has stalled instead.
    pub(crate) fn run(&mut self, session: &mut Session<'_>) -> bool {
        if session.store.is_some() && needs_lane(session, &self.commands) {
            self.is_stalled = true;
            return false;
        }
        self.run_ignoring_lanes(session)
    }

    /// Works like [`Chunk::run`], but cannot stall after [`Chunk::may_stall`] has returned `false`.
    pub(crate) fn run_ignoring_lanes(&mut self, session: &mut Session<'_>) -> bool {
        let Some(store) = session.store else { return true };
        if self.len() == 0 {
            return true;
        }

        if self.commands.is_empty() && can_read_visible(session, store) {
            let mut keys: [&[u8]; CHUNK] = [&[]; CHUNK];
            for (slot, key) in keys.iter_mut().zip(&self.gets) {
                *slot = key.as_bytes();
            }
            run_gets(session, store, &keys[..self.gets.len()]);
            self.gets.clear();
            return true;
        }

        self.kinds.extend(self.gets.iter().map(|_| ReplyKind::One(ReplyFormat::Value)));
        self.commands.extend(self.gets.drain(..).map(|key| Command::Get { key }));
        self.run_commands(session, store)
    }

    #[inline]
    fn run_commands(&mut self, session: &mut Session<'_>, store: &Store) -> bool {
        let answered = run_commands(session, store, &self.commands, &self.kinds);
        self.is_stalled = answered < self.commands.len();
        self.commands.drain(..answered);
        self.kinds.drain(..answered);
        !self.is_stalled
    }

    /// Executes the commands of a stalled chunk. Returns `false` if it stopped because the output is full, and must be called
    /// again.
    pub(crate) async fn resume(&mut self, session: &mut Session<'_>) -> bool {
        let shared = &session.service.shared;
        let Some(store) = session.store else { return true };

        while self.is_stalled && !session.is_output_full() {
            session.settle();
            // The whole chunk is one turn in the lanes.
            let turn = shared.server.contention.turn(&self.commands).await;
            session.refresh_auth();
            if self.run_commands(session, store) || session.is_output_full() {
                break;
            }

            drop(turn);
            run_long(session, self.commands.remove(0), self.kinds.remove(0), &|_| true).await;
            self.is_stalled = false;
            self.run(session);
        }
        !self.is_stalled
    }
}

/// Returns whether a command writes a key for which a job has priority.
#[inline]
fn needs_lane(session: &Session<'_>, commands: &[Command<'_>]) -> bool {
    session.server.contention.must_wait(commands)
}

/// Returns whether GETs may read the visible data, because that cannot miss this client's own writes.
#[inline]
pub(crate) fn can_read_visible(session: &Session<'_>, store: &Store) -> bool {
    !store.confirms_reads() && store.is_visible(session.receipt.position)
}

/// Looks up keys and writes their responses. Small values are copied only once, from the store to the output.
pub(crate) fn run_gets(session: &mut Session<'_>, store: &Store, keys: &[&[u8]]) {
    let principal = Rc::clone(&session.login.principal);
    let looked_up = store.get_many(&principal, session.database, keys, |found| {
        session.begin_response(Position::NONE);
        match found {
            Some(found) => match found.value() {
                short if (1..LARGE_BYTES).contains(&short.len()) => session.output.bulk(short),
                _ if let Some(collection) = found.collection() => write_collection(&mut session.output, collection),
                long => match found.shared_value() {
                    Some(shared) => session.output.value(shared),
                    None => session.output.bulk(long),
                },
            },
            None => session.output.null(),
        }
    });

    match looked_up {
        Ok(()) => {}
        // Authorize the keys one by one, because only some of them may be denied.
        Err(_) if keys.len() > 1 => {
            for key in keys.chunks(1) {
                run_gets(session, store, key);
            }
        }
        Err(denied) => session.write_error(&session.error(denied)),
    }
}

/// Answers a GET with a paged string, or with the error for any other collection.
#[cold]
fn write_collection(output: &mut Output, collection: &Collection) {
    if collection.kind() == Kind::PagedString { output.pages(collection) } else { output.error(WRONG_TYPE) }
}

/// Executes commands up to the first that is too long for this thread, and returns how many have been answered.
fn run_commands(session: &mut Session<'_>, store: &Store, commands: &[Command<'_>], kinds: &[ReplyKind]) -> usize {
    let mut next_kind = kinds.iter();
    let mut first_time = None;
    let mut tracked = if session.tracking().is_some() { commands } else { &[] }.iter();
    let principal = Rc::clone(&session.login.principal);

    let executed = store.execute_each(&principal, commands, session.receipt.position, |result, position| {
        if matches!(result, Err(Error::TooLong)) {
            return;
        }
        if let Some(command) = tracked.next()
            && let Ok(reply) = &result
        {
            session.note_writes(command, reply, position);
        }

        let kind = *next_kind.next().expect("every command has a reply format");
        // Use a time no older than the command's, so that a reported TTL never exceeds the TTL that was set.
        let first = *first_time.get_or_insert_with(|| store.now());
        let latest = store.command_time();
        let now = if latest.elapsed_ms > first.elapsed_ms { latest } else { first };
        write_reply(session, kind, now, result, position);
    });

    match executed {
        Ok(()) => kinds.len() - next_kind.len(),
        // Authorize the commands one by one, because only some of them may be denied.
        Err(_) if commands.len() > 1 => {
            let singles = commands.chunks(1).zip(kinds.chunks(1));
            singles.take_while(|(command, kind)| run_commands(session, store, command, kind) == 1).count()
        }
        Err(denied) => {
            session.write_error(&session.error(denied));
            1
        }
    }
}

/// Returns whether a request would stall the thread's other connections, because it has thousands of short arguments or
/// writes at a large offset. A single large value is cheap, unless it is copied into a collection. `large_bytes` is the size of
/// the large arguments in the request's pipeline.
#[inline]
pub(crate) fn is_long(request: &Request<'_>, commands: &Commands<'_>, large_bytes: usize) -> bool {
    if large_bytes >= LONG_WORK_BYTES && matches!(commands, Commands::One(Command::Operation(_))) {
        return request.bytes() >= LONG_WORK_BYTES;
    }
    if let Commands::One(Command::Modify(Modify { rule: Rule::SetRange { offset, .. }, .. })) = commands {
        return *offset >= LONG_WORK_BYTES;
    }
    request.len() > CHUNK && request.short_bytes() >= LONG_WORK_BYTES
}

/// Executes a request that cannot join a chunk, because it is long or its keys are in several partitions.
pub(crate) async fn run_alone(session: &mut Session<'_>, commands: Commands<'_>, format: ReplyFormat) {
    let (command, kind) = as_one(commands, format);
    run_long(session, command, kind, &|_| !format.ignores_values()).await;
}

async fn run_long(
    session: &mut Session<'_>,
    command: Command<'_>,
    kind: ReplyKind,
    needs_values: &dyn Fn(usize) -> bool,
) {
    // Other nodes send no values for a count in any case.
    let has_keys = session.store.is_some_and(Store::has_keys);
    let limits = &session.server.config.resp_limits;
    let keys_max = limits.batch_items_max.min(limits.transaction_ops_max);
    let command = match (command, kind) {
        (Command::MultiGet { keys, .. }, ReplyKind::One(ReplyFormat::Count)) if has_keys && keys.len() <= keys_max => {
            return Box::pin(count_existing(session, keys)).await;
        }
        (Command::Transaction(gets), ReplyKind::Several(ReplyFormat::Found { keys }))
            if has_keys && keys <= keys_max =>
        {
            let keys = gets.commands.iter().filter_map(Command::single_key).map(Key::borrow).collect();
            return Box::pin(count_existing(session, keys)).await;
        }
        (command, _) => command,
    };

    match execute(session, command, true, needs_values).await {
        Some((Ok(Reply::Answered { answer, .. }), position, _)) => {
            session.begin_response(position);
            write_answer(session, answer).await;
        }
        Some((result, position, now)) => write_reply(session, kind, now, result, position),
        None => {}
    }
}

/// Executes a long EXISTS or TOUCH with an encoder, so that the values count against no limit.
async fn count_existing(session: &mut Session<'_>, keys: Vec<Key<'_>>) {
    let encoder =
        Arc::new(TransactionEncoder::new(vec![ReplyFormat::Count], Vec::new(), session.output.protocol(), false));
    let transaction = Transaction {
        checks: Vec::new(),
        commands: vec![Command::MultiGet { keys, require_all: false }],
        otherwise: None,
        on_failure: OnFailure::Continue,
        encoder: Some(Arc::clone(&encoder) as _),
    };

    let Some((result, position, _)) = execute(session, Command::Transaction(transaction), true, &|_| false).await
    else {
        return;
    };
    session.begin_response(position);
    match result {
        Ok(_) => encoder.write_until(0, &mut session.output),
        Err(error) => session.output.error(&refusal(&error)),
    }
}

/// Writes the result of an operation. A large result is encoded on a blocking thread, piece by piece.
pub(crate) async fn write_answer(session: &mut Session<'_>, answer: Answer) {
    if answer.size() < LONG_WORK_BYTES {
        return session.output.answer(&answer);
    }

    let mut output = Output::new(session.output.protocol());
    let encoding = blocking::run(move |_| {
        output.large_answer(answer);
        output
    });
    match Box::pin(encoding).await {
        Ok(mut encoded) => {
            let len = encoded.len();
            session.output.take_from(&mut encoded, len);
        }
        Err(error) => session.output.error(&session.error(error)),
    }
}

/// Executes one command. Returns its result, its position and the time for its reply, or writes an error and returns `None`.
pub(crate) async fn execute(
    session: &mut Session<'_>,
    command: Command<'_>,
    is_long: bool,
    needs_values: &dyn Fn(usize) -> bool,
) -> Option<(Result<Reply, Error>, Position, Now)> {
    let long_run = session.long_run(false);
    execute_with(session, &long_run, command, is_long, needs_values).await
}

/// Works like [`execute`], for a caller that needs the [`LongRun`] afterwards.
pub(crate) async fn execute_with(
    session: &mut Session<'_>,
    long_run: &LongRun<'_>,
    command: Command<'_>,
    is_long: bool,
    needs_values: &dyn Fn(usize) -> bool,
) -> Option<(Result<Reply, Error>, Position, Now)> {
    if needs_lane(session, slice::from_ref(&command)) {
        drop(Box::pin(session.server.contention.turn(slice::from_ref(&command))).await);
    }

    let is_long = is_long && session.store.is_some_and(Store::has_keys);
    let (brief, long);
    let command = if is_long {
        long = Arc::new(command.into_owned());
        CommandRef::Long(&long)
    } else {
        brief = command;
        CommandRef::Brief(&brief)
    };

    let attempt = async |session: &mut Session<'_>| {
        if is_long {
            long_run.prepare(&command).await;
            session.refresh_auth();
        } else {
            long_run.take_turn();
        }

        let executed = session.execute(command, needs_values, long_run).await;
        if claims::is_refused() {
            long_run.release();
        }
        executed
    };
    let executed = session.bounded(attempt).await;

    match executed.unwrap_or_else(|no_room| Err(session.error(no_room))) {
        Ok(Executed { result, receipt: Receipt { position, .. }, partitions, .. }) => {
            if let Ok(reply) = &result {
                session.note_writes(&command, reply, position);
            }
            Some((result, position, partitions.map(|versions| versions.now).or(session.store.map(Store::now))?))
        }
        // The sender of a forwarded batch waits for memory and then sends the request again.
        Err(_) if claims::is_refused() => None,
        Err(error) => {
            session.write_error(&error);
            None
        }
    }
}

/// Returns a request's commands as one command. Several commands become a transaction with a separate reply for each.
#[inline]
fn as_one(commands: Commands<'_>, format: ReplyFormat) -> (Command<'_>, ReplyKind) {
    match commands {
        Commands::One(command) => (command, ReplyKind::One(format)),
        Commands::Several(commands) => {
            let transaction = Transaction {
                checks: Vec::new(),
                commands,
                otherwise: None,
                on_failure: OnFailure::Continue,
                encoder: None,
            };
            (Command::Transaction(transaction), ReplyKind::Several(format))
        }
    }
}

fn write_reply(session: &mut Session<'_>, kind: ReplyKind, now: Now, result: Result<Reply, Error>, position: Position) {
    session.begin_response(position);
    match kind {
        // The most common reply skips the general code.
        ReplyKind::One(ReplyFormat::Set) if matches!(result, Ok(Reply::Set { .. })) => session.output.ok(),
        ReplyKind::One(format) => {
            let mut result = Some(result);
            reply::write(&mut session.output, format, now, || result.take().expect("there is one reply"));
        }
        ReplyKind::Several(format) => match result {
            Ok(Reply::Transaction { replies, .. }) => {
                let mut replies = replies.into_iter();
                let next = || replies.next().expect("a transaction has a reply to each of its commands");
                reply::write(&mut session.output, format, now, next);
            }
            Ok(_) => unreachable!("a transaction returns Reply::Transaction"),
            Err(error) => session.output.error(&refusal(&error)),
        },
    }
}
