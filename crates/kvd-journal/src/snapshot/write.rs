//! Making a snapshot: entries in chunks, the journal's batches since it began, the sums; then a name, durably. Reads the
//! tail from the journal's own files; walks no index and waits for no sync.

use std::io::IoSlice;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use kvd_types::{Database, Epoch, Revision};

use super::{DRAFT, Entry, HEADER_BYTES, Header, History, Past, RENAMING, SharedState, Sums, name};
use crate::disk::{Disk, DiskFile, DiskLock};
use crate::error::Error;
use crate::planted::{self, Bug};
use crate::purge::{self, Purged};
use crate::record::{self, Head, Kind};
use crate::{read, recover, segment};

/// Bytes of a chunk from which on the next entry begins another.
const CHUNK_BYTES: usize = 1 << 20;

/// Bytes after which what was written is put on disk. All of it at the end would keep the disk busy at full speed for seconds,
/// and everyone else waiting: `docs/bench/tables.md`, "Gets during a snapshot".
pub(super) const UNSYNCED_BYTES_MAX: u64 = 16 << 20;

/// Makes snapshots beside a journal that is in use, one at a time.
#[derive(Clone)]
pub struct Snapshots {
    disk: Arc<dyn Disk>,
    /// Keeps the directory from others for as long as something may be written.
    _lock: Arc<dyn DiskLock>,
    epoch: Epoch,
    entropy: u64,
    /// Snapshots that this process has read and found whole: a purge need not read them again.
    whole: Arc<Mutex<Vec<Revision>>>,
    /// The newest revision that the start found. Snapshots up to it are of earlier processes.
    found: Revision,
    /// One of them whose name this process has made durable.
    named_anew: Arc<Mutex<Option<Revision>>>,
    /// Held while a purge renames and removes files, so that no other purge or check sees it half done.
    purging: Arc<Mutex<()>>,
    /// One at a time: who syncs after one that has failed must know of it.
    syncing_dir: Arc<Mutex<()>>,
    /// The first failure in the directory, the journal's or a snapshot's: the kernel may take what was not synced for clean, so
    /// nothing is tried after it.
    failed: Arc<OnceLock<String>>,
}

/// A snapshot that is being made. Dropped before its end, it is gone.
pub struct SnapshotWriter {
    /// As in `Snapshots`, with its lock.
    snapshots: Snapshots,
    file: Box<dyn DiskFile>,
    header: Header,
    /// Where the next record comes, in bytes.
    offset: u64,
    /// Up to here it is on disk.
    synced: u64,
    /// The body of the next record.
    chunk: Vec<u8>,
    /// Entries or batches in it.
    count: u32,
    /// The first revision in it, of batches,
    first: Revision,
    /// and their term.
    term: u32,
    sums: Sums,
    has_history: bool,
    /// It is of another store: the journal beside it has no tail for it.
    is_copy: bool,
    /// What goes before the sums, of one with history,
    past: Past,
    /// and of a member's.
    shared: Option<SharedState>,
    /// It has its name: nothing is to be removed.
    finished: bool,
}

impl Snapshots {
    /// `loaded` is the snapshot that the store was loaded from, `found` the newest revision that was there.
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        lock: Arc<dyn DiskLock>,
        epoch: Epoch,
        entropy: u64,
        loaded: Option<Revision>,
        found: Revision,
    ) -> Snapshots {
        let whole = Arc::new(Mutex::new(loaded.into_iter().collect()));
        let (named_anew, purging, syncing_dir, failed) = Default::default();
        Snapshots { disk, _lock: lock, epoch, entropy, whole, found, named_anew, purging, syncing_dir, failed }
    }

    /// Begins a snapshot. `begin` is R0: the newest revision given, loaded before the walk over the keys.
    ///
    /// # Errors
    /// No room, or what the operating system says.
    pub fn begin(&self, begin: Revision) -> Result<SnapshotWriter, Error> {
        self.begin_of(begin, crate::FORMAT_PLAIN, false)
    }

    /// The same for one with older versions: keys are added by [`add_history`](SnapshotWriter::add_history).
    ///
    /// # Errors
    /// As `begin`.
    pub fn begin_with_history(&self, begin: Revision) -> Result<SnapshotWriter, Error> {
        self.begin_of(begin, crate::FORMAT_HISTORY, true)
    }

    /// The same for a member of a cluster, where `begin` is an index of its log. Before the end it is told what the
    /// [members share](SnapshotWriter::set_shared).
    ///
    /// # Errors
    /// As `begin`.
    pub fn begin_replicated(&self, begin: Revision, has_history: bool) -> Result<SnapshotWriter, Error> {
        self.begin_of(begin, crate::FORMAT_REPLICATED, has_history)
    }

    /// The same of a store that is elsewhere, and stands still at `begin`.
    ///
    /// # Errors
    /// As `begin`.
    pub fn begin_copy(&self, begin: Revision, has_history: bool) -> Result<SnapshotWriter, Error> {
        Ok(self.begin_replicated(begin, has_history)?.without_tail())
    }

    pub(super) fn disk(&self) -> &dyn Disk {
        &*self.disk
    }

    pub(super) fn epoch(&self) -> Epoch {
        self.epoch
    }

    fn begin_of(&self, begin: Revision, format: u32, has_history: bool) -> Result<SnapshotWriter, Error> {
        self.check()?;
        segment::remove_leftover(&*self.disk, DRAFT)?;
        let file = self.disk.create(DRAFT).map_err(Error::growing("create", DRAFT, HEADER_BYTES))?;
        // Other secrets than those of segments.
        let secret = record::secret(!self.entropy, begin.0);
        let header = Header { epoch: self.epoch, begin, secret, format, has_databases: false };
        let mut writer = SnapshotWriter {
            snapshots: self.clone(),
            file,
            header,
            offset: 0,
            synced: 0,
            chunk: Vec::new(),
            count: 0,
            first: begin,
            term: 0,
            sums: Sums::default(),
            has_history,
            is_copy: false,
            past: Past::default(),
            shared: None,
            finished: false,
        };
        writer.write(&mut [IoSlice::new(&header.to_bytes())])?;
        Ok(writer)
    }

    /// Removes what the two newest whole snapshots don't need. With fewer than two, nothing: a damaged newest one must
    /// leave a way back. Nor before this process has made a newer one than it found.
    ///
    /// # Errors
    /// What the operating system says; some files may be gone then, none that is needed. If the names can't be made durable, the
    /// journal has failed too.
    pub fn purge(&self) -> Result<Purged, Error> {
        self.purge_through(Revision(u64::MAX))
    }

    /// The same of a replicated log, of which nothing after this entry may go: members may ask for it.
    ///
    /// # Errors
    /// As `purge`.
    pub fn purge_through(&self, through: Revision) -> Result<Purged, Error> {
        let _purging = locked(&self.purging);
        self.check()?;
        // The list is copied, because reading a snapshot takes long and `needed_bytes` must not wait for it.
        let mut whole = locked(&self.whole).clone();
        let purged = purge::purge(self, &*self.disk, &mut whole, through);
        *locked(&self.whole) = whole;
        purged
    }

    /// Bytes that snapshots need before anything goes: each has `data_bytes`, nothing goes before there are two, and a little
    /// more is for what is written meanwhile, which is in them too.
    pub(crate) fn needed_bytes(&self, data_bytes: u64) -> u64 {
        let snapshots = if locked(&self.whole).is_empty() { 2 } else { 1 };
        snapshots * data_bytes + data_bytes / 8
    }

    /// Bytes that the disk has left; all ones where that is not known.
    pub fn disk_free_bytes(&self) -> u64 {
        self.disk.free_bytes()
    }

    /// Looks whether a start would find the files that it needs: someone may have removed some, or cut them to nothing. Not while
    /// a snapshot is being made.
    ///
    /// # Errors
    /// What is missing or damaged, or what the operating system says.
    pub fn check_files(&self) -> Result<(), Error> {
        let _purging = locked(&self.purging);
        recover::check_files(&*self.disk)
    }

    /// Whether anything may still be tried.
    ///
    /// # Errors
    /// [`Error::Failed`] after the first failure that is final, here or in the journal.
    pub fn check(&self) -> Result<(), Error> {
        match self.failed.get() {
            Some(cause) => Err(Error::Failed { cause: cause.clone() }),
            None => Ok(()),
        }
    }

    /// From here on nothing is tried any more, here and in the journal.
    pub(crate) fn fail(&self, error: Error) -> Error {
        self.failed.get_or_init(|| error.to_string());
        error
    }

    /// Whether the name of this snapshot was given by an earlier process, which may have failed to make it durable.
    pub(crate) fn has_only_seen(&self, snapshot: Revision) -> bool {
        snapshot <= self.found && *locked(&self.named_anew) != Some(snapshot)
    }

    /// Renames a snapshot of an earlier process away and back, and syncs the directory. A power failure in between loses the
    /// snapshot, so a newer one must exist.
    ///
    /// # Errors
    /// As in `sync_dir`, and as final; but for one that [passes](Error::is_passing), which has changed nothing.
    pub(crate) fn name_anew(&self, snapshot: Revision) -> Result<(), Error> {
        let name = super::name(snapshot);
        let taken = self.disk.rename(&name, RENAMING).map_err(Error::growing("name", RENAMING, 0));
        taken.map_err(|error| if error.is_passing() { error } else { self.fail(error) })?;
        self.disk.rename(RENAMING, &name).map_err(|error| self.fail(Error::io("name", &name)(error)))?;
        self.sync_dir("make the name durable of", &name)?;
        *locked(&self.named_anew) = Some(snapshot);
        Ok(())
    }

    /// Makes names durable, also those of segments. A failure is final: tried again it could succeed, and the names be lost all
    /// the same.
    pub(crate) fn sync_dir(&self, action: &'static str, name: &str) -> Result<(), Error> {
        let _alone = locked(&self.syncing_dir);
        self.check()?;
        self.disk.sync_dir().map_err(|error| self.fail(Error::io(action, name)(error)))
    }
}

/// What is guarded here is whole between any two statements.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl SnapshotWriter {
    /// Makes it the snapshot of another store, for which the journal in this directory has no tail.
    pub(crate) fn without_tail(mut self) -> SnapshotWriter {
        self.is_copy = true;
        self
    }

    /// Adds a key's newest version. Each key at most once, in any order.
    ///
    /// # Errors
    /// No room, or what the operating system says: drop it.
    ///
    /// # Panics
    /// In one with older versions.
    pub fn add(&mut self, entry: &Entry<'_>) -> Result<(), Error> {
        assert_eq!(self.keys(), Kind::Entries, "a snapshot has older versions of all keys, or of none");
        entry.encode(&mut self.chunk);
        self.added(entry.key.database())
    }

    /// Adds a key with its older versions, also one that has no value now. Each key at most once, in any order.
    ///
    /// # Errors
    /// As `add`.
    ///
    /// # Panics
    /// In one without older versions.
    pub fn add_history(&mut self, history: &History<'_>) -> Result<(), Error> {
        assert_eq!(self.keys(), Kind::Histories, "a snapshot has older versions of all keys, or of none");
        history.encode(&mut self.chunk);
        self.added(history.key.database())
    }

    /// What a snapshot with older versions says of revisions, at its end.
    pub fn set_past(&mut self, past: Past) {
        self.past = past;
    }

    /// What the members of a cluster know at its end, beside the keys.
    pub fn set_shared(&mut self, shared: SharedState) {
        self.shared = Some(shared);
    }

    fn added(&mut self, database: Database) -> Result<(), Error> {
        self.header.has_databases |= database != Database::ZERO;
        self.count += 1;
        self.sums.entries += 1;
        if self.chunk.len() >= CHUNK_BYTES { self.flush(self.keys()) } else { Ok(()) }
    }

    /// What its records of keys are.
    fn keys(&self) -> Kind {
        if self.has_history { Kind::Histories } else { Kind::Entries }
    }

    /// Appends the tail, and gives the snapshot its name. `end` is R1: the newest revision given, loaded after the walk.
    /// `durable` is how far the journal is on disk, and must have reached R1. `now_ms` is the time at R1.
    ///
    /// # Errors
    /// [`Error::NotDurable`], no room, or what the operating system says; then there is no snapshot. If its name can't be made
    /// durable, the journal has failed too.
    pub fn finish(mut self, end: Revision, durable: Revision, now_ms: u64) -> Result<(), Error> {
        let is_replicated = self.header.format == crate::FORMAT_REPLICATED;
        assert_eq!(
            self.shared.is_some(),
            is_replicated,
            "a member's snapshot says what members share, and no other does"
        );
        if durable < end && !planted::is(Bug::SnapshotTooEarly) {
            return Err(Error::NotDurable { end, durable });
        }
        self.snapshots.check()?;
        self.flush(self.keys())?;
        self.first.0 += 1;
        let disk = Arc::clone(&self.snapshots.disk);
        if !self.is_copy && !planted::is(Bug::NoTail) {
            read::groups_between(&*disk, self.header.begin, end, &mut |group| {
                self.header.has_databases = self.header.has_databases || group.has_databases()?;
                if group.term() != self.term {
                    self.flush(Kind::Group)?;
                    self.term = group.term();
                }
                group.raw(|batch| {
                    self.chunk.extend_from_slice(batch);
                    self.count += 1;
                    self.sums.batches += 1;
                    if self.chunk.len() >= CHUNK_BYTES { self.flush(Kind::Group) } else { Ok(()) }
                })
            })?;
            self.flush(Kind::Group)?;
        }
        if self.has_history {
            let past = self.past.to_bytes();
            let body_len = u32::try_from(past.len()).expect("few jumps are kept");
            let count = u32::try_from(self.past.jumps.len()).expect("few jumps are kept");
            self.record(Head { body_len, count, ..Head::bare(Kind::Past, 0, end, 0) }, &past)?;
        }
        if let Some(shared) = self.shared.take() {
            let bytes = shared.to_bytes();
            let body_len = u32::try_from(bytes.len()).expect("members are few");
            self.record(Head { body_len, ..Head::bare(Kind::HardState, 0, end, 0) }, &bytes)?;
        }
        let sums = self.sums.to_bytes();
        let trailer = Head { body_len: sums.len() as u32, ..Head::bare(Kind::Trailer, 0, end, now_ms) };
        self.record(trailer, &sums)?;
        let name = name(end);
        if self.header.has_databases {
            // That was not known when the header was written.
            let written = segment::raise_version(&*self.file, self.header.format);
            written.map_err(Error::growing("write", DRAFT, HEADER_BYTES))?;
        }
        self.file.sync().map_err(Error::growing("sync", &name, self.offset))?;
        // One that has this name already is replaced, and what was read of it says nothing of this one.
        locked(&self.snapshots.whole).retain(|revision| *revision != end);
        disk.rename(DRAFT, &name).map_err(Error::growing("name", &name, self.offset))?;
        self.finished = true;
        if !planted::is(Bug::SnapshotNameNotSynced) {
            self.snapshots.sync_dir("make the name durable of", &name)?;
        }
        Ok(())
    }

    /// Writes the chunk as a record.
    fn flush(&mut self, kind: Kind) -> Result<(), Error> {
        if self.count == 0 {
            return Ok(());
        }
        let body = std::mem::take(&mut self.chunk);
        let body_len = u32::try_from(body.len()).expect("one entry or batch more than 1 MiB, each less than 2 GiB");
        let head = Head { body_len, count: self.count, term: self.term, ..Head::bare(kind, 0, self.first, 0) };
        self.record(head, &body)?;
        if kind == Kind::Group {
            self.first.0 += u64::from(self.count);
        }
        self.count = 0;
        self.chunk = body;
        self.chunk.clear();
        Ok(())
    }

    fn record(&mut self, head: Head, body: &[u8]) -> Result<(), Error> {
        let salt = self.header.salt();
        let padding = record::padding(u64::from(head.body_len));
        let head = Head { body_sum: salt.sum(self.offset, [body, padding]), ..head };
        let bytes = head.seal(salt, self.offset);
        self.write(&mut [IoSlice::new(&bytes), IoSlice::new(body), IoSlice::new(padding)])
    }

    fn write(&mut self, parts: &mut [IoSlice<'_>]) -> Result<(), Error> {
        let len: usize = parts.iter().map(|part| part.len()).sum();
        self.file.write_at(self.offset, parts).map_err(Error::growing("write", DRAFT, len as u64))?;
        self.offset += len as u64;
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
            // Gives the room back soon. Should it fail: the next snapshot and the next start remove it too, and say why
            // they can't.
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
    use crate::{Group, Load, Options, Policy, RealDisk, Recovery, Share};

    /// Who loads an empty directory.
    struct Nothing;

    impl Load for Nothing {
        fn begin(&mut self, _: Epoch, _: Option<&Snapshot>) -> Result<(), Error> {
            Ok(())
        }

        fn group(&mut self, _: Group, _: Share) -> Result<(), Error> {
            unreachable!("the directory is empty")
        }
    }

    /// A snapshot after revision 0 whose tail has a batch of each of these revisions, whatever they are.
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
            batch.parts().for_each(|part| writer.chunk.extend_from_slice(part));
            (writer.count, writer.first) = (1, Revision(*revision));
            writer.flush(Kind::Group).unwrap();
        }
        let end = Revision(revisions.len() as u64);
        let sums = Sums { entries: 0, batches: end.0 }.to_bytes();
        let trailer = Head { body_len: sums.len() as u32, ..Head::bare(Kind::Trailer, 0, end, 0) };
        writer.record(trailer, &sums).unwrap();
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
