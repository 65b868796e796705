//! Tests clearing a large store. A clear is a single commit regardless of size. Older readers still see the cleared
//! data, whose memory is accounted for and later freed in slices. If that memory is needed, those readers get an error.

use bytes::Bytes;
use kvd_engine::{Config, Engine, Visibility, Worker};
use kvd_types::*;

fn key(number: usize) -> Key<'static> {
    Key::new(format!("k{number}").into_bytes()).unwrap()
}

fn fill(engine: &Engine, worker: &mut Worker, keys: usize, value: &Bytes) {
    for first in (0..keys).step_by(1_000) {
        let sets = (first..keys.min(first + 1_000)).map(|number| Set::new(key(number), value.clone())).collect();
        engine.execute(worker, &Command::MultiSet { sets }).unwrap();
    }
}

fn clear(engine: &Engine, worker: &mut Worker) -> u64 {
    match engine.execute(worker, &Command::Clear) {
        Ok(Reply::Cleared { deleted, .. }) => deleted,
        other => panic!("the clear failed: {other:?}"),
    }
}

fn is_found(engine: &Engine, worker: &mut Worker, number: usize) -> bool {
    engine.get_with(worker, key(number).as_bytes(), |found| found.is_some())
}

#[test]
#[ignore = "slow: make test-full"]
fn clear_removes_all_keys_at_once_and_frees_memory_in_slices() {
    let key_count: usize = 1_000_000;
    let engine = Engine::open(Config::default());
    let mut worker = engine.worker();
    fill(&engine, &mut worker, key_count, &Bytes::from(vec![b'v'; 300]));
    while engine.maintain(&mut worker) {}
    let full = engine.stats().totals;
    let view = engine.view().unwrap();

    assert_eq!(clear(&engine, &mut worker), key_count as u64);
    let totals = engine.stats().totals;
    assert_eq!((totals.keys, totals.key_bytes, totals.value_bytes, totals.record_bytes), (0, 0, 0, 0));
    assert_eq!(totals.history_bytes, full.memory_bytes(), "all of it is kept for the view");
    assert!(totals.index_bytes < 1_000, "a new index of {} bytes", totals.index_bytes);
    assert!((0..key_count).step_by(10_007).all(|number| !is_found(&engine, &mut worker, number)));

    for number in (0..key_count).step_by(10_007) {
        let entry = view.get(&engine, &mut worker, &key(number)).unwrap();
        assert_eq!(entry.expect("the view began before the clear").value.len(), 300);
    }

    fill(&engine, &mut worker, 100, &Bytes::from_static(b"new"));
    while engine.maintain(&mut worker) {}
    let list = List { prefix: Key::empty(), limit: 1_000, cursor: None, values: ListValues::None };
    let page = view.list(&engine, &mut worker, &list).unwrap();
    assert!(page.items.len() == 1_000 && page.cursor.is_some(), "the view must list the keys from before the clear");
    assert_eq!(engine.stats().totals.history_bytes, full.memory_bytes());

    drop(view);
    // Each maintenance step frees only part of the memory, because freeing a gigabyte at once would stall the thread.
    let mut retired_bytes = Vec::new();
    while engine.maintain(&mut worker) {
        let totals = engine.stats().totals;
        assert_eq!(totals.history_bytes, 0, "no reader needs the cleared data");
        retired_bytes.push(totals.retired_bytes);
    }
    assert!(
        retired_bytes.len() > 2 && retired_bytes.is_sorted_by(|before, after| before >= after),
        "{retired_bytes:?} bytes after each slice"
    );
    assert!(
        retired_bytes[0] > full.memory_bytes() / 4,
        "{} of {} bytes after one slice",
        retired_bytes[0],
        full.memory_bytes()
    );
    let totals = engine.stats().totals;
    assert_eq!((totals.keys, totals.value_bytes, totals.retired_bytes, totals.history_bytes), (100, 300, 0, 0));
}

#[test]
fn cleared_data_is_reclaimed_under_memory_pressure_and_readers_fail() {
    const KEYS: usize = 5_000;
    let engine = Engine::open(Config { memory_bytes_max: 8 << 20, ..Config::default() });
    let mut worker = engine.worker();
    let value = Bytes::from(vec![b'v'; 1_000]);
    fill(&engine, &mut worker, KEYS, &value);

    let view = engine.view().unwrap();
    let mut update = engine.update().unwrap();
    assert!(update.get(&engine, &mut worker, &key(1)).unwrap().is_some());
    assert_eq!(clear(&engine, &mut worker), KEYS as u64);
    assert!(view.get(&engine, &mut worker, &key(1)).unwrap().is_some());

    // The cleared and the new keys do not fit in memory together, so refilling forces the cleared keys to be freed.
    fill(&engine, &mut worker, KEYS, &value);
    let too_old = |error: Error| assert!(matches!(error, Error::SnapshotTooOld { .. }), "{error}");
    too_old(view.get(&engine, &mut worker, &key(1)).unwrap_err());
    too_old(update.get(&engine, &mut worker, &key(1)).unwrap_err());
    let list = List { prefix: Key::empty(), limit: 10, cursor: None, values: ListValues::None };
    too_old(view.list(&engine, &mut worker, &list).unwrap_err());

    while engine.maintain(&mut worker) {}
    let totals = engine.stats().totals;
    assert_eq!((totals.keys, totals.history_bytes, totals.retired_bytes), (KEYS as u64, 0, 0));
    assert!((0..KEYS).all(|number| is_found(&engine, &mut worker, number)));
}

#[test]
fn each_view_keeps_its_state_across_successive_clears() {
    let engine = Engine::open(Config::default());
    let mut worker = engine.worker();
    let mut views = Vec::new();
    for round in 1..=4 {
        fill(&engine, &mut worker, 100 * round, &Bytes::from(round.to_string()));
        views.push((round, engine.view().unwrap()));
        assert_eq!(clear(&engine, &mut worker), 100 * round as u64);
        while engine.maintain(&mut worker) {}
    }

    let held = engine.stats().totals.history_bytes;
    // Drop the oldest view last, so that views in the middle of the chain are released first.
    views.rotate_left(1);
    let mut last = held;
    while !views.is_empty() {
        for (round, view) in &views {
            for (number, exists) in [(0, true), (100 * round - 1, true), (100 * round, false)] {
                let entry = view.get(&engine, &mut worker, &key(number)).unwrap();
                assert_eq!(entry.map(|entry| entry.value), exists.then(|| Bytes::from(round.to_string())));
            }
        }

        views.remove(0);
        while engine.maintain(&mut worker) {}
        let held = engine.stats().totals.history_bytes;
        assert!(held <= last, "{held} bytes kept, {last} before");
        last = held;
    }

    assert_eq!(last, 0);
    assert_eq!(engine.stats().totals.retired_bytes, 0);
}

/// Thousands of cleared states that are pinned by a reader or waiting for fsync form a chain. The chain must not be
/// traversed recursively, and only states that a reader needs may be retained.
#[test]
fn many_successive_clears_are_freed() {
    const CLEARS: usize = 30_000;
    for visibility in [Visibility::Immediate, Visibility::WhenDurable] {
        let engine = Engine::open(Config { visibility, ..Config::default() });
        let mut worker = engine.worker();
        let view = engine.view().unwrap();
        for _ in 0..CLEARS {
            engine.execute(&mut worker, &Command::Set(Set::new(key(1), "v"))).unwrap();
            clear(&engine, &mut worker);
        }

        engine.stats();
        let (sealed, _) = engine.seal();
        engine.make_visible(sealed);
        drop(view);
        while engine.maintain(&mut worker) {}

        let totals = engine.stats().totals;
        assert_eq!((totals.keys, totals.history_bytes, totals.retired_bytes), (0, 0, 0));
    }
}
