//! Tests the results of deltas that a standalone store keeps for watches.

use kvd_engine::{Config, Engine, MemoryPolicy, Totals, Worker};
use kvd_journal::{Options, Policy};
use kvd_testkit::disk::SimDisk;
use kvd_types::*;

use crate::durable::life::{open_with, options};

const LIMIT: u64 = 1 << 20;

fn key(number: u8) -> Key<'static> {
    Key::new(vec![number]).unwrap()
}

struct Store {
    engine: Engine,
    worker: Worker,
}

impl Store {
    fn open(config: Config) -> Store {
        let options = Options { segment_bytes: 1 << 20, ..options(Policy::Off) };
        let (engine, _) = open_with(config, &SimDisk::new(), options, 0, 1).unwrap();
        Store { worker: engine.worker(), engine }
    }

    fn set(&mut self, number: u8, len: usize) {
        self.engine.execute(&mut self.worker, &Command::Set(Set::new(key(number), vec![number; len]))).unwrap();
    }

    /// Renews a key's expiry, and returns whether the store has kept a further result for it.
    fn expire(&mut self, number: u8) -> bool {
        let rule = Rule::Expire { ttl: Ttl::At(1 << 40), only: ExpiryCondition::Always };
        let command = Command::Modify(Modify { key: key(number), rule, condition: Condition::Always });

        let before = self.engine.stats().totals.watch_bytes;
        self.engine.execute(&mut self.worker, &command).unwrap();
        self.engine.stats().totals.watch_bytes > before
    }

    fn settled(&mut self) -> Totals {
        self.engine.flush(0).unwrap();
        while self.engine.maintain(&mut self.worker) {}
        self.engine.stats().totals
    }
}

#[test]
fn results_within_the_retention_outlive_their_key() {
    let mut store = Store::open(Config { watch_bytes: 100_000, ..Config::default() });
    store.set(1, 300);
    for _ in 0..1_000 {
        store.expire(1);
    }
    let newest = store.engine.revision().0;
    store.engine.execute(&mut store.worker, &Command::Clear).unwrap();

    store.engine.age(3_600_000);
    assert!(store.settled().watch_bytes <= 100_000);
    for (revision, len) in [(newest, Some(300)), (newest - 100, Some(300)), (newest - 900, None)] {
        let base = Revision(revision - 1);
        let delta = Effect::Delta { key: key(1), base, edits: Default::default(), expires_at_ms: None };
        assert_eq!(store.engine.whole_string_len(&delta, Revision(revision)), len);
    }

    // A watch skips all dropped results at once.
    let oldest = store.engine.resume_after_missing(Revision(2)).0;
    for (revision, len) in [(oldest - 1, None), (oldest, Some(300))] {
        let base = Revision(revision - 1);
        let delta = Effect::Delta { key: key(1), base, edits: Default::default(), expires_at_ms: None };
        assert_eq!(store.engine.whole_string_len(&delta, Revision(revision)), len);
    }
}

#[test]
fn results_displace_no_keys() {
    for memory_policy in [MemoryPolicy::Reject, MemoryPolicy::Evict] {
        let mut store = Store::open(Config { memory_bytes_max: LIMIT, memory_policy, ..Config::default() });
        for number in 0..235 {
            store.set(number, 4_000);
            store.expire(number);
            assert!(store.settled().memory_bytes() < LIMIT + 8_000);
        }
        assert_eq!(store.settled().keys, 235);
    }
}

#[test]
fn results_displace_no_history() {
    let mut store = Store::open(Config { memory_bytes_max: LIMIT, history: 1, ..Config::default() });
    store.set(1, 300);
    store.engine.execute(&mut store.worker, &Command::Delete(Delete::new(key(1)))).unwrap();

    store.set(2, 20_000);
    for _ in 0..200 {
        store.expire(2);
    }

    let history = store.engine.execute(&mut store.worker, &Command::History { key: key(1) });
    assert!(matches!(&history, Ok(Reply::History { versions, .. }) if versions.len() == 2), "{history:?}");
}

#[test]
fn strings_are_journaled_whole_while_deltas_would_outrun_a_watch() {
    let mut store = Store::open(Config { watch_bytes: 100_000, ..Config::default() });
    let _watch = store.engine.watch(None).unwrap();
    store.set(1, 10_000);

    for _ in 0..2 {
        for count in 0..8 {
            assert_eq!(store.expire(1), count < 5, "write {count}");
        }
        store.engine.age(1_000);
        store.settled();
    }
}

#[test]
fn a_nearly_full_store_journals_whole_strings_for_a_watch() {
    let mut store = Store::open(Config { memory_bytes_max: LIMIT, ..Config::default() });
    for number in 0..235 {
        store.set(number, 4_000);
    }
    store.settled();
    assert!(store.expire(1));

    let _watch = store.engine.watch(None).unwrap();
    assert!(!store.expire(1));
}
