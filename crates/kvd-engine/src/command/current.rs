//! What a key holds before a commit, under the lock of its home. Knows nothing of what is to be decided by it.

use kvd_types::{Expiry, Now, Revision};

use crate::index::{Change, Depth, Hashed, Home, Index, Past, Root, Target, Version};
use crate::memory::access_log::AccessLog;
use crate::memory::reclaim::Guard;
use crate::planted::{self, Bug};
use crate::stats::DatabaseDelta;
use crate::store::Store;

/// A key's state before a commit.
pub(crate) struct Current<'g> {
    pub(crate) target: Option<Target<'g>>,
    /// What is stored, expired or not.
    pub(crate) newest: Option<Version<'g>>,
    /// What readers would find.
    pub(crate) alive: Option<Version<'g>>,
    /// Where it was looked for.
    root: &'g Root,
    guard: &'g Guard<'g>,
}

/// When the first of some keys goes by itself, in milliseconds of each clock.
#[derive(Clone, Copy)]
pub(crate) struct Ends {
    elapsed_ms: u64,
    wall_ms: u64,
}

impl Ends {
    pub(crate) const NEVER: Ends = Ends { elapsed_ms: u64::MAX, wall_ms: u64::MAX };

    /// With one key more.
    pub(crate) fn or(self, expiry: Option<Expiry>) -> Ends {
        match expiry {
            None => self,
            Some(Expiry::Elapsed(at_ms)) => Ends { elapsed_ms: self.elapsed_ms.min(at_ms), ..self },
            Some(Expiry::Wall(at_ms)) => Ends { wall_ms: self.wall_ms.min(at_ms), ..self },
        }
    }

    pub(crate) fn is_past(self, now: Now) -> bool {
        self.elapsed_ms <= now.elapsed_ms || self.wall_ms <= now.wall_ms()
    }
}

impl<'g> Current<'g> {
    pub(crate) fn find(index: &Index, home: &Home<'g>, key: Hashed<'_>, now: Now, guard: &'g Guard<'_>) -> Current<'g> {
        let (target, newest) = home.find(index, key, guard);
        let alive = newest.filter(|version| !version.record.is_expired(now));
        Current { target, newest, alive, root: home.root(), guard }
    }

    /// What is kept of the key's past, newest commits included, and the newest clear.
    pub(crate) fn past(&self, depth: Depth) -> (Past<'g>, Revision) {
        let empty = Past { depth, ..Past::default() };
        (self.target.map_or(empty, |target| target.past(depth, self.guard)), self.root.since())
    }

    /// What goes with the next version; none where it stays as history.
    pub(crate) fn gone(&self, store: &Store) -> Option<Version<'g>> {
        self.alive.filter(|_| !store.keeps_history())
    }

    /// When what was judged alive goes by itself.
    pub(crate) fn expiry(&self) -> Option<Expiry> {
        self.alive?.record.expiry()
    }

    /// An overwrite is a use of its key. A new key was asked for before, if someone uses it, and is not counted twice.
    pub(crate) fn note_use(&self, change: &Change, key: Hashed<'_>, uses: &mut AccessLog) {
        if self.alive.is_some() && matches!(change, Change::Put(_)) {
            uses.note(key.fast());
        }
    }

    /// What `change` does to the sizes here. By what is stored, not by what the reply says: an expired key counts until it is
    /// removed or overwritten.
    pub(crate) fn count(&self, change: &Change, delta: &mut DatabaseDelta) {
        let gone = if planted::is(Bug::CountedByReply) { self.alive } else { self.newest };
        delta.replace(gone.map(|version| version.record), change);
    }
}
