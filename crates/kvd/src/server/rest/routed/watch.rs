//! A watch of all partitions, or of one: their commits as they come, in order within each. It keeps its place in each partition,
//! and asks for what follows. So a replica or a lead can move, and no commit is missed or shown twice.

use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use http::Response;
use kvd_atomic::cbor::SentKey;
use kvd_engine::NotKept;
use kvd_types::Revision;
use kvd_wire::rest::body::WatchLagged;
use kvd_wire::rest::partitions::{EventId, Revisions};
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::response::Answer;
use kvd_wire::rest::watch::{self, Filter, Watch, write_event, write_lagged_in, write_place};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tracing::error;

use super::commits::{Commits, Newest, Polled};
use super::merged::Writer;
use super::sent::{ask, unanswered};
use super::{Asker, only, spanned};
use crate::server::door::Request;
use crate::server::execute::Executor;
use crate::server::outbound::Claims;
use crate::server::partitions::{Failed, Group, Router};
use crate::server::rest::session::{Outgoing, Session};
use crate::server::watch::QUIET_MAX;
use crate::server::watch_guard::{Guard, STOPPING};

/// How soon a client is told its place, when commits have passed that had nothing to show.
const PASSED_MAX: Duration = Duration::from_secs(1);

const INTERNAL_ERROR: &str = "the watch has ended: internal error, see the server's log; reconnect to resume";

/// The commit that a partition begins with. It has no key, and no replica keeps it for watches.
const FOUNDED: Revision = Revision(1);

/// The index of a partition, its next commits, and the memory that is reserved for them.
type Poll = (usize, Result<Polled, Failed>, Arc<Claims>);

/// A watch that has begun.
struct Watching {
    router: Rc<Router>,
    executor: Rc<Executor>,
    guard: Rc<Guard>,
    /// What its first partition is asked.
    asked: Commits,
    /// From that partition on.
    place: EventId,
    writer: Writer,
}

impl Session {
    /// Answers a watch. What can be refused is refused before it begins.
    pub(super) async fn watch_all(
        &self,
        Watch { filter, from, base64 }: Watch<'_>,
        answer: &Answer,
        asker: &Asker<'_>,
    ) -> Result<Response<Outgoing>, Problem> {
        let epoch = self.shared.enter(&asker.principal, &Request::Watch(&filter))?.engine()?.epoch();
        let (partitions, is_prefix, key) = match filter.into_owned() {
            Filter::Prefix(prefix) => (spanned(self.partitions(), &prefix), true, prefix),
            Filter::Key(key) => (only(self.partitions(), &key), false, key),
        };
        let (router, count) = (self.router(), partitions.len());
        let seen = match (EventId::of_request(&asker.head.headers, count)?, from) {
            (None, Some(Revision(2..))) if count > 1 => return Err(Problem::from_across_partitions()),
            (None, Some(from)) => Some(EventId(vec![Revision(from.0.saturating_sub(1)); count])),
            (seen, _) => seen,
        };
        let asked =
            Commits { partition: partitions.start, after: 0, key: SentKey(key), is_prefix, base64, waits: false };
        let begin = |(at, partition)| {
            let seen = seen.as_ref().map(|seen: &EventId| seen.0[at]);
            begin(router, Commits { partition, ..asked.clone() }, seen)
        };
        let place = EventId(try_join_all(partitions.clone().enumerate().map(begin)).await?);
        let revisions = Revisions(partitions.clone().zip(place.0.iter().copied()).collect());
        let epoch = if count == 1 { router.node().epoch_of(partitions.start) } else { epoch };
        let mut head = watch::head(epoch, revisions.highest());
        revisions.add_to(head.headers_mut());
        if answer.is_head() {
            return Ok(self.whole(head.map(|()| Bytes::new())));
        }
        let (response, writer) = self.merged(head, asker, true);
        let (executor, guard) = (Rc::clone(&self.executor), self.guards.add(&asker.principal));
        let mut watching = Watching {
            router: Rc::clone(router),
            executor,
            guard,
            asked: Commits { waits: true, ..asked },
            place,
            writer,
        };
        let shared = Arc::clone(&self.shared);
        tokio::task::spawn_local(async move {
            watching.comment(&format!("store {epoch}")).await;
            watching.show(shared.member().expect("a node is a member").watches_end()).await;
        });
        Ok(response)
    }
}

/// The place that a watch begins after in one partition: `seen`, or the newest commit.
async fn begin(router: &Rc<Router>, asked: Commits, seen: Option<Revision>) -> Result<Revision, Problem> {
    let partition = asked.partition;
    let newest = Revision(ask(router, partition, &Newest).await?);
    let Some(seen) = seen.map(|seen| seen.max(FOUNDED)).filter(|seen| *seen != newest) else { return Ok(newest) };
    let oldest = match seen < newest {
        true => match next(router, &Commits { after: seen.0, ..asked }).await {
            Ok(Polled::Events(..)) => return Ok(seen),
            Ok(Polled::Gone(oldest)) => Revision(oldest),
            Err(failed) => return Err(unanswered(partition, failed)),
        },
        false => newest,
    };
    let gone = NotKept { wanted: Revision(seen.0.saturating_add(1)), oldest, newest };
    Err(Problem::commits_not_kept(format!("partition {partition}: {gone}")))
}

/// The next commits of a partition. They are gone only if no replica has them: one that was just copied has none from before.
async fn next(router: &Rc<Router>, asked: &Commits) -> Result<Polled, Failed> {
    let mut oldest = match router.ask(Group::Partition(asked.partition), asked).await? {
        Polled::Gone(oldest) => oldest,
        events => return Ok(events),
    };
    for (_, polled) in router.ask_nodes(&Commits { waits: false, ..asked.clone() }).await {
        match polled {
            Polled::Gone(own) => oldest = oldest.min(own),
            events => return Ok(events),
        }
    }
    Ok(Polled::Gone(oldest))
}

impl Watching {
    /// Shows commits until the client leaves, the watch is overtaken, its guard ends it, or the server stops.
    async fn show(&mut self, stops: impl Future<Output = ()>) {
        // Tasks of their own, so that a client that does not read keeps no replica from being closed.
        let (mut polls, mut stops) = (JoinSet::new(), std::pin::pin!(stops));
        (0..self.place.0.len()).for_each(|at| self.poll(at, &mut polls));
        let (mut told, mut has_passed) = (Instant::now(), false);
        loop {
            let due = told + if has_passed { PASSED_MAX } else { QUIET_MAX };
            let polled = tokio::select! {
                () = self.writer.is_left() => return,
                () = &mut stops => return self.comment(STOPPING).await,
                reason = poll_fn(|context| self.guard.poll_end(context)) => return self.comment(reason).await,
                polled = timeout_at(due, polls.join_next()) => polled,
            };
            if let Some(reason) = self.guard.reason_to_end() {
                return self.comment(reason).await;
            }
            let (mut frame, mut _reserved) = (Vec::new(), None);
            match polled {
                Ok(Some(Ok((at, Ok(Polled::Events(events, place)), claims)))) => {
                    _reserved = Some(claims);
                    for (revision, event) in events {
                        self.place.0[at] = Revision(revision);
                        write_event(&self.place, &event, &mut frame);
                    }
                    has_passed = has_passed && frame.is_empty() || self.place.0[at].0 < place;
                    self.place.0[at] = Revision(place);
                    self.poll(at, &mut polls);
                }
                Ok(Some(Ok((at, Ok(Polled::Gone(oldest)), _)))) => return self.lagged(at, Revision(oldest)).await,
                // The partition has no leader. The others go on meanwhile.
                Ok(Some(Ok((at, Err(_), _)))) => self.poll(at, &mut polls),
                Ok(failed) => {
                    error!("a watch has lost a partition: {:?}", failed.and_then(Result::err));
                    return self.comment(INTERNAL_ERROR).await;
                }
                Err(_) => {}
            }
            if frame.is_empty() && Instant::now() >= due {
                write_place(if has_passed { "nothing for this watch" } else { "quiet" }, &self.place, &mut frame);
                has_passed = false;
            }
            if !frame.is_empty() {
                self.writer.write(frame).await;
                told = Instant::now();
            }
        }
    }

    /// Asks one of its partitions for what follows.
    fn poll(&self, at: usize, polls: &mut JoinSet<Poll>) {
        let asked = Commits { partition: self.partition(at), after: self.place.0[at].0, ..self.asked.clone() };
        let (router, executor, has_token) =
            (Rc::clone(&self.router), Rc::clone(&self.executor), self.guard.has_token());
        let account = Arc::clone(&self.writer.account);
        polls.spawn_local(async move {
            let (polled, claims) = account.bounded(async || next(&router, &asked).await).await;
            if has_token && matches!(&polled, Ok(Polled::Events(events, _)) if !events.is_empty()) {
                // The guard must know of every revocation that precedes these events.
                executor.sync().await;
            }
            (at, polled, claims)
        });
    }

    fn partition(&self, at: usize) -> u16 {
        self.asked.partition + at as u16
    }

    async fn lagged(&mut self, at: usize, oldest: Revision) {
        let (revision, mut frame) = (std::mem::replace(&mut self.place.0[at], Revision(oldest.0 - 1)), Vec::new());
        write_lagged_in(self.partition(at), WatchLagged { revision, oldest }, &self.place, &mut frame);
        self.writer.write(frame).await;
    }

    async fn comment(&self, comment: &str) {
        let mut frame = Vec::new();
        write_place(comment, &self.place, &mut frame);
        self.writer.write(frame).await;
    }
}
