//! Delays the removal of files that recovery no longer needs, so that past states can be rebuilt from them.
//!
//! The state at a time needs a snapshot from before that time, and the journal after the snapshot. Files are therefore
//! removed one snapshot at a time, oldest first, when the next snapshot is old enough or the disk space runs low.

use kvd_types::Revision;

use super::purge::{Purged, remove_before};
use super::write::locked;
use crate::error::Error;
use crate::snapshot::{self, Snapshot, Snapshots};

/// Specifies which files to keep in addition to those that recovery needs.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    /// The time of the oldest state to keep, in ms since the Unix epoch.
    pub since_ms: u64,
    /// No additional file is kept while the disk has less free space than this.
    pub free_bytes_min: u64,
}

/// The oldest data that must stay regardless of retention.
#[derive(Clone, Copy, Debug)]
pub(super) struct Needed {
    pub(super) snapshot: Revision,
    /// The revision after which all commits must stay.
    pub(super) after: Revision,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Retained {
    retention: Option<Retention>,
    /// Set while files are kept only for retention: what is needed without it, and the value of
    /// [`Retention::since_ms`] at which the oldest of those files can be removed.
    delayed: Option<(Needed, u64)>,
}

impl Snapshots {
    /// Sets the retention for later purges, and removes the retained files that it no longer covers. Call this
    /// periodically. It does not wait for a purge that is in progress.
    pub fn retain(&self, retention: Retention) -> Result<Purged, Error> {
        let mut purged = Purged::default();
        let Some(_purging) = self.try_lock_purging() else {
            locked(&self.retained).retention.iter_mut().for_each(|known| *known = retention);
            return Ok(purged);
        };
        let is_first = locked(&self.retained).retention.replace(retention).is_none();
        if is_first {
            // An earlier process may have retained files. The two newest snapshots have not been verified and their
            // names may not be durable, so a third one stays until the first purge.
            let loaded = locked(&self.verified).iter().min().copied();
            let third = self.revisions()?.into_iter().nth_back(2);
            let oldest = third.zip(loaded).map(|(third, loaded)| third.min(loaded));
            locked(&self.retained).delayed = oldest.map(|oldest| (Needed { snapshot: oldest, after: oldest }, 0));
        }
        let Some((needed, due_ms)) = locked(&self.retained).delayed else { return Ok(purged) };
        if retention.since_ms >= due_ms || self.disk_free_bytes() < retention.free_bytes_min {
            self.check()?;
            self.remove_unretained(needed, &mut purged)?;
        }
        Ok(purged)
    }

    /// Removes the files that are neither needed nor retained. The caller must hold the purge lock.
    pub(super) fn remove_unretained(&self, needed: Needed, purged: &mut Purged) -> Result<(), Error> {
        let (disk, retention) = (self.disk(), locked(&self.retained).retention);
        if let Some(Retention { since_ms, free_bytes_min }) = retention {
            for revision in self.revisions()?.into_iter().filter(|revision| *revision <= needed.snapshot) {
                if disk.free_bytes() >= free_bytes_min {
                    match Snapshot::open(disk, revision) {
                        Ok(snapshot) if snapshot.now_ms() > since_ms => {
                            locked(&self.retained).delayed = Some((needed, snapshot.now_ms()));
                            return Ok(());
                        }
                        Ok(_) => {}
                        // A damaged snapshot cannot replace the files before it.
                        Err(Error::Damaged { .. }) => continue,
                        Err(error) => return Err(error),
                    }
                }
                remove_before(disk, Needed { snapshot: revision, after: needed.after.min(revision) }, purged)?;
            }
        }
        remove_before(disk, needed, purged)?;
        locked(&self.retained).delayed = None;
        Ok(())
    }

    fn revisions(&self) -> Result<Vec<Revision>, Error> {
        let disk = self.disk();
        Ok(snapshot::revisions(&disk.list().map_err(Error::trying("list", &disk.location()))?))
    }
}
