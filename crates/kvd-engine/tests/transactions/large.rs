//! Tests the working memory and the results of commits with many keys.

use std::cell::Cell;
use std::fmt;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use kvd_engine::{Config, Engine, request_thread};
use kvd_types::*;

const KEYS: usize = 12_000;

fn keys() -> impl Iterator<Item = Key<'static>> {
    (0..KEYS).map(|number| Key::new(format!("key:{number}").into_bytes()).unwrap())
}

/// Returns a store in which every second key expires after a second.
fn filled() -> Engine {
    filled_with(Config::default())
}

fn filled_with(config: Config) -> Engine {
    let limits = Limits { batch_items_max: KEYS, transaction_ops_max: KEYS, ..Limits::default() };
    let engine = Engine::open(Config { limits, ..config });
    let ttls = [Ttl::None, Ttl::Ms(1_000)].into_iter().cycle();
    let sets = keys().zip(ttls).map(|(key, ttl)| Set { ttl, ..Set::new(key, "v") }).collect();
    engine.execute(&mut engine.worker(), &Command::MultiSet { sets }).unwrap();
    engine
}

/// Adds up all reservations.
struct Sum(Rc<Cell<usize>>);

impl scratch::Meter for Sum {
    fn reserve(&self, bytes: usize) -> bool {
        self.0.set(self.0.get() + bytes);
        true
    }

    fn admit_reply(&self, _: usize) -> bool {
        true
    }
}

#[test]
fn a_delete_reserves_little_memory_and_less_for_missing_keys() {
    let engine = filled();
    let command = Command::MultiDelete { deletes: keys().map(Delete::new).collect(), require_all: false };

    for (expected, key_bytes_max) in [(KEYS, 140), (0, 90)] {
        let bytes = Rc::new(Cell::new(0));
        let reply =
            scratch::metered(Box::new(Sum(Rc::clone(&bytes))), || engine.execute(&mut engine.worker(), &command));

        assert!(matches!(reply, Ok(Reply::MultiDeleted { deleted, .. }) if deleted == expected), "{reply:?}");
        assert!(bytes.get() <= KEYS * key_bytes_max, "{}", bytes.get() / KEYS);
    }
}

struct Names(Vec<Key<'static>>);

impl KeyNames for Names {
    fn count(&self) -> usize {
        self.0.len()
    }

    fn name(&self, index: usize) -> &[u8] {
        self.0[index].as_bytes()
    }
}

fn delete_list(keys: impl Iterator<Item = Key<'static>>) -> Command<'static> {
    Command::DeleteList(KeyList::new(Database::ZERO, Arc::new(Names(keys.collect()))).unwrap())
}

#[test]
fn a_large_delete_is_one_commit_of_the_live_keys_in_their_order() {
    for history in [0, 2] {
        let engine = filled_with(Config { history, ..Config::default() });
        let worker = &mut engine.worker();
        engine.tick(2_000);
        let view = engine.view().unwrap();
        let mut watch = engine.watch(None).unwrap();

        // Half of these keys have expired, and each is named twice.
        let named = || keys().take(KEYS / 2);
        let reply = engine.execute(worker, &delete_list(named().chain(named())));

        let revision = Revision(view.revision().0 + 1);
        assert_eq!(reply, Ok(Reply::MultiDeleted { revision, deleted: KEYS / 4, missing: KEYS / 4 * 3 }));
        assert!(named().all(|key| engine.look(worker, &key, false).is_none()));
        assert!(named().step_by(2).all(|key| view.get(&engine, worker, &key).unwrap().is_some()));
        assert_eq!(keys().filter(|key| engine.look(worker, key, false).is_some()).count(), KEYS / 4);

        engine.flush(0).unwrap();
        let polled = watch.poll_commits(&mut Context::from_waker(Waker::noop()), 2);
        let Poll::Ready(Ok(commits)) = polled else { panic!("the watch has no commit") };
        let deletes = named().step_by(2).map(|key| Effect::Delete { key, reason: Reason::Asked });
        assert_eq!(commits.len(), 1);
        assert!(commits[0].effects().into_iter().eq(deletes));
    }
}

#[test]
fn a_large_delete_during_a_rehash_leaves_no_versions() {
    let engine = filled();
    let worker = &mut engine.worker();
    engine.rekey(worker);
    // Each commit moves a few buckets, so the keys are then in both tables.
    for key in keys().take(200) {
        engine.execute(worker, &Command::Set(Set::new(key, "new"))).unwrap();
    }

    let reply = engine.execute(worker, &delete_list(keys()));
    while engine.maintain(worker) {}

    assert!(matches!(reply, Ok(Reply::MultiDeleted { deleted: KEYS, missing: 0, .. })), "{reply:?}");
    let totals = engine.stats().totals;
    assert_eq!((totals.keys, totals.history_bytes), (0, 0));
}

#[test]
fn a_large_delete_frees_its_records_before_it_returns() {
    let engine = filled();
    let before = engine.stats().totals;

    engine.execute(&mut engine.worker(), &delete_list(keys())).unwrap();

    let after = engine.stats().totals;
    assert_eq!((after.keys, after.expiring, after.key_bytes, after.record_bytes, after.history_bytes), (0, 0, 0, 0, 0));
    assert!(after.index_bytes < before.index_bytes / 4, "{after:?}");
}

/// Makes keys expire at each reservation, of which one lies between a delete's lookups and its commit.
struct ExpiringMeter(Engine);

impl scratch::Meter for ExpiringMeter {
    fn reserve(&self, bytes: usize) -> bool {
        // Only the reservation of the locks is larger.
        if (1..KEYS * 80).contains(&bytes) {
            self.0.tick(2_000);
        }
        true
    }

    fn admit_reply(&self, _: usize) -> bool {
        true
    }
}

#[test]
fn a_large_delete_starts_again_if_its_keys_expire_before_the_commit() {
    let engine = filled();
    let meter = Box::new(ExpiringMeter(engine.clone()));

    let reply = scratch::metered(meter, || engine.execute(&mut engine.worker(), &delete_list(keys())));

    assert_eq!(reply, Ok(Reply::MultiDeleted { revision: Revision(2), deleted: KEYS / 2, missing: KEYS / 2 }));
    let totals = engine.stats().totals;
    assert_eq!((totals.keys, totals.history_bytes), (KEYS as u64 / 2, 0));
}

/// Records whether each delete has found its key, and makes keys expire before the commit.
struct ExpiringEncoder {
    engine: Engine,
    found: Mutex<Vec<bool>>,
}

impl fmt::Debug for ExpiringEncoder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ExpiringEncoder")
    }
}

impl ReplyEncoder for ExpiringEncoder {
    fn restart(&self) {
        self.engine.tick(2_000);
        self.found.lock().unwrap().clear();
    }

    fn only_counts(&self) -> bool {
        false
    }

    fn push(&self, result: Result<Reply, Error>, _: Now) -> EncodedSize {
        self.found.lock().unwrap().push(matches!(result, Ok(Reply::Deleted { found: true, .. })));
        EncodedSize::default()
    }

    fn needs_outcomes(&self) -> bool {
        false
    }
}

#[test]
fn encoded_results_omit_the_keys_that_expire_before_the_commit() {
    let engine = filled();
    let encoder = Arc::new(ExpiringEncoder { engine: engine.clone(), found: Mutex::default() });
    let transaction = Transaction {
        checks: Vec::new(),
        commands: keys().map(|key| Command::Delete(Delete::new(key))).collect(),
        otherwise: None,
        on_failure: OnFailure::Continue,
        encoder: Some(Arc::clone(&encoder) as _),
    };

    let reply = engine.execute(&mut engine.worker(), &Command::Transaction(transaction));

    assert!(matches!(reply, Ok(Reply::Transaction { replies, .. }) if replies.is_empty()));
    assert!(*encoder.found.lock().unwrap() == [true, false].repeat(KEYS / 2));
}

/// Calls a function in each attempt of a transaction, while its keys are locked.
struct Interruption<F>(F);

impl<F> fmt::Debug for Interruption<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Interruption")
    }
}

impl<F: Fn() + Send + Sync> ReplyEncoder for Interruption<F> {
    fn restart(&self) {
        self.0();
    }

    fn only_counts(&self) -> bool {
        false
    }

    fn push(&self, _: Result<Reply, Error>, _: Now) -> EncodedSize {
        EncodedSize::default()
    }

    fn needs_outcomes(&self) -> bool {
        false
    }
}

/// Removes the expiry of all keys in one transaction.
fn persist_all(engine: &Engine, interrupt: impl Fn(&Engine) + Send + Sync + 'static) {
    let rule = Rule::Expire { ttl: Ttl::None, only: ExpiryCondition::Always };
    let persist = |key| Command::Modify(Modify { key, rule: rule.clone(), condition: Condition::Always });
    let interrupted = engine.clone();
    let transaction = Transaction {
        checks: Vec::new(),
        commands: keys().map(persist).collect(),
        otherwise: None,
        on_failure: OnFailure::Continue,
        encoder: Some(Arc::new(Interruption(move || interrupt(&interrupted)))),
    };
    engine.execute(&mut engine.worker(), &Command::Transaction(transaction)).unwrap();
}

#[test]
fn a_transaction_commits_although_a_key_expires_in_every_attempt() {
    let engine = filled();
    let sets = keys().zip(1..).map(|(key, ms)| Set { ttl: Ttl::Ms(ms), ..Set::new(key, "v") }).collect();
    engine.execute(&mut engine.worker(), &Command::MultiSet { sets }).unwrap();

    persist_all(&engine, |engine| engine.tick(engine.now().elapsed_ms + 1));

    assert_eq!(engine.now().elapsed_ms, 2);
    engine.tick(KEYS as u64);
    let worker = &mut engine.worker();
    assert_eq!(keys().filter(|key| engine.look(worker, key, false).is_some()).count(), KEYS - 1);
}

#[test]
fn a_request_thread_reads_a_locked_key_and_gives_up_its_writes() {
    let engine = filled();
    persist_all(&engine, |engine| {
        let engine = engine.clone();
        let serving = std::thread::spawn(move || {
            request_thread::mark();
            let worker = &mut engine.worker();
            let sets = Vec::from_iter(keys().take(2).map(|key| Set::new(key, "new")));
            assert_eq!(engine.look(worker, &sets[0].key, false).unwrap().value, "v");

            for command in [Command::Set(sets[0].clone()), Command::MultiSet { sets }] {
                assert_eq!(engine.execute(worker, &command), Err(Error::Deferred(Deferral::Wait)));
            }
        });
        serving.join().unwrap();
    });

    assert_eq!(engine.revision(), Revision(2));
}
