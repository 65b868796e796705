//! The sequencer's leader and follower modes, and discarding of uncommitted revisions.

use kvd_failpoints::failpoint;
use kvd_types::{Database, Error, Revision};

use super::{Sequencer, SequencerGuard};
use crate::commit::position::Position;
use crate::stats::{Delta, Totals};
use crate::sync::Ordering;

impl Sequencer {
    /// Returns whether the store is a follower. Outside the sequencer lock this is only a hint.
    pub(crate) fn follows(&self) -> bool {
        self.follows.load(Ordering::Relaxed) // Relaxed: the flag is written under the sequencer lock
    }

    /// Switches to leader mode, in which the store makes its own commits.
    pub(crate) fn lead(&self) {
        let seq = self.enter();
        assert_eq!(self.visible().0, seq.state.last, "all commits must be visible before a store becomes the leader");
        self.follows.store(false, Ordering::Relaxed); // Relaxed: the sequencer lock publishes the flag to `check_role`
        self.refuses_commits.store(false, Ordering::Relaxed); // Relaxed: as above
    }

    /// Returns whether the store refuses its own commits. Outside the sequencer lock this is only a hint.
    #[inline]
    pub(crate) fn refuses_commits(&self) -> bool {
        self.refuses_commits.load(Ordering::Relaxed) // Relaxed: the flag is written under the sequencer lock
    }

    /// Refuses the store's own commits, and releases the writes that wait for a last attempt.
    pub(crate) fn refuse_commits(&self) {
        let mut seq = self.enter();
        self.refuses_commits.store(true, Ordering::Relaxed); // Relaxed: the sequencer lock publishes the flag to `check_role`
        if let Some(ticket) = seq.last_attempt() {
            seq.end_last_attempt(ticket);
        }
    }

    /// Accepts commits again, unless the store has become a follower.
    pub(crate) fn accept_commits(&self) {
        let _seq = self.enter();
        if !self.follows() {
            self.refuses_commits.store(false, Ordering::Relaxed); // Relaxed: the sequencer lock publishes the flag
        }
    }

    /// Switches to follower mode. Revokes the pins above the visible revision, because those commits may be discarded.
    pub(crate) fn follow(&self) {
        let mut seq = self.enter();
        self.follows.store(true, Ordering::Relaxed); // Relaxed: the sequencer lock publishes the flag to `check_role`
        if let Some(ticket) = seq.last_attempt() {
            seq.end_last_attempt(ticket);
        }

        while let Some(newest) = seq.state.pins.last().filter(|pin| pin.revision > self.visible()) {
            newest.revoke();
            let at = seq.state.pins.len() - 1;
            seq.remove_pin(at);
        }
    }

    /// Returns the leadership epoch. Load it before accessing the store, so that a concurrent discard gives the
    /// response an unknown outcome.
    #[inline]
    pub(crate) fn leadership_epoch(&self) -> u64 {
        self.leadership_epoch.load(Ordering::Acquire) // Acquire: pairs with the atomic store in `discard_uncommitted`
    }

    /// Returns whether `position` is visible, or `None` if commits were discarded since the position was taken.
    #[inline]
    pub(crate) fn is_visible(&self, position: Position) -> Option<bool> {
        // Return early for responses to reads, so that they do not load the contended cache line that every commit
        // writes.
        if position.revision() == Revision(0) {
            return Some(true);
        }

        // Load the revision before the epoch: a thread that sees a reused revision then also sees the new epoch.
        let is_visible = self.visible() >= position.revision();
        let is_current_epoch = position.leadership_epoch() == self.leadership_epoch() || failpoint!(EpochNotChecked);
        is_current_epoch.then_some(is_visible)
    }

    /// Resets the sequencer to the visible revision. `cleared` holds the sizes of databases before their first
    /// discarded clear, and `delta` holds the remaining size corrections.
    pub(crate) fn discard_uncommitted(&self, cleared: &[(Database, Totals)], delta: &Delta) {
        let mut seq = self.enter();
        let visible = self.visible().0;
        seq.state.last = visible;
        seq.state.sealed = visible;
        seq.state.groups.clear();

        for (database, sizes) in cleared {
            seq.set_sizes(*database, *sizes);
        }
        for sizes in &mut seq.state.databases {
            sizes.changed_at = sizes.changed_at.min(Revision(visible));
        }
        seq.count(delta);

        self.last.store(visible, Ordering::Release); // Release: pairs with the load in `last`
        // Advance the epoch after the state is restored and before any revision is reused.
        self.leadership_epoch.fetch_add(1, Ordering::Release); // Release: pairs with the load in `leadership_epoch`
        self.forgotten.fetch_min(visible, Ordering::AcqRel); // AcqRel: pairs with the load in `depth`
    }
}

impl SequencerGuard<'_> {
    /// Checks that the commit matches the store's role: local on a leader, replicated on a follower. Otherwise the
    /// outcome is unknown, because the data that the commit read may be discarded. A planned transfer discards nothing.
    pub(crate) fn check_role(&self, is_applied: bool) -> Result<(), Error> {
        // The flags cannot change here, because they are only written under the sequencer lock.
        if self.sequencer.refuses_commits() && !is_applied {
            return Err(Error::NotLeader);
        }
        if self.sequencer.follows() == is_applied { Ok(()) } else { Err(Error::OutcomeUnknown) }
    }
}
