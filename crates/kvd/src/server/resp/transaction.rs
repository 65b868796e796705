//! MULTI, EXEC, DISCARD and WATCH. Queued requests are copied from the read buffer unchanged, and run as one store
//! transaction at EXEC. As in Redis, errors in their arguments are reported only then.

use std::collections::BTreeMap;
use std::slice;

use kvd_engine::Position;
use kvd_resp::commands::{Action, CommandSpec, Commands, Flags, Plan};
use kvd_resp::error::{self, RespError, never_fits, refusal};
use kvd_resp::parse::{LARGE_BYTES, Request, Requests};
use kvd_resp::reply::{self, ReplyFormat};
use kvd_types::{
    Check, Command, Condition, Database, Error, Key, Limit, LimitExceeded, Limits, Now, OnFailure, Reply, Transaction,
};

use super::connection::{Connection, OUTPUT_BYTES_MAX};
use super::permissions;
use crate::server::authorize::{self, Principal};
use crate::server::body::{Budget, Reserved};
use crate::server::execute::LONG_WORK_BYTES;
use crate::server::outbound::FREE_BYTES;

/// The error for an exhausted inbound budget.
const OVER_BUDGET: &str = "ERR the requests of all clients together exceed limits.inbound_bytes_max or the memory \
     left under memory.max; try again";

/// EXEC builds all its responses in memory, so the total size of responses to connection and server commands is
/// limited.
const RESPONSES_TOO_LARGE: &str = "\
    ERR the responses to connection and server commands in this transaction exceed 1 MiB; send these commands \
    outside of MULTI";

/// The requests queued since MULTI.
pub(super) struct Queue<'s> {
    requests: Requests,
    records: Vec<&'static CommandSpec>,
    /// The total size of the arguments.
    bytes: usize,
    /// The memory that the queued requests use.
    kept_bytes: usize,
    /// The database in which the next request would run. Maintained only if the client's permissions are checked.
    database: Database,
    /// Whether a request was rejected while queuing, which makes EXEC fail.
    has_failed: bool,
    /// The queue's reservation in the inbound budget.
    held: Reserved<'s>,
}

impl Queue<'_> {
    /// Returns the queued requests with their command specifications.
    pub(super) fn queued(&self) -> impl Iterator<Item = (&'static CommandSpec, Request<'_>)> {
        self.records.iter().copied().zip(self.requests.iter())
    }
}

/// The watched keys and the conditions that must hold for EXEC.
pub(super) struct Watched<'s> {
    conditions: BTreeMap<Key<'static>, Condition>,
    /// The total length of the watched keys.
    bytes: usize,
    /// The keys' reservation in the inbound budget.
    held: Reserved<'s>,
}

impl<'s> Watched<'s> {
    pub(super) fn new(budget: &'s Budget) -> Watched<'s> {
        Watched { conditions: BTreeMap::new(), bytes: 0, held: budget.reserve() }
    }

    /// Checks the limits and reserves memory for one more watched key.
    fn reserve(&mut self, key: &Key<'_>, limits: &Limits) -> Result<(), RespError> {
        let bytes = self.bytes + key.len();
        let is_within = check_ops(limits, self.conditions.len() + 1).and(limits.check_batch_bytes(bytes));
        is_within.map_err(|error| refusal(&Error::LimitExceeded(error)))?;
        if !self.held.resize(bytes) {
            return Err(OVER_BUDGET.into());
        }
        self.bytes = bytes;
        Ok(())
    }

    /// Adds a key with the revision that a partition reported. A key that is already watched keeps its revision. Fails
    /// if a limit is exceeded.
    pub(super) fn add(&mut self, Check { key, condition }: Check<'static>, limits: &Limits) -> Result<(), RespError> {
        if !self.conditions.contains_key(&key) {
            self.reserve(&key, limits)?;
            self.conditions.insert(key, condition);
        }
        Ok(())
    }

    /// Returns the first watched key, if any.
    pub(super) fn first(&self) -> Option<&Key<'static>> {
        self.conditions.keys().next()
    }

    /// Removes all conditions and returns them.
    pub(super) fn take(&mut self) -> Vec<Check<'static>> {
        self.bytes = 0;
        self.held.resize(0);
        let conditions = std::mem::take(&mut self.conditions);
        conditions.into_iter().map(|(key, condition)| Check { key, condition }).collect()
    }
}

/// One element of the EXEC response.
enum Element<'q> {
    /// A response formatted from the transaction's replies.
    Data(ReplyFormat),
    /// A connection or server command, which runs when its response is written.
    Action(Action<'q>),
    Refused(RespError),
}

/// Checks the limit on operations per transaction before more is queued. The store checks it again.
fn check_ops(limits: &Limits, ops: usize) -> Result<(), LimitExceeded> {
    let max = limits.transaction_ops_max;
    let over = LimitExceeded { limit: Limit::TransactionOps, max: max as u64, actual: Some(ops as u64), item: None };
    if ops <= max { Ok(()) } else { Err(over) }
}

/// Checks the client's permissions when a command is queued, as Redis does. EXEC checks them again.
fn check_rights(
    principal: &Principal,
    record: &'static CommandSpec,
    request: &Request<'_>,
    database: &mut Database,
) -> Result<(), RespError> {
    if matches!(principal, Principal::Anyone) {
        return Ok(());
    }
    // Invalid arguments are reported at EXEC.
    let Ok(plan) = plan_queued(record, request, database) else { return Ok(()) };
    permissions::check(record, &plan, *database, |request| principal.check_permission(request))
}

/// Parses a queued request for `database`. A SELECT updates `database` for the requests that follow.
fn plan_queued<'r>(
    record: &'static CommandSpec,
    request: &Request<'r>,
    database: &mut Database,
) -> Result<Plan<'r>, RespError> {
    let plan = record.plan(&request.in_database(*database))?;
    if let Plan::Action(Action::Select(selected)) = plan {
        *database = selected;
    }
    Ok(plan)
}

/// Returns whether this action needs an optimistic transaction, because its reads and writes are not known in advance.
fn needs_attempt(action: &Action<'_>) -> bool {
    matches!(
        action,
        Action::Bits(..)
            | Action::BitOp(..)
            | Action::Conditional(_)
            | Action::DbSize
            | Action::Eval(_)
            | Action::Keys(_)
            | Action::RandomKey
            | Action::Scan(_)
            | Action::ScriptLoad(_)
            | Action::ScriptExists(_)
            | Action::ScriptFlush
            | Action::SwapDb(..)
    )
}

impl<'s> Connection<'s> {
    pub(super) fn multi(&mut self) {
        if self.queue.is_some() {
            return self.write_error(error::NESTED_MULTI);
        }
        let held = self.session.shared.inbound.reserve();
        let (requests, records) = (Requests::default(), Vec::new());
        let queue =
            Queue { requests, records, bytes: 0, kept_bytes: 0, database: self.database, has_failed: false, held };
        self.queue = Some(queue);
        self.client.info().queued = Some(0);
        self.ok();
    }

    /// Marks the open transaction as failed, so that EXEC aborts.
    pub(super) fn fail_queue(&mut self) {
        if let Some(queue) = &mut self.queue {
            queue.has_failed = true;
        }
    }

    pub(super) fn enqueue(&mut self, record: &'static CommandSpec, request: &Request<'_>) {
        if record.flags.has(Flags::NO_MULTI) {
            self.fail_queue();
            let is_of_data = record.flags.has(Flags::READ) || record.flags.has(Flags::WRITE);
            return self.write_error(&error::not_in_multi(record.name, is_of_data));
        }
        match self.add(record, request) {
            Ok(()) => {
                self.begin_response(Position::NONE);
                self.output.simple("QUEUED");
            }
            Err(text) => {
                self.fail_queue();
                self.write_error(&text);
            }
        }
    }

    fn add(&mut self, record: &'static CommandSpec, request: &Request<'_>) -> Result<(), RespError> {
        let limits = &self.session.shared.resp_limits;
        let over = |error: LimitExceeded| refusal(&Error::LimitExceeded(error));
        let Some(queue) = &mut self.queue else { unreachable!("only called between MULTI and EXEC") };
        if queue.has_failed {
            // The transaction will never run, so do not store the request.
            return Ok(());
        }
        check_ops(limits, queue.records.len() + 1).map_err(over)?;
        check_rights(&self.login.principal, record, request, &mut queue.database)?;
        let bytes = queue.bytes + request.bytes();
        limits.check_batch_bytes(bytes).map_err(over)?;
        let kept_bytes = queue.kept_bytes + request.kept_bytes();
        if !queue.held.resize(kept_bytes) {
            let inbound = &self.session.shared.inbound;
            let most = inbound.bytes_max().saturating_sub(queue.kept_bytes);
            let is_final = inbound.never_fits(kept_bytes as u64);
            return Err(if is_final { never_fits(request.bytes(), most) } else { OVER_BUDGET.into() });
        }
        (queue.bytes, queue.kept_bytes) = (bytes, kept_bytes);
        queue.requests.push(request);
        queue.records.push(record);
        self.client.info().queued = Some(queue.records.len());
        Ok(())
    }

    /// Ends the transaction, clears the watched keys, and returns the queue.
    fn end_transaction(&mut self) -> Option<Queue<'s>> {
        self.client.info().queued = None;
        self.watched.take();
        self.queue.take()
    }

    pub(super) fn discard(&mut self) {
        if self.queue.is_none() {
            return self.write_error(error::DISCARD_WITHOUT_MULTI);
        }
        self.end_transaction();
        self.ok();
    }

    /// Rejects an invalid EXEC, which still ends the transaction.
    pub(super) fn abort_exec(&mut self, reason: &str) {
        self.end_transaction();
        self.write_error(&error::exec_abort(reason));
    }

    /// Discards the queue and the watched keys.
    pub(super) fn forget_transaction(&mut self) {
        self.end_transaction();
    }

    /// Returns the memory used by queued requests and watched keys, in bytes.
    pub(super) fn transaction_bytes(&self) -> usize {
        self.queue.as_ref().map_or(0, |queue| queue.kept_bytes) + self.watched.bytes
    }

    pub(super) fn unwatch(&mut self) {
        self.watched.take();
        self.ok();
    }

    /// Records the current revision of each key. A key that is already watched keeps its earlier revision.
    pub(super) fn watch(&mut self, keys: Vec<Key<'_>>) {
        if self.queue.is_some() {
            return self.write_error(error::WATCH_IN_MULTI);
        }
        let session = self.session;
        if !self.has_store {
            return self.write_error(error::LOADING);
        }
        let mut position = self.pending_position;
        for key in keys {
            let key = key.into_owned();
            if self.watched.conditions.contains_key(&key) {
                continue;
            }
            if let Err(refusal) = self.watched.reserve(&key, &session.shared.resp_limits) {
                return self.write_error(&refusal);
            }
            let peek = [Command::Peek { key: key.borrow() }];
            let engine = match self.authorize(&authorize::Permission::Run(&peek)) {
                Ok(inside) => &inside.opened().engine,
                Err(refusal) => return self.write_error(&refusal),
            };
            let mut version = None;
            session.executor.run_many(engine, &peek, position, |result, waits_for| {
                position = position.and(waits_for);
                version = Some(result);
            });
            let condition = match version {
                Some(Ok(Reply::Got { entry: Some(entry), .. })) => Condition::Revision(entry.revision),
                Some(Ok(_)) => Condition::Absent,
                Some(Err(error)) => return self.write_error(&refusal(&error)),
                None => unreachable!("every command has a result"),
            };
            self.watched.conditions.insert(key.clone(), condition);
        }
        self.begin_response(position);
        self.output.simple("OK");
    }

    /// Ends the transaction, and returns its queue and preconditions. Writes an error and returns `None` if EXEC must
    /// fail.
    pub(super) fn begin_exec(&mut self) -> Option<(Queue<'s>, Vec<Check<'static>>)> {
        // An EXEC without MULTI keeps the watched keys.
        if self.queue.is_none() {
            self.write_error(error::EXEC_WITHOUT_MULTI);
            return None;
        }
        let checks = self.watched.take();
        let queue = self.end_transaction().filter(|queue| !queue.has_failed);
        if queue.is_none() {
            self.write_error(error::EXEC_ABORT);
        }
        Some((queue?, checks))
    }

    /// Runs the queued requests as one transaction.
    pub(super) async fn exec(&mut self) {
        let Some((mut queue, checks)) = self.begin_exec() else { return };
        if !self.has_store {
            return self.write_error(error::LOADING);
        }
        if self.session.shared.outbound.is_full() {
            let mut sizes = self.sizes(LARGE_BYTES);
            let bytes = queue.requests.iter().map(|request| sizes.of(&request)).sum();
            if bytes >= FREE_BYTES {
                // Wait for capacity in the response budget, then drop the reservation. `send` later charges the actual
                // size of the response.
                drop(Box::pin(self.account().reserve(bytes)).await);
                self.refresh_auth();
            }
        }
        self.run_queued(&queue.records, &queue.requests, checks, Some(&mut queue.held)).await;
    }

    /// Runs these requests as a transaction and writes the EXEC response. `held` is their reservation in the inbound
    /// budget.
    pub(super) async fn run_queued(
        &mut self,
        records: &[&'static CommandSpec],
        requests: &Requests,
        checks: Vec<Check<'static>>,
        held: Option<&mut Reserved<'_>>,
    ) {
        let session = self.session;
        let (mut commands, mut database) = (Vec::new(), self.database);
        let mut elements = Vec::with_capacity(records.len());
        for (record, request) in records.iter().zip(requests.iter()) {
            let (planned, shape) = match plan_queued(record, &request, &mut database) {
                Ok(Plan::Get(key)) => (vec![Command::Get { key }], ReplyFormat::Value),
                Ok(Plan::Data(Commands::One(command), shape)) => (vec![command], shape),
                Ok(Plan::Data(Commands::Several(several), shape)) => (several, shape),
                Ok(Plan::Action(action)) => {
                    elements.push(Element::Action(action));
                    continue;
                }
                Err(refusal) => {
                    elements.push(Element::Refused(refusal));
                    continue;
                }
            };
            // Check limits per command, so that only the offending command fails. The store would reject the whole
            // transaction.
            elements.push(match planned.iter().try_for_each(|command| session.shared.resp_limits.check(command)) {
                Ok(()) => {
                    commands.extend(planned);
                    Element::Data(shape)
                }
                Err(error) => Element::Refused(refusal(&Error::LimitExceeded(error))),
            });
        }
        let clears = commands.iter().any(|command| matches!(command, Command::ClearDatabases(_)));
        // A flush on its own runs as an ordinary clear, which cannot conflict and has no size limit.
        if clears && commands.len() + checks.len() > 1
            || elements.iter().any(|element| matches!(element, Element::Action(action) if needs_attempt(action)))
        {
            let requests: Vec<_> = requests.iter().collect();
            return Box::pin(self.attempt_all(&requests, &checks)).await;
        }
        // From here on, large values count as store memory. The optimistic path above keeps its reservation, because it
        // may wait a long time.
        if let Some(held) = held {
            held.resize(0);
        }
        let is_long = requests.iter().map(|request| request.short_bytes()).sum::<usize>() >= LONG_WORK_BYTES;
        let command = if clears {
            commands.remove(0)
        } else {
            Command::Transaction(Transaction { checks, commands, otherwise: None, on_failure: OnFailure::Continue })
        };
        let engine = match self.authorize(&authorize::Permission::Run(slice::from_ref(&command))) {
            Ok(inside) => &inside.opened().engine,
            Err(refusal) => return self.write_error(&refusal),
        };
        let tracked = self.tracking().map(|_| Box::new(command.clone()));
        let (result, position) = if is_long {
            match session.executor.run_long(engine, command.into_owned(), self.pending_position).await {
                Ok(ran) => ran,
                Err(failed) => return self.write_error(&RespError::from(failed)),
            }
        } else {
            let mut ran = None;
            let answer = |result, position| ran = Some((result, position));
            session.executor.run_many(engine, &[command], self.pending_position, answer);
            ran.expect("every command has a result")
        };
        self.begin_response(position);
        if let (Some(command), Ok(reply)) = (tracked, &result) {
            self.note_writes(&command, reply, position);
        }
        match result {
            Ok(Reply::Transaction { replies, .. }) => {
                self.write_exec_response(elements, replies, self.session.executor.now())
            }
            Ok(cleared) => self.write_exec_response(elements, vec![Ok(cleared)], self.session.executor.now()),
            Err(Error::PreconditionFailed { .. }) => self.output.null_array(),
            Err(error) => self.output.error(&refusal(&error)),
        }
    }

    fn write_exec_response(&mut self, elements: Vec<Element<'_>>, replies: Vec<Result<Reply, Error>>, now: Now) {
        let mut replies = replies.into_iter();
        self.output.array(elements.len());
        let mut told_bytes = 0;
        for element in elements {
            match element {
                Element::Data(shape) => {
                    let next = || replies.next().expect("a transaction has a reply to each of its commands");
                    reply::write(&mut self.output, shape, now, next);
                }
                Element::Action(action) => self.execute_queued_action(&action, &mut told_bytes),
                Element::Refused(refusal) => self.output.error(&refusal),
            }
        }
    }

    /// Executes an action inside EXEC. `told_bytes` accumulates the size of such responses.
    pub(super) fn execute_queued_action(&mut self, action: &Action<'_>, told_bytes: &mut usize) {
        // SELECT must always succeed, because later commands have already run in its database.
        if *told_bytes >= OUTPUT_BYTES_MAX && !matches!(action, Action::Select(_)) {
            return self.output.error(RESPONSES_TOO_LARGE);
        }
        let before = self.output.len();
        self.execute_immediate(action);
        *told_bytes += self.output.len() - before;
    }
}
