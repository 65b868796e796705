//! Tests the defence against hash flooding. Colliding keys must trigger a rehash with a keyed hash function and stay
//! readable throughout, and ordinary keys must never trigger it. The adversary is assumed to know the order of the fast
//! hash, and in one test even its secrets.

use std::hash::Hasher;

use kvd_engine::{Config, Engine, Worker};
use kvd_types::*;
use rapidhash::v3::RapidSecrets;
use siphasher::sip::SipHasher13;

const HASH_KEY: [u64; 2] = [7, 11];

/// The number of candidates from which colliding keys are selected.
const CANDIDATES: usize = 1_000_000;

/// The number of ordinary keys per test. `chosen` also checks that a million ordinary keys trigger no rehash.
const UNCHOSEN: usize = 100_000;

fn open(segment_buckets_max: usize) -> (Engine, Worker) {
    let engine = Engine::open(Config { hash_key: HASH_KEY, segment_buckets_max, ..Config::default() });
    let worker = engine.worker();
    (engine, worker)
}

fn candidate(number: usize) -> Key<'static> {
    Key::new(format!("user:{number}").into_bytes()).unwrap()
}

fn set(engine: &Engine, worker: &mut Worker, key: &Key<'static>) {
    engine.execute(worker, &Command::Set(Set::new(key.clone(), key.as_bytes().to_vec()))).unwrap();
}

fn multi_set(engine: &Engine, worker: &mut Worker, keys: &[Key<'static>]) {
    let sets = keys.iter().map(|key| Set::new(key.clone(), key.as_bytes().to_vec())).collect();
    engine.execute(worker, &Command::MultiSet { sets }).unwrap();
}

fn assert_found(engine: &Engine, worker: &mut Worker, keys: &[Key<'static>]) {
    for key in keys {
        let is_found =
            |found: Option<kvd_engine::Found<'_>>| found.is_some_and(|found| found.value() == key.as_bytes());
        assert!(engine.get_with(worker, key.as_bytes(), is_found), "{key:?}");
    }
}

/// Lists up to `count` keys in hash order, page by page.
fn list(engine: &Engine, worker: &mut Worker, count: usize) -> Vec<Key<'static>> {
    let mut keys = Vec::new();
    let mut cursor = None;
    while keys.len() < count {
        let list = List { prefix: Key::empty(), limit: 1_000, cursor, values: ListValues::None };
        let Ok(Reply::Page(page)) = engine.execute(worker, &Command::List(list)) else { panic!("refused") };
        keys.extend(page.items.into_iter().map(|item| item.key));
        cursor = page.cursor;
        if cursor.is_none() {
            break;
        }
    }

    keys.truncate(count);
    keys
}

/// Returns the `count` candidate keys whose hashes have the most leading zeros.
fn chosen(count: usize) -> Vec<Key<'static>> {
    let (engine, mut worker) = open(63);
    let keys: Vec<_> = (0..CANDIDATES).map(candidate).collect();
    for keys in keys.chunks(1_000) {
        multi_set(&engine, &mut worker, keys);
    }
    assert_eq!(engine.stats().rekeyed, 0, "ordinary keys must not trigger a rehash");
    list(&engine, &mut worker, count)
}

/// Asserts that exactly `keys` are readable, counted and listed.
fn assert_contents(engine: &Engine, worker: &mut Worker, keys: &[Key<'static>]) {
    assert_found(engine, worker, keys);
    assert_eq!(engine.stats().totals.keys, keys.len() as u64);

    let mut listed = list(engine, worker, usize::MAX);
    let mut expected = keys.to_vec();
    listed.sort();
    expected.sort();
    assert!(listed == expected, "each key is listed once");
}

#[test]
#[ignore = "slow: make test-full"]
fn keys_with_adjacent_hashes_trigger_a_rehash_and_stay_readable() {
    let keys = chosen(2_000);
    for segment_buckets_max in [1, 8, 63] {
        let (engine, mut worker) = open(segment_buckets_max);
        for (number, key) in keys.iter().enumerate() {
            set(&engine, &mut worker, key);
            if number % 97 == 0 {
                assert_found(&engine, &mut worker, &keys[..=number]);
            }
        }

        assert_eq!(engine.stats().rekeyed, 1, "{segment_buckets_max} buckets a segment");
        assert_contents(&engine, &mut worker, &keys);

        while engine.maintain(&mut worker) {}
        assert_contents(&engine, &mut worker, &keys);
        let totals = engine.stats().totals;
        assert!(totals.index_bytes < 100 * totals.keys, "{} bytes for {} keys", totals.index_bytes, totals.keys);
        assert_eq!(totals.retired_bytes, 0);
    }
}

/// Returns `count` keys with the same 64-bit hash. The fast hash multiplies by the key's first half XOR a secret, which
/// is 0 for these keys.
fn keys_of_one_hash(count: u64) -> Vec<Key<'static>> {
    let mut seed = SipHasher13::new_with_keys(HASH_KEY[0], HASH_KEY[1]);
    seed.write(b"seed of the fast hash");
    let first_half = RapidSecrets::seed(seed.finish()).secrets[1].to_le_bytes();
    (0..count).map(|number| Key::new([first_half, number.to_le_bytes()].concat()).unwrap()).collect()
}

#[test]
fn keys_with_equal_hashes_trigger_a_rehash_and_stay_readable() {
    let keys = keys_of_one_hash(2_000);
    let unchosen: Vec<_> = (0..20_000).map(candidate).collect();
    for batch in [1, 100, 2_000] {
        let (engine, mut worker) = open(63);
        for keys in unchosen.chunks(1_000) {
            multi_set(&engine, &mut worker, keys);
        }
        for keys in keys.chunks(batch) {
            multi_set(&engine, &mut worker, keys);
        }

        assert_eq!(engine.stats().rekeyed, 1, "batches of {batch}");
        assert_found(&engine, &mut worker, &keys);
        assert_contents(&engine, &mut worker, &[&keys[..], &unchosen].concat());
    }
}

#[test]
fn ordinary_keys_do_not_trigger_a_rehash() {
    let (engine, mut worker) = open(63);
    for number in 0..UNCHOSEN {
        set(&engine, &mut worker, &candidate(number));
    }
    assert_eq!(engine.stats().rekeyed, 0);
}

#[test]
fn batches_of_ordinary_keys_do_not_trigger_a_rehash() {
    for segment_buckets_max in [1, 63] {
        let (engine, mut worker) = open(segment_buckets_max);
        let keys: Vec<_> = (0..UNCHOSEN).map(|number| candidate(CANDIDATES + number)).collect();
        for keys in keys.chunks(10_000) {
            multi_set(&engine, &mut worker, keys);
        }
        assert_eq!(engine.stats().rekeyed, 0, "{segment_buckets_max} buckets a segment");
    }
}

/// Deleting keys in listing order leaves the remaining hashes clustered, which must not be mistaken for flooding.
#[test]
fn deletions_in_hash_order_do_not_trigger_a_rehash() {
    for keys in [1_000, 5_000, 50_000] {
        for at_once in [1, 100, 1_000, 5_000] {
            let (engine, mut worker) = open(63);
            let keys: Vec<_> = (0..keys).map(candidate).collect();
            for keys in keys.chunks(1_000) {
                multi_set(&engine, &mut worker, keys);
            }
            let full = engine.stats().totals.index_bytes;

            let listed = list(&engine, &mut worker, usize::MAX);
            for (round, deleted) in listed.chunks(at_once).enumerate() {
                let deletes = deleted.iter().cloned().map(Delete::new).collect();
                engine.execute(&mut worker, &Command::MultiDelete { deletes, require_all: true }).unwrap();
                // Add one key for every twenty deleted, in both the emptied and the full hash ranges.
                for n in round * at_once / 20..(round + 1) * at_once / 20 {
                    set(&engine, &mut worker, &candidate(CANDIDATES + n));
                }
            }

            assert_eq!(engine.stats().rekeyed, 0, "{} keys, {at_once} at once", keys.len());
            let remaining = list(&engine, &mut worker, usize::MAX);
            assert_eq!(engine.stats().totals.keys, remaining.len() as u64);
            assert_found(&engine, &mut worker, &remaining);
            let totals = engine.stats().totals;
            assert!(
                totals.index_bytes < full / 3,
                "{} of {full} bytes for {} keys",
                totals.index_bytes,
                remaining.len()
            );
        }
    }
}
