//! Sends a connection's responses and push messages.

use std::io;

use kvd_resp::error::is_unknown_outcome;

use super::Connection;
use crate::net::write_output;
use crate::resp::session::Session;
use crate::resp::session::pushes::WRITE_BYTES;

impl Connection<'_> {
    /// Waits for the commits on which the buffered responses depend.
    pub(super) async fn wait_for_commits(&mut self) {
        self.session.settle();
        self.session.wait_visible().await;
    }

    /// Sends all buffered responses, after waiting for their commits.
    pub(super) async fn send(&mut self) -> io::Result<()> {
        if self.session.must_wait() {
            self.wait_for_commits().await;
        }
        let Connection { socket, timer, session, .. } = self;

        if session.replies.muted_from.is_some() {
            session.discard_muted();
            session.replies.muted_from = Some(0);
        }
        review_errors(session);

        while write_output::has_unsent(socket, &session.output) {
            if let Some(bytes) = write_output::write(socket, &mut session.output)? {
                session.service.traffic.sent_bytes.add(bytes);
                timer.has_moved(bytes);
                timer.request_begins();
            } else {
                timer.reading_is_due();
                session.settle();
                socket.writable().await?;
            }
        }

        session.refresh_turn();
        if session.output.capacity() > session.turn_bytes {
            // The client may stall at any later response, and would then keep the whole buffer.
            session.output.free();
        }
        Ok(())
    }

    /// Sends all responses, then the push messages queued so far.
    pub(super) async fn deliver(&mut self) -> io::Result<()> {
        self.wait_for_commits().await;
        self.session.discard_muted();
        // CLIENT REPLY does not mute pushes.
        let was_muted = self.session.replies.muted_from.take().is_some();

        // Read this revision before counting the messages, so that the count includes all invalidations up to it.
        let notified = self.session.tracking().map(|tracking| tracking.keys().notified_revision());
        let mailbox = self.session.client.mailbox();
        let mut remaining = mailbox.count();
        loop {
            let messages = mailbox.take(WRITE_BYTES.min(self.session.turn_bytes));
            self.session.write_pushes(&mailbox, &messages);
            self.send().await?;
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
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}

/// Counts the errors in the output. In a cluster, an unknown outcome ends the output and the connection instead, because clients
/// know how to recover from a closed connection, but treat an error as final.
#[inline]
fn review_errors(session: &mut Session<'_>) {
    let mut unknown_outcome_at = None;
    session.output.take_errors(|offset, message| {
        session.service.worker.recorder.count_resp_error(message);
        if is_unknown_outcome(message) && session.server.member().is_some() {
            unknown_outcome_at.get_or_insert(offset);
        }
    });

    if let Some(offset) = unknown_outcome_at {
        session.output.truncate(offset);
        session.should_close = true;
    }
}
