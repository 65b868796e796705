//! Writes a snapshot: the entries in chunks, the tail copied from the journal's files, and a trailer. The file is then
//! fsynced and renamed. The caller scans the keys and waits for the journal's fsync.

use std::io::IoSlice;
use std::mem;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, TryLockError};

use kvd_failpoints::failpoint;
use kvd_types::{Database, Epoch, Revision};

use super::retention::Retained;
use super::{
    DRAFT, Entry, EntryRef, HEADER_BYTES, Header, History, HistoryMetadata, Piece, RENAMING, SharedState, Totals, name,
};
use crate::batch::HUGE_BYTES_MIN;
use crate::disk::{Disk, DiskFile, DiskLock};
use crate::error::Error;
use crate::file_version::FileVersion;
use crate::gather::GatherBuffer;
use crate::record::{self, Kind, RecordHeader};
use crate::{read, segment};

/// The size at which a chunk is written out and a new one is started.
const CHUNK_BYTES: usize = 1 << 20;

/// A snapshot is fsynced each time this many bytes were written. One fsync at the end would saturate the disk for
/// seconds and stall other I/O (decision 4).
pub(super) const UNSYNCED_BYTES_MAX: u64 = 16 << 20;

/// Creates and purges the snapshots of a directory whose journal is in use. Only one snapshot may be written at a time.
#[derive(Clone)]
pub struct Snapshots {
    disk: Arc<dyn Disk>,
    /// Keeps the directory locked for as long as anything may be written.
    _lock: Arc<dyn DiskLock>,
    epoch: Epoch,
    entropy: u64,
    /// The snapshots that this process has verified, which a purge need not read again.
    pub(super) verified: Arc<Mutex<Vec<Revision>>>,
    /// The files that are kept although recovery does not need them.
    pub(super) retained: Arc<Mutex<Retained>>,
    /// The last revision found at startup. Snapshots up to it were written by earlier processes.
    found: Revision,
    /// A snapshot from an earlier process whose directory entry this process has made durable.
    renamed: Arc<Mutex<Option<Revision>>>,
    /// Held while a purge renames and removes files, so that no other purge or check sees a partial result.
    purging: Arc<Mutex<()>>,
    /// Serializes directory fsyncs, so that each one sees whether an earlier one failed.
    syncing_dir: Arc<Mutex<()>>,
    /// The first fatal error of the journal or a snapshot. Nothing is attempted after it, because the kernel may have
    /// marked unwritten pages as clean.
    failed: Arc<OnceLock<String>>,
}

/// A snapshot that is being written. Dropping it unfinished removes the file.
pub struct SnapshotWriter {
    /// The handle of the snapshot directory, which also keeps the directory locked.
    snapshots: Snapshots,
    file: Box<dyn DiskFile>,
    header: Header,
    /// The file offset of the next record.
    offset: u64,
    /// The offset up to which the file has been fsynced.
    synced: u64,
    /// The body of the next record.
    chunk: GatherBuffer,
    /// The number of entries or batches in `chunk`.
    count: u32,
    /// The chunks that are complete and not written yet, each with its count.
    sealed: Vec<(GatherBuffer, u32)>,
    /// The empty buffer of a written chunk, which a later chunk reuses.
    spare: GatherBuffer,
    /// The body of the next record of pieces, and the number of keys that start in it.
    pieces: (GatherBuffer, u32),
    /// The revision of the first batch in `chunk`.
    first: Revision,
    /// The Raft term of the batches in `chunk`.
    term: u32,
    totals: Totals,
    /// Whether a key in a database other than 0 has been added.
    has_databases: bool,
    has_history: bool,
    /// Whether this is a copy of another store, so that the local journal has no tail for it.
    is_copy: bool,
    /// The history metadata, written before the trailer if the snapshot has history.
    past: HistoryMetadata,
    /// The cluster metadata, written before the trailer of a member's snapshot.
    shared: Option<SharedState>,
    /// Whether the file has its final name and must not be removed on drop.
    finished: bool,
}

impl Snapshots {
    /// Creates the handle. `loaded` is the snapshot that startup loaded, and `found` is the last revision that it
    /// found.
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        lock: Arc<dyn DiskLock>,
        epoch: Epoch,
        entropy: u64,
        loaded: Option<Revision>,
        found: Revision,
    ) -> Snapshots {
        let verified = Arc::new(Mutex::new(loaded.into_iter().collect()));
        let (retained, renamed, purging, syncing_dir, failed) = Default::default();
        Snapshots {
            disk,
            _lock: lock,
            epoch,
            entropy,
            verified,
            retained,
            found,
            renamed,
            purging,
            syncing_dir,
            failed,
        }
    }

    /// Starts a snapshot. `begin` is the last assigned revision (R0), read before the keys are scanned.
    pub fn begin(&self, begin: Revision) -> Result<SnapshotWriter, Error> {
        self.begin_of(begin, crate::FORMAT_PLAIN, false)
    }

    /// Starts a snapshot with history. Add keys with [`add_history`](SnapshotWriter::add_history).
    pub fn begin_with_history(&self, begin: Revision) -> Result<SnapshotWriter, Error> {
        self.begin_of(begin, crate::FORMAT_HISTORY, true)
    }

    /// Starts a cluster member's snapshot, where `begin` is a log index. Set the [cluster
    /// metadata](SnapshotWriter::set_shared) before finishing it.
    pub fn begin_replicated(&self, begin: Revision, has_history: bool) -> Result<SnapshotWriter, Error> {
        self.begin_of(begin, crate::FORMAT_REPLICATED, has_history)
    }

    /// Starts a member's snapshot of a store from another directory. That store must not change after `begin`, because
    /// the snapshot has no tail.
    pub fn begin_copy(&self, begin: Revision, has_history: bool) -> Result<SnapshotWriter, Error> {
        Ok(self.begin_replicated(begin, has_history)?.without_tail())
    }

    pub(crate) fn disk(&self) -> &dyn Disk {
        &*self.disk
    }

    pub(super) fn epoch(&self) -> Epoch {
        self.epoch
    }

    fn begin_of(&self, begin: Revision, format: u32, has_history: bool) -> Result<SnapshotWriter, Error> {
        self.check()?;
        segment::remove_leftover(&*self.disk, DRAFT)?;
        let file = self.disk.create(DRAFT).map_err(Error::growing("create", DRAFT, HEADER_BYTES))?;

        // Invert the entropy so that snapshots and segments get different secrets.
        let secret = record::secret(!self.entropy, begin.0);
        let header = Header { epoch: self.epoch, begin, secret, version: FileVersion::newest(format) };
        let mut writer = SnapshotWriter {
            snapshots: self.clone(),
            file,
            header,
            offset: 0,
            synced: 0,
            chunk: GatherBuffer::default(),
            count: 0,
            sealed: Vec::new(),
            spare: GatherBuffer::default(),
            pieces: Default::default(),
            first: begin,
            term: 0,
            totals: Totals::default(),
            has_databases: false,
            has_history,
            is_copy: false,
            past: HistoryMetadata::default(),
            shared: None,
            finished: false,
        };

        writer.write(&mut [IoSlice::new(&header.to_bytes())])?;
        Ok(writer)
    }

    /// Returns the free disk space that is needed to write two more snapshots of `data_bytes`, with a margin for writes
    /// made in the meantime. Only the purge after the second one removes the journal that is being written now.
    ///
    /// The purge after the first one removes the files that the newest snapshot has replaced, which are about as large as
    /// that snapshot or larger. The second one therefore needs additional space only if the data has grown.
    pub(crate) fn needed_bytes(&self, data_bytes: u64) -> u64 {
        let retained = *locked(&self.retained);
        let first_bytes = data_bytes.saturating_sub(retained.unpurged_bytes);
        let growth_bytes = data_bytes.saturating_sub(retained.newest_bytes);
        first_bytes + growth_bytes + data_bytes / 8
    }

    /// Returns whether the journal of a store with `data_bytes` can grow by no more than a few segments.
    pub fn is_low_on_disk(&self, data_bytes: u64) -> bool {
        const MARGIN_BYTES: u64 = 4 << 20;
        self.disk.free_bytes() / 4 * 3 < self.needed_bytes(data_bytes) + MARGIN_BYTES
    }

    /// Returns the free disk space in bytes, or `u64::MAX` if it is unknown.
    pub fn disk_free_bytes(&self) -> u64 {
        self.disk.free_bytes()
    }

    /// Blocks purges until the guard is dropped.
    pub(crate) fn lock_purging(&self) -> MutexGuard<'_, ()> {
        locked(&self.purging)
    }

    /// Like `lock_purging`, but returns `None` instead of waiting.
    pub(super) fn try_lock_purging(&self) -> Option<MutexGuard<'_, ()>> {
        match self.purging.try_lock() {
            Ok(guard) => Some(guard),
            Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }

    /// Returns [`Error::Failed`] if a snapshot or the journal has had a fatal error.
    pub fn check(&self) -> Result<(), Error> {
        match self.failed.get() {
            Some(cause) => Err(Error::Failed { cause: cause.clone() }),
            None => Ok(()),
        }
    }

    /// Records a fatal error, which stops both snapshots and the journal.
    pub(crate) fn fail(&self, error: Error) -> Error {
        self.failed.get_or_init(|| error.to_string());
        error
    }

    /// Returns whether an earlier process created this snapshot, in which case its directory entry may not be durable.
    pub(crate) fn name_may_be_unsynced(&self, snapshot: Revision) -> bool {
        snapshot <= self.found && *locked(&self.renamed) != Some(snapshot)
    }

    /// Makes the directory entry of an earlier process's snapshot durable, by renaming the file to a temporary name and
    /// back and then fsyncing the directory. A power failure between the renames loses the snapshot, so recovery must
    /// be able to do without it.
    ///
    /// Errors are fatal unless they are [transient](Error::is_transient).
    pub(crate) fn rewrite_name(&self, snapshot: Revision) -> Result<(), Error> {
        let name = super::name(snapshot);
        let moved = self.disk.rename(&name, RENAMING).map_err(Error::growing("name", RENAMING, 0));
        moved.map_err(|error| if error.is_transient() { error } else { self.fail(error) })?;
        self.disk.rename(RENAMING, &name).map_err(|error| self.fail(Error::io("name", &name)(error)))?;

        self.sync_dir("fsync the directory entry of", &name)?;
        *locked(&self.renamed) = Some(snapshot);
        Ok(())
    }

    /// Fsyncs the directory, for segments as well as snapshots. A failure is fatal, because a retry could succeed
    /// although the directory entries were lost.
    pub(crate) fn sync_dir(&self, action: &'static str, name: &str) -> Result<(), Error> {
        let _guard = locked(&self.syncing_dir);
        self.check()?;
        self.disk.sync_dir().map_err(|error| self.fail(Error::io(action, name)(error)))
    }
}

/// Locks a mutex, ignoring poisoning: the guarded data is consistent after every statement.
pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl SnapshotWriter {
    /// Marks this as a copy of another store, so that no tail is read from the local journal.
    pub(crate) fn without_tail(mut self) -> SnapshotWriter {
        self.is_copy = true;
        self
    }

    /// Adds a key's newest version. Add each key at most once, in any order. After an error, drop the writer. Panics if
    /// the snapshot has history.
    pub fn add(&mut self, entry: &Entry<'_>) -> Result<(), Error> {
        self.stage(&entry.borrow());
        self.write_staged()
    }

    /// Works like [`add`](Self::add), but does no I/O. Call [`write_staged`](Self::write_staged) after every few keys,
    /// because their bytes stay in memory until then.
    pub fn stage(&mut self, entry: &EntryRef<'_>) {
        assert_eq!(self.keys(), Kind::Entries, "a snapshot with history requires add_history");
        if entry.value.len() >= HUGE_BYTES_MIN {
            self.seal();
        }

        entry.encode(&mut self.chunk);
        self.added(entry.key.database());
    }

    /// Writes the chunks that staged keys have filled. After an error, drop the writer.
    pub fn write_staged(&mut self) -> Result<(), Error> {
        self.write_sealed(self.keys())
    }

    /// Adds a key, which may be deleted, with its older versions. Add each key at most once, in any order. After an
    /// error, drop the writer. Panics if the snapshot has no history.
    pub fn add_history(&mut self, history: &History<'_>) -> Result<(), Error> {
        assert_eq!(self.keys(), Kind::Histories, "a snapshot without history requires add");
        history.encode(&mut self.chunk);
        self.added(history.key.database());
        self.write_staged()
    }

    /// Adds a piece of a key that has a collection in any version. Add no other key until all pieces of this key are added.
    /// After an error, drop the writer.
    pub fn add_piece(&mut self, piece: &Piece<'_>) -> Result<(), Error> {
        // A record that continues a key holds no other key, so that each other record can be loaded on its own.
        if self.pieces.0.len() >= CHUNK_BYTES || piece.is_first && self.pieces.1 == 0 {
            self.flush_pieces()?;
        }

        self.has_databases |= piece.effect.key().is_some_and(|key| key.database() != Database::ZERO);
        piece.encode(&mut self.pieces.0);
        self.pieces.1 += u32::from(piece.is_first);
        self.totals.entries += u64::from(piece.is_first);
        Ok(())
    }

    fn flush_pieces(&mut self) -> Result<(), Error> {
        let (mut body, count) = mem::take(&mut self.pieces);
        if !body.is_empty() {
            let body_len =
                u32::try_from(body.len()).expect("a record exceeds 1 MiB by one piece, which is below 2 GiB");
            self.record(RecordHeader { body_len, count, ..RecordHeader::bare(Kind::Pieces, 0, self.first, 0) }, &body)?;
            body.clear();
        }
        self.pieces.0 = body;
        Ok(())
    }

    /// Sets the history metadata of a snapshot with history.
    pub fn set_past(&mut self, past: HistoryMetadata) {
        self.past = past;
    }

    /// Sets the cluster metadata as of the snapshot's end.
    pub fn set_shared(&mut self, shared: SharedState) {
        self.shared = Some(shared);
    }

    fn added(&mut self, database: Database) {
        self.has_databases |= database != Database::ZERO;
        self.count += 1;
        self.totals.entries += 1;
        if self.chunk.len() >= CHUNK_BYTES {
            self.seal();
        }
    }

    /// Returns the record type that holds this snapshot's keys.
    fn keys(&self) -> Kind {
        if self.has_history { Kind::Histories } else { Kind::Entries }
    }

    /// Appends the tail and gives the snapshot its final name. `end` is the last assigned revision (R1), read after the
    /// scan, and `now_ms` is the time at that revision.
    ///
    /// Fails with [`Error::NotDurable`] unless `durable`, the journal's last fsynced revision, has reached `end`. After
    /// an error there is no snapshot. If the directory fsync fails, the journal fails too.
    pub fn finish(mut self, end: Revision, durable: Revision, now_ms: u64) -> Result<(), Error> {
        let is_replicated = self.header.version.format() == crate::FORMAT_REPLICATED;
        assert_eq!(
            self.shared.is_some(),
            is_replicated,
            "cluster metadata must be set if and only if the snapshot belongs to a member"
        );
        if durable < end && !failpoint!(SnapshotTooEarly) {
            return Err(Error::NotDurable { end, durable });
        }
        self.snapshots.check()?;

        self.flush(self.keys())?;
        self.flush_pieces()?;

        // Copy the tail from the journal.
        self.first.0 += 1;
        let disk = Arc::clone(&self.snapshots.disk);
        if !self.is_copy && !failpoint!(NoTail) {
            read::groups_between(&*disk, self.header.begin, end, &mut |group| {
                group.check()?;
                if group.term() != self.term {
                    self.flush(Kind::Group)?;
                    self.term = group.term();
                }
                group.raw(|batch| {
                    if batch.len() >= HUGE_BYTES_MIN {
                        self.flush(Kind::Group)?;
                    }

                    self.chunk.push(&group.share(batch));
                    self.count += 1;
                    self.totals.batches += 1;
                    if self.chunk.len() >= CHUNK_BYTES { self.flush(Kind::Group) } else { Ok(()) }
                })
            })?;
            self.flush(Kind::Group)?;
        }

        if self.has_history {
            let past = self.past.to_bytes();
            let body_len = u32::try_from(past.len()).expect("the number of jumps is bounded");
            let count = u32::try_from(self.past.jumps.len()).expect("the number of jumps is bounded");
            self.record(RecordHeader { body_len, count, ..RecordHeader::bare(Kind::Past, 0, end, 0) }, &past.into())?;
        }
        if let Some(shared) = self.shared.take() {
            let bytes = shared.to_bytes();
            let body_len = u32::try_from(bytes.len()).expect("the cluster metadata is smaller than 4 GiB");
            self.record(RecordHeader { body_len, ..RecordHeader::bare(Kind::HardState, 0, end, 0) }, &bytes.into())?;
        }

        let totals = self.totals.to_bytes();
        let count = u32::from(self.has_databases);
        let trailer =
            RecordHeader { body_len: totals.len() as u32, count, ..RecordHeader::bare(Kind::Trailer, 0, end, now_ms) };
        self.record(trailer, &totals.to_vec().into())?;

        let name = name(end);
        self.file.sync().map_err(Error::growing("sync", &name, self.offset))?;

        // The rename may replace a snapshot of the same revision, so the new file counts as unverified.
        locked(&self.snapshots.verified).retain(|revision| *revision != end);
        disk.rename(DRAFT, &name).map_err(Error::growing("name", &name, self.offset))?;
        self.finished = true;
        if !failpoint!(SnapshotNameNotSynced) {
            self.snapshots.sync_dir("fsync the directory entry of", &name)?;
        }
        Ok(())
    }

    /// Writes the chunk as a record.
    fn flush(&mut self, kind: Kind) -> Result<(), Error> {
        self.seal();
        self.write_sealed(kind)
    }

    /// Ends the chunk, unless it is empty.
    fn seal(&mut self) {
        if self.count > 0 {
            let body = mem::replace(&mut self.chunk, mem::take(&mut self.spare));
            self.sealed.push((body, mem::take(&mut self.count)));
        }
    }

    fn write_sealed(&mut self, kind: Kind) -> Result<(), Error> {
        for (mut body, count) in mem::take(&mut self.sealed) {
            let body_len = u32::try_from(body.len()).expect("a chunk exceeds 1 MiB by one item, which is below 2 GiB");
            let head = RecordHeader { body_len, count, term: self.term, ..RecordHeader::bare(kind, 0, self.first, 0) };
            self.record(head, &body)?;

            if kind == Kind::Group {
                self.first.0 += u64::from(count);
            }
            body.clear();
            self.spare = body;
        }
        Ok(())
    }

    fn record(&mut self, head: RecordHeader, body: &GatherBuffer) -> Result<(), Error> {
        let salt = self.header.salt();
        let padding = record::padding(u64::from(head.body_len));
        let padded_body = || body.parts().chain([padding]);

        let head = RecordHeader { body_sum: salt.sum(self.offset, padded_body()), ..head };
        let head_bytes = head.seal(salt, self.offset);

        let mut parts = vec![IoSlice::new(&head_bytes)];
        parts.extend(padded_body().map(IoSlice::new));
        self.write(&mut parts)
    }

    fn write(&mut self, parts: &mut [IoSlice<'_>]) -> Result<(), Error> {
        let len: usize = parts.iter().map(|part| part.len()).sum();
        self.file.write_at(self.offset, parts).map_err(Error::growing("write", DRAFT, len as u64))?;
        self.offset += len as u64;
        locked(&self.snapshots.retained).unpurged_bytes = self.offset;

        if self.offset - self.synced >= UNSYNCED_BYTES_MAX {
            self.file.sync().map_err(Error::growing("sync", DRAFT, self.offset))?;
            self.synced = self.offset;
        }
        Ok(())
    }
}

impl Drop for SnapshotWriter {
    fn drop(&mut self) {
        if !self.finished {
            locked(&self.snapshots.retained).unpurged_bytes = 0;
            // Free the space promptly. If this fails, the next snapshot or startup retries the removal and reports the
            // error.
            let _ = self.snapshots.disk.remove(DRAFT);
        }
    }
}

#[cfg(test)]
mod tests {
    use kvd_types::Effect;

    use super::*;
    use crate::batch::Encoded;
    use crate::snapshot::Snapshot;
    use crate::{Group, Load, Options, Policy, RealDisk, Recovery, ReplayProgress};

    /// A loader for an empty directory.
    struct Nothing;

    impl Load for Nothing {
        fn begin(&mut self, _: Epoch, _: Option<&Snapshot>) -> Result<(), Error> {
            Ok(())
        }

        fn group(&mut self, _: Group, _: ReplayProgress) -> Result<(), Error> {
            unreachable!("the directory is empty")
        }
    }

    /// Writes and opens a snapshot whose tail has one batch for each of `revisions`, without validating their order.
    fn with_tail(revisions: &[u64]) -> Result<Snapshot, Error> {
        let dir = tempfile::tempdir().unwrap();
        let disk: Arc<dyn Disk> = Arc::new(RealDisk::open(dir.path()).unwrap());
        let options = Options { epoch: Epoch(1), entropy: 2, segment_bytes: 0, policy: Policy::Always };
        let recovery = Recovery::open(Arc::clone(&disk), options).unwrap();
        let journal = recovery.load(&mut Nothing).unwrap().resume(0).unwrap();

        let mut writer = journal.snapshots().begin(Revision(0)).unwrap();
        for revision in revisions {
            let mut batch = Encoded::new(&[Effect::Clear(Database::ZERO)]).unwrap();
            batch.stamp(Revision(*revision));
            for part in batch.parts() {
                writer.chunk.tail().extend_from_slice(part);
            }
            writer.count = 1;
            writer.first = Revision(*revision);
            writer.flush(Kind::Group).unwrap();
        }

        let end = Revision(revisions.len() as u64);
        let totals = Totals { entries: 0, batches: end.0 }.to_bytes();
        let trailer = RecordHeader { body_len: totals.len() as u32, ..RecordHeader::bare(Kind::Trailer, 0, end, 0) };
        writer.record(trailer, &totals.to_vec().into()).unwrap();

        disk.rename(DRAFT, &name(end)).unwrap();
        Snapshot::open(&*disk, end)
    }

    #[test]
    fn a_tail_with_a_gap_is_damage() {
        assert!(with_tail(&[1, 2]).is_ok());
        for revisions in [&[1, 3][..], &[2, 1], &[1, 1], &[2]] {
            let error = with_tail(revisions).err().unwrap();
            assert!(matches!(error, Error::Damaged { .. }), "{revisions:?}: {error}");
        }
    }
}
