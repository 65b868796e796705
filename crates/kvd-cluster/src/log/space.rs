//! Reserves, preallocates and reports the log's disk space.

use std::sync::mpsc::channel;

use kvd_journal::{BatchSize, Encoded, JournalSpace, Purpose, Reservation, ReserveError};
use kvd_types::Revision;
use tokio::sync::oneshot;

use super::inbox::Command;
use super::{Log, State};
use crate::protocol::wire::LogSpace;

impl Log {
    pub(crate) fn space(&self) -> &JournalSpace {
        &self.0.space
    }

    /// Reserves disk space for an entry received from the leader. Fails if the disk is full or the log has failed.
    ///
    /// Any entry may use the space for deletes, because a follower cannot skip an entry. The leader keeps that space free.
    pub(crate) async fn reserve_entry(&self, entry: &Encoded) -> Result<Reservation, ReserveError> {
        let mut reserved = self.reserve(entry.size(), Purpose::Write).await;
        if reserved.is_err() {
            reserved = self.reserve(entry.size(), Purpose::Delete).await;
        }

        if let Err(ReserveError::DiskFull { .. }) = reserved {
            self.state().has_rejected_entry = true;
        }
        reserved
    }

    /// Preallocates space for `bytes` of further writes. Fails if the disk is full or the log has failed.
    pub(crate) async fn allocate(&self, bytes: u64) -> Result<(), ReserveError> {
        self.reserve(BatchSize::EMPTY.put(0, bytes as usize, 0), Purpose::Write).await.map(drop)
    }

    async fn reserve(&self, size: BatchSize, purpose: Purpose) -> Result<Reservation, ReserveError> {
        let last = Revision(self.state().last.map_or(0, |last| last.index));
        let mut reserved = self.0.space.reserve(size, purpose, last);

        while let Err(ReserveError::Wait { .. } | ReserveError::Behind) = reserved {
            let (done, repeated) = oneshot::channel();
            self.send(Command::Reserve { size, purpose, done });
            reserved = repeated.await.unwrap_or(Err(ReserveError::Failed));
        }
        reserved
    }

    /// Blocks until a writer whose reservation was rejected may retry.
    pub(crate) fn ensure_space(&self) {
        // The caller may be on a runtime thread, where blocking on a tokio channel panics.
        let (done, allocated) = channel();
        self.send(Command::EnsureSpace(Box::new(move || _ = done.send(()))));
        // If the log has stopped, the caller's next reservation fails.
        let _ = allocated.recv();
    }

    /// Returns what a follower reports to its leader.
    pub(crate) fn report_space(&self) -> LogSpace {
        let state = self.state();
        LogSpace {
            last: state.last.map_or(0, |last| last.index),
            free_bytes: self.0.space.free_bytes(),
            headroom_bytes: self.0.space.headroom(),
            is_full: self.0.space.is_exhausted(),
            is_stuck: state.has_rejected_entry,
        }
    }

    /// Returns the [`written_bytes`](JournalSpace::written_bytes) at the end of the entry at `index`, even if that entry has yet
    /// to be written. The entries between it and the last durable one count without their record headers. Returns `None` if the
    /// later entries are not all cached.
    pub(crate) fn position_of(&self, index: u64) -> Option<u64> {
        let state = self.state();
        let pending_bytes = state.bytes_between(state.durable, index)?;
        let later_bytes = state.bytes_between(index, state.durable)?;
        Some((state.durable_bytes + pending_bytes).saturating_sub(later_bytes))
    }
}

impl State {
    /// Returns the size of the entries after `after` and up to `through`, or `None` if they are not all cached.
    fn bytes_between(&self, after: u64, through: u64) -> Option<u64> {
        let following = self.last.map_or(0, |last| last.index).saturating_sub(after);
        let first = self.newest.len().checked_sub(following as usize)?;
        let entries = self.newest.range(first..).take(through.saturating_sub(after) as usize);
        Some(entries.map(|entry| entry.encoded.size().bytes() as u64).sum())
    }
}
