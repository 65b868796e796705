//! Races writers and readers in a full store that evicts. Every write must succeed, evicted keys must not reappear, and
//! every eviction must be journalled.

use std::collections::BTreeMap;

use kvd_engine::{Batch, Config, Engine, MemoryPolicy};
use kvd_types::{Command, Effect, Set};

use crate::client::{Client, key, spawn};
use crate::run::passes;

const MEMORY_BYTES: u64 = 10_000;

/// A value size at which about seven values fit, in addition to the queued commits.
const VALUE_BYTES: usize = 1_000;

fn open() -> Engine {
    Engine::open(Config {
        memory_bytes_max: MEMORY_BYTES,
        memory_policy: MemoryPolicy::Evict,
        segment_buckets_max: 1,
        journal: true,
        ..Config::default()
    })
}

/// Sets the keys and returns their commits. The queue is drained after each set, because it counts towards the memory
/// limit.
fn write(client: &mut Client, numbers: impl Iterator<Item = u64>) -> Vec<Batch> {
    let mut batches = Vec::new();
    for number in numbers {
        let set = Set::new(key(number), vec![number as u8; VALUE_BYTES]);
        client.execute(&Command::Set(set)).expect("eviction frees enough memory");
        batches.extend(client.engine.seal().1);
    }
    batches
}

fn exists(client: &mut Client, number: u64) -> bool {
    client.engine.get_with(&mut client.worker, key(number).as_bytes(), |found| found.is_some())
}

/// Races two writers that exceed the limit, the background evictor, and a reader of a key that is not written again.
fn writers_at_the_limit() {
    let engine = open();
    let mut client = Client::new(&engine);
    let mut batches = write(&mut client, 0..6);

    let writers = [10, 20].map(|first| spawn(&engine, move |client| write(client, first..first + 3)));
    let background = spawn(&engine, |client| {
        client.engine.maintain(&mut client.worker);
    });
    let reader = spawn(&engine, |client| {
        let seen = [0; 3].map(|number| exists(client, number));
        assert!(seen.is_sorted_by(|before, after| before >= after), "an evicted key reappeared: {seen:?}");
    });

    for writer in writers {
        batches.extend(writer.join().unwrap());
    }
    background.join().unwrap();
    reader.join().unwrap();
    batches.extend(engine.seal().1);
    batches.sort_by_key(|batch| batch.revision);

    let mut replayed = BTreeMap::new();
    for (at, batch) in batches.iter().enumerate() {
        assert_eq!(batch.revision.0, at as u64 + 1, "revisions have no gaps");
        for effect in batch.effects() {
            match effect {
                Effect::Put { key, .. } => {
                    assert!(replayed.insert(key, batch.revision).is_none(), "each key is set once")
                }
                Effect::Delete { key, .. } => assert!(
                    replayed.remove(&key).is_some(),
                    "only an existing key can be \
                     deleted"
                ),
                Effect::Clear(_) => panic!("unexpected clear"),
                Effect::Patch { .. } | Effect::Delta { .. } => unreachable!("these tests write only whole strings"),
            }
        }
    }

    let stats = engine.stats();
    assert_eq!((stats.totals.keys, stats.operations.evicted), (replayed.len() as u64, 12 - replayed.len() as u64));
    assert!(stats.operations.evicted > 0);
    for number in (0..6).chain(10..13).chain(20..23) {
        assert_eq!(exists(&mut client, number), replayed.contains_key(&key(number)), "{number}");
    }
}

#[test]
fn concurrent_writers_succeed_by_evicting() {
    passes(writers_at_the_limit);
}
