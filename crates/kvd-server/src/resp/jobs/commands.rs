//! Executes single commands in an optimistic transaction. Clients and scripts share one command table, so they get
//! identical responses and errors.

use std::hash::{BuildHasher, RandomState};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use bytes::BufMut;
use futures_util::FutureExt as _;
use kvd_engine::{Abort, Position, Scope};
use kvd_redis::reply::{self, ReplyFormat};
use kvd_redis::{Action, CommandSpec, Commands, Flags, Plan};
use kvd_resp::encode::{Output, Protocol};
use kvd_resp::error::{self, RespError, refusal};
use kvd_resp::parse::{Request, Requests};
use kvd_rest::body::StatsAnswer;
use kvd_script::{Halt, Host};
use kvd_store::{Access, Backend, FREE_BYTES, Optimistic, Principal, Published, StoreError};
use kvd_types::{Command, Database, Error, Reply};
use tracing::{debug, info, warn};

use super::memory::LuaMemory;
use super::types::{ClientContext, Job, Stop};
use crate::resp::access::{access_of, check_call};
use crate::resp::common::{self, Caller};
use crate::resp::cursors::Cursors;
use crate::resp::pages::{self, Pages};
use crate::resp::scripts::CachedScript;
use crate::resp::shared::Shared;

/// The memory overhead in bytes of a published message that is waiting for the commit.
const MESSAGE_BYTES: usize = 96;

/// The maximum length in bytes of a log message from a script.
const LOGGED_BYTES_MAX: usize = 1 << 10;

/// The maximum number of lines that one run may log.
const LOGGED_LINES_MAX: usize = 100;

/// The minimum number of copies of a large result while a job runs: one in Lua or the job's output, and one in the
/// response.
const COPIES: usize = 2;

const SORT_LEAVES_SLOT: &str = "ERR in a partitioned store, a BY or GET pattern of SORT needs the hash tag of the sorted key \
    before its '*', as in SORT {user1}:ids BY {user1}:weight:*; nothing was done";

/// Looks up a request's command and parses its arguments.
pub(crate) fn plan<'r>(request: &Request<'r>) -> Result<(&'static CommandSpec, Plan<'r>), RespError> {
    let spec = kvd_redis::find(request)?;
    Ok((spec, spec.plan(request)?))
}

/// The deadline, the cancellation flag and the Lua memory of a run.
pub(crate) struct Limit {
    pub(crate) deadline: Instant,
    /// Cancels a run on a blocking thread. `None` on a worker thread.
    pub(crate) stop: Option<Arc<AtomicBool>>,
    /// `None` on a worker thread.
    pub(crate) lua_memory: Option<LuaMemory>,
}

impl Limit {
    pub(crate) fn scope(&self) -> Scope {
        if self.stop.is_some() { Scope::Long } else { Scope::Brief }
    }

    pub(crate) fn check(&self) -> Result<(), Stop> {
        // Relaxed is enough, because the flag publishes no other data.
        let is_stopped = self.stop.as_ref().is_some_and(|stop| stop.load(Ordering::Relaxed));
        if is_stopped || Instant::now() >= self.deadline { Err(Stop::Time) } else { Ok(()) }
    }
}

/// The store's transaction, which the context has only during a run.
pub(crate) struct Borrowed(pub(crate) Option<Box<Optimistic>>);

impl Deref for Borrowed {
    type Target = Optimistic;

    fn deref(&self) -> &Optimistic {
        self.0.as_ref().expect("a run has a transaction")
    }
}

impl DerefMut for Borrowed {
    fn deref_mut(&mut self) -> &mut Optimistic {
        self.0.as_mut().expect("a run has a transaction")
    }
}

/// The state shared by all commands of one run.
pub(crate) struct Context {
    shared: Arc<Shared>,
    pub(crate) transaction: Borrowed,
    pub(crate) client: ClientContext,
    pub(crate) limit: Limit,
    /// The messages to publish after the commit.
    pub(crate) messages: Vec<Published>,
    messages_bytes: usize,
    /// Whether the running script is forbidden to write.
    pub(crate) is_read_only: bool,
    /// Whether the running script declared any keys.
    pub(crate) has_keys: bool,
    /// The reason why the last script was halted.
    pub(crate) halted: Option<Stop>,
    /// The error of the latest command, if one of kvd's limits has stopped it.
    pub(crate) exceeded_limit: Option<RespError>,
    /// The scripts that the run has cached since its SCRIPT FLUSH, or `None` if it has not flushed.
    pub(crate) scripts_after_flush: Option<Vec<CachedScript>>,
    /// The first result of TIME, which stays fixed for the rest of the run.
    time: Option<Duration>,
    /// The number of lines that this run has logged.
    logged: usize,
    /// The state of a SplitMix64 generator (Steele, Lea, Flood 2014).
    random: u64,
    /// Reusable buffers for a script's command and its response.
    call: (Requests, Output),
}

impl Context {
    pub(crate) fn new(shared: &Arc<Shared>) -> Context {
        Context {
            shared: Arc::clone(shared),
            transaction: Borrowed(None),
            client: ClientContext {
                principal: Principal::Unauthenticated,
                protocol: Protocol::Resp2,
                database: Database::ZERO,
                tracker: None,
                is_tracking: false,
                claims: None,
            },
            limit: Limit { deadline: Instant::now(), stop: None, lua_memory: None },
            messages: Vec::new(),
            messages_bytes: 0,
            is_read_only: false,
            has_keys: false,
            halted: None,
            exceeded_limit: None,
            scripts_after_flush: None,
            time: None,
            logged: 0,
            random: RandomState::new().hash_one(()),
            call: Default::default(),
        }
    }

    /// Starts a run. Returns whether the job's preconditions hold.
    pub(crate) fn begin(&mut self, job: &Job<'_>, client: ClientContext) -> Result<bool, Stop> {
        self.client = client;
        self.limit.deadline = job.deadline;
        self.transaction.begin(self.limit.scope(), job.supplied.as_deref())?;
        job.checks.iter().try_fold(true, |all, check| Ok(all && self.transaction.holds(check)?))
    }

    /// Commits the run. `validates_reads` makes even a read-only run fail if a key that it read has changed.
    pub(crate) fn commit(&mut self, validates_reads: bool) -> Result<Position, Stop> {
        if self.limit.scope() == Scope::Brief {
            return Ok(self.transaction.commit(validates_reads)?);
        }

        // A conflict names only one key, and a slow job cannot afford a run for each contended key.
        let contention = &self.shared.server.contention;
        let lanes: Vec<_> = self.transaction.used().map(|key| contention.lane_of(key)).collect();
        self.transaction.commit(validates_reads).map_err(|abort| match abort {
            Abort::Conflict(Some(key)) => {
                Stop::Contended { changed: contention.lane_of(&key), used: lanes.into_iter().collect() }
            }
            other => other.into(),
        })
    }

    /// Resets the per-run state and discards any uncommitted writes.
    pub(crate) fn end(&mut self) {
        self.transaction.discard();
        self.exceeded_limit = None;
        self.scripts_after_flush = None;
        self.messages.clear();
        self.messages_bytes = 0;
        self.logged = 0;
        self.time = None;
        self.client.tracker = None;
        self.client.claims = None;
    }

    /// Frees the buffers that runs reuse.
    pub(crate) fn release_buffers(&mut self) {
        (self.call, self.messages) = Default::default();
    }

    /// Reserves memory in the response budget for the copies of a large result. Fails if the budget is exhausted.
    pub(crate) fn reserve_copies(&self, bytes: usize) -> Result<(), Stop> {
        let needed = bytes * COPIES;
        match &self.client.claims {
            // Request twice the memory that is needed, so that a job whose response keeps growing is rerun only a few
            // times.
            Some(claims) if bytes >= FREE_BYTES && !claims.covers(needed) => Err(Stop::Budget(2 * needed)),
            _ => Ok(()),
        }
    }

    pub(crate) fn random(&mut self) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ self.random >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    }

    /// Returns the error text for a script that ran out of memory. If more memory is available, stops the run instead, so that
    /// it is repeated with that memory.
    pub(crate) fn out_of_memory(&self) -> Result<String, Stop> {
        let Some(memory) = self.limit.lua_memory else { return Err(Abort::NotBrief.into()) };
        if let Some(grown) = memory.grown() {
            return Err(Stop::Memory(grown));
        }

        Ok(format!(
            "ERR the script needed more than {} bytes of memory and was stopped; it has changed nothing. Process \
             less data per call, or raise script.memory_max above that size",
            memory.bytes()
        ))
    }

    /// Checks that the client may run a command.
    pub(crate) fn authorize(&self, spec: &CommandSpec, plan: &Plan<'_>) -> Result<(), RespError> {
        let principal = &self.client.principal;
        let access = access_of(plan, self.client.database);
        // A swap or a flush is rerun on a blocking thread. Skip the audit log now so that it is logged only once.
        if self.limit.scope() == Scope::Brief && access.spans_keyspace() && principal.check_permission(&access).is_ok()
        {
            return Ok(());
        }
        principal.authorize(&access).map_err(|denied| StoreError::from(denied).to_resp(spec.name))
    }

    /// Executes an authorized command. Returns false if the session must execute it instead.
    pub(crate) fn run(&mut self, plan: Plan<'_>, output: &mut Output) -> Result<bool, Stop> {
        match plan {
            Plan::Get(key) => self.answer(&Command::Get { key }, ReplyFormat::Value, output)?,
            Plan::Data(Commands::One(command), format) => self.answer(&command, format, output)?,
            Plan::Data(Commands::Several(commands), format) => {
                let replies: Result<Vec<_>, _> = commands.iter().map(|command| self.execute(command)).collect();
                let mut replies = replies?.into_iter();
                reply::write(output, format, self.transaction.now(), || {
                    replies.next().expect("each command has a reply")
                });
            }
            Plan::Action(action) => return self.act(action, output),
        }
        Ok(true)
    }

    fn answer(&mut self, command: &Command<'_>, format: ReplyFormat, output: &mut Output) -> Result<(), Abort> {
        let mut result = Some(self.execute(command)?);
        reply::write(output, format, self.transaction.now(), || result.take().expect("there is one reply"));
        Ok(())
    }

    fn execute(&mut self, command: &Command<'_>) -> Result<Result<Reply, Error>, Abort> {
        let result = self.transaction.execute(command)?;
        if let Err(error @ Error::LimitExceeded(_)) = &result {
            self.exceeded_limit = Some(refusal(error));
        }
        Ok(result)
    }

    fn act(&mut self, action: Action<'_>, output: &mut Output) -> Result<bool, Stop> {
        match action {
            Action::SwapDb(first, second) => {
                self.transaction.swap(first, second)?;
                output.simple("OK");
            }
            Action::Blocking(blocking) => self.answer(&blocking.command, ReplyFormat::Answer, output)?,
            Action::Sort(sort) if self.transaction.is_partial() && !sort.stays_in_slot => {
                output.error(SORT_LEAVES_SLOT)
            }
            Action::Sort(sort) => self.answer(&sort.command, ReplyFormat::Answer, output)?,
            Action::Keys(_) | Action::Scan(_) | Action::RandomKey => self.scan(&action, output)?,
            _ => {
                let shared = Arc::clone(&self.shared);
                let mut caller = JobCaller { context: self, output };
                return common::answer(&mut caller, &shared, &action).now_or_never().expect("a job never waits");
            }
        }
        Ok(true)
    }

    /// Executes KEYS, SCAN or RANDOMKEY.
    fn scan(&mut self, action: &Action<'_>, output: &mut Output) -> Result<(), Stop> {
        let database = self.client.database;
        let hash = self.random();
        self.transaction.check_long()?;

        let mut pages = Pages::Attempt(&mut self.transaction);
        let continues = || self.limit.check().is_ok();
        match action {
            Action::Keys(pattern) => {
                let keys = pages.matching(database, &self.shared.server.config.limits, pattern, continues)?;
                pages::write_keys(output, &keys);
            }
            Action::Scan(scan) => {
                let (next, keys) = pages.scan(&pages::ScanRequest::new(scan, database), Cursors::default())?;
                let keys = match scan.pattern {
                    Some(pattern) => pages::filter_by_pattern(pattern, keys, continues).ok_or(Stop::Time)?,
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
        let spec = kvd_redis::find(request).map_err(error::in_script)?;
        if spec.flags.has(Flags::NOSCRIPT) {
            return Err(error::NOT_IN_SCRIPT.into());
        }
        if self.is_read_only && (spec.flags.has(Flags::WRITE) || spec.flags.has(Flags::PUBLISHES)) {
            return Err(error::READ_ONLY_SCRIPT.into());
        }

        let plan = spec.plan_in_script(request)?;
        self.authorize(spec, &plan).map(|()| (spec, plan))
    }

    fn answer_call(&mut self, request: &Request<'_>, output: &mut Output) -> Result<(), Stop> {
        match self.plan_call(request) {
            Ok((spec, plan)) => {
                if self.transaction.is_partial() {
                    // Abort the whole run, because a script that caught this error could commit only part of its
                    // writes.
                    let access = access_of(&plan, self.client.database);
                    check_call(self.transaction.partition(), self.has_keys, spec, &access).map_err(Stop::Refused)?;
                }
                if let Some(tracker) = &self.client.tracker {
                    tracker.note_request(spec, request);
                }
                if !self.run(plan, output)? {
                    output.error(error::NOT_IN_SCRIPT);
                }
            }
            Err(refusal) => output.error(&refusal),
        }

        self.transaction.check_work(output.len())?;
        if self.limit.lua_memory.is_some_and(|memory| output.len() > memory.bytes()) {
            return Err(Stop::Refused(self.out_of_memory()?.into()));
        }
        self.reserve_copies(output.len())
    }
}

/// A job's view of the commands that connections also execute.
struct JobCaller<'a> {
    context: &'a mut Context,
    output: &'a mut Output,
}

impl Caller for JobCaller<'_> {
    type Error = Stop;

    fn output(&mut self) -> &mut Output {
        self.output
    }

    /// A job has authorized each command before it runs.
    fn authorize(&self, _: &Access<'_>) -> Result<(), RespError> {
        Ok(())
    }

    fn time(&mut self) -> Duration {
        *self.context.time.get_or_insert_with(|| SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default())
    }

    async fn stats(&self) -> Option<StatsAnswer> {
        self.context.shared.server.backend.get().map(Backend::local_stats)
    }

    fn select(&mut self, database: Database) {
        self.context.client.database = database;
    }

    fn count_keys(&mut self) -> Result<u64, RespError> {
        Ok(self.context.transaction.size(self.context.client.database))
    }

    fn publish(&mut self, message: Published, bytes: usize) -> Result<(), Stop> {
        let context = &mut *self.context;
        context.messages_bytes += bytes + MESSAGE_BYTES;
        context.transaction.check_work(context.messages_bytes)?;
        context.shared.server.config.limits.check_batch_bytes(context.messages_bytes).map_err(Error::from)?;

        context.messages.push(message);
        Ok(())
    }

    fn has_script(&self, digest: &[u8]) -> bool {
        match &self.context.scripts_after_flush {
            Some(cached) => CachedScript::find(cached, digest).is_some(),
            None => self.context.shared.scripts.has(digest),
        }
    }

    async fn flush_scripts(&mut self) -> Result<(), RespError> {
        self.context.scripts_after_flush = Some(Vec::new());
        Ok(())
    }
}

impl Host for Context {
    fn call(&mut self, arguments: &[&[u8]], is_resp3: bool, reply: &mut Vec<u8>) -> Result<(), Halt> {
        let (mut requests, mut output) = std::mem::take(&mut self.call);
        output.set_protocol(if is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 });
        if let Err(stop) = self.answer_call(&requests.only(arguments).in_database(self.client.database), &mut output) {
            self.halted = Some(stop);
            return Err(Halt);
        }
        reply.put(&mut *output);
        self.call = (requests, output);
        Ok(())
    }

    fn allows(&mut self, arguments: &[&[u8]]) -> Result<bool, String> {
        let ClientContext { principal, database, .. } = &self.client;
        let planned = plan(&self.call.0.only(arguments).in_database(*database));
        let (spec, plan) = planned.map_err(|_| "ERR Invalid command passed to redis.acl_check_cmd()")?;
        let is_allowed = !spec.flags.has(Flags::ADMIN) || principal.check_permission(&Access::Settings).is_ok();
        Ok(is_allowed && principal.check_permission(&access_of(&plan, *database)).is_ok())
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
