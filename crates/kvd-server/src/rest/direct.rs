//! Serves the small requests that have arrived completely, directly from a connection's input and without hyper. Their
//! responses are sent in one write.
//!
//! Each request goes to the first of `gets`, `command_group` and `dispatch` that accepts it. `dispatch` accepts all.

use std::cell::Cell;
use std::io;
use std::pin::pin;
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::{poll_immediate, try_join};
use http_body_util::{BodyExt, Either};
use hyper::body::Body;
use kvd_rest::plain_get::{self, Next};
use kvd_rest::response::Response;
use kvd_rest::small_request::{self, Parsed, SmallRequest};
use kvd_store::{CLIENTS, SMALL_BYTES};
use kvd_types::Key;
use kvd_types::output::Output;

use super::body::{Inspected, RequestBody};
use super::client::HttpClientState;
use super::command_group::CommandGroup;
use super::dispatch;
use super::gets::{self, NextInput};
use super::service::Service;
use super::socket::Socket;
use super::turn::Turn;
use crate::boxed::boxed;
use crate::state::State;
use crate::time_slice;

/// The buffer space reserved for each socket read, in bytes.
const READ_BYTES: usize = 16 << 10;

/// The space for each read while the clients' budget is exhausted.
const SHORT_READ_BYTES: usize = 1 << 10;

/// The largest capacity, in bytes, of a buffer that is kept for reuse.
const KEPT_BYTES_MAX: usize = 256 << 10;

/// The kind of input that remains after the small requests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Remaining {
    Nothing,
    /// The start of a request that may be small.
    Incomplete,
    /// A request for hyper.
    Other,
    /// The connection has ended.
    End,
}

/// Serves the small requests that a client has sent. `unserved` holds the input that has been received but not served, before
/// and after the call.
pub(super) async fn serve(
    service: &Service,
    socket: &Socket,
    client: &HttpClientState,
    unserved: &mut Bytes,
) -> io::Result<Remaining> {
    // A client that stalls keeps the buffers, so it gets small ones while the budget is exhausted.
    let is_frugal = CLIENTS.turn_bytes() == SMALL_BYTES;
    let read_bytes = if is_frugal { SHORT_READ_BYTES } else { READ_BYTES };
    let mut buffers = if is_frugal { None } else { service.buffers.take() }.unwrap_or_default();
    let (input, output) = &mut *buffers;
    if !unserved.is_empty() {
        input.extend_from_slice(&std::mem::take(unserved));
    }

    let remaining = loop {
        if input.is_empty() {
            input.reserve(read_bytes);
            match socket.read(input).await? {
                Some(0) => break Remaining::End,
                Some(_) => {}
                None => break Remaining::Nothing,
            }
        }

        let Some(store) = service.worker.store().filter(|store| store.is_ready()) else { break Remaining::Other };
        let turn = Turn { service, store, socket, client, input_bytes: input.capacity(), is_last: Cell::new(false) };
        client.timer.request_begins();
        let (length, remaining) = serve_input(&turn, input, output).await?;
        turn.send(output).await?;
        client.timer.request_ends();

        if length == input.len() {
            input.clear();
            break remaining;
        }
        input.drain(..length);
        if remaining != Remaining::Incomplete {
            break remaining;
        }

        // The rest of the request may have arrived by now.
        if service.server.state() == State::Stopping || is_frugal && input.len() > SMALL_BYTES {
            break Remaining::Other;
        }
        input.reserve(read_bytes);
        if !matches!(socket.read(input).await?, Some(1..)) {
            break remaining;
        }

        // Let other connections run.
        let _charge = Turn { input_bytes: input.capacity(), ..turn }.charge(output, 0);
        time_slice::end().await;
    };

    if !input.is_empty() {
        *unserved = Bytes::copy_from_slice(input);
        input.clear();
    }
    if input.capacity().max(output.capacity()) <= KEPT_BYTES_MAX {
        service.buffers.set(Some(buffers));
    }
    Ok(remaining)
}

/// Serves the small requests at the start of `input`, and returns their length. The last responses remain in `output`.
async fn serve_input(turn: &Turn<'_>, input: &[u8], output: &mut Output) -> io::Result<(usize, Remaining)> {
    let mut served = 0;
    // Whether the next request is a plain GET that `gets` has refused.
    let mut is_refused = false;
    loop {
        // In a cluster, the next request can wait for an election.
        if served > 0 && (turn.store.confirms_reads() || output.len() >= CLIENTS.turn_bytes()) {
            turn.send(output).await?;
        }

        let rest = &input[served..];
        let mut next = if !is_refused && turn.store.has_keys() && plain_get::may_be_plain(rest) {
            gets::read(turn, rest)
        } else {
            Next::Other(small_request::parse(rest))
        };

        let request = match &mut next {
            Next::Get(key, length, authorization) => {
                let first = (std::mem::replace(key, Key::empty()), *length, *authorization);
                let (length, follows) = gets::serve(turn, first, rest, output).await?;
                served += length;
                if served == input.len() {
                    return Ok((served, Remaining::Nothing));
                }
                is_refused = follows == NextInput::Refused;
                continue;
            }
            Next::Other(Parsed::Complete(request)) => request,
            Next::Other(Parsed::Incomplete) => return Ok((served, Remaining::Incomplete)),
            Next::Other(Parsed::Other) => return Ok((served, Remaining::Other)),
        };

        let mut length = 0;
        if !std::mem::take(&mut is_refused)
            && let Some(group) = &mut CommandGroup::begin(turn, request)
            && group.execute(rest)
        {
            if group.must_wait() {
                boxed(|| group.wait(output)).await;
            }
            length = group.respond(output);
        }
        if length == 0 {
            // Boxed, because an idle connection must not keep this large future.
            boxed(|| dispatch(turn, request, output)).await?;
            length = request.length;
        }
        served += length;

        if turn.is_last.get() {
            turn.send(output).await?;
            turn.socket.shut_down().await?;
            return Ok((input.len(), Remaining::End));
        }
        if served == input.len() {
            return Ok((served, Remaining::Nothing));
        }

        if time_slice::is_over(Instant::now()) {
            let _charge = turn.charge(output, 0);
            time_slice::end().await;
        }
    }
}

/// Serves any small request.
async fn dispatch(turn: &Turn<'_>, request: &SmallRequest<'_>, output: &mut Output) -> io::Result<()> {
    let Turn { service, socket, client, .. } = *turn;
    let body = RequestBody::Complete(Bytes::copy_from_slice(request.body));
    let mut serving = pin!(dispatch::serve(service, &request.head, body, Inspected::Unread, socket, client));

    let (Response { status, mut headers, body }, _) = match poll_immediate(serving.as_mut()).await {
        Some(served) => served,
        None => {
            // The earlier responses do not wait for this request. It does not wait for them either, because it may hold locks.
            let _charge = turn.charge(output, 0);
            try_join(socket.unless_disconnected(serving), socket.send(output, 0)).await?.0
        }
    };

    let mut relayed = match body {
        Either::Left(body) => {
            turn.write(request, Response { status, headers, body: body.into_bytes() }, output);
            return Ok(());
        }
        Either::Right(relayed) => relayed,
    };

    let length = relayed.size_hint().exact().ok_or_else(|| io::Error::other("the leader's response has no length"))?;
    turn.write_head(request, status, &mut headers, length, output);
    let _charge = turn.charge(output, 0);
    while let Some(frame) = relayed.frame().await {
        output.share(frame.map_err(io::Error::other)?.into_data().unwrap_or_default());
        socket.send(output, 0).await?;
    }
    Ok(())
}
