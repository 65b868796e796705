//! Tests eviction in a full store. Every write that can fit must succeed, evictions must be journalled as commits, size
//! totals must be exact, and memory must stay within the limit. Frequently used keys must survive a scan.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use bytes::Bytes;
use kvd_engine::{Batch, Buffers, Config, Engine, MemoryPolicy, Visibility, Worker};
use kvd_testkit::scaled;
use kvd_types::*;
use proptest::collection::vec;
use proptest::prelude::*;

const MAX: u64 = 1 << 20;

/// The number of bytes by which usage may exceed the memory limit: retired memory that a worker has not yet submitted
/// for reclamation, plus the index growth of one write.
const MARGIN: u64 = (256 << 10) + (64 << 10);

fn full_store(config: Config) -> Engine {
    Engine::open(Config { memory_bytes_max: MAX, memory_policy: MemoryPolicy::Evict, ..config })
}

fn key(number: u64) -> Key<'static> {
    Key::new(format!("key-{number:08}").into_bytes()).unwrap()
}

fn set(engine: &Engine, worker: &mut Worker, number: u64, bytes: usize) -> Result<Reply, Error> {
    engine.execute(worker, &Command::Set(Set::new(key(number), vec![number as u8; bytes])))
}

fn exists(engine: &Engine, worker: &mut Worker, number: u64) -> bool {
    engine.get_with(worker, key(number).as_bytes(), |found| found.is_some())
}

/// The state obtained by replaying the journalled commits.
#[derive(Default)]
struct Replayed {
    entries: BTreeMap<Vec<u8>, (Bytes, Revision)>,
    revision: u64,
    evicted: u64,
}

impl Replayed {
    fn apply(&mut self, batches: &[Batch]) {
        for batch in batches {
            assert_eq!(batch.revision.0, self.revision + 1, "revisions have no gaps");
            self.revision += 1;
            for effect in batch.effects() {
                match effect {
                    Effect::Put { key, value, .. } => {
                        self.entries.insert(key.as_bytes().to_vec(), (value, batch.revision));
                    }
                    Effect::Delete { key, reason } => {
                        let removed = self.entries.remove(key.as_bytes());
                        assert!(removed.is_some(), "{key:?} was deleted ({reason:?}) but does not exist");
                        self.evicted += u64::from(reason == Reason::Evicted);
                    }
                    Effect::Clear(_) => self.entries.clear(),
                    Effect::Patch { .. } | Effect::Delta { .. } => unreachable!("these tests write only whole strings"),
                }
            }
        }
    }

    fn assert_matches(&self, engine: &Engine, worker: &mut Worker) {
        let stats = engine.stats();
        assert_eq!(stats.operations.evicted, self.evicted);
        assert_eq!(stats.revision.0, self.revision);
        assert_eq!(stats.totals.keys, self.entries.len() as u64);
        let key_bytes: usize = self.entries.keys().map(Vec::len).sum();
        let value_bytes: usize = self.entries.values().map(|(value, _)| value.len()).sum();
        assert_eq!((stats.totals.key_bytes, stats.totals.value_bytes), (key_bytes as u64, value_bytes as u64));

        for (key, (value, revision)) in &self.entries {
            let found = engine.get_with(worker, key, |found| {
                found.map(|found| (Bytes::copy_from_slice(found.value()), found.revision()))
            });
            assert_eq!(found.as_ref(), Some(&(value.clone(), *revision)), "{key:?}");
        }
    }
}

#[derive(Clone, Debug)]
enum Step {
    Set(u64, usize),
    MultiSet(Vec<(u64, usize)>),
    Delete(u64),
    Get(u64),
    Maintain,
    Clear,
}

fn step() -> impl Strategy<Value = Step> {
    // Values in the largest size range are large enough for the engine to share their buffers instead of copying them.
    let bytes = || prop_oneof![6 => 0usize..500, 3 => 500usize..10_000, 1 => 16_384usize..60_000];
    let number = || 0u64..400;
    prop_oneof![
        20 => (number(), bytes()).prop_map(|(number, bytes)| Step::Set(number, bytes)),
        4 => vec((number(), bytes()), 1..8).prop_map(Step::MultiSet),
        3 => number().prop_map(Step::Delete),
        10 => number().prop_map(Step::Get),
        1 => Just(Step::Maintain),
        1 => Just(Step::Clear),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(scaled(24)))]

    #[test]
    fn evictions_are_journalled_and_memory_stays_within_the_limit(
        steps in vec(step(), 1..500),
        segment_buckets_max in 1usize..8,
        with_view in any::<bool>(),
        is_rekeyed in any::<bool>(),
    ) {
        let engine = full_store(Config { segment_buckets_max, journal: true, ..Config::default() });
        let mut worker = engine.worker();
        let mut replayed = Replayed::default();

        // Start with a nearly full store.
        for number in 0..400 {
            set(&engine, &mut worker, number, 2_000).unwrap();
        }
        // Commits queued for the journal count towards the limit, and this test has no flusher to drain them.
        replayed.apply(&engine.seal().1);

        // An open view keeps old versions alive until memory pressure revokes it.
        let view = with_view.then(|| engine.view().unwrap());
        if is_rekeyed {
            engine.rekey(&mut worker);
        }

        for step in &steps {
            let mut numbers = Vec::new();
            match step {
                Step::Set(number, bytes) => {
                    set(&engine, &mut worker, *number, *bytes).unwrap();
                    numbers.push(*number);
                }
                Step::MultiSet(items) => {
                    let items: BTreeMap<u64, usize> = items.iter().copied().collect();
                    let sets = items.iter().map(|(number, bytes)| Set::new(key(*number), vec![7; *bytes])).collect();
                    engine.execute(&mut worker, &Command::MultiSet { sets }).unwrap();
                    numbers.extend(items.keys());
                }
                Step::Delete(number) => {
                    engine.execute(&mut worker, &Command::Delete(Delete::new(key(*number)))).unwrap();
                }
                Step::Get(number) => {
                    exists(&engine, &mut worker, *number);
                }
                Step::Maintain => while engine.maintain(&mut worker) {},
                Step::Clear => {
                    engine.execute(&mut worker, &Command::Clear).unwrap();
                }
            }

            for number in numbers {
                prop_assert!(exists(&engine, &mut worker, number), "a key that was just written must exist");
            }
            let used = engine.stats().totals.memory_bytes();
            prop_assert!(used <= MAX + MARGIN, "{} bytes of {}", used, MAX);
            replayed.apply(&engine.seal().1);
        }

        replayed.assert_matches(&engine, &mut worker);
        drop(view);
    }
}

#[test]
fn hot_keys_survive_a_scan() {
    const HOT: u64 = 500;
    let engine = full_store(Config::default());
    let mut worker = engine.worker();
    let mut background = engine.worker();
    for number in 0..HOT {
        set(&engine, &mut worker, number, 500).unwrap();
        // Read the key often enough to distinguish it from keys that are used once.
        for _ in 0..4 {
            exists(&engine, &mut worker, number);
        }
    }

    for scanned in 0..20_000 {
        // Access one new key, as a scan through a cache would, and one hot key.
        assert!(!exists(&engine, &mut worker, HOT + scanned));
        set(&engine, &mut worker, HOT + scanned, 500).unwrap();
        exists(&engine, &mut worker, scanned % HOT);
        if scanned % 1_000 == 0 {
            while engine.maintain(&mut background) {}
        }
    }

    let remaining = (0..HOT).filter(|number| exists(&engine, &mut worker, *number)).count();
    assert!(remaining as u64 > HOT * 98 / 100, "{remaining} of {HOT}");
    assert!(engine.stats().operations.evicted > 18_000);
}

/// Peeking at a key does not count as an access for eviction, but reading it in a transaction does.
#[test]
fn peeked_keys_are_evicted_before_read_keys() {
    const EACH: u64 = 300;
    let engine = full_store(Config::default());
    let mut worker = engine.worker();
    for number in 0..2 * EACH {
        set(&engine, &mut worker, number, 500).unwrap();
    }

    for scanned in 0..20_000 {
        let number = scanned % EACH;
        engine.execute(&mut worker, &Command::Peek { key: key(number) }).unwrap();
        let commands = vec![Command::Get { key: key(EACH + number) }];
        let on_failure = OnFailure::Abort;
        let transaction = Transaction { checks: vec![], commands, otherwise: None, on_failure, encoder: None };
        engine.execute(&mut worker, &Command::Transaction(transaction)).unwrap();
        set(&engine, &mut worker, 2 * EACH + scanned, 500).unwrap();
    }

    let mut remaining =
        |from| (from..from + EACH).filter(|number| exists(&engine, &mut worker, *number)).count() as u64;
    let peeked = remaining(0);
    let read = remaining(EACH);
    assert!(peeked < EACH / 10 && read > EACH * 9 / 10, "{peeked} and {read} of {EACH}");
}

#[test]
fn background_eviction_does_nothing_if_buffers_alone_exceed_the_limit() {
    let buffers = Buffers::default();
    let engine = full_store(Config { buffers: buffers.clone(), ..Config::default() });
    let mut worker = engine.worker();
    for number in 0..2_000 {
        set(&engine, &mut worker, number, 1_000).unwrap();
    }
    while engine.maintain(&mut worker) {}
    let keys = engine.stats().totals.keys;

    buffers.add(MAX);
    while engine.maintain(&mut worker) {}
    assert_eq!(engine.stats().totals.keys, keys);

    // Eviction resumes once it can bring usage below the limit.
    buffers.remove(MAX / 2);
    while engine.maintain(&mut worker) {}
    let remaining = engine.stats().totals.keys;
    assert!((keys / 4..keys * 3 / 4).contains(&remaining), "{remaining} of {keys}");
}

#[test]
fn new_keys_are_not_evicted_first() {
    let engine = full_store(Config::default());
    let mut worker = engine.worker();
    for number in 0..10_000 {
        set(&engine, &mut worker, number, 500).unwrap();
        // Read all keys equally often, so that eviction can prefer the new keys only because they were used more
        // recently.
        for back in [1, 10, 50] {
            exists(&engine, &mut worker, number.saturating_sub(back));
        }
    }

    let remaining = (9_900..10_000).filter(|number| exists(&engine, &mut worker, *number)).count();
    assert!(remaining > 90, "{remaining} of the last 100");
}

#[test]
fn large_value_is_evicted_for_many_small_ones() {
    let engine = full_store(Config::default());
    let mut worker = engine.worker();
    set(&engine, &mut worker, 0, 400 << 10).unwrap();
    for number in 1..5_000 {
        set(&engine, &mut worker, number, 200).unwrap();
    }

    assert!(!exists(&engine, &mut worker, 0));
    assert!(engine.stats().totals.keys > 3_000);
}

#[test]
fn value_that_cannot_fit_is_rejected_without_evicting() {
    let buffers = Buffers::default();
    let engine = full_store(Config { buffers: buffers.clone(), ..Config::default() });
    let mut worker = engine.worker();
    for number in 0..100 {
        set(&engine, &mut worker, number, 500).unwrap();
    }

    let refused = set(&engine, &mut worker, 1_000, 2 << 20);
    assert!(matches!(refused, Err(Error::NeverFits { most, .. }) if most < MAX), "{refused:?}");

    // Buffers outside the store count towards its limit.
    buffers.add(MAX - (200 << 10));
    let refused = set(&engine, &mut worker, 1_000, 300 << 10);
    assert!(matches!(refused, Err(Error::MemoryFull { .. })), "{refused:?}");
    let stats = engine.stats();
    assert_eq!((stats.totals.keys, stats.operations.evicted, stats.operations.rejected), (100, 0, 2));

    set(&engine, &mut worker, 1_000, 150 << 10).unwrap();
    buffers.remove(MAX - (200 << 10));
    assert!(engine.stats().operations.evicted > 0);
}

#[test]
fn background_eviction_keeps_memory_free_for_writers() {
    let engine = full_store(Config::default());
    let mut worker = engine.worker();
    let mut background = engine.worker();

    for number in 0..3_000 {
        set(&engine, &mut worker, number, 500).unwrap();
        let before = engine.stats().operations.evicted;
        while engine.maintain(&mut background) {}
        let slack = MAX - engine.stats().totals.memory_bytes();
        assert!(slack >= MAX / 128, "{slack} bytes are free");

        set(&engine, &mut worker, 10_000 + number, 500).unwrap();
        assert!(engine.stats().operations.evicted <= before + 16, "only a few keys are evicted per write");
    }
}

/// Evicted versions stay in memory until their commit is visible. That delay must not cause further evictions.
#[test]
fn pending_evictions_do_not_trigger_more_evictions() {
    let engine = full_store(Config { visibility: Visibility::WhenDurable, journal: true, ..Config::default() });
    let mut worker = engine.worker();
    let mut evicted = 0;

    for number in 0..4_000 {
        match set(&engine, &mut worker, number, 500) {
            Ok(_) => {}
            Err(Error::MemoryFull { .. }) => {
                // The queued commits have not been flushed yet. With a real journal, the writer would flush them
                // itself.
                let (sealed, _) = engine.seal();
                engine.make_visible(sealed);
                set(&engine, &mut worker, number, 500).unwrap();
            }
            Err(error) => panic!("{error}"),
        }

        let stats = engine.stats();
        assert!(stats.totals.memory_bytes() <= MAX + MARGIN);
        assert!(stats.operations.evicted <= evicted + 300, "{} at once", stats.operations.evicted - evicted);
        evicted = stats.operations.evicted;

        if number % 50 == 0 {
            let (sealed, _) = engine.seal();
            engine.make_visible(sealed);
        }
    }

    assert!(engine.stats().totals.keys > 1_000, "{} keys are left", engine.stats().totals.keys);
}

/// Runs writers, readers and a maintenance thread at the memory limit. No write may be rejected, values must match
/// their keys, memory must stay within the limit, and the journal must match the store.
#[test]
fn concurrent_writes_succeed_at_the_memory_limit() {
    const WRITES: u64 = 1_500;
    let engine = full_store(Config { journal: true, ..Config::default() });
    let running = AtomicBool::new(true);
    let peak_bytes = AtomicU64::new(0);
    let batches = Mutex::new(Vec::new());
    // The writers drain the commit queue themselves, because it counts towards the limit.
    let take_queued = || batches.lock().unwrap().extend(engine.seal().1);

    thread::scope(|scope| {
        let writers = [0, 1].map(|writer| {
            let engine = &engine;
            let peak_bytes = &peak_bytes;
            let take_queued = &take_queued;
            scope.spawn(move || {
                let mut worker = engine.worker();
                for at in 0..WRITES {
                    let number = (at * 7 + writer * 3_001) % 5_000;
                    set(engine, &mut worker, number, 100 + (at % 13) as usize * 100).unwrap();
                    if at % 16 == 0 {
                        take_queued();
                        let used = engine.stats().totals.memory_bytes();
                        peak_bytes.fetch_max(used, Ordering::Relaxed); // Relaxed: this maximum publishes no other data.
                    }
                    if at % 5 == 0 {
                        engine.execute(&mut worker, &Command::Delete(Delete::new(key(number)))).unwrap();
                    }
                }
            })
        });

        for reader in 0..2 {
            let engine = &engine;
            let running = &running;
            scope.spawn(move || {
                let mut worker = engine.worker();
                let mut number = reader;
                // Acquire: pairs with the Release store to `running`.
                while running.load(Ordering::Acquire) {
                    number = (number * 5 + 17) % 5_000;
                    engine.get_with(&mut worker, key(number).as_bytes(), |found| {
                        let value = found.map(|found| found.value()).unwrap_or_default();
                        assert!(value.iter().all(|byte| *byte == number as u8));
                    });
                }
            });
        }

        let background = scope.spawn(|| {
            let mut worker = engine.worker();
            // Acquire: pairs with the Release store to `running`.
            while running.load(Ordering::Acquire) {
                engine.maintain(&mut worker);
            }
        });

        for writer in writers {
            writer.join().unwrap();
        }
        running.store(false, Ordering::Release); // Release: pairs with the Acquire loads of `running`.
        background.join().unwrap();
    });

    take_queued();
    let batches = batches.into_inner().unwrap();
    let peak_bytes = peak_bytes.into_inner();
    assert!(peak_bytes <= MAX + 2 * MARGIN, "{peak_bytes} bytes of {MAX}");

    let mut replayed = Replayed::default();
    replayed.apply(&batches);
    assert!(replayed.evicted > 300, "{}", replayed.evicted);
    replayed.assert_matches(&engine, &mut engine.worker());
}

#[test]
fn the_volatile_policy_finds_the_few_keys_with_an_expiry() {
    const PERSISTENT: u64 = 100_000;
    let engine = Engine::open(Config { memory_policy: MemoryPolicy::Volatile, ..Config::default() });
    let mut worker = engine.worker();
    for number in 0..PERSISTENT {
        set(&engine, &mut worker, number, 1).unwrap();
    }
    while engine.maintain(&mut worker) {}
    engine.set_memory_limit(engine.stats().totals.memory_bytes() + (2 << 20));

    // Only a few of these values fit at a time.
    for number in PERSISTENT..PERSISTENT + 200 {
        let cached = Set { ttl: Ttl::Ms(3_600_000), ..Set::new(key(number), vec![0; 400_000]) };
        engine.execute(&mut worker, &Command::Set(cached)).unwrap();
    }
    assert!(!engine.is_refusing_for_memory());

    let evicted = engine.stats().operations.evicted;
    assert!(matches!(set(&engine, &mut worker, PERSISTENT, 3 << 20), Err(Error::MemoryFull { .. })));
    assert_eq!(engine.stats().operations.evicted, evicted, "a write that cannot fit has evicted keys");

    let refusal = (1..1_000).find_map(|number| set(&engine, &mut worker, number << 20, 10_000).err());
    assert!(matches!(refusal, Some(Error::MemoryFull { .. })), "{refusal:?}");
    assert!(engine.is_refusing_for_memory());
    assert_eq!(engine.stats().operations.evicted, 200);
    assert!((0..PERSISTENT).all(|number| exists(&engine, &mut worker, number)));
}
