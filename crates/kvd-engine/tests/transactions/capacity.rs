//! Tests memory reservation for results whose size is known only under the locks. A result that is larger than
//! estimated must reserve its memory before it takes effect, or be rejected. The buffers of open transactions count
//! towards the limit.

use bytes::Bytes;
use kvd_engine::{Config, Engine, Worker};
use kvd_types::*;

fn key(name: &str) -> Key<'static> {
    Key::new(name.as_bytes().to_vec()).unwrap()
}

fn append(name: &str, len: usize) -> Command<'static> {
    let rule = Rule::Append { bytes: Bytes::from(vec![b'x'; len]) };
    Command::Modify(Modify { key: key(name), rule, condition: Condition::Always })
}

fn transaction(commands: Vec<Command<'static>>) -> Command<'static> {
    let on_failure = OnFailure::Abort;
    Command::Transaction(Transaction { checks: vec![], commands, otherwise: None, on_failure, encoder: None })
}

fn copy(to: &str) -> Command<'static> {
    copy_of("k", to)
}

fn copy_of(from: &str, to: &str) -> Command<'static> {
    Command::Transfer(Transfer { from: key(from), to: key(to), replace: true, keep: true })
}

/// Returns a transaction that takes its else branch, which the initial reservation does not cover.
fn otherwise(commands: Vec<Command<'static>>) -> Command<'static> {
    let checks = vec![Check { key: key("k"), condition: Condition::Absent }];
    Command::Transaction(Transaction {
        checks,
        commands: vec![],
        otherwise: Some(commands),
        on_failure: OnFailure::Abort,
        encoder: None,
    })
}

/// Returns a transaction that enlarges a value and then copies it.
fn grown() -> Command<'static> {
    transaction(vec![Command::Set(Set::new(key("l"), "")), append("l", 30 << 10), copy_of("l", "m")])
}

/// Returns a store with 60 KiB under `k` and less than 60 KiB free.
fn nearly_full() -> (Engine, Worker) {
    let engine = Engine::open(Config { memory_bytes_max: 120 << 10, ..Config::default() });
    // A string with a content type has no pages, so an append needs memory for a copy of the whole string.
    let content_type = Some(ContentType::new(b"text/plain").unwrap());
    let set = Set { content_type, ..Set::new(key("k"), vec![b'x'; 60 << 10]) };
    let mut worker = engine.worker();
    engine.execute(&mut worker, &Command::Set(set)).unwrap();
    (engine, worker)
}

#[test]
fn result_that_does_not_fit_is_rejected() {
    let (engine, mut worker) = nearly_full();
    let before = engine.stats();
    let too_much = [
        append("k", 4 << 10),
        transaction(vec![append("k", 4 << 10)]),
        otherwise(vec![append("k", 4 << 10)]),
        copy("to"),
        transaction(vec![copy("to")]),
        grown(),
    ];

    for (nth, command) in too_much.iter().enumerate() {
        let refused = engine.execute(&mut worker, command);
        assert!(matches!(refused, Err(Error::MemoryFull { .. })), "{nth}: {refused:?}");
    }

    let after = engine.stats();
    assert_eq!((after.totals.keys, after.totals.value_bytes, after.revision), (1, 60 << 10, before.revision));
    // The `rejected` counter counts only the keys in a transaction's main branch: zero for the third command, and three
    // for the last command.
    assert_eq!(after.operations.rejected - before.operations.rejected, 1 + 1 + 1 + 1 + 3);

    // Smaller writes and deletes still succeed.
    engine.execute(&mut worker, &transaction(vec![append("l", 1)])).unwrap();
    engine.execute(&mut worker, &transaction(vec![Command::Delete(Delete::new(key("k")))])).unwrap();
    while engine.maintain(&mut worker) {}
    engine.execute(&mut worker, &append("l", 60 << 10)).unwrap();
}

#[test]
fn update_buffers_are_counted_and_released() {
    let (engine, mut worker) = nearly_full();
    let bytes = || engine.stats().totals.transactions_bytes;
    let mut update = engine.update().unwrap();
    let set = |name: &str, len| Command::Set(Set::new(key(name), vec![b'x'; len]));

    update.execute(&engine, &mut worker, &set("l", 30 << 10)).unwrap();
    assert_eq!(bytes(), 1 + (30 << 10));

    let refused = update.execute(&engine, &mut worker, &set("m", 60 << 10));
    assert!(matches!(refused, Err(Error::MemoryFull { .. })), "{refused:?}");
    assert_eq!(bytes(), 1 + (30 << 10));

    // The transaction's buffer also limits other clients' writes.
    let refused = engine.execute(&mut worker, &set("other", 40 << 10));
    assert!(matches!(refused, Err(Error::MemoryFull { .. })), "{refused:?}");

    drop(update);
    assert_eq!(bytes(), 0);
    engine.execute(&mut worker, &set("other", 40 << 10)).unwrap();
}

/// A command that fails midway must undo its own writes, and no others.
#[test]
fn command_that_exceeds_a_limit_leaves_the_update_unchanged() {
    let limits = Limits { batch_bytes_max: 100, ..Limits::DEFAULT };
    let engine = Engine::open(Config { limits, ..Config::default() });
    let mut worker = engine.worker();
    let mut update = engine.update().unwrap();
    let set = |name: &str, len| Set::new(key(name), vec![b'x'; len]);
    update.execute(&engine, &mut worker, &Command::Set(set("a", 20))).unwrap();

    let sets = vec![set("a", 1), set("b", 30), set("c", 90)];
    let refused = update.execute(&engine, &mut worker, &Command::MultiSet { sets });
    assert!(matches!(refused, Err(Error::LimitExceeded(_))), "{refused:?}");

    let mut len = |name: &str| {
        let entry = update.get(&engine, &mut worker, &key(name)).unwrap();
        entry.map(|entry| entry.value.len())
    };
    assert_eq!([len("a"), len("b"), len("c")], [Some(20), None, None]);

    update.commit(&engine, &mut worker).unwrap();
    let stats = engine.stats();
    assert_eq!((stats.totals.keys, stats.totals.value_bytes), (1, 20));
    assert_eq!((stats.operations.sets, stats.operations.rejected), (1, 3));
}
