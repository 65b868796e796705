//! The IDs of the log's entries, and the contents of openraft's own entries, which are always in memory.
//!
//! Except for replication, openraft limits its reads by the number of entries, and keeps the whole result in memory. It reads 64
//! entries at a time at startup, and later up to all committed entries that are not applied yet. Its storage API forbids a
//! shorter result. These reads use only the IDs and the memberships, so the outline serves them, with a placeholder for each
//! proposal. The state machine reads the proposals itself, in parts of a bounded size.

use std::collections::VecDeque;
use std::ops::Range;

use kvd_journal::Encoded;
use openraft::EntryPayload;

use crate::protocol::control::LogPosition;
use crate::protocol::types::{Entry, Proposal};

pub(crate) struct Outline {
    /// The first entry of each term, and all blank and membership entries, in the order of the log.
    landmarks: VecDeque<Entry>,
    /// Replaces every proposal. It has no header, so an attempt to apply or replicate it fails.
    placeholder: Proposal,
}

impl Default for Outline {
    fn default() -> Outline {
        let empty = Encoded::entry(&[], []).expect("an empty entry is within the size limit");
        Outline { landmarks: VecDeque::new(), placeholder: Proposal::new(empty, None) }
    }
}

impl Outline {
    /// Records an entry that is appended to the log.
    pub(crate) fn push(&mut self, entry: &Entry) {
        let position = position_of(entry);
        let starts_term = self.landmarks.back().is_none_or(|last| position_of(last).term != position.term);

        if !matches!(entry.payload, EntryPayload::Normal(_)) {
            self.landmarks.push_back(entry.clone());
        } else if starts_term {
            self.landmarks.push_back(self.placeholder_at(position));
        }
    }

    pub(crate) fn truncate_after(&mut self, index: u64) {
        while self.landmarks.pop_back_if(|last| last.log_id.index() > index).is_some() {}
    }

    /// Forgets the entries up to `index`, except for the last one, which gives the term of the entries after it.
    pub(crate) fn purge(&mut self, index: u64) {
        while self.landmarks.get(1).is_some_and(|second| second.log_id.index() <= index) {
            self.landmarks.pop_front();
        }
    }

    /// Returns the entries with these indexes, which must not be purged or beyond the end of the log.
    pub(crate) fn entries(&self, indexes: Range<u64>) -> Vec<Entry> {
        indexes.filter_map(|index| self.entry(index)).collect()
    }

    /// Returns the position of the last entry of each term but the newest.
    pub(crate) fn term_ends(&self) -> impl Iterator<Item = LogPosition> {
        let positions = self.landmarks.iter().map(position_of);
        let neighbours = positions.clone().zip(positions.skip(1));
        let changes = neighbours.filter(|(earlier, later)| earlier.term != later.term);
        changes.map(|(earlier, later)| LogPosition { term: earlier.term, index: later.index - 1 })
    }

    /// Returns `None` if the log starts after `index`.
    fn entry(&self, index: u64) -> Option<Entry> {
        let count = self.landmarks.partition_point(|landmark| landmark.log_id.index() <= index);
        let landmark = &self.landmarks[count.checked_sub(1)?];
        if landmark.log_id.index() == index {
            return Some(landmark.clone());
        }

        Some(self.placeholder_at(LogPosition { term: position_of(landmark).term, index }))
    }

    fn placeholder_at(&self, position: LogPosition) -> Entry {
        Entry { log_id: position.into(), payload: EntryPayload::Normal(self.placeholder.clone()) }
    }
}

fn position_of(entry: &Entry) -> LogPosition {
    LogPosition::from(&entry.log_id)
}
