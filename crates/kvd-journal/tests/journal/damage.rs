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
                let existed = self.states.iter().any(|(revision, state)| *revision == last && *state == replica.state);
                assert!(existed, "{what}: revision {last} never had these keys: {:?}", replica.state);
                Some(last)
            }
            Err(Error::Damaged { .. } | Error::NewerFormat { .. }) => None,
            Err(error) => panic!("{what}: {error}"),
        }
    }

    /// Recovers the disk with every bit flip and truncation of every file. `may_lose` returns whether damage at an offset
    /// may lose the newest commits.
    fn try_all(&self, may_lose: impl Fn(&str, usize) -> bool) -> usize {
        let mut cases = 0;
        for name in self.disk.names() {
            let bytes = self.disk.bytes(&name);
            let damaged = self.disk.copy();
            let mut check = |bytes: Vec<u8>, at: usize, what: &str| {
                damaged.put(&name, bytes);
                let what = format!("{name} {what} at {at}");
                if let Some(last) = self.open(&damaged, &what) {
                    assert!(last == self.newest() || may_lose(&name, at), "{what}: only revision {last} is left");
                }
                cases += 1;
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
        cases
    }
}

/// Builds a store with two snapshots, segments before and after them, and a few trailing commits.
fn build_image(end: impl FnOnce(&mut Store)) -> DiskImage {
    let disk = SimDisk::new();
    let mut states = vec![(Revision(0), State::new())];
    let mut end = Some(end);

    for start in 0..3 {
        let mut store = Store::open(&disk, options(Policy::Always)).unwrap();
        states.push((store.last, store.replica.state.clone()));
        for (index, name) in ["a", "b", "c", "a", "b"].into_iter().enumerate() {
            let revision = store.commit(&[put(name, format!("{start}.{index}")), delete(["c", "a", "b"][index % 3])]);
            store.writer.sync().unwrap();
            states.push((revision, store.replica.state.clone()));
        }

        if start < 2 {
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
    let image = build_image(|store| assert!(store.writer.mark(5).unwrap()));
    let cases = image.try_all(|_, _| false);
    assert!(cases > 50_000, "{cases}");
}

#[test]
#[ignore = "slow: make test-full"]
fn without_a_mark_only_the_last_group_can_be_treated_as_torn() {
    let image = build_image(|_| {});
    let segment = last_segment(&image.disk);
    let begin = last_record(&image.disk);
    image.try_all(|name, at| name == segment && at >= begin);
}

proptest! {
    #[test]
    fn overwritten_bytes_never_produce_wrong_data(
        file in any::<Index>(), at in any::<Index>(), bytes in vec(any::<u8>(), 1..600), zeros in any::<bool>(),
    ) {
        let image = build_image(|_| {});

        let name = file.get(&image.disk.names()).clone();
        let mut damaged = image.disk.bytes(&name);
        let at = at.index(damaged.len());
        let end = (at + bytes.len()).min(damaged.len());
        damaged[at..end].copy_from_slice(&bytes[..end - at]);
        if zeros {
            damaged[at..end].fill(0);
        }

        image.disk.put(&name, damaged);
        image.open(&image.disk, &format!("{name} overwritten from {at} to {end}"));
    }
}

/// Returns a copy of the disk with `len` bytes at offset `at` of the last segment zeroed.
fn zeroed(image: &DiskImage, at: usize, len: usize) -> SimDisk {
    let name = last_segment(&image.disk);
    let disk = image.disk.copy();
    let mut bytes = disk.bytes(&name);
    bytes[at..at + len].fill(0);
    disk.put(&name, bytes);
    disk
}

#[test]
fn zeroed_bytes_in_the_middle_of_a_segment_are_damage() {
    let image = build_image(|store| assert!(store.writer.mark(5).unwrap()));
    for at in (0..last_record(&image.disk) - 8).step_by(8) {
        assert_eq!(
            image.open(&zeroed(&image, at, 8), "a word of zeros"),
            None.or(newest_if_zero(&image, at)),
            "at {at}"
        );
    }
}

#[test]
fn unreadable_bytes_are_treated_as_damage() {
    let image = build_image(|store| assert!(store.writer.mark(5).unwrap()));
    for name in image.disk.names() {
        for at in (0..image.disk.bytes(&name).len() as u64).step_by(8) {
            let disk = image.disk.copy();
            let what = format!("{name} is unreadable at {at}");
            disk.make_unreadable(&name, at..at + 1);

            let last = image.open(&disk, &what);
            assert!(last.is_none_or(|last| last == image.newest()), "{what}: only revision {last:?} is left");
            assert!(
                last.is_some() || name.ends_with(".journal"),
                "{what}: recovery must fall back to the older \
                 snapshot"
            );

            let mut bytes = 0;
            match inspect(&disk, &name, &mut |part| bytes += part.bytes) {
                Ok(()) => assert_eq!(bytes, image.disk.bytes(&name).len() as u64, "{what}"),
                Err(error) => assert!(at < 64, "{what}: {error}"),
            }
        }
    }
}

/// Returns the newest revision if the 8 bytes at `at` were already zero, so that zeroing them changes nothing.
fn newest_if_zero(image: &DiskImage, at: usize) -> Option<Revision> {
    let bytes = image.disk.bytes(&last_segment(&image.disk));
    bytes[at..at + 8].iter().all(|byte| *byte == 0).then(|| image.newest())
}

#[test]
fn torn_tail_after_the_last_fsync_is_truncated_and_reported() {
    let image = build_image(|store| {
        store.commit(&[put("lost", "1")]);
        store.commit(&[put("found", "2")]);
    });
    let name = last_segment(&image.disk);
    let mut groups = Vec::new();
    inspect(&image.disk, &name, &mut |part| {
        if let PartContents::Group { .. } = part.what {
            groups.push(part.offset);
        }
    })
    .unwrap();
    let [.., lost, found] = groups[..] else { panic!("there are groups") };

    let disk = zeroed(&image, lost as usize, (found - lost) as usize);
    let (replayed, replica) = support::recover(&disk, options(Policy::Always)).unwrap();

    let cut = replayed.report().cut.clone().unwrap();
    let end = image.disk.bytes(&name).iter().rposition(|byte| *byte != 0).unwrap() as u64 + 1;
    assert_eq!((cut.file, cut.offset, cut.offset + cut.bytes), (name, lost, end.next_multiple_of(8)));
    assert_eq!((replayed.report().last, replica.state), image.states.last().cloned().unwrap());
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

    let one_commit = history(&[["key", &"v".repeat(31)]]);
    let two_commits = history(&[["key", ""], ["yek", ""]]);
    let [first, second] = &one_commit.names()[..] else { panic!("two starts create two segments") };
    assert_eq!(one_commit.bytes(first).len(), two_commits.bytes(first).len());

    one_commit.put(second, two_commits.bytes(second));
    let error = support::recover(&one_commit, options(Policy::Always)).err().unwrap();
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

    let ours = store_of(1);
    let theirs = store_of(2);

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

    let name = last_segment(&disk);
    let mut bytes = disk.bytes(&name);
    bytes[last_record(&disk) + 100] = 1;
    disk.put(&name, bytes);

    let replayed = support::recover(&disk, options(Policy::Always)).unwrap().0;
    assert!(!replayed.report().clean && replayed.report().cut.is_some());
}

#[test]
fn detects_truncation_that_ignores_the_synced_offset() {
    inject(Some(Fault::CutAnyway));
    let image = build_image(|store| assert!(store.writer.mark(5).unwrap()));
    let last = image.open(&zeroed(&image, last_record(&image.disk) - 8, 8), "a word of zeros");
    assert!(last.is_some_and(|last| last < image.newest()), "the injected bug must lose acknowledged writes");
}

#[test]
fn recovery_falls_back_if_the_newest_snapshot_is_damaged() {
    let image = build_image(|store| {
        store.snapshot().unwrap();
        let purged = store.writer.snapshots().purge().unwrap();
        assert!(!purged.removed.is_empty());
    });

    let newest = image.disk.names().into_iter().rfind(|name| name.ends_with(".snapshot")).unwrap();
    let mut bytes = image.disk.bytes(&newest);
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    image.disk.put(&newest, bytes);

    let (replayed, replica) = support::recover(&image.disk, options(Policy::Always)).unwrap();
    assert_eq!(replayed.report().snapshots_damaged[0].0, newest);
    assert_eq!((replayed.report().last, replica.state), image.states.last().cloned().unwrap());
}

#[test]
fn detects_purge_that_keeps_only_the_newest_snapshot() {
    inject(Some(Fault::PurgeToNewest));
    let image = build_image(|store| {
        store.snapshot().unwrap();
        store.writer.snapshots().purge().unwrap();
    });

    let newest = image.disk.names().into_iter().rfind(|name| name.ends_with(".snapshot")).unwrap();
    image.disk.put(&newest, Vec::new());
    assert_eq!(image.open(&image.disk, "no fallback snapshot"), None);
}

#[test]
fn a_missing_file_is_damage() {
    let image = build_image(|_| {});
    for name in image.disk.names() {
        let disk = image.disk.copy();
        kvd_journal::Disk::remove(&disk, &name).unwrap();
        if let Some(last) = image.open(&disk, &format!("without {name}")) {
            // Recovery may succeed without an older file, but must never lose commits.
            assert_eq!(last, image.newest(), "without {name}");
        }
    }
}

#[test]
fn records_from_another_offset_or_file_are_rejected() {
    let ours = build_image(|_| {});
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
    for start in 0..3 {
        other.entropy += start;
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
