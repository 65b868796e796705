//! Tests the working memory and the results of commits with many keys.

use std::cell::Cell;
use std::fmt;
use std::rc::Rc;
use std::sync::{Arc, Mutex};

use kvd_engine::{Config, Engine};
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
