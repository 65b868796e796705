//! Pipelines the appends to one follower, and decides when the follower learns of commits.
//!
//! An append carries the commit index that is visible on the leader, which can trail openraft's. The rest is sent later: with the
//! next entries, or in an *announcement*, which is an append without entries. An announcement waits a few milliseconds for
//! entries that make it unnecessary, unless a read on the follower waits for it.

use std::pin::Pin;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, FuturesOrdered, StreamExt as _};
use openraft::errors::Unreachable;
use openraft::raft::{AppendEntriesRequest, AppendError};
use tokio::sync::watch;
use tokio::task::unconstrained;
use tokio::time::{Instant, Sleep};

use super::{AppendResponse, Client};
use crate::net::peers::APPENDS_MAX;
use crate::protocol::types::{LogId, Types, payload_bytes};
use crate::raft::applier::{BYTES_IN_FLIGHT_MAX, VisibleState};
use crate::runtime::ticks::{next_tick, next_tick_at};

/// The longest wait of an announcement for the next entries.
const ANNOUNCEMENT_DELAY: Duration = Duration::from_millis(3);

/// The longest wait on a node whose partitions keep it busy. Each of them has entries less often than the node. Their
/// announcements are due at the same instants, so that they share a packet.
const BUSY_ANNOUNCEMENT_DELAY: Duration = Duration::from_millis(50);

type Request = AppendEntriesRequest<Types>;

/// The outcome of one append.
struct Appended {
    response: AppendResponse,
    bytes: usize,
    /// Whether the follower has accepted the whole append.
    is_complete: bool,
    is_announcement: bool,
}

struct Pipeline<'c> {
    client: &'c Client,
    /// openraft's requests. `None` once they have ended.
    requests: Option<BoxStream<'static, Request>>,
    in_flight: FuturesOrdered<BoxFuture<'c, Appended>>,
    bytes_in_flight: usize,
    has_sent: bool,
    /// Whether the follower has accepted an append of this pipeline.
    has_matched: bool,
    announcer: Announcer,
}

/// The commits of which the follower has not learnt yet.
struct Announcer {
    /// The announcement of openraft's commit index, if that is higher than `announced`.
    pending: Option<Request>,
    /// The highest commit index that has been sent.
    announced: u64,
    /// Ends the wait of `pending`. One timer serves all announcements, because setting an earlier timer can cost a system call.
    timer: Pin<Box<Sleep>>,
    awaited: watch::Receiver<u64>,
    visible: watch::Receiver<VisibleState>,
}

/// Sends `requests` to the client's follower, and returns the responses in order. They end with the first failure.
pub(super) fn pipeline<'c>(client: &'c Client, requests: BoxStream<'static, Request>) -> BoxStream<'c, AppendResponse> {
    let announcer = Announcer {
        pending: None,
        announced: 0,
        timer: Box::pin(next_tick(ANNOUNCEMENT_DELAY)),
        awaited: client.network.peers.followers.with(client.to, |follower| follower.awaited_commit.subscribe()),
        visible: client.network.applier.visible(),
    };
    let in_flight = FuturesOrdered::new();
    let pipeline = Pipeline {
        client,
        requests: Some(requests),
        in_flight,
        bytes_in_flight: 0,
        has_sent: false,
        has_matched: false,
        announcer,
    };

    let next = |mut pipeline: Pipeline<'c>| async move { Some((pipeline.next_response().await?, pipeline)) };
    stream::unfold(pipeline, next).boxed()
}

impl<'c> Pipeline<'c> {
    async fn next_response(&mut self) -> Option<AppendResponse> {
        loop {
            let has_room = self.has_room();
            let has_announcement = self.announcer.pending.is_some();
            let has_requests = self.requests.is_some();
            let next_request = async { self.requests.as_mut()?.next().await };

            tokio::select! {
                biased;
                Some(appended) = self.in_flight.next() => {
                    if let Some(response) = self.finish(appended) {
                        return Some(response);
                    }
                }
                request = next_request, if has_room && has_requests => match request {
                    Some(request) if request.entries.is_empty() && self.has_sent => self.postpone(request),
                    Some(request) => self.send(request, false),
                    None => self.end(),
                },
                () = self.announcer.wait_until_due(), if has_room && has_announcement => self.announce(),
                else => return None,
            }
        }
    }

    fn has_room(&self) -> bool {
        self.in_flight.len() < APPENDS_MAX && self.bytes_in_flight < BYTES_IN_FLIGHT_MAX
    }

    fn send(&mut self, request: Request, is_announcement: bool) {
        let client = self.client;
        let visible = client.network.applier.last_applied();
        let last = request.last_log_id();
        let bytes = request.entries.iter().map(payload_bytes).sum();
        let bytes_ahead = self.bytes_in_flight;
        self.bytes_in_flight += bytes;
        self.has_sent = true;

        // The request may carry only a part of its commit index, and openraft would not send the rest again.
        self.announcer.announced = commit_index(&request).min(visible.index);
        self.announcer.pending = None;
        self.postpone(Request {
            vote: request.vote,
            prev_log_id: last,
            entries: Vec::new(),
            leader_commit: request.leader_commit,
        });

        let responding = client.append_unless_purged(request, visible, bytes_ahead);
        self.push(responding, last, bytes, is_announcement);
    }

    fn push(
        &mut self,
        responding: impl Future<Output = AppendResponse> + Send + 'c,
        last: Option<LogId>,
        bytes: usize,
        is_announcement: bool,
    ) {
        let appending = async move {
            let response = responding.await;
            let is_complete = matches!(response, Ok(Ok(accepted)) if accepted == last);
            Appended { response, bytes, is_complete, is_announcement }
        };
        // The first poll gives the append its place in the transport, so tokio must not preempt it.
        self.in_flight.push_back(Box::pin(unconstrained(appending)));
    }

    /// Makes `announcement` the pending one, unless the follower knows its commit index.
    fn postpone(&mut self, announcement: Request) {
        let announcer = &mut self.announcer;
        if commit_index(&announcement) <= announcer.announced || announcer.pending.replace(announcement).is_some() {
            return;
        }

        let is_busy = self.client.network.load.as_ref().is_some_and(|load| load.is_high());
        let deadline =
            if is_busy { next_tick_at(BUSY_ANNOUNCEMENT_DELAY) } else { Instant::now() + ANNOUNCEMENT_DELAY };
        if deadline != announcer.timer.deadline() {
            announcer.timer.as_mut().reset(deadline);
        }
    }

    fn announce(&mut self) {
        if let Some(announcement) = self.announcer.pending.take() {
            self.send(announcement, true);
        }
    }

    /// Sends the last announcement as soon as its commit is visible, because no entries will follow.
    fn end(&mut self) {
        self.requests = None;
        let Some(announcement) = self.announcer.pending.take() else { return };

        let client = self.client;
        let last = announcement.last_log_id();
        let bytes_ahead = self.bytes_in_flight;
        let responding = async move {
            let applier = &client.network.applier;
            applier.wait_applied(commit_index(&announcement), client.network.pause()).await;
            client.append_unless_purged(announcement, applier.last_applied(), bytes_ahead).await
        };
        self.push(responding, last, 0, true);
    }

    /// Returns the response that openraft must see, if any. An accepted announcement would only wake its core task.
    fn finish(&mut self, appended: Appended) -> Option<AppendResponse> {
        self.bytes_in_flight -= appended.bytes;
        if appended.is_complete {
            self.has_matched = true;
            return (!appended.is_announcement).then_some(appended.response);
        }

        // The later appends do not continue the follower's log.
        self.in_flight = FuturesOrdered::new();
        self.requests = None;
        self.announcer.pending = None;

        // openraft panics at a conflict with an acknowledged entry. Either this append has overtaken its predecessor on a new
        // connection, or the follower has lost entries. The first append of the next pipeline distinguishes the two cases.
        if self.has_matched && matches!(appended.response, Ok(Err(AppendError::Conflict { .. }))) {
            return Some(Err(Unreachable::from_string("the follower lacks the entries of the previous append").into()));
        }
        Some(appended.response)
    }
}

impl Announcer {
    /// Waits until the pending announcement must be sent, and has news for the follower. This is cancel safe.
    async fn wait_until_due(&mut self) {
        let announced = self.announced;
        // The waits cannot fail, because the pipeline's client holds the senders.
        tokio::select! {
            biased;
            () = &mut self.timer => {}
            _ = self.awaited.wait_for(|awaited| *awaited > announced) => {}
        }
        let _ = self.visible.wait_for(|visible| visible.at.index > announced).await;
    }
}

fn commit_index(request: &Request) -> u64 {
    request.leader_commit.as_ref().map_or(0, |committed| committed.index())
}
