//! The segment with which a start goes on, and what can be done where the disk has no room for it. Owns what that segment begins
//! with; knows nothing of what is in the groups, nor of when another try is due.
//!
//! A full disk must not keep a store from being read. What is tried, until there is room:
//!
//! | | |
//! |---|---|
//! | a segment as usual | |
//! | [`release`](Start::release) | the unused end of the last segment is still allocated, and nothing comes there any more |
//! | [`settle`](Start::settle) | what would be copied is made durable where it is: the segment then needs a few KiB |
//! | wait | the writer is there without room, and begins the segment as soon as there is some |

use std::io::{ErrorKind, IoSlice};
use std::ops::Range;

use kvd_types::{Epoch, Revision};

use crate::disk::{Disk, DiskFile};
use crate::error::Error;
use crate::planted::{self, Bug};
use crate::read::{End, Source};
use crate::record::{self, Head, Kind};
use crate::segment::{Draft, HEADER_BYTES, HardState, Header, Place};
use crate::snapshot::Snapshots;

/// What the first segment of a process is made of.
pub(crate) struct Start {
    /// The store's.
    pub(crate) epoch: Epoch,
    /// The caller's randomness.
    pub(crate) entropy: u64,
    /// Of which version of the format records may be.
    pub(crate) format: u32,
    /// The last segment that was found, and how it ended; none in a new directory.
    pub(crate) tail: Option<(Header, End)>,
    /// Nothing of it is needed: a snapshot of another member is newer.
    pub(crate) is_replaced: bool,
    /// The newest revision that was found,
    pub(crate) found: Revision,
    /// and the one to go on after.
    pub(crate) last: Revision,
    /// What the system clock says, in ms.
    pub(crate) now_ms: u64,
}

impl Start {
    /// Bytes that are copied into it.
    pub(crate) fn copied_bytes(&self) -> u64 {
        let (_, copied) = self.place(None);
        copied.end - copied.start
    }

    /// Makes a segment of `size` bytes with all that was not known to be durable, durably.
    ///
    /// # Errors
    /// As of [`Draft`].
    pub(crate) fn begin(
        &self,
        disk: &dyn Disk,
        directory: &Snapshots,
        hard_state: Option<&HardState>,
        size: u64,
    ) -> Result<(Header, Box<dyn DiskFile>), Error> {
        let (place, copied) = self.place(hard_state);
        let mut draft = Draft::new(disk, place, size)?;
        if let Some((header, _)) = &self.tail {
            let copy = records(disk, header, copied, |_, head, body| {
                if matches!(head.kind, Kind::Group | Kind::Resume) { draft.fill(*head, body) } else { Ok(()) }
            });
            draft.cleared(copy)?;
        }
        draft.fill(Head::bare(Kind::Resume, 0, self.last, self.now_ms), &[])?;
        draft.finish(directory)
    }

    /// Where the segment comes, and what of the last one is copied into it.
    fn place<'a>(&self, hard_state: Option<&'a HardState>) -> (Place<'a>, Range<u64>) {
        let Start { epoch, entropy, format, found, .. } = *self;
        let first = Place {
            epoch,
            number: 1,
            previous_end: 0,
            base: Revision(0),
            entropy,
            format,
            has_databases: false,
            hard_state,
        };
        let Some((header, end)) = &self.tail else { return (first, 0..0) };
        if self.is_replaced {
            let (number, previous_end) = (header.number + 1, end.offset);
            return (Place { number, previous_end, base: found, ..first }, 0..0);
        }
        let (mut place, copied) = if self.is_made_anew() {
            let Header { number, previous_end, base, .. } = *header;
            (Place { number, previous_end, base, ..first }, HEADER_BYTES..end.offset)
        } else {
            let stays = planted::is(Bug::TailStays);
            let (previous_end, base) = if stays { (end.offset, found) } else { end.durable };
            (Place { number: header.number + 1, previous_end, base, ..first }, previous_end..end.offset)
        };
        if place.base < found {
            // Groups are copied, and stay of their version.
            place.format = place.format.max(header.format);
            place.has_databases = header.has_databases;
        }
        (place, copied)
    }

    /// Whether the last segment is to be replaced. If nothing was appended to it, its name may only have been seen: a sync of the
    /// directory may have failed, which no later one mends.
    pub(crate) fn is_made_anew(&self) -> bool {
        !self.is_replaced
            && self.tail.is_some_and(|(header, end)| end.is_as_made(&header))
            && !planted::is(Bug::SeenNameTrusted)
    }

    /// Gives back the room behind the last segment's records. It keeps its length, by which a start sees that none is missing
    /// after it.
    pub(crate) fn release(&self, disk: &dyn Disk) -> Result<(), Error> {
        let Some((header, end)) = &self.tail else { return Ok(()) };
        let name = header.name();
        let file = disk.open_to_write(&name).map_err(Error::trying("open", &name))?;
        match file.release(end.offset) {
            // Not each file system can, nor a full one that writes changes elsewhere: then the room has to come from others.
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

    /// Makes the last segment's records durable where they are, so that readers may see them. All of them are written once more:
    /// the kernel may take for clean what an earlier process has failed to sync.
    pub(crate) fn settle(&mut self, disk: &dyn Disk) -> Result<(), Error> {
        let Some((header, end)) = &mut self.tail else { return Ok(()) };
        let unproven = end.durable.0..end.offset;
        end.durable = (end.offset, self.found);
        if planted::is(Bug::TailNotSettled) {
            return Ok(());
        }
        let name = header.name();
        let file = disk.open_to_write(&name).map_err(Error::trying("open", &name))?;
        records(disk, header, unproven, |offset, head, body| {
            let (bytes, padding) = (head.seal(header.salt(), offset), record::padding(body.len() as u64));
            let written = file.write_at(offset, &mut [IoSlice::new(&bytes), IoSlice::new(body), IoSlice::new(padding)]);
            written.map_err(Error::growing("write", &name, head.record_bytes()))
        })?;
        file.sync().map_err(Error::io("sync", &name))
    }
}

/// Reads the records of a segment that lie in `range` once more.
fn records(
    disk: &dyn Disk,
    header: &Header,
    range: Range<u64>,
    mut visit: impl FnMut(u64, &Head, &[u8]) -> Result<(), Error>,
) -> Result<(), Error> {
    if range.is_empty() {
        return Ok(());
    }
    let mut source = Source::open(disk, &header.name())?;
    let mut offset = range.start;
    while offset < range.end {
        let damaged = |flaw: &str| Error::damaged(&header.name(), offset, format!("{flaw}, which was right before"));
        let (head, body) = source.record(header.salt(), offset)?.map_err(damaged)?;
        visit(offset, &head, &body)?;
        offset += head.record_bytes();
    }
    Ok(())
}
