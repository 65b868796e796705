//! Executes single commands in an optimistic transaction. Clients and scripts share one command table, so they get
//! identical responses and errors.

use std::hash::{BuildHasher, RandomState};
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use bytes::BufMut;
use futures_util::FutureExt as _;
use kvd_engine::{Abort, Position, Scope};
use kvd_redis::lcs::{self, Lcs};
use kvd_redis::reply::{self, ReplyFormat};
use kvd_redis::{Action, Cluster, CommandSpec, Commands, Flags, Plan};
use kvd_resp::encode::{Output, Protocol};
use kvd_resp::error::{self, RespError, refusal};
use kvd_resp::parse::{Request, Requests};
use kvd_rest::body::StatsAnswer;
use kvd_rest::reads::Reads;
use kvd_script::{Halt, Host, Script};
use kvd_store::{Access, Backend, Optimistic, Principal, Published, RespBatch, SMALL_BYTES, StoreError};
use kvd_types::{Command, Database, Deferral, Error, Key, Reply};

use super::deadline::Deadline;
use super::memory::LuaMemory;
use super::types::{ClientContext, Job, Question, Stop};
use crate::contention::{FEW_LANES, Lanes};
use crate::resp::access::{access_of, check_call};
use crate::resp::common::{self, Caller};
use crate::resp::cursors::Cursors;
use crate::resp::pages::{self, Pages};
use crate::resp::scripts::CachedScript;
use crate::resp::shared::Shared;
use crate::script_log::ScriptLog;

/// The memory overhead in bytes of a published message that is waiting for the commit.
const MESSAGE_BYTES: usize = 96;

const SORT_LEAVES_SLOT: &str = "ERR in a partitioned store, a BY or GET pattern of SORT needs the hash tag of the sorted key \
    before its '*', as in SORT {user1}:ids BY {user1}:weight:*; nothing was done";

/// Looks up a request's command and parses its arguments.
pub(crate) fn plan<'r>(request: &Request<'r>) -> Result<(&'static CommandSpec, Plan<'r>), RespError> {
    let spec = kvd_redis::find(request)?;
    Ok((spec, spec.plan(request)?))
}

/// The deadline, the cancellation flag and the Lua memory of a run.
pub(crate) struct Limit {
    pub(crate) deadline: Deadline,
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
        if is_stopped || self.deadline.has_passed() { Err(Stop::Time) } else { Ok(()) }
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
    log: ScriptLog,
    /// The state of a SplitMix64 generator (Steele, Lea, Flood 2014).
    random: u64,
    /// Reusable buffers for a script's command and its response.
    call: Option<Box<(Requests, Output)>>,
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
                questions: None,
            },
            limit: Limit { deadline: Deadline::at(Instant::now()), stop: None, lua_memory: None },
            messages: Vec::new(),
            messages_bytes: 0,
            is_read_only: false,
            has_keys: false,
            halted: None,
            exceeded_limit: None,
            scripts_after_flush: None,
            time: None,
            log: ScriptLog::default(),
            random: RandomState::new().hash_one(()),
            call: None,
        }
    }

    /// Starts a run. Returns whether the job's preconditions hold.
    pub(crate) fn begin(&mut self, job: &Job<'_>, client: ClientContext) -> Result<bool, Stop> {
        self.client = client;
        self.limit.deadline = job.deadline.clone();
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
        let has_few_keys = self.transaction.used().nth(FEW_LANES).is_none();
        let lanes: Option<Lanes> =
            has_few_keys.then(|| self.transaction.used().map(|key| contention.lane_of(key)).collect());
        let has_scanned = self.transaction.has_scanned();
        self.transaction.commit(validates_reads).map_err(|abort| match abort {
            Abort::Conflict(None) if has_scanned => Stop::ScanOutdated,
            Abort::Conflict(Some(key)) => {
                Stop::Contended(lanes.unwrap_or_else(|| Lanes::from([contention.lane_of(&key)])))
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
        self.log = ScriptLog::default();
        self.time = None;
        self.client.tracker = None;
        self.client.claims = None;
        self.client.questions = None;
    }

    /// Claims the memory for a result that the job copies into its response. Fails if the budget is exhausted.
    #[inline]
    pub(crate) fn reserve_copies(&self, bytes: usize) -> Result<(), Stop> {
        match &self.client.claims {
            Some(claims) if bytes > SMALL_BYTES && !claims.covers(bytes) => Err(Stop::Budget(bytes)),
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
        let Some(memory) = self.limit.lua_memory else { return Err(Abort::Deferred(Deferral::Memory).into()) };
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
            // A multi-get would hold all values at once.
            Plan::Data(Commands::One(Command::MultiGet { keys, .. }), ReplyFormat::Count) => {
                let mut count = 0;
                for key in keys {
                    let reply = self.execute(&Command::Get { key })??;
                    count += usize::from(matches!(reply, Reply::Got { entry: Some(_), .. }));
                }
                output.count(count);
            }
            Plan::Data(Commands::One(command), format) => self.answer(&command, format, output)?,
            Plan::Data(Commands::Several(commands), format) => {
                let execute = |command| self.execute(command).map(|result| format.without_unused_value(result));
                let replies: Result<Vec<_>, _> = commands.iter().map(execute).collect();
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
            Action::Lcs(keys, options) => self.compare(keys, options, output)?,
            // A script always reads on the leader.
            Action::ReadOnly | Action::ReadWrite => output.ok(),
            Action::Cluster(Cluster::Asking) if self.transaction.is_partial() => output.ok(),
            Action::Cluster(Cluster::KeySlot(slot)) if self.transaction.is_partial() => output.integer(slot.into()),
            _ => {
                let shared = Arc::clone(&self.shared);
                let mut caller = JobCaller { context: self, output };
                match common::answer(&mut caller, &shared, &action).now_or_never().expect("a job never waits") {
                    Ok(is_answered) => return Ok(is_answered),
                    Err(CallError::Reply(error)) => output.error(&error),
                    Err(CallError::Stop(stop)) => return Err(stop),
                }
            }
        }
        Ok(true)
    }

    /// Executes LCS. Its table counts as the script's memory.
    fn compare(&mut self, keys: [Key<'_>; 2], options: Lcs, output: &mut Output) -> Result<(), Stop> {
        let strings = match self.execute(&Command::MultiGet { keys: keys.into(), require_all: false })? {
            Ok(Reply::MultiGot { entries, .. }) => lcs::strings(entries).map_err(RespError::from),
            Ok(_) => unreachable!("a multi-get returns entries"),
            Err(error) => Err(refusal(&error)),
        };
        let sized = strings.and_then(|[first, second]| {
            let table_bytes = lcs::table_bytes(&first, &second).ok_or(lcs::TOO_LARGE)?;
            Ok((first, second, table_bytes))
        });

        match sized {
            Ok((first, second, table_bytes)) => {
                self.check_memory(table_bytes)?;
                options.write_reply(output, &lcs::compare(&first, &second));
            }
            Err(error) => output.error(&error),
        }
        Ok(())
    }

    /// Checks that a script's command may use `bytes` bytes.
    fn check_memory(&self, bytes: usize) -> Result<(), Stop> {
        self.transaction.check_work(bytes)?;
        if self.limit.lua_memory.is_some_and(|memory| bytes > memory.bytes()) {
            return Err(Stop::Refused(self.out_of_memory()?.into()));
        }
        Ok(())
    }

    /// Has the leader of the node group answer PUBSUB, because it serves all subscribers of a partitioned store. This blocks the
    /// thread.
    fn ask_about_subscribers(&self, request: &Request<'_>, output: &mut Output) -> Result<(), Stop> {
        self.transaction.check_long()?;

        let ClientContext { principal, database, questions, .. } = &self.client;
        let mut batch = RespBatch::new(principal, *database, output.protocol() == Protocol::Resp3, Reads::Linearizable);
        batch.push(request, &Access::Settings);
        let (reply_to, reply) = mpsc::channel();
        let questions = questions.as_ref().expect("a long job of a partitioned store can ask questions");

        // Both steps fail only if the connection has given up the job.
        questions.send(Question { batch, reply_to }).map_err(|_| Stop::Time)?;
        output.extend(&reply.recv().map_err(|_| Stop::Time)??);
        Ok(())
    }

    /// Keeps a message of `bytes` bytes until the commit.
    fn queue_message(&mut self, message: Published, bytes: usize) -> Result<(), Stop> {
        self.messages_bytes += bytes + MESSAGE_BYTES;
        self.transaction.check_work(self.messages_bytes)?;
        self.shared.server.config.limits.check_batch_bytes(self.messages_bytes).map_err(Error::from)?;

        self.messages.push(message);
        Ok(())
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
                keys.write(output);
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
                if self.transaction.is_partial() && matches!(plan, Plan::Action(Action::Messages(_))) {
                    self.ask_about_subscribers(request, output)?;
                } else if !self.run(plan, output)? {
                    output.error(error::NOT_IN_SCRIPT);
                }
            }
            Err(refusal) => output.error(&refusal),
        }

        self.check_memory(output.len())?;
        self.reserve_copies(output.len())
    }
}

/// A job's view of the commands that connections also execute.
struct JobCaller<'a> {
    context: &'a mut Context,
    output: &'a mut Output,
}

/// The failure of such a command.
enum CallError {
    /// The command has an error reply.
    Reply(RespError),
    /// The whole run ends.
    Stop(Stop),
}

impl From<RespError> for CallError {
    fn from(error: RespError) -> CallError {
        CallError::Reply(error)
    }
}

impl Caller for JobCaller<'_> {
    type Error = CallError;

    fn output(&mut self) -> &mut Output {
        self.output
    }

    fn principal_and_output(&mut self) -> (&Principal, &mut Output) {
        (&self.context.client.principal, self.output)
    }

    /// Checks the permission without writing to the audit log, because a job can run several times.
    fn authorize(&self, access: &Access<'_>) -> Result<(), RespError> {
        self.context.client.principal.check_permission(access).map_err(|denied| StoreError::from(denied).to_resp(""))
    }

    fn time(&mut self) -> Duration {
        *self.context.time.get_or_insert_with(|| self.context.transaction.system_time())
    }

    async fn stats(&self) -> Option<StatsAnswer> {
        self.context.shared.server.backend.get().map(Backend::local_stats)
    }

    fn select(&mut self, database: Database) {
        self.context.client.database = database;
    }

    fn count_keys(&mut self) -> Result<u64, CallError> {
        self.context.transaction.size(self.context.client.database).map_err(|abort| CallError::Stop(abort.into()))
    }

    fn publish(&mut self, message: Published, bytes: usize) -> Result<(), CallError> {
        self.context.queue_message(message, bytes).map_err(CallError::Stop)
    }

    fn script(&self, digest: &[u8]) -> Option<Arc<Script>> {
        match &self.context.scripts_after_flush {
            Some(cached) => CachedScript::find(cached, digest).cloned(),
            None => self.context.shared.scripts.get(digest),
        }
    }

    async fn flush_scripts(&mut self) -> Result<(), RespError> {
        self.context.scripts_after_flush = Some(Vec::new());
        Ok(())
    }
}

impl Host for Context {
    fn extra_time(&self) -> Duration {
        self.limit.deadline.extend()
    }

    fn call(&mut self, arguments: &[&[u8]], is_resp3: bool, reply: &mut Vec<u8>) -> Result<(), Halt> {
        let mut buffers = self.call.take().unwrap_or_default();
        let (requests, output) = &mut *buffers;
        output.set_protocol(if is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 });
        if let Err(stop) = self.answer_call(&requests.only(arguments).in_database(self.client.database), output) {
            self.halted = Some(stop);
            return Err(Halt);
        }

        reply.put(&mut **output);
        self.call = Some(buffers);
        Ok(())
    }

    fn allows(&mut self, arguments: &[&[u8]]) -> Result<bool, String> {
        let ClientContext { principal, database, .. } = &self.client;
        let (requests, _) = &mut **self.call.get_or_insert_default();
        let planned = plan(&requests.only(arguments).in_database(*database));
        let (spec, plan) = planned.map_err(|_| "ERR Invalid command passed to redis.acl_check_cmd()")?;
        let is_allowed = !spec.flags.has(Flags::ADMIN) || principal.check_permission(&Access::Settings).is_ok();
        Ok(is_allowed && principal.check_permission(&access_of(&plan, *database)).is_ok())
    }

    fn log(&mut self, level: u8, text: &[u8]) {
        self.log.write(level, text);
    }
}
