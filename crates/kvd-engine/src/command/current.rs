//! Looks up a key's state before a commit, while its home bucket is locked.

use std::ops::Deref;

use kvd_failpoints::failpoint;
use kvd_types::{Expiry, Kind, Now, Revision};

use crate::index::{Change, Hashed, HistoryLimits, HomeBucket, Index, KeyHistory, Root, Target, Version};
use crate::memory::access_log::AccessLog;
use crate::memory::reclaim::Guard;
use crate::stats::DatabaseDelta;
use crate::store::EngineState;

/// A key's state before a commit.
pub(crate) struct Current<'g> {
    /// The newest stored version, even if it has expired.
    pub(crate) newest: Option<Version<'g>>,
    /// The newest stored version, unless it has expired.
    pub(crate) alive: Option<Version<'g>>,
}

/// A key's state and its place in the index. A commit of several keys keeps only the state and a compact target.
pub(crate) struct Located<'g> {
    pub(crate) current: Current<'g>,
    pub(crate) target: Option<Target<'g>>,
    /// The index root in which the key was looked up.
    root: &'g Root,
    guard: &'g Guard<'g>,
}

/// The earliest expiry of a set of keys, in milliseconds on each of the two clocks.
#[derive(Clone, Copy)]
pub(crate) struct EarliestExpiry {
    elapsed_ms: u64,
    wall_ms: u64,
}

impl EarliestExpiry {
    pub(crate) const NEVER: EarliestExpiry = EarliestExpiry { elapsed_ms: u64::MAX, wall_ms: u64::MAX };

    /// Returns the earliest expiries after including `expiry`.
    pub(crate) fn or(self, expiry: Option<Expiry>) -> EarliestExpiry {
        match expiry {
            None => self,
            Some(Expiry::Elapsed(at_ms)) => EarliestExpiry { elapsed_ms: self.elapsed_ms.min(at_ms), ..self },
            Some(Expiry::Wall(at_ms)) => EarliestExpiry { wall_ms: self.wall_ms.min(at_ms), ..self },
        }
    }

    pub(crate) fn is_past(self, now: Now) -> bool {
        self.elapsed_ms <= now.elapsed_ms || self.wall_ms <= now.wall_ms()
    }
}

impl<'g> Located<'g> {
    pub(crate) fn find(
        index: &Index,
        bucket: &HomeBucket<'g>,
        key: Hashed<'_>,
        now: Now,
        guard: &'g Guard<'_>,
    ) -> Located<'g> {
        let (target, newest) = bucket.find(index, key, guard);
        let alive = newest.filter(|version| !version.record.is_expired(now));
        Located { current: Current { newest, alive }, target, root: bucket.root(), guard }
    }

    /// Returns the key's retained history, including commits that are not visible yet, and the revision of the latest
    /// clear.
    pub(crate) fn past(&self, depth: HistoryLimits) -> (KeyHistory<'g>, Revision) {
        let empty = KeyHistory { depth, ..KeyHistory::default() };
        (self.target.map_or(empty, |target| target.past(depth, self.guard)), self.root.since())
    }
}

impl<'g> Deref for Located<'g> {
    type Target = Current<'g>;

    #[inline]
    fn deref(&self) -> &Current<'g> {
        &self.current
    }
}

impl<'g> Current<'g> {
    /// Returns whether the key holds a stream, whose readers must be woken when it is deleted or replaced.
    #[inline]
    pub(crate) fn is_stream(&self) -> bool {
        let tail = self.newest.and_then(|version| version.record.collection_tail());
        tail.is_some_and(|tail| tail.collection().kind() == Kind::Stream)
    }

    /// Returns whether the key has expired, but has not been removed yet.
    #[inline]
    pub(crate) fn has_expired(&self) -> bool {
        self.newest.is_some() && self.alive.is_none()
    }

    /// Returns the version that the next write frees, or `None` if history retains it.
    pub(crate) fn freed_version(&self, store: &EngineState) -> Option<Version<'g>> {
        if store.keeps_history() { None } else { self.alive }
    }

    /// Returns the expiry of the live version.
    pub(crate) fn expiry(&self) -> Option<Expiry> {
        self.alive?.record.expiry()
    }

    /// Records an overwrite as a key access for the eviction policy. Creating a key is not recorded, because the cache
    /// miss that preceded it has already been counted.
    pub(crate) fn record_access(&self, change: &Change, key: Hashed<'_>, access_log: &mut AccessLog) {
        if self.alive.is_some() && matches!(change, Change::Put(_)) {
            access_log.record(key.fast());
        }
    }

    /// Adds the size difference caused by `change` to `delta`. An expired key counts until it is removed or
    /// overwritten, even though replies treat it as missing.
    pub(crate) fn count(&self, change: &Change, delta: &mut DatabaseDelta) {
        let replaced = if failpoint!(CountedByReply) { self.alive } else { self.newest };
        delta.replace(replaced.map(|version| version.record), change);
    }
}
