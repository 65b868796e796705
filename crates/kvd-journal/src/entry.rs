//! An entry of a replicated log: what the members of a cluster tell each other, and any number of commits, as one batch. Its
//! number is its index in the log; each commit in it has its own revision. Knows nothing of what the members say.
//!
//! # Source
//! `docs/format.md`, "Entries of a replicated log".

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kvd_types::{Database, Effect, Revision};

use crate::batch::{BATCH_HEAD_BYTES, COMMIT, Encoded, NOTE, RawBatch, Stamp, Values, database_of, take};
use crate::batch_size::{BatchSize, TooLarge};

/// An entry as the log has it.
#[derive(Clone, Debug)]
pub struct LogEntry {
    /// Its place in the log.
    pub index: Revision,
    /// Of the leader whose it is.
    pub term: u32,
    /// What it holds.
    pub encoded: Encoded,
}

/// A commit in an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryCommit {
    /// Its revision.
    pub revision: Revision,
    /// As in [`Stamp`].
    pub time_ms: Option<u64>,
    /// What it changes.
    pub effects: Vec<Effect<'static>>,
}

impl Encoded {
    /// An entry with this note and these commits. Small values are copied, large ones shared.
    ///
    /// # Errors
    /// [`TooLarge`] at 2 GiB.
    pub fn entry<'a>(
        note: &[u8],
        commits: impl IntoIterator<Item = (Revision, &'a Encoded)>,
    ) -> Result<Encoded, TooLarge> {
        let (mut bytes, mut shared, mut shared_len, mut count) = (BytesMut::new(), Vec::new(), 0, 1);
        bytes.put_slice(&[NOTE, 0, 0, 0]);
        bytes.put_u32_le(u32::try_from(note.len()).unwrap_or(u32::MAX));
        bytes.put_slice(note);
        let mut has_databases = false;
        for (revision, commit) in commits {
            has_databases |= commit.has_databases;
            bytes.put_slice(&[COMMIT, 0, 0, 0]);
            bytes.put_u64_le(revision.0);
            let begin = bytes.len();
            bytes.put_slice(&commit.bytes);
            shared_len += commit.shared.iter().map(|(_, value)| value.len()).sum::<usize>();
            shared.extend(commit.shared.iter().map(|(at, value)| (begin + at, Bytes::clone(value))));
            count += 1 + commit.items_count();
        }
        let len = bytes.len() + shared_len;
        BatchSize::of(BATCH_HEAD_BYTES + len).check()?;
        Ok(Encoded::of_parts(bytes.freeze(), shared, len, count, has_databases))
    }

    /// An entry as another member or this one's own disk has it: the bytes of [`to_bytes`](Encoded::to_bytes).
    ///
    /// # Errors
    /// What is wrong with them.
    pub fn parse(bytes: &Bytes) -> Result<Encoded, &'static str> {
        let mut rest = &bytes[..];
        let batch = RawBatch::next(&mut rest)?.ok_or("an entry is empty")?;
        if !rest.is_empty() {
            return Err("bytes follow an entry");
        }
        if !batch.is_entry {
            return Err("an entry has no note");
        }
        let (mut has_begun, mut has_databases) = (false, false);
        for item in batch.items(Values::Shared(bytes)) {
            let (_, effect) = item?;
            has_begun |= effect.is_none();
            has_databases |= effect.is_some_and(|effect| database_of(&effect) != Database::ZERO);
            if !has_begun {
                return Err("an effect of an entry is of no commit");
            }
        }
        let count = (&bytes[12..]).get_u32_le();
        Ok(Encoded::of_parts(
            bytes.slice(BATCH_HEAD_BYTES..),
            Vec::new(),
            bytes.len() - BATCH_HEAD_BYTES,
            count,
            has_databases,
        ))
    }

    /// All of it in one piece.
    pub fn to_bytes(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(self.len());
        self.parts().for_each(|part| bytes.put_slice(part));
        bytes.freeze()
    }

    /// What the members tell each other; empty where that is nothing.
    pub fn note(&self) -> &[u8] {
        let mut from = &self.bytes[..];
        match take(&mut from, 4) {
            Ok([NOTE, ..]) => {}
            _ => return &[],
        }
        let len = take(&mut from, 4).map_or(0, |mut len| len.get_u32_le() as usize);
        take(&mut from, len).unwrap_or_default()
    }

    /// Its commits, in order.
    pub fn commits(&self) -> Vec<EntryCommit> {
        let bytes = self.to_bytes();
        let mut commits: Vec<EntryCommit> = Vec::new();
        let batch = RawBatch::next(&mut &bytes[..]).expect("it was checked").expect("it has a head");
        for item in batch.items(Values::Copied) {
            let (Stamp { revision, time_ms }, effect) = item.expect("it was checked");
            match effect.map(Effect::into_owned) {
                None => commits.push(EntryCommit { revision, time_ms, effects: Vec::new() }),
                Some(effect) => commits.last_mut().expect("a commit begins before its effects").effects.push(effect),
            }
        }
        commits
    }
}

#[cfg(test)]
mod tests;
