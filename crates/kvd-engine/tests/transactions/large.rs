//! Tests the working memory and the results of commits with many keys.

use std::cell::Cell;
use std::fmt;
use std::rc::Rc;
use std::sync::{Arc, Mutex};

use kvd_engine::{Config, Engine, request_thread};
use kvd_types::*;

const KEYS: usize = 12_000;

fn keys() -> impl Iterator<Item = Key<'static>> {
    (0..KEYS).map(|number| Key::new(format!("key:{number}").into_bytes()).unwrap())
}

/// Returns a store in which every second key expires after a second.
fn filled() -> Engine {
    let limits = Limits { batch_items_max: KEYS, transaction_ops_max: KEYS, ..Limits::default() };
    let engine = Engine::open(Config { limits, ..Config::default() });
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

    for (expected, key_bytes_max) in [(KEYS, 250), (0, 130)] {
        let bytes = Rc::new(Cell::new(0));
        let reply =
            scratch::metered(Box::new(Sum(Rc::clone(&bytes))), || engine.execute(&mut engine.worker(), &command));

        assert!(matches!(reply, Ok(Reply::MultiDeleted { deleted, .. }) if deleted == expected), "{reply:?}");
        assert!(bytes.get() <= KEYS * key_bytes_max, "{}", bytes.get() / KEYS);
    }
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
