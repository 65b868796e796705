//! Waits for a connection's blocked request, while watching the socket and sending push messages.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use futures_util::future::LocalBoxFuture;

use kvd_redis::Flags;

use super::Connection;
use super::output::Meanwhile;
use crate::net::stopping::stop_requested;
use crate::resp::session::blocked::{Blocked, MovableRequest, Resume};
use crate::resp::stopwatch::Stopwatch;
use crate::state::State;

impl<'s> Connection<'s> {
    /// Waits until a blocked request has written its reply. Earlier replies and push messages are sent meanwhile. Fails if the
    /// client disconnects.
    ///
    /// Returns the request if it must continue on the next leader.
    pub(super) async fn wait(
        &mut self,
        mut blocked: Blocked<'s>,
        stopwatch: &mut Stopwatch,
    ) -> io::Result<Option<Box<MovableRequest>>> {
        // The client has asked for the delay of WAIT, whereas commands such as KEYS and SAVE wait for real work.
        let is_deliberate = self.session.last_command.is_some_and(|spec| spec.flags.has(Flags::AWAITS_FOLLOWERS));
        let movable = blocked.movable.take();
        if movable.is_none() {
            // This request can neither finish on a former leader nor move, so a change of leader closes its connection.
            if self.mobility.must_move() {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            self.mobility.is_pinned.set(true);
        }

        let mut has_waited = false;
        loop {
            let Blocked { waiting, is_idle, .. } = blocked;
            // A client that has a place in the queues gets its push messages from `wait_for_turn`.
            if !(is_idle && has_waited) {
                let start = Instant::now();
                let sent = if self.session.client.has_messages() {
                    self.deliver().await
                } else {
                    self.send(Meanwhile::Continue).await
                };
                stopwatch.exclude_since(start);
                sent?;
            }
            has_waited = is_idle;

            let start = Instant::now();
            let resume =
                if is_idle { self.wait_idle(waiting, movable.is_some()).await } else { self.wait_busy(waiting).await };
            if is_deliberate || is_idle {
                stopwatch.exclude_since(start);
            }
            if self.mobility.must_move() && movable.is_some() {
                return Ok(movable);
            }

            let session = &mut self.session;
            session.is_ending =
                session.should_close || self.socket.is_read_closed() || session.server.state() == State::Stopping;
            if is_idle && session.is_ending {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            match resume?(session).await {
                Some(next) => blocked = next,
                None => return Ok(None),
            }
        }
    }

    /// Awaits the work of a request. Fails if the connection fails.
    async fn wait_busy(&mut self, waiting: LocalBoxFuture<'s, Resume<'s>>) -> io::Result<Resume<'s>> {
        self.session.settle();
        tokio::select! {
            biased;
            resume = waiting => {
                self.timer.request_begins();
                Ok(resume)
            }
            // Wait for an error rather than EOF, because a client that closed only its write side still reads responses.
            failed = self.socket.failed() => failed.and(Err(io::ErrorKind::ConnectionReset.into())),
        }
    }

    /// Awaits a blocking command's turn, without delaying a leadership transfer.
    async fn wait_idle(&mut self, waiting: LocalBoxFuture<'s, Resume<'s>>, is_movable: bool) -> io::Result<Resume<'s>> {
        self.release_admission();
        if !is_movable {
            self.mobility.is_pinned.set(true);
        }

        self.session.output.free();
        self.session.settle();
        self.timer.rests();
        let resume = self.wait_for_turn(waiting).await?;
        self.timer.request_begins();
        if self.needs_admission() {
            self.admit().await;
        }
        Ok(resume)
    }

    /// Awaits `waiting`, and sends push messages meanwhile. Fails if the client closes its side of the connection, the server
    /// stops, or the connection must move.
    async fn wait_for_turn(&mut self, mut waiting: LocalBoxFuture<'s, Resume<'s>>) -> io::Result<Resume<'s>> {
        while !self.session.should_close {
            tokio::select! {
                biased;
                resume = &mut waiting => return Ok(resume),
                () = self.mobility.wait_for_move() => break,
                () = self.socket.read_closed() => break,
                () = stop_requested(self.stopping) => break,
                () = self.session.client.wait_for_message() => {}
            }
            if let Some(resume) = self.deliver_while(&mut waiting).await? {
                return Ok(resume);
            }
        }
        Err(io::ErrorKind::ConnectionAborted.into())
    }

    /// Sends push messages, which takes long if the client does not read. `waiting` keeps running, so that the command can pass
    /// its turn on. Returns its result if it has completed meanwhile.
    async fn deliver_while(&mut self, waiting: &mut LocalBoxFuture<'s, Resume<'s>>) -> io::Result<Option<Resume<'s>>> {
        let client = Arc::clone(&self.session.client.entry);
        let mut delivery = pin!(self.deliver());

        client.set_delivering(true);
        let result = tokio::select! {
            biased;
            delivered = &mut delivery => delivered.map(|()| None),
            resume = waiting => delivery.await.map(|()| Some(resume)),
        };
        client.set_delivering(false);
        result
    }
}
