//! The commits of one journal record. Their checksum has been verified, and decoding is deferred so that any thread can
//! do it.

use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use kvd_types::{Effect, Revision};

use crate::batch::{Encoded, RawBatch, Stamp, Values};
use crate::entry::LogEntry;
use crate::error::Error;
use crate::record::RecordHeader;

/// Commits that were written as one record, with consecutive revisions.
#[derive(Clone, Debug)]
pub struct Group {
    file: Arc<str>,
    /// The record's offset in the file.
    offset: u64,
    first: Revision,
    count: u32,
    term: u32,
    /// The revisions to yield. The caller already has earlier ones, and later ones were truncated.
    wanted: RangeInclusive<Revision>,
    body: Bytes,
}

/// A decoded commit from the journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Commit {
    pub revision: Revision,
    /// The Raft term, or 0 on a standalone server.
    pub term: u32,
    /// The wall-clock time in ms since the Unix epoch, if it was recorded.
    pub time_ms: Option<u64>,
    pub effects: Vec<Effect<'static>>,
}

impl Group {
    /// Wraps a record's body. Commits outside `wanted` are skipped.
    pub(crate) fn new(
        file: &Arc<str>,
        offset: u64,
        head: &RecordHeader,
        wanted: RangeInclusive<Revision>,
        body: Bytes,
    ) -> Group {
        let RecordHeader { revision: first, count, term, .. } = *head;
        Group { file: Arc::clone(file), offset, first, count, term, wanted, body }
    }

    /// Returns the number of commits in the wanted range.
    pub fn commits_count(&self) -> u64 {
        let end = (self.first.0 + u64::from(self.count)).min(self.wanted.end().0.saturating_add(1));
        end.saturating_sub(self.first.max(*self.wanted.start()).0)
    }

    /// Returns the encoded size of all commits.
    pub fn bytes(&self) -> u64 {
        self.body.len() as u64
    }

    /// Returns whether the group contains a clear, which is a barrier for all threads during parallel replay.
    pub fn has_clear(&self) -> bool {
        let mut body = &self.body[..];
        // `effects` reports malformed data.
        std::iter::from_fn(|| RawBatch::next(&mut body).ok().flatten()).any(RawBatch::has_clear)
    }

    /// Calls `visit` for each effect with its commit's stamp, in order. Retaining a value smaller than
    /// [`COPIED_BYTES_MIN`](crate::COPIED_BYTES_MIN) keeps the group's entire buffer alive. Damage may be found after
    /// some effects were visited.
    pub fn effects<'a>(&'a self, visit: impl FnMut(Stamp, Effect<'a>) -> Result<(), Error>) -> Result<(), Error> {
        self.decode_effects(Values::Shared(&self.body), visit)
    }

    fn decode_effects<'a>(
        &'a self,
        values: Values<'a>,
        mut visit: impl FnMut(Stamp, Effect<'a>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.batches(|batch| {
            let is_wanted = self.wanted.contains(&batch.stamp.revision);
            batch.effects(values).try_for_each(|effect| {
                let (stamp, effect) = effect.map_err(|what| self.damaged(what))?;
                if is_wanted { visit(stamp, effect) } else { Ok(()) }
            })
        })
    }

    /// Validates the group by decoding all of it.
    pub(crate) fn check(&self) -> Result<(), Error> {
        self.decode_effects(Values::Skipped, |_, _| Ok(()))
    }

    /// Calls `visit` for each commit, in order. Stops at damage or at the first error from `visit`.
    pub fn commits(&self, visit: &mut dyn FnMut(Commit) -> Result<(), Error>) -> Result<(), Error> {
        self.batches(|batch| {
            let Stamp { revision, time_ms } = batch.stamp;
            let effects = batch.effects(Values::Copied).map(|effect| effect.map(|(_, effect)| effect.into_owned()));
            let effects = effects.collect::<Result<_, _>>().map_err(|what| self.damaged(what))?;
            let commit = Commit { revision, term: self.term, time_ms, effects };
            if self.wanted.contains(&revision) { visit(commit) } else { Ok(()) }
        })
    }

    /// Returns the Raft term of the commits, or 0 on a standalone server.
    pub fn term(&self) -> u32 {
        self.term
    }

    /// Calls `visit` with the encoded bytes of each commit, in order.
    pub(crate) fn raw(&self, mut visit: impl FnMut(&[u8]) -> Result<(), Error>) -> Result<(), Error> {
        self.batches(|batch| if self.wanted.contains(&batch.stamp.revision) { visit(batch.whole) } else { Ok(()) })
    }

    /// Returns a shared reference to a commit that [`raw`](Group::raw) has yielded.
    pub(crate) fn share(&self, batch: &[u8]) -> Bytes {
        self.body.slice_ref(batch)
    }

    /// Calls `visit` for each Raft log entry, in order. Stops at damage or at the first error from `visit`.
    pub fn entries(&self, visit: &mut dyn FnMut(LogEntry) -> Result<(), Error>) -> Result<(), Error> {
        self.batches(|batch| {
            let index = batch.stamp.revision;
            if !self.wanted.contains(&index) {
                return Ok(());
            }
            let encoded = Encoded::parse(&self.body.slice_ref(batch.whole)).map_err(|what| self.damaged(what))?;
            visit(LogEntry { index, term: self.term, encoded })
        })
    }

    /// Calls `visit` for each batch, and checks that the revisions are consecutive and that the count matches the
    /// record header.
    fn batches<'a>(&'a self, mut visit: impl FnMut(RawBatch<'a>) -> Result<(), Error>) -> Result<(), Error> {
        let mut body = &self.body[..];
        let mut expected = self.first;
        let mut count = 0;

        while let Some(batch) = RawBatch::next(&mut body).map_err(|what| self.damaged(what))? {
            if batch.stamp.revision != expected {
                let found = batch.stamp.revision;
                return Err(self.damaged(format!("expected a batch of revision {expected}, found revision {found}")));
            }

            visit(batch)?;
            expected.0 += 1;
            count += 1;
        }

        if count == self.count {
            Ok(())
        } else {
            Err(self.damaged(format!("a group has {count} batches, but its header says {}", self.count)))
        }
    }

    /// Returns the error for damage in this group.
    pub fn damaged(&self, what: impl Into<String>) -> Error {
        Error::damaged(&self.file, self.offset, what)
    }
}
