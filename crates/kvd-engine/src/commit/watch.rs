//! Watching a store: its commits, in order, as they become visible. What is kept for that, and for how long, is `change_feed`'s.

use std::task::{Context, Poll};

use kvd_types::Revision;

use crate::commit::change_feed::{Change, NotKept, Place};
use crate::store::Engine;

/// A watch: a place in the order of commits. What comes after it is there when a round of [`Engine::flush`] has handed it on.
pub struct Watch {
    engine: Engine,
    place: Place,
}

impl Watch {
    /// The newest commit that it has seen, or was to begin after.
    pub fn place(&self) -> Revision {
        Revision(self.place.next.0 - 1)
    }

    /// Bytes of commits that it may fall behind, at least.
    pub fn kept_bytes_min(&self) -> u64 {
        self.engine.parts().changes.bytes_min()
    }

    /// It has seen the commits up to this one.
    pub fn saw(&mut self, revision: Revision) {
        self.place.next = self.place.next.max(Revision(revision.0 + 1));
    }

    /// The next commits, in order, at most so many. They stay the next ones until it [`saw`](Watch::saw) them. None at all: it
    /// has seen everything, and [`Engine::end_watches`] was called.
    ///
    /// # Errors
    /// [`NotKept`]: it was too slow.
    pub fn poll_commits(&mut self, context: &mut Context<'_>, most: usize) -> Poll<Result<Vec<Change>, NotKept>> {
        let store = self.engine.parts();
        store.changes.poll(&store.sequence, &mut self.place, context, most)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.engine.parts().changes.leave(&self.place);
    }
}

impl Engine {
    /// Watches commits, from that of this revision on; without one, from the next on. Right after the last commit that a start
    /// has found, the next is the first behind the revisions that it skipped. Of a store without a journal the first
    /// watch begins what they all see, and its commits must be handed on by [`flush`](Engine::flush) from then on.
    ///
    /// # Errors
    /// [`NotKept`]: it is older than what is kept, or was not given yet.
    pub fn watch(&self, from: Option<Revision>) -> Result<Watch, NotKept> {
        let store = self.parts();
        let place = store.changes.join(&store.sequence, from)?;
        Ok(Watch { engine: self.clone(), place })
    }

    /// Watches end when they have seen what is there: nobody waits for commits that will not be made.
    pub fn end_watches(&self) {
        self.parts().changes.end();
    }
}
