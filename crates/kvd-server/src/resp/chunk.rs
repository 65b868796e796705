//! Executes store commands. Consecutive commands run in chunks, so that the store can prefetch their records.

use std::rc::Rc;
use std::sync::Arc;

use kvd_engine::Position;
use kvd_resp::commands::Commands;
use kvd_resp::error::refusal;
use kvd_resp::parse::{LARGE_BYTES, Request};
use kvd_resp::reply::{self, ReplyFormat};
use kvd_store::blocking::LONG_WORK_BYTES;
use kvd_store::outbound;
use kvd_store::{CommandRef, Executed, Receipt, Store};
use kvd_types::{Command, Error, Key, Modify, Now, OnFailure, Reply, Rule, Transaction};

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
        Chunk { gets: Vec::new(), commands: Vec::new(), kinds: Vec::new(), capacity: requests.min(CHUNK) }
    }

    /// Returns the number of requests that are waiting.
    pub(crate) fn len(&self) -> usize {
        self.gets.len() + self.commands.len()
    }

    #[inline]
    pub(crate) fn push_get(&mut self, session: &mut Session<'_>, key: Key<'r>) {
        if !self.commands.is_empty() {
            self.run(session);
        }
        if let Some(store) = session.store.filter(|store| self.capacity == 1 && can_read_visible(session, store)) {
            return run_gets(session, store, &[key.as_bytes()]);
        }
        // Allocate the full capacity at once to avoid reallocations.
        self.gets.reserve_exact(self.capacity - self.gets.len());
        self.gets.push(key);
        if self.gets.len() == CHUNK {
            self.run(session);
        }
    }

    #[inline]
    pub(crate) fn push(&mut self, session: &mut Session<'_>, commands: Commands<'r>, format: ReplyFormat) {
        if !self.gets.is_empty() {
            self.run(session);
        }
        let (command, kind) = as_one(commands, format);
        if let Some(store) = session.store.filter(|_| self.capacity == 1) {
            return run_commands(session, store, &[command], &[kind]);
        }
        self.commands.reserve_exact(self.capacity - self.commands.len());
        self.kinds.reserve_exact(self.capacity - self.kinds.len());
        self.commands.push(command);
        self.kinds.push(kind);
        if self.commands.len() == CHUNK {
            self.run(session);
        }
    }

    /// Executes the commands in the chunk, and empties it.
    pub(crate) fn run(&mut self, session: &mut Session<'_>) {
        let Some(store) = session.store.filter(|_| self.len() > 0) else { return };
        if self.commands.is_empty() && can_read_visible(session, store) {
            let mut keys: [&[u8]; CHUNK] = [&[]; CHUNK];
            keys.iter_mut().zip(&self.gets).for_each(|(place, key)| *place = key.as_bytes());
            run_gets(session, store, &keys[..self.gets.len()]);
            return self.gets.clear();
        }
        self.kinds.extend(self.gets.iter().map(|_| ReplyKind::One(ReplyFormat::Value)));
        self.commands.extend(self.gets.drain(..).map(|key| Command::Get { key }));
        run_commands(session, store, &self.commands, &self.kinds);
        self.commands.clear();
        self.kinds.clear();
    }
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
                short if short.len() < LARGE_BYTES => session.output.bulk(short),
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
        Err(_) if keys.len() > 1 => keys.chunks(1).for_each(|key| run_gets(session, store, key)),
        Err(denied) => session.write_error(&session.error(denied)),
    }
}

fn run_commands(session: &mut Session<'_>, store: &Store, commands: &[Command<'_>], kinds: &[ReplyKind]) {
    let (mut next_kind, mut first_time) = (kinds.iter(), None);
    let mut tracked = if session.tracking().is_some() { commands } else { &[] }.iter();
    let principal = Rc::clone(&session.login.principal);
    let executed = store.execute_each(&principal, commands, session.receipt.position, |result, position| {
        if let (Some(command), Ok(reply)) = (tracked.next(), &result) {
            session.note_writes(command, reply, position);
        }
        let kind = *next_kind.next().expect("every command has a reply format");
        // Use a time no older than the command's, so that a reported TTL never exceeds the TTL that was set.
        let (first, latest) = (*first_time.get_or_insert_with(|| store.now()), store.command_time());
        write_reply(session, kind, if latest.elapsed_ms > first.elapsed_ms { latest } else { first }, result, position);
    });
    match executed {
        Ok(()) => {}
        // Authorize the commands one by one, because only some of them may be denied.
        Err(_) if commands.len() > 1 => {
            commands.chunks(1).zip(kinds.chunks(1)).for_each(|(one, kind)| run_commands(session, store, one, kind))
        }
        Err(denied) => session.write_error(&session.error(denied)),
    }
}

/// Returns whether a request would stall the thread's other connections, because it has thousands of short arguments or
/// writes at a large offset. A single large value is cheap, because it is not copied.
#[inline]
pub(crate) fn is_long(request: &Request<'_>, commands: &Commands<'_>) -> bool {
    if let Commands::One(Command::Modify(Modify { rule: Rule::SetRange { offset, .. }, .. })) = commands {
        return *offset >= LONG_WORK_BYTES;
    }
    request.len() > CHUNK && request.short_bytes() >= LONG_WORK_BYTES
}

/// Executes a request that cannot join a chunk, because it is long or its keys are in several partitions.
pub(crate) async fn run_alone(session: &mut Session<'_>, commands: Commands<'_>, format: ReplyFormat) {
    let (command, kind) = as_one(commands, format);
    if let Some((result, position, now)) = execute(session, command, true, &|_| !counts_keys(format)).await {
        write_reply(session, kind, now, result, position);
    }
}

/// Returns whether a reply only says how many keys exist, so that their values need not be fetched from other nodes.
pub(crate) fn counts_keys(format: ReplyFormat) -> bool {
    matches!(format, ReplyFormat::Count | ReplyFormat::Found { .. })
}

/// Executes one command. Returns its result, its position and the time for its reply, or writes an error and returns `None`.
pub(crate) async fn execute(
    session: &mut Session<'_>,
    command: Command<'_>,
    is_long: bool,
    needs_values: &dyn Fn(usize) -> bool,
) -> Option<(Result<Reply, Error>, Position, Now)> {
    let (brief, long);
    let command = if is_long && session.store.is_some_and(Store::has_keys) {
        long = Arc::new(command.into_owned());
        CommandRef::Long(&long)
    } else {
        brief = command;
        CommandRef::Brief(&brief)
    };
    match session.execute(command, needs_values).await {
        Ok(Executed { result, receipt: Receipt { position, .. }, partitions, .. }) => {
            result.iter().for_each(|reply| session.note_writes(&command, reply, position));
            Some((result, position, partitions.map(|versions| versions.now).or(session.store.map(Store::now))?))
        }
        // The sender of a forwarded batch waits for response memory and then sends the request again.
        Err(_) if outbound::is_refused() => None,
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
            let transaction =
                Transaction { checks: Vec::new(), commands, otherwise: None, on_failure: OnFailure::Continue };
            (Command::Transaction(transaction), ReplyKind::Several(format))
        }
    }
}

fn write_reply(session: &mut Session<'_>, kind: ReplyKind, now: Now, result: Result<Reply, Error>, position: Position) {
    session.begin_response(position);
    match kind {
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
