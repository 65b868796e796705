//! Transient conditions that pause the journal without failing it. Every flush retries.

use kvd_journal::Error;

/// The resource that a paused journal is waiting for, with a message for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Pause {
    /// The journal is waiting for disk space for its next segment.
    Space(String),
    /// The journal is waiting for a file descriptor or memory from the operating system.
    System(String),
    /// The journal is waiting for disk space to write commits that so far exist only in memory.
    Unwritten(String),
}

impl Pause {
    /// Converts a transient journal error to a pause. Returns `None` for a permanent error.
    pub(crate) fn of(error: &Error) -> Option<Pause> {
        let variant = match error {
            Error::DiskFull { .. } => Pause::Space,
            Error::Shortage { .. } => Pause::System,
            Error::Unwritten { .. } => Pause::Unwritten,
            _ => return None,
        };
        Some(variant(error.to_string()))
    }

    /// Returns the message for the operator.
    pub fn reason(&self) -> &str {
        let (Pause::Space(reason) | Pause::System(reason) | Pause::Unwritten(reason)) = self;
        reason
    }
}
