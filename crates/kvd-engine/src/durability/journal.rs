//! The state of a store's journal: its writer and disk statistics. `appends` and `flusher` do the writing.

use std::sync::{Arc, OnceLock};

use kvd_journal::{Appended, JournalSpace, Policy, Run, Snapshots, Writer};
use kvd_types::Revision;

use crate::commit::queue::{Lanes, Queue};
use crate::durability::disk_budget::DiskAccount;
use crate::durability::pause::Pause;
use crate::durability::replicated_log::ReplicatedLog;
use crate::sync::{AtomicBool, AtomicU64, Mutex, Ordering, lock};

pub(crate) struct Journal {
    /// Held during a flush, and during any other work that fsyncs the journal.
    pub(crate) flush_lock: Mutex<()>,
    /// The writer, locked after `flush_lock` and before the sequencer. `None` after closing and on a cluster member.
    pub(crate) writer_state: Mutex<Option<WriterState>>,
    /// The Raft log that replaces the writer on a cluster member. Set once, before the first commit.
    log: Option<OnceLock<Arc<dyn ReplicatedLog>>>,
    pub(crate) space: Arc<JournalSpace>,
    pub(crate) snapshots: Snapshots,
    pub(crate) account: DiskAccount,
    /// Whether a snapshot is being taken.
    pub(crate) has_snapshot_begun: AtomicBool,
    /// The file and the description of damage that a read for a watch found, until a snapshot replaces the file.
    pub(crate) damage: Mutex<Option<(String, String)>>,
    pub(crate) policy: Policy,
    /// The newest revision on disk.
    pub(crate) durable: AtomicU64,
    /// The bytes of records found at startup plus those appended since.
    pub(crate) bytes: AtomicU64,
    /// The part of `bytes` that the newest snapshot covers.
    pub(crate) bytes_in_snapshot: AtomicU64,
    /// The revision of the newest snapshot, or 0 if there is none.
    pub(crate) snapshot: AtomicU64,
    /// Why the last flush could not preallocate space.
    pub(crate) pause: Mutex<Option<Pause>>,
    /// The error that permanently stopped the journal.
    pub(crate) failure: OnceLock<String>,
}

pub(crate) struct WriterState {
    pub(crate) writer: Writer,
    /// Whether a durability mark has been written since the last append.
    pub(crate) is_marked: bool,
    /// An empty queue that is swapped in at the next flush to reuse its allocation.
    pub(crate) spare: Queue,
    /// Empty lanes that are swapped in with `spare`.
    pub(crate) spare_lanes: Lanes,
    /// The commits that have left the queue, but have not been passed to the writer.
    pub(crate) sealed: Vec<Run>,
    /// The memory of the commits that have left the queue, but are not written yet, in bytes.
    pub(crate) unwritten_bytes: u64,
    /// Commits that will be published to watches once they are visible.
    pub(crate) unpublished: Vec<Appended>,
}

impl Journal {
    pub(crate) fn new(writer: Writer, policy: Policy, found_bytes: u64, snapshot: Option<Revision>) -> Journal {
        let journal = Journal { log: None, ..Journal::without_writer(&writer, policy, found_bytes, snapshot) };
        // Clear `is_marked` so that a durability mark is written when the store is next idle. With a mark after the
        // segment's initial contents, a restart on a full disk can reuse the segment.
        *lock(&journal.writer_state) = Some(WriterState {
            writer,
            is_marked: false,
            spare: Queue::default(),
            spare_lanes: Lanes::default(),
            sealed: Vec::new(),
            unwritten_bytes: 0,
            unpublished: Vec::new(),
        });
        journal
    }

    /// Creates the journal state of a cluster member, whose log is written by the Raft layer.
    pub(crate) fn for_member(log: &Writer, found_bytes: u64, snapshot: Revision) -> Journal {
        Journal {
            log: Some(OnceLock::new()),
            ..Journal::without_writer(log, Policy::Always, found_bytes, Some(snapshot))
        }
    }

    /// Initializes every field except the writer and the Raft log.
    fn without_writer(writer: &Writer, policy: Policy, found_bytes: u64, snapshot: Option<Revision>) -> Journal {
        Journal {
            flush_lock: Mutex::new(()),
            writer_state: Mutex::new(None),
            log: None,
            space: writer.space(),
            snapshots: writer.snapshots(),
            account: DiskAccount::default(),
            has_snapshot_begun: AtomicBool::new(false),
            damage: Mutex::new(None),
            policy,
            durable: AtomicU64::new(writer.durable().0),
            bytes: AtomicU64::new(found_bytes),
            bytes_in_snapshot: AtomicU64::new(0),
            snapshot: AtomicU64::new(snapshot.unwrap_or_default().0),
            pause: Mutex::new(None),
            failure: OnceLock::new(),
        }
    }

    /// Returns whether the journal is the Raft log of a cluster member.
    pub(crate) fn is_member(&self) -> bool {
        self.log.is_some()
    }

    pub(crate) fn set_log(&self, log: Arc<dyn ReplicatedLog>) {
        let is_set = self.log.as_ref().is_some_and(|cell| cell.set(log).is_ok());
        assert!(is_set, "the log is set once, and only on a cluster member");
    }

    /// Returns the Raft log, or `None` on a standalone server.
    pub(crate) fn log(&self) -> Option<&dyn ReplicatedLog> {
        let log = self.log.as_ref()?;
        Some(&**log.get().expect("the log is set before the first commit"))
    }

    pub(crate) fn note_appended(&self, bytes: u64, durable: Revision) {
        // Relaxed: both values are only for statistics.
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.durable.store(durable.0, Ordering::Relaxed); // Relaxed: the value is only a statistic
    }

    /// Records that the newest snapshot ends at `revision` and covers the first `bytes` of the journal.
    pub(crate) fn note_snapshot(&self, revision: Revision, bytes: u64) {
        // Relaxed: neither value publishes other data.
        self.snapshot.store(revision.0, Ordering::Relaxed);
        self.bytes_in_snapshot.store(bytes, Ordering::Relaxed); // Relaxed: the value is only a statistic
    }

    /// Returns the revision of the newest snapshot, or 0 if there is none.
    pub(crate) fn newest_snapshot(&self) -> Revision {
        Revision(self.snapshot.load(Ordering::Relaxed)) // Relaxed: only the snapshot thread writes this value
    }

    pub(crate) fn bytes_since_snapshot(&self) -> u64 {
        self.bytes().saturating_sub(self.bytes_in_snapshot.load(Ordering::Relaxed)) // Relaxed: the value is only a statistic
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed) // Relaxed: the value is only a statistic
    }
}
