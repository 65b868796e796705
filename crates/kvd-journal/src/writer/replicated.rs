//! The extra operations of a Raft log: truncating its end, and saving the hard state in order with the entries.

use bytes::Bytes;
use kvd_types::Revision;

use super::Writer;
use super::rotate::segment_capacity;
use crate::error::Error;
use crate::record::{Kind, RecordHeader};
use crate::snapshot;

impl Writer {
    pub(super) fn is_replicated(&self) -> bool {
        self.segment.format >= crate::FORMAT_REPLICATED
    }

    /// Durably removes all entries after `last`. After a crash during this call, the log is either truncated or
    /// unchanged.
    ///
    /// Fails without changing anything on a [transient](Error::is_transient) error, and with [`Error::Committed`] if a
    /// snapshot includes any of the entries. Other errors are fatal.
    ///
    /// Panics unless this is a Raft log, because other journals never reuse a revision.
    pub fn truncate_after(&mut self, last: Revision) -> Result<(), Error> {
        assert!(self.is_replicated(), "only a Raft log can be truncated");
        self.check()?;
        self.check_written()?;
        if last >= self.last {
            return Ok(());
        }

        let names = self.disk.list().map_err(Error::trying("list", &self.disk.location()));
        let names = names.map_err(|error| if error.is_transient() { error } else { self.fail(error) })?;
        if let Some(snapshot) = snapshot::revisions(&names).pop().filter(|newest| *newest > last) {
            return Err(Error::Committed { last, snapshot });
        }

        self.sync()?;
        let previous_last = std::mem::replace(&mut self.last, last);
        // The new segment starts after `last`, which invalidates all later entries in earlier segments.
        self.rotate(0, segment_capacity(&self.options, &*self.disk), 0).inspect_err(|_| self.last = previous_last)?;
        self.durable = last;
        self.space.synced(last);
        Ok(())
    }

    /// Saves and fsyncs the member's Raft hard state, after all entries appended so far. It replaces the previous
    /// state.
    ///
    /// After a [transient](Error::is_transient) error, the previous state remains and the vote must not be granted. Other
    /// errors are fatal. Panics unless this is a Raft log.
    pub fn save_hard_state(&mut self, state: Bytes) -> Result<(), Error> {
        assert!(self.is_replicated(), "only a Raft log has a hard state");
        self.check()?;
        self.check_written()?;

        let body_len = u32::try_from(state.len()).expect("the hard state is smaller than 4 GiB");
        let head =
            RecordHeader { body_len, ..RecordHeader::bare(Kind::HardState, self.synced, self.last, self.now_ms) };
        if self.space.take(head.record_bytes(), 0) {
            self.write(head, &[&state]).map_err(|error| self.fail(error))?;
            self.hard_state = Some((head, state));
            self.is_state_pending = false;
            return self.sync();
        }

        // There is no space left, so start a new segment, which begins with the hard state.
        let previous_state = self.hard_state.replace((head, state));
        self.rotate(0, segment_capacity(&self.options, &*self.disk), 0)
            .inspect_err(|_| self.hard_state = previous_state)
    }

    /// Updates the hard state without an fsync, for changes that are safe to lose. It is written with the next append.
    /// Panics unless this is a Raft log.
    pub fn stage_hard_state(&mut self, state: Bytes) {
        assert!(self.is_replicated(), "only a Raft log has a hard state");
        let body_len = u32::try_from(state.len()).expect("the hard state is smaller than 4 GiB");
        let head =
            RecordHeader { body_len, ..RecordHeader::bare(Kind::HardState, self.synced, self.last, self.now_ms) };
        self.hard_state = Some((head, state));
        self.is_state_pending = true;
    }

    /// Writes the hard state after all entries appended so far, without syncing it. Returns `false` if the segment has no space
    /// for it, in which case the caller must use [`save_hard_state`](Writer::save_hard_state). Every error is fatal.
    pub fn append_hard_state(&mut self, state: Bytes) -> Result<bool, Error> {
        self.check()?;
        if self.has_unwritten() {
            return Ok(false);
        }

        let previous_state = self.hard_state.clone();
        let was_pending = self.is_state_pending;
        self.stage_hard_state(state);
        self.write_pending_state()?;

        let is_written = !self.is_state_pending;
        if !is_written {
            self.hard_state = previous_state;
            self.is_state_pending = was_pending;
        }
        Ok(is_written)
    }

    /// Writes a pending hard state, if there is unreserved space for it.
    pub(super) fn write_pending_state(&mut self) -> Result<(), Error> {
        let Some((head, state)) = self.reserve_pending_state() else { return Ok(()) };
        let written = self.write_records([(head, &[&state])]);
        match self.note_state_written(head, written) {
            // The next append tries again.
            Err(Error::Unwritten { .. }) => Ok(()),
            written => written,
        }
    }

    /// Writes one record to reserved space. A pending hard state precedes it in the same system call, if there is unreserved
    /// space for that. After [`Error::Unwritten`] the write can be retried; any other error is fatal.
    pub(super) fn write_after_pending_state(&mut self, head: RecordHeader, body: &[&[u8]]) -> Result<(), Error> {
        let Some((state_head, state)) = self.reserve_pending_state() else { return self.write_records([(head, body)]) };
        let written = self.write_records([(state_head, &[&state]), (head, body)]);
        self.note_state_written(state_head, written)
    }

    /// Returns the record of a pending hard state, if it has got disk space.
    fn reserve_pending_state(&mut self) -> Option<(RecordHeader, Bytes)> {
        let (head, state) = self.hard_state.as_ref().filter(|_| self.is_state_pending)?;
        let head = RecordHeader { synced: self.synced, revision: self.last, now_ms: self.now_ms, ..*head };
        self.space.take(head.record_bytes(), 0).then(|| (head, state.clone()))
    }

    fn note_state_written(&mut self, head: RecordHeader, written: Result<(), Error>) -> Result<(), Error> {
        match &written {
            Ok(()) => self.is_state_pending = false,
            Err(Error::Unwritten { .. }) => self.space.release(head.record_bytes()),
            Err(_) => {}
        }
        written
    }

    /// Returns the latest hard state, which may come from an earlier process.
    pub fn hard_state(&self) -> Option<&Bytes> {
        self.hard_state.as_ref().map(|(_, state)| state)
    }
}
