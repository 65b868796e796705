//! The clocks that drive the store: elapsed time, which goes on while the machine sleeps, and the system clock, which somebody
//! may set. Owns how they are read, and how often the store is told; what follows from a time is the engine's.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::Thread;
use std::time::{Duration, SystemTime};

use kvd_engine::Engine;
use kvd_types::Now;
use rustix::time::{ClockId, clock_gettime};

/// Two clocks that are read within this time were read at one moment.
const MOMENT: Duration = Duration::from_micros(500);

/// So many tries to do so. A busy machine may interrupt each.
const TRIES: usize = 5;

/// The store is told the time so often, in ms, where anything goes by it.
pub(super) const STEP_MS: u64 = 4;

/// From so far apart on, in ms, people are told of it.
pub(super) const APART_MS: u64 = 60_000;

/// The clocks since a moment at which both said the same.
pub(super) struct Clock {
    /// What the system clock said then, in ms since 1970.
    begin_ms: u64,
    begun: Duration,
    /// Whether anything goes by the time: from then on the store is told often.
    is_needed: AtomicBool,
    /// The thread that tells it, to be woken at the first need.
    ticker: OnceLock<Thread>,
    /// The members of a cluster have one time, which the store is told with their commits.
    is_shared: bool,
}

impl Clock {
    /// Begins now.
    pub(super) fn start() -> Clock {
        let (begun, begin_ms) = both();
        Clock { begin_ms, begun, is_needed: AtomicBool::new(false), ticker: OnceLock::new(), is_shared: false }
    }

    /// The same for a member of a cluster: it measures, and the store goes by the cluster's time.
    pub(super) fn shared(self) -> Clock {
        Clock { is_shared: true, ..self }
    }

    /// Whether the store goes by another one.
    pub(super) fn is_shared(&self) -> bool {
        self.is_shared
    }

    /// What the system clock said at the begin, in milliseconds since 1970.
    pub(super) fn begin_ms(&self) -> u64 {
        self.begin_ms
    }

    /// Elapsed time, in milliseconds.
    pub(super) fn elapsed_ms(&self) -> u64 {
        self.elapsed_ms_at(boot_time())
    }

    /// Tells the store what time it is.
    pub(super) fn tick(&self, engine: &Engine) {
        if !self.is_shared {
            engine.tick_to(self.now());
        }
    }

    /// The same before a command that goes by the time, and from now on often.
    pub(super) fn tick_for(&self, engine: &Engine) {
        self.tick(engine);
        // AcqRel: pairs with the load in `is_needed`. The thread sees it when it is woken. The load spares a shared store.
        if !self.is_needed()
            && !self.is_needed.swap(true, Ordering::AcqRel)
            && let Some(ticker) = self.ticker.get()
        {
            ticker.unpark();
        }
    }

    /// Whether anything goes by the time.
    pub(super) fn is_needed(&self) -> bool {
        self.is_needed.load(Ordering::Acquire) // pairs with the swap in `tick_for`
    }

    /// This thread tells the store from now on.
    pub(super) fn is_told_here(&self) {
        self.ticker.get_or_init(std::thread::current);
    }

    fn now(&self) -> Now {
        let (boot_time, wall_ms) = both();
        let elapsed_ms = self.elapsed_ms_at(boot_time);
        let offset_ms = i64::try_from(i128::from(wall_ms) - i128::from(elapsed_ms)).unwrap_or(i64::MAX);
        Now { elapsed_ms, offset_ms }
    }

    fn elapsed_ms_at(&self, boot_time: Duration) -> u64 {
        let elapsed = boot_time.saturating_sub(self.begun).as_millis();
        self.begin_ms.saturating_add(u64::try_from(elapsed).unwrap_or(u64::MAX))
    }
}

/// What both clocks say at one moment: the time since the machine was started, and the system clock in ms.
fn both() -> (Duration, u64) {
    let mut best = (Duration::MAX, (Duration::ZERO, 0));
    for _ in 0..TRIES {
        let read = (boot_time(), wall_ms());
        let took = boot_time().saturating_sub(read.0);
        if took < best.0 {
            best = (took, read);
        }
        if took < MOMENT {
            break;
        }
    }
    best.1
}

/// How long that is, as people say it.
pub(super) fn roughly(ms: u64) -> String {
    let units = [(86_400_000, "days"), (3_600_000, "hours"), (60_000, "minutes"), (1_000, "seconds")];
    let whole = units.into_iter().map(|(unit_ms, unit)| (ms / unit_ms, unit)).find(|(count, _)| *count >= 2);
    let (count, unit) = whole.unwrap_or((ms, "ms"));
    format!("{count} {unit}")
}

/// The system clock. One that stands before 1970 counts as just that.
fn wall_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |wall| u64::try_from(wall.as_millis()).unwrap_or(u64::MAX))
}

/// Time since the machine was started, with that while it slept.
fn boot_time() -> Duration {
    // Elsewhere the monotonic clock counts sleep too.
    let clock = if cfg!(target_os = "linux") { ClockId::Boottime } else { ClockId::Monotonic };
    let time = clock_gettime(clock);
    Duration::new(time.tv_sec.try_into().unwrap_or(0), time.tv_nsec.try_into().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_told_in_its_largest_unit() {
        let told = [900, 59_999, 119_999, 7_200_000, 172_799_999, 364 * 86_400_000].map(roughly);
        assert_eq!(told, ["900 ms", "59 seconds", "119 seconds", "2 hours", "47 hours", "364 days"]);
    }

    #[test]
    fn both_clocks_go_on_together() {
        let clock = Clock::start();
        let first = clock.now();
        assert!(first.offset_ms.abs() <= 2, "{first:?}");
        assert!(first.elapsed_ms.abs_diff(wall_ms()) < 1_000, "{first:?}");
        assert!(clock.elapsed_ms() >= first.elapsed_ms);
    }
}
