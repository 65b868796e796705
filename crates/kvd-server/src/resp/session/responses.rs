//! Holds back responses until the commits that they depend on are visible and in the journal, and replaces them with
//! errors if that never happens.
//!
//! The leader of a cluster also holds back a response until a quorum has confirmed its leadership, unless the response depends
//! only on the connection. WATCH is such a command, although it reads revisions, which are stale on a deposed leader. Its keys
//! therefore stay *unconfirmed* until the next confirmation. Until then, they are valid only within the same leadership, in
//! which EXEC must pass the barrier anyway.

use kvd_engine::Position;
use kvd_redis::{CommandSpec, Flags};
use kvd_resp::error::is_unknown_outcome;

use super::Session;

/// Buffered responses that must not be sent before their position is reached.
pub(crate) struct Waiting {
    /// The output offset of the first waiting response.
    begin: usize,
    /// The number of responses from the first waiting response to the end of the output.
    answers: usize,
}

impl Session<'_> {
    /// Returns whether the latest response is waiting for a commit.
    pub(crate) fn is_waiting(&self) -> bool {
        self.waiting.is_some()
    }

    /// Registers the next response, which must not be sent before `position` is reached.
    #[inline]
    pub(crate) fn begin_response(&mut self, position: Position) {
        self.register_response(position, self.confirms);
    }

    /// Registers the response to the latest command, whose row in the command table says whether it needs a confirmation.
    #[inline]
    pub(crate) fn begin_action_response(&mut self, position: Position) {
        let is_connection_only = |spec: &CommandSpec| spec.flags.has(Flags::CONNECTION_ONLY);
        self.register_response(position, self.confirms && !self.last_command.is_some_and(is_connection_only));
    }

    #[inline]
    fn register_response(&mut self, position: Position, needs_confirmation: bool) {
        if let Some(waiting) = &mut self.waiting {
            waiting.answers += 1;
        } else if needs_confirmation
            || position != Position::NONE && self.store.is_some_and(|store| !store.is_reached(position))
        {
            self.waiting = Some(Waiting { begin: self.output.len(), answers: 1 });
        }
        self.receipt.position = self.receipt.position.and(position);
    }

    pub(crate) fn ok(&mut self) {
        self.begin_action_response(Position::NONE);
        self.output.simple("OK");
    }

    /// Writes the reply to a request that MULTI has queued.
    pub(crate) fn queued(&mut self) {
        self.register_response(Position::NONE, false);
        self.output.simple("QUEUED");
    }

    /// Records that WATCH has read revisions whose freshness no quorum has confirmed.
    pub(crate) fn note_unconfirmed_watch(&mut self) {
        self.watched.unconfirmed_in = self.receipt.leadership.filter(|_| self.confirms);
    }

    /// Waits until a quorum has confirmed the leadership in which the keys were watched. Closes the connection if that fails.
    pub(crate) async fn confirm_watch(&mut self) {
        let Some(store) = self.store else { return };
        self.settle();

        let is_leader = store.confirm_leadership().await;
        self.end_watch_confirmation(is_leader);
    }

    /// Applies the result of a confirmation that has started after the latest WATCH.
    pub(crate) fn end_watch_confirmation(&mut self, is_leader: bool) {
        let leadership = self.store.and_then(|store| store.member()?.leadership());
        if is_leader && leadership == self.watched.unconfirmed_in {
            self.watched.unconfirmed_in = None;
        } else {
            self.should_close = true;
        }
    }

    /// Writes an error response.
    pub(crate) fn write_error(&mut self, text: &str) {
        self.begin_response(Position::NONE);
        self.output.error(text);
        self.needs_review |= is_unknown_outcome(text.as_bytes());
    }

    /// Counts the errors in the output, which is about to be sent. In a cluster, returns the offset of the first that reports an
    /// unknown outcome. No further request may run then, because it could overtake that write.
    #[inline]
    pub(crate) fn review_errors(&mut self) -> Option<usize> {
        let mut unknown_outcome_at = None;
        self.needs_review = false;
        self.output.take_errors(|offset, message| {
            if self.replies.muted_from.is_none_or(|muted_from| offset < muted_from) {
                self.service.worker.recorder.count_resp_error(message);
            }
            if is_unknown_outcome(message) && self.server.member().is_some() {
                unknown_outcome_at.get_or_insert(offset);
            }
        });
        unknown_outcome_at
    }

    /// Returns whether `wait_visible` has anything to do.
    #[inline]
    pub(crate) fn must_wait(&self) -> bool {
        self.waiting.is_some() || !self.outbox.is_empty()
    }

    /// Starts or stops discarding replies. All earlier requests must have their replies in the output.
    pub(crate) async fn set_muted(&mut self, is_muted: bool) {
        if self.replies.muted_from.is_some() != is_muted {
            self.wait_visible().await;
            self.discard_muted();
            self.replies.muted_from = is_muted.then_some(self.output.len());
            self.update_slow_path();
        }
    }

    /// Drops the muted replies. Call this only after `wait_visible`, which may rewrite replies.
    #[inline]
    pub(crate) fn discard_muted(&mut self) {
        if let Some(offset) = self.replies.muted_from {
            self.output.truncate(offset);
        }
    }

    /// Waits until the commits behind the buffered responses are visible. If that fails, the leader of a cluster drops
    /// the waiting responses, and any other server replaces each with an error.
    pub(crate) async fn wait_visible(&mut self) {
        // The barrier asks a quorum only if it has no commit to wait for.
        let confirms_watch = self.watched.is_unconfirmed()
            && self.waiting.is_some()
            && !self.receipt.reads.is_local()
            && self.store.is_some_and(|store| store.is_visible(self.receipt.position));

        let mut is_reached = true;
        if let Some(waiting) = self.waiting.take()
            && let Some(store) = self.store
            && let Err(error) = store.barrier(self.receipt).await
        {
            is_reached = false;
            self.output.truncate(waiting.begin);
            if self.confirms {
                // This member is no longer the leader. The client reconnects, and reaches the next one.
                self.should_close = true;
            } else {
                let error = self.error(error);
                for _ in 0..waiting.answers {
                    self.output.error(&error);
                }
            }

            // Also close a connection that receives push messages, because the client cannot know which of its
            // subscriptions and options took effect.
            self.should_close |= self.listener.is_some();
            // The client has received errors, so its later reads need not wait for these commits.
            self.receipt.position = Position::NONE;
        }

        if confirms_watch {
            self.end_watch_confirmation(is_reached);
        }
        if !self.outbox.is_empty() {
            self.release(is_reached).await;
        }
    }
}
