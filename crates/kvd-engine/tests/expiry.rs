//! Tests mass expiry. Readers see all the keys disappear at once. The keys are then removed in one short commit per
//! index segment, interleaved with reads and writes. Each removal must be journalled once, and the counters must be
//! exact.

use std::collections::BTreeSet;
use std::thread;

use kvd_engine::{Config, Engine, Visibility, Worker};
use kvd_types::*;

/// The maximum number of keys in an index segment: 63 buckets of 7 slots.
const SEGMENT_KEYS: usize = 63 * 7;

fn key(number: u32) -> Key<'static> {
    Key::new(number.to_le_bytes().to_vec()).unwrap()
}

/// Stores keys that all expire at 1,000 ms.
fn fill(engine: &Engine, worker: &mut Worker, keys: u32, value_bytes: usize) {
    const AT_ONCE: usize = 1_000;
    for first in (0..keys).step_by(AT_ONCE) {
        let set = |number| Set { ttl: Ttl::At(1_000), ..Set::new(key(number), vec![7; value_bytes]) };
        let sets = (first..keys).take(AT_ONCE).map(set).collect();
        engine.execute(worker, &Command::MultiSet { sets }).unwrap();
        engine.seal();
    }
}

#[test]
fn mass_expiry_uses_short_commits_interleaved_with_requests() {
    const KEYS: u32 = 200_000;
    let engine = Engine::open(Config { journal: true, ..Config::default() });
    let mut client = engine.worker();
    let mut sweeper = engine.worker();
    fill(&engine, &mut client, KEYS, 20);
    engine.execute(&mut client, &Command::Set(Set::new(key(KEYS), "stays"))).unwrap();
    engine.seal();
    let full = engine.stats().totals;
    assert_eq!((engine.sweep(&mut sweeper, usize::MAX), engine.stats().totals), (0, full), "nothing was due");

    engine.tick(1_500);
    let exists = |client: &mut Worker, number| engine.get_with(client, key(number).as_bytes(), |found| found.is_some());
    assert!(
        (0..KEYS).step_by(97).all(|number| !exists(&mut client, number)),
        "expired keys must be missing \
         immediately"
    );

    let mut removed = BTreeSet::new();
    let mut rewritten = 0;
    let mut lag_ms = 0;
    while removed.len() + rewritten < KEYS as usize {
        lag_ms = engine.sweep(&mut sweeper, 1).max(lag_ms);
        let (_, batches) = engine.seal();
        assert!(batches.len() <= 1, "at most one commit per segment");
        let effects = batches.first().map(|batch| batch.effects()).unwrap_or_default();
        assert!(effects.len() <= SEGMENT_KEYS, "{} keys in one commit", effects.len());
        for effect in effects {
            let Effect::Delete { key, reason: Reason::Expired } = effect else { panic!("{effect:?}") };
            let number = u32::from_le_bytes(key.as_bytes().try_into().unwrap());
            assert!(removed.insert(number), "{number} was removed twice");
        }

        // Meanwhile a client reads, and sets a key whose removal may still be pending.
        assert!(exists(&mut client, KEYS));
        let to_rewrite = (0..KEYS).rev().step_by(1_009).nth(rewritten).filter(|number| !removed.contains(number));
        if let Some(number) = to_rewrite {
            engine.execute(&mut client, &Command::Set(Set::new(key(number), "new"))).unwrap();
            let (_, batches) = engine.seal();
            assert_eq!(batches[0].effects(), [Effect::Delete { key: key(number), reason: Reason::Expired }]);
            rewritten += 1;
        }
    }

    assert_eq!(lag_ms, 500);
    assert!(rewritten > 10, "{rewritten} keys were set again before they were removed");
    let stats = engine.stats();
    assert_eq!(stats.operations.expired, u64::from(KEYS));
    assert_eq!((stats.totals.keys, stats.totals.key_bytes), (1 + rewritten as u64, 4 * (1 + rewritten as u64)));
    assert_eq!(stats.totals.value_bytes, 5 + 3 * rewritten as u64);
    assert_eq!(engine.sweep(&mut sweeper, usize::MAX), 0, "nothing is left to be removed");

    while engine.maintain(&mut sweeper) {}
    let remaining = engine.stats().totals.memory_bytes();
    assert!(remaining < full.memory_bytes() / 10, "{remaining} bytes are left of {}", full.memory_bytes());
}

/// Removed keys must count towards memory usage until they are freed, even during a sweep. Otherwise writers would
/// treat that memory as available.
#[test]
fn expired_keys_count_towards_memory_until_freed() {
    const VALUE_BYTES: usize = 1_000;
    let engine = Engine::open(Config::default());
    let mut reader = engine.worker();
    let mut sweeper = engine.worker();
    fill(&engine, &mut reader, 40_000, VALUE_BYTES);
    while engine.maintain(&mut reader) {}

    engine.tick(1_500);
    let full = engine.stats().totals.memory_bytes();
    let min_bytes = thread::scope(|scope| {
        // Nothing can be freed while a read is in progress.
        engine.get_with(&mut reader, b"", |_| {
            let sweep = scope.spawn(|| engine.sweep(&mut sweeper, usize::MAX));
            let mut min_bytes = full;
            while !sweep.is_finished() {
                min_bytes = min_bytes.min(engine.stats().totals.memory_bytes());
            }
            min_bytes
        })
    });

    // The margin covers retired memory that a worker has not yet submitted for reclamation, one commit, and the
    // shrinking of the index.
    let margin = (256 << 10) + (SEGMENT_KEYS * (VALUE_BYTES + 100)) as u64 + (2 << 20);
    assert!(min_bytes + margin > full, "{min_bytes} bytes were counted of {full}");
    assert_eq!(engine.stats().totals.keys, 0);
}

#[test]
fn store_reports_its_revision_only_while_nothing_expires() {
    let engine = Engine::open(Config::default());
    let mut worker = engine.worker();
    fill(&engine, &mut worker, 5_000, 1);
    let quiet_until = |ms| engine.revision_without_expiry_by(&mut engine.worker(), Now::at(ms));
    assert_eq!(quiet_until(999), Some(engine.revision()));
    assert_eq!(quiet_until(1_000), None);

    let early = key(0).in_database(Database::new(3).unwrap());
    engine.execute(&mut worker, &Command::Set(Set { ttl: Ttl::Ms(500), ..Set::new(early.clone(), "v") })).unwrap();
    assert_eq!(quiet_until(499), Some(engine.revision()));
    assert_eq!(quiet_until(500), None);

    // The deleted key stays in its segment's bound until a sweep passes its expiry, which commits nothing.
    engine.execute(&mut worker, &Command::Delete(Delete::new(early))).unwrap();
    let deleted = engine.revision();
    engine.tick(600);
    engine.sweep(&mut worker, usize::MAX);
    assert_eq!(quiet_until(999), Some(deleted));
}

#[test]
fn store_with_an_invisible_commit_reports_no_revision_without_expiry() {
    let engine = Engine::open(Config { visibility: Visibility::WhenDurable, ..Config::default() });
    let mut worker = engine.worker();
    engine.execute(&mut worker, &Command::Set(Set::new(key(0), "v"))).unwrap();
    assert_eq!(engine.revision_without_expiry_by(&mut worker, Now::at(0)), None);

    engine.make_visible(engine.seal().0);
    assert_eq!(engine.revision_without_expiry_by(&mut worker, Now::at(0)), Some(Revision(1)));
}
