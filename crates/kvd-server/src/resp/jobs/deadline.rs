//! The deadline of one run of a job.
//!
//! A run on a worker thread is limited in CPU time, because it would be pointless to repeat a short run that the system has
//! preempted. Reading that clock is a system call, so the measurement starts only when the run outlasts [`UNMEASURED`].

use std::cell::Cell;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

/// The elapsed time within which most runs end.
const UNMEASURED: Duration = Duration::from_micros(100);

#[derive(Clone)]
pub(crate) struct Deadline {
    /// The run may continue until this time without any further check.
    at: Cell<Instant>,
    cpu_limit: Cell<CpuLimit>,
}

/// The CPU time that a run may still use when it reaches `Deadline::at`.
#[derive(Clone, Copy)]
enum CpuLimit {
    None,
    Unused(Duration),
    /// A reading of the thread's CPU clock.
    Until(Duration),
}

impl Deadline {
    pub(crate) fn at(at: Instant) -> Deadline {
        Deadline { at: Cell::new(at), cpu_limit: Cell::new(CpuLimit::None) }
    }

    /// Returns the deadline of a run that may use `cpu_time` on the current thread.
    pub(crate) fn after_cpu_time(started: Instant, cpu_time: Duration) -> Deadline {
        Deadline { at: Cell::new(started + UNMEASURED), cpu_limit: Cell::new(CpuLimit::Unused(cpu_time)) }
    }

    /// Returns the earliest time at which the deadline can pass.
    pub(crate) fn earliest(&self) -> Instant {
        self.at.get()
    }

    pub(crate) fn has_passed(&self) -> bool {
        Instant::now() >= self.at.get() && self.extend().is_zero()
    }

    /// Postpones a deadline whose earliest time has come by the run's remaining CPU time, and returns that time.
    pub(crate) fn extend(&self) -> Duration {
        let left = match self.cpu_limit.get() {
            CpuLimit::None => return Duration::ZERO,
            CpuLimit::Unused(cpu_time) => {
                self.cpu_limit.set(CpuLimit::Until(thread_cpu_time() + cpu_time));
                cpu_time
            }
            CpuLimit::Until(end) => end.saturating_sub(thread_cpu_time()),
        };
        self.at.set(Instant::now() + left);
        left
    }
}

fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().expect("CPU time is not negative")
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn only_cpu_time_counts_on_a_worker() {
        const CPU_TIME: Duration = Duration::from_millis(50);
        let cpu_start = thread_cpu_time();
        let deadline = Deadline::after_cpu_time(Instant::now(), CPU_TIME);

        // A parked thread uses no CPU time, like a preempted one.
        for _ in 0..3 {
            while let Some(left) = deadline.earliest().checked_duration_since(Instant::now()) {
                thread::park_timeout(left);
            }
            assert!(!deadline.has_passed());
        }

        while !deadline.has_passed() {}
        assert!(thread_cpu_time() - cpu_start >= CPU_TIME);
        assert_eq!(deadline.extend(), Duration::ZERO);
    }

    #[test]
    fn a_fixed_deadline_is_not_extended() {
        assert!(Deadline::at(Instant::now()).has_passed());
    }
}
