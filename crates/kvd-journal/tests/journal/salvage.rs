//! Tests salvaging a damaged directory. The new directory must open with the store's state at the reported revision,
//! which must be as recent as possible, and must never reuse a revision.

use std::collections::BTreeMap;
use std::sync::Arc;

use kvd_journal::{Disk as _, Error, Options, Policy, salvage};
use kvd_testkit::disk::SimDisk;
use kvd_testkit::durability::State;
use kvd_types::Revision;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::support::{Store, delete, options, put, recover};

/// Builds a store with several segments and, for some seeds, snapshots, restarts and crashes. Returns its disk, its
/// state at each revision, and the last assigned revision.
fn build_store(random: &mut SmallRng) -> (SimDisk, BTreeMap<Revision, State>, Revision) {
    let disk = SimDisk::new();
    let mut states = BTreeMap::new();
    let mut store = Store::open(&disk, options(Policy::Always)).unwrap();
    let makes_snapshots = random.random();

    for _ in 0..100 {
        let name = format!("key{}", random.random_range(0..20));
        let effect = if random.random_range(0..5) == 0 {
            delete(&name)
        } else {
            put(&name, vec![7; random.random_range(0..400)])
        };
        store.commit(&[effect]);
        states.insert(store.last, store.replica.state.clone());

        match random.random_range(0..30) {
            0 if makes_snapshots => {
                store.snapshot().unwrap();
                store.writer.snapshots().purge().unwrap();
            }
            1..3 => {
                if random.random() {
                    store.writer.close(0).unwrap();
                } else {
                    drop(store);
                }
                store = Store::open(&disk, options(Policy::Always)).unwrap();
            }
            _ => {}
        }
    }

    for _ in 0..random.random_range(0..3) {
        drop(store);
        store = Store::open(&disk, options(Policy::Always)).unwrap();
    }

    let last_assigned = store.last;
    store.writer.close(0).unwrap();
    (disk, states, last_assigned)
}

#[test]
fn data_before_the_damage_is_salvaged() {
    let mut lost = 0;
    let mut saved_all = 0;
    for seed in 0..100 {
        let mut random = SmallRng::seed_from_u64(seed);
        let (disk, states, last_assigned) = build_store(&mut random);
        let newest = *states.last_key_value().unwrap().0;

        for name in disk.names() {
            let intact = disk.bytes(&name);
            let at = random.random_range(0..intact.len());
            let mut bytes = intact.clone();
            let is_unreadable = random.random_range(0..4) == 0;
            match random.random_range(0..4) {
                _ if is_unreadable => {}
                0 => bytes.truncate(at),
                1 => bytes[at..].fill(0),
                _ => bytes[at] ^= 1,
            }
            disk.put(&name, bytes);
            if is_unreadable {
                disk.make_unreadable(&name, at as u64..at as u64 + 512);
            }
            if random.random_range(0..4) == 0 {
                disk.remove(&name).unwrap();
            }

            // A normal start also succeeds if the loss looks like a power cut.
            let started = recover(&disk, options(Policy::Always)).ok().map(|(replayed, _)| replayed.report().last);
            let to = SimDisk::new();
            let case = format!("seed {seed}, {name} from byte {at} on");

            match salvage(&disk, Arc::new(to.clone()), seed) {
                // The damage precedes the first commit, which may be in the second segment.
                Err(Error::NothingIntact { .. }) => {
                    let is_first =
                        ["00000000000000000001.", "00000000000000000002."].iter().any(|first| name.starts_with(first));
                    assert!(started.is_none() && is_first, "{case}");
                }
                // A damaged version field cannot be distinguished from a newer format.
                Err(Error::NewerFormat { .. }) => {}
                Err(error) => panic!("{case}: {error}"),
                Ok(saved) => {
                    let store =
                        Store::open(&to, options(Policy::Always)).unwrap_or_else(|error| panic!("{case}: {error}"));
                    let expected = states.range(..=saved.last).next_back().map(|(_, state)| state.clone());
                    assert_eq!(store.replica.state, expected.unwrap_or_default(), "{case}: {saved:?}");
                    assert!(
                        store.last > last_assigned,
                        "{case}: revisions go on after {}, not {last_assigned}",
                        store.last
                    );
                    assert!(started.is_none_or(|last| saved.last == last), "{case}: {saved:?}, and {started:?} starts");
                    assert!(
                        started.is_some() || !saved.damaged.is_empty(),
                        "{case}: {:?} is not named",
                        recover(&disk, options(Policy::Always)).err()
                    );

                    let is_loss_reported = saved.is_cut || saved.last >= newest;
                    assert!(is_loss_reported, "{case}: {saved:?}, and {newest} was there");
                    lost += u32::from(saved.last < newest);
                    saved_all += u32::from(saved.last >= newest);
                }
            }

            disk.put(&name, intact);
        }
    }

    assert!(lost > 50 && saved_all > 50, "{lost} with a loss, {saved_all} without");
}

#[test]
fn damage_to_commits_covered_by_a_snapshot_loses_nothing() {
    let disk = SimDisk::new();
    let options = Options { segment_bytes: 1 << 20, ..options(Policy::Always) };
    let mut store = Store::open(&disk, options).unwrap();
    for number in 0..200 {
        store.commit(&[put(&format!("key{number}"), "value")]);
        if number == 99 {
            store.snapshot().unwrap();
        }
    }
    store.writer.close(0).unwrap();

    let name = disk.names().into_iter().find(|name| name.ends_with(".journal")).unwrap();
    let mut bytes = disk.bytes(&name);
    bytes[600] ^= 1;
    disk.put(&name, bytes);
    assert!(recover(&disk, options).is_err());

    let to = SimDisk::new();
    let saved = salvage(&disk, Arc::new(to.clone()), 1).unwrap();
    assert_eq!((saved.last, saved.damaged.len()), (Revision(200), 1));
    assert_eq!(recover(&to, options).unwrap().1.state, store.replica.state);
}

#[test]
fn failed_salvage_leaves_the_destination_empty() {
    let disk = SimDisk::new();
    let to = SimDisk::new();
    let mut store = Store::open(&disk, options(Policy::Always)).unwrap();
    store.commit(&[put("key", vec![7; 3000])]);
    store.snapshot().unwrap();
    drop(store);

    to.set_capacity(4000);
    let error = salvage(&disk, Arc::new(to.clone()), 1).unwrap_err();
    assert!(matches!(error, Error::DiskFull { .. }) && to.names().is_empty(), "{error}");

    to.set_capacity(4 << 20);
    assert_eq!(salvage(&disk, Arc::new(to), 1).unwrap().last, Revision(1));
}

#[test]
fn salvage_terminates_on_files_from_diverged_copies() {
    for seed in 0..200 {
        // Two stores diverge from the same copy, and then some files of one overwrite those of the other.
        let mut random = SmallRng::seed_from_u64(seed);
        let first = SimDisk::new();
        run_store(&first, &mut random);
        let second = first.copy();
        run_store(&first, &mut random);
        run_store(&second, &mut random);
        for name in second.names() {
            if random.random() {
                first.put(&name, second.bytes(&name));
            }
        }

        let to = SimDisk::new();
        match salvage(&first, Arc::new(to.clone()), seed) {
            Ok(saved) => {
                let opened = Store::open(&to, options(Policy::Always));
                let store = opened.unwrap_or_else(|error| panic!("seed {seed}, {saved:?}: {error}"));
                assert!(store.last > saved.last, "seed {seed}");
            }
            Err(error) => assert!(matches!(error, Error::NothingIntact { .. }), "seed {seed}: {error}"),
        }
    }
}

/// Starts a store a few times and makes commits of random sizes.
fn run_store(disk: &SimDisk, random: &mut SmallRng) {
    for _ in 0..random.random_range(1..4) {
        let mut store = Store::open(disk, options(Policy::Always)).unwrap();
        for _ in 0..random.random_range(0..10) {
            store.commit(&[put("key", vec![7; random.random_range(0..400)])]);
        }
        store.writer.close(0).unwrap();
    }
}
