//! Holds back responses until the commits that they depend on are visible, and replaces them with errors if that never
//! happens.

use kvd_engine::Position;
use kvd_resp::error::is_unknown_outcome;

use super::Session;

/// Buffered responses that must not be sent before their commits are visible.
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

    /// Registers the next response, which must not be sent before `position` is visible.
    #[inline]
    pub(crate) fn begin_response(&mut self, position: Position) {
        if let Some(waiting) = &mut self.waiting {
            waiting.answers += 1;
        } else if self.confirms
            || position != Position::NONE && self.store.is_some_and(|store| !store.is_visible(position))
        {
            self.waiting = Some(Waiting { begin: self.output.len(), answers: 1 });
        }
        self.receipt.position = self.receipt.position.and(position);
    }

    pub(crate) fn ok(&mut self) {
        self.begin_response(Position::NONE);
        self.output.simple("OK");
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

        if !self.outbox.is_empty() {
            self.release(is_reached).await;
        }
    }
}
