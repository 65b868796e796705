//! WAIT: counts the followers that have stored a connection's earlier writes. A standalone server has no followers.

use std::future::pending;
use std::io;
use std::time::Duration;

use kvd_engine::Position;
use kvd_resp::commands::Wait;
use tokio::time::{Instant, timeout};

use super::connection::Connection;
use crate::server::state::{ServerState, State};
use crate::server::stream::Stream;

/// How long WAIT blocks before it checks for a closed connection, a server shutdown and pending pushes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The time at which a WAIT times out, if it has a timeout.
#[derive(Clone, Copy)]
pub(super) struct Deadline(Option<Instant>);

impl Deadline {
    pub(super) fn of(wait: Wait) -> Deadline {
        Deadline(wait.timeout.and_then(|timeout| Instant::now().checked_add(timeout)))
    }

    /// Returns how long to block next.
    pub(super) fn next_interval(self) -> Duration {
        self.0.map_or(POLL_INTERVAL, |end| end.saturating_duration_since(Instant::now()).min(POLL_INTERVAL))
    }
}

/// Returns the follower count that WAIT reports inside MULTI or a script, where it cannot block. The reply is sent only
/// after the commit, so enough followers for a quorum have the writes by then. A partitioned store reports 0, because
/// earlier writes may belong to Raft groups of other sizes.
pub(super) fn guaranteed_followers(shared: &ServerState) -> usize {
    let is_partitioned = shared.partition.is_some() || shared.node().is_some();
    shared.member().filter(|_| !is_partitioned).map_or(0, |member| member.cluster().quorum_followers())
}

impl Connection<'_> {
    /// Runs WAIT on a standalone server, or on the leader of a cluster or a partition.
    pub(super) async fn wait_for_followers(&mut self, wait: Wait) -> io::Result<()> {
        let (deadline, session) = (Deadline::of(wait), self.session);
        if self.socket.is_some() {
            // Sending the buffered responses waits until the connection's earlier writes are committed and applied.
            self.send().await?;
        }
        let target = session.shared.member().map(|member| (member.cluster(), member.cluster().applied()));
        let count = loop {
            let count = match target {
                Some((cluster, index)) => {
                    cluster.acknowledgements(index, wait.replicas, deadline.next_interval()).await
                }
                None if wait.replicas == 0 => 0,
                None => timeout(deadline.next_interval(), pending()).await.unwrap_or(0),
            };
            if count >= wait.replicas || !self.keeps_waiting(deadline).await? {
                break count;
            }
        };
        self.begin_response(Position::NONE);
        self.output.count(count);
        Ok(())
    }

    /// Sends pending pushes, and returns whether WAIT should block again.
    pub(super) async fn keeps_waiting(&mut self, deadline: Deadline) -> io::Result<bool> {
        if self.client.has_messages() {
            self.deliver().await?;
        }
        let is_closing = self.should_close || self.socket.as_ref().is_some_and(Stream::is_read_closed);
        Ok(!is_closing && self.session.shared.state() != State::Stopping && !deadline.next_interval().is_zero())
    }
}
