//! Creates the first segment after startup.
//!
//! A full disk must not prevent reads, so these steps are tried until there is enough space:
//!
//! 1. Create a segment of the usual size.
//! 2. [`release`](Start::release) the unused, preallocated end of the last segment.
//! 3. [`sync_in_place`](Start::sync_in_place) the unsynced records in place instead of copying them, so that the new
//!    segment needs only a few KiB.
//! 4. Start without a segment. The writer rejects writes, and creates the segment as soon as there is space.

use std::io::{ErrorKind, IoSlice};
use std::ops::Range;

use kvd_failpoints::failpoint;
use kvd_types::{Epoch, Revision};

use crate::disk::{Disk, DiskFile};
use crate::error::Error;
use crate::new_segment::{NewSegment, SegmentPosition};
use crate::read::{SegmentEnd, Source};
use crate::record::{self, Kind, RecordHeader};
use crate::segment::{HEADER_BYTES, HardState, Header};
use crate::snapshot::Snapshots;

/// The inputs for creating the first segment after startup.
pub(crate) struct Start {
    pub(crate) epoch: Epoch,
    /// Random bits from which the segment's secret is derived.
    pub(crate) entropy: u64,
    /// The base format for new records.
    pub(crate) format: u32,
    /// The last existing segment and the state of its end. `None` in a new directory.
    pub(crate) tail: Option<(Header, SegmentEnd)>,
    /// Whether a newer snapshot from another member has superseded the existing log.
    pub(crate) is_replaced: bool,
    /// The last revision that recovery found.
    pub(crate) found: Revision,
    /// The revision after which new commits continue, including any jump.
    pub(crate) last: Revision,
    /// The wall-clock time in ms since the Unix epoch.
    pub(crate) now_ms: u64,
}

impl Start {
    /// Returns the number of bytes to copy from the last segment into the new one.
    pub(crate) fn copied_bytes(&self) -> u64 {
        let (_, copied) = self.position(None);
        copied.end - copied.start
    }

    /// Durably creates a segment of `size` bytes that contains all records not known to be durable.
    pub(crate) fn begin(
        &self,
        disk: &dyn Disk,
        directory: &Snapshots,
        hard_state: Option<&HardState>,
        size: u64,
    ) -> Result<(Header, Box<dyn DiskFile>), Error> {
        if self.is_replaced {
            // The new segment is useless without the received snapshot. An older version left no marker if it was killed before
            // it had synced the snapshot's name.
            directory.sync_dir("fsync the directory", &disk.location())?;
        }

        let (position, copied) = self.position(hard_state);
        let mut draft = NewSegment::new(disk, position, size)?;

        if let Some((header, _)) = &self.tail {
            let copy = records(disk, header, copied, |_, head, body| {
                if matches!(head.kind, Kind::Group | Kind::Resume) { draft.fill(*head, body) } else { Ok(()) }
            });
            draft.remove_on_error(copy)?;
        }

        draft.fill(RecordHeader::bare(Kind::Resume, 0, self.last, self.now_ms), &[])?;
        draft.finish(directory)
    }

    /// Returns the new segment's position, and the byte range of the last segment to copy into it.
    fn position<'a>(&self, hard_state: Option<&'a HardState>) -> (SegmentPosition<'a>, Range<u64>) {
        let Start { epoch, entropy, format, found, .. } = *self;
        let first = SegmentPosition {
            epoch,
            number: 1,
            previous_end: 0,
            base: Revision(0),
            entropy,
            format,
            is_shared: false,
            hard_state,
        };
        let Some((header, end)) = &self.tail else { return (first, 0..0) };

        if self.is_replaced {
            let number = header.number + 1;
            let previous_end = end.offset;
            return (SegmentPosition { number, previous_end, base: found, ..first }, 0..0);
        }

        let (mut position, copied) = if self.must_recreate() {
            let Header { number, previous_end, base, .. } = *header;
            (SegmentPosition { number, previous_end, base, ..first }, HEADER_BYTES..end.offset)
        } else {
            let stays = failpoint!(TailStays);
            let (previous_end, base) = if stays { (end.offset, found) } else { end.durable };
            (SegmentPosition { number: header.number + 1, previous_end, base, ..first }, previous_end..end.offset)
        };

        if position.base < found {
            // The copied groups keep their base format, so the new segment must allow it.
            position.format = position.format.max(header.format);
        }
        (position, copied)
    }

    /// Returns whether the last segment must be recreated. If nothing was appended to it, its directory entry may not
    /// be durable: the directory fsync may have failed, and a later fsync would not fix that.
    pub(crate) fn must_recreate(&self) -> bool {
        !self.is_replaced
            && self.tail.is_some_and(|(header, end)| end.is_as_made(&header))
            && !failpoint!(SeenNameTrusted)
    }

    /// Frees the disk space after the last segment's records. The file keeps its length, which shows a later startup
    /// that no segment is missing after it.
    pub(crate) fn release(&self, disk: &dyn Disk) -> Result<(), Error> {
        let Some((header, end)) = &self.tail else { return Ok(()) };
        let name = header.name();
        let file = disk.open_to_write(&name).map_err(Error::trying("open", &name))?;

        match file.release(end.offset) {
            // Hole punching may be unsupported, or may itself need space on a copy-on-write file system. Then space
            // must be freed elsewhere.
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::Unsupported | ErrorKind::StorageFull | ErrorKind::QuotaExceeded
                ) =>
            {
                Ok(())
            }
            released => released.map_err(Error::trying("free the unused end of", &name)),
        }
    }

    /// Makes the last segment's unsynced records durable in place, so that they can be served. They are rewritten
    /// first, because the kernel may have marked pages as clean after an earlier process's fsync failed.
    pub(crate) fn sync_in_place(&mut self, disk: &dyn Disk) -> Result<(), Error> {
        let Some((header, end)) = &mut self.tail else { return Ok(()) };
        let unproven = end.durable.0..end.offset;
        end.durable = (end.offset, self.found);
        failpoint!(TailNotSettled, return Ok(()));

        let name = header.name();
        let file = disk.open_to_write(&name).map_err(Error::trying("open", &name))?;
        records(disk, header, unproven, |offset, head, body| {
            let bytes = head.seal(header.salt(), offset);
            let padding = record::padding(body.len() as u64);
            let written = file.write_at(offset, &mut [IoSlice::new(&bytes), IoSlice::new(body), IoSlice::new(padding)]);
            written.map_err(Error::growing("write", &name, head.record_bytes()))
        })?;
        file.sync().map_err(Error::io("sync", &name))
    }
}

/// Reads the records in `range` of a segment again.
fn records(
    disk: &dyn Disk,
    header: &Header,
    range: Range<u64>,
    mut visit: impl FnMut(u64, &RecordHeader, &[u8]) -> Result<(), Error>,
) -> Result<(), Error> {
    if range.is_empty() {
        return Ok(());
    }

    let mut source = Source::open(disk, &header.name())?;
    let mut offset = range.start;
    while offset < range.end {
        let damaged = |flaw: &str| {
            let what = format!("{flaw}, although it was valid when first read");
            Error::damaged(&header.name(), offset, what)
        };
        let (head, body) = source.record(header.salt(), offset)?.map_err(damaged)?;
        visit(offset, &head, &body)?;
        offset += head.record_bytes();
    }
    Ok(())
}
