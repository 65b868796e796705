//! Executes single commands in an optimistic transaction. Clients and scripts share one command table, so they get
//! identical responses and errors.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use bytes::{BufMut, Bytes};
use kvd_engine::{Abort, Engine, OptimisticTxn, Position, Scope};
use kvd_resp::bits::{Bits, Operator, Patch};
use kvd_resp::commands::{self, Action, CommandSpec, Commands, Conditional, Flags, Plan};
use kvd_resp::docs;
use kvd_resp::encode::{Output, Protocol};
use kvd_resp::error::{self, RespError, refusal};
use kvd_resp::parse::{Request, Requests};
use kvd_resp::reply::{self, ReplyFormat};
use kvd_script::{Halt, Host};
use kvd_types::{Command, Condition, Database, Delete, Error, Key, Modify, Reply, Rule, Set};
use tracing::{debug, info, warn};

use super::job::{ClientContext, Job, Stop};
use crate::server::authorize::{self, Principal};
use crate::server::execute::uses_ttl;
use crate::server::outbound::FREE_BYTES;
use crate::server::resources::Resources;
use crate::server::resp::cursors::Cursors;
use crate::server::resp::pages::{self, Pages};
use crate::server::resp::{actions, info, permissions, routed, wait};
use crate::server::state::ServerState;

/// The memory overhead in bytes of a published message that is waiting for the commit.
const MESSAGE_BYTES: usize = 96;

/// The maximum length in bytes of a log message from a script.
const LOGGED_BYTES_MAX: usize = 1 << 10;

/// The maximum number of lines that one run may log.
const LOGGED_LINES_MAX: usize = 100;

/// The minimum number of copies of a large result while a job runs: one in Lua or the job's output, and one in the
/// response.
const COPIES: usize = 2;

/// Looks up a request's command and parses its arguments.
pub(super) fn plan<'r>(request: &Request<'r>) -> Result<(&'static CommandSpec, Plan<'r>), RespError> {
    let record = commands::find(request)?;
    Ok((record, record.plan(request)?))
}

/// The deadline and cancellation flag of a run.
pub(super) struct Limit {
    pub(super) deadline: Instant,
    /// Cancels a run on a blocking thread. `None` on a worker thread.
    pub(super) stop: Option<Arc<AtomicBool>>,
}

impl Limit {
    pub(super) fn scope(&self) -> Scope {
        if self.stop.is_some() { Scope::Long } else { Scope::Brief }
    }

    pub(super) fn check(&self) -> Result<(), Stop> {
        // Relaxed is enough, because the flag publishes no other data.
        let is_stopped = self.stop.as_ref().is_some_and(|stop| stop.load(Ordering::Relaxed));
        if is_stopped || Instant::now() >= self.deadline { Err(Stop::Time) } else { Ok(()) }
    }
}

/// The state shared by all commands of one run.
pub(super) struct Context {
    shared: Arc<ServerState>,
    engine: Engine,
    pub(super) attempt: OptimisticTxn,
    pub(super) asker: ClientContext,
    pub(super) limit: Limit,
    /// The messages to publish after the commit.
    pub(super) messages: Vec<routed::Message>,
    messages_bytes: usize,
    /// Whether the running script is forbidden to write.
    pub(super) is_read_only: bool,
    /// Whether the running script declared any keys.
    pub(super) has_keys: bool,
    /// The reason why the last script was halted.
    pub(super) halted: Option<Stop>,
    /// The first result of TIME, which stays fixed for the rest of the run.
    time: Option<Duration>,
    /// Whether any command in this run depends on the TTL clock.
    uses_ttl: bool,
    /// The number of lines that this run has logged.
    logged: usize,
    /// A random number generator: a keyed hash and the counter that it hashes.
    random: (RandomState, u64),
    /// Reusable buffers for a script's command and its response.
    call: (Requests, Output),
}

impl Context {
    pub(super) fn new(shared: &Arc<ServerState>, engine: &Engine, stop: Option<Arc<AtomicBool>>) -> Context {
        let (principal, protocol) = (Principal::Unauthenticated, Protocol::Resp2);
        Context {
            shared: Arc::clone(shared),
            engine: engine.clone(),
            attempt: engine.attempt(),
            asker: ClientContext {
                principal,
                protocol,
                database: Database::ZERO,
                tracker: None,
                is_tracking: false,
                claims: None,
            },
            limit: Limit { deadline: Instant::now(), stop },
            messages: Vec::new(),
            messages_bytes: 0,
            is_read_only: false,
            has_keys: false,
            halted: None,
            time: None,
            uses_ttl: false,
            logged: 0,
            random: Default::default(),
            call: Default::default(),
        }
    }

    /// Starts a run. Returns whether the job's preconditions hold.
    pub(super) fn begin(&mut self, job: &Job<'_>, asker: ClientContext) -> Result<bool, Stop> {
        (self.asker, self.limit.deadline) = (asker, job.deadline);
        self.entered()?.opened().clock.tick(&self.engine);
        match &job.given {
            Some(given) => self.attempt.begin_given(self.limit.scope(), given)?,
            None => self.attempt.begin(self.limit.scope())?,
        }
        job.checks.iter().try_fold(true, |all, check| Ok(all && self.attempt.holds(check)?))
    }

    pub(super) fn commit(&mut self) -> Result<Position, Stop> {
        if self.uses_ttl {
            // Advance the TTL clock, because a TTL counts from the time of the commit.
            self.entered()?.opened().clock.tick_for_ttl(&self.engine);
        }
        if self.asker.is_tracking {
            // Validate the reads too. A key that changed after it was read but before it was tracked would cause no
            // invalidation.
            return Ok(self.attempt.commit_checked()?);
        }
        Ok(self.attempt.commit()?)
    }

    /// Resets the per-run state and discards any uncommitted writes.
    pub(super) fn end(&mut self) {
        self.attempt.discard();
        self.messages.clear();
        (self.messages_bytes, self.logged, self.uses_ttl) = (0, 0, false);
        (self.time, self.asker.tracker, self.asker.claims) = (None, None, None);
    }

    /// Reserves memory in the response budget for the copies of a large result. Fails if the budget is exhausted.
    pub(super) fn reserve_copies(&self, bytes: usize) -> Result<(), Stop> {
        let needed = bytes * COPIES;
        match &self.asker.claims {
            // Request twice the memory that is needed, so that a job whose response keeps growing is rerun only a few
            // times.
            Some(claims) if bytes >= FREE_BYTES && !claims.covers(needed) => Err(Stop::Budget(2 * needed)),
            _ => Ok(()),
        }
    }

    pub(super) fn random(&mut self) -> u64 {
        self.random.1 += 1;
        self.random.0.hash_one(self.random.1)
    }

    /// Returns the error text for a script that ran out of memory. On a worker thread, aborts instead so that the
    /// script is retried with the larger limit of a blocking thread.
    pub(super) fn out_of_memory(&self) -> Result<String, Abort> {
        self.attempt.check_long()?;
        Ok(format!(
            "ERR the script needed more than {} bytes of memory and was stopped; it has changed nothing. Process \
             less data per call, or raise script.memory_max",
            self.shared.script.memory_max
        ))
    }

    /// Authorizes access to the server's clock and statistics.
    fn entered(&self) -> Result<&Resources, Stop> {
        let entered = self.shared.authorize(&self.asker.principal, &authorize::Permission::Stats);
        entered.map_err(|denied| Stop::Refused(denied.to_resp_error("info", false)))
    }

    /// Checks that the client may run a command.
    pub(super) fn authorize(&self, record: &CommandSpec, plan: &Plan<'_>) -> Result<(), RespError> {
        let ClientContext { principal, database, .. } = &self.asker;
        permissions::check(record, plan, *database, |request| match request {
            // These commands are rerun on a blocking thread. Skip the audit log now so that they are logged only once.
            authorize::Permission::Swap(_) | authorize::Permission::Run([Command::ClearDatabases(_)])
                if self.limit.scope() == Scope::Brief && principal.check_permission(request).is_ok() =>
            {
                Ok(())
            }
            _ => self.shared.authorize(principal, request).map(drop),
        })
    }

    /// Executes an authorized command. Returns false if the connection must execute it instead.
    pub(super) fn run(&mut self, plan: Plan<'_>, output: &mut Output) -> Result<bool, Stop> {
        match plan {
            Plan::Get(key) => self.answer(&Command::Get { key }, ReplyFormat::Value, output)?,
            Plan::Data(Commands::One(command), shape) => self.answer(&command, shape, output)?,
            Plan::Data(Commands::Several(commands), shape) => {
                let replies: Result<Vec<_>, _> = commands.iter().map(|command| self.execute(command)).collect();
                let mut replies = replies?.into_iter();
                reply::write(output, shape, self.attempt.now(), || replies.next().expect("each command has a reply"));
            }
            Plan::Action(action) => return self.act(action, output),
        }
        Ok(true)
    }

    fn execute(&mut self, command: &Command<'_>) -> Result<Result<Reply, Error>, Abort> {
        self.uses_ttl |= uses_ttl(command, self.shared.default_ttl_ms.is_some());
        self.attempt.execute(&self.engine, command)
    }

    fn answer(&mut self, command: &Command<'_>, shape: ReplyFormat, output: &mut Output) -> Result<(), Abort> {
        let mut result = Some(self.execute(command)?);
        reply::write(output, shape, self.attempt.now(), || result.take().expect("this format uses exactly one reply"));
        Ok(())
    }

    fn act(&mut self, action: Action<'_>, output: &mut Output) -> Result<bool, Stop> {
        match action {
            Action::Ping(None) => output.simple("PONG"),
            Action::Ping(Some(text)) | Action::Echo(text) => output.bulk(text),
            Action::Time => {
                let time = self.time.get_or_insert_with(|| SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default());
                actions::write_time(output, *time);
            }
            Action::Info(sections) => output.verbatim(&info::text(&self.shared, self.entered()?, &sections, None)),
            Action::Select(database) => {
                self.asker.database = database;
                output.simple("OK");
            }
            Action::DbSize => output.integer(self.attempt.size(self.asker.database) as i64),
            Action::SwapDb(one, other) => {
                self.attempt.swap(one, other)?;
                output.simple("OK");
            }
            Action::Publish { naming, channel, message } => {
                self.messages_bytes += channel.len() + message.len() + MESSAGE_BYTES;
                self.attempt.check_work(self.messages_bytes)?;
                self.shared.limits.check_batch_bytes(self.messages_bytes).map_err(Error::from)?;
                output.count(self.shared.channels.receivers(naming, channel));
                self.messages.push(routed::Message::new(naming, channel, message));
            }
            Action::ScriptExists(digests) => {
                output.array(digests.len());
                digests.iter().for_each(|digest| output.integer(self.shared.scripts.has(digest).into()));
            }
            Action::ScriptFlush => {
                self.shared.scripts.flush();
                output.simple("OK");
            }
            Action::CommandList(filter) => docs::list(output, filter),
            Action::Wait(_) => output.count(wait::guaranteed_followers(&self.shared)),
            Action::Conditional(conditional) => self.write_if(*conditional, output)?,
            Action::Bits(key, bits) => self.bits(key, &bits, output)?,
            Action::BitOp(operator, target, sources) => self.combine(operator, target, sources, output)?,
            Action::Keys(_) | Action::Scan(_) | Action::RandomKey => self.scan(&action, output)?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn value(&mut self, read: &Command<'_>) -> Result<Option<Bytes>, Abort> {
        match self.execute(read)?? {
            Reply::Got { entry, .. } => Ok(entry.map(|entry| entry.value)),
            _ => unreachable!("Get returns Got"),
        }
    }

    fn bits(&mut self, key: Key<'_>, bits: &Bits, output: &mut Output) -> Result<(), Abort> {
        let end = bits.written().map_or(0, |written| written.end);
        let read = if end == 0 { Command::Get { key: key.borrow() } } else { Command::Peek { key: key.borrow() } };
        let value = self.value(&read)?;
        let (len, begin) = (value.as_ref().map_or(0, Bytes::len), output.len());
        self.attempt.check_work(bits.work_bytes(len))?;
        let failure =
            match self.shared.limits.check_value_bytes(end, len).map(|()| bits.answer(value.as_deref(), output)) {
                Ok(None) => None,
                Ok(Some(Patch { offset, bytes })) => {
                    let rule = Rule::SetRange { offset, bytes: bytes.into() };
                    self.execute(&Command::Modify(Modify { key, rule, condition: Condition::Always }))?.err()
                }
                Err(exceeded) => Some(exceeded.into()),
            };
        if let Some(error) = failure {
            output.truncate(begin);
            output.error(&refusal(&error));
        }
        Ok(())
    }

    /// Runs SET or DELEX with IFNE, IFDEQ or IFDNE.
    fn write_if(&mut self, conditional: Conditional<'_>, output: &mut Output) -> Result<(), Abort> {
        let Conditional { key, comparison, write, shape } = conditional;
        let read =
            self.execute(&if shape == ReplyFormat::Previous { Command::Get { key } } else { Command::Peek { key } })?;
        let value = if let Ok(Reply::Got { entry: Some(entry), .. }) = &read { Some(&entry.value[..]) } else { None };
        self.attempt.check_work(value.map_or(0, <[u8]>::len))?;
        let written = match (&read, comparison.holds(value)) {
            (Err(error), _) => Err(error.clone()),
            (_, Ok(true)) => self.execute(&write)?,
            (_, Ok(false)) => Err(Error::PreconditionFailed { failures: Vec::new(), total: 1 }),
            (_, Err(text)) => {
                output.error(text);
                return Ok(());
            }
        };
        let mut replies = (shape == ReplyFormat::Previous).then_some(read).into_iter().chain([written]);
        reply::write(output, shape, self.attempt.now(), || {
            replies.next().expect("the shape decides the number of replies")
        });
        Ok(())
    }

    /// Executes BITOP.
    fn combine(
        &mut self,
        operator: Operator,
        target: Key<'_>,
        sources: Vec<Key<'_>>,
        output: &mut Output,
    ) -> Result<(), Stop> {
        let mut result = None;
        for key in sources {
            self.limit.check()?;
            result = Some(operator.combine(result, &self.value(&Command::Get { key })?.unwrap_or_default()));
        }
        let result = result.unwrap_or_default();
        let len = result.len();
        let write =
            if len == 0 { Command::Delete(Delete::new(target)) } else { Command::Set(Set::new(target, result)) };
        match self.execute(&write)? {
            Ok(_) => output.count(len),
            Err(error) => output.error(&refusal(&error)),
        }
        Ok(())
    }

    /// Executes KEYS, SCAN or RANDOMKEY.
    fn scan(&mut self, action: &Action<'_>, output: &mut Output) -> Result<(), Stop> {
        let (database, hash) = (self.asker.database, self.random());
        self.attempt.check_long()?;
        let (mut pages, goes_on) = (Pages::Attempt(&mut self.attempt), || self.limit.check().is_ok());
        match action {
            Action::Keys(pattern) => {
                pages::write_keys(output, &pages.matching(database, &self.shared.limits, pattern, goes_on)?);
            }
            Action::Scan(scan) => {
                let (next, keys) = pages.scan(database, scan.cursor, scan.count, Cursors::of(&self.shared))?;
                let keys = match scan.pattern {
                    _ if scan.is_of_other_type => Vec::new(),
                    Some(pattern) => pages::filter_by_pattern(pattern, keys, goes_on).ok_or(Stop::Time)?,
                    None => keys,
                };
                pages::write_scan(output, next, &keys);
            }
            _ => match pages.random(database, hash)? {
                Some(key) => output.bulk(key.as_bytes()),
                None => output.null(),
            },
        }
        // A scan that was interrupted by the time limit is incomplete, so it must fail.
        self.limit.check()
    }

    /// Parses a command called by a script, and checks that the script may run it.
    fn plan_call<'r>(&self, request: &Request<'r>) -> Result<(&'static CommandSpec, Plan<'r>), RespError> {
        let record = commands::find(request).map_err(error::in_script)?;
        if record.flags.has(Flags::NOSCRIPT) {
            return Err(error::NOT_IN_SCRIPT.into());
        }
        if self.is_read_only && (record.flags.has(Flags::WRITE) || record.publishes()) {
            return Err(error::READ_ONLY_SCRIPT.into());
        }
        let plan = record.plan(request)?;
        self.authorize(record, &plan).map(|()| (record, plan))
    }

    fn answer_call(&mut self, request: &Request<'_>, output: &mut Output) -> Result<(), Stop> {
        match self.plan_call(request) {
            Ok((record, plan)) => {
                if self.shared.partition.is_some() || self.attempt.is_given() {
                    // Abort the whole run, because a script that caught this error could commit only part of its
                    // writes.
                    routed::check_call(self.shared.partition, self.has_keys, record, request).map_err(Stop::Refused)?;
                }
                if let Some(tracker) = &self.asker.tracker {
                    tracker.note_request(record, request);
                }
                if !self.run(plan, output)? {
                    output.error(error::NOT_IN_SCRIPT);
                }
            }
            Err(refusal) => output.error(&refusal),
        }
        self.attempt.check_work(output.len())?;
        if output.len() > self.shared.script.memory_max {
            return Err(Stop::Refused(self.out_of_memory()?.into()));
        }
        self.reserve_copies(output.len())
    }
}

impl Host for Context {
    fn call(&mut self, arguments: &[&[u8]], is_resp3: bool, reply: &mut Vec<u8>) -> Result<(), Halt> {
        let (mut requests, mut output) = std::mem::take(&mut self.call);
        output.set_protocol(if is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 });
        if let Err(stop) = self.answer_call(&requests.only(arguments).in_database(self.asker.database), &mut output) {
            self.halted = Some(stop);
            return Err(Halt);
        }
        reply.put(&mut *output);
        self.call = (requests, output);
        Ok(())
    }

    fn allows(&mut self, arguments: &[&[u8]]) -> Result<bool, String> {
        let ClientContext { principal, database, .. } = &self.asker;
        let planned = plan(&self.call.0.only(arguments).in_database(*database));
        let (record, plan) = planned.map_err(|_| "ERR Invalid command passed to redis.acl_check_cmd()")?;
        let is_allowed =
            !record.flags.has(Flags::ADMIN) || principal.check_permission(&authorize::Permission::Settings).is_ok();
        Ok(is_allowed
            && permissions::check(record, &plan, *database, |request| principal.check_permission(request)).is_ok())
    }

    fn log(&mut self, level: u8, text: &[u8]) {
        let text = text[..text.len().min(LOGGED_BYTES_MAX)].escape_ascii();
        self.logged += 1;
        match level {
            _ if self.logged > LOGGED_LINES_MAX => {}
            0 | 1 => debug!(%text, "script log message"),
            2 => info!(%text, "script log message"),
            _ => warn!(%text, "script log message"),
        }
    }
}
