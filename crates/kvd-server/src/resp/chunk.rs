//! Executes store commands. Consecutive commands run in chunks, so that the store can prefetch their records.
//!
//! A command that is long or has to wait *stalls* its chunk. It then runs on its own, and the later commands stay in the chunk
//! until it has finished.

use std::rc::Rc;
use std::slice;

use kvd_engine::Position;
use kvd_redis::Commands;
use kvd_redis::reply::ReplyFormat;
use kvd_resp::encode::Output;
use kvd_resp::error::WRONG_TYPE;
use kvd_resp::parse::{LARGE_BYTES, Request};
use kvd_store::Store;
use kvd_store::blocking::LONG_WORK_BYTES;
use kvd_types::{CollectionRef, Command, Deferral, Error, Key, Kind};

use super::execute::{self, ReplyKind, Runnable, as_one, write_reply};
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
    /// Whether the first command must wait or run on a blocking thread. See [`Chunk::resume`].
    pub(crate) is_stalled: bool,
}

/// The command at which an execution has stopped.
#[derive(Clone, Copy)]
struct Stall {
    /// The number of commands before it, which have been answered.
    answered: usize,
    deferral: Deferral,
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
        let (command, kind) = as_one(commands, format);
        if !self.gets.is_empty() && !self.run(session) {
            self.commands.push(command);
            self.kinds.push(kind);
            return false;
        }

        if let Some(store) = session.store
            && self.capacity == 1
        {
            let commands = slice::from_ref(&command);
            if !session.server.contention.must_wait(commands) && run_commands(session, store, commands, &[kind]).is_ok()
            {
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
        let Some(store) = session.store else { return true };
        if self.len() == 0 {
            return true;
        }
        if session.server.contention.must_wait(&self.commands) {
            self.is_stalled = true;
            return false;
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
        self.run_commands(session, store).is_ok()
    }

    #[inline]
    fn run_commands(&mut self, session: &mut Session<'_>, store: &Store) -> Result<(), Stall> {
        let result = run_commands(session, store, &self.commands, &self.kinds);
        let answered = match result {
            Ok(()) => self.commands.len(),
            Err(stall) => stall.answered,
        };

        self.is_stalled = result.is_err();
        self.commands.drain(..answered);
        self.kinds.drain(..answered);
        result
    }

    /// Executes the commands of a stalled chunk. Returns `false` if it stopped because the output is full, and must be called
    /// again.
    pub(crate) async fn resume(&mut self, session: &mut Session<'_>) -> bool {
        let shared = &session.service.shared;
        let Some(store) = session.store else { return true };

        while self.is_stalled && !session.is_output_full() {
            session.settle();
            // The whole chunk is one turn in the lanes.
            let turn = session.wait(async |_| shared.server.contention.turn(&self.commands).await).await;
            let Err(Stall { deferral, .. }) = self.run_commands(session, store) else { break };
            if session.is_output_full() {
                break;
            }

            drop(turn);
            let command = self.commands.remove(0);
            let command = match deferral {
                Deferral::Wait => Runnable::Brief(command),
                Deferral::Work | Deferral::Memory | Deferral::UndeclaredKey => Runnable::Long(command.into_owned()),
            };
            execute::run(session, command, self.kinds.remove(0)).await;

            self.is_stalled = false;
            if !session.is_withdrawn {
                self.run(session);
            }
        }
        !self.is_stalled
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
fn write_collection(output: &mut Output, collection: CollectionRef<'_>) {
    if collection.kind() == Kind::PagedString {
        output.pages(&collection.to_collection())
    } else {
        output.error(WRONG_TYPE)
    }
}

/// Executes commands and writes their responses, up to the first command that is postponed.
fn run_commands(
    session: &mut Session<'_>,
    store: &Store,
    commands: &[Command<'_>],
    kinds: &[ReplyKind],
) -> Result<(), Stall> {
    let mut deferred = None;
    let mut next_kind = kinds.iter();
    let mut first_time = None;
    let mut tracked = if session.tracking().is_some() { commands } else { &[] }.iter();
    let principal = Rc::clone(&session.login.principal);

    let executed = store.execute_each(&principal, commands, session.receipt.position, |result, position| {
        if let Err(error) = &result
            && error.is_postponed()
        {
            // A command that a transfer has refused takes the waiting path, which withdraws it.
            deferred = Some(if let Error::Deferred(deferral) = error { *deferral } else { Deferral::Wait });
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
        session.begin_response(position);
        write_reply(&mut session.output, kind, now, result);
    });

    match executed {
        Ok(()) => match deferred {
            Some(deferral) => Err(Stall { answered: kinds.len() - next_kind.len(), deferral }),
            None => Ok(()),
        },
        // Authorize the commands one by one, because only some of them may be denied.
        Err(_) if commands.len() > 1 => {
            for (answered, (command, kind)) in commands.chunks(1).zip(kinds.chunks(1)).enumerate() {
                run_commands(session, store, command, kind).map_err(|stall| Stall { answered, ..stall })?;
            }
            Ok(())
        }
        Err(denied) => {
            session.write_error(&session.error(denied));
            Ok(())
        }
    }
}

/// Returns whether a request would stall the thread's other connections, because it has thousands of short arguments.
/// A single large value is cheap, unless it is copied into a collection. `large_bytes` is the size of
/// the large arguments in the request's pipeline.
#[inline]
pub(crate) fn is_long(request: &Request<'_>, commands: &Commands<'_>, large_bytes: usize) -> bool {
    if large_bytes >= LONG_WORK_BYTES && matches!(commands, Commands::One(Command::Operation(_))) {
        return request.bytes() >= LONG_WORK_BYTES;
    }
    request.len() > CHUNK && request.short_bytes() >= LONG_WORK_BYTES
}
