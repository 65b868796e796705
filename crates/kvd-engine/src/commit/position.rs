//! Where an answer stands in the order of commits. Owns what two answers that leave together wait for; knows nothing of either.
//!
//! A revision alone is not enough: when commits are taken back, their revisions are given again, and an answer that waits for the
//! first of them would leave with the second. So a position also says in which *reign* its revision was given. A reign ends when
//! commits are taken back. A store that is no member of a cluster stays in its first.

use kvd_types::Revision;

/// What an answer must wait for, by [`Engine::wait`](crate::Engine::wait) or [`Engine::reached`](crate::Engine::reached): until
/// readers see this revision, what the answer tells of can still be lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    reign: u64,
    revision: Revision,
}

impl Position {
    /// Of an answer that may leave at once.
    pub const NONE: Position = Position { reign: 0, revision: Revision(0) };

    /// `reign` was loaded before the store was looked at.
    pub(crate) fn new(reign: u64, revision: Revision) -> Position {
        Position { reign, revision }
    }

    pub(crate) fn reign(self) -> u64 {
        self.reign
    }

    /// The revision that readers must see; 0 for none.
    #[inline]
    pub fn revision(self) -> Revision {
        self.revision
    }

    /// What two answers wait for that leave together. Of two reigns it is the earlier: its answer's outcome is unknown, so
    /// that of both is.
    #[must_use]
    pub fn and(self, other: Position) -> Position {
        match (self.revision, other.revision) {
            (_, Revision(0)) => self,
            (Revision(0), _) => other,
            _ if self.reign == other.reign => {
                Position { revision: self.revision.max(other.revision), reign: self.reign }
            }
            _ if self.reign < other.reign => self,
            _ => other,
        }
    }
}

/// In the first reign.
impl From<Revision> for Position {
    fn from(revision: Revision) -> Position {
        Position { reign: 0, revision }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn together_answers_wait_for_the_later_one_of_a_reign_and_for_the_earlier_reign() {
        let [none, old, older, new] =
            [(0, 0), (1, 9), (1, 8), (2, 3)].map(|(reign, at)| Position::new(reign, Revision(at)));
        for (one, other, both) in
            [(none, old, old), (older, old, old), (old, new, old), (new, older, older), (new, none, new)]
        {
            assert_eq!((one.and(other), other.and(one)), (both, both));
        }
    }
}
