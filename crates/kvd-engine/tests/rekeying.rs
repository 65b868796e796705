//! Tests incremental rehashing to the keyed hash with real threads. Keys must stay readable and expire on time. Run
//! under AddressSanitizer or valgrind, these tests also detect use after free.

use std::sync::mpsc;
use std::thread;

use kvd_engine::{Config, Engine, Worker};
use kvd_types::*;

fn key(number: usize) -> Key<'static> {
    Key::new(format!("k{number}").into_bytes()).unwrap()
}

fn multi_set(engine: &Engine, worker: &mut Worker, numbers: std::ops::Range<usize>, value: &'static str, ttl: Ttl) {
    let sets = numbers.map(|number| Set { ttl, ..Set::new(key(number), value) }).collect();
    engine.execute(worker, &Command::MultiSet { sets }).unwrap();
}

fn value_is(engine: &Engine, worker: &mut Worker, number: usize, value: &str) -> bool {
    engine
        .get_with(worker, key(number).as_bytes(), |found| found.is_some_and(|found| found.value() == value.as_bytes()))
}

/// The sweep runs after some buckets have moved and their records have been overwritten and freed in the new table.
#[test]
fn sweep_follows_rehashed_keys() {
    const KEYS: usize = 10_000;
    let engine = Engine::open(Config::default());
    let mut worker = engine.worker();
    for first in (0..KEYS).step_by(1_000) {
        multi_set(&engine, &mut worker, first..first + 1_000, "ends", Ttl::At(10));
    }

    engine.rekey(&mut worker);
    assert!(engine.maintain(&mut worker), "one slice must not finish the rehash");
    multi_set(&engine, &mut worker, 0..KEYS, "ends later", Ttl::At(20));

    engine.tick(10);
    engine.sweep(&mut worker, usize::MAX);
    assert_eq!(engine.stats().totals.keys, KEYS as u64, "no key has expired yet");
    while engine.maintain(&mut worker) {}
    assert!((0..KEYS).all(|number| value_is(&engine, &mut worker, number, "ends later")));

    engine.tick(20);
    for _ in 0..2 {
        engine.sweep(&mut worker, usize::MAX);
    }
    assert_eq!(engine.stats().totals.keys, 0, "all keys have expired");
    assert_eq!(engine.stats().operations.expired, KEYS as u64);
}

/// Lists all keys page by page and asserts that there are at least `count_min`, unless the cursor becomes stale.
fn walk(engine: &Engine, worker: &mut Worker, count_min: usize) {
    let mut count = 0;
    let mut cursor = None;
    loop {
        let list = List { prefix: Key::empty(), limit: 1_000, cursor, values: ListValues::None };
        match engine.execute(worker, &Command::List(list)) {
            Ok(Reply::Page(page)) => {
                count += page.items.len();
                cursor = page.cursor;
            }
            Err(Error::StaleCursor) => return,
            other => panic!("unexpected reply to a list: {other:?}"),
        }
        if cursor.is_none() {
            break;
        }
    }
    assert!(count >= count_min, "the scan returned {count} keys, but {count_min} always exist");
}

/// Each commit on this thread rehashes two buckets, and a reader takes one step between commits. A scan then finishes
/// the rehash. The threads synchronise through a channel, so a panic in one stops the others.
#[test]
fn concurrent_readers_find_all_keys_during_a_rehash() {
    const STABLE: usize = 20_000;
    const PASSING: usize = 20;
    const SLICES: usize = 300;
    let engine = Engine::open(Config { segment_buckets_max: 4, ..Config::default() });
    let mut worker = engine.worker();
    for first in (0..STABLE).step_by(1_000) {
        multi_set(&engine, &mut worker, first..first + 1_000, "stays", Ttl::None);
    }

    thread::scope(|scope| {
        let (step, steps) = mpsc::sync_channel(0);
        let engine = &engine;
        scope.spawn(move || {
            let mut worker = engine.worker();
            let mut numbers = (0..STABLE).step_by(7).cycle();
            while step.send(()).is_ok() {
                for number in numbers.by_ref().take(100) {
                    assert!(value_is(engine, &mut worker, number, "stays"), "k{number} is always there");
                }
            }
        });

        // Insert and then delete extra keys, so that the tables grow and shrink during the rehash.
        let mut slice = |at: usize| {
            let is_deleting = at % SLICES >= SLICES / 2;
            let at = at % SLICES % (SLICES / 2);
            let numbers = STABLE + at * PASSING..STABLE + (at + 1) * PASSING;
            if is_deleting {
                let deletes = numbers.map(|number| Delete::new(key(number))).collect();
                engine.execute(&mut worker, &Command::MultiDelete { deletes, require_all: true }).unwrap();
            } else {
                multi_set(engine, &mut worker, numbers, "passes", Ttl::None);
            }
            steps.recv().expect("the reader is still running");
        };

        engine.rekey(&mut engine.worker());
        for at in 0..SLICES {
            slice(at);
        }
        assert!(engine.maintain(&mut engine.worker()), "the rehash must still be in progress");

        let walker = scope.spawn(|| {
            let mut worker = engine.worker();
            for _ in 0..3 {
                walk(engine, &mut worker, STABLE);
            }
        });
        let mut at = 0;
        while !walker.is_finished() || at % SLICES > 0 {
            slice(at);
            at += 1;
        }
    });

    while engine.maintain(&mut worker) {}
    let stats = engine.stats();
    assert_eq!((stats.totals.keys, stats.totals.history_bytes, stats.rekeyed), (STABLE as u64, 0, 1));
}
