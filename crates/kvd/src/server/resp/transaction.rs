//! MULTI, EXEC, DISCARD, WATCH: commands that wait to be run as one transaction of the store. What is queued is kept as it came,
//! copied out of the read buffer, and means something only at EXEC, as in Redis.

use std::collections::BTreeMap;
use std::slice;

use kvd_engine::Position;
use kvd_types::{
    Check, Command, Condition, Database, Error, Key, Limit, LimitExceeded, Limits, Now, OnFailure, Reply, Transaction,
};
use kvd_wire::resp::commands::{Action, Commands, Flags, Plan, Record};
use kvd_wire::resp::error::{self, Refusal, never_fits, refusal};
use kvd_wire::resp::parse::{LARGE_BYTES, Request, Requests};
use kvd_wire::resp::reply::{self, Shape};

use super::connection::{Connection, OUTPUT_BYTES_MAX};
use super::rights;
use crate::server::body::{Budget, Reserved};
use crate::server::door::{self, Principal};
use crate::server::execute::LONG_WORK_BYTES;
use crate::server::outbound::FREE_BYTES;

/// There is no memory for more.
const OVER_BUDGET: &str = "ERR the requests of all clients together are more than limits.inbound_bytes_max, or than memory.max \
     leaves to them; try again";

/// EXEC's answers are made in one go: what tells of the server alone has no part in them when there is much already.
const TOO_MUCH_TOLD: &str =
    "ERR the answers of this transaction about connection and server come to more than 1 MiB; ask outside of MULTI";

/// What came since MULTI.
pub(super) struct Queue<'s> {
    requests: Requests,
    records: Vec<&'static Record>,
    /// Of the arguments.
    bytes: usize,
    /// What they take in memory.
    kept_bytes: usize,
    /// Where the next request would run. Known only for a client whose rights are checked.
    database: Database,
    /// One was refused: EXEC is, too.
    is_spoilt: bool,
    /// What it takes of the memory for all.
    held: Reserved<'s>,
}

impl Queue<'_> {
    /// The requests so far, with their records.
    pub(super) fn queued(&self) -> impl Iterator<Item = (&'static Record, Request<'_>)> {
        self.records.iter().copied().zip(self.requests.iter())
    }
}

/// What must be true for EXEC.
pub(super) struct Watched<'s> {
    /// Of each key.
    conditions: BTreeMap<Key<'static>, Condition>,
    /// Lengths of their keys.
    bytes: usize,
    /// What they take of the memory for all.
    held: Reserved<'s>,
}

impl<'s> Watched<'s> {
    pub(super) fn new(budget: &'s Budget) -> Watched<'s> {
        Watched { conditions: BTreeMap::new(), bytes: 0, held: budget.reserve() }
    }

    /// For one key more.
    fn make_room(&mut self, key: &Key<'_>, limits: &Limits) -> Result<(), Refusal> {
        let bytes = self.bytes + key.len();
        let is_within = check_ops(limits, self.conditions.len() + 1).and(limits.check_batch_bytes(bytes));
        is_within.map_err(|error| refusal(&Error::LimitExceeded(error)))?;
        if !self.held.hold(bytes) {
            return Err(OVER_BUDGET.into());
        }
        self.bytes = bytes;
        Ok(())
    }

    /// Adds what a partition has found. A key that is watched already keeps its version.
    ///
    /// # Errors
    /// There is no room for it.
    pub(super) fn add(&mut self, Check { key, condition }: Check<'static>, limits: &Limits) -> Result<(), Refusal> {
        if !self.conditions.contains_key(&key) {
            self.make_room(&key, limits)?;
            self.conditions.insert(key, condition);
        }
        Ok(())
    }

    /// One of the keys, if there is any.
    pub(super) fn first(&self) -> Option<&Key<'static>> {
        self.conditions.keys().next()
    }

    /// Forgets them, and gives them out.
    pub(super) fn take(&mut self) -> Vec<Check<'static>> {
        self.bytes = 0;
        self.held.hold(0);
        let conditions = std::mem::take(&mut self.conditions);
        conditions.into_iter().map(|(key, condition)| Check { key, condition }).collect()
    }
}

/// One answer of EXEC.
enum Element<'q> {
    /// Told from the transaction's replies.
    Data(Shape),
    /// What does not belong to the store is answered in its place.
    Action(Action<'q>),
    Refused(Refusal),
}

/// Whether a transaction may become so long: asked before more is kept, and by the store again.
fn check_ops(limits: &Limits, ops: usize) -> Result<(), LimitExceeded> {
    let max = limits.transaction_ops_max;
    let over = LimitExceeded { limit: Limit::TransactionOps, max: max as u64, actual: Some(ops as u64), item: None };
    if ops <= max { Ok(()) } else { Err(over) }
}

/// Whether the client may run this at all: told when it is queued, as in Redis. EXEC asks the door.
fn check_rights(
    principal: &Principal,
    record: &'static Record,
    request: &Request<'_>,
    database: &mut Database,
) -> Result<(), Refusal> {
    if matches!(principal, Principal::Anyone) {
        return Ok(());
    }
    // What is wrong with its arguments is told at EXEC.
    let Ok(plan) = plan_queued(record, request, database) else { return Ok(()) };
    rights::check(record, &plan, *database, |request| principal.may(request))
}

/// What a queued request means in this database. A SELECT changes the database for those that follow.
fn plan_queued<'r>(
    record: &'static Record,
    request: &Request<'r>,
    database: &mut Database,
) -> Result<Plan<'r>, Refusal> {
    let plan = record.plan(&request.in_database(*database))?;
    if let Plan::Action(Action::Select(selected)) = plan {
        *database = selected;
    }
    Ok(plan)
}

/// Whether a transaction with this can't name all its reads and writes beforehand.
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
            return self.refuse(error::NESTED_MULTI);
        }
        let held = self.session.shared.inbound.reserve();
        let (requests, records) = (Requests::default(), Vec::new());
        let queue =
            Queue { requests, records, bytes: 0, kept_bytes: 0, database: self.database, is_spoilt: false, held };
        self.queue = Some(queue);
        self.client.about().queued = Some(0);
        self.ok();
    }

    /// Something that was to be queued was refused.
    pub(super) fn spoil_queue(&mut self) {
        if let Some(queue) = &mut self.queue {
            queue.is_spoilt = true;
        }
    }

    pub(super) fn enqueue(&mut self, record: &'static Record, request: &Request<'_>) {
        if record.flags.has(Flags::NO_MULTI) {
            self.spoil_queue();
            let is_of_data = record.flags.has(Flags::READ) || record.flags.has(Flags::WRITE);
            return self.refuse(&error::not_in_multi(record.name, is_of_data));
        }
        match self.add(record, request) {
            Ok(()) => {
                self.begin_answer(Position::NONE);
                self.output.simple("QUEUED");
            }
            Err(text) => {
                self.spoil_queue();
                self.refuse(&text);
            }
        }
    }

    fn add(&mut self, record: &'static Record, request: &Request<'_>) -> Result<(), Refusal> {
        let limits = &self.session.shared.resp_limits;
        let over = |error: LimitExceeded| refusal(&Error::LimitExceeded(error));
        let Some(queue) = &mut self.queue else { unreachable!("asked for between MULTI and EXEC alone") };
        if queue.is_spoilt {
            // It will never be run: nothing more is kept.
            return Ok(());
        }
        check_ops(limits, queue.records.len() + 1).map_err(over)?;
        check_rights(&self.login.principal, record, request, &mut queue.database)?;
        let bytes = queue.bytes + request.bytes();
        limits.check_batch_bytes(bytes).map_err(over)?;
        let kept_bytes = queue.kept_bytes + request.kept_bytes();
        if !queue.held.hold(kept_bytes) {
            let inbound = &self.session.shared.inbound;
            let most = inbound.bytes_max().saturating_sub(queue.kept_bytes);
            let is_final = inbound.never_fits(kept_bytes as u64);
            return Err(if is_final { never_fits(request.bytes(), most) } else { OVER_BUDGET.into() });
        }
        (queue.bytes, queue.kept_bytes) = (bytes, kept_bytes);
        queue.requests.push(request);
        queue.records.push(record);
        self.client.about().queued = Some(queue.records.len());
        Ok(())
    }

    /// Ends the queue, and what was watched with it.
    fn end_transaction(&mut self) -> Option<Queue<'s>> {
        self.client.about().queued = None;
        self.watched.take();
        self.queue.take()
    }

    pub(super) fn discard(&mut self) {
        if self.queue.is_none() {
            return self.refuse(error::DISCARD_WITHOUT_MULTI);
        }
        self.end_transaction();
        self.ok();
    }

    /// An EXEC with arguments, which it has none of: it ends the transaction all the same.
    pub(super) fn abort_exec(&mut self, reason: &str) {
        self.end_transaction();
        self.refuse(&error::exec_abort(reason));
    }

    /// Forgets all that a connection remembers between requests.
    pub(super) fn forget_transaction(&mut self) {
        self.end_transaction();
    }

    /// What waits for EXEC, in bytes.
    pub(super) fn transaction_bytes(&self) -> usize {
        self.queue.as_ref().map_or(0, |queue| queue.kept_bytes) + self.watched.bytes
    }

    pub(super) fn unwatch(&mut self) {
        self.watched.take();
        self.ok();
    }

    /// Remembers the version that each key has now. One that is watched already keeps the version it had then.
    pub(super) fn watch(&mut self, keys: Vec<Key<'_>>) {
        if self.queue.is_some() {
            return self.refuse(error::WATCH_IN_MULTI);
        }
        let session = self.session;
        if !self.has_store {
            return self.refuse(error::LOADING);
        }
        let mut position = self.unanswered;
        for key in keys {
            let key = key.into_owned();
            if self.watched.conditions.contains_key(&key) {
                continue;
            }
            if let Err(refusal) = self.watched.make_room(&key, &session.shared.resp_limits) {
                return self.refuse(&refusal);
            }
            let peek = [Command::Peek { key: key.borrow() }];
            let engine = match self.enter(&door::Request::Run(&peek)) {
                Ok(inside) => &inside.opened().engine,
                Err(refusal) => return self.refuse(&refusal),
            };
            let mut version = None;
            session.executor.run_many(engine, &peek, position, |result, waits_for| {
                position = position.and(waits_for);
                version = Some(result);
            });
            let condition = match version {
                Some(Ok(Reply::Got { entry: Some(entry), .. })) => Condition::Revision(entry.revision),
                Some(Ok(_)) => Condition::Absent,
                Some(Err(error)) => return self.refuse(&refusal(&error)),
                None => unreachable!("a command is answered"),
            };
            self.watched.conditions.insert(key.clone(), condition);
        }
        self.begin_answer(position);
        self.output.simple("OK");
    }

    /// Ends the transaction for EXEC, and returns what is to run. None if EXEC is refused.
    pub(super) fn begin_exec(&mut self) -> Option<(Queue<'s>, Vec<Check<'static>>)> {
        // What is watched outlasts a misplaced EXEC.
        if self.queue.is_none() {
            self.refuse(error::EXEC_WITHOUT_MULTI);
            return None;
        }
        let checks = self.watched.take();
        let queue = self.end_transaction().filter(|queue| !queue.is_spoilt);
        if queue.is_none() {
            self.refuse(error::EXEC_ABORT);
        }
        Some((queue?, checks))
    }

    /// Runs what was queued as one transaction.
    pub(super) async fn exec(&mut self) {
        let Some((mut queue, checks)) = self.begin_exec() else { return };
        if !self.has_store {
            return self.refuse(error::LOADING);
        }
        if self.session.shared.outbound.is_full() {
            let mut sizes = self.sizes(LARGE_BYTES);
            let bytes = queue.requests.iter().map(|request| sizes.of(&request)).sum();
            if bytes >= FREE_BYTES {
                // `send` charges the real size.
                drop(Box::pin(self.account().reserve(bytes)).await);
                self.look_again();
            }
        }
        self.run_queued(&queue.records, &queue.requests, checks, Some(&mut queue.held)).await;
    }

    /// Answers EXEC of these requests. `held` is what they take of the memory for all.
    pub(super) async fn run_queued(
        &mut self,
        records: &[&'static Record],
        requests: &Requests,
        checks: Vec<Check<'static>>,
        held: Option<&mut Reserved<'_>>,
    ) {
        let session = self.session;
        let (mut commands, mut database) = (Vec::new(), self.database);
        let mut elements = Vec::with_capacity(records.len());
        for (record, request) in records.iter().zip(requests.iter()) {
            let (planned, shape) = match plan_queued(record, &request, &mut database) {
                Ok(Plan::Get(key)) => (vec![Command::Get { key }], Shape::Value),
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
            // One above a limit is refused by itself, as one that fails: the store would refuse all of them.
            elements.push(match planned.iter().try_for_each(|command| session.shared.resp_limits.check(command)) {
                Ok(()) => {
                    commands.extend(planned);
                    Element::Data(shape)
                }
                Err(error) => Element::Refused(refusal(&Error::LimitExceeded(error))),
            });
        }
        let clears = commands.iter().any(|command| matches!(command, Command::ClearDatabases(_)));
        // A flush alone is an ordinary clear, which has neither conflicts nor a limit.
        if clears && commands.len() + checks.len() > 1
            || elements.iter().any(|element| matches!(element, Element::Action(action) if needs_attempt(action)))
        {
            let requests: Vec<_> = requests.iter().collect();
            return Box::pin(self.attempt_all(&requests, &checks)).await;
        }
        // Large values are the store's from here on, and counted there. An attempt may wait for long, and keeps its share.
        if let Some(held) = held {
            held.hold(0);
        }
        let is_long = requests.iter().map(|request| request.short_bytes()).sum::<usize>() >= LONG_WORK_BYTES;
        let command = if clears {
            commands.remove(0)
        } else {
            Command::Transaction(Transaction { checks, commands, otherwise: None, on_failure: OnFailure::Continue })
        };
        let engine = match self.enter(&door::Request::Run(slice::from_ref(&command))) {
            Ok(inside) => &inside.opened().engine,
            Err(refusal) => return self.refuse(&refusal),
        };
        let tracked = self.tracking().map(|_| Box::new(command.clone()));
        let (result, position) = if is_long {
            match session.executor.run_long(engine, command.into_owned(), self.unanswered).await {
                Ok(ran) => ran,
                Err(failed) => return self.refuse(&Refusal::from(failed)),
            }
        } else {
            let mut ran = None;
            let answer = |result, position| ran = Some((result, position));
            session.executor.run_many(engine, &[command], self.unanswered, answer);
            ran.expect("a command is answered")
        };
        self.begin_answer(position);
        if let (Some(command), Ok(reply)) = (tracked, &result) {
            self.note_writes(&command, reply, position);
        }
        match result {
            Ok(Reply::Transaction { replies, .. }) => self.tell(elements, replies, self.session.executor.now()),
            Ok(cleared) => self.tell(elements, vec![Ok(cleared)], self.session.executor.now()),
            Err(Error::PreconditionFailed { .. }) => self.output.null_array(),
            Err(error) => self.output.error(&refusal(&error)),
        }
    }

    fn tell(&mut self, elements: Vec<Element<'_>>, replies: Vec<Result<Reply, Error>>, now: Now) {
        let mut replies = replies.into_iter();
        self.output.array(elements.len());
        let mut told_bytes = 0;
        for element in elements {
            match element {
                Element::Data(shape) => {
                    let next = || replies.next().expect("a transaction has a reply to each of its commands");
                    reply::write(&mut self.output, shape, now, next);
                }
                Element::Action(action) => self.tell_queued(&action, &mut told_bytes),
                Element::Refused(refusal) => self.output.error(&refusal),
            }
        }
    }

    /// Answers an action inside of EXEC. `told_bytes` counts such answers.
    pub(super) fn tell_queued(&mut self, action: &Action<'_>, told_bytes: &mut usize) {
        // The commands behind a SELECT have run in its database.
        if *told_bytes >= OUTPUT_BYTES_MAX && !matches!(action, Action::Select(_)) {
            return self.output.error(TOO_MUCH_TOLD);
        }
        let before = self.output.len();
        self.tell_action(action);
        *told_bytes += self.output.len() - before;
    }
}
