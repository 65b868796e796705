//! The units of a pipeline. Each partition gets one, all are asked at once, and the answers leave in the order of the requests.
//! A unit stops when its answers are long; its rest is asked for when the client has taken those.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use kvd_types::Error;
use kvd_wire::resp::answers;
use kvd_wire::resp::commands::Record;
use kvd_wire::resp::error::{Refusal, refusal};
use kvd_wire::resp::parse::{LARGE_BYTES, Request};

use super::scripts;
use super::unit::{Done, Unit};
use crate::server::outbound::{self, Account, FREE_BYTES};
use crate::server::partitions::{Failed, Group};
use crate::server::resp::Session;
use crate::server::resp::connection::{Connection, OUTPUT_BYTES_MAX};
use crate::server::resp::hand_on::NO_LEADER;

/// What one group is asked.
pub(super) struct Part {
    group: Group,
    /// The requests that have not run.
    pub(super) unit: Unit,
    /// What the client has not got yet.
    pub(super) done: Done,
    /// The client's account in the response budget.
    account: Arc<Account>,
}

/// Requests that were not sent yet.
#[derive(Default)]
pub(super) struct Pending {
    parts: Vec<Part>,
    /// The part of each run of requests, and how many they are.
    order: Vec<(usize, usize)>,
}

/// What a client is told of work without an answer.
pub(super) fn failure(failed: Failed) -> Refusal {
    match failed {
        Failed::NoLeader => NO_LEADER.into(),
        Failed::OutcomeUnknown => refusal(&Error::OutcomeUnknown),
    }
}

impl Part {
    /// Runs the remaining requests once.
    async fn run(&self, session: &Session) -> Done {
        let done = session.executor.router().ask(self.group, &self.unit).await;
        done.unwrap_or_else(|failed| self.unit.refused(self.unit.requests.len(), &failure(failed)))
    }

    fn accept(&mut self, done: Done, session: &Session) {
        self.done = Done { answers: self.account.track(done.answers), ..done };
        self.unit.requests.remove_first(self.done.count);
        if self.done.answers.is_empty() {
            self.unit.scripts = Some(scripts::texts(&session.shared.scripts, &self.unit.requests));
        }
    }

    /// Runs the requests before it is their turn. A request with a large response is left for [`Part::ask`], so that a
    /// pipeline does not hold one for each partition.
    async fn prefetch(&mut self, session: &Session) {
        if let Ok(done) = outbound::within(OUTPUT_BYTES_MAX + FREE_BYTES, self.run(session)).await {
            self.accept(done, session);
        }
    }

    /// Asks until there is an answer to the next request.
    pub(super) async fn ask(&mut self, session: &Session) {
        while self.done.answers.is_empty() {
            let (done, _claims) = self.account.bounded(async || self.run(session).await).await;
            self.accept(done, session);
        }
    }

    /// The answer to the next request.
    ///
    /// # Errors
    /// It is a refusal.
    pub(super) async fn answer(&mut self, session: &Session) -> Result<Bytes, Refusal> {
        // Boxed: these callers are many, and none is in a hurry.
        Box::pin(self.ask(session)).await;
        let answer = answers::take(&mut self.done.answers);
        answers::refusal(&answer).map_or(Ok(answer), |text| Err(text.into()))
    }
}

impl Pending {
    /// Whether a request for this group may run beside the others. A message must not overtake the writes before it.
    pub(super) fn takes(&self, group: Group) -> bool {
        self.parts.first().is_none_or(|part| (part.group == Group::Nodes) == (group == Group::Nodes))
    }

    pub(super) fn push(&mut self, group: Group, record: &Record, request: &Request<'_>, part: impl FnOnce() -> Part) {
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
    /// Returns a part of this client without requests.
    pub(super) fn empty_part(&self, group: Group) -> Part {
        Part { group, unit: self.unit(), done: Done::default(), account: Arc::clone(self.account()) }
    }

    /// A part with one request of this client.
    pub(super) fn part(&self, group: Group, record: &Record, request: &Request<'_>) -> Part {
        let mut part = self.empty_part(group);
        part.unit.push(record, request);
        part
    }

    /// Writes answers as a group has given them.
    pub(super) fn pass(&mut self, answers: Bytes) {
        if answers.len() < LARGE_BYTES {
            self.output.extend(&answers)
        } else {
            let answers = self.account().track(answers);
            self.output.share(answers)
        }
    }

    /// Has all pending requests run, and answers them.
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
