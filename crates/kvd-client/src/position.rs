//! Names a point in the history of a store, with or without partitions.

use std::fmt;

use http::HeaderMap;
use kvd_rest::partitions::KVD_REVISIONS;
use kvd_rest::watch::WatchPosition;
use kvd_types::{Partitions, Revision};

use crate::answer;

/// A point in a store's history: its revision, or the revision of each partition. Its text is the ID of a watch event.
#[derive(Clone, Debug, Eq)]
pub struct Position(Vec<WatchPosition>);

impl Position {
    /// Parses the output of `to_string`.
    pub fn parse(text: &str) -> Option<Position> {
        text.split('-').map(WatchPosition::parse).collect::<Option<_>>().map(Position)
    }

    /// Returns whether this position includes a commit. A store without partitions counts as partition 0.
    pub fn includes(&self, partition: u16, revision: u64) -> bool {
        self.revisions().nth(usize::from(partition)).is_some_and(|included| revision <= included)
    }

    /// Returns the number of revisions that `other` includes and this position does not.
    pub fn behind(&self, other: &Position) -> u64 {
        self.revisions().zip(other.revisions()).map(|(revision, other)| other.saturating_sub(revision)).sum()
    }

    /// Returns the revision of the partition that holds `key`.
    pub(crate) fn revision_of(&self, key: &[u8]) -> Revision {
        let partitions = u16::try_from(self.0.len()).ok().and_then(Partitions::new);
        let partition = partitions.map_or(0, |partitions| partitions.of(key));
        self.0[usize::from(partition)].revision
    }

    fn revisions(&self) -> impl Iterator<Item = u64> {
        self.0.iter().map(|position| position.revision.0)
    }

    pub(crate) fn of_response(headers: &HeaderMap) -> Option<Position> {
        let Some(pairs) = headers.get(KVD_REVISIONS) else {
            return Some(Position(vec![answer::revision(headers)?.into()]));
        };
        let revisions = pairs.to_str().ok()?.split(',').map(|pair| WatchPosition::parse(pair.split_once('=')?.1));
        revisions.collect::<Option<_>>().map(Position)
    }
}

/// Compares only the revisions, because only the positions of a stream of changes name their timeline.
impl PartialEq for Position {
    fn eq(&self, other: &Position) -> bool {
        self.revisions().eq(other.revisions())
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(WatchPosition::to_string).collect::<Vec<_>>().join("-"))
    }
}
