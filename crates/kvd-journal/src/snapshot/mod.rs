//! The snapshot format: one file with the newest version of each key, followed by the batches that were committed
//! during the scan. See "Snapshots" in `docs/internals/format.md`.

mod history;
mod load;
mod pieces;
mod purge;
mod retention;
mod shared_state;
mod transfer;
mod usage;
mod write;

use bytes::{Buf, BufMut, Bytes};
use kvd_types::{ContentType, Effect, Epoch, Key, Revision};

pub(crate) use history::decode_histories;
pub use history::{Content, History, HistoryMetadata, Version};
pub use load::{Chunk, Snapshot};
pub use pieces::{Piece, Pieces};
pub use purge::Purged;
pub use retention::Retention;
pub use shared_state::SharedState;
pub use transfer::IncomingSnapshot;
pub use usage::FileUsage;
pub use write::{SnapshotWriter, Snapshots};

use crate::batch::{Values, content_type_text, decode_effect, encode_put_head, take};
use crate::disk::{Disk, DiskFile};
use crate::error::Error;
use crate::file_version::FileVersion;
use crate::gather::GatherBuffer;
use crate::record::Salt;
use crate::segment;

/// The size of a snapshot header, which the first record follows.
pub(crate) const HEADER_BYTES: u64 = 32;

const MAGIC: &[u8; 8] = b"kvdsnap\0";

/// The fixed overhead of a snapshot entry: its revision, its type and two lengths.
pub const ENTRY_BYTES: u64 = 20;

/// The temporary name of a snapshot that is being written.
const DRAFT: &str = "snapshot.new";

/// The temporary name of a snapshot whose directory entry is being rewritten. It differs from `DRAFT`, because a member of a
/// cluster purges while it writes the next snapshot.
const RENAMING: &str = "renamed.new";

/// The newest version of a key, as stored in a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    pub key: Key<'a>,
    pub value: Bytes,
    pub content_type: Option<ContentType>,
    /// The expiry time in ms since the Unix epoch, if any.
    pub expires_at_ms: Option<u64>,
    /// The revision of the commit that wrote this version.
    pub revision: Revision,
}

/// An [`Entry`] that borrows all its bytes, so that adding it to a snapshot allocates nothing.
pub struct EntryRef<'a> {
    pub key: Key<'a>,
    pub value: &'a [u8],
    /// The owner of `value`, if the value is reference-counted. A large value is then shared instead of copied.
    pub shared_value: Option<&'a Bytes>,
    /// The text of a valid [`ContentType`], or nothing for the default type.
    pub content_type: &'a [u8],
    pub expires_at_ms: Option<u64>,
    pub revision: Revision,
}

impl EntryRef<'_> {
    fn encode(&self, to: &mut GatherBuffer) {
        to.tail().put_u64_le(self.revision.0);
        encode_put_head(to.tail(), &self.key, self.value, self.content_type, self.expires_at_ms);
        match self.shared_value {
            Some(value) => to.push(value),
            None => to.tail().extend_from_slice(self.value),
        }
    }
}

impl Entry<'_> {
    /// Returns an entry that borrows this entry's bytes.
    pub fn borrow(&self) -> EntryRef<'_> {
        EntryRef {
            key: self.key.borrow(),
            value: &self.value,
            shared_value: Some(&self.value),
            content_type: content_type_text(self.content_type.as_ref()),
            expires_at_ms: self.expires_at_ms,
            revision: self.revision,
        }
    }

    pub(crate) fn into_owned(self) -> Entry<'static> {
        let Entry { key, value, content_type, expires_at_ms, revision } = self;
        Entry { key: key.into_owned(), value, content_type, expires_at_ms, revision }
    }
}

impl<'a> Entry<'a> {
    fn decode(values: Values<'_>, from: &mut &'a [u8]) -> Result<Entry<'a>, &'static str> {
        let revision = Revision(take(from, 8)?.get_u64_le());
        match decode_effect(values, from)? {
            Effect::Put { key, value, content_type, expires_at_ms } => {
                Ok(Entry { key, value, content_type, expires_at_ms, revision })
            }
            _ => Err("an entry is not a put"),
        }
    }
}

/// A snapshot header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    epoch: Epoch,
    /// The last revision when the scan started (R0).
    begin: Revision,
    /// A random number that salts the file's checksums.
    secret: u32,
    version: FileVersion,
}

impl Header {
    fn salt(&self) -> Salt {
        Salt::of(self.epoch, self.begin.0, self.secret)
    }

    fn to_bytes(self) -> [u8; HEADER_BYTES as usize] {
        let mut bytes = [0; HEADER_BYTES as usize];
        let mut to = &mut bytes[..];
        to.put_slice(MAGIC);
        to.put_u32_le(self.version.format());
        to.put_u32_le(self.epoch.0);
        to.put_u64_le(self.begin.0);
        to.put_u32_le(self.secret);

        let sum = crc32c::crc32c(&bytes[..28]);
        bytes[28..].copy_from_slice(&sum.to_le_bytes());
        bytes[segment::VERSION_AT] = self.version.byte();
        bytes
    }

    pub(crate) fn read(file: &dyn DiskFile, name: &str) -> Result<Header, Error> {
        let (version, bytes): (_, [u8; HEADER_BYTES as usize]) = segment::read_header(file, name, MAGIC)?;
        let mut from = &bytes[12..];
        let epoch = Epoch(from.get_u32_le());
        let begin = Revision(from.get_u64_le());
        Ok(Header { epoch, begin, secret: from.get_u32_le(), version })
    }

    /// Returns the file's checksum salt and the revision at which the scan started.
    pub(crate) fn describe(&self) -> (Salt, Revision) {
        (self.salt(), self.begin)
    }
}

/// The totals in a snapshot's trailer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    /// The number of keys, including deleted keys that only have history.
    pub(crate) entries: u64,
    /// The number of batches in the tail.
    pub(crate) batches: u64,
}

impl Totals {
    fn to_bytes(self) -> [u8; 16] {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&self.entries.to_le_bytes());
        bytes[8..].copy_from_slice(&self.batches.to_le_bytes());
        bytes
    }

    pub(crate) fn parse(mut from: &[u8]) -> Option<Totals> {
        (from.len() == 16).then(|| Totals { entries: from.get_u64_le(), batches: from.get_u64_le() })
    }
}

/// Iterates over the `count` entries of a chunk, stopping after the first error.
pub(crate) fn decode_entries(whole: &Bytes, count: u32) -> impl Iterator<Item = Result<Entry<'_>, &'static str>> {
    let mut body = &whole[..];
    let mut remaining = count;

    std::iter::from_fn(move || {
        if body.is_empty() || remaining == 0 {
            let count_matches = body.is_empty() && remaining == 0;
            body = &[];
            remaining = 0;
            return (!count_matches).then_some(Err("a chunk's entry count does not match its header"));
        }

        remaining -= 1;
        let entry = Entry::decode(Values::Shared(whole), &mut body);
        if entry.is_err() {
            body = &[];
            remaining = 0;
        }
        Some(entry)
    })
}

/// Returns whether the snapshot still exists with a valid header; it may have been truncated since it was verified.
/// Fails only on a lack of file descriptors or memory.
pub(crate) fn has_header(disk: &dyn Disk, revision: Revision) -> Result<bool, Error> {
    let name = name(revision);
    let file = disk.open(&name).map_err(Error::reading("open", &name, 0));
    match file.and_then(|file| Header::read(&*file, &name)) {
        Err(error) if error.is_transient() => Err(error),
        header => Ok(header.is_ok()),
    }
}

/// Returns the file name of the snapshot that ends at `revision`.
pub(crate) fn name(revision: Revision) -> String {
    format!("{:020}.snapshot", revision.0)
}

/// Returns the revisions of the snapshots among `names`, in ascending order.
pub(crate) fn revisions(names: &[String]) -> Vec<Revision> {
    let mut revisions: Vec<Revision> =
        names.iter().filter_map(|name| segment::number_in(name, ".snapshot")).map(Revision).collect();
    revisions.sort_unstable();
    revisions
}

/// Removes the temporary snapshot files left by an interrupted process.
pub(crate) fn remove_leftover(disk: &dyn Disk) -> Result<(), Error> {
    segment::remove_leftover(disk, DRAFT)?;
    segment::remove_leftover(disk, RENAMING)?;
    segment::remove_leftover(disk, transfer::ARRIVING)
}
