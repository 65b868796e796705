//! Runs a randomised test over consecutive seeds on several threads. Long runs report their progress and can be
//! resumed.

use std::collections::BTreeSet;
use std::env;
use std::io::{IsTerminal as _, Write as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The intervals between progress reports on a terminal and in a file.
const PERIODS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(60)];

/// Calls `run_seed` for consecutive seeds, starting at `KVD_CRASH_SEED`, on `KVD_CRASH_THREADS` threads. Both default
/// to 1. Stops after the number of cases in the environment variable `wanted`, or after `default` cases.
///
/// Returns a summary, or the first failure and its seed.
pub fn sweep(
    what: &str,
    wanted: &str,
    default: u64,
    run_seed: impl Fn(u64) -> Result<u64, String> + Sync,
) -> Result<String, String> {
    let first = number("KVD_CRASH_SEED", 1);
    let wanted_cases = number(wanted, default);
    let is_long = env::var(wanted).is_ok();

    let state = Mutex::new(State { next: first, running: BTreeSet::new(), reported_at: Instant::now() });
    let cases = AtomicU64::new(0);
    let found = Mutex::new(None);
    let started = Instant::now();
    let has_ended = AtomicBool::new(false);
    let lock = || state.lock().unwrap_or_else(PoisonError::into_inner);

    let work = || {
        // Relaxed throughout: the counter and the stop flag guard no other data.
        while cases.load(Ordering::Relaxed) < wanted_cases && !has_ended.load(Ordering::Relaxed) {
            let seed = lock().take();
            // The panic hook has already printed the message. Catch the panic to report its seed.
            let ended = catch_unwind(AssertUnwindSafe(|| run_seed(seed)));
            match ended.unwrap_or_else(|_| Err("it panicked, see above".to_owned())) {
                // Relaxed ordering is sufficient, because the counter guards no other data.
                Ok(more) => drop(cases.fetch_add(more, Ordering::Relaxed)),
                Err(error) => {
                    found
                        .lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .get_or_insert(format!("KVD_CRASH_SEED={seed}: {error}"));
                    // Relaxed ordering is sufficient, because the stop flag guards no other data.
                    has_ended.store(true, Ordering::Relaxed);
                }
            }

            let mut state = lock();
            state.running.remove(&seed);
            if is_long {
                // Relaxed ordering is sufficient, because the count is used only for the progress report.
                state.report_progress(what, cases.load(Ordering::Relaxed), wanted_cases);
            }
        }
    };

    std::thread::scope(|scope| {
        for _ in 1..number("KVD_CRASH_THREADS", 1) {
            scope.spawn(work);
        }
        work();
    });
    if let Some(error) = found.into_inner().unwrap_or_else(PoisonError::into_inner) {
        return Err(error);
    }

    let next = lock().next;
    let seconds = started.elapsed().as_secs();
    let done = cases.into_inner();
    Ok(format!("{done} {what} of seeds {first} to {}, in {seconds} s: no violations", next - 1))
}

/// The next seed, the seeds in progress, and the time of the last progress report.
struct State {
    next: u64,
    running: BTreeSet<u64>,
    reported_at: Instant,
}

impl State {
    fn take(&mut self) -> u64 {
        let seed = self.next;
        self.next += 1;
        self.running.insert(seed);
        seed
    }

    /// Reports progress. A terminal shows one updating line, and a file gets one line per report.
    fn report_progress(&mut self, what: &str, done: u64, wanted: u64) {
        let mut out = std::io::stderr();
        let seed = self.running.first().copied().unwrap_or(self.next);
        let (period, begin, end) = if out.is_terminal() { (PERIODS[0], "\r", "") } else { (PERIODS[1], "", "\n") };
        if self.reported_at.elapsed() >= period {
            self.reported_at = Instant::now();
            // A closed stderr must not stop the run.
            let _ = write!(out, "{begin}{done} of {wanted} {what}; to resume, set KVD_CRASH_SEED={seed}{end}");
        }
    }
}

fn number(name: &str, default: u64) -> u64 {
    env::var(name).map_or(default, |text| {
        text.parse().unwrap_or_else(|_| {
            panic!(
                "expected a number in {name}, \
         found {text:?}"
            )
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_seed_is_tried_once_until_there_are_enough_cases() {
        let seeds = Mutex::new(Vec::new());
        let run_seed = |seed| {
            seeds.lock().unwrap().push(seed);
            Ok(10)
        };

        let summary = sweep("cases", "KVD_NOT_SET", 35, run_seed).unwrap();
        assert_eq!(*seeds.lock().unwrap(), [1, 2, 3, 4]);
        assert!(summary.starts_with("40 cases of seeds 1 to 4, in"), "{summary}");
    }

    #[test]
    fn failure_stops_the_sweep_and_reports_its_seed() {
        let run_seed = |seed| if seed < 3 { Ok(1) } else { Err("a hole".to_owned()) };
        assert_eq!(sweep("cases", "KVD_NOT_SET", 100, run_seed), Err("KVD_CRASH_SEED=3: a hole".to_owned()));

        let run_seed = |seed| if seed < 3 { Ok(1) } else { panic!("this panic is a part of the test") };
        assert!(sweep("cases", "KVD_NOT_SET", 100, run_seed).unwrap_err().starts_with("KVD_CRASH_SEED=3: "));
    }
}
