//! The commits of one record, as they were read: bytes whose checksum is right, to be decoded by whichever thread likes. Knows
//! which file they are from, for messages; applies nothing.

use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use kvd_types::{Database, Effect, Revision};

use crate::batch::{Encoded, RawBatch, Stamp, Values, database_of};
use crate::entry::LogEntry;
use crate::error::Error;
use crate::record::Head;

/// Commits that were written at once, in the order of their revisions, which have no gaps.
#[derive(Clone, Debug)]
pub struct Group {
    file: Arc<str>,
    /// Of the record, in the file.
    offset: u64,
    first: Revision,
    count: u32,
    term: u32,
    /// Those before are known, those after were taken back.
    wanted: RangeInclusive<Revision>,
    body: Bytes,
}

/// What one commit did, as the journal tells it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Commit {
    /// Its revision.
    pub revision: Revision,
    /// Of the leader whose it is; 0 without replication.
    pub term: u32,
    /// As in [`Stamp`].
    pub time_ms: Option<u64>,
    /// What it changed.
    pub effects: Vec<Effect<'static>>,
}

impl Group {
    /// Of a record and its body, without the commits that are not `wanted`.
    pub(crate) fn new(
        file: &Arc<str>,
        offset: u64,
        head: &Head,
        wanted: RangeInclusive<Revision>,
        body: Bytes,
    ) -> Group {
        let Head { revision: first, count, term, .. } = *head;
        Group { file: Arc::clone(file), offset, first, count, term, wanted, body }
    }

    /// How many commits are wanted.
    pub fn commits_count(&self) -> u64 {
        let end = (self.first.0 + u64::from(self.count)).min(self.wanted.end().0.saturating_add(1));
        end.saturating_sub(self.first.max(*self.wanted.start()).0)
    }

    /// Bytes of all commits.
    pub fn bytes(&self) -> u64 {
        self.body.len() as u64
    }

    /// Whether one of them is a clear: who applies keys by several threads has to wait for all of them there.
    pub fn has_clear(&self) -> bool {
        let mut body = &self.body[..];
        // What can't be read is an error of `effects`.
        std::iter::from_fn(|| RawBatch::next(&mut body).ok().flatten()).any(RawBatch::has_clear)
    }

    /// Shows each effect with its commit's stamp, in order. A value that is kept may keep all of the group's bytes, but for
    /// one of [`COPIED_BYTES_MIN`](crate::COPIED_BYTES_MIN) or more.
    ///
    /// # Errors
    /// Damage, after some effects were shown; or what `visit` returns.
    pub fn effects<'a>(&'a self, mut visit: impl FnMut(Stamp, Effect<'a>) -> Result<(), Error>) -> Result<(), Error> {
        self.batches(|batch| {
            let is_wanted = self.wanted.contains(&batch.stamp.revision);
            batch.effects(Values::Shared(&self.body)).try_for_each(|effect| {
                let (stamp, effect) = effect.map_err(|what| self.damaged(what))?;
                if is_wanted { visit(stamp, effect) } else { Ok(()) }
            })
        })
    }

    /// Whether some effect is of another database than 0.
    pub(crate) fn has_databases(&self) -> Result<bool, Error> {
        let mut has_databases = false;
        self.effects(|_, effect| {
            has_databases |= database_of(&effect) != Database::ZERO;
            Ok(())
        })?;
        Ok(has_databases)
    }

    /// Reads all of it, and keeps nothing.
    pub(crate) fn check(&self) -> Result<(), Error> {
        self.effects(|_, _| Ok(()))
    }

    /// Shows each commit, in order.
    ///
    /// # Errors
    /// As for [`effects`](Group::effects).
    pub fn commits(&self, visit: &mut dyn FnMut(Commit) -> Result<(), Error>) -> Result<(), Error> {
        self.batches(|batch| {
            let Stamp { revision, time_ms } = batch.stamp;
            let effects = batch.effects(Values::Copied).map(|effect| effect.map(|(_, effect)| effect.into_owned()));
            let effects = effects.collect::<Result<_, _>>().map_err(|what| self.damaged(what))?;
            let commit = Commit { revision, term: self.term, time_ms, effects };
            if self.wanted.contains(&revision) { visit(commit) } else { Ok(()) }
        })
    }

    /// Whose leader's they are; 0 without replication.
    pub fn term(&self) -> u32 {
        self.term
    }

    /// Shows the bytes of each commit, in order.
    ///
    /// # Errors
    /// Damage, or what `visit` returns.
    pub(crate) fn raw(&self, mut visit: impl FnMut(&[u8]) -> Result<(), Error>) -> Result<(), Error> {
        self.batches(|batch| if self.wanted.contains(&batch.stamp.revision) { visit(batch.whole) } else { Ok(()) })
    }

    /// Shows each entry of a replicated log, in order.
    ///
    /// # Errors
    /// Damage, or what `visit` returns.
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

    /// All batches, revisions from the first on without gaps, and as many as the record says.
    fn batches<'a>(&'a self, mut visit: impl FnMut(RawBatch<'a>) -> Result<(), Error>) -> Result<(), Error> {
        let (mut body, mut expected, mut count) = (&self.body[..], self.first, 0);
        while let Some(batch) = RawBatch::next(&mut body).map_err(|what| self.damaged(what))? {
            if batch.stamp.revision != expected {
                let found = batch.stamp.revision;
                return Err(self.damaged(format!("a batch is of revision {found} where {expected} comes next")));
            }
            visit(batch)?;
            expected.0 += 1;
            count += 1;
        }
        if count == self.count {
            Ok(())
        } else {
            Err(self.damaged(format!("a group has {count} batches, and says {}", self.count)))
        }
    }

    fn damaged(&self, what: impl Into<String>) -> Error {
        Error::damaged(&self.file, self.offset, what)
    }
}
