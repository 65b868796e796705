//! Tests starting on a full disk, and writes that fail for lack of space despite preallocation. Existing data stays
//! readable, no acknowledged write is lost, and the journal resumes once space is available.

use std::io::ErrorKind;

use kvd_failpoints::{Fault, inject};
use kvd_journal::{Error, Policy, REVISION_JUMP, ReserveError};
use kvd_testkit::disk::{Call, SimDisk};
use kvd_testkit::durability::State;
use kvd_types::Revision;
use rustix::io::Errno;

use crate::support::{self, Store, delete, options, put};

/// Simulates a process that is killed on a completely full disk, with its last commit not synced.
fn killed_on_full_disk(segment_bytes: u64) -> (SimDisk, State) {
    let disk = SimDisk::new();
    let options = kvd_journal::Options { segment_bytes, ..options(Policy::Interval(1000)) };
    let mut store = Store::open(&disk, options).unwrap();
    for number in 0..5 {
        store.commit(&[put(&format!("key{number}"), vec![number; 300])]);
    }
    store.writer.sync().unwrap();
    store.commit(&[put("not synced", "1")]);

    let state = store.replica.state.clone();
    drop(store);
    disk.set_capacity(disk.used());
    (disk, state)
}

fn survives_power_cuts(disk: &SimDisk, state: &State) -> bool {
    (0..20).all(|seed| {
        let after = support::recover(&disk.after_power_cut(seed), options(Policy::Always)).unwrap().1;
        after.state == *state
    })
}

#[test]
fn start_on_a_full_disk_reuses_the_unused_end_of_the_last_segment() {
    let (disk, state) = killed_on_full_disk(1 << 20);
    let options = kvd_journal::Options { segment_bytes: 1 << 20, ..options(Policy::Always) };

    // Restart repeatedly, while another process uses up any space that a start frees.
    for _ in 0..10 {
        let store = Store::open(&disk, options).unwrap();
        assert!(store.writer.has_begun() && store.replica.state == state);
        assert!(survives_power_cuts(&disk, &state));
        drop(store);
        disk.set_capacity(disk.used());
    }

    let mut store = Store::open(&disk, options).unwrap();
    let large = [put("large", vec![1; 200_000])];
    assert!(matches!(store.reserve(&large).unwrap().map(drop), Err(ReserveError::DiskFull { .. })));
    store.commit(&[delete("key0")]);
    store.writer.sync().unwrap();
    assert!(survives_power_cuts(&disk, &store.replica.state));

    disk.set_capacity(u64::MAX);
    assert!(store.writer.ensure_space(|| 0).unwrap());
    store.commit(&large);
    store.writer.close(0).unwrap();
    assert!(survives_power_cuts(&disk, &store.replica.state));
}

/// Opens the store on a disk where another process immediately uses any freed space.
fn open_without_space(disk: &SimDisk) -> Store {
    disk.set_capacity(0);
    Store::open(disk, options(Policy::Always)).unwrap()
}

#[test]
fn start_without_space_serves_existing_data_and_resumes_when_space_is_freed() {
    let (disk, state) = killed_on_full_disk(4 << 10);

    for _ in 0..3 {
        let mut store = open_without_space(&disk);
        assert!(!store.writer.has_begun() && store.writer.space().is_full());
        assert!(
            store.replica.state == state && survives_power_cuts(&disk, &state),
            "data that readers have \
             seen must be durable"
        );

        assert!(matches!(store.reserve(&[delete("key0")]).unwrap().map(drop), Err(ReserveError::DiskFull { .. })));
        let error = store.writer.ensure_space(|| 0).unwrap_err();
        assert!(matches!(error, Error::DiskFull { .. }), "{error}");
        // The journal has not recorded the new revision yet, so no mark may be written for it.
        assert!(store.writer.durable() < store.writer.last() && !store.writer.mark(1).unwrap());
        store.writer.close(1).unwrap();
    }

    let mut store = open_without_space(&disk);
    disk.set_capacity(u64::MAX);
    assert!(store.writer.ensure_space(|| 0).unwrap() && store.writer.has_begun());
    assert_eq!(store.writer.durable(), Revision(6 + REVISION_JUMP));
    store.commit(&[put("after", "1")]);
    store.writer.sync().unwrap();
    assert!(survives_power_cuts(&disk, &store.replica.state));
}

#[test]
fn detects_recovered_data_that_is_not_durable() {
    inject(Some(Fault::TailNotSettled));
    let (disk, state) = killed_on_full_disk(4 << 10);
    let _store = open_without_space(&disk);
    assert!(!survives_power_cuts(&disk, &state));
}

#[test]
fn new_store_is_not_created_on_a_full_disk() {
    let disk = SimDisk::new();
    disk.set_capacity(0);
    assert!(matches!(Store::open(&disk, options(Policy::Always)), Err(Error::DiskFull { .. })));
    assert_eq!(disk.names(), [""; 0]);
}

/// Opens a store and nearly fills its segment.
fn nearly_used_up(disk: &SimDisk) -> Store {
    let mut store = Store::open(disk, options(Policy::Always)).unwrap();
    while store.writer.space().free_bytes() > 1000 {
        store.commit(&[put("fill", vec![7; 100])]);
    }
    store
}

#[test]
fn running_out_of_files_or_memory_is_transient() {
    for error in [Errno::MFILE, Errno::NFILE, Errno::NOMEM] {
        for call in [Call::Create, Call::Allocate, Call::Open, Call::Rename, Call::Write] {
            let disk = SimDisk::new();
            let mut store = nearly_used_up(&disk);
            let names = disk.names();

            disk.fail(call, 0, error);
            let reported = store.writer.ensure_space(|| 0).unwrap_err();
            assert!(matches!(reported, Error::Shortage { .. }), "{call:?} {error}: {reported}");
            assert!(store.writer.space().is_full() && disk.names() == names, "{call:?} {error}");

            store.commit(&[put("small", "there is room for it")]);
            assert!(store.writer.ensure_space(|| 0).unwrap() && !store.writer.space().is_full());
            store.commit(&[put("large", vec![7; 3000])]);
            store.writer.sync().unwrap();
            assert!(survives_power_cuts(&disk, &store.replica.state), "{call:?} {error}");
        }
    }
}

#[test]
fn resource_shortage_is_not_a_missing_file_and_does_not_disable_purges() {
    let disk = SimDisk::new();
    let mut store = Store::open(&disk, options(Policy::Always)).unwrap();
    for number in 0..3 {
        store.commit(&[put("key", vec![number; 3000])]);
        store.snapshot().unwrap();
    }

    // The check opens the file twice, so fail both calls.
    disk.fail(Call::Open, 0, Errno::MFILE);
    disk.fail(Call::Open, 1, Errno::MFILE);
    let reported = kvd_journal::check_files(&disk).unwrap_err();
    assert!(matches!(reported, Error::Shortage { .. }), "{reported}");
    kvd_journal::check_files(&disk).unwrap();

    for call in [Call::List, Call::Open, Call::Remove] {
        disk.fail(call, 0, Errno::NOMEM);
        let reported = store.writer.snapshots().purge().unwrap_err();
        assert!(matches!(reported, Error::Shortage { .. }), "{call:?}: {reported}");
    }

    assert!(!store.writer.snapshots().purge().unwrap().removed.is_empty());
    store.commit(&[put("after", "1")]);
    store.writer.sync().unwrap();
    assert!(survives_power_cuts(&disk, &store.replica.state));
}

/// A write to preallocated space can fail on a thin-provisioned volume or a copy-on-write file system.
#[test]
fn write_that_fails_for_lack_of_space_is_retried() {
    for kind in [ErrorKind::StorageFull, ErrorKind::QuotaExceeded] {
        let disk = SimDisk::new();
        let mut store = Store::open(&disk, options(Policy::Always)).unwrap();
        store.commit(&[put("before", "1")]);
        store.writer.sync().unwrap();
        let durable = store.replica.state.clone();

        let effects = [put("during", vec![7; 500])];
        let reserved = store.reserve(&effects).unwrap().unwrap();
        // Reserve space for a second commit before the failure is known.
        let late = store.reserve(&[put("late", "1")]).unwrap().unwrap();
        let batch = store.assign_revision(reserved, &effects);

        disk.fail(Call::Write, 0, kind);
        assert_eq!(store.writer.append(vec![batch], 0).unwrap().len(), 0);
        store.writer.sync().unwrap();
        assert!(store.writer.durable() < store.last && store.writer.has_unwritten());
        assert!(survives_power_cuts(&disk, &durable), "the partial write must be truncated");

        for effect in [put("refused", "1"), delete("before")] {
            assert!(matches!(store.reserve(&[effect]).unwrap().map(drop), Err(ReserveError::DiskFull { .. })));
        }
        let reported = store.writer.ensure_space(|| 0).unwrap_err();
        assert!(matches!(reported, Error::Unwritten { .. }) && reported.is_transient(), "{reported}");
        assert!(!store.writer.mark(1).unwrap(), "no mark may precede the unwritten commit");

        let late = store.assign_revision(late, &[put("late", "1")]);
        disk.fail(Call::Write, 0, kind);
        assert_eq!(store.writer.append(vec![late], 0).unwrap().len(), 0);
        assert_eq!(store.writer.append(Vec::new(), 0).unwrap().len(), 2);
        store.writer.sync().unwrap();
        assert!(store.writer.durable() == store.last && !store.writer.has_unwritten());

        store.commit(&[put("after", "1")]);
        store.writer.close(2).unwrap();
        let (replayed, replica) = support::recover(&disk, options(Policy::Always)).unwrap();
        assert!(
            replayed.report().clean && replica.state == store.replica.state,
            "no trace of the torn write may \
             remain"
        );
    }
}

#[test]
fn shutdown_fails_while_commits_are_unwritten() {
    let disk = SimDisk::new();
    let mut store = Store::open(&disk, options(Policy::Always)).unwrap();
    disk.fail(Call::Write, 0, ErrorKind::StorageFull);
    store.commit(&[put("key", "1")]);
    assert!(matches!(store.writer.close(0), Err(Error::Unwritten { .. })));
}
