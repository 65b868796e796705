//! Tests failing disk calls. The first failed write or fsync disables the journal until restart, and all acknowledged
//! writes survive that restart. A failed start reports its cause and changes nothing.

use std::io::ErrorKind;

use kvd_failpoints::{Fault, inject};
use kvd_journal::{Batch, Encoded, Error, FORMAT, Policy, Purpose, ReserveError};
use kvd_testkit::disk::{Call, SimDisk};
use kvd_testkit::durability::Version;
use kvd_types::Revision;

use crate::support::{self, Store, options, put};

/// Opens a store with one durable commit and one that is appended but not synced.
fn store(disk: &SimDisk) -> Store {
    let mut store = Store::open(disk, options(Policy::Always)).unwrap();
    store.commit(&[put("durable", "1")]);
    store.writer.sync().unwrap();
    store.commit(&[put("unknown", "2")]);
    store
}

fn assert_shut(store: &mut Store) {
    let results = [store.writer.sync(), store.writer.mark(0).map(drop), store.writer.ensure_space(|| 0).map(drop)];
    assert!(results.iter().all(|result| matches!(result, Err(Error::Failed { .. }))), "{results:?}");

    let refused = store.reserve(&[put("refused", "3")]).unwrap().map(drop);
    assert_eq!(refused, Err(ReserveError::Failed));
}

#[test]
fn failed_fsync_is_permanent() {
    let disk = SimDisk::new();
    let mut store = store(&disk);
    let before = store.writer.durable();

    disk.fail(Call::Sync, 0, ErrorKind::Other);
    let error = store.writer.sync().unwrap_err();
    assert!(matches!(error, Error::Io { action: "sync", .. }), "{error}");
    assert_eq!(store.writer.durable(), before);
    assert_shut(&mut store);
    drop(store);

    // The restarted process reads the unsynced commit from the page cache, so it must make that commit durable.
    let store = Store::open(&disk, options(Policy::Always)).unwrap();
    let seen = store.replica.state.clone();
    assert!(seen.contains_key(&b"durable"[..]) && seen.contains_key(&b"unknown"[..]));

    let after = support::recover(&disk.after_power_cut(3), options(Policy::Always)).unwrap().1;
    assert_eq!(after.state, seen);
}

#[test]
fn detects_retried_fsync() {
    inject(Some(Fault::SyncRetried));
    let disk = SimDisk::new();
    let mut store = store(&disk);

    disk.fail(Call::Sync, 0, ErrorKind::Other);
    store.writer.sync().unwrap_err();
    store.writer.sync().unwrap();
    let durable = store.writer.durable();

    let replayed = support::recover(&disk.after_power_cut(3), options(Policy::Always)).unwrap().0;
    assert!(replayed.report().last < durable, "the injected bug must acknowledge data that is not on disk");
}

#[test]
fn failed_write_is_permanent_and_its_partial_record_is_truncated() {
    let disk = SimDisk::new();
    let mut store = store(&disk);
    store.writer.sync().unwrap();
    let effects = [put("half", vec![7; 500])];
    let reserved = store.reserve(&effects).unwrap().unwrap();
    let before = store.replica.state.clone();
    let batch = store.assign_revision(reserved, &effects);

    disk.fail(Call::Write, 0, ErrorKind::Other);
    assert!(matches!(store.writer.append(vec![batch], 0), Err(Error::Io { action: "write", .. })));
    assert_shut(&mut store);
    drop(store);

    let (replayed, replica) = support::recover(&disk, options(Policy::Always)).unwrap();
    assert!(replayed.report().cut.as_ref().is_some_and(|cut| cut.bytes > 48));
    assert_eq!(replica.state, before);
}

#[test]
fn start_succeeds_after_any_call_of_the_previous_start_failed() {
    let calls = [Call::Lock, Call::List, Call::Create, Call::Open, Call::Rename, Call::Truncate, Call::SyncDir];
    for call in calls.into_iter().chain([Call::Size, Call::Read, Call::Write, Call::Allocate, Call::Sync]) {
        for nth in 0..3 {
            let disk = SimDisk::new();
            let mut store = store(&disk);
            store.snapshot().unwrap();
            let expected = store.replica.state.clone();
            drop(store);

            disk.fail(call, nth, ErrorKind::Other);
            let failed = Store::open(&disk, options(Policy::Always)).err();
            if let Some(error) = failed {
                assert!(matches!(error, Error::Io { .. }), "{call:?} {nth}: {error}");
            }

            disk.restart();
            let store = Store::open(&disk, options(Policy::Always)).unwrap();
            assert_eq!(store.replica.state, expected, "{call:?} {nth}");
        }
    }
}

/// The next process sees the segment's directory entry, but its own fsyncs do not make that entry durable.
#[test]
fn segment_with_an_unsynced_name_is_not_relied_on() {
    let by_start = |disk: &SimDisk| {
        drop(store(disk));
        disk.fail(Call::SyncDir, 0, ErrorKind::Other);
        Store::open(disk, options(Policy::Always)).err().unwrap()
    };

    let by_rotation = |disk: &SimDisk| {
        let mut store = store(disk);
        while store.writer.space().free_bytes() > 1000 {
            store.commit(&[put("fill", vec![7; 100])]);
        }
        disk.fail(Call::SyncDir, 0, ErrorKind::Other);
        store.writer.ensure_space(|| 0).unwrap_err()
    };

    for fail in [&by_start as &dyn Fn(&SimDisk) -> Error, &by_rotation] {
        let disk = SimDisk::new();
        let error = fail(&disk);
        assert!(matches!(error, Error::Io { action: "fsync the directory entry of", .. }), "{error}");

        let mut store = Store::open(&disk, options(Policy::Always)).unwrap();
        store.commit(&[put("acknowledged", "3")]);
        store.writer.sync().unwrap();

        for seed in 0..20 {
            let after = support::recover(&disk.after_power_cut(seed), options(Policy::Always)).unwrap().1;
            assert_eq!(after.state, store.replica.state, "{seed}");
        }
    }
}

#[test]
fn failed_rotation_is_permanent_unless_the_disk_is_full() {
    for (call, kind, is_final) in [
        (Call::Allocate, ErrorKind::StorageFull, false),
        (Call::Create, ErrorKind::QuotaExceeded, false),
        (Call::Allocate, ErrorKind::Other, true),
        (Call::Rename, ErrorKind::Other, true),
        (Call::SyncDir, ErrorKind::StorageFull, true),
        (Call::Sync, ErrorKind::StorageFull, true),
    ] {
        let disk = SimDisk::new();
        let mut store = store(&disk);
        while store.writer.space().free_bytes() > 1000 {
            store.commit(&[put("fill", vec![7; 100])]);
        }

        disk.fail(call, 0, kind);
        if !is_final {
            // Also fail the retries with smaller segments that follow when a full-size segment does not fit.
            disk.fail(call, 1, kind);
            disk.fail(call, 2, kind);
        }

        let error = store.writer.ensure_space(|| 0).unwrap_err();
        assert_eq!(matches!(error, Error::DiskFull { .. }), !is_final, "{call:?} {kind}: {error}");
        if is_final {
            assert_shut(&mut store);
        } else {
            assert!(store.writer.ensure_space(|| 0).unwrap(), "{call:?} {kind}");
        }
    }
}

#[test]
fn failed_snapshot_leaves_no_file_and_the_journal_continues() {
    let calls = [Call::Create, Call::Write, Call::Sync, Call::Rename, Call::Read];
    for (call, kind) in calls.into_iter().flat_map(|call| [(call, ErrorKind::Other), (call, ErrorKind::StorageFull)]) {
        let disk = SimDisk::new();
        let mut store = store(&disk);
        store.writer.sync().unwrap();
        let names = disk.names();

        disk.fail(call, 0, kind);
        let error = store.snapshot().unwrap_err();
        let is_full = kind == ErrorKind::StorageFull && call != Call::Read;
        assert_eq!(matches!(error, Error::DiskFull { .. }), is_full, "{call:?} {kind}: {error}");
        assert_eq!(disk.names(), names, "{call:?} {kind}");

        store.commit(&[put("after", "1")]);
        store.writer.sync().unwrap();
        store.snapshot().unwrap();
    }
}

/// A single large fsync at the end would stall all other I/O on the disk.
#[test]
fn large_snapshot_is_synced_incrementally() {
    let disk = SimDisk::new();
    let mut store = store(&disk);
    let names = disk.names();
    let mut snapshot = store.writer.snapshots().begin(store.last).unwrap();

    disk.fail(Call::Sync, 0, ErrorKind::Other);
    let value = vec![7; 4 << 20].into();
    let version = Version { revision: store.last, value, content_type: None, expires_at_ms: None };
    let mut add = |index: usize| snapshot.add(&support::entry(format!("key{index}").as_bytes(), &version));
    assert!((0..3).all(|index| add(index).is_ok()), "no fsync is expected below 16 MiB");
    let error = add(3).unwrap_err();
    assert!(matches!(error, Error::Io { action: "sync", .. }), "{error}");

    drop(snapshot);
    assert_eq!(disk.names(), names);
    store.snapshot().unwrap();
}

/// A failed directory fsync is not retried, because a later success does not prove that the earlier changes are
/// durable.
#[test]
fn failed_directory_fsync_of_a_snapshot_is_permanent_and_stops_purges() {
    for (kind, nth) in
        [ErrorKind::Other, ErrorKind::StorageFull].into_iter().flat_map(|kind| [(kind, 0), (kind, 1), (kind, 2)])
    {
        let disk = SimDisk::new();
        let mut store = store(&disk);
        store.snapshot().unwrap();
        store.commit(&[put("between", "1")]);
        store.writer.sync().unwrap();
        let before = store.replica.state.clone();
        let snapshots = store.writer.snapshots();

        // Fail one of three directory fsyncs: after the second snapshot is renamed, before the purge, or after the
        // purge.
        disk.fail(Call::SyncDir, nth, kind);
        let error = store.snapshot().and_then(|()| snapshots.purge().map(drop)).unwrap_err();
        assert!(matches!(error, Error::Io { .. }), "{nth} {kind}: {error}");

        let names = disk.names();
        let results = [snapshots.purge().map(drop), snapshots.begin(Revision(0)).map(drop), store.snapshot()];
        assert!(results.iter().all(|result| matches!(result, Err(Error::Failed { .. }))), "{nth} {kind}: {results:?}");
        assert_eq!(disk.names(), names, "{nth} {kind}");
        assert_shut(&mut store);
        drop((store, snapshots));

        for seed in 0..20 {
            let after = support::recover(&disk.after_power_cut(seed), options(Policy::Always)).unwrap().1;
            assert_eq!(after.state, before, "{nth} {kind} {seed}");
        }
    }
}

#[test]
fn out_of_order_batches_are_rejected_on_append_and_on_recovery() {
    let append = |disk: &SimDisk, order: &[u64]| {
        let mut store = store(disk);
        let last = store.last.0;
        let space = store.writer.space();
        let batch = |ahead| {
            let encoded = Encoded::new(&[put("key", format!("{ahead}"))]).unwrap();
            let reservation = space.reserve(encoded.size(), Purpose::Write, store.last).unwrap();
            Batch { revision: Revision(last + ahead), term: 0, encoded, reservation }
        };

        let batches = order.iter().copied().map(batch).collect();
        let appended = store.writer.append(batches, 0);
        if appended.is_ok() {
            store.writer.sync().unwrap();
        }
        appended
    };

    for order in [&[2, 1][..], &[1, 3], &[1, 1], &[2], &[0]] {
        inject(None);
        assert!(matches!(append(&SimDisk::new(), order), Err(Error::OutOfOrder { .. })));

        inject(Some(Fault::AnyOrder));
        let disk = SimDisk::new();
        append(&disk, order).unwrap();
        let error = support::recover(&disk, options(Policy::Always)).err().unwrap();
        assert!(matches!(error, Error::Damaged { .. }), "{order:?}: {error}");
    }
}

#[test]
fn batch_larger_than_its_reservation_is_rejected() {
    let disk = SimDisk::new();
    let mut store = store(&disk);
    let small = Encoded::new(&[put("key", "")]).unwrap();
    let large = Encoded::new(&[put("key", vec![0; 2000])]).unwrap();
    let reservation = store.writer.space().reserve(small.size(), Purpose::Write, store.last).unwrap();
    let batch = Batch { revision: Revision(store.last.0 + 1), term: 0, encoded: large, reservation };

    assert!(matches!(store.writer.append(vec![batch], 0), Err(Error::Unreserved { .. })));
}

#[test]
fn second_store_on_the_same_directory_is_rejected() {
    let disk = SimDisk::new();
    let first = store(&disk);
    let error = Store::open(&disk, options(Policy::Always)).err().unwrap();
    assert_eq!(error.code(), "directory-in-use", "{error}");
    drop(first);
    Store::open(&disk, options(Policy::Always)).unwrap();
}

#[test]
fn errors_say_what_to_do() {
    for (kind, code, advice) in [
        (ErrorKind::ReadOnlyFilesystem, "read-only", "Mount the file system read-write"),
        (ErrorKind::PermissionDenied, "permission-denied", "the user that runs kvd the owner"),
        (ErrorKind::StorageFull, "disk-full", "Free at least that much disk space"),
    ] {
        let disk = SimDisk::new();
        disk.fail(Call::Create, 0, kind);
        let error = Store::open(&disk, options(Policy::Always)).err().unwrap();
        assert_eq!(error.code(), code);
        assert!(error.to_string().contains(advice), "{error}");
    }
}

#[test]
fn newer_format_is_rejected_with_the_file_name() {
    for suffix in [".journal", ".snapshot"] {
        let disk = SimDisk::new();
        store(&disk).snapshot().unwrap();

        let name = disk.names().into_iter().find(|name| name.ends_with(suffix)).unwrap();
        let mut bytes = disk.bytes(&name);
        bytes[8] = 1 + FORMAT as u8;
        disk.put(&name, bytes);

        let error = Store::open(&disk, options(Policy::Always)).err().unwrap();
        assert!(
            matches!(&error, Error::NewerFormat { file, found } if (file, *found) == (&name, 1 + FORMAT)),
            "{error}"
        );
    }
}
