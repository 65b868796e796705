//! The Sentinel port, on which clients of Redis Sentinel find the leader and learn of its changes. The port only reports the
//! leader: Raft alone decides failovers.
//!
//! The Redis port cannot serve these clients, because its subscriptions close at the change of leader that they would have to
//! announce. This module has the I/O loop of a connection.
//!
//! | Module | Purpose |
//! |---|---|
//! | `session` | A client's state, and the connection commands |
//! | `reports` | SENTINEL, INFO and ROLE |
//! | `subscriptions` | Subscriptions, and the messages about a new leader |

mod reports;
mod session;
mod subscriptions;

use std::io;
use std::pin::pin;

use bytes::BytesMut;
use kvd_resp::encode::Output;
use kvd_resp::parse::{Parser, ProtocolError, Requests};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::watch;

use self::session::Session;
use crate::net::closings::Reason;
use crate::net::connection_info::ConnectionInfo;
use crate::net::stopping::stop_requested;
use crate::net::stream::Stream;
use crate::net::timeouts::ConnectionTimer;
use crate::state::WorkerState;

/// The buffer space reserved for each socket read.
const READ_BYTES: usize = 1 << 10;

/// Serves a connection until either side closes it or the server stops.
pub(crate) async fn serve(
    worker: &WorkerState,
    mut socket: Stream,
    timer: &ConnectionTimer,
    stopping: &watch::Receiver<bool>,
) -> io::Result<()> {
    let mut session = Session::new(worker, &ConnectionInfo::new(&socket)?, timer)?;
    let mut server_stops = pin!(stop_requested(stopping));

    // No Sentinel command needs more than the small limits of an unauthenticated client.
    let mut parser = Parser::new(&worker.server.config.limits);
    parser.distrust();
    let mut input = BytesMut::new();
    let mut charge = timer.account.charge();

    while !session.should_close {
        if parser.is_amid_request(&input) {
            timer.rest_is_due();
        } else {
            // Release a buffer that has grown. A client may stay idle for any time.
            input = BytesMut::new();
            timer.request_begins();
        }

        input.reserve(READ_BYTES);
        tokio::select! {
            read = socket.read_buf(&mut input) => {
                match read? {
                    0 => return Ok(()),
                    bytes => timer.has_moved(bytes),
                }
            }
            leader = session.wait_for_other_leader() => session.announce(leader),
            () = &mut server_stops => return Ok(()),
        }

        execute_requests(&mut session, &mut parser, &mut input, &mut socket, timer).await?;
        send(&mut socket, &mut session.output, timer).await?;

        // The parser's limits keep a request far below the size at which the process has no free memory.
        charge.set(input.len() + parser.kept_bytes());
        charge.insist(charge.bytes() + READ_BYTES).await;
    }
    Ok(())
}

/// Executes the complete requests in `input`. Each response is sent before the next request runs, which bounds the output.
async fn execute_requests(
    session: &mut Session<'_>,
    parser: &mut Parser,
    input: &mut BytesMut,
    socket: &mut Stream,
    timer: &ConnectionTimer,
) -> io::Result<()> {
    let mut requests = Requests::default();
    while !session.should_close {
        let parsed = parser.parse(input, 1);
        parser.take(input, &mut requests);
        for request in requests.iter() {
            timer.request_begins();
            session.execute(&request).await;
        }

        match parsed {
            Ok(true) => break,
            Ok(false) => send(socket, &mut session.output, timer).await?,
            Err(error) => {
                if let ProtocolError::Malformed(_) = error {
                    session.output.error(&error.to_string());
                    timer.note_closing(Reason::Protocol, &format!("sent an invalid request: {error}"));
                }
                session.should_close = true;
            }
        }
    }
    Ok(())
}

/// Sends all buffered output, and releases its buffer.
async fn send(socket: &mut Stream, output: &mut Output, timer: &ConnectionTimer) -> io::Result<()> {
    if output.is_empty() {
        return Ok(());
    }

    let bytes = std::mem::replace(output, Output::new(output.protocol())).take_all();
    timer.reading_is_due();
    socket.write_all(&bytes).await?;
    socket.flush().await
}
