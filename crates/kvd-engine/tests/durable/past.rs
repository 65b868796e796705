//! Tests that key history survives a restart: from the journal alone, from a snapshot taken under load, with several
//! loader threads, after a crash, and with changed history settings.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kvd_engine::{Config, Engine, Worker};
use kvd_journal::{Disk, Options, Policy, RealDisk};
use kvd_testkit::disk::SimDisk;
use kvd_types::*;

use crate::durable::life::{KEYS, key, open_with, options};

/// Opens a store on `disk` with the given history limits.
fn start(disk: &SimDisk, history: usize, history_deleted_max: usize) -> (Engine, Worker) {
    let config = Config { history, history_deleted_max, ..Config::default() };
    let (engine, _) = open_with(config, disk, options(Policy::Always), 0, 2).unwrap();
    let worker = engine.worker();
    (engine, worker)
}

fn stop(engine: Engine, worker: Worker) {
    drop(worker);
    engine.close();
    engine.finish(1_000).unwrap();
}

fn snapshot(engine: &Engine, worker: &mut Worker) {
    let mut run = engine.begin_snapshot(worker).unwrap().unwrap();
    while run.advance(worker, 100).unwrap() {}
    run.finish(1_000).unwrap();
}

fn set(engine: &Engine, worker: &mut Worker, name: &str, value: &'static str) {
    engine.execute(worker, &Command::Set(Set::new(key(name), value))).unwrap();
    engine.flush(1).unwrap();
}

fn delete(engine: &Engine, worker: &mut Worker, name: &str) {
    engine.execute(worker, &Command::Delete(Delete::new(key(name)))).unwrap();
    engine.flush(1).unwrap();
}

fn versions(engine: &Engine, worker: &mut Worker, name: &Key<'_>) -> Vec<HistoryItem> {
    match engine.execute(worker, &Command::History { key: name.borrow() }) {
        Ok(Reply::History { versions, .. }) => versions,
        other => panic!("{other:?}"),
    }
}

/// A key's history, and the result of reading the key at each revision.
type WholePast = (Vec<HistoryItem>, Vec<Result<Reply, Error>>);

/// Returns the history of every key and its value at each revision up to `newest`.
fn all_past(engine: &Engine, worker: &mut Worker, newest: u64) -> Vec<WholePast> {
    let past = |name: &&str| {
        let at = |revision, worker: &mut Worker| {
            engine.execute(worker, &Command::GetAt { key: key(name), revision: Revision(revision) })
        };
        let values = (0..=newest).map(|revision| at(revision, worker)).collect();
        (versions(engine, worker, &key(name)), values)
    };
    KEYS.iter().map(past).collect()
}

#[test]
fn history_is_unchanged_after_a_shutdown_or_crash() {
    for has_snapshot in [false, true] {
        for is_killed in [false, true] {
            let disk = SimDisk::new();
            let (engine, mut worker) = start(&disk, 2, 2);
            engine.tick(7);
            for name in &KEYS[..6] {
                for value in ["1", "22", "333", "4444"] {
                    set(&engine, &mut worker, name, value);
                }
            }

            engine.tick(9);
            // Delete five keys, of which only two deletions are retained. One key is set again below.
            for name in &KEYS[..5] {
                delete(&engine, &mut worker, name);
            }
            if has_snapshot {
                snapshot(&engine, &mut worker);
            }
            set(&engine, &mut worker, KEYS[4], "back");
            set(&engine, &mut worker, KEYS[5], "55555");

            let newest = engine.revision().0;
            let before = all_past(&engine, &mut worker, newest);
            assert_eq!(before[3].0.iter().map(|item| item.size).collect::<Vec<_>>(), [0, 4, 3], "remembered");
            assert_eq!((before[3].0[0].time_ms, before[3].0[1].time_ms), (Some(9), Some(7)));
            assert!(before[0].0.is_empty(), "forgotten");

            if is_killed {
                drop((engine, worker));
            } else {
                stop(engine, worker);
            }
            let disk = if is_killed { disk.after_power_cut(1) } else { disk };

            for _ in 0..2 {
                let (engine, mut worker) = start(&disk, 2, 2);
                assert_eq!(
                    all_past(&engine, &mut worker, newest),
                    before,
                    "snapshot: {has_snapshot}, killed: {is_killed}"
                );
                stop(engine, worker);
            }
        }
    }
}

#[test]
fn changed_history_depth_applies_after_a_restart() {
    let disk = SimDisk::new();
    let dropped = |revision| Err(Error::VersionDropped { revision: Revision(revision) });
    let at = |engine: &Engine, worker: &mut Worker, revision| {
        let command = Command::GetAt { key: key("a"), revision: Revision(revision) };
        engine.execute(worker, &command).map(|reply| match reply {
            Reply::Got { entry, .. } => entry.map(|entry| entry.revision.0),
            other => panic!("{other:?}"),
        })
    };
    let revisions = |engine: &Engine, worker: &mut Worker| {
        versions(engine, worker, &key("a")).iter().map(|item| item.revision.0).collect::<Vec<_>>()
    };

    let (engine, mut worker) = start(&disk, 3, 10);
    set(&engine, &mut worker, "other", "");
    for value in ["1", "2", "3", "4"] {
        set(&engine, &mut worker, "a", value);
    }
    assert_eq!(revisions(&engine, &mut worker), [5, 4, 3, 2]);
    assert_eq!(at(&engine, &mut worker, 1), Ok(None), "the key did not exist yet");
    snapshot(&engine, &mut worker);
    stop(engine, worker);

    // Restarting with a lower history depth drops the excess versions, and reading them reports that they were dropped.
    let (engine, mut worker) = start(&disk, 1, 10);
    assert_eq!(revisions(&engine, &mut worker), [5, 4]);
    assert_eq!((at(&engine, &mut worker, 4), at(&engine, &mut worker, 3)), (Ok(Some(4)), dropped(3)));
    stop(engine, worker);

    // Restarting with a higher history depth restores all versions in the snapshot, which was taken before the depth
    // was lowered.
    let (engine, mut worker) = start(&disk, 5, 10);
    assert_eq!(revisions(&engine, &mut worker), [5, 4, 3, 2]);
    set(&engine, &mut worker, "a", "6");
    assert_eq!((revisions(&engine, &mut worker), at(&engine, &mut worker, 1)), (vec![6, 5, 4, 3, 2], Ok(None)));
    stop(engine, worker);

    // With history disabled, no old versions are loaded, and the next snapshot contains no old versions.
    let (engine, mut worker) = start(&disk, 0, 10);
    assert_eq!(at(&engine, &mut worker, 5), Err(Error::HistoryOff));
    set(&engine, &mut worker, "a", "7");
    snapshot(&engine, &mut worker);
    stop(engine, worker);

    // After history is enabled again, the versions from before it was disabled are no longer available.
    let (engine, mut worker) = start(&disk, 5, 10);
    assert_eq!(revisions(&engine, &mut worker), [7]);
    assert_eq!(versions(&engine, &mut worker, &key("a"))[0].time_ms, None, "no time was kept");
    assert_eq!((at(&engine, &mut worker, 7), at(&engine, &mut worker, 6)), (Ok(Some(7)), dropped(6)));

    engine.tick(1_000);
    set(&engine, &mut worker, "a", "8");
    assert_eq!(revisions(&engine, &mut worker), [8, 7]);
    assert_eq!(at(&engine, &mut worker, 6), dropped(6));
    stop(engine, worker);
}

#[test]
fn revisions_skipped_after_a_crash_cannot_be_read() {
    let disk = SimDisk::new();
    let (engine, mut worker) = start(&disk, 1, 10);
    set(&engine, &mut worker, "a", "1");
    drop((engine, worker));

    let jump = 1 << 24;
    let get_at = |engine: &Engine, revision| {
        engine.execute(&mut engine.worker(), &Command::GetAt { key: key("a"), revision: Revision(revision) })
    };
    for has_snapshot in [false, true, false] {
        let (engine, mut worker) = start(&disk, 1, 10);
        for revision in [2, 1000, jump] {
            assert_eq!(get_at(&engine, revision), Err(Error::VersionDropped { revision: Revision(revision) }));
        }
        for revision in [1, 1 + jump] {
            assert!(matches!(get_at(&engine, revision), Ok(Reply::Got { entry: Some(_), .. })), "{revision}");
        }

        if has_snapshot {
            // Take two snapshots, so that the earlier journal is purged.
            for _ in 0..2 {
                set(&engine, &mut worker, "b", "");
                snapshot(&engine, &mut worker);
            }
        }
        stop(engine, worker);
    }
}

#[test]
fn revisions_skipped_before_history_was_enabled_cannot_be_read() {
    let disk = SimDisk::new();
    let (engine, mut worker) = start(&disk, 0, 10);
    set(&engine, &mut worker, "a", "1");
    drop((engine, worker));

    // Take enough snapshots to purge the earlier journal.
    for _ in 0..3 {
        let (engine, mut worker) = start(&disk, 0, 10);
        set(&engine, &mut worker, "b", "");
        snapshot(&engine, &mut worker);
        stop(engine, worker);
    }

    let jump = 1 << 24;
    for has_snapshot in [true, false] {
        let (engine, mut worker) = start(&disk, 1, 10);
        let mut get_at =
            |revision| engine.execute(&mut worker, &Command::GetAt { key: key("a"), revision: Revision(revision) });
        for revision in [2, 1000, jump] {
            assert_eq!(get_at(revision), Err(Error::VersionDropped { revision: Revision(revision) }));
        }
        for revision in [1, jump + 4] {
            assert!(
                matches!(get_at(revision), Ok(Reply::Got { entry: Some(_), .. })),
                "{revision} is the key's own revision or the latest one"
            );
        }

        if has_snapshot {
            snapshot(&engine, &mut worker);
        }
        stop(engine, worker);
    }
}

#[test]
fn loading_history_can_be_skipped_if_it_exceeds_memory() {
    let disk = SimDisk::new();
    let options = Options { segment_bytes: 1 << 20, ..options(Policy::Off) };
    let start = |disk: &SimDisk, history, history_loaded, threads| {
        let config = Config { history, history_loaded, memory_bytes_max: 1 << 20, ..Config::default() };
        open_with(config, disk, options, 0, threads)
    };

    let (engine, _) = start(&disk, 0, true, 1).unwrap();
    let mut worker = engine.worker();
    for number in 0..1_000 {
        let set = Set::new(key(KEYS[number % 10]), vec![number as u8; 4_000]);
        engine.execute(&mut worker, &Command::Set(set)).unwrap();
    }
    engine.execute(&mut worker, &Command::Delete(Delete::new(key(KEYS[0])))).unwrap();
    stop(engine, worker);

    for threads in [1, 3] {
        assert!(matches!(start(&disk, 100, true, threads), Err(kvd_journal::Error::MemoryFull { .. })));
        let (engine, _) = start(&disk.fork(), 100, false, threads).unwrap();
        let mut worker = engine.worker();
        assert_eq!(engine.stats().totals.keys, 9);

        let mut get_at = |name, revision| {
            engine.execute(&mut worker, &Command::GetAt { key: key(name), revision: Revision(revision) })
        };
        for (name, revision) in [(KEYS[0], 991), (KEYS[1], 982), (KEYS[1], 991)] {
            assert_eq!(get_at(name, revision), Err(Error::VersionDropped { revision: Revision(revision) }));
        }
        let exists = |found| matches!(found, Ok(Reply::Got { entry, .. }) if entry.is_some());
        assert!(exists(get_at(KEYS[1], 992)), "{:?}", get_at(KEYS[1], 992).map(drop));
        assert!(!exists(get_at(KEYS[0], 1_001)));

        // New versions are recorded from here on.
        set(&engine, &mut worker, KEYS[1], "new");
        assert_eq!(versions(&engine, &mut worker, &key(KEYS[1])).len(), 2);
        stop(engine, worker);
    }
}

#[test]
fn history_is_restored_from_a_snapshot_taken_under_load() {
    const COUNT: u64 = 3_000;
    let numbered = |number: u64| Key::new(number.to_le_bytes().to_vec()).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::open(dir.path()).unwrap());
    let options = Options { segment_bytes: 1 << 20, ..options(Policy::Interval(5)) };
    let start = |threads| {
        let config = Config { history: 3, ..Config::default() };
        Engine::recover(config, Arc::clone(&disk), options, 1, threads, &|_| {}).unwrap()
    };
    let past = |engine: &Engine| -> BTreeMap<u64, Vec<HistoryItem>> {
        let mut worker = engine.worker();
        (0..2 * COUNT).map(|number| (number, versions(engine, &mut worker, &numbered(number)))).collect()
    };

    let (engine, _) = start(1);
    let has_stopped = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut worker = engine.worker();
            for number in (0..COUNT).cycle().take(30_000) {
                let command = match number % 7 {
                    0 | 3 => Command::Delete(Delete::new(numbered(number))),
                    1 => Command::Set(Set::new(numbered(number), number.to_string().into_bytes())),
                    2 => Command::Set(Set { ttl: Ttl::Ms(3), ..Set::new(numbered(number), "goes") }),
                    _ => {
                        let sets = [number, number - 1, COUNT + number];
                        let sets = sets.map(|number| Set::new(numbered(number), "x")).to_vec();
                        Command::MultiSet { sets }
                    }
                };
                engine.execute(&mut worker, &command).unwrap();
                if number.is_multiple_of(100) {
                    engine.tick(number + 1);
                    engine.sweep(&mut worker, 10);
                    engine.flush(number + 1).unwrap();
                }
            }
            has_stopped.store(true, Ordering::Release); // Release: pairs with the Acquire load of `has_stopped`.
        });

        let mut worker = engine.worker();
        let mut snapshots = 0;
        // Acquire: pairs with the Release store to `has_stopped`.
        while !has_stopped.load(Ordering::Acquire) || snapshots < 2 {
            let mut run = engine.begin_snapshot(&mut worker).unwrap().unwrap();
            while run.advance(&mut worker, 50).unwrap() {}
            run.finish(3).unwrap();
            snapshots += 1;
        }
    });

    let expected = past(&engine);
    let history_bytes = engine.stats().totals.history_bytes;
    let deleted = expected.values().flatten().filter(|item| item.gone.is_some());
    assert!(history_bytes > 0 && deleted.count() > 100);
    engine.close();
    engine.finish(10_000).unwrap();
    drop(engine);

    for threads in [1, 4] {
        let (engine, report) = start(threads);
        assert!(report.clean && report.snapshot.is_some(), "{report:?}");
        assert!(past(&engine) == expected);
        assert_eq!(engine.stats().totals.history_bytes, history_bytes, "history size must match exactly");
        engine.close();
        engine.finish(10_000).unwrap();
    }
}

#[test]
fn history_dropped_under_memory_pressure_does_not_prevent_a_restart() {
    // Each recovery thread drops 256 deletions at a time, and all threads can do so at once. The memory holds about 2,000
    // deletions, so that the newest ones remain.
    const MEMORY_BYTES_MAX: u64 = 4 << 20;
    const KEYS: u64 = 5_000;

    let config = |history_deleted_max, memory_bytes_max| Config {
        history: 1,
        history_deleted_max,
        memory_bytes_max,
        ..Config::default()
    };
    // Deleted keys are dropped from the history by either the memory limit or the limit on retained deletions.
    for history_deleted_max in [100_000, 10] {
        for has_snapshot in [false, true] {
            let disk = SimDisk::new();
            let config = || config(history_deleted_max, MEMORY_BYTES_MAX);
            let (engine, _) = open_with(config(), &disk, options(Policy::Off), 0, 1).unwrap();
            let mut worker = engine.worker();
            for number in 0..KEYS {
                let key = || Key::new(number.to_le_bytes().to_vec()).unwrap();
                engine.execute(&mut worker, &Command::Set(Set::new(key(), vec![1; 1_900]))).unwrap();
                engine.execute(&mut worker, &Command::Delete(Delete::new(key()))).unwrap();
                if number == KEYS / 2 && has_snapshot {
                    snapshot(&engine, &mut worker);
                }
            }
            stop(engine, worker);

            for threads in [1, 3] {
                let disk = disk.fork();
                let (engine, _) = open_with(config(), &disk, options(Policy::Off), 0, threads).unwrap();
                let totals = engine.stats().totals;
                // Recovery allows an eighth over the limit, and ignores a quarter of the history as the allocator's rounding.
                // Each thread can also have retired memory that it has not yet submitted for reclamation.
                let bytes_max = (MEMORY_BYTES_MAX + MEMORY_BYTES_MAX / 8) * 4 / 3 + threads as u64 * (256 << 10);
                assert!(totals.keys == 0 && totals.memory_bytes() <= bytes_max, "{totals:?}");

                let mut worker = engine.worker();
                let newest = Key::new((KEYS - 1).to_le_bytes().to_vec()).unwrap();
                assert_eq!(versions(&engine, &mut worker, &newest).len(), 2, "the newest deletions must be retained");
            }
        }
    }
}
