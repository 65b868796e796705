//! One REST connection: asleep it has neither buffers nor a parser. `gets` looks first at what comes, and answers plain GETs;
//! from the first request on that is another, hyper has the connection, until it would read the next one.

use std::pin::pin;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::FutureExt as _;
use tokio::sync::watch;

use super::gets::Left;
use super::session::Session;
use super::socket::Socket;
use crate::server::caller::Caller;
use crate::server::stopping::told_to_stop;
use crate::server::stream::Stream;
use crate::server::timeouts::ConnectionTimer;

/// Serves until either side ends it, or the server stops: then what was read is answered. `is_private`: on the socket of the
/// server's owner.
///
/// # Errors
/// What the client sends is no HTTP, or the system's at a read or a write.
pub(in crate::server) async fn serve(
    session: Rc<Session>,
    stream: Stream,
    caller: Caller,
    is_private: bool,
    timer: Rc<ConnectionTimer>,
    stopping: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    let visitor = session.visitor(caller, is_private);
    let socket = Socket::new(stream, &timer, &session.spare, &session.shared.buffers);
    let mut told_to_stop = pin!(told_to_stop(&stopping).fuse());
    // What was read of requests that are still to be answered.
    let mut read = Bytes::new();
    loop {
        if read.is_empty() {
            if session.is_stopping() {
                return Ok(());
            }
            // Who has sent something is served without a look at the other.
            tokio::select! {
                biased;
                ready = socket.readable() => ready?,
                _ = &mut told_to_stop => return Ok(()),
            }
        }
        read = match session.gets(&socket, &visitor, &timer, read).await? {
            Left::Nothing => Bytes::new(),
            Left::End => return Ok(()),
            // Allocated for as long as it takes: most connections never need it.
            Left::Other(read) => {
                let others = Box::pin(session.others(&socket, &visitor, &timer, read, told_to_stop.as_mut()));
                match others.await? {
                    Some(read) => read,
                    None => return Ok(()),
                }
            }
        };
    }
}
