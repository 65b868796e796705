//! The framing of records in segments and snapshots: a type, a length, and two checksums that are valid only at this
//! offset of this file. See "Records" in `docs/internals/format.md`.
//!
//! The header has its own checksum, so its `synced` field remains usable even if a power failure tore the body.

use bytes::{Buf, BufMut};
use kvd_types::{Epoch, Revision};

/// The size of a record header.
pub(crate) const HEAD_BYTES: usize = 48;

/// The alignment of records. Gaps are padded with zeros.
pub(crate) const ALIGN: u64 = 8;

const ZEROS: [u8; ALIGN as usize] = [0; ALIGN as usize];

const CLEAN: u8 = 1;

/// The type of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    /// Batches with consecutive revisions.
    Group = 1,
    /// Only records how much of the journal is durable.
    Mark = 2,
    /// Written at startup. New commits continue after this record's revision.
    Resume = 3,
    /// A chunk of a snapshot's keys and values.
    Entries = 4,
    /// The last record of a snapshot, with its totals.
    Trailer = 5,
    /// A chunk of a snapshot's keys with their older versions. Since format 2.
    Histories = 6,
    /// The revision metadata of a snapshot with history. Since format 2.
    Past = 7,
    /// A member's Raft hard state or, in a snapshot, the cluster's replicated metadata. Since format 3.
    HardState = 8,
    /// Pieces of a snapshot's keys that have collections. Since format 7.
    Pieces = 9,
}

/// A record header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordHeader {
    pub(crate) kind: Kind,
    /// Set on the mark that is written at a clean shutdown.
    pub(crate) clean: bool,
    /// The length of the body, excluding padding.
    pub(crate) body_len: u32,
    /// The checksum of the body and its padding.
    pub(crate) body_sum: u32,
    /// The file offset up to which everything was durable when this record was written.
    pub(crate) synced: u64,
    /// For a group, its first revision. For other records, the last revision so far.
    pub(crate) revision: Revision,
    /// The wall-clock time in ms since the Unix epoch.
    pub(crate) now_ms: u64,
    /// The number of batches or snapshot entries in the body.
    pub(crate) count: u32,
    /// The Raft term of a group, or 0 on a standalone server. Since format 3.
    pub(crate) term: u32,
}

impl RecordHeader {
    /// Creates the header of a record without a body.
    pub(crate) fn bare(kind: Kind, synced: u64, revision: Revision, now_ms: u64) -> RecordHeader {
        RecordHeader { kind, clean: false, body_len: 0, body_sum: 0, synced, revision, now_ms, count: 0, term: 0 }
    }

    /// Encodes the header with a checksum for this file and offset.
    pub(crate) fn seal(&self, salt: Salt, offset: u64) -> [u8; HEAD_BYTES] {
        let mut bytes = [0; HEAD_BYTES];
        let mut to = &mut bytes[4..];
        to.put_u8(self.kind as u8);
        to.put_u8(if self.clean { CLEAN } else { 0 });
        to.put_u16_le(0);
        to.put_u32_le(self.body_len);
        to.put_u32_le(self.body_sum);
        to.put_u64_le(self.synced);
        to.put_u64_le(self.revision.0);
        to.put_u64_le(self.now_ms);
        to.put_u32_le(self.count);
        to.put_u32_le(self.term);

        let sum = crc32c::crc32c_append(salt.at(offset), &bytes[4..]);
        bytes[..4].copy_from_slice(&sum.to_le_bytes());
        bytes
    }

    /// Decodes a header, or returns `None` if it is not valid for this file and offset.
    pub(crate) fn parse(bytes: &[u8; HEAD_BYTES], salt: Salt, offset: u64) -> Option<RecordHeader> {
        // Do the cheap checks first, because a search for headers calls this at every offset.
        let kind = match bytes[4] {
            1 => Kind::Group,
            2 => Kind::Mark,
            3 => Kind::Resume,
            4 => Kind::Entries,
            5 => Kind::Trailer,
            6 => Kind::Histories,
            7 => Kind::Past,
            8 => Kind::HardState,
            9 => Kind::Pieces,
            _ => return None,
        };
        let clean = match bytes[5] {
            0 => false,
            CLEAN => true,
            _ => return None,
        };

        let mut from = &bytes[..];
        let sum = from.get_u32_le();
        if sum != crc32c::crc32c_append(salt.at(offset), from) {
            return None;
        }

        from.advance(4);
        Some(RecordHeader {
            kind,
            clean,
            body_len: from.get_u32_le(),
            body_sum: from.get_u32_le(),
            synced: from.get_u64_le(),
            revision: Revision(from.get_u64_le()),
            now_ms: from.get_u64_le(),
            count: from.get_u32_le(),
            term: from.get_u32_le(),
        })
    }

    /// Returns the record's total size, including header and padding.
    pub(crate) fn record_bytes(&self) -> u64 {
        record_bytes(u64::from(self.body_len))
    }
}

/// Returns the total size of a record with a body of `body_len` bytes.
pub fn record_bytes(body_len: u64) -> u64 {
    HEAD_BYTES as u64 + body_len.next_multiple_of(ALIGN)
}

/// Returns the padding that follows a body of `body_len` bytes.
pub(crate) fn padding(body_len: u64) -> &'static [u8] {
    &ZEROS[..(body_len.next_multiple_of(ALIGN) - body_len) as usize]
}

/// A per-file checksum seed. It prevents a stored value that looks like a record, or a record from another file, from
/// being accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Salt(u32);

impl Salt {
    /// Derives a file's salt from the store's epoch, the file's number and a secret that clients cannot know.
    pub(crate) fn of(epoch: Epoch, number: u64, secret: u32) -> Salt {
        let mut bytes = [0; 16];
        let mut to = &mut bytes[..];
        to.put_u32_le(epoch.0);
        to.put_u64_le(number);
        to.put_u32_le(secret);
        Salt(crc32c::crc32c(&bytes))
    }

    fn at(self, offset: u64) -> u32 {
        crc32c::crc32c_append(self.0, &offset.to_le_bytes())
    }

    /// Computes the body checksum of the record at `offset`.
    pub(crate) fn sum<'a>(self, offset: u64, parts: impl IntoIterator<Item = &'a [u8]>) -> u32 {
        parts.into_iter().fold(self.at(offset), crc32c::crc32c_append)
    }
}

/// Derives the secret of file `number` from `entropy`, using the output function of SplitMix64 (Steele, Lea, Flood
/// 2014).
pub(crate) fn secret(entropy: u64, number: u64) -> u32 {
    let mut z = entropy.wrapping_add(number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    (z >> 32) as u32 ^ z as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head() -> RecordHeader {
        RecordHeader {
            kind: Kind::Group,
            clean: false,
            body_len: 13,
            body_sum: 7,
            synced: 64,
            revision: Revision(1 << 40),
            now_ms: u64::MAX,
            count: 2,
            term: 3,
        }
    }

    #[test]
    fn header_is_valid_only_at_its_offset_and_file() {
        let salt = Salt::of(Epoch(1), 2, 3);
        let bytes = head().seal(salt, 64);
        assert_eq!(RecordHeader::parse(&bytes, salt, 64), Some(head()));
        assert_eq!(RecordHeader::parse(&bytes, salt, 72), None);
        for other in [Salt::of(Epoch(2), 2, 3), Salt::of(Epoch(1), 3, 3), Salt::of(Epoch(1), 2, 4)] {
            assert_eq!(RecordHeader::parse(&bytes, other, 64), None);
        }
    }

    #[test]
    fn any_flipped_header_bit_is_detected() {
        let salt = Salt::of(Epoch(1), 2, 3);
        for bit in 0..8 * HEAD_BYTES {
            let mut bytes = head().seal(salt, 64);
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(RecordHeader::parse(&bytes, salt, 64), None, "bit {bit}");
        }
    }

    #[test]
    fn records_end_at_multiples_of_eight() {
        for (body, record) in [(0, 48), (1, 56), (8, 56), (9, 64)] {
            assert_eq!(record_bytes(body), record);
            assert_eq!(HEAD_BYTES as u64 + body + padding(body).len() as u64, record);
        }
    }
}
