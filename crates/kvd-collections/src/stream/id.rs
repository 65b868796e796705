//! The IDs of a stream's entries.

use std::fmt;

/// The ID of an entry: usually a Unix time in milliseconds, and a number that counts the entries with that time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Id {
    pub ms: u64,
    pub sequence: u64,
}

impl Id {
    /// The ID `0-0`, which no entry has.
    pub const MIN: Id = Id { ms: 0, sequence: 0 };
    pub const MAX: Id = Id { ms: u64::MAX, sequence: u64::MAX };

    /// Parses the form `ms-sequence`, in which IDs are displayed.
    pub fn parse(text: &str) -> Option<Id> {
        let (ms, sequence) = text.split_once('-')?;
        Some(Id { ms: ms.parse().ok()?, sequence: sequence.parse().ok()? })
    }

    /// Returns the ID that a new entry gets at the Unix time `now_ms`, if this is the stream's last ID.
    pub fn next_at(self, now_ms: u64) -> Option<Id> {
        Some(self.next()?.max(Id { ms: now_ms, sequence: 0 }))
    }

    /// Returns the smallest greater ID.
    pub fn next(self) -> Option<Id> {
        match self.sequence.checked_add(1) {
            Some(sequence) => Some(Id { sequence, ..self }),
            None => Some(Id { ms: self.ms.checked_add(1)?, sequence: 0 }),
        }
    }

    /// Returns the greatest smaller ID.
    pub fn previous(self) -> Option<Id> {
        match self.sequence.checked_sub(1) {
            Some(sequence) => Some(Id { sequence, ..self }),
            None => Some(Id { ms: self.ms.checked_sub(1)?, sequence: u64::MAX }),
        }
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms, self.sequence)
    }
}
