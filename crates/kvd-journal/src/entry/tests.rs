//! Tests that Raft log entries round-trip, both in memory and through bytes, and that malformed input is an error.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::batch::tests::effect;
use crate::batch_size::NOTE_BYTES_MAX;

fn commit() -> impl Strategy<Value = EntryCommit> {
    (any::<u64>(), any::<Option<u64>>(), vec(effect(), 0..4)).prop_map(|(revision, time_ms, effects)| EntryCommit {
        revision: Revision(revision),
        time_ms,
        effects,
    })
}

fn entry(note: &[u8], commits: &[EntryCommit]) -> Encoded {
    let encoded: Vec<_> =
        commits.iter().map(|commit| (commit.revision, Encoded::at(commit.time_ms, &commit.effects).unwrap())).collect();
    Encoded::entry(note, encoded.iter().map(|(revision, encoded)| (*revision, encoded))).unwrap()
}

proptest! {
    #[test]
    fn entries_round_trip(note in vec(any::<u8>(), 0..40), commits in vec(commit(), 0..4)) {
        let entry = entry(&note, &commits);
        let bytes = entry.to_bytes();
        let read = Encoded::parse(&bytes).unwrap();

        prop_assert_eq!(read.to_bytes(), bytes.clone());
        for encoded in [entry, read] {
            prop_assert_eq!(encoded.note(), &note);
            prop_assert_eq!(encoded.commits(), commits.clone());
        }

        let has_clear = commits.iter().flat_map(|commit| &commit.effects).any(|effect| matches!(effect, Effect::Clear(_)));
        prop_assert_eq!(RawBatch::next(&mut &bytes[..]).unwrap().unwrap().has_clear(), has_clear);
    }

    #[test]
    fn reservations_of_the_commits_cover_the_entry(commits in vec(commit(), 1..4)) {
        let note = [0; NOTE_BYTES_MAX];
        let reserved: usize = commits
            .iter()
            .map(|commit| Encoded::at(commit.time_ms, &commit.effects).unwrap().size().in_entry().bytes())
            .sum();
        prop_assert!(entry(&note, &commits).len() <= reserved);
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in vec(any::<u8>(), 0..100)) {
        let _ = Encoded::parse(&bytes.into());
    }

    #[test]
    fn corrupted_entry_never_panics(
        commits in vec(commit(), 0..3),
        at in any::<prop::sample::Index>(),
        byte in any::<u8>(),
    ) {
        let mut bytes = entry(b"note", &commits).to_bytes().to_vec();
        let at = at.index(bytes.len());
        bytes[at] = byte;

        let bytes_len = bytes.len();
        if let Ok(entry) = Encoded::parse(&bytes.into()) {
            prop_assert!(entry.note().len() <= bytes_len);
            entry.commits();
        }
    }
}

#[test]
fn plain_commit_is_not_an_entry() {
    let effect = Effect::Clear(kvd_types::Database::ZERO);
    assert_eq!(
        Encoded::parse(&Encoded::new([&effect]).unwrap().to_bytes()).err(),
        Some(
            "an entry has no control \
         data"
        )
    );
}
