//! The store's time, as threads load it without SEQ: NOW, by which commits are judged, and the time by which readers judge. Owns
//! when readers' time moves, and whether the disk has times to live of before the system clock was set; reads no clock.
//!
//! **Readers' time moves with VISIBLE.** While a commit waits for the disk, readers don't see it yet. If it gives a key more time
//! just before its end, a reader who judged by NOW would miss the key, and find it again after the sync.
//!
//! **Files have every expiry by the system clock**, since that is all that a start knows of the time in between. When somebody
//! sets the clock, durations that were written before say a wrong time. A snapshot replaces them, and until there is one no
//! sync is reported. So files need no record of what the clock was, and older versions of kvd read them.

use kvd_types::Now;

use crate::planted::{self, Bug};
use crate::sync::{AtomicU64, Ordering, Padded};

/// The two clocks are read one after the other: so far apart, in ms, they still say the same.
const JITTER_MS: u64 = 2;

/// Durations on disk were written by offsets that differ from one of them by so much at most, in ms. So each is wrong by twice
/// that at most, a second.
const OFFSETS_MS_MAX: u64 = 500;

/// One time: two numbers, each whole. A thread that loads it while somebody sets the system clock may get the new elapsed time
/// with the old offset, or the reverse.
#[derive(Default)]
struct Time {
    elapsed: AtomicU64,
    /// The bits of an `i64`.
    offset: AtomicU64,
}

impl Time {
    #[inline]
    fn load(&self) -> Now {
        // Acquire, both: pair with the stores in `store`.
        let elapsed_ms = self.elapsed.load(Ordering::Acquire);
        Now { elapsed_ms, offset_ms: self.offset.load(Ordering::Acquire).cast_signed() } // as above
    }

    fn store(&self, now: Now) {
        // Release, both: pair with the loads in `load`.
        self.offset.store(now.offset_ms.cast_unsigned(), Ordering::Release);
        self.elapsed.store(now.elapsed_ms, Ordering::Release); // as above
    }
}

/// What is loaded without SEQ. Stored inside, but for what snapshots have corrected.
#[derive(Default)]
pub(crate) struct Clocks {
    now: Padded<Time>,
    readers: Padded<Time>,
    /// How often the system clock was set while the disk had durations.
    set: AtomicU64,
    /// Up to which of these times the disk is right again.
    corrected: AtomicU64,
    /// Up to which of them no sync waits for that.
    excused: AtomicU64,
}

/// What SEQ guards of the time.
#[derive(Default)]
pub(crate) struct Guarded {
    /// NOW at the end of the group that is being synced.
    sealed: Now,
    /// An offset by which durations on disk were written, or nearly so.
    written_offset_ms: i64,
    /// Whether any was ever given. It stays one, also in the snapshots that follow.
    has_durations: bool,
    /// No commit will be on disk soon, or ever: readers' time goes on without.
    is_free: bool,
}

impl Clocks {
    /// Whether a tick to `now` would change anything.
    pub(crate) fn is_behind(&self, now: Now) -> bool {
        let before = self.now();
        now.elapsed_ms > before.elapsed_ms || now.offset_ms.abs_diff(before.offset_ms) >= JITTER_MS
    }

    /// The store's time.
    #[inline]
    pub(crate) fn now(&self) -> Now {
        self.now.load()
    }

    /// The time by which readers judge what they see.
    #[inline]
    pub(crate) fn readers(&self) -> Now {
        if planted::is(Bug::ReadersAtNow) { self.now.load() } else { self.readers.load() }
    }

    /// Inside SEQ: moves the time. `is_decided`: readers see all commits there are.
    pub(crate) fn tick(&self, guarded: &mut Guarded, now: Now, is_decided: bool) {
        let before = self.now();
        if now.elapsed_ms < before.elapsed_ms {
            return; // read before the newest
        }
        let is_set = now.offset_ms.abs_diff(before.offset_ms) >= JITTER_MS;
        let now = Now { offset_ms: if is_set { now.offset_ms } else { before.offset_ms }, ..now };
        self.now.store(now);
        if is_decided || guarded.is_free {
            self.readers.store(now);
        }
        if now.offset_ms.abs_diff(guarded.written_offset_ms) > OFFSETS_MS_MAX {
            guarded.written_offset_ms = now.offset_ms;
            if guarded.has_durations {
                self.set.fetch_add(1, Ordering::Release); // pairs with the loads in `sets`
            }
        }
    }

    /// Begins anew, before anyone else knows the store.
    pub(crate) fn resume(&self, now: Now) {
        self.now.store(now);
        self.readers.store(now);
    }

    /// Inside SEQ: the disk takes nothing for now, or the journal has failed.
    pub(crate) fn free_readers(&self, guarded: &mut Guarded) {
        guarded.is_free = true;
        self.readers.store(self.now());
    }

    /// Inside SEQ: a group ends.
    pub(crate) fn seal(&self, guarded: &mut Guarded) {
        guarded.sealed = self.now();
    }

    /// Inside SEQ: the newest group is on disk, and VISIBLE was stored. Readers who load this time see its commits.
    pub(crate) fn show(&self, guarded: &mut Guarded, is_decided: bool) {
        guarded.is_free = false;
        self.readers.store(if is_decided { self.now() } else { guarded.sealed });
    }

    /// How often the system clock was set while the disk had durations.
    pub(crate) fn sets(&self) -> u64 {
        if planted::is_at_disk(Bug::DurationsNotCorrected) { 0 } else { self.set.load(Ordering::Acquire) } // pairs with `tick`
    }

    /// Whether the disk has durations of before the system clock was set.
    pub(crate) fn are_outdated(&self) -> bool {
        // Relaxed: only who makes snapshots stores it, and asks.
        self.corrected.load(Ordering::Relaxed) < self.sets()
    }

    /// Whether a sync must not be reported for that.
    pub(crate) fn hold_syncs(&self) -> bool {
        self.excused.load(Ordering::Acquire) < self.sets() // pairs with the stores in `correct` and `excuse`
    }

    /// A snapshot that began after so many sets is on disk.
    pub(crate) fn correct(&self, sets: u64) {
        self.corrected.fetch_max(sets, Ordering::Relaxed); // as in `are_outdated`
        self.excused.fetch_max(sets, Ordering::Release); // pairs with the load in `hold_syncs`
    }

    /// There is no room for such a snapshot: writers are not to wait for it.
    pub(crate) fn excuse(&self) {
        self.excused.fetch_max(self.sets(), Ordering::Release); // pairs with the load in `hold_syncs`
    }
}

impl Guarded {
    /// A duration is about to be written.
    pub(crate) fn note_duration(&mut self) {
        self.has_durations = true;
    }
}
