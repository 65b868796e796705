//! When a connection's answers leave: once readers see what they tell of. Owns what is said instead if that never happens.

use std::io;

use kvd_engine::Position;
use kvd_types::Error;
use kvd_wire::resp::error::refusal;

use super::connection::{Connection, socket_of};
use super::hand_on::NO_LEADER;
use crate::server::body::Counted;
use crate::server::execute::Withheld;
use crate::server::outbound::FREE_BYTES;
use crate::server::write_output;

/// Answers that must not leave before readers see what they tell of.
pub(super) struct Waiting {
    /// Where the first begins in the output.
    begin: usize,
    /// How many there are from there on.
    answers: usize,
}

impl Connection<'_> {
    /// Whether the newest answer waits for a position.
    pub(super) fn is_waiting(&self) -> bool {
        self.waiting.is_some()
    }

    /// An answer is about to be written that may leave when readers see `position`.
    #[inline]
    pub(super) fn begin_answer(&mut self, position: Position) {
        if let Some(waiting) = &mut self.waiting {
            waiting.answers += 1;
        } else if self.is_member || position != Position::NONE && !self.session.executor.is_visible(position) {
            self.waiting = Some(Waiting { begin: self.output.len(), answers: 1 });
        }
        self.unanswered = self.unanswered.and(position);
    }

    /// Sends all answers, when they may leave.
    pub(super) async fn send(&mut self) -> io::Result<()> {
        let mut charged = None;
        if self.waiting.is_some() || !self.outbox.is_empty() {
            // Many large responses can wait for the same commit.
            if self.output.len() >= FREE_BYTES && self.output.own_len() >= FREE_BYTES {
                charged = Some(self.account().charge(self.output.own_len()));
            }
            self.reach().await;
        }
        self.discard_muted();
        // What a slow reader leaves with us is counted; what leaves at once is not worth a store that all workers share.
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
                    // The buffer keeps its size until all of it is sent.
                    _ if charged.is_some() => {}
                    bytes if bytes < FREE_BYTES => _counted = Some(Counted::new(&shared.buffers, bytes)),
                    bytes => charged = Some(self.timer.account(&shared.outbound).charge(bytes)),
                }
                socket.writable().await?;
            }
        }
        Ok(())
    }

    /// Waits until readers see what the answers tell of. If they never will, the answers that wait are taken back: each says so
    /// instead.
    pub(super) async fn reach(&mut self) {
        let mut is_reached = true;
        if let Some(waiting) = self.waiting.take()
            && let Err(withheld) = self.session.executor.reached(self.unanswered, self.reads, self.since).await
        {
            is_reached = false;
            self.output.truncate(waiting.begin);
            for _ in 0..waiting.answers {
                match withheld {
                    Withheld::OutcomeUnknown => self.output.error(&refusal(&Error::OutcomeUnknown)),
                    Withheld::NoLeader => self.output.error(NO_LEADER),
                }
            }
            // It comes back, and is served by the member that leads.
            self.is_ending |= self.is_member;
            // It can't know which of its subscriptions and options are in force.
            self.is_ending |= self.listener.is_some();
            // The client has been told; its reads go on as everyone's.
            self.unanswered = Position::NONE;
        }
        if !self.outbox.is_empty() {
            self.release(is_reached).await;
        }
    }
}
