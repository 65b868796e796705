//! Snapshots while the store is in use: a walk over the newest commits, that pins nothing and keeps nobody waiting; the journal's
//! tail makes one state of it. Owns the order of the steps; walks in slices, so that its caller can see to other things.
//!
//! Where history is kept it has that too, of each key as of one moment.
//!
//! R0 = LAST; walk; R1 = LAST; the journal is put on disk to R1; its batches R0+1 to R1 are appended, and it gets its name. Then
//! what is not needed any more goes.

use bytes::Bytes;
use kvd_journal::{
    BatchSize, Content, Encoded, Entry, Error, History, Purged, Purpose, SharedState, SnapshotWriter, Snapshots,
    Version,
};
use kvd_types::{Database, Key, Now, Revision};

use crate::command::walk::Walk;
use crate::commit::protocol;
use crate::commit::queue::Batch;
use crate::durability::journal::Journal;
use crate::durability::replicated_log::ReplicatedLog;
use crate::index::{self, Past};
use crate::planted::{self, Bug};
use crate::stats::Delta;
use crate::store::{Engine, Store, Worker};
use crate::sync::Ordering;

/// Buckets between two looks at what was written, where nobody waits.
const FIRST_SLICE_BUCKETS: usize = 512;

/// A snapshot that is being made. Dropped before its end, it is gone.
pub struct SnapshotRun {
    engine: Engine,
    /// None while it begins again.
    writer: Option<SnapshotWriter>,
    walk: Walk,
    /// Bytes of the journal when it was begun.
    bytes: u64,
    /// How often the system clock had been set by then.
    sets: u64,
    /// The reign in which it was begun.
    reign: u64,
    /// Of a store that becomes a member with it: what the members are to share.
    first: Option<Bytes>,
}

/// What a snapshot has come to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshotted {
    /// The state of which revision it is; of a member, of which entry in its log.
    pub revision: Revision,
    /// What was not needed any more.
    pub purged: Purged,
}

impl Engine {
    /// Begins a snapshot; none if one is being made.
    ///
    /// # Errors
    /// No room, or what the operating system says.
    ///
    /// # Panics
    /// Without a journal.
    pub fn begin_snapshot(&self, worker: &mut Worker) -> Result<Option<SnapshotRun>, Error> {
        self.begin_run(worker, None)
    }

    /// The snapshot with which this store becomes the first member of a cluster, whose members share `note`. For a caller that
    /// makes no commits beside it.
    ///
    /// # Errors
    /// As `begin_snapshot` and [`finish`](SnapshotRun::finish).
    pub fn make_first_snapshot(&self, worker: &mut Worker, note: Bytes, now_ms: u64) -> Result<Snapshotted, Error> {
        if self.last() == Revision(0) {
            // A log has a begin before its first entry.
            protocol::nothing(self.store(worker), worker).map_err(|_| Error::Closed)?;
        }
        let mut run = self.begin_run(worker, Some(note))?.expect("nobody else makes one");
        while run.advance(worker, FIRST_SLICE_BUCKETS)? {}
        run.finish(now_ms)
    }

    /// Writes the store, which nobody changes meanwhile, as the snapshot of another log: its entry `index` is the last one that
    /// the snapshot has.
    ///
    /// # Errors
    /// No room, or what the operating system says.
    pub fn copy_to(
        &self,
        worker: &mut Worker,
        snapshots: &Snapshots,
        index: Revision,
        shared: SharedState,
    ) -> Result<(), Error> {
        let store = self.store(worker);
        let mut writer = snapshots.begin_copy(index, store.keeps_history())?;
        self.copy_keys(worker, &mut writer)?;
        writer.set_past(past(store));
        writer.set_shared(shared);
        writer.finish(index, index, store.sequence.now().wall_ms())
    }

    /// Adds all keys to a snapshot. The store must not change meanwhile.
    ///
    /// # Errors
    /// The disk is full, or the write failed.
    pub fn copy_keys(&self, worker: &mut Worker, writer: &mut SnapshotWriter) -> Result<(), Error> {
        let store = self.store(worker);
        let (mut walk, now) = (Walk::new(store, worker, Database::ZERO), store.sequence.now());
        loop {
            let (mut added, database) = (Ok(()), walk.database);
            let walked = if store.keeps_history() {
                walk.histories(store, worker, store.depth(), |key, past| {
                    if added.is_ok() {
                        let history = history(database, key, past, now);
                        added = history.iter().try_for_each(|history| writer.add_history(history));
                    }
                })
            } else {
                walk.bucket(store, worker, |version| {
                    if added.is_ok() {
                        added = writer.add(&entry(database, version, now));
                    }
                })
            };
            added?;
            match walked {
                Ok(true) => {}
                Ok(false) if walk.next_database(store, worker) => {}
                Ok(false) => return Ok(()),
                Err(_) => unreachable!("a store that nobody changes keeps its order"),
            }
        }
    }

    fn begin_run(&self, worker: &mut Worker, first: Option<Bytes>) -> Result<Option<SnapshotRun>, Error> {
        let (store, journal) = (self.store(worker), self.journal());
        // AcqRel: pairs with itself and the store in `drop`. Two would write to one file.
        if journal.has_snapshot_begun.swap(true, Ordering::AcqRel) {
            return Ok(None);
        }
        let (engine, walk) = (self.clone(), Walk::new(store, worker, Database::ZERO));
        let mut run = SnapshotRun { engine, writer: None, walk, bytes: 0, sets: 0, reign: 0, first };
        run.begin(worker)?;
        Ok(Some(run))
    }
}

impl SnapshotRun {
    fn begin(&mut self, worker: &mut Worker) -> Result<(), Error> {
        let (store, journal) = (self.engine.store(worker), self.engine.journal());
        // The file of the one before goes first: they have one name.
        self.writer = None;
        self.bytes = journal.bytes();
        self.sets = store.sequence.clocks.sets();
        if !journal.is_member() && journal.room.is_full() && journal.newest_snapshot() == store.sequence.last() {
            self.bytes += commit_nothing(store, journal);
        }
        // Before the store is looked at.
        self.reign = store.sequence.reign();
        let begin = journal.log().map_or_else(|| store.sequence.last(), ReplicatedLog::applied);
        self.writer = Some(match store.keeps_history() {
            has_history if journal.is_member() || self.first.is_some() => {
                journal.snapshots.begin_replicated(begin, has_history)?
            }
            true => journal.snapshots.begin_with_history(begin)?,
            false => journal.snapshots.begin(begin)?,
        });
        self.walk = Walk::new(store, worker, Database::ZERO);
        Ok(())
    }

    /// Walks over some buckets. Returns whether more follow.
    ///
    /// # Errors
    /// No room, or what the operating system says: drop it.
    pub fn advance(&mut self, worker: &mut Worker, buckets: usize) -> Result<bool, Error> {
        let (mut entries, mut histories) = (Vec::new(), Vec::new());
        for _ in 0..buckets {
            let store = self.engine.store(worker);
            let (now, database) = (store.sequence.now(), self.walk.database);
            let walked = if store.keeps_history() {
                self.walk.histories(store, worker, store.depth(), |key, past| {
                    histories.extend(history(database, key, past, now))
                })
            } else {
                self.walk.bucket(store, worker, |version| entries.push(entry(database, version, now)))
            };
            let Ok(has_more) = walked else {
                // A key must not come twice: all of it again. A database turns to the other order once.
                self.begin(worker)?;
                entries.clear();
                histories.clear();
                continue;
            };
            // Not in the walk, which keeps memory from being freed.
            let writer = self.writer.as_mut().expect("it has begun");
            entries.drain(..).try_for_each(|entry| writer.add(&entry))?;
            histories.drain(..).try_for_each(|history| writer.add_history(&history))?;
            if !has_more && !self.walk.next_database(store, worker) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Ends it, and removes what the two newest snapshots don't need.
    ///
    /// # Errors
    /// No room, or what the operating system says. If the journal has failed, there is none; and it has, if names could not be
    /// made durable.
    pub fn finish(mut self, now_ms: u64) -> Result<Snapshotted, Error> {
        let (store, journal) = (self.engine.parts(), self.engine.journal());
        // Before the end: what is cleared later is in the tail.
        let past = past(store);
        // Inside SEQ: what the walk has seen of a commit that was just under way has its revision counted there.
        let (end, time) = {
            let seq = store.sequence.enter();
            (seq.totals().1, seq.now().wall_ms())
        };
        let mut writer = self.writer.take().expect("it has begun");
        writer.set_past(past);
        if let Some(log) = journal.log() {
            // What was taken back may be in it, or have been when the walk came by.
            let decided = log.decided(end).filter(|_| store.sequence.reign() == self.reign);
            let (index, shared) = decided.ok_or(Error::TakenBack)?;
            writer.set_shared(shared);
            writer.finish(index, index, time)?;
            journal.note_snapshot(index, self.bytes);
            // The log says what may go.
            return Ok(Snapshotted { revision: index, purged: Purged::default() });
        }
        if let Some(note) = self.first.take() {
            writer.set_shared(SharedState { revision: end, note });
        }
        let durable = if planted::is_at_disk(Bug::SnapshotNotSynced) {
            self.engine.flush(now_ms)?;
            end
        } else {
            journal.sync(store, now_ms)?
        };
        let purged = writer.finish(end, durable, time).and_then(|()| {
            journal.note_snapshot(end, self.bytes);
            store.sequence.clocks.correct(self.sets);
            journal.publish_again(store)?;
            journal.snapshots.purge()
        });
        if purged.is_err() && journal.snapshots.check().is_err() {
            // It was final for the journal too: who waits for that is told now.
            self.engine.flush(now_ms)?;
        }
        Ok(Snapshotted { revision: end, purged: purged? })
    }
}

/// Gives the next snapshot a revision of its own, by a commit that changes nothing. Two of one revision are one file; and only
/// what the older of two makes unnecessary can go, which a full disk waits for.
fn commit_nothing(store: &Store, journal: &Journal) -> u64 {
    // Without room for that, the next snapshot replaces the newest.
    let Ok(reservation) = journal.room.reserve(BatchSize::EMPTY, Purpose::Delete, store.sequence.last()) else {
        return 0;
    };
    let encoded = Encoded::new(&[]).expect("nothing is small");
    let bytes = encoded.size().bytes() as u64;
    let batch = Batch::new(encoded, Some(reservation));
    store.sequence.make_place();
    let mut seq = store.sequence.enter();
    // After a failure there are no more snapshots either, which is said there.
    if store.check_writable().is_ok() && seq.check_own(false).is_ok() {
        seq.commit(&Delta::default(), Some(batch), |_| {});
        return bytes;
    }
    0
}

fn key_of(database: Database, bytes: &[u8]) -> Key<'static> {
    Key::new(bytes.to_vec()).expect("was a key when it was stored").in_database(database)
}

fn entry(database: Database, version: index::Version<'_>, now: Now) -> Entry<'static> {
    let entry = version.record.entry(version.revision);
    Entry {
        key: key_of(database, version.record.key()),
        value: entry.value,
        content_type: entry.content_type,
        expires_at_ms: entry.expiry.map(|expiry| now.wall_ms_at(expiry)),
        revision: version.revision,
    }
}

/// None of a key of which nothing is kept.
fn history(database: Database, key: &[u8], past: &Past<'_>, now: Now) -> Option<History<'static>> {
    let version = |kept: &index::Kept<'_>| {
        let (time_ms, content) = match kept.content {
            index::Content::Gone(removal) => (removal.time_ms, Content::Gone(removal.reason)),
            index::Content::Value(record) => {
                let entry = record.entry(kept.revision);
                let expires_at_ms = entry.expiry.map(|expiry| now.wall_ms_at(expiry));
                let (value, content_type) = (entry.value, entry.content_type);
                (record.written_at_ms(), Content::Put { value, content_type, expires_at_ms })
            }
        };
        Version { revision: kept.revision, time_ms, content }
    };
    let mut versions: Vec<Version> = past.versions.iter().map(version).collect();
    if planted::is_at_disk(Bug::SnapshotWithoutPast) {
        versions.truncate(1);
    }
    (!versions.is_empty()).then(|| History { key: key_of(database, key), versions, is_cut: past.is_cut })
}

/// What is known of the past beside the keys.
fn past(store: &Store) -> kvd_journal::Past {
    let (mut reader, _trash) = store.collector.join();
    // A snapshot has one begin for all databases. The latest one claims nothing that is not known.
    let cleared = store.indexes().map(|index| index.cleared_at(&reader.pin())).max().unwrap_or_default();
    let begins = store.history_begin(store.depth(), cleared);
    kvd_journal::Past { begins, jumps: store.history.jumps().to_vec() }
}

impl Drop for SnapshotRun {
    fn drop(&mut self) {
        self.writer = None;
        self.engine.journal().has_snapshot_begun.store(false, Ordering::Release); // pairs with the swap in `begin_snapshot`
    }
}
