//! Reads a snapshot: first the record headers, and then the chunks, which any number of threads can load in parallel.
//!
//! A snapshot gets its final name only when it is complete, so it cannot have a torn tail. Any invalid data is damage,
//! and is detected at the latest when its chunk is read.

use std::sync::Arc;

use bytes::Bytes;
use kvd_types::{Epoch, Revision};

use super::{
    Entry, HEADER_BYTES, Header, History, HistoryMetadata, Pieces, SharedState, Totals, decode_entries,
    decode_histories, name,
};
use crate::batch::HUGE_BYTES_MIN;
use crate::disk::{Disk, DiskFile};
use crate::error::Error;
use crate::group::Group;
use crate::record::{HEAD_BYTES, Kind, RecordHeader};

/// The size of the buffer in which a huge record's checksum is computed.
const CHECKED_AT_ONCE_BYTES: usize = 1 << 20;

const INVALID_BODY: &str = "a record's body has an invalid checksum";

/// An open snapshot whose record headers have been validated.
#[derive(Clone)]
pub struct Snapshot {
    file: Arc<dyn DiskFile>,
    name: Arc<str>,
    header: Header,
    /// The offset and header of each chunk of entries.
    chunks: Vec<(u64, RecordHeader)>,
    /// The offset and header of each record of pieces. Each inner list starts with new keys, and then continues the last one.
    piece_runs: Vec<Vec<(u64, RecordHeader)>>,
    has_databases: bool,
    /// The offset and header of each group in the tail.
    groups: Vec<(u64, RecordHeader)>,
    /// The revision at which the snapshot ends (R1).
    end: Revision,
    now_ms: u64,
    totals: Totals,
    /// The history metadata, if the snapshot has history.
    past: Option<HistoryMetadata>,
    /// The cluster metadata, if the snapshot belongs to a cluster member.
    shared: Option<SharedState>,
}

/// A chunk of a snapshot's keys whose checksum has been verified.
pub struct Chunk {
    file: Arc<str>,
    /// The record's offset in the file.
    offset: u64,
    count: u32,
    /// Whether the keys include their older versions.
    has_history: bool,
    body: Bytes,
}

impl Snapshot {
    /// Opens the snapshot that ends at `revision` and validates its structure, without reading the chunks.
    pub(crate) fn open(disk: &dyn Disk, revision: Revision) -> Result<Snapshot, Error> {
        Snapshot::open_as(disk, &name(revision), revision)
    }

    /// Opens the snapshot that ends at `revision` from the file `name`.
    pub(super) fn open_as(disk: &dyn Disk, name: &str, revision: Revision) -> Result<Snapshot, Error> {
        let name = name.to_owned();
        let file = disk.open(&name).map_err(Error::reading("open", &name, 0))?;
        let size = file.size().map_err(Error::reading("measure", &name, 0))?;
        let header = Header::read(&*file, &name)?;
        let damaged = |at, what: &str| Error::damaged(&name, at, what);

        let format = header.version.format();
        let is_replicated = format == crate::FORMAT_REPLICATED;
        let may_have_history = is_replicated || format == crate::FORMAT_HISTORY;
        let has_collections = header.version.allows_collections();
        // A member's snapshot may have either kind of chunk, so its first chunk decides.
        let standalone_kind = if may_have_history { Kind::Histories } else { Kind::Entries };
        let mut key_kind = (format < crate::FORMAT_REPLICATED).then_some(standalone_kind);

        // Read the record headers, and check their order.
        let mut chunks = Vec::new();
        let mut piece_runs: Vec<Vec<_>> = Vec::new();
        let mut groups = Vec::new();
        let mut found = Totals::default();
        let mut offset = HEADER_BYTES;
        let mut past = None;
        let mut shared = None;
        let trailer = loop {
            let head = read_head(&*file, &name, size, &header, offset)?;
            match head.kind {
                kind @ (Kind::Entries | Kind::Histories)
                    if *key_kind.get_or_insert(kind) == kind
                        && groups.is_empty()
                        && past.is_none()
                        && shared.is_none() =>
                {
                    chunks.push((offset, head));
                    found.entries += u64::from(head.count);
                }
                Kind::Pieces if has_collections && groups.is_empty() && past.is_none() && shared.is_none() => {
                    match (head.count, piece_runs.last_mut()) {
                        (0, None) => return Err(damaged(offset, "a record continues a key that has not started")),
                        (0, Some(run)) => run.push((offset, head)),
                        _ => piece_runs.push(vec![(offset, head)]),
                    }
                    found.entries += u64::from(head.count);
                }
                Kind::Past if past.is_none() && shared.is_none() && may_have_history => past = Some((offset, head)),
                Kind::HardState if shared.is_none() && is_replicated => shared = Some((offset, head)),
                Kind::Group
                    if past.is_none() && shared.is_none() && head.revision.0 == header.begin.0 + found.batches + 1 =>
                {
                    groups.push((offset, head));
                    found.batches += u64::from(head.count);
                }
                Kind::Trailer => break head,
                _ => return Err(damaged(offset, "a record has an unexpected type or position")),
            }
            offset += head.record_bytes();
        };
        if size != offset + trailer.record_bytes() {
            return Err(damaged(offset, "there are extra bytes after its trailer"));
        }

        // Versions 4 to 6 were written only if the snapshot used another database, so their trailer does not say it.
        let has_databases = if has_collections { trailer.count > 0 } else { header.version.allows_databases() };
        let mut snapshot = Snapshot {
            file: Arc::from(file),
            name: Arc::from(name),
            header,
            chunks,
            piece_runs,
            has_databases,
            groups,
            end: revision,
            now_ms: trailer.now_ms,
            totals: found,
            past: None,
            shared: None,
        };

        if let Some((at, head)) = past {
            let parsed = HistoryMetadata::parse(&snapshot.body(&(at, head))?, head.count);
            snapshot.past = Some(parsed.map_err(|flaw| snapshot.damaged(at, flaw))?);
        }
        if let Some(record) = shared {
            let parsed = SharedState::parse(&snapshot.body(&record)?);
            snapshot.shared = Some(parsed.map_err(|flaw| snapshot.damaged(record.0, flaw))?);
        }

        let totals = Totals::parse(&snapshot.body(&(offset, trailer))?);
        let has_history = snapshot.past.is_some();
        let is_consistent = totals == Some(found)
            && key_kind.is_none_or(|key_kind| (key_kind == Kind::Histories) == has_history)
            && (is_replicated || has_history == may_have_history)
            && snapshot.shared.is_some() == is_replicated
            && trailer.revision.0 == header.begin.0 + found.batches;
        if is_consistent && trailer.revision == revision {
            Ok(snapshot)
        } else {
            Err(snapshot.damaged(offset, "its trailer does not match its contents"))
        }
    }

    /// Verifies the snapshot by decoding all of it. Of a huge record, it verifies only the checksum, which needs no copy of the
    /// record in memory.
    pub(crate) fn check(&self) -> Result<(), Error> {
        for record in self.records() {
            let (_, head) = record;
            match head.kind {
                _ if head.body_len as usize >= HUGE_BYTES_MIN => self.check_sum(record)?,
                Kind::Pieces => self.read_pieces(record)?.each(&mut |_| Ok(()))?,
                Kind::Group => self.read_group(record)?.check()?,
                _ => self.read_chunk(record)?.entries().try_for_each(|entry| entry.map(drop))?,
            }
        }

        Ok(())
    }

    /// Verifies the checksums of all records. That detects corruption, but no bug in the encoder.
    pub(crate) fn check_sums(&self) -> Result<(), Error> {
        self.records().try_for_each(|record| self.check_sum(record))
    }

    fn records(&self) -> impl Iterator<Item = &(u64, RecordHeader)> {
        self.chunks.iter().chain(self.piece_runs.iter().flatten()).chain(&self.groups)
    }

    fn check_sum(&self, (offset, head): &(u64, RecordHeader)) -> Result<(), Error> {
        let end = offset + head.record_bytes();
        let mut buffer = vec![0; CHECKED_AT_ONCE_BYTES.min(head.record_bytes() as usize)];
        let mut sum = self.header.salt().sum(*offset, []);

        for start in (offset + HEAD_BYTES as u64..end).step_by(CHECKED_AT_ONCE_BYTES) {
            let part = &mut buffer[..CHECKED_AT_ONCE_BYTES.min((end - start) as usize)];
            self.file.read_at(start, part).map_err(Error::reading("read", &self.name, *offset))?;
            sum = crc32c::crc32c_append(sum, part);
        }

        if sum == head.body_sum { Ok(()) } else { Err(self.damaged(*offset, INVALID_BODY)) }
    }

    /// Returns the revision (R1) that the store has after loading the entries and replaying the tail.
    pub fn revision(&self) -> Revision {
        self.end
    }

    /// Returns the time at the snapshot's end, in ms since the Unix epoch.
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    pub(crate) fn epoch(&self) -> Epoch {
        self.header.epoch
    }

    /// Returns the size of the file, for a transfer to another member.
    pub fn file_bytes(&self) -> Result<u64, Error> {
        self.file.size().map_err(Error::reading("measure", &self.name, 0))
    }

    /// Reads raw bytes of the file at `offset`, for a transfer to another member.
    pub fn read_file(&self, offset: u64, to: &mut [u8]) -> Result<(), Error> {
        self.file.read_at(offset, to).map_err(Error::reading("read", &self.name, offset))
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Returns whether the snapshot may have keys in databases other than 0, not counting its tail.
    pub fn has_databases(&self) -> bool {
        self.has_databases
    }

    /// Returns the number of keys.
    pub fn entries_count(&self) -> u64 {
        self.totals.entries
    }

    /// Returns the encoded size of the entries: their keys, values, content types and [overhead](crate::ENTRY_BYTES). Keys
    /// with collections are not included.
    pub fn entries_bytes(&self) -> u64 {
        self.chunks.iter().map(|(_, head)| u64::from(head.body_len)).sum()
    }

    /// Returns the encoded size of the commits that were made while the snapshot was taken.
    pub fn tail_bytes(&self) -> u64 {
        self.groups.iter().map(|(_, head)| u64::from(head.body_len)).sum()
    }

    /// Returns the number of chunks. Each key is in exactly one chunk or [run of pieces](Snapshot::piece_run), so they can
    /// be loaded on any thread and in any order.
    pub fn chunks_count(&self) -> usize {
        self.chunks.len()
    }

    /// Returns the history metadata, or `None` if the snapshot has no history.
    pub fn past(&self) -> Option<&HistoryMetadata> {
        self.past.as_ref()
    }

    /// Returns the cluster's replicated metadata, or `None` for a standalone server. In a member's snapshot, `revision`
    /// is a log index.
    pub fn shared(&self) -> Option<&SharedState> {
        self.shared.as_ref()
    }

    /// Reads a chunk and verifies its checksum. Panics unless `index` is below
    /// [`chunks_count`](Snapshot::chunks_count).
    pub fn chunk(&self, index: usize) -> Result<Chunk, Error> {
        self.read_chunk(&self.chunks[index])
    }

    fn read_chunk(&self, record: &(u64, RecordHeader)) -> Result<Chunk, Error> {
        let body = self.body(record)?;
        let has_history = record.1.kind == Kind::Histories;
        Ok(Chunk { file: Arc::clone(&self.name), offset: record.0, count: record.1.count, has_history, body })
    }

    /// Returns the number of runs of pieces, which hold the keys that have a collection in any version.
    pub fn piece_runs_count(&self) -> usize {
        self.piece_runs.len()
    }

    /// Reads the records of a run of pieces one by one, and verifies their checksums. Panics unless `index` is below
    /// [`piece_runs_count`](Snapshot::piece_runs_count).
    pub fn piece_run(&self, index: usize) -> impl Iterator<Item = Result<Pieces, Error>> {
        self.piece_runs[index].iter().map(|record| self.read_pieces(record))
    }

    fn read_pieces(&self, record: &(u64, RecordHeader)) -> Result<Pieces, Error> {
        let (offset, head) = record;
        Ok(Pieces { file: Arc::clone(&self.name), offset: *offset, keys: head.count, body: self.body(record)? })
    }

    /// Iterates over the batches committed during the scan (after R0, up to R1). Apply them after loading all entries.
    pub fn tail(&self) -> impl Iterator<Item = Result<Group, Error>> {
        self.groups.iter().map(|record| self.read_group(record))
    }

    fn read_group(&self, record: &(u64, RecordHeader)) -> Result<Group, Error> {
        let (offset, head) = record;
        Ok(Group::new(&self.name, *offset, head, Revision(0)..=Revision(u64::MAX), self.body(record)?))
    }

    /// Reads and verifies a record's body, and returns it without padding.
    fn body(&self, (offset, head): &(u64, RecordHeader)) -> Result<Bytes, Error> {
        let mut body = vec![0; head.record_bytes() as usize - HEAD_BYTES];
        let read = self.file.read_at(offset + HEAD_BYTES as u64, &mut body);
        read.map_err(Error::reading("read", &self.name, *offset))?;
        if self.header.salt().sum(*offset, [&body[..]]) != head.body_sum {
            return Err(self.damaged(*offset, INVALID_BODY));
        }

        let mut body = Bytes::from(body);
        body.truncate(head.body_len as usize);
        Ok(body)
    }

    /// Returns the error for damage at `offset` of this snapshot.
    fn damaged(&self, offset: u64, what: &str) -> Error {
        Error::damaged(&self.name, offset, what)
    }
}

impl Chunk {
    /// Decodes the keys with their older versions, or returns `None` if the snapshot has no history.
    pub fn histories(&self) -> Result<Option<Vec<History<'static>>>, Error> {
        let decode = || decode_histories(&self.body, self.count).map_err(|what| self.damaged(what));
        self.has_history.then(decode).transpose()
    }

    /// Iterates over the newest version of each key that has a value, stopping at the first damage. Retaining a value
    /// smaller than [`COPIED_BYTES_MIN`](crate::COPIED_BYTES_MIN) may keep the chunk's entire buffer alive.
    pub fn entries(&self) -> impl Iterator<Item = Result<Entry<'_>, Error>> {
        let (histories, failure) = match self.histories() {
            Ok(histories) => (histories.unwrap_or_default(), None),
            Err(error) => (Vec::new(), Some(Err(error))),
        };

        let plain = (!self.has_history).then(|| decode_entries(&self.body, self.count));
        let plain = plain.into_iter().flatten().map(|entry| entry.map_err(|what| self.damaged(what)));
        let newest_versions = histories.into_iter().filter_map(|history| history.into_entry().map(Ok));
        plain.chain(newest_versions).chain(failure)
    }

    fn damaged(&self, what: &str) -> Error {
        Error::damaged(&self.file, self.offset, what)
    }
}

/// Reads the record header at `offset`, and checks that the record fits in a file of `size` bytes.
fn read_head(file: &dyn DiskFile, name: &str, size: u64, header: &Header, offset: u64) -> Result<RecordHeader, Error> {
    let damaged = |what: &str| Error::damaged(name, offset, what);
    let too_long = || damaged("a record extends past the end of the file");
    let body_at = offset.saturating_add(HEAD_BYTES as u64);
    if body_at > size {
        return Err(too_long());
    }

    let mut bytes = [0; HEAD_BYTES];
    file.read_at(offset, &mut bytes).map_err(Error::reading("read", name, offset))?;
    let head = RecordHeader::parse(&bytes, header.salt(), offset)
        .ok_or_else(|| damaged("a record's header has an invalid checksum"))?;
    if offset + head.record_bytes() > size { Err(too_long()) } else { Ok(head) }
}
