//! Tests that a store with a journal serves watches from its journal, and keeps commits in memory only while they are read.

use std::task::{Context, Poll, Waker};
use std::time::Duration;

use kvd_engine::{Config, Engine, NotRetained, Schedule, Watch};
use kvd_journal::{Options, Policy};
use kvd_testkit::disk::{Call, SimDisk};
use kvd_types::*;

use crate::durable::life::{open_with, options};

const RETAINED_BYTES: u64 = 1 << 20;

fn open(disk: &SimDisk, history: usize) -> Engine {
    let config = Config { watch_bytes: RETAINED_BYTES, history, ..Config::default() };
    open_with(config, disk, Options { segment_bytes: 128 << 10, ..options(Policy::Interval(1_000)) }, 1, 1).unwrap().0
}

/// Returns the sets of the commit with this revision. Every hundredth commit has large values among small ones.
fn sets(revision: u64) -> Vec<Set<'static>> {
    let lens: &[usize] = if revision.is_multiple_of(100) { &[20_000, 5, 17_000] } else { &[500] };
    let set = |(at, len): (usize, &usize)| Set::new(Key::new(vec![at as u8]).unwrap(), vec![revision as u8; *len]);
    lens.iter().enumerate().map(set).collect()
}

/// Makes `count` commits of 900 bytes on average.
fn write(engine: &Engine, count: u64) {
    let mut worker = engine.worker();
    for revision in (engine.revision().0 + 1..).take(count as usize) {
        engine.execute(&mut worker, &Command::MultiSet { sets: sets(revision) }).unwrap();
        if revision.is_multiple_of(7) {
            engine.flush(0).unwrap();
        }
    }
    engine.flush(0).unwrap();
}

/// Takes two snapshots, which makes all earlier segments unnecessary for recovery.
fn snapshot_twice(engine: &Engine) {
    for _ in 0..2 {
        write(engine, 1);
        let mut worker = engine.worker();
        let mut run = engine.begin_snapshot(&mut worker).unwrap().unwrap();
        while run.advance(&mut worker, 100).unwrap() {}
        run.finish(0).unwrap();
    }
}

/// Reads and checks all commits up to the newest one, and returns the most memory that the feed used meanwhile.
fn catch_up(engine: &Engine, watch: &mut Watch) -> Result<u64, NotRetained> {
    let mut peak_bytes = 0;
    while watch.position() < engine.revision() {
        let Poll::Ready(commits) = watch.poll_commits(&mut Context::from_waker(Waker::noop()), 10) else {
            assert!(engine.load_for_watches(Waker::noop()).unwrap(), "a waiting watch must request its commits");
            continue;
        };

        for commit in commits? {
            assert_eq!(commit.revision().0, watch.position().0 + 1);
            let put = |set: Set<'static>| Effect::Put {
                key: set.key,
                value: set.value,
                content_type: None,
                expires_at_ms: None,
            };
            assert!(commit.effects() == sets(commit.revision().0).into_iter().map(put).collect::<Vec<_>>());
            watch.advance_past(commit.revision());
        }

        peak_bytes = peak_bytes.max(engine.stats().totals.watch_bytes);
    }
    Ok(peak_bytes)
}

fn journal_bytes(disk: &SimDisk) -> u64 {
    disk.names().iter().filter(|name| name.ends_with(".journal")).map(|name| disk.bytes(name).len() as u64).sum()
}

#[test]
fn watch_resumes_from_the_journal_after_a_purge() {
    for history in [0, 2] {
        let disk = SimDisk::new();
        let engine = open(&disk, history);
        write(&engine, 4_000);
        snapshot_twice(&engine);
        assert_eq!(engine.stats().totals.watch_bytes, 0, "nothing is in memory without a watch");
        assert!((RETAINED_BYTES..RETAINED_BYTES * 3 / 2).contains(&journal_bytes(&disk)), "{}", journal_bytes(&disk));

        let oldest = engine.watch(Some(Revision(1))).err().unwrap().oldest;
        assert!((2_700..2_900).contains(&oldest.0), "{oldest}");
        for from in [oldest, Revision(3_333), engine.revision()] {
            catch_up(&engine, &mut engine.watch(Some(from)).unwrap()).unwrap();
        }
        assert_eq!(engine.stats().totals.watch_bytes, 0, "the last watch frees the memory");
    }
}

#[test]
fn live_watch_reads_no_file_and_a_slow_one_needs_little_memory() {
    let disk = SimDisk::new();
    let config = Config { watch_bytes: 16 << 20, ..Config::default() };
    let engine = open_with(config, &disk, Options { segment_bytes: 1 << 20, ..options(Policy::Off) }, 0, 1).unwrap().0;
    let [mut live, mut slow] = [None, None].map(|from| engine.watch(from).unwrap());

    let read_before = disk.bytes_read();
    for _ in 0..130 {
        write(&engine, 100);
        assert!(catch_up(&engine, &mut live).unwrap() < 5 << 20);
    }
    assert_eq!(disk.bytes_read(), read_before);

    assert!(catch_up(&engine, &mut slow).unwrap() < 5 << 20);
    assert!(disk.bytes_read() > read_before);
}

#[test]
fn nearly_full_disk_is_purged_and_the_commits_move_to_memory() {
    let disk = SimDisk::new();
    let engine = open(&disk, 0);
    write(&engine, 1_000);

    disk.set_capacity(disk.used() + RETAINED_BYTES);
    snapshot_twice(&engine);
    assert!(journal_bytes(&disk) < RETAINED_BYTES / 3, "{}", journal_bytes(&disk));

    for _ in 0..2 {
        catch_up(&engine, &mut engine.watch(Some(Revision(1))).unwrap()).unwrap();
    }

    write(&engine, 1_500);
    assert_eq!(engine.stats().totals.watch_bytes, 0, "the commits in memory age out");
}

#[test]
fn unreadable_commits_end_only_the_watches_that_need_them() {
    let disk = SimDisk::new();
    let engine = open(&disk, 0);
    write(&engine, 500);
    let mut watch = engine.watch(Some(Revision(1))).unwrap();
    assert!(watch.poll_commits(&mut Context::from_waker(Waker::noop()), 1).is_pending());

    disk.fail(Call::Open, 0, rustix::io::Errno::MFILE);
    assert!(engine.load_for_watches(Waker::noop()).unwrap_err().is_transient());
    assert!(engine.watch(Some(Revision(1))).is_ok(), "a shortage loses nothing");

    let first = disk.names().into_iter().filter(|name| name.ends_with(".journal")).min().unwrap();
    let mut bytes = disk.bytes(&first);
    bytes[1_000] ^= 1;
    disk.put(&first, bytes);
    assert!(matches!(engine.load_for_watches(Waker::noop()), Err(kvd_journal::Error::Damaged { .. })));

    let oldest = catch_up(&engine, &mut watch).unwrap_err().oldest;
    write(&engine, 10);
    catch_up(&engine, &mut engine.watch(Some(oldest)).unwrap()).unwrap();
}

#[test]
fn damage_that_a_watch_finds_is_repaired_by_a_snapshot() {
    // The damaged segment is the active one after 50 commits, and an older one after 500.
    for count in [50, 500] {
        let disk = SimDisk::new();
        let engine = open(&disk, 0);
        let mut schedule = Schedule::new(u64::MAX, Duration::MAX, 0);
        write(&engine, count);
        let first = disk.names().into_iter().filter(|name| name.ends_with(".journal")).min().unwrap();
        let mut bytes = disk.bytes(&first);
        bytes[1_000] ^= 1;
        disk.put(&first, bytes);
        assert!(!schedule.is_due(&engine, 1_000));

        let mut watch = engine.watch(Some(Revision(1))).unwrap();
        assert!(watch.poll_commits(&mut Context::from_waker(Waker::noop()), 1).is_pending());
        assert!(matches!(engine.load_for_watches(Waker::noop()), Err(kvd_journal::Error::Damaged { .. })));
        assert!(schedule.is_due(&engine, 2_000));
        schedule.take_snapshot(&engine, &mut engine.worker(), &|| true, &|| 2_000).unwrap().unwrap();
        assert!(!schedule.is_due(&engine, 3_000));

        write(&engine, 1);
        drop(watch);
        engine.close();
        engine.finish(3_000).unwrap();
        drop(engine);
        assert_eq!(open(&disk, 0).revision(), Revision(count + 1));
    }
}
