//! Measures the disk space that a store's snapshots and segments use.

use kvd_types::Revision;

use super::purge::begin;
use super::write::locked;
use crate::disk::Disk;
use crate::error::Error;
use crate::segment;
use crate::snapshot::{self, Snapshots};

/// The sizes of a store's files, including preallocated space. Files that only a [`Retention`](crate::Retention) keeps are
/// not counted.
#[derive(Clone, Copy, Debug, Default)]
pub struct FileUsage {
    /// The snapshots and segments that recovery or followers need.
    pub needed_bytes: u64,
    /// The older segments that only watches need.
    pub watched_bytes: u64,
}

impl Snapshots {
    /// Measures the files that the last purge kept, and all newer files.
    pub fn usage(&self) -> Result<FileUsage, Error> {
        let _purging = self.lock_purging();
        let disk = self.disk();
        let needed = locked(&self.retained).needed;
        let names = disk.list().map_err(Error::trying("list", &disk.location()))?;
        let mut usage = FileUsage::default();

        for revision in snapshot::revisions(&names).into_iter().filter(|revision| *revision >= needed.snapshot) {
            usage.needed_bytes += file_bytes(disk, &snapshot::name(revision))?;
        }

        let mut segment_end = Revision(u64::MAX);
        for number in segment::numbers(&names).into_iter().rev() {
            if segment_end <= needed.after {
                break;
            }
            let bytes = file_bytes(disk, &segment::name(number))?;
            if segment_end > needed.snapshot {
                usage.needed_bytes += bytes;
            } else {
                usage.watched_bytes += bytes;
            }
            match begin(disk, number) {
                Ok(base) => segment_end = base,
                // A purge reports the damage, and keeps the older segments.
                Err(Error::Damaged { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(usage)
    }

    /// Records the size of the newest verified snapshot for [`needed_bytes`](Snapshots::needed_bytes).
    pub(crate) fn measure_newest(&self) -> Result<(), Error> {
        let newest = locked(&self.verified).iter().max().copied();
        let bytes = match newest {
            Some(revision) => file_bytes(self.disk(), &snapshot::name(revision))?,
            None => 0,
        };

        locked(&self.retained).newest_bytes = bytes;
        Ok(())
    }
}

fn file_bytes(disk: &dyn Disk, name: &str) -> Result<u64, Error> {
    disk.open(name).and_then(|file| file.size()).map_err(Error::trying("measure", name))
}
