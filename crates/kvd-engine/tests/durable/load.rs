//! Tests loading at startup: the result is the same for any number of threads, a damaged snapshot falls back to the
//! previous one, an oversized index shrinks, and the memory limit is enforced.

use std::sync::Arc;

use kvd_engine::{Config, Engine, MemoryPolicy};
use kvd_journal::{Error as JournalError, Inspected, PartContents, Policy, inspect};
use kvd_testkit::disk::SimDisk;
use kvd_testkit::durability::State;
use kvd_types::*;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::durable::life::{open, options, replica};

fn numbered(number: u64) -> Key<'static> {
    Key::new(number.to_le_bytes().to_vec()).unwrap()
}

fn run(engine: &Engine, command: Command<'_>) {
    engine.execute(&mut engine.worker(), &command).unwrap();
}

fn set(engine: &Engine, number: u64, value: Vec<u8>) {
    run(engine, Command::Set(Set::new(numbered(number), value)));
}

fn snapshot(engine: &Engine) {
    let mut worker = engine.worker();
    let mut run = engine.begin_snapshot(&mut worker).unwrap().unwrap();
    while run.advance(&mut worker, 1_000).unwrap() {}
    run.finish(1).unwrap();
}

/// Shuts the engine down cleanly.
fn end(engine: &Engine) {
    engine.close();
    engine.finish(1).unwrap();
}

/// Asserts that the store has exactly the keys, values and revisions in `state`.
fn assert_state(engine: &Engine, state: &State) {
    let totals = engine.stats().totals;
    let bytes = state.values().map(|version| version.value.len() as u64).sum::<u64>();
    assert_eq!((totals.keys, totals.value_bytes), (state.len() as u64, bytes));

    let mut worker = engine.worker();
    for (key, version) in state {
        engine.get_with(&mut worker, key, |found| {
            let found = found.expect("it is there");
            assert_eq!((found.value(), found.revision()), (&version.value[..], version.revision));
        });
    }
}

#[test]
fn parallel_load_matches_single_threaded_load() {
    let disk = SimDisk::new();
    let options = kvd_journal::Options { segment_bytes: 1 << 20, ..options(Policy::Off) };
    let (engine, _) = open(&disk, options, 1).unwrap();
    let mut random = SmallRng::seed_from_u64(1);

    for step in 0..20_000 {
        let number = random.random_range(0..3_000);
        match random.random_range(0..10) {
            0..6 => set(&engine, number, vec![step as u8; random.random_range(0..200)]),
            6..8 => run(&engine, Command::Delete(Delete::new(numbered(number)))),
            8 if step % 7 == 0 => set(&engine, number, vec![step as u8; 20 << 10]),
            _ => {
                let sets = (0..4).map(|more| Set::new(numbered(number + more), step.to_string().into_bytes()));
                run(&engine, Command::MultiSet { sets: sets.collect() });
            }
        }
        match step {
            5_000 => snapshot(&engine),
            4_000 | 9_000 | 15_000 => run(&engine, Command::Clear),
            step if step % 50 == 0 => drop(engine.flush(1).unwrap()),
            _ => {}
        }
    }
    end(&engine);

    let (report, state) = replica(&disk.fork(), options).unwrap();
    assert!(report.snapshot.is_some() && report.batches > 10_000 && state.len() > 1_000, "{report:?}");
    for threads in [1, 2, 5] {
        let (engine, _) = open(&disk.fork(), options, threads).unwrap();
        assert_state(&engine, &state);
    }
}

#[test]
fn damaged_snapshot_falls_back_to_the_previous_one() {
    let disk = SimDisk::new();
    let options = kvd_journal::Options { segment_bytes: 8 << 20, ..options(Policy::Off) };
    let (engine, _) = open(&disk, options, 1).unwrap();
    for number in 0..500 {
        set(&engine, number, vec![1; 10_000]);
    }
    snapshot(&engine);

    for number in 0..400 {
        run(&engine, Command::Delete(Delete::new(numbered(number))));
    }
    for number in 400..900 {
        set(&engine, number, vec![2; 10_000]);
    }
    snapshot(&engine);

    for number in 0..10 {
        set(&engine, number, vec![3; 10]);
    }
    end(&engine);
    let (_, state) = replica(&disk.fork(), options).unwrap();

    let newest = disk.names().into_iter().rfind(|name| name.ends_with(".snapshot")).unwrap();
    let mut bytes = disk.bytes(&newest);
    assert!(bytes.len() > 4 << 20, "several chunks");
    let at = bytes.len() - 2_000;
    bytes[at] ^= 1;
    disk.put(&newest, bytes);

    for threads in [1, 3] {
        let (engine, report) = open(&disk.fork(), options, threads).unwrap();
        assert_eq!((&report.snapshots_damaged[0].0, report.snapshot), (&newest, Some(Revision(500))));
        assert_state(&engine, &state);
    }
}

/// Overwrites one byte of a snapshot record's body and recomputes its checksums.
fn forge(file: &mut [u8], record: usize, at: usize, byte: u8) {
    file[record + 48 + at] = byte;
    let number = |at: usize| u32::from_le_bytes(file[at..at + 4].try_into().unwrap());
    // The checksum salt covers the epoch, the starting revision and the secret, which are contiguous in the file
    // header, followed by the record's offset.
    let salt = crc32c::crc32c_append(crc32c::crc32c(&file[12..28]), &(record as u64).to_le_bytes());
    let body = record + 48..record + 48 + (number(record + 8) as usize).next_multiple_of(8);

    let sum = crc32c::crc32c_append(salt, &file[body]);
    file[record + 12..record + 16].copy_from_slice(&sum.to_le_bytes());
    let sum = crc32c::crc32c_append(salt, &file[record + 4..record + 48]);
    file[record..record + 4].copy_from_slice(&sum.to_le_bytes());
}

#[test]
fn snapshot_with_valid_checksums_but_a_malformed_tail_is_damaged() {
    let disk = SimDisk::new();
    let (engine, _) = open(&disk, options(Policy::Off), 1).unwrap();
    let mut worker = engine.worker();
    for number in 0..2 {
        set(&engine, number, vec![1]);
        let mut run = engine.begin_snapshot(&mut worker).unwrap().unwrap();
        set(&engine, number + 10, vec![2]);
        while run.advance(&mut worker, 1_000).unwrap() {}
        run.finish(1).unwrap();
    }
    end(&engine);
    let (_, state) = replica(&disk.fork(), options(Policy::Off)).unwrap();

    let newest = disk.names().into_iter().rfind(|name| name.ends_with(".snapshot")).unwrap();
    let mut bytes = disk.bytes(&newest);
    let mut tail = None;
    let mut find_tail = |part: Inspected| {
        if let PartContents::Group { .. } = part.what {
            tail = Some(part.offset as usize);
        }
    };
    inspect(&disk, &newest, &mut find_tail).unwrap();
    // Corrupt the type byte of the first effect.
    forge(&mut bytes, tail.expect("a commit was made during the snapshot"), 16, 9);
    disk.put(&newest, bytes);

    for threads in [1, 3] {
        let (engine, report) = open(&disk.fork(), options(Policy::Off), threads).unwrap();
        let (file, what) = &report.snapshots_damaged[0];
        assert!(*file == newest && !what.contains("checksum"), "{file}: {what}");
        assert_state(&engine, &state);
    }
}

#[test]
fn presized_index_shrinks_when_keys_are_deleted() {
    const KEYS: u64 = 20_000;
    let disk = SimDisk::new();
    let options = kvd_journal::Options { segment_bytes: 4 << 20, ..options(Policy::Off) };
    let (engine, _) = open(&disk, options, 1).unwrap();
    for number in 0..KEYS {
        set(&engine, number, vec![1; 8]);
    }
    snapshot(&engine);
    let before = engine.stats().totals.index_bytes;
    end(&engine);

    let (engine, _) = open(&disk.fork(), options, 2).unwrap();
    let loaded = engine.stats().totals.index_bytes;
    assert!((before * 8 / 10..before * 12 / 10).contains(&loaded), "{loaded} bytes, and {before} before");

    for number in 0..KEYS {
        run(&engine, Command::Delete(Delete::new(numbered(number))));
    }
    while engine.maintain(&mut engine.worker()) {}
    let remaining = engine.stats().totals.index_bytes;
    assert!(remaining < loaded / 20, "{remaining} bytes without keys, {loaded} with all");
}

#[test]
fn start_fails_if_the_data_exceeds_the_memory_limit() {
    let disk = SimDisk::new();
    let options = kvd_journal::Options { segment_bytes: 4 << 20, ..options(Policy::Off) };
    let open = |disk: &SimDisk, memory_bytes_max, threads| {
        let config = Config { memory_bytes_max, ..Config::default() };
        Engine::recover(config, Arc::new(disk.clone()), options, 0, threads, &|_| {})
    };

    let (engine, _) = open(&disk, u64::MAX, 1).unwrap();
    for number in 0..2_000 {
        set(&engine, number, vec![1; 1_000]);
    }
    engine.flush(1).unwrap();
    let totals = engine.stats().totals;
    // Commits retained for watches are not loaded.
    let used = totals.memory_bytes() - totals.watch_bytes;
    let journal_alone = disk.fork();
    snapshot(&engine);
    end(&engine);

    for (disk, is_size_known) in [(&disk, true), (&journal_alone, false)] {
        let names = disk.names();
        for threads in [1, 3] {
            // Loading succeeds with a memory limit equal to the data's earlier memory usage, and fails with lower
            // limits.
            assert_eq!(open(&disk.fork(), used, threads).unwrap().0.stats().totals.keys, 2_000);
            for max in [used / 2, used / 10] {
                let refused = disk.fork();
                let error = open(&refused, max, threads).err().expect("it does not fit");
                let JournalError::MemoryFull { needed, max: reported_max } = error else { panic!("{error}") };
                assert_eq!(reported_max, max);
                let expected = if is_size_known { used * 9 / 10..used * 11 / 10 } else { max..used * 11 / 10 };
                assert!(expected.contains(&needed), "{needed} bytes, of {used}");
                assert_eq!(refused.names(), names, "nothing was changed");
            }
        }
    }
}

#[test]
fn full_store_recovers_from_a_snapshot_taken_during_heavy_eviction() {
    for (value_bytes, keys, buckets) in [(100, 6_000, 48), (4 << 10, 250, 1)] {
        let disk = SimDisk::new();
        let options = kvd_journal::Options { segment_bytes: 4 << 20, ..options(Policy::Off) };
        let open = |disk: &SimDisk, threads| {
            let config = Config { memory_bytes_max: 1 << 20, memory_policy: MemoryPolicy::Evict, ..Config::default() };
            Engine::recover(config, Arc::new(disk.clone()), options, 0, threads, &|_| {})
        };

        let (engine, _) = open(&disk, 1).unwrap();
        for number in 0..keys {
            set(&engine, number, vec![1; value_bytes]);
        }

        let mut worker = engine.worker();
        let mut run = engine.begin_snapshot(&mut worker).unwrap().unwrap();
        // Eviction replaces all keys several times while the snapshot scans the index.
        let mut next = keys;
        while run.advance(&mut worker, buckets).unwrap() {
            for number in 0..keys / 10 {
                set(&engine, next + number, vec![2; value_bytes]);
            }
            next += keys / 10;
        }
        run.finish(1).unwrap();
        assert!(next > 3 * keys, "only {next} of {keys}");
        let keys_before = engine.stats().totals.keys;
        end(&engine);

        for threads in [1, 2, 4] {
            let loaded = open(&disk.fork(), threads).unwrap_or_else(|error| panic!("{threads} threads: {error}")).0;
            assert_eq!(loaded.stats().totals.keys, keys_before);
        }
    }
}

#[test]
fn closed_journal_returns_a_closed_error() {
    let disk = SimDisk::new();
    let (engine, _) = open(&disk, options(Policy::Always), 1).unwrap();
    set(&engine, 1, vec![1]);
    let mut worker = engine.worker();
    let run = engine.begin_snapshot(&mut worker).unwrap().unwrap();
    end(&engine);

    let after = [engine.flush(2).map(drop), engine.mark(2), engine.finish(2), run.finish(2).map(drop)];
    for result in after {
        let error = result.expect_err("a closed journal accepts no writes");
        assert_eq!(error.code(), "closed", "{error}");
    }
}
