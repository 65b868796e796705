//! The reasons for which a member leaves Raft permanently.

use std::io;

use minicbor::{Decode, Encode};

/// Why a member has left Raft. It is stored with the member's vote, so a restart does not undo it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, thiserror::Error)]
pub enum Halt {
    /// The member has data that the cluster lacks. Only an operator may discard that data.
    #[n(0)]
    #[error("this member's data has diverged from the cluster's: {0}")]
    Diverged(#[n(0)] String),
    /// The member has lost log entries and must rejoin under a new ID. It has no data that the leader lacks.
    #[n(1)]
    #[error("this member has lost entries that it had acknowledged, so its directory is probably an older copy")]
    LostLog,
}

impl Halt {
    pub(crate) fn diverged(reason: String) -> io::Error {
        io::Error::other(Halt::Diverged(reason))
    }

    /// Returns the reason for a halt that `error` carries, if any.
    pub(crate) fn of(error: &io::Error) -> Option<&Halt> {
        error.get_ref()?.downcast_ref()
    }
}
