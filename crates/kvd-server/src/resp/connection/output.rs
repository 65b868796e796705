//! Sends a connection's responses and push messages.

use std::io;

use super::Connection;
use crate::resp::session::pushes::WRITE_BYTES;
use crate::time_slice;

/// The events that are allowed while a send waits for the client.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Meanwhile {
    /// Further requests may run, if the socket's backlog takes the responses.
    Continue,
    /// The leadership may also move, so the next request needs a new admission.
    ContinueOrMove,
}

impl Connection<'_> {
    /// Waits for the commits on which the buffered responses depend.
    pub(super) async fn wait_for_commits(&mut self) {
        self.session.settle();
        self.session.wait_visible().await;
    }

    /// Sends all buffered responses, after waiting for their commits.
    pub(super) async fn send(&mut self, meanwhile: Meanwhile) -> io::Result<()> {
        if self.session.must_wait() {
            self.wait_for_commits().await;
        }
        self.review_output();
        self.session.replies.muted_from = self.session.replies.muted_from.and(Some(0));

        self.session.service.traffic.sent_bytes.add(self.session.output.len());
        if !self.socket.try_send(&mut self.session.output)? {
            // Boxed so that this future does not add to the size of every connection.
            Box::pin(self.wait_for_client(meanwhile)).await?;
        }

        let session = &mut self.session;
        session.refresh_turn();
        if session.output.capacity() > session.turn_bytes {
            // The client may stall at any later response, and would then keep the whole buffer.
            session.output.free();
        }
        Ok(())
    }

    /// Removes what the client must not get. An unknown outcome ends the output and the connection, because clients know how to
    /// recover from a closed connection, but treat an error as final.
    #[inline]
    pub(super) fn review_output(&mut self) {
        let session = &mut self.session;
        let unknown_outcome_at = session.review_errors();
        session.discard_muted();

        if let Some(offset) = unknown_outcome_at {
            let len = offset.min(session.output.len());
            session.output.truncate(len);
            session.should_close = true;
        }
    }

    /// Waits until the client or the socket's backlog has taken the output.
    async fn wait_for_client(&mut self, meanwhile: Meanwhile) -> io::Result<()> {
        if meanwhile == Meanwhile::ContinueOrMove {
            self.release_admission();
        }
        let Connection { socket, session, timer, .. } = self;

        loop {
            // The errors after an overflow rely on one reply for each request.
            let may_defer = !session.should_close && (socket.overflow().is_none() || session.has_plain_replies());
            if may_defer && socket.has_deferred(&session.output) {
                break;
            }

            session.settle();
            socket.wait_or_read_ahead(&mut session.output, may_defer).await?;
            if socket.try_send(&mut session.output)? {
                break;
            }
        }

        timer.request_begins();
        Ok(())
    }

    /// Sends all responses, then the push messages queued so far.
    pub(super) async fn deliver(&mut self) -> io::Result<()> {
        self.wait_for_commits().await;
        self.review_output();
        // CLIENT REPLY does not mute pushes.
        let was_muted = self.session.replies.muted_from.take().is_some();

        // Read this revision before counting the messages, so that the count includes all invalidations up to it.
        let notified = self.session.tracking().map(|tracking| tracking.keys().notified_revision());
        let mailbox = self.session.client.mailbox();
        let mut remaining = mailbox.count();
        loop {
            let messages = mailbox.take(WRITE_BYTES.min(self.session.turn_bytes));
            self.session.write_pushes(&mailbox, &messages);
            self.send(Meanwhile::Continue).await?;
            mailbox.sent(&messages);
            remaining = remaining.saturating_sub(messages.len());

            // The queue can end early, if its invalidations were merged meanwhile.
            if remaining == 0 || messages.is_empty() || self.session.should_close {
                break;
            }
        }

        self.session.replies.muted_from = was_muted.then_some(0);
        if let Some(tracking) = self.session.tracking_mut()
            && let Some(notified) = notified
        {
            tracking.forget_writes(notified);
        }
        if mailbox.has_messages() {
            // Let other connections run.
            time_slice::end().await;
        }
        Ok(())
    }
}
