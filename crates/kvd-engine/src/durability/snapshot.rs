//! Takes fuzzy snapshots while the store is in use. The scan reads the newest commits without pinning a revision or
//! blocking writers, and the appended journal tail makes the result consistent. With history enabled, each key's
//! history is captured atomically.
//!
//! 1. Record the latest revision as R0.
//! 2. Scan all keys, in slices so that the caller can do other work.
//! 3. Record the latest revision as R1, and fsync the journal up to R1.
//! 4. Append commits R0+1 to R1 to the snapshot, and give the file its final name.
//! 5. Purge obsolete files.

mod diff;
mod keys;
mod pieces;

use bytes::Bytes;
use kvd_failpoints::failpoint;
use kvd_journal::{BatchSize, Encoded, Error, Purged, Purpose, SharedState, SnapshotWriter, Snapshots, record_bytes};
use kvd_types::Revision;

use self::keys::{KeyScan, Progress};
use crate::commit::protocol;
use crate::commit::queue::Batch;
use crate::durability::journal::Journal;
use crate::durability::replicated_log::ReplicatedLog;
use crate::store::{Engine, EngineState, Worker};
use crate::sync::Ordering;

/// The number of buckets per scan slice when the store does not change during the snapshot.
const FIRST_SLICE_BUCKETS: usize = 512;

/// A snapshot in progress. Dropping it before it finishes deletes the partial file.
pub struct SnapshotRun {
    engine: Engine,
    /// The snapshot file, or `None` while the snapshot is being restarted.
    writer: Option<SnapshotWriter>,
    keys: KeyScan,
    /// The revision or log index after which the snapshot's tail starts.
    tail_after: Revision,
    /// The journal size in bytes when the snapshot started.
    bytes: u64,
    /// The number of system clock changes seen when the snapshot started.
    clock_changes: u64,
    /// The leadership epoch when the snapshot started.
    leadership_epoch: u64,
    /// The initial cluster state, if this snapshot turns a standalone store into a cluster member.
    first: Option<Bytes>,
}

/// The result of a completed snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotResult {
    /// The snapshot's revision or, on a cluster member, its log index.
    pub revision: Revision,
    /// The obsolete files that were purged.
    pub purged: Purged,
}

impl Engine {
    /// Starts a snapshot, or returns `None` if one is already in progress.
    ///
    /// Fails on a full disk or an I/O error. Panics if the store has no journal.
    pub fn begin_snapshot(&self, worker: &mut Worker) -> Result<Option<SnapshotRun>, Error> {
        self.begin_run(worker, None)
    }

    /// Takes the snapshot that makes this store the first member of a cluster, with `note` as the initial cluster
    /// state. The caller must not commit concurrently.
    pub fn make_first_snapshot(&self, worker: &mut Worker, note: Bytes, now_ms: u64) -> Result<SnapshotResult, Error> {
        if self.last() == Revision(0) {
            // The snapshot needs a nonzero revision, which becomes the log's starting index.
            protocol::commit_empty(self.store(worker), worker).map_err(|_| Error::Closed)?;
        }
        let mut run = self.begin_run(worker, Some(note))?.expect("no other snapshot is in progress");
        while run.advance(worker, FIRST_SLICE_BUCKETS)? {}
        run.finish(now_ms)
    }

    /// Writes the store as a snapshot of another log, ending at entry `index`. The store must not change during the
    /// call.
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
        writer.finish(index, index, store.sequencer.now().wall_ms())
    }

    /// Adds all keys to a snapshot. The store must not change meanwhile.
    ///
    /// # Errors
    /// The disk is full, or the write failed.
    pub fn copy_keys(&self, worker: &mut Worker, writer: &mut SnapshotWriter) -> Result<(), Error> {
        let store = self.store(worker);
        let mut keys = KeyScan::new(store, worker);
        loop {
            match keys.advance(store, worker, writer, FIRST_SLICE_BUCKETS)? {
                Progress::More => {}
                Progress::Done => return Ok(()),
                Progress::Rehashed => unreachable!("an unchanged store is not rehashed"),
            }
        }
    }

    fn begin_run(&self, worker: &mut Worker, first: Option<Bytes>) -> Result<Option<SnapshotRun>, Error> {
        let store = self.store(worker);
        let journal = self.journal();
        // AcqRel: pairs with other calls of this swap and with the atomic store in `drop`. Two concurrent snapshots
        // would write to the same file.
        if journal.has_snapshot_begun.swap(true, Ordering::AcqRel) {
            return Ok(None);
        }

        let mut run = SnapshotRun {
            engine: self.clone(),
            writer: None,
            keys: KeyScan::new(store, worker),
            tail_after: Revision(0),
            bytes: 0,
            clock_changes: 0,
            leadership_epoch: 0,
            first,
        };
        run.begin(worker)?;
        Ok(Some(run))
    }
}

impl SnapshotRun {
    fn begin(&mut self, worker: &mut Worker) -> Result<(), Error> {
        let store = self.engine.store(worker);
        let journal = self.engine.journal();

        // Delete the previous attempt's file first, because the new file has the same name.
        self.writer = None;
        self.bytes = journal.bytes();
        self.clock_changes = store.sequencer.clocks.clock_change_count();
        let needs_purge = journal.space.is_full() || journal.account.is_exceeded();
        if !journal.is_member() && needs_purge && journal.newest_snapshot() == store.sequencer.last() {
            self.bytes += commit_nothing(store, journal);
        }

        // Read the leadership epoch before any data, so that `finish` detects a leader change during the scan.
        self.leadership_epoch = store.sequencer.leadership_epoch();
        let begin = journal.log().map_or_else(|| store.sequencer.last(), ReplicatedLog::applied);
        let has_history = store.keeps_history();
        let writer = if journal.is_member() || self.first.is_some() {
            journal.snapshots.begin_replicated(begin, has_history)?
        } else if has_history {
            journal.snapshots.begin_with_history(begin)?
        } else {
            journal.snapshots.begin(begin)?
        };

        self.writer = Some(writer);
        self.keys = KeyScan::new(store, worker);
        self.tail_after = begin;
        Ok(())
    }

    /// Scans up to `buckets` buckets or writes one piece of a large collection, and returns whether more remains. After an
    /// error, drop the snapshot.
    pub fn advance(&mut self, worker: &mut Worker, buckets: usize) -> Result<bool, Error> {
        let store = self.engine.store(worker);
        let writer = self.writer.as_mut().expect("the snapshot has started");
        let progress = self.keys.advance(store, worker, writer, buckets)?;
        if progress == Progress::Rehashed {
            // Each database is rehashed at most once, so the snapshot does not restart forever.
            self.begin(worker)?;
        }
        Ok(progress != Progress::Done)
    }

    /// Completes the snapshot, and purges the files that the two newest snapshots do not need.
    ///
    /// Fails on a full disk, an I/O error or a failed journal. A failure to fsync the directory also fails the journal.
    pub fn finish(mut self, now_ms: u64) -> Result<SnapshotResult, Error> {
        let store = self.engine.parts();
        let journal = self.engine.journal();

        // Read the history start before the end revision, so that any later clear is in the journal tail.
        let past = past(store);
        // Take the sequencer lock so that `end` includes any in-flight commit that the scan partly saw.
        let (end, time) = {
            let seq = store.sequencer.enter();
            (seq.totals().1, seq.now().wall_ms())
        };
        let mut writer = self.writer.take().expect("the snapshot has started");
        writer.set_past(past);

        if let Some(log) = journal.log() {
            let (index, shared) = log.wait_committed(end).ok_or(Error::LeadershipChanged)?;
            // After a leader change the snapshot is invalid, because the scan may have seen commits that were then
            // discarded.
            if store.sequencer.leadership_epoch() != self.leadership_epoch {
                return Err(Error::LeadershipChanged);
            }
            // Recovery replays every commit in the tail, so the tail must not contain an entry that the members ignored.
            if log.last_ignored() > self.tail_after {
                return Err(Error::LeadershipChanged);
            }

            let revision = shared.revision;
            writer.set_shared(shared);
            writer.finish(index, index, time)?;
            journal.note_snapshot(revision, self.bytes);
            // The Raft log decides what can be purged.
            return Ok(SnapshotResult { revision: index, purged: Purged::default() });
        }

        if let Some(note) = self.first.take() {
            writer.set_shared(SharedState { revision: end, note });
        }
        let durable = if failpoint!(SnapshotNotSynced) {
            self.engine.flush(now_ms)?;
            end
        } else {
            journal.sync(store, now_ms)?
        };

        let purged = writer.finish(end, durable, time).and_then(|()| {
            journal.note_snapshot(end, self.bytes);
            store.sequencer.clocks.correct(self.clock_changes);
            journal.publish_again(store)?;
            self.engine.purge()
        });
        if purged.is_err() && journal.snapshots.check().is_err() {
            // The error also failed the journal. Flush so that waiting requests are notified now.
            self.engine.flush(now_ms)?;
        }
        Ok(SnapshotResult { revision: end, purged: purged? })
    }
}

/// Makes an empty commit so that the next snapshot has a new revision, and returns the commit's size. Snapshots at the
/// same revision share a file, and files can be purged only once there are two snapshots.
fn commit_nothing(store: &EngineState, journal: &Journal) -> u64 {
    // If the empty commit does not fit on the disk, the next snapshot has the same revision as the newest snapshot and
    // replaces it.
    let Ok(reservation) = journal.space.reserve(BatchSize::EMPTY, Purpose::Delete, store.sequencer.last()) else {
        return 0;
    };

    let encoded = Encoded::new(&[]).expect("an empty commit fits in a batch");
    let bytes = record_bytes(encoded.size().bytes() as u64);
    let batch = Batch::new(encoded, Some(reservation));
    store.sequencer.reserve_queue_slot();

    let mut seq = store.sequencer.enter();
    // If the journal has failed, the snapshot fails too and reports the error.
    if store.check_writable().is_ok() && seq.check_role(false).is_ok() {
        seq.commit_batch(Some(batch), |_| {});
        return bytes;
    }
    0
}

/// Returns the store-wide history metadata: the history start and the skipped revisions.
fn past(store: &EngineState) -> kvd_journal::HistoryMetadata {
    let (mut reader, _trash) = store.collector.join();
    // A snapshot records one history start revision for all databases. Use the latest clear of any database, so that
    // the snapshot never claims history that is missing.
    let cleared = store.indexes().map(|index| index.cleared_at(&reader.pin())).max().unwrap_or_default();
    let begins = store.history_start(store.depth(), cleared);
    kvd_journal::HistoryMetadata { begins, jumps: store.history.jumps().to_vec() }
}

impl Drop for SnapshotRun {
    fn drop(&mut self) {
        self.writer = None;
        self.engine.journal().has_snapshot_begun.store(false, Ordering::Release); // Release: pairs with the swap in `begin_run`
    }
}
