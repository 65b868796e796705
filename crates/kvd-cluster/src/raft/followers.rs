//! The state of each other member that openraft does not track, taken from that member's responses.
//!
//! A follower that reports a conflict at an entry that it has acknowledged has lost part of its log, and may have lost votes too.
//! From then on none of its responses count, and it must rejoin under a new ID. `tests/replacement.rs` models this rule.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::protocol::control::LogPosition;
use crate::protocol::wire::{DiskShortage, LogSpace, Status};

#[derive(Default)]
pub(crate) struct Followers {
    by_id: Mutex<BTreeMap<u64, Follower>>,
    /// How often a follower was found to have lost entries.
    losses: AtomicU64,
}

#[derive(Clone, Default)]
pub(crate) struct Follower {
    /// A term in which this member was the leader, and the highest index that the follower acknowledged in it.
    acknowledged: Option<LogPosition>,
    /// The time at which the leader sent the newest node heartbeat that the follower accepted.
    pub(crate) accepted_node_heartbeat: Option<Instant>,
    /// How long the latest Raft heartbeat took. The follower answers it without waiting for its disk.
    pub(crate) round_trip: Option<Duration>,
    /// The highest read index that the follower has received. Its reads wait until it learns that this entry is committed.
    pub(crate) awaited_commit: watch::Sender<u64>,
    /// Set by `Followers::note_lost_log`.
    pub(crate) has_lost_log: bool,
    /// The ID of another member that now responds at the follower's address.
    pub(crate) displaced_by: Option<u64>,
    /// The last request proved that the follower is not running at its address.
    pub(crate) is_absent: bool,
    /// The follower's latest status and its arrival time.
    pub(crate) status: Option<(Instant, Status)>,
    /// The follower's latest report of its disk space.
    pub(crate) space: Option<LogSpace>,
    /// The follower's credit, and the arrival time of its report.
    pub(crate) credit: Option<(Instant, Credit)>,
}

/// The limits up to which one follower can store commits. See `net::quorum_space`.
#[derive(Clone, Copy, Default)]
pub(crate) struct Credit {
    /// The end of the follower's log.
    pub(crate) position: u64,
    pub(crate) write_limit: u64,
    pub(crate) delete_limit: u64,
    pub(crate) is_full: bool,
    pub(crate) is_stuck: bool,
}

impl Follower {
    pub(crate) fn acknowledge(&mut self, term: u64, index: u64) {
        if self.acknowledged.is_none_or(|before| (before.term, before.index) < (term, index)) {
            self.acknowledged = Some(LogPosition { term, index });
        }
    }

    pub(crate) fn await_commit(&self, index: u64) {
        self.awaited_commit.send_if_modified(|awaited| {
            let is_higher = index > *awaited;
            *awaited = index.max(*awaited);
            is_higher
        });
    }

    /// Records an accepted node heartbeat, which also confirms the follower's last status.
    pub(crate) fn note_node_heartbeat(&mut self, sent: Instant) {
        self.accepted_node_heartbeat = Some(sent);
        if let Some((received, _)) = &mut self.status {
            *received = sent.max(*received);
        }
    }

    /// Returns the follower's credit, if the follower has responded within the last `recent`.
    pub(crate) fn recent_credit(&self, recent: Duration) -> Option<Credit> {
        let (received, credit) = self.credit?;
        let confirmed = self.accepted_node_heartbeat.map_or(received, |sent| sent.max(received));
        (confirmed.elapsed() < recent && !self.is_absent && !self.has_lost_log).then_some(credit)
    }

    /// Returns the highest index that the follower has acknowledged in `term`, or 0.
    pub(crate) fn acknowledged_index(&self, term: u64) -> u64 {
        self.acknowledged.filter(|at| at.term == term).map_or(0, |at| at.index)
    }

    pub(crate) fn has_acknowledged(&self, term: u64, index: u64) -> bool {
        self.acknowledged.is_some_and(|at| at.term == term && index <= at.index)
    }
}

impl Followers {
    pub(crate) fn with<T>(&self, id: u64, visit: impl FnOnce(&mut Follower) -> T) -> T {
        visit(self.by_id.lock().unwrap_or_else(PoisonError::into_inner).entry(id).or_default())
    }

    pub(crate) fn note_lost_log(&self, id: u64) {
        self.with(id, |follower| follower.has_lost_log = true);
        self.losses.fetch_add(1, Ordering::SeqCst); // SeqCst: pairs with the load in `losses`
    }

    #[inline]
    pub(crate) fn losses(&self) -> u64 {
        self.losses.load(Ordering::SeqCst) // SeqCst: pairs with the increment in `note_lost_log`
    }

    /// Clears all lost-log flags, because another member is now the leader and may have caught those followers up.
    pub(crate) fn defer_to_leader(&self) {
        let mut by_id = self.by_id.lock().unwrap_or_else(PoisonError::into_inner);
        for follower in by_id.values_mut() {
            follower.has_lost_log = false;
        }
    }

    /// Whether a follower has lost entries, or has reported a problem within the last `recent`.
    pub(crate) fn has_problem(&self, id: u64, recent: Duration) -> bool {
        let is_bad =
            |status: &Status| status.problem.is_some() || status.shortage == Some(DiskShortage::RefusesLargeWrites);
        let reports = |(received, status): &(Instant, Status)| received.elapsed() < recent && is_bad(status);
        self.with(id, |follower| follower.has_lost_log || follower.status.as_ref().is_some_and(reports))
    }

    pub(crate) fn has_lost_log(&self, id: u64) -> bool {
        self.with(id, |follower| follower.has_lost_log)
    }
}
