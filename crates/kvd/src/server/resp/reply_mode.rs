//! CLIENT REPLY. Muted requests run as usual, and their replies are discarded when they would be sent. The output is flushed
//! whenever muting starts or ends, so it never holds both kinds of replies. Pushes are not muted.

use std::io;

use kvd_resp::commands::{self, ReplyMode};
use kvd_resp::parse::Request;

use super::connection::Connection;

/// The CLIENT REPLY state of a connection.
#[derive(Default)]
pub(super) struct Replies {
    /// The mode that applies to the next request.
    pub(super) mode: ReplyMode,
    /// Whether the replies that are now in the output are discarded.
    pub(super) is_muted: bool,
}

impl Replies {
    /// Returns whether requests must pass through [`Replies::mutes`].
    pub(super) fn is_restricted(&self) -> bool {
        self.is_muted || self.mode != ReplyMode::On
    }

    /// Returns whether a request's reply must be discarded, and ends a pending CLIENT REPLY SKIP. Subscription
    /// confirmations are push messages, so they are never discarded.
    pub(super) fn mutes(&mut self, request: &Request<'_>) -> bool {
        let is_off = self.mode != ReplyMode::On;
        self.end_skip();
        is_off && !commands::find(request).is_ok_and(|record| record.changes_subscriptions())
    }

    /// Records that a request has arrived, which uses up CLIENT REPLY SKIP.
    pub(super) fn end_skip(&mut self) {
        if self.mode == ReplyMode::Skip {
            self.mode = ReplyMode::On;
        }
    }

    /// Returns the request that restores the mode on a connection to the leader.
    pub(super) fn restoring_request(&self) -> &'static [u8] {
        match self.mode {
            ReplyMode::On => b"",
            ReplyMode::Off => b"CLIENT REPLY OFF\r\n",
            ReplyMode::Skip => b"CLIENT REPLY SKIP\r\n",
        }
    }
}

impl Connection<'_> {
    /// Starts or stops discarding replies. All earlier requests must have their replies in the output.
    pub(super) async fn set_muted(&mut self, is_muted: bool) -> io::Result<()> {
        if self.replies.is_muted != is_muted {
            self.send().await?;
            self.replies.is_muted = is_muted;
            self.update_slow_path();
        }
        Ok(())
    }

    /// Runs CLIENT REPLY. Only ON has a reply.
    pub(super) async fn set_reply_mode(&mut self, mode: ReplyMode) -> io::Result<()> {
        // CLIENT REPLY SKIP has no effect while replies are turned off.
        if self.replies.mode != ReplyMode::Off || mode == ReplyMode::On {
            self.replies.mode = mode;
        }
        self.update_slow_path();
        if mode == ReplyMode::On {
            self.set_muted(false).await?;
            self.ok();
        }
        Ok(())
    }

    /// Turns replies on for RESET. As in Redis, SKIP still discards the reply of RESET itself.
    pub(super) async fn reset_reply_mode(&mut self) -> io::Result<()> {
        if std::mem::take(&mut self.replies.mode) == ReplyMode::Off {
            self.set_muted(false).await?;
        }
        Ok(())
    }

    /// Drops the output if it is muted. Call this only after `wait_visible`, which may rewrite replies.
    pub(super) fn discard_muted(&mut self) {
        if self.replies.is_muted {
            self.output.truncate(0);
        }
    }
}
