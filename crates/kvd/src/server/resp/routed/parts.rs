//! Splits a pipeline into one batch per partition, sends the batches concurrently, and returns the responses in request
//! order. A batch stops early if its responses are large, and resumes after the client has received them.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use kvd_resp::answers;
use kvd_resp::commands::CommandSpec;
use kvd_resp::error::{RespError, refusal};
use kvd_resp::parse::{LARGE_BYTES, Request};
use kvd_types::Error;

use super::resp_batch::{BatchResponse, RespBatch};
use super::scripts;
use crate::server::outbound::{self, Account, FREE_BYTES};
use crate::server::partitions::{Failed, Group};
use crate::server::resp::Session;
use crate::server::resp::connection::{Connection, OUTPUT_BYTES_MAX};
use crate::server::resp::proxy::NO_LEADER;

/// The share of a pipeline that goes to one Raft group.
pub(super) struct Part {
    group: Group,
    /// The requests that have not run yet.
    pub(super) unit: RespBatch,
    /// The responses that have not been passed to the client yet.
    pub(super) done: BatchResponse,
    /// The client's account in the response budget.
    account: Arc<Account>,
}

/// Routed requests that have not been sent yet.
#[derive(Default)]
pub(super) struct Pending {
    parts: Vec<Part>,
    /// The original request order, as runs of (part index, request count).
    order: Vec<(usize, usize)>,
}

/// Converts an RPC failure into a Redis error.
pub(super) fn failure(failed: Failed) -> RespError {
    match failed {
        Failed::NoLeader => NO_LEADER.into(),
        Failed::OutcomeUnknown => refusal(&Error::OutcomeUnknown),
    }
}

impl Part {
    /// Runs the remaining requests once.
    async fn run(&self, session: &Session) -> BatchResponse {
        let done = session.executor.router().execute(self.group, &self.unit).await;
        done.unwrap_or_else(|failed| self.unit.refused(self.unit.requests.len(), &failure(failed)))
    }

    fn accept(&mut self, done: BatchResponse, session: &Session) {
        self.done = BatchResponse { answers: self.account.track(done.answers), ..done };
        self.unit.requests.remove_first(self.done.count);
        if self.done.answers.is_empty() {
            self.unit.scripts = Some(scripts::texts(&session.shared.scripts, &self.unit.requests));
        }
    }

    /// Runs this part's requests before their responses are needed. A request with a large response is left for
    /// [`Part::ask`], so that a pipeline does not buffer a large response from every partition.
    async fn prefetch(&mut self, session: &Session) {
        if let Ok(done) = outbound::within(OUTPUT_BYTES_MAX + FREE_BYTES, self.run(session)).await {
            self.accept(done, session);
        }
    }

    /// Sends the remaining requests until the next response is available.
    pub(super) async fn ask(&mut self, session: &Session) {
        while self.done.answers.is_empty() {
            let (done, _claims) = self.account.bounded(async || self.run(session).await).await;
            self.accept(done, session);
        }
    }

    /// Returns the response to the next request. An error response is returned as `Err`.
    pub(super) async fn answer(&mut self, session: &Session) -> Result<Bytes, RespError> {
        // Boxed to keep the futures of the many callers small. None of them is on a hot path.
        Box::pin(self.ask(session)).await;
        let answer = answers::take(&mut self.done.answers);
        answers::refusal(&answer).map_or(Ok(answer), |text| Err(text.into()))
    }
}

impl Pending {
    /// Returns whether a request for this group may run concurrently with the pending ones. A PUBLISH must not overtake
    /// earlier writes.
    pub(super) fn takes(&self, group: Group) -> bool {
        self.parts.first().is_none_or(|part| (part.group == Group::Nodes) == (group == Group::Nodes))
    }

    pub(super) fn push(
        &mut self,
        group: Group,
        record: &CommandSpec,
        request: &Request<'_>,
        part: impl FnOnce() -> Part,
    ) {
        let index = self.parts.iter().position(|part| part.group == group).unwrap_or_else(|| {
            self.parts.push(part());
            self.parts.len() - 1
        });
        self.parts[index].unit.push(record, request);
        match self.order.last_mut() {
            Some((last, count)) if *last == index => *count += 1,
            _ => self.order.push((index, 1)),
        }
    }
}

impl Connection<'_> {
    /// Creates an empty part for this client.
    pub(super) fn empty_part(&self, group: Group) -> Part {
        Part { group, unit: self.unit(), done: BatchResponse::default(), account: Arc::clone(self.account()) }
    }

    /// Creates a part with a single request.
    pub(super) fn part(&self, group: Group, record: &CommandSpec, request: &Request<'_>) -> Part {
        let mut part = self.empty_part(group);
        part.unit.push(record, request);
        part
    }

    /// Appends responses from a partition to the output unchanged.
    pub(super) fn pass(&mut self, answers: Bytes) {
        if answers.len() < LARGE_BYTES {
            self.output.extend(&answers)
        } else {
            let answers = self.account().track(answers);
            self.output.share(answers)
        }
    }

    /// Executes all pending requests and writes their responses in order.
    pub(super) async fn answer_pending(&mut self, pending: &mut Pending) -> io::Result<()> {
        let (session, Pending { parts, order }) = (self.session, pending);
        if parts.len() > 1 {
            join_all(parts.iter_mut().map(|part| part.prefetch(session))).await;
        }
        for (index, mut missing) in order.drain(..) {
            let part = &mut parts[index];
            while missing > 0 {
                part.ask(session).await;
                if !part.done.messages.is_empty() {
                    Box::pin(self.publish_all(&std::mem::take(&mut part.done.messages))).await;
                }
                let (count, answers) = match part.done.count {
                    count if count <= missing => (count, std::mem::take(&mut part.done.answers)),
                    _ => (1, answers::take(&mut part.done.answers)),
                };
                (part.done.count, missing) = (part.done.count - count, missing - count);
                self.pass(answers);
                if self.output.len() >= OUTPUT_BYTES_MAX {
                    Box::pin(self.send()).await?;
                }
            }
        }
        parts.clear();
        Ok(())
    }
}
