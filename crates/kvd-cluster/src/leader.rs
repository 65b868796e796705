//! Tracks the current leader, combining openraft's metrics with the local leadership state.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::{Notify, watch};

use crate::applier::Leadership;
use crate::control::Peer;
use crate::machine::Raft;
use crate::ticks::next_tick;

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
    begun: Instant,
    after_ms: AtomicU64,
    election_timeout: Duration,
    /// Notified when a leader is heard from again after a long silence.
    is_back: Notify,
}

impl LeaderContact {
    /// Creates a tracker that treats the leader as just heard from.
    pub(crate) fn new(election_timeout: Duration) -> LeaderContact {
        LeaderContact { begun: Instant::now(), after_ms: AtomicU64::new(0), election_timeout, is_back: Notify::new() }
    }

    pub(crate) fn note(&self) {
        let was_silent = self.is_stale();
        let now_ms = self.begun.elapsed().as_millis() as u64;
        self.after_ms.store(now_ms, Ordering::Relaxed); // Relaxed: the timestamp guards no other data
        if was_silent {
            self.is_back.notify_one();
        }
    }

    /// Returns the time since the leader was last heard from.
    pub(crate) fn silence(&self) -> Duration {
        // Relaxed: the timestamp guards no other data
        self.begun.elapsed().saturating_sub(Duration::from_millis(self.after_ms.load(Ordering::Relaxed)))
    }

    fn is_stale(&self) -> bool {
        self.silence() > 2 * self.election_timeout
    }
}

/// Spawns a task that publishes the current leader. The task exits when the last receiver is dropped.
pub(crate) fn follow(
    raft: &Raft,
    mut reigns: watch::Receiver<Option<Leadership>>,
    heard: Arc<LeaderContact>,
) -> watch::Receiver<Leader> {
    let (tell, told) = watch::channel(Leader::Unknown);
    let mut metrics = raft.server_metrics();
    tokio::spawn(async move {
        loop {
            let leader = {
                let metrics = metrics.borrow_watched();
                let there = metrics.current_leader.filter(|leader| *leader != metrics.id && !heard.is_stale());
                let peer = there.and_then(|leader| metrics.membership_config.membership().get_node(&leader).cloned());
                match (reigns.borrow_and_update().is_some(), peer) {
                    (true, _) => Leader::Local,
                    (false, Some(peer)) => Leader::Remote(peer),
                    (false, None) => Leader::Unknown,
                }
            };
            tell.send_if_modified(|told| {
                let is_new = *told != leader;
                *told = leader;
                is_new
            });
            let goes_on = tokio::select! {
                changed = metrics.changed() => changed.is_ok(),
                changed = reigns.changed() => changed.is_ok(),
                () = tell.closed() => false,
                () = heard.is_back.notified() => true,
                // Check periodically whether the leader has gone silent.
                () = next_tick(heard.election_timeout) => true,
            };
            if !goes_on {
                tell.send_replace(Leader::Unknown);
                return;
            }
        }
    });
    told
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn contact_after_long_silence_notifies_immediately() {
        let heard = LeaderContact::new(Duration::ZERO);
        while !heard.is_stale() {}
        heard.note();
        assert!(heard.is_back.notified().now_or_never().is_some());
        let heard = LeaderContact::new(Duration::from_secs(60));
        heard.note();
        assert!(heard.is_back.notified().now_or_never().is_none());
    }
}
