//! The state of CLIENT REPLY. Muted requests run as usual, and their replies are cut from the output before it is sent.
//! Pushes are not muted.

use kvd_redis::{CommandSpec, Flags, ReplyMode};

/// The CLIENT REPLY state of a connection.
#[derive(Default)]
pub(crate) struct Replies {
    /// The mode that applies to the next request.
    pub(crate) mode: ReplyMode,
    /// The output offset from which replies are discarded, if they are.
    pub(crate) muted_from: Option<usize>,
}

impl Replies {
    /// Returns whether requests must pass through [`Replies::mutes`].
    pub(crate) fn is_restricted(&self) -> bool {
        self.muted_from.is_some() || self.mode != ReplyMode::On
    }

    /// Returns whether the reply to the next request must be discarded. Subscription confirmations are push messages, so they
    /// are never discarded.
    pub(crate) fn mutes(&self, spec: Option<&CommandSpec>) -> bool {
        self.mode != ReplyMode::On && !spec.is_some_and(|spec| spec.flags.has(Flags::SUBSCRIBES))
    }

    /// Records that a request has arrived, which uses up CLIENT REPLY SKIP.
    pub(crate) fn end_skip(&mut self) {
        if self.mode == ReplyMode::Skip {
            self.mode = ReplyMode::On;
        }
    }

    /// Undoes [`Replies::end_skip`] for a request that has not run after all.
    pub(crate) fn restore_skip(&mut self) {
        if self.muted_from.is_some() && self.mode == ReplyMode::On {
            self.mode = ReplyMode::Skip;
        }
    }
}
