//! Splits a pipeline into one batch per destination, sends the batches concurrently, and returns the responses in request
//! order. A batch stops early if its responses are large, and resumes after the client has received them.
//!
//! A transaction within one partition joins that partition's batch at its EXEC. The node answers MULTI and the queued commands
//! at once, but holds their replies back until the earlier requests have theirs.
//!
//! A message must follow the writes that precede it. The partitions therefore run their batches first, and the messages of the
//! pipeline then travel together. As on a standalone server, a message can also follow later writes of its pipeline.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use futures_util::future::join_all;
use kvd_redis::{Action, CommandSpec, Flags, Naming, Plan, Source};
use kvd_resp::answers;
use kvd_resp::encode::{Output, Protocol};
use kvd_resp::error::{RespError, UNKNOWN_OUTCOME_PREFIX};
use kvd_resp::parse::{LARGE_BYTES, Request, Requests};
use kvd_rest::reads::Reads;
use kvd_store::{
    Access, Account, BatchResponse, CLIENTS, Charge, Group, Published, RespBatch, Route, Store, StoreError,
};
use memchr::memmem::Finder;
use tracing::warn;

use crate::resp::access::{access_of, publishing};
use crate::resp::commands::transaction::begin_exec;
use crate::resp::service::Service;
use crate::resp::session::Session;

/// Where a batch runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Destination {
    Group(Group),
    /// In a partition, after all earlier requests and before all later ones. This is for transactions that may publish messages.
    PartitionInOrder(u16),
    /// In this node's store, which coordinates several partitions.
    Several,
}

/// The destination of the requests that publish messages.
const NODES: Destination = Destination::Group(Group::Nodes);

/// The requests of one client for one destination.
pub(crate) struct Part<'r> {
    pub(crate) destination: Destination,
    /// The requests that have not run yet.
    pub(crate) batch: RespBatch,
    /// The plans of the batch's entries, if they have been parsed. They are used if the batch runs on this node.
    plans: Vec<Plan<'r>>,
    /// The responses that have not been passed to the client yet.
    pub(crate) done: BatchResponse,
    /// The client's account in the clients' budget.
    account: Arc<Account>,
    /// The memory of the large transactions in the batch.
    charges: Vec<Charge>,
}

/// Routed requests whose responses are not in the output yet.
#[derive(Default)]
pub(crate) struct Pending<'r> {
    parts: Vec<Part<'r>>,
    /// The original order of the responses.
    order: VecDeque<Run>,
    /// The requests for the node group, which publish messages. They enter their part once the writes before them have run.
    messages: Vec<(Request<'r>, Plan<'r>)>,
    /// Whether the parts have been sent, after which no request may join them.
    is_sent: bool,
    /// The error for the requests that have not run, if the pipeline has been cancelled.
    pub(crate) refusal: Option<&'static str>,
}

/// Consecutive responses with the same source.
enum Run {
    /// The next `missing` responses of the part at `index`.
    Part { index: usize, missing: usize },
    /// Replies that this node has written itself.
    Held(Box<Output>),
}

/// Returns the store of a session that forwards requests.
pub(crate) fn store_of<'s>(session: &Session<'s>) -> &'s Store {
    session.store.expect("only a loaded store routes requests")
}

fn may_report_unknown_outcome(answers: &[u8]) -> bool {
    static FINDER: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new(UNKNOWN_OUTCOME_PREFIX));
    FINDER.find(answers).is_some()
}

/// Appends responses from a partition to the output unchanged.
pub(crate) fn pass(session: &mut Session<'_>, answers: Bytes) {
    session.needs_review |= may_report_unknown_outcome(&answers);

    session.output.note_foreign_replies();
    match session.account() {
        Some(account) if answers.len() >= LARGE_BYTES => session.output.share(account.track(answers)),
        _ => session.output.extend(&answers),
    }
}

/// Records where a request may write. After a write, reads are linearizable, so that the client reads its own writes.
pub(crate) fn note_writes(session: &mut Session<'_>, access: &Access<'_>, route: Route) {
    if access.writes() {
        note_write(session, route);
    }
}

/// Works like [`note_writes`], for a request that is known to write.
pub(crate) fn note_write(session: &mut Session<'_>, route: Route) {
    session.receipt.reads = Reads::Linearizable;
    session.written.insert(if let Route::Partition { number, .. } = route { Some(number) } else { None });
}

/// Caches the script that a request contains, if any, so that this node can pass it to a leader that lacks it. Fails if the
/// client is not authorized or the script is invalid.
pub(crate) fn cache_script(session: &Session<'_>, plan: &Plan<'_>) -> Result<(), RespError> {
    let (text, is_loaded) = match plan {
        Plan::Action(Action::Eval(eval)) if eval.source == Source::Text => (eval.script, false),
        Plan::Action(Action::ScriptLoad(text)) => (*text, true),
        _ => return Ok(()),
    };
    session.authorize(&Access::Transaction)?;
    session.service.jobs.cache_script(&session.service.shared, text, is_loaded).map(drop)
}

/// The replies of the leader of the node group to the messages of a commit, by command name and channel.
#[derive(Default)]
pub(crate) struct SubscriberCounts(HashMap<(&'static str, Bytes), Bytes>);

impl SubscriberCounts {
    pub(crate) fn extend(&mut self, later: SubscriberCounts) {
        self.0.extend(later.0);
    }

    /// Returns the reply to a request in a transaction. Only the leader of the node group has subscribers, so its count replaces
    /// the `answer` that a partition has given to PUBLISH.
    pub(crate) fn correct(&self, spec: &CommandSpec, request: &Request<'_>, answer: Bytes) -> Bytes {
        if !spec.flags.has(Flags::PUBLISHES) || answers::refusal(&answer).is_some() {
            return answer;
        }
        self.0.get(&(spec.name, request.value(1))).cloned().unwrap_or(answer)
    }
}

/// Sends the messages of commits to the leader of the node group.
pub(crate) async fn publish_all(session: &Session<'_>, messages: &[Published]) -> SubscriberCounts {
    let store = session.service.worker.store().expect("only a loaded store commits");
    let mut part = Part::new(session, NODES);
    let command = |message: &Published| if message.naming() == Naming::Shard { "spublish" } else { "publish" };
    for message in messages {
        let arguments = [command(message).as_bytes(), &message.channel, &message.text];
        part.batch.push(&Requests::default().only(&arguments), &publishing(&message.channel));
    }

    let mut counts = HashMap::new();
    for message in messages {
        Box::pin(part.ask(session.service, store)).await;
        counts.insert((command(message), message.channel.clone()), answers::take(&mut part.done.answers));
    }

    // Only log the failure, because a script's response cannot report it.
    if let Some(reason) = counts.values().find_map(|answer| answers::refusal(answer)) {
        warn!("a transaction committed, but its messages may not have been published: {reason}");
    }
    SubscriberCounts(counts)
}

impl<'r> Part<'r> {
    /// Creates an empty part with a session's state.
    pub(crate) fn new(session: &Session<'_>, destination: Destination) -> Self {
        let is_resp3 = session.output.protocol() == Protocol::Resp3;
        let batch = RespBatch::new(&session.login.principal, session.database, is_resp3, session.receipt.reads);
        // The session of a forwarded batch has no account. It forwards only the messages of its commits.
        let account = session.account().map_or_else(|| Account::new(&CLIENTS, None), Arc::clone);
        Part { destination, batch, plans: Vec::new(), done: BatchResponse::default(), account, charges: Vec::new() }
    }

    /// Creates a part with a single request.
    pub(crate) fn of(session: &Session<'_>, group: Group, request: &Request<'_>, access: &Access<'_>) -> Self {
        let mut part = Part::new(session, Destination::Group(group));
        part.batch.push(request, access);
        part
    }

    fn push(&mut self, request: &Request<'_>, plan: Plan<'r>) {
        self.batch.push(request, &access_of(&plan, self.batch.database));
        self.plans.push(plan);
    }

    /// Ends the session's transaction, and appends it to the batch.
    fn push_transaction(&mut self, session: &mut Session<'_>) {
        let (queue, checks) = begin_exec(session).expect("only a valid transaction has a destination");
        for (spec, request) in queue.queued() {
            let plan = spec.plan(&request.in_database(session.database));
            let plan = plan.expect("only a valid transaction has a destination");
            self.batch.add_access(&access_of(&plan, session.database));
        }

        self.batch.push_transaction(&queue.requests, checks);
        self.plans.push(Plan::Action(Action::Exec));
        self.charges.extend(session.charge_queue(&queue));
    }

    /// Returns whether all requests have run with a known outcome, and their own messages have been published.
    fn is_complete(&self) -> bool {
        self.batch.requests.is_empty()
            && self.done.messages.is_empty()
            && !may_report_unknown_outcome(&self.done.answers)
    }

    /// Runs the remaining requests once.
    async fn run(&self, service: &Service, store: &Store) -> BatchResponse {
        let local = async |store: &Store| (service.run_batch)(service, store, &self.batch, &self.plans).await;
        let done = match self.destination {
            Destination::Group(group) => store.forward(group, &self.batch, local).await,
            Destination::PartitionInOrder(number) => store.forward(Group::Partition(number), &self.batch, local).await,
            Destination::Several => local(store).await.ok_or(StoreError::NoResponseMemory),
        };
        done.unwrap_or_else(|error| self.batch.all_refused(&error.to_resp("")))
    }

    fn accept(&mut self, done: BatchResponse, service: &Service) {
        self.done = BatchResponse { answers: self.account.track(done.answers), ..done };
        self.batch.remove_first(self.done.count);
        self.plans.drain(..self.done.count.min(self.plans.len()));
        if self.done.answers.is_empty() {
            self.batch.scripts = Some(service.shared.scripts.texts(&self.batch.requests).map(Into::into).collect());
        }
    }

    /// Runs this part's requests before their responses are needed. A request with a large response is left for [`Part::ask`],
    /// so that a pipeline does not buffer a large response from every partition.
    async fn prefetch(&mut self, service: &Service, store: &Store) {
        if let Some((done, _claims)) = self.account.within(self.account.turn_bytes(), self.run(service, store)).await {
            self.accept(done, service);
        }
    }

    /// Sends the remaining requests until the next response is available.
    async fn ask(&mut self, service: &Service, store: &Store) {
        while self.done.answers.is_empty() {
            match self.account.bounded(async || self.run(service, store).await).await {
                Ok((done, _claims)) => self.accept(done, service),
                Err(no_room) => self.accept(self.batch.first_refused(&StoreError::from(no_room).to_resp("")), service),
            }
        }
    }

    /// Returns the response to the next request. An error response is returned as `Err`.
    pub(crate) async fn answer(&mut self, service: &Service, store: &Store) -> Result<Bytes, RespError> {
        // Boxed to keep the futures of the many callers small. None of them is on a hot path.
        Box::pin(self.ask(service, store)).await;
        let answer = answers::take(&mut self.done.answers);
        answers::refusal(&answer).map_or(Ok(answer), |text| Err(text.into()))
    }
}

impl<'r> Pending<'r> {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Returns whether a request may join the pending ones. Only messages and requests for single partitions can be reordered. A
    /// script can publish, so it must not overtake a message.
    pub(crate) fn accepts(&self, destination: Destination, plan: &Plan<'_>) -> bool {
        let is_group = |destination| matches!(destination, Destination::Group(_));
        let is_independent =
            |part: &Part<'_>| part.destination == destination || is_group(part.destination) && is_group(destination);
        let overtakes_message = !self.messages.is_empty() && matches!(plan, Plan::Action(Action::Eval(_)));
        !self.is_sent && !overtakes_message && self.parts.first().is_none_or(is_independent)
    }

    /// Returns whether requests are pending, and [`Pending::hold_reply`] can add a reply behind them.
    pub(crate) fn can_hold_reply(&self) -> bool {
        !self.is_empty() && !self.is_sent
    }

    /// Calls `write`, and holds its reply back until the pending requests have theirs.
    pub(crate) fn hold_reply<'s>(&mut self, session: &mut Session<'s>, write: impl FnOnce(&mut Session<'s>)) {
        if !matches!(self.order.back(), Some(Run::Held(_))) {
            self.order.push_back(Run::Held(Box::new(Output::new(session.output.protocol()))));
        }
        let Some(Run::Held(held)) = self.order.back_mut() else { unreachable!("added above") };

        std::mem::swap(&mut session.output, held);
        write(session);
        std::mem::swap(&mut session.output, held);
    }

    /// Adds a request. An EXEC ends the session's transaction, and adds that instead.
    pub(crate) fn push(
        &mut self,
        session: &mut Session<'_>,
        destination: Destination,
        request: Request<'r>,
        plan: Plan<'r>,
    ) {
        let index = self.parts.iter().position(|part| part.destination == destination).unwrap_or_else(|| {
            self.parts.push(Part::new(session, destination));
            self.parts.len() - 1
        });

        let part = &mut self.parts[index];
        match plan {
            _ if destination == NODES => self.messages.push((request, plan)),
            Plan::Action(Action::Exec) => part.push_transaction(session),
            _ => part.push(&request, plan),
        }

        match self.order.back_mut() {
            Some(Run::Part { index: last, missing }) if *last == index => *missing += 1,
            _ => self.order.push_back(Run::Part { index, missing: 1 }),
        }
    }

    /// Executes the pending requests and writes their responses in order. Returns `false` if it stopped because the output must
    /// be sent. It must then be called again.
    pub(crate) async fn drain(&mut self, session: &mut Session<'_>) -> bool {
        let Some(store) = session.store else { return true };
        if self.is_empty() {
            return true;
        }

        session.settle();
        if !std::mem::replace(&mut self.is_sent, true) && self.parts.len() > 1 && self.refusal.is_none() {
            let partitions = self.parts.iter_mut().filter(|part| part.destination != NODES);
            join_all(partitions.map(|part| part.prefetch(session.service, store))).await;
        }

        while let Some(run) = self.order.front_mut() {
            if session.is_output_full() || session.needs_review {
                return false;
            }

            let (index, missing) = match run {
                Run::Part { index, missing } => (*index, missing),
                Run::Held(replies) => {
                    let len = replies.len();
                    session.output.take_from(replies, len);
                    self.order.pop_front();
                    continue;
                }
            };

            // While a partition is incomplete, only the messages whose turn has come are certain to follow their writes.
            let part = &self.parts[index];
            if part.destination == NODES && part.batch.requests.is_empty() && part.done.answers.is_empty() {
                let count = if self.parts.iter().all(Part::is_complete) { self.messages.len() } else { *missing };
                for (request, plan) in self.messages.drain(..count) {
                    self.parts[index].push(&request, plan);
                }
            }

            let part = &mut self.parts[index];
            if part.done.answers.is_empty() {
                session.settle();
                if let Some(error) = self.refusal {
                    part.accept(part.batch.all_refused(error), session.service);
                }
            }
            Box::pin(part.ask(session.service, store)).await;
            if !part.done.messages.is_empty() {
                Box::pin(publish_all(session, &std::mem::take(&mut part.done.messages))).await;
            }

            let (count, answers) = match part.done.count {
                count if count <= *missing => (count, std::mem::take(&mut part.done.answers)),
                _ => (1, answers::take(&mut part.done.answers)),
            };
            part.done.count -= count;
            *missing -= count;
            self.order.pop_front_if(|run| matches!(run, Run::Part { missing: 0, .. }));
            pass(session, answers);
        }

        *self = Pending::default();
        !session.needs_review
    }
}
