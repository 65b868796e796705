//! Tests the journal in a real directory, with real operating system errors. Power cuts cannot be simulated here, so
//! these tests cover only process exits.

use std::fs;

use kvd_journal::{Error, Policy, RealDisk};
use kvd_testkit::durability::State;

use crate::support::{Store, options, put, recover};

#[test]
fn a_real_directory_keeps_what_was_committed() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RealDisk::open(dir.path()).unwrap();
    let mut expected = State::new();

    for life in 0..4_u8 {
        let mut store = Store::open(&disk, options(Policy::Always)).unwrap();
        assert_eq!(store.replica.state, expected);
        assert_eq!(store.report.clean, life % 2 == 0, "life {life}");

        for index in 0..20 {
            store.commit(&[put(&format!("key{index}"), vec![life; 400])]);
            store.writer.sync_if_due(0).unwrap();
        }

        store.snapshot().unwrap();
        store.writer.snapshots().purge().unwrap();
        store.commit(&[put("last", vec![life])]);
        expected = store.replica.state.clone();
        if life % 2 == 1 {
            store.writer.close(0).unwrap();
        }
    }

    let (replayed, replica) = recover(&disk, options(Policy::Always)).unwrap();
    assert_eq!(replica.state, expected);
    assert!(replayed.report().clean);
}

#[test]
fn group_with_more_buffers_than_one_writev_accepts_is_written_completely() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RealDisk::open(dir.path()).unwrap();
    let large = kvd_journal::Options { segment_bytes: 1 << 20, ..options(Policy::Always) };
    let mut store = Store::open(&disk, large).unwrap();

    let mut batches = Vec::new();
    for index in 0..3_000 {
        let effects = [put(&format!("key{index}"), "value")];
        let reserved = store.reserve(&effects).unwrap().unwrap();
        batches.push(store.assign_revision(reserved, &effects));
    }
    store.writer.append(batches, 0).unwrap();

    let expected = store.replica.state.clone();
    drop(store);
    assert_eq!(recover(&disk, large).unwrap().1.state, expected);
}

#[test]
fn missing_or_locked_directory_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let error = RealDisk::open(dir.path().join("no")).unwrap_err();
    assert!(matches!(error, Error::Io { action: "open", .. }) && error.to_string().contains("Create the directory"));

    let store = Store::open(&RealDisk::open(dir.path()).unwrap(), options(Policy::Always)).unwrap();
    let error = Store::open(&RealDisk::open(dir.path()).unwrap(), options(Policy::Always)).err().unwrap();
    assert!(error.to_string().contains(&dir.path().display().to_string()), "{error}");
    drop(store);
}

#[test]
fn other_files_in_the_directory_are_left_alone() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["kvd.pid", "1.journal", "x.snapshot"] {
        fs::write(dir.path().join(name), "not ours").unwrap();
    }

    let disk = RealDisk::open(dir.path()).unwrap();
    let mut store = Store::open(&disk, options(Policy::Always)).unwrap();
    store.commit(&[put("key", "")]);
    store.snapshot().unwrap();
    store.snapshot().unwrap();
    store.writer.snapshots().purge().unwrap();

    for name in ["kvd.pid", "1.journal", "x.snapshot"] {
        assert_eq!(fs::read_to_string(dir.path().join(name)).unwrap(), "not ours");
    }
}
