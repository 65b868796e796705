//! Proxies RESP connections from a follower to the leader.
//!
//! A follower serves connection commands and reads of named keys itself. At the first request that needs the leader, it
//! starts proxying the whole connection byte for byte. If the leader changes after that, the connection is closed and
//! the client must reconnect.

use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::time::Duration;

use kvd_cluster::Purpose;
use kvd_resp::commands::ReplyMode;
use kvd_resp::encode::Protocol;
use kvd_resp::parse::Requests;
use kvd_store::{NO_LEADER, StoreError};
use kvd_types::Database;
use kvd_wire::rest::authorization::ClientCredentials;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};

use super::session::Session;
use crate::net::stream::Stream;
use crate::net::timeouts::ConnectionTimer;

/// How long the leader may take to acknowledge the replayed connection state.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(2);

/// An ECHO payload that marks the end of the responses to the replayed connection state.
const MARK: &[u8] = b"the client's own requests follow";

/// Encodes a request as a RESP array.
fn push<'a>(to: &mut Vec<u8>, arguments: impl ExactSizeIterator<Item = &'a [u8]>) {
    to.extend(format!("*{}\r\n", arguments.len()).into_bytes());
    for argument in arguments {
        to.extend(format!("${}\r\n", argument.len()).into_bytes());
        to.extend_from_slice(argument);
        to.extend_from_slice(b"\r\n");
    }
}

/// The requests at which proxying starts.
pub(crate) struct Handover {
    /// The encoded requests.
    pub(crate) requests: Vec<u8>,
    /// Whether the client has already timed out waiting for a leader.
    is_late: bool,
}

impl Handover {
    pub(crate) fn new(all: &Requests, rest: Range<usize>, is_late: bool) -> Handover {
        let mut requests = Vec::new();
        rest.for_each(|index| push(&mut requests, all.get(index).from(0)));
        Handover { requests, is_late }
    }
}

/// Proxies a connection to the leader until the leader changes, this server stops, or either side closes. `unparsed` is input
/// that follows the handover's requests.
///
/// Returns `false` without proxying if this member is the leader. If no leader is found in time, sends an error and fails.
pub(crate) async fn proxy(
    session: &Session<'_>,
    socket: &mut Stream,
    timer: &ConnectionTimer,
    handover: &Handover,
    unparsed: &[u8],
    stop_signal: Pin<&mut impl Future>,
) -> io::Result<bool> {
    let (Some(member), Some(origin)) = (session.server.member(), session.origin) else { return Ok(false) };
    if session.listener.is_some() {
        return Err(io::Error::other("cannot move subscriptions or tracked keys to another member"));
    }
    let connected = match handover.is_late {
        true => Err(StoreError::NoLeader),
        false => member.connect(false, &Purpose::Resp(origin.info.client())).await,
    };
    let Ok(connected) = connected else {
        refuse(socket).await?;
        return Err(io::Error::other("the cluster has no leader"));
    };
    let Some((leader, mut upstream)) = connected else { return Ok(false) };
    let mut replay = state(session);
    if !replay.is_empty() {
        push(&mut replay, [b"ECHO", MARK].into_iter());
        upstream.write_all(&replay).await?;
        upstream.flush().await?;
        let skipped = tokio::time::timeout(REPLAY_TIMEOUT, skip_replay_responses(&mut upstream)).await;
        if let Some(error) = skipped.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))? {
            socket.write_all(&error).await?;
            socket.shutdown().await?;
            return Err(io::Error::other("the leader rejected the client's token or database"));
        }
    }
    // The leader authenticates the client from now on.
    timer.set_authenticated();
    timer.request_begins();
    let requests = [session.replies.restoring_request(), &handover.requests, unparsed].concat();
    let (reader, writer) = tokio::io::split(socket);
    let mut client = tokio::io::join(requests.chain(reader), writer);
    tokio::select! {
        copied = copy_bidirectional(&mut client, &mut upstream) => copied.map(|_| true),
        () = member.wait_leader_change_with_grace(&leader) => Ok(true),
        _ = stop_signal => Ok(true),
    }
}

/// Returns the requests that recreate this connection's state on the leader.
fn state(session: &Session<'_>) -> Vec<u8> {
    let mut state = Vec::new();
    if let Some(ClientCredentials { name: user, secret: password }) = &session.login.credentials {
        let user = user.as_deref().into_iter();
        push(&mut state, [&b"AUTH"[..]].into_iter().chain(user).chain([&password[..]]).collect::<Vec<_>>().into_iter());
    }
    let info = session.client.info();
    if info.protocol != Protocol::default() {
        push(&mut state, [b"HELLO", info.protocol.number().to_string().as_bytes()].into_iter());
    }
    for (what, value) in [("LIB-NAME", &info.lib_name), ("LIB-VER", &info.lib_version)] {
        if !value.is_empty() {
            push(&mut state, ["CLIENT", "SETINFO", what, value].into_iter().map(str::as_bytes));
        }
    }
    if session.database != Database::ZERO {
        push(&mut state, [b"SELECT", session.database.to_string().as_bytes()].into_iter());
    }
    if !info.name.is_empty() {
        push(&mut state, ["CLIENT", "SETNAME", &info.name].into_iter().map(str::as_bytes));
    }
    if session.replies.mode != ReplyMode::On {
        // Check that the leader supports CLIENT REPLY. An older leader rejects this command, and without the check
        // it would send replies that the client has turned off.
        push(&mut state, ["CLIENT", "REPLY", "ON"].into_iter().map(str::as_bytes));
    }
    state
}

/// Discards the responses to the replayed state, up to the marker. Returns the first error response, if any.
async fn skip_replay_responses(upstream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Vec<u8>>> {
    let mut read = Vec::new();
    // The marker is the last data received, because no further request has been sent.
    while !read.ends_with(&[MARK, b"\r\n"].concat()) {
        if upstream.read_buf(&mut read).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        // An older leader rejects SELECT. Ignoring that error would make the client write to database 0.
        let mut lines = read.split_inclusive(|byte| *byte == b'\n');
        if let Some(refusal) = lines.find(|line| line.starts_with(b"-") && line.ends_with(b"\n")) {
            return Ok(Some(refusal.to_vec()));
        }
    }
    Ok(None)
}

/// Sends the no-leader error to a client and closes the connection.
pub(crate) async fn refuse(client: &mut Stream) -> io::Result<()> {
    client.write_all(format!("-{NO_LEADER}\r\n").as_bytes()).await?;
    client.shutdown().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn error_after_other_responses_is_not_skipped() {
        let refusal = b"-ERR DB index is out of range\r\n".as_slice();
        for (answer, expected) in [(refusal, Some(refusal)), (b"+OK\r\n", None)] {
            let answers = [b"+OK\r\n", answer, b"$32\r\n", MARK, b"\r\n"].concat();
            assert_eq!(skip_replay_responses(&mut &answers[..]).await.unwrap().as_deref(), expected);
        }
    }
}
