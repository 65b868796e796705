//! The shared journal, with which one fsync makes the appends of all replicas on a node durable.
//!
//! It is a redo log. Each replica writes its records to its own segment as usual, but does not sync the segment. Instead, a
//! copy of the bytes goes to the shared journal, which is synced. After a crash, [`Redo`] writes the copies back before the
//! replicas are opened. "The shared journal" in `docs/internals/format.md` specifies the files.
//!
//! Replaying a copy is always safe, however old it is:
//!
//! - No part of a segment is written again after a successful write, so a copy can only restore the same bytes.
//! - A copy names its segment by a random secret, so it does not apply to a replica that was deleted and copied again.
//! - Truncating a Raft log starts a new segment. The removed entries stay in the old segment, where they are ignored.
//!
//! There are two files, which are used in turn. A full file is cleared once the segments that it has copies of are synced. If
//! neither file has space, replicas sync their own segments, so no append waits for space.

mod format;
mod overlay;
mod redo;

use std::io::IoSlice;

use kvd_failpoints::failpoint;
use kvd_types::Revision;

use self::format::{CopyHeader, HEADER_BYTES, NAMES};
pub use self::redo::Redo;
use crate::disk::{Disk, DiskFile};
use crate::error::Error;
use crate::record::{self, Kind, RecordHeader};
use crate::segment::remove_leftover;
use crate::writer::Writer;

/// The temporary name of a file that is being created.
const DRAFT: &str = "shared-journal.new";

/// The append end of the shared journal.
pub struct SharedJournal {
    active: SharedFile,
    /// The other file, if it is empty. `None` while the caller has it.
    spare: Option<SharedFile>,
    /// The copies for the next record.
    body: Vec<u8>,
}

/// One of the shared journal's two files.
pub struct SharedFile {
    name: &'static str,
    file: Box<dyn DiskFile>,
    size: u64,
    /// The offset of the next record.
    end: u64,
    /// The seed of the secret that salts the records' checksums.
    entropy: u64,
    /// How often the file has been cleared. Each time gives a new secret, which invalidates the old records.
    generation: u64,
}

impl SharedJournal {
    /// Creates two empty files of `file_bytes` each. `entropy` must be different at each call.
    ///
    /// Existing files are replaced, so their copies must have been replayed. They are not reused, because the sync of their
    /// directory entries may have failed, and a later sync cannot repair that.
    pub fn create(disk: &dyn Disk, file_bytes: u64, entropy: u64) -> Result<SharedJournal, Error> {
        let active = SharedFile::create(disk, NAMES[0], file_bytes, entropy)?;
        let spare = SharedFile::create(disk, NAMES[1], file_bytes, !entropy)?;
        disk.sync_dir().map_err(Error::io("fsync the directory entry of", NAMES[0]))?;
        Ok(SharedJournal { active, spare: Some(spare), body: Vec::new() })
    }

    /// Adds a copy of everything that `writer` has appended and not made durable. After the next [`sync`](Self::sync), the
    /// caller must call [`Writer::note_shared`] before it appends more.
    ///
    /// Returns `false` if the data is too large or the file is full. The writer must then sync its own segment.
    #[must_use]
    pub fn add(&mut self, partition: u16, writer: &Writer) -> bool {
        let Some((segment, offset, bytes)) = writer.unshared() else { return false };
        let body_len = self.body.len() + CopyHeader::BYTES + bytes.len();
        let fits = self.active.end + record::record_bytes(body_len as u64) <= self.active.size;
        if fits && !bytes.is_empty() {
            CopyHeader::of(partition, segment, offset, bytes.len()).encode(&mut self.body);
            self.body.extend_from_slice(bytes);
        }
        fits
    }

    /// Makes the added copies durable. After an error, this journal must not be used again, and every writer must sync its
    /// own segment.
    pub fn sync(&mut self) -> Result<(), Error> {
        if self.body.is_empty() {
            return Ok(());
        }
        let synced = self.active.append(&self.body);
        self.body.clear();
        synced
    }

    /// Continues in the spare file if the active one is nearly full, and returns the full file. The caller must call
    /// [`Writer::mark`] on every writer that was added since the last switch, and then pass the file to [`SharedFile::clear`]
    /// and [`reuse`](Self::reuse).
    pub fn switch_if_full(&mut self) -> Option<SharedFile> {
        assert!(self.body.is_empty(), "the files are switched between two syncs");
        let is_full = self.active.size - self.active.end < self.active.size / 8;
        let spare = self.spare.take_if(|_| is_full)?;
        Some(std::mem::replace(&mut self.active, spare))
    }

    /// Takes back a file that has been cleared.
    pub fn reuse(&mut self, file: SharedFile) {
        assert_eq!(file.end, HEADER_BYTES, "only an empty file can be reused");
        self.spare = Some(file);
    }

    /// Stops appending, and returns the active file so that it can be cleared.
    pub fn into_active(self) -> SharedFile {
        self.active
    }
}

impl SharedFile {
    fn create(disk: &dyn Disk, name: &'static str, size: u64, entropy: u64) -> Result<SharedFile, Error> {
        remove_leftover(disk, DRAFT)?;
        let create = || {
            let file = disk.create(DRAFT).map_err(Error::growing("create", DRAFT, size))?;
            // Writing zeros makes later syncs faster, because they need not update the file's metadata.
            let prepared = file.allocate(size).and_then(|()| file.initialize(0..size));
            prepared.map_err(Error::growing("allocate space for", name, size))?;
            let file = SharedFile { name, file, size, end: HEADER_BYTES, entropy, generation: 0 }.clear()?;
            disk.rename(DRAFT, name).map_err(Error::growing("name", name, size))?;
            Ok(file)
        };

        // If the removal fails too, the next attempt reports that.
        create().inspect_err(|_| drop(disk.remove(DRAFT)))
    }

    /// Durably discards the file's copies.
    pub fn clear(mut self) -> Result<SharedFile, Error> {
        self.generation += 1;
        self.end = HEADER_BYTES;

        format::write_header(&*self.file, self.secret(), self.size).map_err(Error::io("write", self.name))?;
        if !failpoint!(SharedHeaderNotSynced) {
            self.file.sync().map_err(Error::io("sync", self.name))?;
        }
        Ok(self)
    }

    fn secret(&self) -> u32 {
        record::secret(self.entropy, self.generation)
    }

    /// Writes and syncs one record. Copies are multiples of eight bytes long, so the body needs no padding.
    fn append(&mut self, body: &[u8]) -> Result<(), Error> {
        let salt = format::salt(self.secret());
        let head = RecordHeader {
            body_len: u32::try_from(body.len()).expect("the record fits in the file, which is smaller than 4 GiB"),
            body_sum: salt.sum(self.end, [body]),
            ..RecordHeader::bare(Kind::Group, self.end, Revision(0), 0)
        };
        let sealed = head.seal(salt, self.end);

        let written = self.file.write_at(self.end, &mut [IoSlice::new(&sealed), IoSlice::new(body)]);
        written.map_err(Error::io("write", self.name))?;
        self.end += head.record_bytes();

        failpoint!(SharedNotSynced, return Ok(()));
        self.file.sync().map_err(Error::io("sync", self.name))
    }
}
