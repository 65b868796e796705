//! The results of recovery, for logs, metrics and command output.

use kvd_types::Revision;

/// A summary of the data that recovery found in a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The end revision (R1) of the snapshot that was loaded.
    pub snapshot: Option<Revision>,
    /// The number of entries in the snapshot.
    pub snapshot_entries: u64,
    /// Newer snapshots that were damaged, each with a description. No data was lost, because the journal after the
    /// older snapshot is intact.
    pub snapshots_damaged: Vec<(String, String)>,
    /// Whether the files contain older versions of keys, or did until recently.
    pub has_history: bool,
    /// The number of segments read.
    pub segments: u64,
    /// The total size of the records read from the segments.
    pub journal_bytes: u64,
    /// The number of batches replayed, including the snapshot's tail.
    pub batches: u64,
    /// The newest revision found.
    pub last: Revision,
    /// The wall-clock time of the last record, in ms since the Unix epoch.
    pub now_ms: u64,
    /// The torn tail that was discarded, if any.
    pub cut: Option<TornTail>,
    /// Whether the store was shut down cleanly or is new.
    pub clean: bool,
    /// The known revision jumps after unclean shutdowns, oldest first.
    pub jumps: Vec<Jump>,
}

/// A range of revisions that was skipped after a crash. Some of them may have been assigned to commits that were lost.
/// If `from` equals `to`, the jumps before that revision are unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Jump {
    /// The last revision that recovery found.
    pub from: Revision,
    /// The revision after which new commits continued.
    pub to: Revision,
}

impl Jump {
    /// Returns a marker that says that jumps before `revision` are unknown.
    pub fn unknown_before(revision: Revision) -> Jump {
        Jump { from: revision, to: revision }
    }

    /// Returns whether this jump may have skipped `revision`.
    pub fn may_skip(&self, revision: Revision) -> bool {
        revision < self.to && (self.from < revision || self.from == self.to)
    }
}

/// The torn tail of a journal, which was never known to be durable and is discarded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    /// The name of the segment.
    pub file: String,
    pub offset: u64,
    pub bytes: u64,
}
