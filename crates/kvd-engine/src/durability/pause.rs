//! Why the journal can't go on for now, although it has not failed: it tries again in each round. Knows what is told of it; not
//! who is told.

use kvd_journal::Error;

/// What the journal waits for, in words that say what to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Pause {
    /// Space on the disk for its next segment.
    Space(String),
    /// An open file or memory, of which the system has none left.
    System(String),
    /// Space for what is committed already, and is only in memory until then.
    Unwritten(String),
}

impl Pause {
    /// What an error of the journal tells; none if it is final.
    pub(crate) fn of(error: &Error) -> Option<Pause> {
        let told = match error {
            Error::DiskFull { .. } => Pause::Space,
            Error::Shortage { .. } => Pause::System,
            Error::Unwritten { .. } => Pause::Unwritten,
            _ => return None,
        };
        Some(told(error.to_string()))
    }

    /// The same in words.
    pub fn reason(&self) -> &str {
        let (Pause::Space(reason) | Pause::System(reason) | Pause::Unwritten(reason)) = self;
        reason
    }
}
