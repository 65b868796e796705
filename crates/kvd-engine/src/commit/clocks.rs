//! The store's logical clocks, readable without the sequencer lock (SEQ). Commits check expiry against NOW, and reads
//! check it against the reader time. This module never reads a system clock.
//!
//! **The reader time advances with VISIBLE.** A commit is invisible while it waits for fsync. If it extends a TTL just
//! before the key expires, a reader that used NOW would miss the key and then find it again after the fsync.
//!
//! **A last attempt freezes both times.** The ticks that arrive meanwhile are only delayed, so a key can expire late, but never
//! early, and never comes back.
//!
//! **Files store every expiry as system time**, because no other clock survives a restart. When the system clock is
//! changed, the relative TTLs already on disk become wrong. A snapshot rewrites them, and no fsync is reported until
//! that snapshot exists. Files therefore need no record of clock changes, and older versions of kvd can read them.

use std::sync::atomic::AtomicBool;

use kvd_failpoints::failpoint;
use kvd_types::Now;

use crate::sync::{AtomicU64, Ordering, Padded};

/// The tolerance for changes in the clock offset, in ms. It is needed because the two clocks are not read at the same
/// instant.
const JITTER_MS: u64 = 2;

/// The largest drift from `written_offset_ms` that needs no snapshot, in ms. A relative TTL on disk is wrong by at most
/// twice this value.
const OFFSETS_MS_MAX: u64 = 500;

/// A time stored as two atomics. A read that races with a system clock change may combine an old value of one with a
/// new value of the other.
#[derive(Default)]
struct Time {
    elapsed: AtomicU64,
    /// The offset from monotonic time to system time in milliseconds, as the bits of an `i64`.
    offset: AtomicU64,
}

impl Time {
    #[inline]
    fn load(&self) -> Now {
        // Acquire: both loads pair with the atomic writes in `Time::store`.
        let elapsed_ms = self.elapsed.load(Ordering::Acquire);
        Now { elapsed_ms, offset_ms: self.offset.load(Ordering::Acquire).cast_signed() } // Acquire: pairs with `Time::store`
    }

    fn store(&self, now: Now) {
        // Release: both atomic writes pair with the loads in `Time::load`.
        self.offset.store(now.offset_ms.cast_unsigned(), Ordering::Release);
        self.elapsed.store(now.elapsed_ms, Ordering::Release); // Release: pairs with `Time::load`
    }
}

/// Clock state that is read without the sequencer lock. All fields except `corrected` and `waived` are written under
/// that lock.
#[derive(Default)]
pub(crate) struct Clocks {
    now: Padded<Time>,
    readers: Padded<Time>,
    /// The number of system clock changes that invalidated relative TTLs on disk.
    clock_changes: AtomicU64,
    /// The value of `clock_changes` that the latest snapshot has corrected.
    corrected: AtomicU64,
    /// The value of `clock_changes` up to which syncs need not wait for a snapshot.
    waived: AtomicU64,
    /// Whether a last attempt has frozen the time. It is a standard atomic even in model checker builds, because every decision
    /// that follows from it is made under the sequencer lock.
    is_frozen: AtomicBool,
}

/// Clock state protected by the sequencer lock.
#[derive(Default)]
pub(crate) struct LockedClockState {
    /// The store's time when the latest group was sealed.
    pub(crate) sealed: Now,
    /// While the time is frozen, the time that the store would have otherwise.
    pub(crate) delayed: Option<Now>,
    /// The approximate clock offset with which the relative TTLs on disk were written.
    written_offset_ms: i64,
    /// Whether any key was ever given a relative TTL. Such a TTL stays relative in memory even after a snapshot.
    has_durations: bool,
    /// Whether the journal is stalled or has failed, so that the reader time advances without waiting for commits.
    is_detached: bool,
}

impl Clocks {
    /// Returns whether a tick to `now` would change the time.
    pub(crate) fn is_behind(&self, now: Now) -> bool {
        let before = self.now();
        now.elapsed_ms > before.elapsed_ms || now.offset_ms.abs_diff(before.offset_ms) >= JITTER_MS
    }

    #[inline]
    pub(crate) fn now(&self) -> Now {
        self.now.load()
    }

    /// Returns the time against which reads check expiry.
    #[inline]
    pub(crate) fn readers(&self) -> Now {
        if failpoint!(ReadersAtNow) { self.now.load() } else { self.readers.load() }
    }

    /// Advances the time, under the sequencer lock. `is_all_visible` says whether all commits are visible.
    pub(crate) fn tick(&self, state: &mut LockedClockState, now: Now, is_all_visible: bool) {
        let before = self.now();
        if now.elapsed_ms < state.delayed.unwrap_or(before).elapsed_ms {
            return; // a later clock reading was already applied
        }
        if let Some(delayed) = &mut state.delayed {
            *delayed = now;
            failpoint!(LastAttemptExpiresForReaders, self.readers.store(now));
            return;
        }

        let has_offset_changed = now.offset_ms.abs_diff(before.offset_ms) >= JITTER_MS;
        let now = Now { offset_ms: if has_offset_changed { now.offset_ms } else { before.offset_ms }, ..now };
        self.now.store(now);
        if is_all_visible || state.is_detached {
            self.readers.store(now);
        }

        if now.offset_ms.abs_diff(state.written_offset_ms) > OFFSETS_MS_MAX {
            state.written_offset_ms = now.offset_ms;
            if state.has_durations {
                self.clock_changes.fetch_add(1, Ordering::Release); // Release: pairs with the load in `clock_change_count`
            }
        }
    }

    /// Delays all ticks until [`thaw`](Clocks::thaw). Both require the sequencer lock.
    pub(crate) fn freeze(&self, state: &mut LockedClockState) {
        state.delayed = Some(self.now());
        self.is_frozen.store(true, Ordering::Release); // Release: pairs with the load in `is_frozen`
    }

    pub(crate) fn thaw(&self, state: &mut LockedClockState, is_all_visible: bool) {
        if let Some(now) = state.delayed.take() {
            self.tick(state, now, is_all_visible);
            self.is_frozen.store(false, Ordering::Release); // Release: pairs with the load in `is_frozen`
        }
    }

    #[inline]
    pub(crate) fn is_frozen(&self) -> bool {
        self.is_frozen.load(Ordering::Acquire) // Acquire: pairs with the atomic stores in `freeze` and `thaw`
    }

    /// Resets both clocks. Must be called before the store is shared.
    pub(crate) fn resume(&self, now: Now) {
        self.now.store(now);
        self.readers.store(now);
    }

    /// Lets the reader time advance while the journal is stalled or has failed. Requires the sequencer lock.
    pub(crate) fn detach_reader_time(&self, state: &mut LockedClockState) {
        state.is_detached = true;
        self.readers.store(self.now());
    }

    /// Advances the reader time once a group is durable. Call it under the sequencer lock after storing VISIBLE, so that a
    /// reader that loads this time also sees the group's commits.
    pub(crate) fn advance_reader_time(&self, state: &mut LockedClockState, now: Now) {
        state.is_detached = false;
        self.readers.store(now);
    }

    /// Returns the number of system clock changes that invalidated relative TTLs on disk.
    pub(crate) fn clock_change_count(&self) -> u64 {
        if failpoint!(DurationsNotCorrected) {
            0
        } else {
            self.clock_changes.load(Ordering::Acquire) // Acquire: pairs with the increment in `tick`
        }
    }

    /// Returns whether the disk holds relative TTLs written before the last system clock change.
    pub(crate) fn are_outdated(&self) -> bool {
        // Relaxed: only the snapshot thread reads and writes `corrected`.
        self.corrected.load(Ordering::Relaxed) < self.clock_change_count()
    }

    /// Returns whether fsynced commits must stay unacknowledged until a snapshot has corrected the TTLs on disk.
    pub(crate) fn blocks_syncs(&self) -> bool {
        // Acquire: pairs with the atomic stores in `correct` and `waive_correction`.
        self.waived.load(Ordering::Acquire) < self.clock_change_count()
    }

    /// Records that a snapshot has corrected the TTLs on disk for the first `change_count` system clock changes.
    pub(crate) fn correct(&self, change_count: u64) {
        self.corrected.fetch_max(change_count, Ordering::Relaxed); // Relaxed: only the snapshot thread uses `corrected`
        self.waived.fetch_max(change_count, Ordering::Release); // Release: pairs with the load in `blocks_syncs`
    }

    /// Stops writers from waiting for the snapshot that corrects TTLs after a clock change, for example when the disk
    /// is full.
    pub(crate) fn waive_correction(&self) {
        self.waived.fetch_max(self.clock_change_count(), Ordering::Release); // Release: pairs with the load in `blocks_syncs`
    }
}

impl LockedClockState {
    /// Records that a relative TTL is about to be written.
    pub(crate) fn note_duration(&mut self) {
        self.has_durations = true;
    }
}
