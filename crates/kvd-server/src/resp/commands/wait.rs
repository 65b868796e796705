//! WAIT: counts the followers that have stored a connection's earlier writes. A standalone server has no followers.

use std::future::pending;
use std::time::Duration;

use kvd_engine::Position;
use kvd_redis::Wait;
use kvd_store::Store;
use tokio::time::{Instant, timeout};

use crate::resp::session::Session;
use crate::resp::session::blocked::Blocked;

/// How long WAIT blocks before its connection checks for a closed socket, a server shutdown and pending pushes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The time at which a WAIT times out, if it has a timeout.
#[derive(Clone, Copy)]
pub(crate) struct Deadline(Option<Instant>);

impl Deadline {
    pub(crate) fn of(wait: Wait) -> Deadline {
        Deadline(wait.timeout.and_then(|timeout| Instant::now().checked_add(timeout)))
    }

    /// Returns how long to block next.
    pub(crate) fn next_interval(self) -> Duration {
        self.0.map_or(POLL_INTERVAL, |end| end.saturating_duration_since(Instant::now()).min(POLL_INTERVAL))
    }
}

/// Runs WAIT on a standalone server, or on the leader of a cluster or a partition.
pub(crate) fn wait<'s>(store: &'s Store, wait: Wait) -> Blocked<'s> {
    round(store, wait.replicas, Deadline::of(wait), None)
}

/// Blocks once. `index` is the log index that the followers must have.
fn round<'s>(store: &'s Store, wanted: usize, deadline: Deadline, index: Option<u64>) -> Blocked<'s> {
    // The connection sends its earlier responses before it polls this future, so their writes are applied by then.
    let counting = async move {
        let Some(cluster) = store.member().map(|member| member.cluster()) else {
            return (
                if wanted == 0 { 0 } else { timeout(deadline.next_interval(), pending()).await.unwrap_or(0) },
                None,
            );
        };
        let index = index.unwrap_or_else(|| cluster.applied());
        (cluster.acknowledgements(index, wanted, deadline.next_interval()).await, Some(index))
    };
    Blocked::new(counting, move |session, (count, index)| {
        (!reply_if_done(session, count, wanted, deadline)).then(|| round(store, wanted, deadline, index))
    })
}

/// Writes the reply to WAIT unless the request should block again. Returns whether it has replied.
pub(crate) fn reply_if_done(session: &mut Session<'_>, count: usize, wanted: usize, deadline: Deadline) -> bool {
    let is_done = count >= wanted || session.is_ending || deadline.next_interval().is_zero();
    if is_done {
        session.begin_response(Position::NONE);
        session.output.count(count);
    }
    is_done
}
