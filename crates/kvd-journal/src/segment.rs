//! Names and headers of segments, the files of the journal. See "Segments" in `docs/internals/format.md`.

use std::io::IoSlice;

use bytes::{Buf, BufMut, Bytes};
use kvd_types::{Epoch, Revision};

use crate::disk::{Disk, DiskFile};
use crate::error::Error;
use crate::file_version::FileVersion;
use crate::record::{RecordHeader, Salt};

/// The size of a segment header, which the first record follows.
pub(crate) const HEADER_BYTES: u64 = 64;

const MAGIC: &[u8; 8] = b"kvdjrnl\0";

/// The temporary name of a segment that is being created.
pub(crate) const DRAFT: &str = "journal.new";

/// The offset of the format version's low byte in a segment or snapshot header.
pub(crate) const VERSION_AT: usize = 8;

/// A segment header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    /// The epoch that identifies the segment's store.
    pub(crate) epoch: Epoch,
    /// The segment's sequence number, starting at 1.
    pub(crate) number: u64,
    /// The preallocated size of the file in bytes.
    pub(crate) size: u64,
    /// The end of the data that was written and fsynced before the segment got its final name.
    pub(crate) filled: u64,
    /// The offset at which the previous segment ends; any data after it is ignored. 0 for the first segment.
    pub(crate) previous_end: u64,
    /// The last revision before this segment.
    pub(crate) base: Revision,
    /// A random number that salts the file's checksums.
    pub(crate) secret: u32,
    /// The base format of the records, from 1 to 3.
    pub(crate) format: u32,
    /// Whether the segment's last records may be only in the shared journal.
    pub(crate) is_shared: bool,
}

impl Header {
    pub(crate) fn salt(&self) -> Salt {
        Salt::of(self.epoch, self.number, self.secret)
    }

    pub(crate) fn name(&self) -> String {
        name(self.number)
    }

    pub(crate) fn to_bytes(self) -> [u8; HEADER_BYTES as usize] {
        let mut bytes = [0; HEADER_BYTES as usize];
        let mut to = &mut bytes[..];
        to.put_slice(MAGIC);
        to.put_u32_le(self.format);
        to.put_u32_le(self.epoch.0);
        to.put_u64_le(self.number);
        to.put_u64_le(self.size);
        to.put_u64_le(self.filled);
        to.put_u64_le(self.previous_end);
        to.put_u64_le(self.base.0);
        to.put_u32_le(self.secret);

        let sum = crc32c::crc32c(&bytes[..60]);
        bytes[60..].copy_from_slice(&sum.to_le_bytes());

        let version = if self.is_shared { FileVersion::SHARED_SEGMENT } else { FileVersion::newest(self.format) };
        bytes[VERSION_AT] = version.byte();
        bytes
    }

    /// Reads the header of segment `number`. Fails if it is unreadable, damaged or of a newer format.
    pub(crate) fn read(file: &dyn DiskFile, number: u64) -> Result<Header, Error> {
        let name = name(number);
        let (version, bytes): (_, [u8; HEADER_BYTES as usize]) = read_header(file, &name, MAGIC)?;

        let mut from = &bytes[12..];
        let header = Header {
            format: version.format(),
            is_shared: version.is_shared(),
            epoch: Epoch(from.get_u32_le()),
            number: from.get_u64_le(),
            size: from.get_u64_le(),
            filled: from.get_u64_le(),
            previous_end: from.get_u64_le(),
            base: Revision(from.get_u64_le()),
            secret: from.get_u32_le(),
        };

        if header.number != number {
            return Err(Error::damaged(&name, 16, format!("its header identifies it as segment {}", header.number)));
        }
        Ok(header)
    }

    /// Checks that the newest segment, whose file has `len` bytes, still has its preallocated size.
    pub(crate) fn check_end(&self, len: u64) -> Result<(), Error> {
        if len == self.size {
            return Ok(());
        }
        let what = format!(
            "it was created with {} bytes, so either it was truncated or the next segment is missing",
            self.size
        );
        Err(Error::damaged(&self.name(), len, what))
    }
}

/// Sets a segment's version to the one that needs the shared journal. The checksum is left as it is, so only one byte
/// changes, and neither a power failure nor a concurrent reader can see a partial update.
pub(crate) fn mark_shared(file: &dyn DiskFile) -> std::io::Result<()> {
    file.write_at(VERSION_AT as u64, &mut [IoSlice::new(&[FileVersion::SHARED_SEGMENT.byte()])])
}

/// Reads a file header and verifies its magic number, version and trailing checksum. Returns the version and the header
/// bytes.
pub(crate) fn read_header<const N: usize>(
    file: &dyn DiskFile,
    name: &str,
    magic: &[u8; 8],
) -> Result<(FileVersion, [u8; N]), Error> {
    let mut bytes = [0; N];
    if file.size().map_err(Error::reading("measure", name, 0))? < N as u64 {
        return Err(Error::damaged(name, 0, "it is shorter than its header"));
    }

    file.read_at(0, &mut bytes).map_err(Error::reading("read", name, 0))?;
    if bytes[..8] != magic[..] {
        return Err(Error::damaged(name, 0, "it does not start with the expected magic number"));
    }

    // Check the version first, because a newer format may store its checksum elsewhere.
    let found = (&bytes[VERSION_AT..]).get_u32_le();
    if found > crate::FORMAT {
        return Err(Error::NewerFormat { file: name.to_owned(), found });
    }

    let damaged = || Error::damaged(name, 0, "its header has an invalid checksum");
    if found == 0 {
        return Err(damaged());
    }

    // The checksum covers the base format instead of the version.
    let version = FileVersion(found);
    bytes[VERSION_AT] = version.format() as u8;
    let stored_sum = (&bytes[N - 4..]).get_u32_le();
    if stored_sum == crc32c::crc32c(&bytes[..N - 4]) { Ok((version, bytes)) } else { Err(damaged()) }
}

/// Returns the file name of segment `number`.
pub(crate) fn name(number: u64) -> String {
    format!("{number:020}.journal")
}

/// Parses a file name that consists of exactly 20 digits and `suffix`.
pub(crate) fn number_in(name: &str, suffix: &str) -> Option<u64> {
    let digits = name.strip_suffix(suffix)?;
    let is_well_formed = digits.len() == 20 && digits.bytes().all(|byte| byte.is_ascii_digit());
    if is_well_formed { digits.parse().ok() } else { None }
}

/// Returns the numbers of the segments among `names`, in ascending order.
pub(crate) fn numbers(names: &[String]) -> Vec<u64> {
    let mut numbers: Vec<u64> = names.iter().filter_map(|name| number_in(name, ".journal")).collect();
    numbers.sort_unstable();
    numbers
}

/// A cluster member's Raft hard state, with its record header.
pub(crate) type HardState = (RecordHeader, Bytes);

/// Removes a temporary file left by an interrupted process, if it exists.
pub(crate) fn remove_leftover(disk: &dyn Disk, name: &str) -> Result<(), Error> {
    match disk.remove(name) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(Error::trying("remove", name)(error)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_well_formed_names_are_segments() {
        let names = [3, 1, 12].map(name);
        let other = ["1.journal", "journal.new", "00000000000000000001.snapshot", "0000000000000000000x.journal", "a"];
        let all: Vec<String> = names.into_iter().chain(other.map(str::to_owned)).collect();
        assert_eq!(numbers(&all), [1, 3, 12]);
    }
}
