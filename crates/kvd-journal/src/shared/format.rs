//! The encoding of the shared journal's file header and of its copies.

use std::io::{self, IoSlice};

use bytes::{Buf as _, BufMut as _};
use kvd_types::Epoch;

use crate::disk::DiskFile;
use crate::error::Error;
use crate::file_version::FileVersion;
use crate::record::Salt;
use crate::segment::{self, Header};

/// The names of the two files, in the node's data directory.
pub(super) const NAMES: [&str; 2] = ["shared-journal.0", "shared-journal.1"];

/// The size of the file header. It lies within one sector, so a power failure cannot tear it when it is rewritten.
pub(super) const HEADER_BYTES: u64 = 32;

const MAGIC: &[u8; 8] = b"kvdshrd\0";

/// Replaces the last byte of [`MAGIC`] while the header is rewritten. A file with this byte is empty.
const CLEARING: u8 = 0xff;

/// Writes a new header, which discards the file's records. If a write fails halfway, the file is unchanged or empty.
pub(super) fn write_header(file: &dyn DiskFile, secret: u32, size: u64) -> io::Result<()> {
    let header = header(secret, size);
    let (magic, fields) = header.split_at(MAGIC.len());
    let writes = [(magic.len() - 1, &[CLEARING][..]), (magic.len(), fields), (0, magic)];
    writes.into_iter().try_for_each(|(offset, bytes)| file.write_at(offset as u64, &mut [IoSlice::new(bytes)]))
}

fn header(secret: u32, size: u64) -> Vec<u8> {
    let mut bytes = MAGIC.to_vec();
    bytes.put_u32_le(crate::FORMAT_REPLICATED);
    bytes.put_u32_le(secret);
    bytes.put_u64_le(size);
    bytes.put_u32_le(0);
    bytes.put_u32_le(crc32c::crc32c(&bytes));
    // As in a segment, the checksum covers the base format.
    bytes[segment::VERSION_AT] = FileVersion::SHARED_JOURNAL.byte();
    bytes
}

/// Returns the salt of a file's records, and the size with which the file was created. Returns `None` if [`write_header`] was
/// interrupted.
pub(super) fn read_header(file: &dyn DiskFile, name: &str) -> Result<Option<(Salt, u64)>, Error> {
    if file.size().map_err(Error::reading("measure", name, 0))? >= HEADER_BYTES {
        let mut magic = [0; MAGIC.len()];
        file.read_at(0, &mut magic).map_err(Error::reading("read", name, 0))?;
        if magic.strip_suffix(&[CLEARING]) == MAGIC.strip_suffix(&[0]) {
            return Ok(None);
        }
    }

    let (_, bytes): (_, [u8; HEADER_BYTES as usize]) = segment::read_header(file, name, MAGIC)?;
    let mut from = &bytes[12..];
    Ok(Some((salt(from.get_u32_le()), from.get_u64_le())))
}

pub(super) fn salt(secret: u32) -> Salt {
    Salt::of(Epoch(0), 0, secret)
}

/// The place from which some bytes were copied.
#[derive(Clone, Copy)]
pub(super) struct CopyHeader {
    pub(super) partition: u16,
    pub(super) len: u32,
    pub(super) segment: u64,
    epoch: Epoch,
    secret: u32,
    pub(super) offset: u64,
}

impl CopyHeader {
    pub(super) const BYTES: usize = 32;

    pub(super) fn of(partition: u16, segment: &Header, offset: u64, len: usize) -> CopyHeader {
        let len = u32::try_from(len).expect("only small appends are copied");
        CopyHeader { partition, len, segment: segment.number, epoch: segment.epoch, secret: segment.secret, offset }
    }

    /// Returns whether the bytes were copied from this file, and not from an earlier file with the same number.
    pub(super) fn is_from(&self, segment: &Header) -> bool {
        (self.segment, self.epoch, self.secret) == (segment.number, segment.epoch, segment.secret)
    }

    pub(super) fn encode(&self, to: &mut Vec<u8>) {
        to.put_u16_le(self.partition);
        to.put_u16_le(0);
        to.put_u32_le(self.len);
        to.put_u64_le(self.segment);
        to.put_u32_le(self.epoch.0);
        to.put_u32_le(self.secret);
        to.put_u64_le(self.offset);
    }

    pub(super) fn decode(mut from: &[u8]) -> Option<CopyHeader> {
        let partition = from.try_get_u16_le().ok()?;
        let _reserved = from.try_get_u16_le().ok()?;
        Some(CopyHeader {
            partition,
            len: from.try_get_u32_le().ok()?,
            segment: from.try_get_u64_le().ok()?,
            epoch: Epoch(from.try_get_u32_le().ok()?),
            secret: from.try_get_u32_le().ok()?,
            offset: from.try_get_u64_le().ok()?,
        })
    }
}
