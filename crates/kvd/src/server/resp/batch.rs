//! Executes pipelined requests in order. Consecutive store commands run in chunks, so that the store can prefetch their
//! records.

use std::{io, slice};

use kvd_engine::Position;
use kvd_resp::commands::{self, Action, Commands, Flags, Plan};
use kvd_resp::error::{LOADING, NO_AUTH, RespError, refusal};
use kvd_resp::parse::{LARGE_BYTES, Request, Requests};
use kvd_resp::reply::{self, ReplyFormat};
use kvd_types::{Command, Error, Key, Modify, Now, OnFailure, Reply, Rule, Transaction};

use super::connection::{Connection, OUTPUT_BYTES_MAX};
use super::pushes::Screened;
use crate::server::execute::{LONG_WORK_BYTES, uses_ttl};
use crate::server::{authorize, outbound};

/// The maximum number of commands in a chunk.
pub(super) const CHUNK: usize = 16;

/// Store commands that are waiting to run: either only GETs or only other commands.
struct Chunk<'r> {
    gets: Vec<Key<'r>>,
    commands: Vec<Command<'r>>,
    told: Vec<ReplyKind>,
    /// The maximum number of commands that this chunk will hold.
    capacity: usize,
}

/// The asynchronous work that remains for a request after `step`.
enum Rest<'r> {
    Nothing,
    /// The chunk holds a single long-running command.
    Long,
    Action(Action<'r>),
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
    fn new(requests: usize) -> Chunk<'r> {
        Chunk { gets: Vec::new(), commands: Vec::new(), told: Vec::new(), capacity: requests.min(CHUNK) }
    }

    fn len(&self) -> usize {
        self.gets.len() + self.commands.len()
    }

    fn push(&mut self, commands: Commands<'r>, shape: ReplyFormat) {
        // Allocate the full capacity at once to avoid reallocations.
        self.commands.reserve_exact(self.capacity - self.commands.len());
        self.told.reserve_exact(self.capacity - self.told.len());
        let (command, told) = match commands {
            Commands::One(command) => (command, ReplyKind::One(shape)),
            Commands::Several(commands) => (together(commands), ReplyKind::Several(shape)),
        };
        self.commands.push(command);
        self.told.push(told);
    }

    /// Converts the pending GETs into ordinary commands.
    fn write_out_gets(&mut self) {
        self.told.extend(self.gets.iter().map(|_| ReplyKind::One(ReplyFormat::Value)));
        self.commands.extend(self.gets.drain(..).map(|key| Command::Get { key }));
    }
}

/// Returns whether a request would stall the thread's other connections, because it has thousands of short arguments or
/// writes at a large offset. A single large value is cheap, because it is not copied.
fn is_long(request: &Request<'_>, commands: &Commands<'_>) -> bool {
    if let Commands::One(Command::Modify(Modify { rule: Rule::SetRange { offset, .. }, .. })) = commands {
        return *offset >= LONG_WORK_BYTES;
    }
    request.len() > CHUNK && request.short_bytes() >= LONG_WORK_BYTES
}

/// Wraps commands in a transaction that returns a separate reply for each.
fn together(commands: Vec<Command<'_>>) -> Command<'_> {
    Command::Transaction(Transaction { checks: Vec::new(), commands, otherwise: None, on_failure: OnFailure::Continue })
}

impl Connection<'_> {
    /// Executes requests in order. On return, their responses are buffered or sent.
    pub(super) async fn run(&mut self, requests: &Requests) -> io::Result<()> {
        self.session.traffic.requests.add(requests.len());
        let mut chunk = Chunk::new(requests.len());
        for request in requests.iter() {
            if self.needs_slow_path {
                if (self.is_follower || self.is_relaxed) && !self.can_serve_locally(&request) {
                    self.run_chunk(&mut chunk);
                    self.route_to_leader(&request).await;
                    if !self.proxy_state.is_empty() {
                        return Ok(());
                    }
                }
                if self.needs_clock(&request) {
                    self.session.executor.wait_for_clock().await;
                }
                let is_muted = self.replies.mutes(&request);
                if is_muted != self.replies.is_muted {
                    self.run_chunk(&mut chunk);
                    Box::pin(self.set_muted(is_muted)).await?;
                }
                let screened = self.screen(&request);
                if !matches!(screened, Screened::Run) {
                    self.run_chunk(&mut chunk);
                    self.answer_screened(&screened);
                    if self.should_close {
                        break;
                    }
                    continue;
                }
            }
            if request.len() > CHUNK && self.session.shared.outbound.is_full() {
                Box::pin(self.wait_for_memory(&mut chunk, &request)).await;
            }
            match self.step(&mut chunk, request) {
                Rest::Nothing => {}
                // Both futures are boxed so that they do not add to the size of every connection.
                Rest::Long => Box::pin(self.run_long(&mut chunk)).await,
                Rest::Action(action) => {
                    Box::pin(self.act(action, request)).await?;
                    self.refresh_auth();
                }
            }
            if self.output.len() >= OUTPUT_BYTES_MAX {
                self.send().await?;
                // The client's permissions may have changed while the send was blocked.
                self.refresh_auth();
            }
            if self.should_close {
                break;
            }
        }
        self.run_chunk(&mut chunk);
        self.record_activity();
        Ok(())
    }

    /// Delays an MGET of many keys until the response budget has capacity. Small values are copied into the response,
    /// so many of them can use a lot of memory.
    async fn wait_for_memory(&mut self, chunk: &mut Chunk<'_>, request: &Request<'_>) {
        if request.get(0).eq_ignore_ascii_case(b"mget") && !self.login.is_unauthenticated() {
            self.run_chunk(chunk);
            // Wait for capacity, then drop the reservation. If the client does not read the response, `send` charges
            // its actual size to the response budget.
            drop(self.account().reserve(request.len() * LARGE_BYTES).await);
            self.refresh_auth();
        }
    }

    /// Returns whether a request must wait because it may depend on the TTL clock, which is currently stopped.
    pub(super) fn needs_clock(&self, request: &Request<'_>) -> bool {
        if !self.session.executor.is_clock_paused() || self.login.is_unauthenticated() {
            return false;
        }
        let counts = |command: &Command<'_>| uses_ttl(command, self.session.shared.default_ttl_ms.is_some());
        match commands::find(request).and_then(|record| Ok((record, record.plan(request)?))) {
            Ok((_, Plan::Data(Commands::One(command), _))) => counts(&command),
            Ok((_, Plan::Data(Commands::Several(commands), _))) => commands.iter().any(counts),
            Ok((record, Plan::Action(action))) => {
                record.flags.has(Flags::WRITE) || matches!(action, Action::Eval(_) | Action::Exec)
            }
            Ok((_, Plan::Get(_))) | Err(_) => false,
        }
    }

    /// Runs requests without a socket, and returns how many have run. Stops when the output is full, when the response budget
    /// refuses a script, or when `may_run` returns false.
    pub(super) async fn run_some(
        &mut self,
        requests: &Requests,
        mut may_run: impl FnMut(Request<'_>) -> bool,
    ) -> usize {
        let mut chunk = Chunk::new(requests.len());
        for (count, request) in requests.iter().enumerate() {
            if self.output.len() >= OUTPUT_BYTES_MAX || !may_run(request) {
                return count;
            }
            match self.step(&mut chunk, request) {
                // Run commands one at a time. These responses are copied, so a chunk of large values would use a lot of
                // memory.
                Rest::Nothing => self.run_chunk(&mut chunk),
                Rest::Long => Box::pin(self.run_long(&mut chunk)).await,
                Rest::Action(action) => {
                    Box::pin(self.act(action, request)).await.expect("I/O cannot fail without a socket");
                    if outbound::is_refused() {
                        return count;
                    }
                }
            }
        }
        requests.len()
    }

    /// Performs the synchronous part of a request, and returns the remaining work.
    fn step<'r>(&mut self, chunk: &mut Chunk<'r>, request: Request<'r>) -> Rest<'r> {
        let record = match commands::find(&request) {
            Ok(record) => record,
            Err(refusal) => {
                self.run_chunk(chunk);
                self.refuse_unknown(&request, &refusal);
                return Rest::Nothing;
            }
        };
        self.newest = Some(record);
        if self.needs_auth(record) {
            self.write_error(NO_AUTH);
            return Rest::Nothing;
        }
        if self.queue.is_some() && !record.flags.has(Flags::NOW) {
            self.run_chunk(chunk);
            self.enqueue(record, &request);
            return Rest::Nothing;
        }
        if !self.has_store && !record.flags.has(Flags::LOADING) {
            self.write_error(LOADING);
            return Rest::Nothing;
        }
        match record.plan(&request.in_database(self.database)) {
            Ok(Plan::Get(key)) => {
                if !chunk.commands.is_empty() {
                    self.run_chunk(chunk);
                }
                chunk.gets.reserve_exact(chunk.capacity - chunk.gets.len());
                chunk.gets.push(key);
            }
            Ok(Plan::Data(commands, shape)) => {
                let is_long = is_long(&request, &commands);
                if is_long || !chunk.gets.is_empty() {
                    self.run_chunk(chunk);
                }
                chunk.push(commands, shape);
                if is_long {
                    return Rest::Long;
                }
            }
            Ok(Plan::Action(action)) => {
                self.run_chunk(chunk);
                return Rest::Action(action);
            }
            Err(refusal) => {
                self.run_chunk(chunk);
                self.write_error(&refusal);
            }
        }
        if chunk.len() == CHUNK {
            self.run_chunk(chunk);
        }
        Rest::Nothing
    }

    /// Rejects a request whose command lookup failed.
    pub(super) fn refuse_unknown(&mut self, request: &Request<'_>, refusal: &str) {
        if request.get(0).eq_ignore_ascii_case(b"exec") {
            self.abort_exec(refusal);
        } else {
            self.fail_queue();
            self.write_error(refusal);
        }
    }

    /// Writes an error response.
    pub(super) fn write_error(&mut self, text: &str) {
        self.begin_response(Position::NONE);
        self.output.error(text);
    }

    /// Runs a read command and returns its unformatted reply. The read sees this client's own writes.
    pub(super) fn read(&self, command: Command<'_>) -> Result<(Reply, Position), RespError> {
        let (commands, mut read) = ([command], None);
        let engine = &self.authorize(&authorize::Permission::Run(&commands))?.opened().engine;
        self.session
            .executor
            .run_many(engine, &commands, self.pending_position, |result, position| read = Some((result, position)));
        let (result, position) = read.expect("every command has a result");
        Ok((result.map_err(|error| refusal(&error))?, position))
    }

    /// Executes the commands in the chunk, and empties it.
    fn run_chunk(&mut self, chunk: &mut Chunk<'_>) {
        if chunk.len() == 0 {
            return;
        }
        let session = self.session;
        // The GET fast path reads visible data, so it is allowed only if it cannot miss this client's own writes.
        if chunk.commands.is_empty() && session.executor.can_respond(self.pending_position) {
            let mut keys: [&[u8]; CHUNK] = [&[]; CHUNK];
            keys.iter_mut().zip(&chunk.gets).for_each(|(place, key)| *place = key.as_bytes());
            self.run_gets(&keys[..chunk.gets.len()]);
            return chunk.gets.clear();
        }
        chunk.write_out_gets();
        self.run_commands(&chunk.commands, &chunk.told);
        chunk.commands.clear();
        chunk.told.clear();
    }

    fn run_commands(&mut self, commands: &[Command<'_>], told: &[ReplyKind]) {
        let session = self.session;
        let engine = match self.authorize(&authorize::Permission::Run(commands)) {
            Ok(inside) => &inside.opened().engine,
            // Authorize the commands one by one, because only some of them may be denied.
            Err(_) if commands.len() > 1 => {
                return commands.chunks(1).zip(told.chunks(1)).for_each(|(one, told)| self.run_commands(one, told));
            }
            Err(refusal) => return self.write_error(&refusal),
        };
        let (mut told, mut read) = (told.iter(), None);
        let mut tracked = if self.tracking().is_some() { commands } else { &[] }.iter();
        session.executor.run_many(engine, commands, self.pending_position, |result, position| {
            if let (Some(command), Ok(reply)) = (tracked.next(), &result) {
                self.note_writes(command, reply, position);
            }
            let told = *told.next().expect("every command has a reply format");
            // Use a time no older than the command's, so that a reported TTL never exceeds the TTL that was set.
            let (read, now) = (*read.get_or_insert_with(|| session.executor.now()), engine.now());
            let newer = if now.elapsed_ms > read.elapsed_ms { now } else { read };
            self.answer_command(told, newer, result, position);
        });
    }

    /// Executes the single long-running command in the chunk.
    async fn run_long(&mut self, chunk: &mut Chunk<'_>) {
        let (Some(command), Some(told)) = (chunk.commands.pop(), chunk.told.pop()) else { return };
        let executor = &self.session.executor;
        let engine = match self.authorize(&authorize::Permission::Run(slice::from_ref(&command))) {
            Ok(inside) => &inside.opened().engine,
            Err(refusal) => return self.write_error(&refusal),
        };
        let tracked = self.tracking().map(|_| Box::new(command.clone()));
        let ran = executor.run_long(engine, command.into_owned(), self.pending_position).await;
        if let (Some(command), Ok((Ok(reply), position))) = (tracked, &ran) {
            self.note_writes(&command, reply, *position);
        }
        match ran {
            Ok((result, position)) => self.answer_command(told, executor.now(), result, position),
            Err(failed) => self.write_error(&RespError::from(failed)),
        }
    }

    fn answer_command(&mut self, told: ReplyKind, now: Now, result: Result<Reply, Error>, position: Position) {
        self.begin_response(position);
        match told {
            ReplyKind::One(shape) => {
                let mut result = Some(result);
                reply::write(&mut self.output, shape, now, || {
                    result.take().expect(
                        "this format uses exactly one \
                     reply",
                    )
                });
            }
            ReplyKind::Several(shape) => match result {
                Ok(Reply::Transaction { replies, .. }) => {
                    let mut replies = replies.into_iter();
                    let next = || replies.next().expect("a transaction has a reply to each of its commands");
                    reply::write(&mut self.output, shape, now, next);
                }
                Ok(_) => unreachable!("a transaction returns Reply::Transaction"),
                Err(error) => self.output.error(&refusal(&error)),
            },
        }
    }
}
