//! Tests the memory limit. A write that does not fit is rejected without effect, while deletes still work. Under memory
//! pressure the oldest transaction fails with an error instead of seeing keys as missing. Large values are shared
//! rather than copied, and are freed after deletion.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use kvd_engine::{Config, Engine, MemoryPolicy};
use kvd_types::*;

fn key(number: usize) -> Key<'static> {
    Key::new(number.to_string().into_bytes()).unwrap()
}

fn set(number: usize, size: usize) -> Command<'static> {
    Command::Set(Set::new(key(number), vec![number as u8; size]))
}

#[test]
fn a_batch_is_rejected_if_it_fits_only_before_rounding() {
    let engine = Engine::open(Config { memory_bytes_max: 1 << 20, ..Config::default() });
    let mut worker = engine.worker();
    // Each of these values takes a block of 10 KiB.
    let batch = |count| Command::MultiSet { sets: (0..count).map(|at| Set::new(key(at), vec![0; 8_200])).collect() };

    let refused = engine.execute(&mut worker, &batch(120));
    assert!(matches!(refused, Err(Error::NeverFits { .. })), "{refused:?}");

    engine.execute(&mut worker, &batch(100)).unwrap();
    assert!(engine.stats().totals.memory_bytes() <= 1 << 20);
}

#[test]
fn full_store_rejects_writes_accepts_deletes_and_recovers() {
    let engine = Engine::open(Config { memory_bytes_max: 1 << 20, ..Config::default() });
    let mut worker = engine.worker();
    let mut stored = 0;
    let refused = loop {
        match engine.execute(&mut worker, &set(stored, 1_000)) {
            Ok(_) => stored += 1,
            Err(error) => break error,
        }
    };

    assert!(matches!(refused, Error::MemoryFull { max, used, needed } if used + needed > max), "{refused}");
    assert!((800..1_049).contains(&stored), "{stored} values of 1,000 bytes fit 1 MiB");

    let before = engine.stats().totals;
    let sets = vec![Set::new(key(0), "replaced"), Set::new(key(9_999), vec![0; 100_000])];
    assert!(matches!(engine.execute(&mut worker, &Command::MultiSet { sets }), Err(Error::MemoryFull { .. })));
    assert_eq!(engine.stats().totals.value_bytes, before.value_bytes, "all or nothing");
    for number in 0..stored {
        let found =
            engine.get_with(&mut worker, key(number).as_bytes(), |found| found.map(|found| found.value().len()));
        assert_eq!(found, Some(1_000));
    }

    for number in 0..100 {
        engine.execute(&mut worker, &Command::Delete(Delete::new(key(number)))).unwrap();
    }
    for number in 0..50 {
        engine.execute(&mut worker, &set(number, 1_000)).unwrap();
    }
}

#[test]
fn write_that_can_never_fit_is_rejected_without_evicting() {
    const MAX: u64 = 1 << 20;
    for memory_policy in [MemoryPolicy::Reject, MemoryPolicy::Evict] {
        let engine = Engine::open(Config { memory_bytes_max: MAX, memory_policy, ..Config::default() });
        let mut worker = engine.worker();
        for number in 0..900 {
            engine.execute(&mut worker, &set(number, 1_000)).unwrap();
        }
        let keys = engine.stats().totals.keys;

        let most = engine.write_bytes_max();
        assert!((MAX - 4_096..MAX).contains(&most), "{most}");
        let value_len = (most - RECORD_OVERHEAD_BYTES - key(0).len() as u64) as usize;
        let refused = engine.execute(&mut worker, &set(0, value_len + 1)).unwrap_err();
        assert_eq!(refused, Error::NeverFits { needed: most + 1, most });
        assert!(!refused.is_retryable());
        assert_eq!(engine.stats().totals.keys, keys);

        let fits = set(0, value_len);
        if memory_policy == MemoryPolicy::Reject {
            let refused = engine.execute(&mut worker, &fits).unwrap_err();
            assert!(matches!(refused, Error::MemoryFull { .. }) && refused.is_retryable(), "{refused}");
            for number in 0..900 {
                engine.execute(&mut worker, &Command::Delete(Delete::new(key(number)))).unwrap();
            }
        }
        engine.execute(&mut worker, &fits).unwrap();
        engine.execute(&mut worker, &set(0, value_len / 2)).unwrap();

        // A transaction's buffered writes reduce the capacity for its next write.
        let mut update = engine.update().unwrap();
        update.execute(&engine, &mut worker, &set(1, 0)).unwrap();
        let refused = update.execute(&engine, &mut worker, &set(2, value_len)).unwrap_err();
        assert_eq!(refused, Error::NeverFits { needed: most, most: most - 1 });
    }
}

#[test]
fn the_limit_can_change_while_the_store_is_used() {
    let engine = Engine::open(Config::default());
    let mut worker = engine.worker();
    for number in 0..2_000 {
        engine.execute(&mut worker, &set(number, 1_000)).unwrap();
    }

    engine.set_memory_limit(1 << 20);
    let refused = engine.execute(&mut worker, &set(0, 1_001)).unwrap_err();
    assert!(matches!(refused, Error::MemoryFull { max: 1_048_576, .. }), "{refused}");
    assert_eq!(engine.stats().totals.keys, 2_000, "existing keys must be kept");

    engine.set_memory_limit(8 << 20);
    engine.execute(&mut worker, &set(0, 1_001)).unwrap();
    engine.set_memory_limit(u64::MAX);
    assert_eq!(engine.memory_limit(), None);
}

#[test]
fn view_fails_once_its_versions_are_reclaimed() {
    let engine = Engine::open(Config { memory_bytes_max: 4 << 20, ..Config::default() });
    let mut worker = engine.worker();
    for number in 0..1_000 {
        engine.execute(&mut worker, &set(number, 1_000)).unwrap();
    }
    let view = engine.view().unwrap();
    let mut update = engine.update().unwrap();
    assert!(update.get(&engine, &mut worker, &key(7)).unwrap().is_some());

    // Delete the keys, so that a reader that ignored its revoked pin would wrongly see them as missing.
    for round in 0..4 {
        for number in 0..1_000 {
            engine.execute(&mut worker, &Command::Delete(Delete::new(key(number)))).unwrap();
        }
        for number in 0..1_000 {
            engine.execute(&mut worker, &set(number, 900 + round)).unwrap();
        }
    }

    for number in 0..1_000 {
        match view.get(&engine, &mut worker, &key(number)) {
            Ok(entry) => assert_eq!(entry.expect("it was there at the view's revision").value.len(), 1_000),
            Err(error) => assert!(matches!(error, Error::SnapshotTooOld { .. }), "{error}"),
        }
    }

    // Exceed the limit, which forces the versions pinned by the view and the update to be reclaimed.
    for number in 2_000..8_000 {
        if engine.execute(&mut worker, &set(number, 1_000)).is_err() {
            break;
        }
    }
    assert!(matches!(view.get(&engine, &mut worker, &key(0)), Err(Error::SnapshotTooOld { .. })));
    let list = List { prefix: Key::empty(), limit: 10, cursor: None, values: ListValues::Meta };
    assert!(matches!(view.list(&engine, &mut worker, &list), Err(Error::SnapshotTooOld { .. })));

    update.set(Set::new(key(7), "x")).unwrap();
    assert!(matches!(update.commit(&engine, &mut worker), Err(Error::SnapshotTooOld { .. })));
}

#[test]
fn a_dispensable_view_does_not_make_the_store_refuse_a_write() {
    let engine = Engine::open(Config { memory_bytes_max: 4 << 20, ..Config::default() });
    let mut worker = engine.worker();
    let count = (0..).take_while(|number| engine.execute(&mut worker, &set(*number, 1_000)).is_ok()).count();
    for number in count - 50..count {
        engine.execute(&mut worker, &Command::Delete(Delete::new(key(number)))).unwrap();
    }

    // The old versions stay below the share at which any view is revoked.
    let view = engine.view().unwrap();
    for number in 0..100 {
        engine.execute(&mut worker, &Command::Delete(Delete::new(key(number)))).unwrap();
    }
    let large = set(count, 100_000);
    assert!(matches!(engine.execute(&mut worker, &large), Err(Error::MemoryFull { .. })));
    assert!(view.get(&engine, &mut worker, &key(0)).unwrap().is_some());

    view.make_dispensable();
    engine.execute(&mut worker, &large).unwrap();
    assert!(matches!(view.get(&engine, &mut worker, &key(0)), Err(Error::SnapshotTooOld { .. })));
}

#[test]
fn transactions_above_the_limit_are_rejected() {
    let engine = Engine::open(Config { transactions_max: 2, ..Config::default() });
    let first = engine.view().unwrap();
    let _second = engine.update().unwrap();
    assert!(matches!(engine.view().map(drop), Err(Error::TooManyTransactions { max: 2 })));
    drop(first);
    engine.view().unwrap();
}

#[test]
fn large_values_are_shared_and_freed() {
    let engine = Engine::open(Config::default());
    let mut worker = engine.worker();
    let value = Bytes::from(vec![7; 8 << 20]);
    engine.execute(&mut worker, &Command::Set(Set::new(key(1), value.clone()))).unwrap();

    let Ok(Reply::Got { entry: Some(entry), .. }) = engine.execute(&mut worker, &Command::Get { key: key(1) }) else {
        panic!("it was set")
    };
    assert_eq!(entry.value.as_ptr(), value.as_ptr(), "the value must not be copied");

    engine.execute(&mut worker, &Command::Delete(Delete::new(key(1)))).unwrap();
    drop(entry);
    while engine.maintain(&mut worker) {}
    assert!(value.is_unique(), "the store must have released the value");
    assert_eq!(engine.stats().totals.retired_bytes, 0);
}

#[test]
fn writer_frees_overwritten_values_without_a_maintenance_thread() {
    for (size, writes) in [(64, 30_000), (10_000, 1_000), (1 << 20, 20)] {
        let engine = Engine::open(Config::default());
        let mut worker = engine.worker();
        for number in 0..writes {
            engine.execute(&mut worker, &set(number % 3, size)).unwrap();
            let retired = engine.stats().totals.retired_bytes;
            assert!(retired < 256 << 10, "{retired} bytes after {number} values of {size}");
        }
    }
}

thread_local! {
    static TIME: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Opens a store whose reclamation reads [`TIME`].
fn with_test_clock(memory_bytes_max: u64) -> Engine {
    Engine::open(Config { memory_bytes_max, reclamation_clock: Some(|| TIME.get()), ..Config::default() })
}

#[test]
fn writers_free_memory_once_per_millisecond() {
    let engine = with_test_clock(u64::MAX);
    let mut worker = engine.worker();
    let mut overwrite_at = |micros| {
        TIME.set(Duration::from_micros(micros));
        engine.execute(&mut worker, &set(0, 1 << 20)).unwrap();
        engine.stats().totals.retired_bytes >> 20
    };

    assert_eq!([0, 0, 0, 999, 1_000, 1_999, 2_000].map(&mut overwrite_at), [0, 0, 1, 2, 0, 1, 0]);
}

#[test]
fn retired_memory_is_bounded_while_the_clock_stands_still() {
    for (memory_bytes_max, retired_bytes_max) in [(u64::MAX, 17 << 20), (4 << 20, 4 << 20)] {
        let engine = with_test_clock(memory_bytes_max);
        let mut worker = engine.worker();
        let mut peak = 0;
        for _ in 0..600 {
            engine.execute(&mut worker, &set(0, 100_000)).unwrap();
            peak = peak.max(engine.stats().totals.retired_bytes);
        }

        assert!((retired_bytes_max / 2..retired_bytes_max).contains(&peak), "{peak} bytes");
    }
}

#[test]
fn keys_and_values_of_every_length_class_round_trip() {
    let engine = Engine::open(Config::default());
    let mut worker = engine.worker();
    let content_type = ContentType::new(b"text/plain; charset=utf-8").unwrap();
    let lengths = [0, 1, 255, 256, 16_383, 16_384, 65_535, 65_536, 70_000];

    for key_len in lengths.into_iter().filter(|len| *len <= KEY_BYTES_CEILING) {
        for value_len in lengths {
            for (content_type, ttl) in
                [(None, Ttl::None), (Some(content_type.clone()), Ttl::None), (None, Ttl::At(1 << 40))]
            {
                let key = Key::new(vec![b'k'; key_len]).unwrap();
                let value = Bytes::from(vec![b'v'; value_len]);
                let set = Set { content_type: content_type.clone(), ttl, ..Set::new(key.clone(), value.clone()) };
                engine.execute(&mut worker, &Command::Set(set)).unwrap();

                let reply = engine.execute(&mut worker, &Command::Get { key: key.clone() });
                let Ok(Reply::Got { entry: Some(entry), .. }) = reply else { panic!("{key_len} {value_len}") };
                assert_eq!((entry.value, entry.content_type), (value, content_type.clone()));
                assert_eq!(entry.expiry, (ttl != Ttl::None).then_some(Expiry::Wall(1 << 40)));
            }
        }
    }

    let totals = engine.stats().totals;
    assert_eq!(totals.key_bytes, lengths.into_iter().filter(|len| *len <= KEY_BYTES_CEILING).sum::<usize>() as u64);
}

#[test]
#[should_panic(expected = "must use the engine that started it")]
fn transaction_panics_if_used_with_another_engine() {
    let engine = Engine::open(Config::default());
    let other = Engine::open(Config::default());
    let view = engine.view().unwrap();
    let _ = view.get(&other, &mut other.worker(), &key(1));
}

/// Returns a store that is far above its limit. Keys 0 to 39 have 50,000 bytes each.
fn overfull(config: Config) -> (Engine, kvd_engine::Worker) {
    let engine = Engine::open(config);
    let mut worker = engine.worker();
    for number in 0..40 {
        engine.execute(&mut worker, &set(number, 50_000)).unwrap();
    }
    engine.set_memory_limit(1 << 20);
    (engine, worker)
}

#[test]
fn a_full_store_admits_only_commits_that_free_more_than_they_take() {
    let delete = |number| Command::Delete(Delete::new(key(number)));
    let transaction = |commands| {
        Command::Transaction(Transaction {
            checks: vec![],
            commands,
            otherwise: None,
            on_failure: OnFailure::Abort,
            encoder: None,
        })
    };

    for history in [0, 2] {
        let (engine, mut worker) = overfull(Config { history, ..Config::default() });
        let cases = [
            (transaction(vec![set(100, 200), delete(0)]), true),
            (transaction(vec![set(101, 50_001), delete(1)]), false),
            (transaction(vec![set(102, 200), delete(999)]), false),
            (set(2, 49_999), history == 0),
            (set(3, 50_000), false),
            (Command::MultiSet { sets: vec![Set::new(key(4), "v"), Set::new(key(103), "v")] }, history == 0),
        ];
        for (case, (command, is_admitted)) in cases.into_iter().enumerate() {
            match engine.execute(&mut worker, &command) {
                Ok(_) => assert!(is_admitted, "case {case}, history {history}"),
                Err(error) => assert!(!is_admitted && matches!(error, Error::MemoryFull { .. }), "{case}: {error}"),
            }
        }
    }
}

#[test]
fn an_update_of_a_full_store_may_write_less_than_it_has_deleted() {
    let (engine, mut worker) = overfull(Config::default());
    let mut update = engine.update().unwrap();
    let mut is_full = |command| match update.execute(&engine, &mut worker, &command) {
        Err(Error::MemoryFull { .. }) => true,
        other => other.map(|_| false).unwrap(),
    };
    let commands =
        [set(100, 200), Command::Delete(Delete::new(key(0))), set(101, 30_000), set(102, 30_000), set(1, 10)];
    assert_eq!(commands.map(&mut is_full), [true, false, false, true, false]);

    update.commit(&engine, &mut worker).unwrap();
    assert_eq!(engine.stats().totals.value_bytes, 38 * 50_000 + 30_000 + 10);
}

fn without_count_limits() -> Engine {
    let limits = Limits { batch_items_max: usize::MAX, transaction_ops_max: usize::MAX, ..Limits::DEFAULT };
    Engine::open(Config { limits, ..Config::default() })
}

#[test]
fn failed_large_commit_releases_its_index_memory() {
    let engine = without_count_limits();
    let mut worker = engine.worker();
    engine.execute(&mut worker, &set(0, 1)).unwrap();
    let sets = |condition: Condition| Command::MultiSet {
        sets: (0..20_000).map(|number| Set { condition: condition.clone(), ..Set::new(key(number), "v") }).collect(),
    };

    assert!(matches!(engine.execute(&mut worker, &sets(Condition::Absent)), Err(Error::PreconditionFailed { .. })));
    assert!(engine.stats().totals.index_bytes < 4_096, "{:?}", engine.stats().totals);

    assert!(matches!(engine.execute(&mut worker, &sets(Condition::Always)), Ok(Reply::MultiSet { replaced: 1, .. })));
    assert!((0..20_000).all(|number| engine.get_with(&mut worker, key(number).as_bytes(), |found| found.is_some())));
}

#[test]
fn a_large_delete_finishes_while_its_keys_expire_and_others_are_inserted() {
    const KEYS: usize = 20_000;
    let engine = without_count_limits();
    let mut worker = engine.worker();
    let expiring = |number: usize| Set { ttl: Ttl::Ms(1 + number as u64), ..Set::new(key(number), "v") };
    engine.execute(&mut worker, &Command::MultiSet { sets: (0..KEYS).map(expiring).collect() }).unwrap();

    let deletes = (0..KEYS).map(|number| Delete::new(key(number))).collect();
    let delete = Command::MultiDelete { deletes, require_all: false };
    std::thread::scope(|scope| {
        let deleting = scope.spawn(|| engine.execute(&mut engine.worker(), &delete).unwrap());
        // One key expires each millisecond. Comparing the revision of the insert after each tick with the delete's
        // revision shows whether the key expired before the delete.
        let mut revisions = Vec::new();
        while !deleting.is_finished() && revisions.len() < KEYS / 2 {
            engine.tick(revisions.len() as u64 + 1);
            let inserted = engine.execute(&mut worker, &set(KEYS + revisions.len(), 1));
            let Ok(Reply::Set { revision, .. }) = inserted else { panic!("{inserted:?}") };
            revisions.push(revision);
        }

        let Reply::MultiDeleted { revision, deleted, missing } = deleting.join().unwrap() else { panic!("no count") };
        let ticks = revisions.partition_point(|inserted| *inserted < revision);
        assert!((ticks..=ticks + 1).contains(&missing), "{missing} keys were missing after {ticks} ticks");
        assert_eq!(deleted + missing, KEYS);
    });
}
