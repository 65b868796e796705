//! Tests that the thread that advances the store's time never sleeps past an expiry. A model explores the protocol of
//! `index/expiry_alarm.rs` in every order of its atomic steps, and the other tests call the engine.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Wake, Waker};

use kvd_engine::{Config, Engine};
use kvd_types::*;

const NEVER: u8 = u8::MAX;

/// The model's time is always 0. The thread sleeps until this time at most.
const PERIOD: u8 = 3;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Bug {
    WriterLoadsBeforeItsSegment,
    WriterWakesBeforeLowering,
    AlarmSetAfterTheLock,
    ResetAfterTheScan,
    ScanOverwritesTheBound,
}

#[derive(Clone, Copy, PartialEq)]
enum WriterStep {
    LowerSegment,
    LoadBound,
    LowerBound,
    TakeSleeper,
    Wake,
}

#[derive(Clone, Copy, PartialEq)]
enum ThreadStep {
    Reset,
    Scan(usize),
    Publish,
    ReadBound,
    SetAlarm,
    ReadBoundAndSetAlarm,
    Sleep,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Writer {
    expiry: u8,
    step: usize,
    is_included: bool,
    has_sleeper: bool,
}

/// Each writer has its own segment.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct State {
    writers: [Writer; 2],
    segments: [u8; 2],
    bound: u8,
    alarm: Option<u8>,
    is_woken: bool,
    thread_step: usize,
    found: u8,
    sleeps_until: u8,
}

impl State {
    fn after_writer(mut self, number: usize, step: WriterStep) -> State {
        let writer = &mut self.writers[number];
        writer.step += 1;
        match step {
            WriterStep::LowerSegment => self.segments[number] = writer.expiry,
            WriterStep::LoadBound => writer.is_included = self.bound <= writer.expiry,
            _ if writer.is_included => {}
            WriterStep::LowerBound => self.bound = self.bound.min(writer.expiry),
            WriterStep::TakeSleeper => {
                writer.has_sleeper = self.alarm.take_if(|until| writer.expiry <= *until).is_some()
            }
            WriterStep::Wake => self.is_woken |= writer.has_sleeper,
        }
        self
    }

    fn after_thread(mut self, step: ThreadStep, bug: Option<Bug>) -> State {
        self.thread_step += 1;
        match step {
            ThreadStep::Reset => self.bound = NEVER,
            ThreadStep::Scan(number) => self.found = self.found.min(self.segments[number]),
            ThreadStep::Publish if bug == Some(Bug::ScanOverwritesTheBound) => self.bound = self.found,
            ThreadStep::Publish => self.bound = self.bound.min(self.found),
            ThreadStep::ReadBound => self.sleeps_until = self.bound.min(PERIOD),
            ThreadStep::SetAlarm => self.alarm = Some(self.sleeps_until),
            ThreadStep::ReadBoundAndSetAlarm => {
                self.sleeps_until = self.bound.min(PERIOD);
                self.alarm = Some(self.sleeps_until);
            }
            ThreadStep::Sleep => unreachable!("the caller ends a sleep"),
        }
        self
    }
}

/// Returns whether the thread can sleep past an expiry whose write has finished.
fn can_oversleep(expiries: [u8; 2], bug: Option<Bug>) -> bool {
    use ThreadStep::*;
    use WriterStep::{LoadBound, LowerBound, LowerSegment, TakeSleeper};

    let mut writer_steps = [LowerSegment, LoadBound, LowerBound, TakeSleeper, WriterStep::Wake];
    let mut thread_steps = vec![Reset, Scan(0), Scan(1), Publish, ReadBoundAndSetAlarm, Sleep];
    const AFTER_RENEWAL: usize = 4;
    match bug {
        Some(Bug::WriterLoadsBeforeItsSegment) => writer_steps.swap(0, 1),
        Some(Bug::WriterWakesBeforeLowering) => writer_steps[2..].rotate_left(1),
        Some(Bug::AlarmSetAfterTheLock) => drop(thread_steps.splice(4..5, [ReadBound, SetAlarm])),
        Some(Bug::ResetAfterTheScan) => thread_steps[..3].rotate_left(1),
        Some(Bug::ScanOverwritesTheBound) | None => {}
    }

    // The bound has passed, and the sweep has removed its key.
    let start = State {
        writers: expiries.map(|expiry| Writer { expiry, ..Writer::default() }),
        segments: [NEVER; 2],
        bound: 0,
        alarm: None,
        is_woken: false,
        thread_step: 0,
        found: NEVER,
        sleeps_until: 0,
    };
    let mut seen = HashSet::new();
    let mut unexplored = vec![start];
    while let Some(state) = unexplored.pop() {
        if !seen.insert(state) {
            continue;
        }

        for (number, writer) in state.writers.iter().enumerate() {
            unexplored.extend(writer_steps.get(writer.step).map(|step| state.after_writer(number, *step)));
        }
        if thread_steps[state.thread_step] != Sleep {
            unexplored.push(state.after_thread(thread_steps[state.thread_step], bug));
            continue;
        }

        // The thread can wake at any moment, and then may renew the bound.
        for thread_step in [0, AFTER_RENEWAL] {
            unexplored.push(State { thread_step, found: NEVER, is_woken: false, ..state });
        }

        // A writer can rely on another one that has lowered the bound, and is about to wake the thread.
        let have_finished = state.writers.iter().all(|writer| writer.step == 0 || writer.step == writer_steps.len());
        if have_finished && !state.is_woken && state.segments.iter().any(|expiry| *expiry < state.sleeps_until) {
            return true;
        }
    }
    false
}

fn has_violation(bug: Option<Bug>) -> bool {
    let times = 1..=PERIOD + 1;
    times.clone().any(|first| times.clone().any(|second| can_oversleep([first, second], bug)))
}

#[test]
fn no_order_of_steps_misses_a_wake_up() {
    assert!(!has_violation(None));
}

#[test]
fn the_model_detects_injected_bugs() {
    for bug in [
        Bug::WriterLoadsBeforeItsSegment,
        Bug::WriterWakesBeforeLowering,
        Bug::AlarmSetAfterTheLock,
        Bug::ResetAfterTheScan,
        Bug::ScanOverwritesTheBound,
    ] {
        assert!(has_violation(Some(bug)), "{bug:?}");
    }
}

#[derive(Default)]
struct WakeCount(AtomicUsize);

impl Wake for WakeCount {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed); // Relaxed: the tests have one thread
    }
}

fn set(engine: &Engine, database: u8, name: &str, ttl: Ttl) {
    let key = Key::new(name.as_bytes()).unwrap().in_database(Database::new(database).unwrap());
    engine.execute(&mut engine.worker(), &Command::Set(Set { ttl, ..Set::new(key, "v") })).unwrap();
}

#[test]
fn only_an_expiry_within_the_sleep_wakes_the_thread() {
    let engine = Engine::open(Config::default());
    let count = Arc::new(WakeCount::default());
    let waker = Waker::from(Arc::clone(&count));
    assert_eq!(engine.set_expiry_alarm(&waker, engine.now(), 100), 100);

    for (database, ttl, wakes, sleep_ms) in [
        (0, Ttl::None, 0, 100),
        (0, Ttl::Ms(5_000), 0, 100),
        (0, Ttl::At(101), 0, 100),
        (0, Ttl::Ms(60), 1, 60),
        (0, Ttl::Ms(70), 0, 60),
        (7, Ttl::At(20), 1, 20),
    ] {
        set(&engine, database, &format!("{ttl:?}"), ttl);
        assert_eq!(count.0.swap(0, Ordering::Relaxed), wakes, "{ttl:?}"); // Relaxed: the test has one thread
        assert_eq!(engine.set_expiry_alarm(&waker, engine.now(), 100), sleep_ms, "{ttl:?}");
    }
}

#[test]
fn the_alarm_moves_to_the_next_expiry_after_a_sweep() {
    let engine = Engine::open(Config::default());
    let mut worker = engine.worker();
    let sleep_ms = || engine.set_expiry_alarm(Waker::noop(), engine.now(), 10_000);
    set(&engine, 0, "first", Ttl::Ms(10));
    set(&engine, 3, "second", Ttl::At(500));
    set(&engine, 0, "third", Ttl::Ms(2_000));

    for (now_ms, next_ms) in [(10, 490), (500, 1_500), (2_000, 10_000)] {
        engine.tick(now_ms);
        engine.renew_expiry_alarm(&mut worker);
        assert_eq!(sleep_ms(), 0);

        // The first sweep removes the key, and the second one raises the bound of its segment.
        for _ in 0..2 {
            engine.sweep(&mut worker, usize::MAX);
        }
        engine.renew_expiry_alarm(&mut worker);
        assert_eq!(sleep_ms(), next_ms);
    }
}
