//! Reads log entries that are no longer cached in memory. Finding an entry requires scanning its segment from the
//! start, so the entries after it are buffered for the next read, which usually wants them.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use kvd_journal::{Disk, Error, LogEntry, entries_between};
use kvd_types::Revision;

use super::outline::Outline;
use crate::protocol::control::LogPosition;
use crate::protocol::entry::from_log;

/// The part of the log that is loaded into memory at startup.
#[derive(Default)]
pub(crate) struct LoadedLog {
    pub(crate) newest: VecDeque<LogEntry>,
    pub(crate) newest_bytes: usize,
    pub(crate) outline: Outline,
    pub(crate) last: Option<LogPosition>,
}

impl LoadedLog {
    /// Scans all entries after `purged`, keeping the newest ones up to `bytes_max`.
    pub(crate) fn read(
        disk: &dyn Disk,
        purged: Option<LogPosition>,
        last: Revision,
        bytes_max: usize,
    ) -> Result<LoadedLog, Error> {
        let mut loaded = LoadedLog::default();
        let purged = purged.map_or(0, |purged| purged.index);
        if last.0 <= purged {
            return Ok(loaded);
        }

        entries_between(disk, Revision(purged), last, &mut |entry| {
            let undecodable = |cause| Error::Io { action: "read", file: "the log".to_owned(), cause };
            let decoded = from_log(entry.clone()).map_err(undecodable)?;
            loaded.outline.push(&decoded);
            loaded.last = Some(LogPosition::from(&decoded.log_id));

            loaded.newest_bytes += entry.encoded.memory_bytes();
            loaded.newest.push_back(entry);
            while loaded.newest_bytes > bytes_max
                && let Some(oldest) = loaded.newest.pop_front()
            {
                loaded.newest_bytes -= oldest.encoded.memory_bytes();
            }
            Ok(())
        })?;
        Ok(loaded)
    }
}

/// A read-ahead reader for entries that are only on disk.
pub(crate) struct DiskReader {
    disk: Arc<dyn Disk>,
    /// Contiguous entries that were read ahead and not yet requested.
    ahead: Mutex<VecDeque<LogEntry>>,
}

impl DiskReader {
    pub(crate) fn new(disk: Arc<dyn Disk>) -> DiskReader {
        DiskReader { disk, ahead: Mutex::default() }
    }

    /// Returns the entries in `start..end`, up to about `bytes_max` bytes but at least one. Read-ahead stops after
    /// `ahead_bytes` or at `kept_from`, where the in-memory cache starts.
    pub(crate) fn read(
        &self,
        start: u64,
        end: u64,
        kept_from: u64,
        bytes_max: usize,
        ahead_bytes: usize,
    ) -> io::Result<Vec<LogEntry>> {
        let mut ahead = self.ahead.lock().unwrap_or_else(PoisonError::into_inner);
        while ahead.pop_front_if(|entry| entry.index.0 < start).is_some() {}
        if ahead.front().is_none_or(|entry| entry.index.0 != start) {
            *ahead = self.read_disk(start, kept_from, ahead_bytes)?;
        }

        let mut found = Vec::new();
        let mut bytes = 0;
        while let Some(next) = ahead.front().filter(|entry| entry.index.0 < end) {
            bytes += next.encoded.size().bytes();
            if !found.is_empty() && bytes > bytes_max {
                break;
            }
            found.extend(ahead.pop_front());
        }
        Ok(found)
    }

    fn read_disk(&self, start: u64, end: u64, ahead_bytes: usize) -> io::Result<VecDeque<LogEntry>> {
        let mut found = VecDeque::new();
        let mut bytes = 0;
        let read = entries_between(&*self.disk, Revision(start - 1), Revision(end - 1), &mut |entry| {
            bytes += entry.encoded.size().bytes();
            if !found.is_empty() && bytes > ahead_bytes {
                return Err(Error::Closed); // stops the scan early
            }
            found.push_back(entry);
            Ok(())
        });

        match read {
            Err(Error::Closed) if !found.is_empty() => {}
            read => read.map_err(io::Error::other)?,
        }
        Ok(found)
    }

    /// Clears the read-ahead buffer, whose entries may have been truncated.
    pub(crate) fn forget(&self) {
        self.ahead.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }
}
