//! Fsyncs the journal, and writes the marks that record how much of it is durable.
//!
//! An fsync has three steps, so that a caller can let other threads append meanwhile: [`Writer::begin_sync`],
//! [`PendingSync::run`] and [`Writer::finish_sync`]. Only appends may come between them, because they never fsync. The
//! kernel reports a failed write to only one of two concurrent fsyncs, so the other would wrongly succeed.

use std::io;
use std::sync::Arc;

use kvd_failpoints::failpoint;
use kvd_types::Revision;

use super::{Policy, Writer};
use crate::disk::DiskFile;
use crate::error::Error;
use crate::journal_space::AHEAD_MAX;
use crate::record::{HEAD_BYTES, Kind, RecordHeader};

/// An fsync that has not run yet.
#[must_use]
pub struct PendingSync {
    file: Arc<dyn DiskFile>,
    covered: Covered,
}

/// The result of an fsync, for [`Writer::finish_sync`].
#[must_use]
pub struct FinishedSync {
    result: io::Result<()>,
    covered: Covered,
}

/// The part of the journal that was written before an fsync began.
struct Covered {
    segment: u64,
    end: u64,
    last: Revision,
}

impl PendingSync {
    pub fn run(self) -> FinishedSync {
        FinishedSync { result: self.file.sync(), covered: self.covered }
    }
}

impl Writer {
    /// Returns whether the policy requires an fsync, which the caller must then perform. `now_ms` is monotonic time.
    pub fn take_due_sync(&mut self, now_ms: u64) -> bool {
        let is_due = match self.options.policy {
            Policy::Always => true,
            Policy::Interval(ms) => now_ms.saturating_sub(self.synced_at_ms) >= ms,
            Policy::Off => false,
        };

        // Fsync well before reservations would be rejected for running too far ahead.
        let is_behind = self.last.0 - self.durable.0 >= AHEAD_MAX / 2;
        if self.end == self.synced || !(is_due || is_behind) {
            return false;
        }

        self.synced_at_ms = now_ms;
        true
    }

    /// Fsyncs if the policy requires it, and returns whether it did. A failed fsync is fatal.
    pub fn sync_if_due(&mut self, now_ms: u64) -> Result<bool, Error> {
        self.check()?;
        let is_due = self.take_due_sync(now_ms);
        if is_due {
            self.sync()?;
        }
        Ok(is_due)
    }

    /// Returns the monotonic time at which the next interval fsync is due, or `None` if none is pending.
    pub fn sync_due_ms(&self) -> Option<u64> {
        match self.options.policy {
            Policy::Interval(ms) if self.end > self.synced => Some(self.synced_at_ms.saturating_add(ms)),
            _ => None,
        }
    }

    /// Fsyncs everything that was appended. A failure is fatal. This does not restore commits in a deleted segment; see
    /// [`lost`](Writer::lost).
    pub fn sync(&mut self) -> Result<(), Error> {
        match self.begin_sync()? {
            Some(pending) => self.finish_sync(pending.run()),
            None => Ok(()),
        }
    }

    /// Returns an fsync of everything that was appended, or `None` if all of it is durable.
    pub fn begin_sync(&self) -> Result<Option<PendingSync>, Error> {
        self.check()?;
        let covered = Covered { segment: self.segment.number, end: self.end, last: self.last };
        Ok((self.end > self.synced).then(|| PendingSync { file: Arc::clone(&self.file), covered }))
    }

    /// Records what an fsync has made durable. A failure is fatal.
    pub fn finish_sync(&mut self, FinishedSync { result, covered }: FinishedSync) -> Result<(), Error> {
        assert_eq!(covered.segment, self.segment.number, "no segment starts during an fsync");
        if let Err(error) = result {
            let error = Error::io("sync", &self.segment.name())(error);
            return Err(if failpoint!(SyncRetried) { error } else { self.fail(error) });
        }

        self.synced = covered.end;
        self.durable = if failpoint!(SyncCoversLaterAppends) { self.last } else { covered.last };
        self.space.synced(self.durable);
        if let Some(unshared) = &mut self.unshared {
            assert_eq!(covered.end, self.end, "a log with a shared journal is not appended to during an fsync");
            unshared.restart_at(self.end);
        }
        Ok(())
    }

    /// Returns whether another thread is fsyncing the segment or starting its writeback. A write can then have to wait for the
    /// file system's journal.
    pub fn is_syncing(&self) -> bool {
        Arc::strong_count(&self.file) > 1
    }

    /// Writes a mark record with the durable offset and the time, fsyncing before and after. Call this when the store
    /// is idle: without a later record, corruption of the last group would look like a torn write.
    ///
    /// Returns false if no mark was needed or there was no space. Every error is fatal.
    pub fn mark(&mut self, now_ms: u64) -> Result<bool, Error> {
        self.sync()?;
        let is_marked = self.append_mark(now_ms)?;
        self.sync()?;
        Ok(is_marked)
    }

    /// Works like [`mark`](Writer::mark), but leaves both fsyncs to the caller. Writes no mark while any record is not durable.
    pub fn append_mark(&mut self, now_ms: u64) -> Result<bool, Error> {
        let is_current = self.end == self.marked && now_ms == self.now_ms;
        if is_current || self.end > self.synced || self.has_unwritten() {
            return Ok(false);
        }

        self.now_ms = now_ms;
        self.write_mark()
    }

    pub(super) fn write_mark(&mut self) -> Result<bool, Error> {
        if !self.space.take(HEAD_BYTES as u64, 0) {
            return Ok(false);
        }

        match self.write(RecordHeader::bare(Kind::Mark, self.synced, self.last, self.now_ms), &[]) {
            Err(Error::Unwritten { .. }) => {
                self.space.release(HEAD_BYTES as u64);
                return Ok(false);
            }
            written => written?,
        };

        self.marked = self.end;
        Ok(true)
    }
}
