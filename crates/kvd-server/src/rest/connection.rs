//! The I/O loop of a REST connection. An idle connection has no buffers and no parser. `direct` serves the small requests that
//! have arrived completely. Any other request passes the connection to hyper, which returns it before reading the next request.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::FusedFuture;
use http::{Request, StatusCode};
use hyper::body::Incoming;
use hyper::service::service_fn;
use kvd_store::SMALL_BYTES;
use tokio::sync::watch;
use tokio::time::timeout;

use super::client::HttpClientState;
use super::direct::{self, Remaining};
use super::edge;
use super::service::Service;
use super::socket::{Handoff, Socket};
use crate::net::closings::Reason;
use crate::net::stopping::stop_requested;
use crate::net::stream::Stream;
use crate::state::State;

/// Some clients, such as Python's, write a request's head and its body separately. hyper takes over after this time.
const REMAINDER_TIMEOUT: Duration = Duration::from_millis(10);

/// How long a stopping server can wait for the first request on a connection from another member.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves a connection until either side closes it or the server stops. On shutdown, requests that were already read
/// still get responses. Fails on invalid HTTP or an I/O error.
pub(crate) async fn serve(
    service: &Service,
    stream: Stream,
    client: &HttpClientState,
    stopping: &watch::Receiver<bool>,
) -> anyhow::Result<()> {
    let HttpClientState { info, timer, .. } = client;
    timer.address.set(info.address);
    // The member that proxies a connection lists it.
    if !info.is_forwarded {
        let member_id = service.server.member().map_or(0, |member| member.cluster().id());
        timer.id.set(service.server.inquiries.next_id(member_id));
    }

    let socket = Socket::new(stream, timer, &service.spare);
    let mut stop_signal = pin!(stop_requested(stopping).fuse());

    // Received bytes of requests that have not been handled yet.
    let mut read = if info.is_forwarded { Box::pin(read_first_request(&socket)).await? } else { Bytes::new() };
    let mut has_waited = false;
    loop {
        if read.is_empty() {
            if service.server.state() == State::Stopping {
                return Ok(());
            }
            // Poll the socket before the shutdown signal. After a wake-up, the read finds out whether there is input.
            let mut is_woken = false;
            let may_have_input = poll_fn(|context| {
                if std::mem::replace(&mut is_woken, true) {
                    return Poll::Ready(Ok(true));
                }
                match pin!(socket.readable()).poll(context) {
                    Poll::Ready(ready) => Poll::Ready(ready.map(|()| true)),
                    Poll::Pending => stop_signal.as_mut().poll(context).map(|()| Ok(false)),
                }
            });
            if !may_have_input.await? {
                return Ok(());
            }
        }

        // The futures below are boxed, because most connections never need them.
        let remaining = direct::serve(service, &socket, client, &mut read).await?;
        has_waited = match remaining {
            Remaining::Nothing => false,
            Remaining::End => return Ok(()),
            Remaining::Incomplete if !has_waited && read.len() <= SMALL_BYTES => {
                read = Box::pin(read_remainder(&socket, read)).await?;
                true
            }
            Remaining::Incomplete | Remaining::Other => {
                let others = Box::pin(serve_with_hyper(service, &socket, client, read, stop_signal.as_mut()));
                let Some(unserved) = others.await? else { return Ok(()) };
                read = unserved;
                false
            }
        };
    }
}

/// Waits for the start of the first request, even if the server stops. A member connects only to send a request, and would
/// have to report an unknown outcome if the connection closed. Returns no bytes after a timeout or at the end of the input.
async fn read_first_request(socket: &Socket) -> io::Result<Bytes> {
    let reading = async {
        loop {
            socket.readable().await?;
            let mut input = Vec::with_capacity(SMALL_BYTES);
            if socket.read(&mut input).await?.is_some() {
                return Ok(input.into());
            }
        }
    };
    timeout(FIRST_REQUEST_TIMEOUT, reading).await.unwrap_or(Ok(Bytes::new()))
}

/// Waits briefly for more of a request, and appends it to `start`.
async fn read_remainder(socket: &Socket, start: Bytes) -> io::Result<Bytes> {
    let Ok(readable) = timeout(REMAINDER_TIMEOUT, socket.readable()).await else { return Ok(start) };
    readable?;

    let mut input = Vec::with_capacity(start.len() + SMALL_BYTES);
    input.extend_from_slice(&start);
    socket.read(&mut input).await?;
    Ok(input.into())
}

/// Lets hyper serve a connection, starting with the buffered input `read`, until it is about to read the next
/// request. Returns hyper's unconsumed input, or `None` if the connection has ended.
async fn serve_with_hyper(
    service: &Service,
    socket: &Socket,
    client: &HttpClientState,
    read: Bytes,
    mut stop_signal: Pin<&mut impl FusedFuture>,
) -> anyhow::Result<Option<Bytes>> {
    let timer = &client.timer;
    let serve = |request: Request<Incoming>| {
        socket.request_begins();
        // Boxed, because hyper reserves space for this future for as long as it has the connection.
        Box::pin(async move {
            timer.request_begins();
            let (response, is_read) = edge::serve(service, request, socket, client).await;
            if response.status() == StatusCode::REQUEST_TIMEOUT {
                timer.note_closing(
                    Reason::Timeout,
                    "does not send the rest of its body within limits.body_idle_timeout",
                );
            }
            timer.request_ends();
            socket.request_ends(is_read);
            Ok::<_, Infallible>(response)
        })
    };

    socket.pass_to_hyper(read);
    let mut connection = service.http.serve_connection(socket.clone(), service_fn(serve));
    let turn = poll_fn(|context| {
        let mut ended = Pin::new(&mut connection).poll(context);
        if ended.is_pending() && !stop_signal.is_terminated() && stop_signal.as_mut().poll(context).is_ready() {
            Pin::new(&mut connection).graceful_shutdown();
            ended = Pin::new(&mut connection).poll(context);
        }
        socket.poll_turn(context, ended)
    });

    let turn = turn.await;
    if turn.as_ref().is_err_and(|error| error.downcast_ref().is_some_and(hyper::Error::is_parse_too_large)) {
        timer.note_closing(Reason::Protocol, "sent a request head above limits.header_bytes_max, or over 100 headers");
    }
    socket.send_rest().await?;
    Ok(match turn? {
        Handoff::Direct => Some(connection.into_parts().read_buf),
        Handoff::Closed => None,
    })
}
