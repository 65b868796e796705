//! Flips every bit of small files and truncates them at every length. Recovery must return the original state, return a
//! state that a power cut could have left, or fail.

use std::sync::Arc;

use kvd_failpoints::{Fault, inject};
use kvd_journal::{Error, PartContents, Policy, inspect};
use kvd_testkit::disk::SimDisk;
use kvd_testkit::durability::State;
use kvd_types::Revision;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

use crate::support::{self, Store, delete, options, put};

/// The disk that a store left behind, and the store's state after each commit.
struct DiskImage {
    disk: SimDisk,
    states: Vec<(Revision, State)>,
}

impl DiskImage {
    fn newest(&self) -> Revision {
        self.states.last().unwrap().0
    }

    /// Recovers `disk` and returns its last revision, or `None` if recovery reports damage. Panics if the recovered
    /// state never existed.
    fn open(&self, disk: &SimDisk, what: &str) -> Option<Revision> {
        match support::recover(disk, options(Policy::Always)) {
            Ok((replayed, replica)) => {
                let last = replayed.report().last;
                let right = self.states.iter().any(|(revision, state)| *revision == last && *state == replica.state);
                assert!(right, "{what}: revision {last} never had these keys: {:?}", replica.state);
                Some(last)
            }
            Err(Error::Damaged { .. } | Error::NewerFormat { .. }) => None,
            Err(error) => panic!("{what}: {error}"),
        }
    }

    /// Recovers the disk with every bit flip and truncation of every file. `cut` returns whether damage at an offset
    /// may lose the newest commits.
    fn try_all(&self, cut: impl Fn(&str, usize) -> bool) -> usize {
        let mut tried = 0;
        for name in self.disk.names() {
            let bytes = self.disk.bytes(&name);
            let damaged = self.disk.copy();
            let mut check = |bytes: Vec<u8>, at: usize, what: &str| {
                damaged.put(&name, bytes);
                let what = format!("{name} {what} at {at}");
                if let Some(last) = self.open(&damaged, &what) {
                    assert!(last == self.newest() || cut(&name, at), "{what}: only revision {last} is left");
                }
                tried += 1;
            };
            for at in 0..bytes.len() {
                for bit in 0..8 {
                    let mut flipped = bytes.clone();
                    flipped[at] ^= 1 << bit;
                    check(flipped, at, "flipped");
                }
            }
            for len in 0..bytes.len() {
                check(bytes[..len].to_vec(), len, "truncated");
            }
            damaged.put(&name, bytes);
        }
        tried
    }
}

/// Builds a store with two snapshots, segments before and after them, and a few trailing commits.
fn leave(end: impl FnOnce(&mut Store)) -> DiskImage {
    let disk = SimDisk::new();
    let mut states = vec![(Revision(0), State::new())];
    let mut end = Some(end);
    for life in 0..3 {
        let mut store = Store::open(&disk, options(Policy::Always)).unwrap();
        states.push((store.last, store.replica.state.clone()));
        for (index, name) in ["a", "b", "c", "a", "b"].into_iter().enumerate() {
            let revision = store.commit(&[put(name, format!("{life}.{index}")), delete(["c", "a", "b"][index % 3])]);
            store.writer.sync().unwrap();
            states.push((revision, store.replica.state.clone()));
        }
        if life < 2 {
            store.snapshot().unwrap();
            store.writer.close(store.now_ms).unwrap();
        } else if let Some(end) = end.take() {
            end(&mut store);
        }
    }
    DiskImage { disk, states }
}

fn last_segment(disk: &SimDisk) -> String {
    disk.names().into_iter().rfind(|name| name.ends_with(".journal")).unwrap()
}

/// Returns the offset of the last record in the last segment.
fn last_record(disk: &SimDisk) -> usize {
    let mut last = 0;
    inspect(disk, &last_segment(disk), &mut |part| {
        if matches!(part.what, PartContents::Group { .. } | PartContents::Mark { .. } | PartContents::Resume { .. }) {
            last = part.offset;
        }
    })
    .unwrap();
    last as usize
}

#[test]
fn damage_never_silently_loses_commits_before_a_mark() {
    let left = leave(|store| assert!(store.writer.mark(5).unwrap()));
    let tried = left.try_all(|_, _| false);
    assert!(tried > 50_000, "{tried}");
}

#[test]
#[ignore = "slow: make test-full"]
fn without_a_mark_only_the_last_group_can_be_treated_as_torn() {
    let left = leave(|_| {});
    let (segment, begin) = (last_segment(&left.disk), last_record(&left.disk));
    left.try_all(|name, at| name == segment && at >= begin);
}

proptest! {
    #[test]
    fn overwritten_bytes_never_produce_wrong_data(
        file in any::<Index>(), at in any::<Index>(), bytes in vec(any::<u8>(), 1..600), zeros in any::<bool>(),
    ) {
        let left = leave(|_| {});
        let name = file.get(&left.disk.names()).clone();
        let mut damaged = left.disk.bytes(&name);
        let at = at.index(damaged.len());
        let end = (at + bytes.len()).min(damaged.len());
        damaged[at..end].copy_from_slice(&bytes[..end - at]);
        if zeros {
            damaged[at..end].fill(0);
        }
        left.disk.put(&name, damaged);
        left.open(&left.disk, &format!("{name} overwritten from {at} to {end}"));
    }
}

/// Returns a copy of the disk with `len` bytes at offset `at` of the last segment zeroed.
fn zeroed(left: &DiskImage, at: usize, len: usize) -> SimDisk {
    let (name, disk) = (last_segment(&left.disk), left.disk.copy());
    let mut bytes = disk.bytes(&name);
    bytes[at..at + len].fill(0);
    disk.put(&name, bytes);
    disk
}

#[test]
fn zeroed_bytes_in_the_middle_of_a_segment_are_damage() {
    let left = leave(|store| assert!(store.writer.mark(5).unwrap()));
    for at in (0..last_record(&left.disk) - 8).step_by(8) {
        assert_eq!(left.open(&zeroed(&left, at, 8), "a word of zeros"), None.or(untouched(&left, at)), "at {at}");
    }
}

#[test]
fn unreadable_bytes_are_treated_as_damage() {
    let left = leave(|store| assert!(store.writer.mark(5).unwrap()));
    for name in left.disk.names() {
        for at in (0..left.disk.bytes(&name).len() as u64).step_by(8) {
            let (disk, what) = (left.disk.copy(), format!("{name} is unreadable at {at}"));
            disk.make_unreadable(&name, at..at + 1);
            let last = left.open(&disk, &what);
            assert!(last.is_none_or(|last| last == left.newest()), "{what}: only revision {last:?} is left");
            assert!(
                last.is_some() || name.ends_with(".journal"),
                "{what}: recovery must fall back to the older \
                 snapshot"
            );
            let mut bytes = 0;
            match inspect(&disk, &name, &mut |part| bytes += part.bytes) {
                Ok(()) => assert_eq!(bytes, left.disk.bytes(&name).len() as u64, "{what}"),
                Err(error) => assert!(at < 64, "{what}: {error}"),
            }
        }
    }
}

/// Returns the newest revision if the 8 bytes at `at` were already zero, so that zeroing them changes nothing.
fn untouched(left: &DiskImage, at: usize) -> Option<Revision> {
    let bytes = left.disk.bytes(&last_segment(&left.disk));
    bytes[at..at + 8].iter().all(|byte| *byte == 0).then(|| left.newest())
}

#[test]
fn torn_tail_after_the_last_fsync_is_truncated_and_reported() {
    let left = leave(|store| {
        store.commit(&[put("lost", "1")]);
        store.commit(&[put("found", "2")]);
    });
    let name = last_segment(&left.disk);
    let mut groups = Vec::new();
    inspect(&left.disk, &name, &mut |part| {
        if let PartContents::Group { .. } = part.what {
            groups.push(part.offset);
        }
    })
    .unwrap();
    let [.., lost, found] = groups[..] else { panic!("there are groups") };
    let disk = zeroed(&left, lost as usize, (found - lost) as usize);
    let (replayed, replica) = support::recover(&disk, options(Policy::Always)).unwrap();
    let cut = replayed.report().cut.clone().unwrap();
    let end = left.disk.bytes(&name).iter().rposition(|byte| *byte != 0).unwrap() as u64 + 1;
    assert_eq!((cut.file, cut.offset, cut.offset + cut.bytes), (name, lost, end.next_multiple_of(8)));
    assert_eq!((replayed.report().last, replica.state), left.states.last().cloned().unwrap());
}

#[test]
fn revision_gap_between_segments_is_damage() {
    // Build two histories of one store whose first segments have the same length: one commit, or two of half the size.
    let history = |commits: &[[&str; 2]]| {
        let disk = SimDisk::new();
        let mut store = Store::open(&disk, options(Policy::Always)).unwrap();
        let effects: Vec<_> = commits.iter().map(|[key, value]| [put(key, value.to_string())]).collect();
        let mut batches = Vec::new();
        for effects in &effects {
            let reserved = store.reserve(effects).unwrap().unwrap();
            batches.push(store.assign_revision(reserved, effects));
        }
        store.writer.append(batches, 0).unwrap();
        store.writer.close(0).unwrap();
        Store::open(&disk, options(Policy::Always)).unwrap();
        disk
    };
    let (one, two) = (history(&[["key", &"v".repeat(31)]]), history(&[["key", ""], ["yek", ""]]));
    let [first, second] = &one.names()[..] else { panic!("two starts create two segments") };
    assert_eq!(one.bytes(first).len(), two.bytes(first).len());
    one.put(second, two.bytes(second));
    let error = support::recover(&one, options(Policy::Always)).err().unwrap();
    assert!(error.to_string().contains("it starts after revision 2, but the previous segment ends at 1"), "{error}");
}

#[test]
fn files_of_two_stores_are_damage() {
    let store_of = |epoch| {
        let options = kvd_journal::Options { epoch: kvd_types::Epoch(epoch), ..options(Policy::Always) };
        let disk = SimDisk::new();
        for _ in 0..2 {
            let mut store = Store::open(&disk, options).unwrap();
            store.commit(&[put("key", "1")]);
            store.snapshot().unwrap();
            store.writer.close(0).unwrap();
        }
        disk
    };
    let (ours, theirs) = (store_of(1), store_of(2));
    for name in ours.names().into_iter().rev() {
        let mixed = ours.copy();
        mixed.put(&name, theirs.bytes(&name));
        match support::recover(&mixed, options(Policy::Always)) {
            Err(error) => {
                assert!(matches!(error, Error::TwoStores { .. }), "{name}: {error}");
                let salvaged = kvd_journal::salvage(&mixed, Arc::new(SimDisk::new()), 1);
                assert!(matches!(salvaged, Err(Error::TwoStores { .. })), "{name}: {salvaged:?}");
            }
            // Recovery does not read files older than the newest snapshot.
            Ok((replayed, _)) => {
                assert_eq!((replayed.report().last, name < ours.names()[2]), (Revision(2), true), "{name}")
            }
        }
    }
}

#[test]
fn data_after_the_shutdown_mark_makes_the_shutdown_unclean() {
    let disk = SimDisk::new();
    let mut store = Store::open(&disk, options(Policy::Always)).unwrap();
    store.commit(&[put("key", "1")]);
    store.writer.close(0).unwrap();
    let (name, mut bytes) = (last_segment(&disk), disk.bytes(&last_segment(&disk)));
    bytes[last_record(&disk) + 100] = 1;
    disk.put(&name, bytes);
    let replayed = support::recover(&disk, options(Policy::Always)).unwrap().0;
    assert!(!replayed.report().clean && replayed.report().cut.is_some());
}

#[test]
fn detects_truncation_that_ignores_the_synced_offset() {
    inject(Some(Fault::CutAnyway));
    let left = leave(|store| assert!(store.writer.mark(5).unwrap()));
    let last = left.open(&zeroed(&left, last_record(&left.disk) - 8, 8), "a word of zeros");
    assert!(last.is_some_and(|last| last < left.newest()), "the injected bug must lose acknowledged writes");
}

#[test]
fn recovery_falls_back_if_the_newest_snapshot_is_damaged() {
    let left = leave(|store| {
        store.snapshot().unwrap();
        let purged = store.writer.snapshots().purge().unwrap();
        assert!(!purged.removed.is_empty());
    });
    let newest = left.disk.names().into_iter().rfind(|name| name.ends_with(".snapshot")).unwrap();
    let mut bytes = left.disk.bytes(&newest);
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    left.disk.put(&newest, bytes);
    let (replayed, replica) = support::recover(&left.disk, options(Policy::Always)).unwrap();
    assert_eq!(replayed.report().snapshots_damaged[0].0, newest);
    assert_eq!((replayed.report().last, replica.state), left.states.last().cloned().unwrap());
}

#[test]
fn detects_purge_that_keeps_only_the_newest_snapshot() {
    inject(Some(Fault::PurgeToNewest));
    let left = leave(|store| {
        store.snapshot().unwrap();
        store.writer.snapshots().purge().unwrap();
    });
    let newest = left.disk.names().into_iter().rfind(|name| name.ends_with(".snapshot")).unwrap();
    left.disk.put(&newest, Vec::new());
    assert_eq!(left.open(&left.disk, "no fallback snapshot"), None);
}

#[test]
fn a_missing_file_is_damage() {
    let left = leave(|_| {});
    for name in left.disk.names() {
        let disk = left.disk.copy();
        kvd_journal::Disk::remove(&disk, &name).unwrap();
        if let Some(last) = left.open(&disk, &format!("without {name}")) {
            // Recovery may succeed without an older file, but must never lose commits.
            assert_eq!(last, left.newest(), "without {name}");
        }
    }
}

#[test]
fn records_from_another_offset_or_file_are_rejected() {
    let ours = leave(|_| {});
    let name = last_segment(&ours.disk);
    let begin = last_record(&ours.disk);
    let bytes = ours.disk.bytes(&name);
    // Copy a valid record to another offset of the same file, as a stored value could.
    let mut forged = bytes.clone();
    let record: Vec<u8> = bytes[begin..].iter().copied().take(200).collect();
    let to = begin + 400;
    forged[to..to + record.len()].copy_from_slice(&record);
    let disk = ours.disk.copy();
    disk.put(&name, forged);
    assert_eq!(ours.open(&disk, "a forged record"), Some(ours.newest()));
    // Use a segment of the same store written by another start, which has a different checksum secret.
    let theirs = SimDisk::new();
    let mut other = kvd_journal::Options { entropy: 7, ..options(Policy::Always) };
    for life in 0..3 {
        other.entropy += life;
        let mut store = Store::open(&theirs, other).unwrap();
        store.commit(&[put("x", "y")]);
        store.writer.close(0).unwrap();
    }
    let theirs = theirs.bytes(&name);
    let mut mixed = bytes.clone();
    mixed[64..].copy_from_slice(&theirs[64..bytes.len()]);
    let disk = ours.disk.copy();
    disk.put(&name, mixed);
    assert_eq!(ours.open(&disk, "records of another file"), None);
}
