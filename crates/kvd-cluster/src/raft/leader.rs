//! Tracks the current leader, combining openraft's metrics with the local leadership state.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::metrics::RaftServerMetrics;
use tokio::sync::{Notify, watch};

use crate::protocol::control::Peer;
use crate::protocol::types::{LogId, Types, Vote};
use crate::raft::applier::Leadership;
use crate::raft::machine::Raft;
use crate::runtime::ticks::next_tick;

/// The current leader, as seen by this member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Leader {
    /// There is no leader, or it is not known yet.
    Unknown,
    /// This member is the leader.
    Local,
    /// Another member is the leader, at this address.
    Remote(Peer),
}

/// Tracks when the leader was last heard from. This is needed because openraft keeps reporting a failed leader until
/// another is elected.
pub(crate) struct LeaderContact {
    origin: Instant,
    after_ms: AtomicU64,
    election_timeout: Duration,
    /// Notified when a leader is heard from again after a long silence.
    is_back: Notify,
}

impl LeaderContact {
    /// Creates a tracker that treats the leader as just heard from.
    pub(crate) fn new(election_timeout: Duration) -> LeaderContact {
        LeaderContact { origin: Instant::now(), after_ms: AtomicU64::new(0), election_timeout, is_back: Notify::new() }
    }

    pub(crate) fn note(&self) {
        let was_silent = self.is_stale();
        let now_ms = self.origin.elapsed().as_millis() as u64;
        self.after_ms.store(now_ms, Ordering::Relaxed); // Relaxed: the timestamp guards no other data
        if was_silent {
            self.is_back.notify_one();
        }
    }

    /// Returns the time since the leader was last heard from.
    pub(crate) fn silence(&self) -> Duration {
        // Relaxed: the timestamp guards no other data
        self.origin.elapsed().saturating_sub(Duration::from_millis(self.after_ms.load(Ordering::Relaxed)))
    }

    pub(crate) fn has_missed_heartbeats(&self) -> bool {
        self.silence() > self.election_timeout * 2 / 5
    }

    fn is_stale(&self) -> bool {
        self.silence() > 2 * self.election_timeout
    }
}

/// A member's role in Raft, and what else determines the current leader. openraft's metrics also change with every append.
#[derive(Clone, PartialEq)]
pub(crate) struct Role {
    vote: Vote,
    state: ServerState,
    leader: Option<u64>,
    membership: Option<LogId>,
}

impl Role {
    fn of(metrics: &RaftServerMetrics<Types>) -> Role {
        let membership = *metrics.membership_config.log_id();
        Role { vote: metrics.vote, state: metrics.state, leader: metrics.current_leader, membership }
    }
}

/// Spawns a task that publishes the current leader and this member's role. The task exits when Raft stops, or when the last
/// receiver of the leader is dropped.
pub(crate) fn follow(
    raft: &Raft,
    mut leaderships: watch::Receiver<Option<Leadership>>,
    contact: Arc<LeaderContact>,
) -> (watch::Receiver<Leader>, watch::Receiver<Role>) {
    let (sender, receiver) = watch::channel(Leader::Unknown);
    let mut metrics = raft.server_metrics();
    let (role_sender, role_receiver) = watch::channel(Role::of(&metrics.borrow_watched()));
    tokio::spawn(async move {
        loop {
            let (leader, role) = {
                let metrics = metrics.borrow_watched();
                let remote = metrics.current_leader.filter(|leader| *leader != metrics.id && !contact.is_stale());
                let peer = remote.and_then(|leader| metrics.membership_config.membership().get_node(&leader).cloned());
                let leader = match (leaderships.borrow_and_update().is_some(), peer) {
                    (true, _) => Leader::Local,
                    (false, Some(peer)) => Leader::Remote(peer),
                    (false, None) => Leader::Unknown,
                };
                (leader, Role::of(&metrics))
            };

            role_sender.send_if_modified(|current| std::mem::replace(current, role.clone()) != role);
            sender.send_if_modified(|current| {
                let is_new = *current != leader;
                *current = leader;
                is_new
            });

            let role_changed = async {
                while Role::of(&metrics.borrow_watched()) == role {
                    metrics.changed().await.ok()?;
                }
                Some(())
            };
            let is_running = tokio::select! {
                changed = role_changed => changed.is_some(),
                changed = leaderships.changed() => changed.is_ok(),
                () = sender.closed() => false,
                () = contact.is_back.notified() => true,
                // Check periodically whether the leader has gone silent.
                () = next_tick(contact.election_timeout / 2) => true,
            };
            if !is_running {
                sender.send_replace(Leader::Unknown);
                return;
            }
        }
    });
    (receiver, role_receiver)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn contact_after_long_silence_notifies_immediately() {
        let contact = LeaderContact::new(Duration::ZERO);
        while !contact.is_stale() {}
        contact.note();
        assert!(contact.is_back.notified().now_or_never().is_some());

        let contact = LeaderContact::new(Duration::from_secs(60));
        contact.note();
        assert!(contact.is_back.notified().now_or_never().is_none());
    }
}
