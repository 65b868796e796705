//! Starts on a disk that is full, and what a disk does not take although it had promised room: what is there can be read, nothing
//! acknowledged is lost, and the journal goes on by itself when there is space.

use std::io::ErrorKind;

use kvd_journal::{Error, Fault, Policy, REVISION_JUMP, ReserveError, inject};
use kvd_testkit::disk::{Call, SimDisk};
use kvd_testkit::durability::State;
use kvd_types::Revision;
use rustix::io::Errno;

use crate::support::{self, Store, delete, options, put};

/// A process that is killed on a disk without a free byte. The last of its commits is not synced.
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

fn is_there_after_power_cuts(disk: &SimDisk, state: &State) -> bool {
    (0..20).all(|seed| {
        let after = support::recover(&disk.after_power_cut(seed), options(Policy::Always)).unwrap().1;
        after.state == *state
    })
}

#[test]
fn a_start_on_a_full_disk_takes_the_unused_end_of_the_last_segment() {
    let (disk, state) = killed_on_full_disk(1 << 20);
    let options = kvd_journal::Options { segment_bytes: 1 << 20, ..options(Policy::Always) };
    // More than once, although somebody else takes what a start leaves.
    for _ in 0..10 {
        let store = Store::open(&disk, options).unwrap();
        assert!(store.writer.has_begun() && store.replica.state == state);
        assert!(is_there_after_power_cuts(&disk, &state));
        drop(store);
        disk.set_capacity(disk.used());
    }
    let mut store = Store::open(&disk, options).unwrap();
    let large = [put("large", vec![1; 200_000])];
    assert!(matches!(store.reserve(&large).unwrap().map(drop), Err(ReserveError::DiskFull { .. })));
    store.commit(&[delete("key0")]);
    store.writer.sync().unwrap();
    assert!(is_there_after_power_cuts(&disk, &store.replica.state));
    disk.set_capacity(u64::MAX);
    assert!(store.writer.ensure_space(|| 0).unwrap());
    store.commit(&large);
    store.writer.close(0).unwrap();
    assert!(is_there_after_power_cuts(&disk, &store.replica.state));
}

/// Somebody else takes every byte that is free for a moment.
fn open_without_any_room(disk: &SimDisk) -> Store {
    disk.set_capacity(0);
    Store::open(disk, options(Policy::Always)).unwrap()
}

#[test]
fn a_start_without_any_room_shows_what_is_there_and_begins_when_there_is_some() {
    let (disk, state) = killed_on_full_disk(4 << 10);
    for _ in 0..3 {
        let mut store = open_without_any_room(&disk);
        assert!(!store.writer.has_begun() && store.writer.room().is_full());
        assert!(store.replica.state == state && is_there_after_power_cuts(&disk, &state), "readers were shown that");
        assert!(matches!(store.reserve(&[delete("key0")]).unwrap().map(drop), Err(ReserveError::DiskFull { .. })));
        let error = store.writer.ensure_space(|| 0).unwrap_err();
        assert!(matches!(error, Error::DiskFull { .. }), "{error}");
        // The disk does not know the revision to go on after, so nothing may end there.
        assert!(store.writer.durable() < store.writer.last() && !store.writer.mark(1).unwrap());
        store.writer.close(1).unwrap();
    }
    let mut store = open_without_any_room(&disk);
    disk.set_capacity(u64::MAX);
    assert!(store.writer.ensure_space(|| 0).unwrap() && store.writer.has_begun());
    assert_eq!(store.writer.durable(), Revision(6 + REVISION_JUMP));
    store.commit(&[put("after", "1")]);
    store.writer.sync().unwrap();
    assert!(is_there_after_power_cuts(&disk, &store.replica.state));
}

#[test]
fn what_is_shown_without_being_on_disk_is_found() {
    inject(Some(Fault::TailNotSettled));
    let (disk, state) = killed_on_full_disk(4 << 10);
    let _store = open_without_any_room(&disk);
    assert!(!is_there_after_power_cuts(&disk, &state));
}

#[test]
fn a_new_store_is_not_begun_without_room() {
    let disk = SimDisk::new();
    disk.set_capacity(0);
    assert!(matches!(Store::open(&disk, options(Policy::Always)), Err(Error::DiskFull { .. })));
    assert_eq!(disk.names(), [""; 0]);
}

/// A store whose segment is nearly used up.
fn nearly_used_up(disk: &SimDisk) -> Store {
    let mut store = Store::open(disk, options(Policy::Always)).unwrap();
    while store.writer.room().free_bytes() > 1000 {
        store.commit(&[put("fill", vec![7; 100])]);
    }
    store
}

#[test]
fn a_shortage_of_files_or_memory_passes() {
    for error in [Errno::MFILE, Errno::NFILE, Errno::NOMEM] {
        for call in [Call::Create, Call::Allocate, Call::Open, Call::Rename, Call::Write] {
            let disk = SimDisk::new();
            let mut store = nearly_used_up(&disk);
            let names = disk.names();
            disk.fail(call, 0, error);
            let told = store.writer.ensure_space(|| 0).unwrap_err();
            assert!(matches!(told, Error::Shortage { .. }), "{call:?} {error}: {told}");
            assert!(store.writer.room().is_full() && disk.names() == names, "{call:?} {error}");
            store.commit(&[put("small", "there is room for it")]);
            assert!(store.writer.ensure_space(|| 0).unwrap() && !store.writer.room().is_full());
            store.commit(&[put("large", vec![7; 3000])]);
            store.writer.sync().unwrap();
            assert!(is_there_after_power_cuts(&disk, &store.replica.state), "{call:?} {error}");
        }
    }
}

#[test]
fn a_shortage_is_no_missing_file_and_ends_no_purge_for_good() {
    let disk = SimDisk::new();
    let mut store = Store::open(&disk, options(Policy::Always)).unwrap();
    for number in 0..3 {
        store.commit(&[put("key", vec![number; 3000])]);
        store.snapshot().unwrap();
    }
    // Once for each of two looks.
    disk.fail(Call::Open, 0, Errno::MFILE);
    disk.fail(Call::Open, 1, Errno::MFILE);
    let told = kvd_journal::check_files(&disk).unwrap_err();
    assert!(matches!(told, Error::Shortage { .. }), "{told}");
    kvd_journal::check_files(&disk).unwrap();
    for call in [Call::List, Call::Open, Call::Remove] {
        disk.fail(call, 0, Errno::NOMEM);
        let told = store.writer.snapshots().purge().unwrap_err();
        assert!(matches!(told, Error::Shortage { .. }), "{call:?}: {told}");
    }
    assert!(!store.writer.snapshots().purge().unwrap().removed.is_empty());
    store.commit(&[put("after", "1")]);
    store.writer.sync().unwrap();
    assert!(is_there_after_power_cuts(&disk, &store.replica.state));
}

/// As a thin volume does, or a file system that writes each change to another place.
#[test]
fn what_the_disk_has_no_space_for_is_written_when_it_has() {
    for kind in [ErrorKind::StorageFull, ErrorKind::QuotaExceeded] {
        let disk = SimDisk::new();
        let mut store = Store::open(&disk, options(Policy::Always)).unwrap();
        store.commit(&[put("before", "1")]);
        store.writer.sync().unwrap();
        let durable = store.replica.state.clone();
        let effects = [put("during", vec![7; 500])];
        let reserved = store.reserve(&effects).unwrap().unwrap();
        // Taken before anyone knows.
        let late = store.reserve(&[put("late", "1")]).unwrap().unwrap();
        let batch = store.give(reserved, &effects);
        disk.fail(Call::Write, 0, kind);
        assert_eq!(store.writer.append(vec![batch], 0).unwrap().len(), 0);
        store.writer.sync().unwrap();
        assert!(store.writer.durable() < store.last && store.writer.has_unwritten());
        assert!(is_there_after_power_cuts(&disk, &durable), "half of it is cut");
        for effect in [put("refused", "1"), delete("before")] {
            assert!(matches!(store.reserve(&[effect]).unwrap().map(drop), Err(ReserveError::DiskFull { .. })));
        }
        let told = store.writer.ensure_space(|| 0).unwrap_err();
        assert!(matches!(told, Error::Unwritten { .. }) && told.is_transient(), "{told}");
        assert!(!store.writer.mark(1).unwrap(), "nothing comes in between");

        let late = store.give(late, &[put("late", "1")]);
        disk.fail(Call::Write, 0, kind);
        assert_eq!(store.writer.append(vec![late], 0).unwrap().len(), 0);
        assert_eq!(store.writer.append(Vec::new(), 0).unwrap().len(), 2);
        store.writer.sync().unwrap();
        assert!(store.writer.durable() == store.last && !store.writer.has_unwritten());
        store.commit(&[put("after", "1")]);
        store.writer.close(2).unwrap();
        let (replayed, replica) = support::recover(&disk, options(Policy::Always)).unwrap();
        assert!(replayed.report().clean && replica.state == store.replica.state, "nothing is left of what was torn");
    }
}

#[test]
fn a_stop_with_something_unwritten_is_not_in_order() {
    let disk = SimDisk::new();
    let mut store = Store::open(&disk, options(Policy::Always)).unwrap();
    disk.fail(Call::Write, 0, ErrorKind::StorageFull);
    store.commit(&[put("key", "1")]);
    assert!(matches!(store.writer.close(0), Err(Error::Unwritten { .. })));
}
