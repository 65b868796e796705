//! Tests disk space reservations. A full disk rejects a write before it has any effect, the last space is kept for
//! deletes, and the journal resumes once space is freed. Space is never reserved twice, and unsynced revisions never
//! exceed the jump made after a crash.

use std::sync::Arc;

use kvd_failpoints::{Fault, inject};
use kvd_journal::{Batch, Encoded, Error, PartContents, Policy, Purpose, REVISION_JUMP, ReserveError, inspect};
use kvd_testkit::disk::SimDisk;
use kvd_types::{Effect, Revision};

use crate::support::{self, Store, delete, options, put};

fn refused(store: &mut Store, effects: &[Effect<'static>]) -> ReserveError {
    store.reserve(effects).unwrap().map(drop).expect_err("the reservation must be rejected")
}

/// Commits values until a reservation is rejected.
fn fill(store: &mut Store) -> ReserveError {
    loop {
        let effects = [put(&format!("key{}", store.last), vec![7; 300])];
        match store.reserve(&effects).unwrap() {
            Ok(reserved) => {
                let batch = store.assign_revision(reserved, &effects);
                store.writer.append(vec![batch], 0).unwrap();
                store.writer.sync().unwrap();
            }
            Err(refused) => return refused,
        }
    }
}

#[test]
fn full_disk_rejects_writes_and_loses_nothing() {
    let disk = SimDisk::new();
    disk.set_capacity(40 << 10);
    let mut store = Store::open(&disk, options(Policy::Always)).unwrap();

    assert!(matches!(fill(&mut store), ReserveError::DiskFull { .. }));
    assert!(store.writer.space().is_full());
    assert!(matches!(store.writer.ensure_space(|| 0), Err(Error::DiskFull { .. })));

    let expected = store.replica.state.clone();
    drop(store);
    // Space truncated from the end of segments may be allocated again after a power cut.
    disk.set_capacity(80 << 10);
    let store = Store::open(&disk.after_power_cut(1), options(Policy::Always)).unwrap();
    assert_eq!(store.replica.state, expected);
}

#[test]
fn last_free_space_is_reserved_for_deletes() {
    let disk = SimDisk::new();
    disk.set_capacity(40 << 10);
    let mut store = Store::open(&disk, options(Policy::Always)).unwrap();
    fill(&mut store);

    let small = [put("small", "")];
    while store.reserve(&small).unwrap().is_ok() {
        store.commit(&small);
    }

    let deletes: usize = (0..)
        .take_while(|index| {
            store.reserve(&[delete(&format!("key{index}"))]).unwrap().map(|_| ()).is_ok() && {
                store.commit(&[delete(&format!("key{index}"))]);
                *index < 1000
            }
        })
        .count();
    assert!(deletes >= 5, "{deletes}");
    assert!(matches!(refused(&mut store, &[delete("key0")]), ReserveError::DiskFull { .. }));

    // A clean shutdown must succeed even now.
    store.writer.close(0).unwrap();
    let replayed = support::recover(&disk, options(Policy::Always)).unwrap().0;
    assert!(replayed.report().clean);
}

#[test]
fn writes_resume_without_a_restart_when_space_is_freed() {
    let disk = SimDisk::new();
    disk.set_capacity(40 << 10);
    let mut store = Store::open(&disk, options(Policy::Always)).unwrap();
    fill(&mut store);

    disk.set_capacity(80 << 10);
    store.writer.ensure_space(|| 0).unwrap();
    assert!(!store.writer.space().is_full());
    store.commit(&[put("again", vec![7; 300])]);
    store.writer.sync().unwrap();

    let expected = store.replica.state.clone();
    let store = Store::open(&disk.after_power_cut(1), options(Policy::Always)).unwrap();
    assert_eq!(store.replica.state, expected);
}

#[test]
fn purge_frees_disk_space() {
    let disk = SimDisk::new();
    disk.set_capacity(64 << 10);
    let mut store = Store::open(&disk, options(Policy::Always)).unwrap();
    for round in 0..200 {
        store.commit(&[put("key", vec![round; 2000])]);
        if round % 5 == 0 {
            store.snapshot().unwrap();
            store.writer.snapshots().purge().unwrap();
        }
    }
}

#[test]
fn detects_reservation_without_allocated_space() {
    inject(Some(Fault::UnreservedSpace));
    let disk = SimDisk::new();
    disk.set_capacity(40 << 10);
    let mut store = Store::open(&disk, options(Policy::Always)).unwrap();

    let is_found = (0..1000).any(|_| {
        let effects = [put("key", vec![7; 300])];
        let reserved = store.reserve(&effects).unwrap().unwrap();
        let batch = store.assign_revision(reserved, &effects);
        store.writer.append(vec![batch], 0).unwrap();
        store.writer.has_unwritten()
    });
    assert!(is_found, "the injected bug must cause a failed write instead of a rejected reservation");
}

#[test]
fn a_batch_larger_than_a_segment_gets_one_that_fits() {
    let disk = SimDisk::new();
    let mut store = Store::open(&disk, options(Policy::Always)).unwrap();
    store.commit(&[put("large", vec![1; 100_000])]);
    store.commit(&[put("small", "1")]);
    store.writer.sync().unwrap();

    let expected = store.replica.state.clone();
    let store = Store::open(&disk.after_power_cut(1), options(Policy::Always)).unwrap();
    assert_eq!(store.replica.state, expected);
}

#[test]
fn oversized_batch_does_not_block_smaller_ones() {
    let disk = SimDisk::new();
    disk.set_capacity(64 << 10);
    let mut store = Store::open(&disk, options(Policy::Always)).unwrap();
    for _ in 0..40 {
        assert!(matches!(refused(&mut store, &[put("large", vec![1; 100_000])]), ReserveError::DiskFull { .. }));
        store.commit(&[put("small", vec![7; 300])]);
    }
}

#[test]
fn reservations_stay_valid_across_segment_rotation() {
    let disk = SimDisk::new();
    let mut store = Store::open(&disk, options(Policy::Always)).unwrap();

    let mut waiting = Vec::new();
    for index in 0..50 {
        let effects = [put(&format!("key{index}"), vec![index; 500])];
        let reserved = store.reserve(&effects).unwrap().unwrap();
        waiting.push((reserved, effects));
    }

    for (reserved, effects) in waiting {
        let batch = store.assign_revision(reserved, &effects);
        store.writer.append(vec![batch], 0).unwrap();
    }
    store.writer.sync().unwrap();

    let expected = store.replica.state.clone();
    let store = Store::open(&disk.after_power_cut(1), options(Policy::Always)).unwrap();
    assert_eq!(store.replica.state, expected);
}

#[test]
fn dropped_reservations_return_their_space() {
    let disk = SimDisk::new();
    let mut store = Store::open(&disk, options(Policy::Always)).unwrap();
    let free = store.writer.space().free_bytes();

    for _ in 0..100 {
        drop(store.reserve(&[put("key", vec![7; 300])]).unwrap().unwrap());
    }
    assert_eq!(store.writer.space().free_bytes(), free);

    // Two commits in one group use less space than their separate reservations.
    let effects = [put("key", "")];
    let batches: Vec<Batch> = (0..2)
        .map(|_| {
            let reserved = store.reserve(&effects).unwrap().unwrap();
            store.assign_revision(reserved, &effects)
        })
        .collect();
    store.writer.append(batches, 0).unwrap();
    assert_eq!(free - store.writer.space().free_bytes(), 48 + 2 * (16 + 12 + 3) + 2);
}

#[test]
fn free_space_accounting_is_exact() {
    let disk = SimDisk::new();
    let mut store = Store::open(&disk, options(Policy::Always)).unwrap();

    for round in 0..200_usize {
        if round % 7 == 0 {
            store.writer.mark(round as u64).unwrap();
        }
        // Occasionally write a commit that is larger than a segment.
        let len = if round % 29 == 0 { 9_000 } else { 37 * (round % 23) };
        store.commit(&[put("key", vec![7; len])]);
        drop(store.reserve(&[put("undone", vec![7; len])]).unwrap());

        let segment = disk.names().into_iter().rfind(|name| name.ends_with(".journal")).unwrap();
        let mut unused = 0;
        inspect(&disk, &segment, &mut |part| unused = if part.what == PartContents::Unused { part.bytes } else { 0 })
            .unwrap();
        assert_eq!(
            store.writer.space().free_bytes(),
            unused - 48,
            "round {round}: all unused space is free except that of the final mark"
        );
    }

    assert!(disk.names().len() > 20, "the test must have rotated segments");
}

#[test]
fn unsynced_revisions_never_exceed_the_crash_jump() {
    let disk = SimDisk::new();
    let store = Store::open(&disk, options(Policy::Off)).unwrap();
    let space = store.writer.space();
    let encoded = Encoded::new(&[put("key", "")]).unwrap();

    let reserve_at = |last| space.reserve(encoded.size(), Purpose::Write, Revision(last)).map(drop);
    assert_eq!(reserve_at(REVISION_JUMP / 2 - 1), Ok(()));
    assert_eq!(reserve_at(REVISION_JUMP / 2), Err(ReserveError::Behind));
}

#[test]
fn concurrent_reservations_never_exceed_the_free_space() {
    let disk = SimDisk::new();
    let store = Store::open(&disk, options(Policy::Always)).unwrap();
    let space = store.writer.space();
    let free = space.free_bytes();

    let reserved_count: u64 = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..4)
            .map(|_| {
                let space = Arc::clone(&space);
                scope.spawn(move || {
                    let encoded = Encoded::new(&[put("key", vec![7; 100])]).unwrap();
                    let reservations: Vec<_> =
                        std::iter::from_fn(|| space.reserve(encoded.size(), Purpose::Delete, Revision(0)).ok())
                            .collect();
                    let len = reservations.len() as u64;
                    std::mem::forget(reservations);
                    len
                })
            })
            .collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).sum()
    });

    assert!(reserved_count > 0 && space.free_bytes() < 200 && space.free_bytes() < free);
    assert_eq!((free - space.free_bytes()) % reserved_count, 0);
}
