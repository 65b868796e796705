//! Watches one or all partitions. Commits are delivered as they arrive, in order within each partition.
//!
//! The watch keeps its position in each partition and polls for later commits, so moving a replica or its leadership
//! neither skips nor repeats a commit.

use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use http::Response;
use kvd_atomic::cbor::WireKey;
use kvd_engine::NotRetained;
use kvd_types::Revision;
use kvd_wire::rest::body::WatchLagged;
use kvd_wire::rest::partitions::{EventId, Revisions};
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::response::ResponseBuilder;
use kvd_wire::rest::watch::{self, Filter, Watch, write_event, write_lagged_in, write_position};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tracing::error;

use super::commits::{Commits, Newest, Polled};
use super::merged::Writer;
use super::wire::{ask, rpc_problem};
use super::{RequestContext, only, spanned};
use crate::server::authorize::Permission;
use crate::server::execute::Executor;
use crate::server::outbound::Claims;
use crate::server::partitions::{Failed, Group, Router};
use crate::server::rest::session::{Outgoing, Session};
use crate::server::watch::KEEP_ALIVE_INTERVAL;
use crate::server::watch_guard::{Guard, STOPPING};

/// How soon a client is sent its updated position after commits that did not match its filter.
const PASSED_MAX: Duration = Duration::from_secs(1);

const INTERNAL_ERROR: &str = "the watch has ended: an internal error occurred (see the server's log); reconnect to \
     resume";

/// The revision of a partition's initial commit, which changes no key and is not retained for watches.
const FOUNDED: Revision = Revision(1);

/// The index of a partition, its next commits, and the memory that is reserved for them.
type Poll = (usize, Result<Polled, Failed>, Arc<Claims>);

/// The state of a running watch.
struct Watching {
    router: Rc<Router>,
    executor: Rc<Executor>,
    guard: Rc<Guard>,
    /// The poll request for the first partition, used as the template for the others.
    asked: Commits,
    /// The position in each watched partition, starting with the first.
    place: EventId,
    writer: Writer,
}

impl Session {
    /// Serves a watch. Errors are detected before streaming starts wherever possible.
    pub(super) async fn watch_all(
        &self,
        Watch { filter, from, base64 }: Watch<'_>,
        answer: &ResponseBuilder,
        asker: &RequestContext<'_>,
    ) -> Result<Response<Outgoing>, Problem> {
        let epoch = self.shared.authorize(&asker.principal, &Permission::Watch(&filter))?.engine()?.epoch();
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
            Commits { partition: partitions.start, after: 0, key: WireKey(key), is_prefix, base64, waits: false };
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
            return Ok(self.buffered(head.map(|()| Bytes::new())));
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

/// Returns the revision after which a watch starts in one partition: `seen`, or else the latest revision.
async fn begin(router: &Rc<Router>, asked: Commits, seen: Option<Revision>) -> Result<Revision, Problem> {
    let partition = asked.partition;
    let newest = Revision(ask(router, partition, &Newest).await?);
    let Some(seen) = seen.map(|seen| seen.max(FOUNDED)).filter(|seen| *seen != newest) else { return Ok(newest) };
    let oldest = match seen < newest {
        true => match next(router, &Commits { after: seen.0, ..asked }).await {
            Ok(Polled::Events(..)) => return Ok(seen),
            Ok(Polled::Gone(oldest)) => Revision(oldest),
            Err(failed) => return Err(rpc_problem(partition, failed)),
        },
        false => newest,
    };
    let gone = NotRetained { wanted: Revision(seen.0.saturating_add(1)), oldest, newest };
    Err(Problem::commits_not_kept(format!("partition {partition}: {gone}")))
}

/// Polls a partition for its next commits. Reports them as lost only if no replica has them, because a newly copied
/// replica has no earlier commits.
async fn next(router: &Rc<Router>, asked: &Commits) -> Result<Polled, Failed> {
    let mut oldest = match router.execute(Group::Partition(asked.partition), asked).await? {
        Polled::Gone(oldest) => oldest,
        events => return Ok(events),
    };
    for (_, polled) in router.execute_on_all_nodes(&Commits { waits: false, ..asked.clone() }).await {
        match polled {
            Polled::Gone(own) => oldest = oldest.min(own),
            events => return Ok(events),
        }
    }
    Ok(Polled::Gone(oldest))
}

impl Watching {
    /// Streams commits until the client disconnects, the watch falls too far behind, its guard ends it, or the server
    /// stops.
    async fn show(&mut self, stops: impl Future<Output = ()>) {
        // Poll in separate tasks, so that a client that stops reading cannot prevent a replica from closing.
        let (mut polls, mut stops) = (JoinSet::new(), std::pin::pin!(stops));
        (0..self.place.0.len()).for_each(|at| self.poll(at, &mut polls));
        let (mut told, mut has_passed) = (Instant::now(), false);
        loop {
            let due = told + if has_passed { PASSED_MAX } else { KEEP_ALIVE_INTERVAL };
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
                // The partition has no leader. Retry it while the other partitions continue.
                Ok(Some(Ok((at, Err(_), _)))) => self.poll(at, &mut polls),
                Ok(failed) => {
                    error!("cannot poll a partition for a watch: {:?}", failed.and_then(Result::err));
                    return self.comment(INTERNAL_ERROR).await;
                }
                Err(_) => {}
            }
            if frame.is_empty() && Instant::now() >= due {
                write_position(if has_passed { "nothing for this watch" } else { "quiet" }, &self.place, &mut frame);
                has_passed = false;
            }
            if !frame.is_empty() {
                self.writer.write(frame).await;
                told = Instant::now();
            }
        }
    }

    /// Starts a task that polls one partition for its next commits.
    fn poll(&self, at: usize, polls: &mut JoinSet<Poll>) {
        let asked = Commits { partition: self.partition(at), after: self.place.0[at].0, ..self.asked.clone() };
        let (router, executor, has_token) =
            (Rc::clone(&self.router), Rc::clone(&self.executor), self.guard.has_token());
        let account = Arc::clone(&self.writer.account);
        polls.spawn_local(async move {
            let (polled, claims) = account.bounded(async || next(&router, &asked).await).await;
            if has_token && matches!(&polled, Ok(Polled::Events(events, _)) if !events.is_empty()) {
                // Catch up first, so that the watch's permission check sees every token revocation that precedes these
                // events.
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
        write_position(comment, &self.place, &mut frame);
        self.writer.write(frame).await;
    }
}
