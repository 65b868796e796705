//! Tests the results of deltas that a standalone store keeps for watches.

use std::task::{Context, Poll, Waker};

use kvd_engine::{Config, Engine, MemoryPolicy, Totals, Worker};
use kvd_journal::{Options, Policy};
use kvd_testkit::disk::SimDisk;
use kvd_types::*;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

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

    /// Applies a rule, and returns the new value.
    fn modify(&mut self, number: u8, rule: Rule) -> bytes::Bytes {
        let command = Command::Modify(Modify { key: key(number), rule, condition: Condition::Always });
        match self.engine.execute(&mut self.worker, &command) {
            Ok(Reply::Modified { entry: Some(entry), changed: true, .. }) => entry.value,
            other => panic!("{other:?}"),
        }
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
fn a_watch_that_starts_in_the_past_gets_each_value_that_several_threads_wrote() {
    let mut random = SmallRng::seed_from_u64(1);
    let mut store = Store::open(Config::default());
    for number in 0..3 {
        store.set(number, 4_000);
    }
    let first = Revision(store.engine.revision().0 + 1);

    let mut expected = Vec::new();
    for turn in 0..60 {
        let write = || {
            for count in 0..10 {
                let bytes = format!("<{turn}.{count}>").into();
                let rule = match random.random_range(0..8) {
                    0 => Rule::Expire { ttl: Ttl::At(1 << 40), only: ExpiryCondition::Always },
                    1 => Rule::Append { bytes },
                    _ => Rule::SetRange { offset: random.random_range(0..4_500), bytes },
                };
                expected.push(store.modify(random.random_range(0..3), rule));
            }
        };
        std::thread::scope(|scope| scope.spawn(write).join().unwrap());
    }
    store.engine.execute(&mut store.worker, &Command::Clear).unwrap();
    store.settled();

    let mut watch = store.engine.watch(Some(first)).unwrap();
    let mut values = Vec::new();
    while values.len() < expected.len() {
        let count = expected.len() - values.len();
        let Poll::Ready(commits) = watch.poll_commits(&mut Context::from_waker(Waker::noop()), count) else {
            assert!(store.engine.load_for_watches(Waker::noop()).unwrap());
            continue;
        };
        for commit in commits.unwrap() {
            let whole = watch.whole_string(&commit.effects()[0], commit.revision());
            let Some(Effect::Put { value, .. }) = whole else { panic!("{:?}", commit.revision()) };
            values.push(value);
            watch.advance_past(commit.revision());
        }
    }
    assert!(values == expected);
}

#[test]
fn edited_results_take_little_memory() {
    let mut store = Store::open(Config::default());
    store.set(1, 10_000);
    for offset in 0..1_000 {
        store.modify(1, Rule::SetRange { offset, bytes: "x".into() });
    }

    let watch_bytes = store.settled().watch_bytes;
    assert!(watch_bytes < 1_000_000, "{watch_bytes}");
}

#[test]
fn results_of_all_keys_share_the_retention() {
    let mut store = Store::open(Config { watch_bytes: 100_000, ..Config::default() });
    for number in 0..=255 {
        store.set(number, 4_000);
    }
    for count in 0..2_000 {
        store.modify((count % 256) as u8, Rule::Append { bytes: "x".into() });
    }
    store.engine.age(3_600_000);

    let watch_bytes = store.settled().watch_bytes;
    assert!((90_000..=100_000).contains(&watch_bytes), "{watch_bytes}");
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
