//! The one clock for all waits for free memory. Requests share it, so that a queue of them does not repeat a futile wait.

use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

/// How long large work waits for the process to have free memory. Stalled clients are closed well within this time. A longer
/// shortage has another cause, and must not stop the server permanently.
pub(super) const ROOM_TIMEOUT: Duration = Duration::from_secs(8);

/// The time within which the journal and the collector free the remains of earlier requests.
pub(super) const SETTLE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Smaller changes of the resident memory are disregarded.
const STEP_BYTES: usize = 4 << 20;

/// A period in which the process has had too little free memory.
pub(super) struct Shortage {
    /// When the resident memory was last outside `resident_range`.
    changed_at: Instant,
    noted_at: Instant,
    /// The sizes that the process has had during the shortage.
    resident_range: Range<usize>,
    /// The size of the largest request that has found free memory since the shortage was last noted.
    served_bytes: usize,
}

impl Shortage {
    /// Notes that memory is short at this resident size, for a request of `needed_bytes`. `earlier` continues if it was noted
    /// recently, and only clearly smaller requests have been served since. The process can have memory for the body of each
    /// queued request, and still lack the memory to run any of them.
    pub(super) fn note(earlier: Option<Shortage>, resident: usize, needed_bytes: usize) -> Shortage {
        let now = Instant::now();
        let mut sizes = resident.saturating_sub(STEP_BYTES)..resident + STEP_BYTES;

        if let Some(earlier) = earlier
            && now - earlier.noted_at < SETTLE_TIMEOUT
            && earlier.served_bytes <= needed_bytes / 8 * 7
        {
            if earlier.resident_range.contains(&resident) {
                return Shortage { noted_at: now, served_bytes: 0, ..earlier };
            }
            sizes = sizes.start.min(earlier.resident_range.start)..sizes.end.max(earlier.resident_range.end);
        }
        Shortage { changed_at: now, noted_at: now, resident_range: sizes, served_bytes: 0 }
    }

    pub(super) fn note_served(&mut self, needed_bytes: usize) {
        self.served_bytes = self.served_bytes.max(needed_bytes);
    }

    /// Returns for how long the shortage has become neither better nor worse.
    pub(super) fn age(&self) -> Duration {
        self.changed_at.elapsed()
    }
}
