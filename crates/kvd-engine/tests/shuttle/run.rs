//! Runs a scenario under many schedules. All schedules must pass, or, with an injected bug, at least one must fail.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use kvd_failpoints::{Fault, inject};
use shuttle::scheduler::{PctScheduler, RandomScheduler, Schedule, Scheduler, Task, TaskId};
use shuttle::{Config, Runner};

/// A fixed scheduler seed, which makes failures reproducible.
const SEED: u64 = 0x6b76_6400;

/// The depth of the PCT scheduler, which bounds the priority changes per execution.
const PCT_DEPTH: usize = 4;

/// The number of schedules per scheduler after which an injected bug counts as undetected.
const CAUGHT_SCHEDULES_MAX: usize = 30_000;

/// The default number of schedules per scenario and scheduler.
const SCHEDULES: usize = 1_000;

/// A scheduler that runs each thread for a burst of steps. Choosing randomly at every step would almost never fit a
/// complete commit between two loads of another thread.
struct Bursts {
    random: RandomScheduler,
    /// The number of schedules so far, which selects the burst length.
    schedules: u32,
}

impl Scheduler for Bursts {
    fn new_execution(&mut self) -> Option<Schedule> {
        self.schedules += 1;
        self.random.new_execution()
    }

    fn next_task(&mut self, runnable: &[&Task], current: Option<TaskId>, is_yielding: bool) -> Option<TaskId> {
        let length = [2, 8, 32, 128][self.schedules as usize % 4];
        let stays = |id: &TaskId| runnable.iter().any(|task| task.id() == *id);
        match current.filter(stays) {
            Some(current) if !is_yielding && !self.random.next_u64().is_multiple_of(length) => Some(current),
            _ => self.random.next_task(runnable, current, is_yielding),
        }
    }

    fn next_u64(&mut self) -> u64 {
        self.random.next_u64()
    }
}

/// Asserts that a scenario passes under many schedules.
pub(crate) fn passes(scenario: fn()) {
    let times = std::env::var("KVD_SCHEDULES").ok();
    let times = times.map_or(1, |times| times.parse().expect("KVD_SCHEDULES must be an integer multiplier"));
    run(scenario, SCHEDULES * times);
}

/// Runs a single-threaded scenario, which has only one schedule.
pub(crate) fn passes_once(scenario: fn()) {
    run(scenario, 1);
}

/// Asserts that a scenario fails under some schedule with `bug` injected.
pub(crate) fn catches(bug: Fault, scenario: fn()) {
    let runs = Arc::new(AtomicUsize::new(0));
    let counted = {
        let runs = Arc::clone(&runs);
        move || {
            runs.fetch_add(1, Ordering::Relaxed); // shuttle runs all tasks on one OS thread
            scenario();
        }
    };

    inject(Some(bug));
    let outcome = catch_unwind(AssertUnwindSafe(|| run(counted, CAUGHT_SCHEDULES_MAX)));
    inject(None);

    let runs = runs.load(Ordering::Relaxed); // shuttle runs all tasks on one OS thread
    assert!(outcome.is_err(), "{bug:?} was not caught in {runs} schedules");
    report(bug, runs);
}

#[expect(clippy::print_stderr, reason = "reports how many schedules it took to detect a bug")]
fn report(bug: Fault, runs: usize) {
    eprintln!("{bug:?} was caught in schedule {runs}");
}

fn run(scenario: impl Fn() + Send + Sync + 'static, schedules: usize) {
    let scenario = Arc::new(scenario);
    let mut config = Config::new();
    // A debug build of the engine needs more than the default stack size.
    config.stack_size = 256 << 10;
    // Shuttle warns that it treats all orderings as SeqCst. The loom tests cover weaker orderings.
    config.silence_warnings = true;

    let bursts = Bursts { random: RandomScheduler::new_from_seed(SEED, schedules), schedules: 0 };
    let by_bursts = Arc::clone(&scenario);
    Runner::new(bursts, config.clone()).run(move || by_bursts());
    Runner::new(PctScheduler::new_from_seed(SEED, PCT_DEPTH, schedules), config).run(move || scenario());
}
