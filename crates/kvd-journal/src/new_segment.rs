//! Creates a segment. The file is written and fsynced under a temporary name, and then renamed.

use std::io::IoSlice;

use kvd_failpoints::failpoint;
use kvd_types::{Epoch, Revision};

use crate::disk::{Disk, DiskFile};
use crate::error::Error;
use crate::record::{self, RecordHeader};
use crate::segment::{self, DRAFT, HEADER_BYTES, HardState, Header, remove_leftover};
use crate::snapshot::Snapshots;

/// A segment that is being created under a temporary name.
pub(crate) struct NewSegment<'a> {
    disk: &'a dyn Disk,
    file: Box<dyn DiskFile>,
    header: Header,
}

/// The position of a new segment in the journal, and its initial contents.
pub(crate) struct SegmentPosition<'a> {
    pub(crate) epoch: Epoch,
    pub(crate) number: u64,
    pub(crate) previous_end: u64,
    pub(crate) base: Revision,
    /// Random bits from which the segment's secret is derived.
    pub(crate) entropy: u64,
    /// The base format of the segment's records.
    pub(crate) format: u32,
    /// Whether the segment's last records may be only in the shared journal.
    pub(crate) is_shared: bool,
    /// A Raft log's hard state. Every segment starts with a copy, so that purging older segments cannot lose it.
    pub(crate) hard_state: Option<&'a HardState>,
}

impl<'a> NewSegment<'a> {
    /// Creates the file and preallocates `size` bytes in addition to the hard state. On a full disk, it removes the
    /// file and returns `DiskFull`.
    pub(crate) fn new(disk: &'a dyn Disk, position: SegmentPosition<'_>, size: u64) -> Result<NewSegment<'a>, Error> {
        remove_leftover(disk, DRAFT)?;

        let SegmentPosition { epoch, number, previous_end, base, entropy, format, is_shared, hard_state } = position;
        let size = size + hard_state.map_or(0, |(head, _)| head.record_bytes());
        let secret = record::secret(entropy, number);
        let header =
            Header { epoch, number, size, filled: HEADER_BYTES, previous_end, base, secret, format, is_shared };

        let file = disk.create(DRAFT).map_err(Error::growing("create", DRAFT, size))?;
        let mut draft = NewSegment { disk, file, header };
        let allocated = if failpoint!(UnreservedSpace) {
            draft.file.write_at(size - 1, &mut [IoSlice::new(&[0])])
        } else {
            draft.file.allocate(size)
        };
        draft.remove_on_error(allocated.map_err(Error::growing("allocate space for", &header.name(), size)))?;

        if let Some((head, state)) = hard_state
            && !failpoint!(VoteStays)
        {
            draft.fill(RecordHeader { revision: base, ..*head }, state)?;
        }
        Ok(draft)
    }

    /// Overrides the revision after which the segment starts.
    pub(crate) fn set_base(&mut self, base: Revision) {
        self.header.base = base;
    }

    /// Writes a record, which becomes durable when the segment is finished.
    pub(crate) fn fill(&mut self, head: RecordHeader, body: &[u8]) -> Result<(), Error> {
        let offset = self.header.filled;
        let salt = self.header.salt();
        let padding = record::padding(body.len() as u64);
        let head = RecordHeader { body_sum: salt.sum(offset, [body, padding]), synced: HEADER_BYTES, ..head };
        let bytes = head.seal(salt, offset);

        let written =
            self.file.write_at(offset, &mut [IoSlice::new(&bytes), IoSlice::new(body), IoSlice::new(padding)]);
        self.remove_on_error(written.map_err(Error::growing("write", &self.header.name(), self.header.size)))?;
        self.header.filled += head.record_bytes();
        Ok(())
    }

    /// Fsyncs the segment, renames it durably, and truncates the previous segment to its used length. An error after
    /// the rename is fatal.
    pub(crate) fn finish(self, directory: &Snapshots) -> Result<(Header, Box<dyn DiskFile>), Error> {
        let name = self.header.name();
        let size = self.header.size;
        let previous_name = segment::name(self.header.number - 1);

        // Open the previous segment now, while a failure still changes nothing.
        let previous = match self.disk.open_to_write(&previous_name) {
            // This is the first segment, or the previous one was purged.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            opened => Some(self.remove_on_error(opened.map_err(Error::trying("open", &previous_name)))?),
        };

        let written = self.file.write_at(0, &mut [IoSlice::new(&self.header.to_bytes())]);
        self.remove_on_error(written.map_err(Error::growing("write", &name, size)))?;
        self.remove_on_error(self.file.sync().map_err(Error::growing("sync", &name, size)))?;

        self.remove_on_error(self.disk.rename(DRAFT, &name).map_err(Error::growing("name", &name, size)))?;
        directory.sync_dir("fsync the directory entry of", &name)?;

        if let Some(previous) = previous {
            previous.truncate(self.header.previous_end).map_err(Error::io("cut", &previous_name))?;
        }
        Ok((self.header, self.file))
    }

    /// Removes the temporary file if `result` is an error, because its space may be needed to recover from a full disk.
    pub(crate) fn remove_on_error<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        if result.is_err() {
            // Report the original error. If the removal fails too, the next draft retries it and reports that.
            let _ = self.disk.remove(DRAFT);
        }
        result
    }
}
