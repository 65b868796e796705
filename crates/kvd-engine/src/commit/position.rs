//! The point in the commit order that must be reached before a response is sent.
//!
//! A revision alone is not enough. Discarded revisions are reused, so a response that waits for a discarded commit
//! could be released by its replacement. A position therefore also holds a leadership epoch, which advances whenever
//! commits are discarded. A standalone store stays in epoch 0.

use kvd_types::Revision;

/// The commit that a response must wait for, using [`Engine::wait`](crate::Engine::wait) or
/// [`Engine::reached`](crate::Engine::reached). Until it is reached, the data in the response can be lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    leadership_epoch: u64,
    revision: Revision,
}

impl Position {
    /// The position of a response that can be sent immediately.
    pub const NONE: Position = Position { leadership_epoch: 0, revision: Revision(0) };

    /// Creates a position. The epoch must have been loaded before the command accessed the store.
    pub(crate) fn new(leadership_epoch: u64, revision: Revision) -> Position {
        Position { leadership_epoch, revision }
    }

    pub(crate) fn leadership_epoch(self) -> u64 {
        self.leadership_epoch
    }

    /// Returns the revision that must be reached, or 0 if there is nothing to wait for.
    #[inline]
    pub fn revision(self) -> Revision {
        self.revision
    }

    /// Combines the positions of two responses that are sent together. If their leadership epochs differ, the result is
    /// the position from the earlier epoch, because its unknown outcome makes the combined outcome unknown.
    #[must_use]
    pub fn and(self, other: Position) -> Position {
        match (self.revision, other.revision) {
            (_, Revision(0)) => self,
            (Revision(0), _) => other,
            _ if self.leadership_epoch == other.leadership_epoch => {
                Position { revision: self.revision.max(other.revision), leadership_epoch: self.leadership_epoch }
            }
            _ if self.leadership_epoch < other.leadership_epoch => self,
            _ => other,
        }
    }
}

/// Creates a position in epoch 0.
impl From<Revision> for Position {
    fn from(revision: Revision) -> Position {
        Position { leadership_epoch: 0, revision }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn combined_position_takes_later_revision_and_earlier_epoch() {
        let [none, old, older, new] = [(0, 0), (1, 9), (1, 8), (2, 3)]
            .map(|(leadership_epoch, at)| Position::new(leadership_epoch, Revision(at)));
        for (first, second, combined) in
            [(none, old, old), (older, old, old), (old, new, old), (new, older, older), (new, none, new)]
        {
            assert_eq!((first.and(second), second.and(first)), (combined, combined));
        }
    }
}
