//! Tests that purges keep old files for rewinding, and that a lack of disk space ends that.

use std::ops::ControlFlow;

use kvd_journal::{Archive, Policy, Retention};
use kvd_testkit::disk::SimDisk;
use kvd_types::Revision;

use crate::support::{Store, options, put};

const KEEP_ALL: Retention = Retention { since_ms: 0, free_bytes_min: 1 << 20 };

/// Returns a store with five snapshots, taken at the times 1,000 to 5,000.
fn retaining(disk: &SimDisk) -> Store {
    let mut store = Store::open(disk, options(Policy::Always)).unwrap();
    store.writer.snapshots().retain(KEEP_ALL).unwrap();
    for round in 1..=5 {
        store.now_ms = round * 1_000;
        for _ in 0..4 {
            store.commit(&[put("key", vec![7; 1_000])]);
        }
        store.snapshot().unwrap();
        assert_eq!(store.writer.snapshots().purge().unwrap().removed, [""; 0]);
    }
    store
}

fn snapshot_times(disk: &SimDisk) -> Vec<u64> {
    Archive::open(disk).unwrap().snapshots.iter().map(|snapshot| snapshot.now_ms()).collect()
}

#[test]
fn newest_snapshot_before_the_retained_period_stays() {
    let disk = SimDisk::new();
    let snapshots = retaining(&disk).writer.snapshots();

    snapshots.retain(Retention { since_ms: 2_500, ..KEEP_ALL }).unwrap();
    assert_eq!(snapshot_times(&disk), [2_000, 3_000, 4_000, 5_000]);

    snapshots.retain(Retention { since_ms: 9_000, ..KEEP_ALL }).unwrap();
    assert_eq!(snapshot_times(&disk), [4_000, 5_000]);
}

#[test]
fn low_disk_space_removes_retained_files_that_a_reader_can_still_use() {
    let disk = SimDisk::new();
    let snapshots = retaining(&disk).writer.snapshots();
    let mut archive = Archive::open(&disk).unwrap();

    disk.set_capacity(KEEP_ALL.free_bytes_min);
    snapshots.retain(KEEP_ALL).unwrap();
    assert_eq!(snapshot_times(&disk), [4_000, 5_000]);

    let mut commits = 0;
    let last = archive.groups(Revision(0), &mut |_, group| {
        commits += group.commits_count();
        Ok(ControlFlow::Continue(()))
    });
    assert_eq!((last.unwrap(), commits), (Revision(20), 20));
}

#[test]
fn low_disk_space_removes_files_that_an_earlier_process_retained() {
    let disk = SimDisk::new();
    retaining(&disk).writer.close(5_000).unwrap();
    let store = Store::open(&disk, options(Policy::Always)).unwrap();

    disk.set_capacity(KEEP_ALL.free_bytes_min);
    store.writer.snapshots().retain(KEEP_ALL).unwrap();
    assert_eq!(snapshot_times(&disk), [3_000, 4_000, 5_000]);
}
