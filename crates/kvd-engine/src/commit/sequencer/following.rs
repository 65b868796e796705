//! Commits that another store decides: whose may have a revision, and what becomes of those that were never decided.

use kvd_types::{Database, Error, Revision};

use super::{CommitOrder, Seq};
use crate::commit::position::Position;
use crate::planted::{self, Bug};
use crate::stats::{Delta, Totals};
use crate::sync::Ordering;

impl CommitOrder {
    /// Whether commits are those of another store. Outside SEQ a hint.
    pub(crate) fn follows(&self) -> bool {
        self.follows.load(Ordering::Relaxed) // stored inside SEQ, a hint elsewhere
    }

    /// From now on commits are this store's own.
    pub(crate) fn lead(&self) {
        let seq = self.enter();
        assert_eq!(self.visible().0, seq.state.last, "a store leads when all that it follows is decided");
        self.follows.store(false, Ordering::Relaxed); // SEQ makes it known to the commit that decides, see `check_own`
    }

    /// From now on commits are those of another store. Readers above VISIBLE lose their read points: the commits that they see
    /// may be taken back.
    pub(crate) fn follow(&self) {
        let mut seq = self.enter();
        self.follows.store(true, Ordering::Relaxed); // SEQ makes it known to the commit that decides, see `check_own`
        while let Some(newest) = seq.state.pins.last().filter(|pin| pin.revision > self.visible()) {
            newest.revoke();
            let at = seq.state.pins.len() - 1;
            seq.take_out(at);
        }
    }

    /// The reign that is, for the position of an answer: loaded before the store is looked at, so that what is taken back
    /// meanwhile makes the answer's outcome unknown.
    #[inline]
    pub(crate) fn reign(&self) -> u64 {
        self.reign.load(Ordering::Acquire) // pairs with the store in `take_back`
    }

    /// Whether readers see what stands at `position`; none where they never will, since it was taken back.
    #[inline]
    pub(crate) fn shows(&self, position: Position) -> Option<bool> {
        // A client that only reads asks this too: it must not load a line that each commit stores to.
        if position.revision() == Revision(0) {
            return Some(true);
        }
        // In this order: a revision that was given again is seen after the new reign is.
        let is_seen = self.visible() >= position.revision();
        let is_of_now = position.reign() == self.reign() || planted::is(Bug::ReignForgotten);
        is_of_now.then_some(is_seen)
    }

    /// What readers don't see never was. `cleared` has the sizes of databases before their first such clear, `delta` is
    /// what has changed beside.
    pub(crate) fn take_back(&self, cleared: &[(Database, Totals)], delta: &Delta) {
        let mut seq = self.enter();
        let visible = self.visible().0;
        (seq.state.last, seq.state.sealed) = (visible, visible);
        cleared.iter().for_each(|(database, sizes)| seq.set_sizes(*database, *sizes));
        seq.state.databases.iter_mut().for_each(|sizes| sizes.changed_at = sizes.changed_at.min(Revision(visible)));
        seq.count(delta);
        self.last.store(visible, Ordering::Release); // pairs with the load in `last`
        // After all is as it was, and before any of these revisions is given again.
        self.reign.fetch_add(1, Ordering::Release); // pairs with the load in `reign`
        self.forgotten.fetch_min(visible, Ordering::AcqRel); // pairs with the load in `depth`
    }
}

impl Seq<'_> {
    /// Whether a commit may have its revision: one of this store's own, or one that is applied.
    ///
    /// # Errors
    /// Another store decides by now. What this commit has looked at may be taken back, so that nothing can be told.
    pub(crate) fn check_own(&self, is_applied: bool) -> Result<(), Error> {
        // Stored inside SEQ, where this is.
        if self.sequence.follows() == is_applied { Ok(()) } else { Err(Error::OutcomeUnknown) }
    }
}
