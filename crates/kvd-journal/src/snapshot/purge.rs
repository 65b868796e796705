//! Removes the files that the two newest intact snapshots make unnecessary. A snapshot is only a usable fallback if it
//! is intact and its directory entry is durable, so each snapshot is verified once, unless startup has already loaded
//! it.

use kvd_failpoints::failpoint;
use kvd_types::Revision;

use super::retention::{Needed, Retention};
use super::write::locked;
use crate::disk::Disk;
use crate::error::Error;
use crate::segment::{self, Header};
use crate::snapshot::{self, Snapshot, Snapshots};

/// The result of a purge.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Purged {
    /// The names of the removed files, oldest first.
    pub removed: Vec<String>,
    /// The damaged files, each with a description. They are kept until two newer intact snapshots exist.
    pub damaged: Vec<(String, String)>,
}

impl Snapshots {
    /// Removes the files that the two newest intact snapshots make unnecessary. Nothing is removed until there are two,
    /// so that a fallback always exists, and until this process has written a new one.
    ///
    /// After an error, some unnecessary files may already be gone. If the directory fsync fails, the journal fails too.
    pub fn purge(&self) -> Result<Purged, Error> {
        self.purge_keeping(&|snapshot| snapshot)
    }

    /// Like [`purge`](Snapshots::purge), but may keep more of the journal. `keep_after` receives the revision of the older
    /// snapshot that stays, and returns the revision after which all commits must remain readable.
    pub fn purge_keeping(&self, keep_after: &dyn Fn(Revision) -> Revision) -> Result<Purged, Error> {
        self.purge_with(Revision(u64::MAX), keep_after)
    }

    /// Purges a Raft log, keeping every entry after `through`, which followers may still need.
    pub fn purge_through(&self, through: Revision) -> Result<Purged, Error> {
        self.purge_with(through, &|snapshot| snapshot)
    }

    /// Removes the files before a snapshot that was received from another member. Recovery cannot use them, because the log
    /// has a gap between them and the snapshot.
    pub fn purge_replaced(&self, received: Revision) -> Result<Purged, Error> {
        let _purging = self.lock_purging();
        self.check()?;

        let mut purged = Purged::default();
        self.remove_unretained(Needed { snapshot: received, after: received }, &mut purged)?;
        Ok(purged)
    }

    fn purge_with(&self, through: Revision, keep_after: &dyn Fn(Revision) -> Revision) -> Result<Purged, Error> {
        let _purging = self.lock_purging();
        self.check()?;

        // The list is copied, because reading a snapshot takes long and `needed_bytes` must not wait for it.
        let mut verified = locked(&self.verified).clone();
        let purged = purge(self, self.disk(), &mut verified, through, keep_after);
        *locked(&self.verified) = verified;
        locked(&self.retained).unpurged_bytes = 0;

        let purged = purged?;
        self.measure_newest()?;
        Ok(purged)
    }

    /// Sets the retention for later purges, and removes the retained files that it no longer covers. Call this
    /// periodically. It does not wait for a purge that is in progress.
    pub fn retain(&self, retention: Retention) -> Result<Purged, Error> {
        let mut purged = Purged::default();
        let Some(_purging) = self.try_lock_purging() else {
            if let Some(current) = &mut locked(&self.retained).retention {
                *current = retention;
            }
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
    fn remove_unretained(&self, needed: Needed, purged: &mut Purged) -> Result<(), Error> {
        locked(&self.retained).needed = needed;
        let disk = self.disk();
        let retention = locked(&self.retained).retention;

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

    /// Returns the revisions of all snapshots, oldest first.
    pub fn revisions(&self) -> Result<Vec<Revision>, Error> {
        let disk = self.disk();
        Ok(snapshot::revisions(&disk.list().map_err(Error::trying("list", &disk.location()))?))
    }
}

/// Purges the directory. `verified` caches the snapshots that have been verified. All entries after `through` stay, and
/// so do the snapshots from `through` on.
fn purge(
    directory: &Snapshots,
    disk: &dyn Disk,
    verified: &mut Vec<Revision>,
    through: Revision,
    keep_after: &dyn Fn(Revision) -> Revision,
) -> Result<Purged, Error> {
    let location = disk.location();
    let names = disk.list().map_err(Error::trying("list", &location))?;
    let mut purged = Purged::default();

    // Find the newest intact snapshots.
    let keep = if failpoint!(PurgeToNewest) { 1 } else { 2 };
    let mut intact: Vec<Revision> = Vec::new();
    let snapshots = snapshot::revisions(&names);
    for revision in snapshots.iter().rev() {
        let checked = if verified.contains(revision) && snapshot::has_header(disk, *revision)? {
            Ok(())
        } else {
            check(disk, *revision)
        };
        match checked {
            Ok(()) => intact.push(*revision),
            Err(Error::Damaged { file, what, .. }) => purged.damaged.push((file, what)),
            Err(error) => return Err(error),
        }
        if intact.len() == keep {
            break;
        }
    }
    verified.clone_from(&intact);

    let Some(oldest) = intact.get(keep - 1).copied() else { return Ok(purged) };
    // The directory entry of a snapshot from an earlier process may not be durable, and repeating a failed directory
    // fsync does not help, so the snapshot is renamed again. A power failure during the rename can lose that snapshot,
    // so first require a newer snapshot written by this process.
    if !failpoint!(SeenSnapshotTrusted) {
        if directory.name_may_be_unsynced(intact[0]) {
            return Ok(purged);
        }
        if directory.name_may_be_unsynced(oldest) {
            directory.rewrite_name(oldest)?;
        }
    }

    if !failpoint!(SnapshotNameNotSynced) {
        directory.sync_dir("fsync the directory", &location)?;
    }

    let snapshot = oldest.min(through);
    directory.remove_unretained(Needed { snapshot, after: keep_after(snapshot).min(snapshot) }, &mut purged)?;
    directory.sync_dir("fsync the directory", &location)?;
    Ok(purged)
}

/// Removes the snapshots and segments that are older than `needed`.
fn remove_before(disk: &dyn Disk, needed: Needed, purged: &mut Purged) -> Result<(), Error> {
    let names = disk.list().map_err(Error::trying("list", &disk.location()))?;
    let mut remove = |name: String| {
        disk.remove(&name).map_err(Error::trying("remove", &name))?;
        purged.removed.push(name);
        Ok(())
    };

    for revision in snapshot::revisions(&names).into_iter().filter(|revision| *revision < needed.snapshot) {
        remove(snapshot::name(revision))?;
    }

    // Keep the segment that contains the first commit that is still needed, and all later segments.
    let segments = segment::numbers(&names);
    for (older, number) in segments.iter().enumerate().rev() {
        match begin(disk, *number) {
            Ok(base) if base > needed.after => {}
            Ok(_) => {
                segments[..older].iter().try_for_each(|number| remove(segment::name(*number)))?;
                break;
            }
            Err(Error::Damaged { file, what, .. }) => {
                purged.damaged.push((file, what));
                break;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Returns the revision after which a segment starts.
pub(super) fn begin(disk: &dyn Disk, number: u64) -> Result<Revision, Error> {
    let name = segment::name(number);
    let file = disk.open(&name).map_err(Error::reading("open", &name, 0))?;
    Ok(Header::read(&*file, number)?.base)
}

/// Verifies a snapshot by reading all of it. Only debug builds decode it, which takes a quarter of a snapshot's CPU time.
fn check(disk: &dyn Disk, revision: Revision) -> Result<(), Error> {
    let snapshot = Snapshot::open(disk, revision)?;
    snapshot.check_sums()?;
    if cfg!(debug_assertions) { snapshot.check() } else { Ok(()) }
}
