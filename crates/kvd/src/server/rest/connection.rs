//! The I/O loop of a REST connection. An idle connection has no buffers and no parser. The fast path in `gets` serves
//! simple GETs. Any other request passes the connection to hyper, which returns it before reading the next request.

use std::pin::pin;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::FutureExt as _;
use tokio::sync::watch;

use super::gets::Remaining;
use super::session::Session;
use super::socket::Socket;
use crate::server::connection_info::ConnectionInfo;
use crate::server::stopping::stop_requested;
use crate::server::stream::Stream;
use crate::server::timeouts::ConnectionTimer;

/// Serves a connection until either side closes it or the server stops. On shutdown, requests that were already read
/// still get responses. Fails on invalid HTTP or an I/O error.
///
/// `is_private` is true on the private socket of the server's owner.
pub(in crate::server) async fn serve(
    session: Rc<Session>,
    stream: Stream,
    caller: ConnectionInfo,
    is_private: bool,
    timer: Rc<ConnectionTimer>,
    stopping: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    let visitor = session.client_state(caller, is_private);
    let socket = Socket::new(stream, &timer, &session.spare, &session.shared.buffers);
    let mut told_to_stop = pin!(stop_requested(&stopping).fuse());
    // Received bytes of requests that have not been handled yet.
    let mut read = Bytes::new();
    loop {
        if read.is_empty() {
            if session.is_stopping() {
                return Ok(());
            }
            // Poll the socket before the shutdown signal.
            tokio::select! {
                biased;
                ready = socket.readable() => ready?,
                _ = &mut told_to_stop => return Ok(()),
            }
        }
        read = match session.gets(&socket, &visitor, &timer, read).await? {
            Remaining::Nothing => Bytes::new(),
            Remaining::End => return Ok(()),
            // Boxed, because most connections never need this large future.
            Remaining::Other(read) => {
                let others = Box::pin(session.serve_with_hyper(&socket, &visitor, &timer, read, told_to_stop.as_mut()));
                match others.await? {
                    Some(read) => read,
                    None => return Ok(()),
                }
            }
        };
    }
}
