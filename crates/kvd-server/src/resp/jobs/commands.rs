//! Executes single commands in an optimistic transaction. Clients and scripts share one command table, so they get
//! identical responses and errors.

use std::hash::{BuildHasher, RandomState};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use bytes::{BufMut, Bytes};
use kvd_engine::{Abort, Scope};
use kvd_redis::bits::{Bits, Operator, Patch};
use kvd_redis::{Action, CommandSpec, Commands, Conditional, Flags, Plan};
use kvd_redis::docs;
use kvd_resp::encode::{Output, Protocol};
use kvd_resp::error::{self, RespError, refusal};
use kvd_resp::parse::{Request, Requests};
use kvd_redis::reply::{self, ReplyFormat};
use kvd_script::{Halt, Host};
use kvd_store::{Access, Backend, FREE_BYTES, Optimistic, Principal, Published, StoreError};
use kvd_types::{Command, Condition, Database, Delete, Entry, Error, Key, Modify, Reply, Rule, Set, ValueRef};
use tracing::{debug, info, warn};

use super::types::{ClientContext, Job, Stop};
use crate::resp::access::{access_of, check_call};
use crate::resp::cursors::Cursors;
use crate::resp::info;
use crate::resp::pages::{self, Pages};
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

/// The deadline and cancellation flag of a run.
pub(crate) struct Limit {
    pub(crate) deadline: Instant,
    /// Cancels a run on a blocking thread. `None` on a worker thread.
    pub(crate) stop: Option<Arc<AtomicBool>>,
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
        let (principal, protocol) = (Principal::Unauthenticated, Protocol::Resp2);
        Context {
            shared: Arc::clone(shared),
            transaction: Borrowed(None),
            client: ClientContext {
                principal,
                protocol,
                database: Database::ZERO,
                tracker: None,
                is_tracking: false,
                claims: None,
            },
            limit: Limit { deadline: Instant::now(), stop: None },
            messages: Vec::new(),
            messages_bytes: 0,
            is_read_only: false,
            has_keys: false,
            halted: None,
            exceeded_limit: None,
            time: None,
            logged: 0,
            random: RandomState::new().hash_one(()),
            call: Default::default(),
        }
    }

    /// Starts a run. Returns whether the job's preconditions hold.
    pub(crate) fn begin(&mut self, job: &Job<'_>, client: ClientContext) -> Result<bool, Stop> {
        (self.client, self.limit.deadline) = (client, job.deadline);
        self.transaction.begin(self.limit.scope(), job.given.as_deref())?;
        job.checks.iter().try_fold(true, |all, check| Ok(all && self.transaction.holds(check)?))
    }

    /// Resets the per-run state and discards any uncommitted writes.
    pub(crate) fn end(&mut self) {
        self.transaction.discard();
        self.exceeded_limit = None;
        self.messages.clear();
        (self.messages_bytes, self.logged) = (0, 0);
        (self.time, self.client.tracker, self.client.claims) = (None, None, None);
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

    /// Returns the error text for a script that ran out of memory. On a worker thread, aborts instead so that the
    /// script is retried with the larger limit of a blocking thread.
    pub(crate) fn out_of_memory(&self) -> Result<String, Abort> {
        self.transaction.check_long()?;
        Ok(format!(
            "ERR the script needed more than {} bytes of memory and was stopped; it has changed nothing. Process \
             less data per call, or raise script.memory_max",
            self.shared.server.config.script.memory_max
        ))
    }

    /// Checks that the client may run a command.
    pub(crate) fn authorize(&self, spec: &CommandSpec, plan: &Plan<'_>) -> Result<(), RespError> {
        let (principal, access) = (&self.client.principal, access_of(plan, self.client.database));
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
            Action::Ping(None) => output.simple("PONG"),
            Action::Ping(Some(text)) | Action::Echo(text) => output.bulk(text),
            Action::Time => {
                let time = self.time.get_or_insert_with(|| SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default());
                info::write_time(output, *time);
            }
            Action::Info(sections) => {
                let stats = self.shared.server.backend.get().map(Backend::local_stats);
                output.verbatim(&info::text(&self.shared, &sections, stats));
            }
            Action::Select(database) => {
                self.client.database = database;
                output.simple("OK");
            }
            Action::DbSize => output.integer(self.transaction.size(self.client.database) as i64),
            Action::SwapDb(one, other) => {
                self.transaction.swap(one, other)?;
                output.simple("OK");
            }
            Action::Publish { naming, channel, message } => {
                self.messages_bytes += channel.len() + message.len() + MESSAGE_BYTES;
                self.transaction.check_work(self.messages_bytes)?;
                self.shared.server.config.limits.check_batch_bytes(self.messages_bytes).map_err(Error::from)?;
                output.count(self.shared.server.channels.receivers(naming, channel));
                self.messages.push(Published::new(naming, channel, message));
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
            Action::Wait(_) => output.count(self.shared.server.backend.get().map_or(0, Backend::guaranteed_followers)),
            Action::Blocking(blocking) => self.answer(&blocking.command, ReplyFormat::Answer, output)?,
            Action::Sort(sort) if self.transaction.is_partial() && !sort.stays_in_slot => {
                output.error(SORT_LEAVES_SLOT)
            }
            Action::Sort(sort) => self.answer(&sort.command, ReplyFormat::Answer, output)?,
            Action::Conditional(conditional) => self.write_if(*conditional, output)?,
            Action::Bits(key, bits) => self.bits(key, &bits, output)?,
            Action::BitOp(operator, target, sources) => self.combine(operator, target, sources, output)?,
            Action::Keys(_) | Action::Scan(_) | Action::RandomKey => self.scan(&action, output)?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Reads a string. The inner result is an error if the key has another type.
    fn value(&mut self, read: &Command<'_>) -> Result<Result<Option<Bytes>, Error>, Abort> {
        match self.transaction.execute(read)?? {
            Reply::Got { entry, .. } => {
                self.transaction.check_work(entry.as_ref().and_then(Entry::string_len).unwrap_or(0))?;
                Ok(reply::string(entry))
            }
            _ => unreachable!("Get returns Got"),
        }
    }

    fn bits(&mut self, key: Key<'_>, bits: &Bits, output: &mut Output) -> Result<(), Abort> {
        let end = bits.written().map_or(0, |written| written.end);
        let read = if end == 0 { Command::Get { key: key.borrow() } } else { Command::Peek { key: key.borrow() } };
        let Reply::Got { entry, .. } = self.transaction.execute(&read)?? else {
            unreachable!("a get returns an entry")
        };
        if !entry.as_ref().is_none_or(reply::is_string) {
            output.error(error::WRONG_TYPE);
            return Ok(());
        }
        let (len, begin) = (entry.as_ref().map_or(0, Entry::size), output.len());
        self.transaction.check_work(bits.work_bytes(len))?;
        let fits = self.shared.server.config.limits.check_value_bytes(end, len);
        let failure = match fits.map(|()| bits.answer(entry.as_ref().map(Entry::value_ref), output)) {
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
        let Conditional { key, comparison, write, shape: format } = conditional;
        let read = self.transaction.execute(&if format == ReplyFormat::Previous {
            Command::Get { key }
        } else {
            Command::Peek { key }
        })?;
        let value = if let Ok(Reply::Got { entry: Some(entry), .. }) = &read { Some(entry.value_ref()) } else { None };
        self.transaction.check_work(value.and_then(ValueRef::string_len).unwrap_or(0))?;
        let written = match (&read, comparison.holds(value.and_then(ValueRef::string).as_deref())) {
            (Err(error), _) => Err(error.clone()),
            (Ok(Reply::Got { entry: Some(entry), .. }), _) if !reply::is_string(entry) => Err(Error::WrongType),
            (_, Ok(true)) => self.execute(&write)?,
            (_, Ok(false)) => Err(Error::PreconditionFailed { failures: Vec::new(), total: 1 }),
            (_, Err(text)) => {
                output.error(text);
                return Ok(());
            }
        };
        let mut replies = (format == ReplyFormat::Previous).then_some(read).into_iter().chain([written]);
        reply::write(output, format, self.transaction.now(), || {
            replies.next().expect("the format decides the number of replies")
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
            let Ok(value) = self.value(&Command::Get { key })? else {
                output.error(error::WRONG_TYPE);
                return Ok(());
            };
            result = Some(operator.combine(result, &value.unwrap_or_default()));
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
        let (database, hash) = (self.client.database, self.random());
        self.transaction.check_long()?;
        let (mut pages, continues) = (Pages::Attempt(&mut self.transaction), || self.limit.check().is_ok());
        match action {
            Action::Keys(pattern) => {
                pages::write_keys(
                    output,
                    &pages.matching(database, &self.shared.server.config.limits, pattern, continues)?,
                );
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
        if self.is_read_only && (spec.flags.has(Flags::WRITE) || spec.publishes()) {
            return Err(error::READ_ONLY_SCRIPT.into());
        }
        let plan = spec.plan(request)?;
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
        if output.len() > self.shared.server.config.script.memory_max {
            return Err(Stop::Refused(self.out_of_memory()?.into()));
        }
        self.reserve_copies(output.len())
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
