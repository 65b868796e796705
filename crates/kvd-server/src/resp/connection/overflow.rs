//! Ends a connection whose pipeline has exceeded the limit of its backlog.
//!
//! A client whose connection is reset sends the whole pipeline again, including the commands that have run. The server therefore
//! discards the rest of the pipeline, and gives each of those requests an error. It cannot continue afterwards, because it may
//! have discarded a MULTI or a SELECT.

use std::io;
use std::time::Duration;

use kvd_resp::encode::Output;
use kvd_resp::parse::{Parser, ProtocolError};
use kvd_store::SMALL_BYTES;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::net::timeouts::ConnectionTimer;
use crate::resp::service::{IoBuffers, READ_BYTES};
use crate::resp::socket::Socket;
use crate::time_slice;

/// The number of requests that are parsed at once.
const REQUESTS_MAX: usize = 64;

/// The pipeline has ended if the client takes all replies and sends nothing for this long.
const QUIET_PERIOD: Duration = Duration::from_millis(1);

/// How long the client gets to close its side. Closing a socket with unread input would discard the last replies.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Replies with `error` to `unanswered` requests that have been parsed, and to all that follow them.
pub(super) async fn refuse_rest(
    socket: &mut Socket<'_>,
    timer: &ConnectionTimer,
    parser: &mut Parser,
    buffers: &mut IoBuffers,
    mut unanswered: usize,
    error: &str,
) -> io::Result<()> {
    let mut errors = Output::default();
    loop {
        unanswered += discard_requests(parser, buffers)?;
        if errors.is_empty() {
            while unanswered > 0 && errors.len() < SMALL_BYTES {
                errors.error(error);
                unanswered -= 1;
            }
        }

        buffers.prepare_read(READ_BYTES);
        if !socket.try_send(&mut errors)? {
            timer.reading_is_due();
            if socket.has_input_before_writable().await? {
                timer.has_moved(socket.read_buf(&mut buffers.input).await?);
            }
        } else if unanswered > 0 {
            time_slice::end().await;
        } else if timeout(QUIET_PERIOD, socket.read_buf(&mut buffers.input)).await.unwrap_or(Ok(0))? == 0 {
            break;
        }
    }

    socket.shutdown().await?;
    timeout(CLOSE_TIMEOUT, tokio::io::copy(socket, &mut tokio::io::sink())).await??;
    Ok(())
}

/// Discards the requests in the input, including an incomplete one, and returns their number.
fn discard_requests(parser: &mut Parser, buffers: &mut IoBuffers) -> io::Result<usize> {
    let mut count = 0;
    loop {
        let parsed = parser.parse(&buffers.input, REQUESTS_MAX);
        buffers.take_requests(parser);
        count += buffers.requests.len();
        buffers.clear_requests();

        match parsed {
            Ok(true) | Err(ProtocolError::TooLarge(_)) if parser.can_skip() => {
                parser.skip();
                count += 1;
            }
            Ok(true) => return Ok(count),
            Ok(false) => {}
            Err(error) => return Err(io::Error::other(error)),
        }
    }
}
