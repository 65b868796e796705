//! Reads what is intact in a cluster member's directory, and writes a standalone store in its place. The log is never copied: a
//! member that came back with a shorter log would forget entries that it has acknowledged.

use std::sync::Arc;

use kvd_types::{Epoch, Revision};

use super::{Salvaged, chain, headers, journal, newest_intact, or_empty};
use crate::disk::Disk;
use crate::error::Error;
use crate::group::Group;
use crate::new_segment::{NewSegment, SegmentPosition};
use crate::record::{HEAD_BYTES, Kind, RecordHeader};
use crate::recover::{lock, lock_shared, one_store};
use crate::segment::{HEADER_BYTES, Header};
use crate::snapshot::{self, Snapshot, SnapshotWriter, Snapshots};

/// Returns whether a directory belongs to a cluster member. One intact segment header or snapshot is enough. Fails if a
/// file is unreadable or has a newer format.
pub fn is_member(disk: &dyn Disk) -> Result<bool, Error> {
    let names = disk.list().map_err(Error::io("list", &disk.location()))?;
    if headers(disk, &names, &mut Vec::new())?.iter().any(|header| header.format >= crate::FORMAT_REPLICATED) {
        return Ok(true);
    }

    for revision in snapshot::revisions(&names) {
        match Snapshot::open(disk, revision) {
            Ok(snapshot) if snapshot.shared().is_some() => return Ok(true),
            Ok(_) | Err(Error::Damaged { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(false)
}

/// Passes the newest intact snapshot of a member to `begin`, and then the log after it to `group`, up to the first
/// damage. Entries that a later leader replaced are left out. [`Salvaged::last`] is a log index. The directory is not
/// modified.
///
/// Fails if neither a snapshot nor the start of the log is intact, if the directory is in use or has files of two
/// stores, or if a callback fails.
pub fn read_member<T>(
    disk: &dyn Disk,
    begin: impl FnOnce(Option<&Snapshot>) -> Result<T, Error>,
    mut group: impl FnMut(&mut T, Group) -> Result<(), Error>,
) -> Result<(T, Salvaged), Error> {
    let _lock = lock_shared(disk)?;
    let names = disk.list().map_err(Error::io("list", &disk.location()))?;

    let mut damaged = Vec::new();
    let snapshot = newest_intact(disk, &names, &mut damaged)?;
    let start = snapshot.as_ref().map_or(Revision(0), Snapshot::revision);
    let headers = headers(disk, &names, &mut damaged)?;
    one_store(&disk.location(), &headers, snapshot.as_ref())?;

    let mut target = begin(snapshot.as_ref())?;
    let mut take = |header: &Header, offset, head: &RecordHeader, body, (_, last_valid)| match head.kind {
        Kind::Group => {
            let wanted = Revision(start.0 + 1)..=last_valid;
            group(&mut target, Group::new(&header.name().into(), offset, head, wanted, body))
        }
        _ => Ok(()),
    };
    let (last, is_cut) = journal(disk, chain(&headers, start), start, &mut take, &mut damaged)?;

    if last == Revision(0) {
        return Err(Error::NothingIntact { location: disk.location() });
    }
    Ok((target, Salvaged { last, is_cut, damaged }))
}

/// Creates a standalone store at `revision` in an empty directory. `fill` adds its keys. After an error the directory
/// is empty.
pub fn create_store(
    to: &Arc<dyn Disk>,
    (epoch, entropy): (Epoch, u64),
    (revision, now_ms): (Revision, u64),
    fill: impl FnOnce(&mut SnapshotWriter) -> Result<(), Error>,
) -> Result<(), Error> {
    let snapshots = Snapshots::new(Arc::clone(to), lock(&**to)?, epoch, entropy, None, revision);

    let create = || {
        let mut writer = snapshots.begin(revision)?.without_tail();
        fill(&mut writer)?;
        writer.finish(revision, revision, now_ms)?;

        // Create the journal last, so that a server refuses to start from a directory left by an interrupted run.
        let position = SegmentPosition {
            epoch,
            number: 1,
            previous_end: 0,
            base: revision,
            entropy,
            format: crate::FORMAT_PLAIN,
            is_shared: false,
            hard_state: None,
        };
        let mut draft = NewSegment::new(&**to, position, HEADER_BYTES + HEAD_BYTES as u64)?;
        draft.fill(RecordHeader::bare(Kind::Resume, 0, revision, now_ms), &[])?;
        draft.finish(&snapshots).map(drop)
    };

    or_empty(&**to, create())
}
