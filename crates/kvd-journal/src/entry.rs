//! Encodes a Raft log entry as one batch: opaque control data (the note), followed by any number of commits. The batch
//! is numbered by its log index, and each commit has its own revision. See "Entries of a replicated log" in
//! `docs/internals/format.md`.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kvd_types::{Effect, Revision};

use crate::batch::{COMMIT, Encoded, NOTE, RawBatch, Stamp, Values, take};
use crate::batch_size::{BATCH_HEAD_BYTES, BatchSize, TooLarge};

/// A Raft log entry with its index and term.
#[derive(Clone, Debug)]
pub struct LogEntry {
    pub index: Revision,
    pub term: u32,
    pub encoded: Encoded,
}

/// A commit within a Raft log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryCommit {
    pub revision: Revision,
    /// The wall-clock time in ms since the Unix epoch, if it was recorded.
    pub time_ms: Option<u64>,
    pub effects: Vec<Effect<'static>>,
}

impl Encoded {
    /// Encodes a Raft log entry from `note` and `commits`. Small values are copied and large ones are shared. Fails at
    /// 2 GiB or more.
    pub fn entry<'a>(
        note: &[u8],
        commits: impl IntoIterator<Item = (Revision, &'a Encoded)>,
    ) -> Result<Encoded, TooLarge> {
        let mut bytes = BytesMut::new();
        let mut shared = Vec::new();
        let mut shared_len = 0;
        let mut count = 1;

        bytes.put_slice(&[NOTE, 0, 0, 0]);
        bytes.put_u32_le(u32::try_from(note.len()).unwrap_or(u32::MAX));
        bytes.put_slice(note);

        for (revision, commit) in commits {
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
        Ok(Encoded::of_parts(bytes.freeze(), shared, len, count))
    }

    /// Validates an entry in the form that [`to_bytes`](Encoded::to_bytes) produces, as read from disk or from another
    /// member. Fails with a description if it is malformed.
    pub fn parse(bytes: &Bytes) -> Result<Encoded, &'static str> {
        let mut rest = &bytes[..];
        let batch = RawBatch::next(&mut rest)?.ok_or("an entry is empty")?;
        if !rest.is_empty() {
            return Err("extra bytes follow an entry");
        }
        if !batch.is_entry {
            return Err("an entry has no control data");
        }

        let mut has_commit = false;
        for item in batch.items(Values::Skipped) {
            let (_, effect) = item?;
            has_commit |= effect.is_none();
            if !has_commit {
                return Err("an effect in an entry belongs to no commit");
            }
        }

        let count = (&bytes[12..]).get_u32_le();
        let items = bytes.slice(BATCH_HEAD_BYTES..);
        Ok(Encoded::of_parts(items, Vec::new(), bytes.len() - BATCH_HEAD_BYTES, count))
    }

    /// Copies the batch into one contiguous buffer.
    pub fn to_bytes(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(self.len());
        for part in self.parts() {
            bytes.put_slice(part);
        }
        bytes.freeze()
    }

    /// Returns the entry's control data, or an empty slice if there is none.
    pub fn note(&self) -> &[u8] {
        let mut from = &self.bytes[..];
        match take(&mut from, 4) {
            Ok([NOTE, ..]) => {}
            _ => return &[],
        }

        let len = take(&mut from, 4).map_or(0, |mut len| len.get_u32_le() as usize);
        take(&mut from, len).unwrap_or_default()
    }

    /// Decodes the entry's commits, in order. Retaining a value smaller than [`COPIED_BYTES_MIN`](crate::COPIED_BYTES_MIN)
    /// keeps the entire entry alive.
    pub fn commits(&self) -> Vec<EntryCommit> {
        let items = if self.shared.is_empty() { self.bytes.clone() } else { self.to_bytes().slice(BATCH_HEAD_BYTES..) };
        // Each commit of an entry has its own revision, so the batch needs none.
        let batch = RawBatch::of_items(Revision(0), self.items_count(), &items).expect("the entry was validated");

        let mut commits: Vec<EntryCommit> = Vec::new();
        for item in batch.items(Values::Shared(&items)) {
            let (Stamp { revision, time_ms }, effect) = item.expect("the entry was validated");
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
