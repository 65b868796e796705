//! Long runs over seeds, as long as someone asks for: on several threads, with a word on the progress, and to be gone on with
//! where one was ended. Knows nothing of what is tried.

use std::collections::BTreeSet;
use std::env;
use std::io::{IsTerminal as _, Write as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// How often the progress is told, to a terminal and to a file.
const PERIODS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(60)];

/// Tries one seed after the other, from `KVD_CRASH_SEED` on, until there were as many cases as the variable `wanted` says, or
/// `default`. `KVD_CRASH_THREADS` do so, else one. Returns a sentence with what was done.
///
/// # Errors
/// What was found, with the seed to begin with.
pub fn sweep(
    what: &str,
    wanted: &str,
    default: u64,
    one: impl Fn(u64) -> Result<u64, String> + Sync,
) -> Result<String, String> {
    let (first, wanted_cases, is_long) =
        (number("KVD_CRASH_SEED", 1), number(wanted, default), env::var(wanted).is_ok());
    let state = Mutex::new(State { next: first, running: BTreeSet::new(), told: Instant::now() });
    let (cases, found, begun) = (AtomicU64::new(0), Mutex::new(None), Instant::now());
    let has_ended = AtomicBool::new(false);
    let lock = || state.lock().unwrap_or_else(PoisonError::into_inner);
    let work = || {
        // Relaxed, all: figures, and a sign that needs no order.
        while cases.load(Ordering::Relaxed) < wanted_cases && !has_ended.load(Ordering::Relaxed) {
            let seed = lock().take();
            // The hook has told what and where; here it is known with which seed.
            let ended = catch_unwind(AssertUnwindSafe(|| one(seed)));
            match ended.unwrap_or_else(|_| Err("it panicked, see above".to_owned())) {
                Ok(more) => drop(cases.fetch_add(more, Ordering::Relaxed)), // as above
                Err(error) => {
                    found
                        .lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .get_or_insert(format!("KVD_CRASH_SEED={seed}: {error}"));
                    has_ended.store(true, Ordering::Relaxed); // as above
                }
            }
            let mut state = lock();
            state.running.remove(&seed);
            if is_long {
                state.tell(what, cases.load(Ordering::Relaxed), wanted_cases); // as above
            }
        }
    };
    std::thread::scope(|scope| {
        (1..number("KVD_CRASH_THREADS", 1)).for_each(|_| drop(scope.spawn(work)));
        work();
    });
    if let Some(error) = found.into_inner().unwrap_or_else(PoisonError::into_inner) {
        return Err(error);
    }
    let (next, seconds) = (lock().next, begun.elapsed().as_secs());
    let done = cases.into_inner();
    Ok(format!("{done} {what} of seeds {first} to {}, in {seconds} s: no promise was broken", next - 1))
}

/// Seeds under way.
struct State {
    next: u64,
    running: BTreeSet<u64>,
    told: Instant,
}

impl State {
    fn take(&mut self) -> u64 {
        let seed = self.next;
        self.next += 1;
        self.running.insert(seed);
        seed
    }

    /// On one line of a terminal, and one after the other in a file.
    fn tell(&mut self, what: &str, done: u64, wanted: u64) {
        let (mut out, seed) = (std::io::stderr(), self.running.first().copied().unwrap_or(self.next));
        let (period, begin, end) = if out.is_terminal() { (PERIODS[0], "\r", "") } else { (PERIODS[1], "", "\n") };
        if self.told.elapsed() >= period {
            self.told = Instant::now();
            // Nobody who reads it is no reason to end.
            let _ = write!(out, "{begin}{done} of {wanted} {what}; to go on from here: KVD_CRASH_SEED={seed}{end}");
        }
    }
}

fn number(name: &str, default: u64) -> u64 {
    env::var(name).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} is a number, not {text:?}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_seed_is_tried_once_until_there_are_enough_cases() {
        let seeds = Mutex::new(Vec::new());
        let one = |seed| {
            seeds.lock().unwrap().push(seed);
            Ok(10)
        };
        let told = sweep("cases", "KVD_NOT_SET", 35, one).unwrap();
        assert_eq!(*seeds.lock().unwrap(), [1, 2, 3, 4]);
        assert!(told.starts_with("40 cases of seeds 1 to 4, in"), "{told}");
    }

    #[test]
    fn what_is_found_ends_it_and_names_its_seed() {
        let one = |seed| if seed < 3 { Ok(1) } else { Err("a hole".to_owned()) };
        assert_eq!(sweep("cases", "KVD_NOT_SET", 100, one), Err("KVD_CRASH_SEED=3: a hole".to_owned()));
        let one = |seed| if seed < 3 { Ok(1) } else { panic!("this panic is a part of the test") };
        assert!(sweep("cases", "KVD_NOT_SET", 100, one).unwrap_err().starts_with("KVD_CRASH_SEED=3: "));
    }
}
