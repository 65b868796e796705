//! Work that shortens later fsyncs. None of it changes what the journal contains or when it is durable.

use std::sync::Arc;

use super::{Policy, Writer};
use crate::error::Error;

/// The number of bytes that are filled with zeros at once, ahead of small records that are fsynced one by one.
const INITIALIZED_BYTES: u64 = 256 << 10;

/// The largest record that is followed by zeros. For larger records, writing every block twice costs more than it saves.
const INITIALIZED_RECORD_BYTES_MAX: u64 = 32 << 10;

/// The unsynced bytes after which the disk starts to write them.
const WRITEBACK_BYTES: u64 = 4 << 20;

impl Writer {
    /// Prepares for the next fsyncs, after a record of `bytes` has been written.
    pub(super) fn prepare_sync(&mut self, bytes: u64) -> Result<(), Error> {
        // A Raft log syncs each append itself, unless a shared journal does that.
        let is_synced_at_once = self.options.policy == Policy::Always || self.is_replicated() && !self.is_sharing();
        match self.options.policy {
            _ if is_synced_at_once && bytes <= INITIALIZED_RECORD_BYTES_MAX => self.initialize_ahead()?,
            _ if self.is_replicated()
                && let Some(write_back) = self.take_writeback() =>
            {
                write_back()
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns a call that makes the disk write the unsynced records, once there are enough of them. The disk would otherwise be
    /// idle between fsyncs, which would take longer. The call can block, and does not need the writer.
    pub fn take_writeback(&mut self) -> Option<impl FnOnce() + use<>> {
        let range = self.written_back.max(self.synced)..self.end;
        if self.options.policy == Policy::Always || range.end - range.start < WRITEBACK_BYTES {
            return None;
        }

        self.written_back = range.end;
        let file = Arc::clone(&self.file);
        Some(move || file.start_writeback(range))
    }

    /// Writes zeros to the space that the next records will use.
    ///
    /// The first write to a preallocated block changes the file's metadata, which doubles the time of the following fsync. One
    /// large write pays that cost for many small records.
    fn initialize_ahead(&mut self) -> Result<(), Error> {
        let from = self.initialized.max(self.end);
        if from >= (self.end + INITIALIZED_RECORD_BYTES_MAX).min(self.segment.size) {
            return Ok(());
        }

        self.initialized = (from + INITIALIZED_BYTES).min(self.segment.size);
        match self.file.initialize(from..self.initialized).map_err(Error::appending(&self.segment.name(), 0)) {
            // The zeros are optional. If the disk is full, the next record reports that.
            Err(error) if error.is_transient() => Ok(()),
            result => result.map_err(|error| self.fail(error)),
        }
    }
}
