//! The writer's side of the [shared journal](crate::SharedJournal): it keeps a copy of the bytes that are not durable yet.

use super::Writer;
use crate::error::Error;
use crate::segment::{self, HEADER_BYTES, Header};

/// The largest append that goes through the shared journal. Writing more data twice costs more than a separate fsync.
pub const SHARED_BYTES_MAX: usize = 128 << 10;

/// The capacity that the copy retains between appends.
const KEPT_BYTES: usize = 4 << 10;

/// A copy of the segment's bytes from `offset` on.
pub(super) struct Unshared {
    offset: u64,
    bytes: Vec<u8>,
}

impl Unshared {
    fn end(&self) -> u64 {
        self.offset + self.bytes.len() as u64
    }

    /// Adds `len` bytes that were written at `offset`. If they are too many, the copy stays incomplete until the next fsync.
    pub(super) fn extend<'a>(&mut self, offset: u64, parts: impl Iterator<Item = &'a [u8]>, len: usize) {
        if self.end() == offset && self.bytes.len() + len <= SHARED_BYTES_MAX {
            for part in parts {
                self.bytes.extend_from_slice(part);
            }
        }
    }

    /// Records that everything before `offset` is durable.
    pub(super) fn restart_at(&mut self, offset: u64) {
        self.offset = offset;
        self.bytes.clear();
        self.bytes.shrink_to(KEPT_BYTES);
    }
}

impl Writer {
    /// Lets later appends go through the shared journal. The segment's header records this, because recovery of an unmarked
    /// segment does not depend on the shared journal. Panics unless this is a Raft log.
    ///
    /// Does nothing while a full disk prevents writes. After a [transient](Error::is_transient) error, it can be repeated.
    pub fn start_sharing(&mut self) -> Result<(), Error> {
        assert!(self.is_replicated(), "only a Raft log uses the shared journal");
        if self.is_sharing() || !self.has_begun() || self.has_unwritten() {
            return Ok(());
        }

        self.sync()?;
        self.mark_shared()?;
        self.unshared = Some(Unshared { offset: self.end, bytes: Vec::new() });
        Ok(())
    }

    /// Durably marks the current segment as shared. It is updated in place, because a new segment would need free space.
    fn mark_shared(&mut self) -> Result<(), Error> {
        let name = self.segment.name();
        if let Err(error) = segment::mark_shared(&*self.file) {
            let error = Error::appending(&name, HEADER_BYTES)(error);
            return Err(if error.is_transient() { error } else { self.fail(error) });
        }

        self.file.sync().map_err(|error| self.fail(Error::io("sync", &name)(error)))?;
        self.segment.is_shared = true;
        Ok(())
    }

    pub fn is_sharing(&self) -> bool {
        self.unshared.is_some()
    }

    /// Returns the segment, and the offset and contents of its part that is not durable. Returns `None` if that part cannot go
    /// through the shared journal.
    pub(crate) fn unshared(&self) -> Option<(&Header, u64, &[u8])> {
        let is_usable = !self.has_unwritten() && self.check().is_ok();
        let unshared = self.unshared.as_ref().filter(|unshared| is_usable && unshared.end() == self.end)?;
        Some((&self.segment, unshared.offset, &unshared.bytes))
    }

    /// Records that the shared journal has made everything durable that was appended. The `synced` field of later records does
    /// not count these bytes, because the segment itself is not synced.
    pub fn note_shared(&mut self) {
        self.unshared.as_mut().expect("the writer was added to the shared journal").restart_at(self.end);
        self.durable = self.last;
        self.space.synced(self.durable);
    }
}
