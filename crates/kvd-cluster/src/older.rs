//! Entries that are on disk alone. To find one there, its segment is read from the begin: so what follows is kept for the next
//! question, which mostly asks for it.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use kvd_journal::{Disk, Error, LogEntry, entries_between};
use kvd_types::Revision;

use crate::note::At;

/// What a start keeps of the log.
#[derive(Default)]
pub(crate) struct Kept {
    pub(crate) newest: VecDeque<LogEntry>,
    pub(crate) newest_bytes: usize,
    /// The last entry of each leader.
    pub(crate) ends: Vec<At>,
}

impl Kept {
    /// Reads all entries behind `purged`, once.
    ///
    /// # Errors
    /// As [`entries_between`].
    pub(crate) fn read(disk: &dyn Disk, purged: Option<At>, last: Revision, bytes_max: usize) -> Result<Kept, Error> {
        let (mut kept, purged) = (Kept::default(), purged.map_or(0, |purged| purged.index));
        if last.0 <= purged {
            return Ok(kept);
        }
        entries_between(disk, Revision(purged), last, &mut |entry| {
            let at = At { term: entry.term.into(), index: entry.index.0 };
            match kept.ends.last_mut().filter(|end| end.term == at.term) {
                Some(end) => *end = at,
                None => kept.ends.push(at),
            }
            kept.newest_bytes += entry.encoded.memory_bytes();
            kept.newest.push_back(entry);
            while kept.newest_bytes > bytes_max
                && let Some(oldest) = kept.newest.pop_front()
            {
                kept.newest_bytes -= oldest.encoded.memory_bytes();
            }
            Ok(())
        })?;
        Ok(kept)
    }
}

/// Reads the others.
pub(crate) struct Older {
    disk: Arc<dyn Disk>,
    /// Entries without a gap, which were read and not asked for yet.
    ahead: Mutex<VecDeque<LogEntry>>,
    /// Bytes of entries that are read from disk at once, about.
    ahead_bytes: usize,
}

impl Older {
    pub(crate) fn new(disk: Arc<dyn Disk>, ahead_bytes: usize) -> Older {
        Older { disk, ahead: Mutex::default(), ahead_bytes }
    }

    /// Entries from `start` on, before `end`: at least one, and no more than about `bytes_max`. Those from `kept_from` on are in
    /// memory.
    ///
    /// # Errors
    /// They can't be read.
    pub(crate) fn read(&self, start: u64, end: u64, kept_from: u64, bytes_max: usize) -> io::Result<Vec<LogEntry>> {
        let mut ahead = self.ahead.lock().unwrap_or_else(PoisonError::into_inner);
        while ahead.pop_front_if(|entry| entry.index.0 < start).is_some() {}
        if ahead.front().is_none_or(|entry| entry.index.0 != start) {
            *ahead = self.read_disk(start, kept_from)?;
        }
        let (mut found, mut bytes) = (Vec::new(), 0);
        while let Some(next) = ahead.front().filter(|entry| entry.index.0 < end) {
            bytes += next.encoded.size().bytes();
            if !found.is_empty() && bytes > bytes_max {
                break;
            }
            found.extend(ahead.pop_front());
        }
        Ok(found)
    }

    fn read_disk(&self, start: u64, end: u64) -> io::Result<VecDeque<LogEntry>> {
        let (mut found, mut bytes) = (VecDeque::new(), 0);
        let read = entries_between(&*self.disk, Revision(start - 1), Revision(end - 1), &mut |entry| {
            bytes += entry.encoded.size().bytes();
            if !found.is_empty() && bytes > self.ahead_bytes {
                return Err(Error::Closed); // enough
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

    /// Some of them may have been taken back.
    pub(crate) fn forget(&self) {
        self.ahead.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }
}
