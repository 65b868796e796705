//! Holds back responses until the commits that they depend on are visible, and replaces them with errors if that never
//! happens.

use std::io;

use kvd_engine::Position;
use kvd_resp::error::refusal;
use kvd_types::Error;

use super::connection::{Connection, socket_of};
use super::proxy::NO_LEADER;
use crate::server::body::Counted;
use crate::server::execute::BarrierError;
use crate::server::outbound::FREE_BYTES;
use crate::server::write_output;

/// Buffered responses that must not be sent before their commits are visible.
pub(super) struct Waiting {
    /// The output offset of the first waiting response.
    begin: usize,
    /// The number of responses from the first waiting response to the end of the output.
    answers: usize,
}

impl Connection<'_> {
    /// Returns whether the latest response is waiting for a commit.
    pub(super) fn is_waiting(&self) -> bool {
        self.waiting.is_some()
    }

    /// Registers the next response, which must not be sent before `position` is visible.
    #[inline]
    pub(super) fn begin_response(&mut self, position: Position) {
        if let Some(waiting) = &mut self.waiting {
            waiting.answers += 1;
        } else if self.is_member || position != Position::NONE && !self.session.executor.is_visible(position) {
            self.waiting = Some(Waiting { begin: self.output.len(), answers: 1 });
        }
        self.pending_position = self.pending_position.and(position);
    }

    /// Sends all buffered responses, after waiting for their commits.
    pub(super) async fn send(&mut self) -> io::Result<()> {
        let mut charged = None;
        if self.waiting.is_some() || !self.outbox.is_empty() {
            // Charge large output to the response budget before waiting, because many connections can hold large
            // responses while they wait for the same commit.
            if self.output.len() >= FREE_BYTES && self.output.own_len() >= FREE_BYTES {
                charged = Some(self.account().charge(self.output.own_len()));
            }
            self.wait_visible().await;
        }
        self.discard_muted();
        // Count the output only if the socket blocks. Output that is sent immediately is not worth updating a shared
        // counter.
        let mut _counted = None;
        let socket = socket_of(&mut self.socket);
        while write_output::is_left(socket, &self.output) {
            if let Some(bytes) = write_output::write(socket, &mut self.output)? {
                self.session.traffic.sent_bytes.add(bytes);
                self.timer.request_begins();
            } else {
                self.timer.reading_is_due();
                let shared = &self.session.shared;
                match self.output.own_len() {
                    // Keep the existing charge to the response budget, because the buffer does not shrink until all of
                    // it is sent.
                    _ if charged.is_some() => {}
                    bytes if bytes < FREE_BYTES => _counted = Some(Counted::new(&shared.buffers, bytes)),
                    bytes => charged = Some(self.timer.account(&shared.outbound).charge(bytes)),
                }
                socket.writable().await?;
            }
        }
        Ok(())
    }

    /// Waits until the commits behind the buffered responses are visible. If that fails, replaces each waiting response
    /// with an error.
    pub(super) async fn wait_visible(&mut self) {
        let mut is_reached = true;
        if let Some(waiting) = self.waiting.take()
            && let Err(withheld) =
                self.session.executor.try_wait_visible(self.pending_position, self.reads, self.leadership).await
        {
            is_reached = false;
            self.output.truncate(waiting.begin);
            for _ in 0..waiting.answers {
                match withheld {
                    BarrierError::OutcomeUnknown => self.output.error(&refusal(&Error::OutcomeUnknown)),
                    BarrierError::NoLeader => self.output.error(NO_LEADER),
                }
            }
            // Close the connection, so that the client reconnects and reaches the new leader.
            self.should_close |= self.is_member;
            // Also close a connection that receives push messages, because the client cannot know which of its
            // subscriptions and options took effect.
            self.should_close |= self.listener.is_some();
            // The client has received errors, so its later reads need not wait for these commits.
            self.pending_position = Position::NONE;
        }
        if !self.outbox.is_empty() {
            self.release(is_reached).await;
        }
    }
}
