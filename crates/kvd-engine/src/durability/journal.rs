//! The journal of a store: its writer, and figures of what is on disk. The rounds that write are `flusher`'s.

use std::sync::{Arc, OnceLock};

use kvd_journal::{Encoded, Policy, Room, Snapshots, Writer};
use kvd_types::Revision;

use crate::commit::queue::Queue;
use crate::durability::pause::Pause;
use crate::durability::replicated_log::ReplicatedLog;
use crate::sync::{AtomicBool, AtomicU64, Mutex, Ordering, lock};

/// A journal in use.
pub(crate) struct Journal {
    /// Held for a round; before SEQ in the order of locks. None once the journal was closed, and in a member of a cluster.
    pub(crate) end: Mutex<Option<End>>,
    /// What a member has in its place: set once, before anyone commits.
    log: Option<OnceLock<Arc<dyn ReplicatedLog>>>,
    pub(crate) room: Arc<Room>,
    pub(crate) snapshots: Snapshots,
    /// A snapshot is being made.
    pub(crate) has_snapshot_begun: AtomicBool,
    pub(crate) policy: Policy,
    /// The newest revision on disk.
    pub(crate) durable: AtomicU64,
    /// Bytes of commits in the journal when it was opened, and since.
    pub(crate) bytes: AtomicU64,
    /// Of them, those that the newest snapshot makes unnecessary.
    pub(crate) bytes_in_snapshot: AtomicU64,
    /// The newest snapshot's revision; 0 without one.
    pub(crate) snapshot: AtomicU64,
    /// Why the last round could not make room.
    pub(crate) pause: Mutex<Option<Pause>>,
    /// Why nothing is written any more.
    pub(crate) failure: OnceLock<String>,
}

pub(crate) struct End {
    pub(crate) writer: Writer,
    /// Something was appended since the last mark.
    pub(crate) is_marked: bool,
    /// Memory for the next commits that are queued.
    pub(crate) spare: Queue,
    /// Bytes of commits that the writer has and the journal has not.
    pub(crate) unwritten_bytes: u64,
    /// Commits that watches see when readers do.
    pub(crate) unshown: Vec<(Revision, Encoded)>,
}

impl Journal {
    pub(crate) fn new(writer: Writer, policy: Policy, found_bytes: u64, snapshot: Option<Revision>) -> Journal {
        let journal = Journal { log: None, ..Journal::beside(&writer, policy, found_bytes, snapshot) };
        // With a mark behind what it was made with, the segment can be used by a start on a full disk.
        *lock(&journal.end) =
            Some(End { writer, is_marked: false, spare: Queue::default(), unwritten_bytes: 0, unshown: Vec::new() });
        journal
    }

    /// Of a member whose log somebody else writes.
    pub(crate) fn of_member(log: &Writer, found_bytes: u64, snapshot: Revision) -> Journal {
        Journal { log: Some(OnceLock::new()), ..Journal::beside(log, Policy::Always, found_bytes, Some(snapshot)) }
    }

    /// All but who writes.
    fn beside(writer: &Writer, policy: Policy, found_bytes: u64, snapshot: Option<Revision>) -> Journal {
        Journal {
            end: Mutex::new(None),
            log: None,
            room: writer.room(),
            snapshots: writer.snapshots(),
            has_snapshot_begun: AtomicBool::new(false),
            policy,
            durable: AtomicU64::new(writer.durable().0),
            bytes: AtomicU64::new(found_bytes),
            bytes_in_snapshot: AtomicU64::new(0),
            snapshot: AtomicU64::new(snapshot.unwrap_or_default().0),
            pause: Mutex::new(None),
            failure: OnceLock::new(),
        }
    }

    /// Whether it is the log of a cluster's member.
    pub(crate) fn is_member(&self) -> bool {
        self.log.is_some()
    }

    pub(crate) fn set_log(&self, log: Arc<dyn ReplicatedLog>) {
        let is_set = self.log.as_ref().is_some_and(|own| own.set(log).is_ok());
        assert!(is_set, "a member has one log");
    }

    /// A member's log.
    pub(crate) fn log(&self) -> Option<&dyn ReplicatedLog> {
        let log = self.log.as_ref()?;
        Some(&**log.get().expect("a member has its log before anyone commits"))
    }

    pub(crate) fn note_appended(&self, bytes: u64, durable: Revision) {
        // Relaxed, both: figures that stand for nothing else.
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.durable.store(durable.0, Ordering::Relaxed); // as above
    }

    /// The newest snapshot ends at `revision`, and makes the first `bytes` unnecessary.
    pub(crate) fn note_snapshot(&self, revision: Revision, bytes: u64) {
        // Relaxed, both: figures that stand for nothing else.
        self.snapshot.store(revision.0, Ordering::Relaxed);
        self.bytes_in_snapshot.store(bytes, Ordering::Relaxed); // as above
    }

    /// Its revision; 0 without one.
    pub(crate) fn newest_snapshot(&self) -> Revision {
        Revision(self.snapshot.load(Ordering::Relaxed)) // a figure: only who makes snapshots changes it
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed) // a figure that stands for nothing else
    }
}
