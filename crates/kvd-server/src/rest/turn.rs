//! The state of a connection while it serves small requests from its input, and the writing of their responses.

use std::cell::Cell;
use std::io;

use http::StatusCode;
use kvd_rest::response::{HeaderLines, Response};
use kvd_rest::small_request::SmallRequest;
use kvd_store::{Charge, SMALL_BYTES, Store};
use kvd_types::output::Output;

use super::client::HttpClientState;
use super::service::Service;
use super::socket::Socket;
use crate::state::State;

pub(super) struct Turn<'a> {
    pub(super) service: &'a Service,
    pub(super) store: &'a Store,
    pub(super) socket: &'a Socket,
    pub(super) client: &'a HttpClientState,
    /// The capacity of the input buffer.
    pub(super) input_bytes: usize,
    /// Whether a response has announced the end of the connection.
    pub(super) is_last: Cell<bool>,
}

impl Turn<'_> {
    /// Charges the buffers and `other_bytes`, which the connection holds during a wait.
    pub(super) fn charge(&self, output: &Output, other_bytes: usize) -> Charge {
        let mut charge = self.client.timer.account.charge();
        charge.set(self.input_bytes + output.held_bytes() + other_bytes);
        charge
    }

    #[inline]
    pub(super) fn send(&self, output: &mut Output) -> impl Future<Output = io::Result<()>> {
        self.socket.send(output, self.input_bytes)
    }

    #[inline]
    pub(super) fn write(&self, request: &SmallRequest<'_>, mut response: Response, output: &mut Output) {
        if !self.write_head(request, response.status, &mut response.headers, response.body.len() as u64, output) {
            return;
        }

        if response.body.len() <= SMALL_BYTES {
            output.extend(&response.body);
        } else {
            output.share(self.client.timer.account.track(response.body));
        }
    }

    /// Writes the head of a response, and returns whether its body must follow.
    pub(super) fn write_head(
        &self,
        request: &SmallRequest<'_>,
        status: StatusCode,
        headers: &mut HeaderLines,
        body_len: u64,
        output: &mut Output,
    ) -> bool {
        self.service.add_cors_headers(&request.head, self.client, headers);

        let mut framing = request.framing;
        framing.is_last |= !request.is_followed && self.service.server.state() == State::Stopping;
        let has_body = self.service.heads.see(self.store, self.client.timer.now(), |heads| {
            framing.write_head(status, headers, body_len, heads.date_line(), output)
        });
        self.is_last.set(framing.is_last);
        has_body
    }
}
