//! Proxies RESP connections from a follower to the leader.
//!
//! A follower serves connection commands and reads of named keys itself. At the first request that needs the leader, it
//! starts proxying the whole connection byte for byte. After a planned transfer, the former leader hands the connection back.
//! After any other change of leader, the connection is closed and the client must reconnect.
//!
//! | Module | Purpose |
//! |---|---|
//! | `relay` | Copying the bytes in both directions |
//! | `hand_back` | Returning a connection to the proxying member |
//! | `state` | The state that moves with a connection |

mod hand_back;
mod relay;
mod state;

use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::BytesMut;
use kvd_cluster::{Client, Leader, Outgoing, Purpose};
use kvd_resp::parse::Requests;
use kvd_store::{NO_LEADER, StoreError};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::watch;

pub(crate) use self::hand_back::hand_back;
use self::hand_back::{Marker, take_back};
use self::relay::Relay;
use self::state::ConnectionState;
use super::session::Session;
use super::session::blocked::MovableRequest;
use super::socket::Socket;
use crate::net::stopping::stop_requested;
use crate::net::timeouts::ConnectionTimer;
use crate::state::{ServerState, State};

/// How long the leader may take to acknowledge the replayed connection state.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(2);

/// An ECHO payload that marks the end of the responses to the replayed connection state.
const END_OF_REPLAY: &[u8] = b"the client's own requests follow";

/// Appends a request to `to` as a RESP array.
fn encode_request<'a>(to: &mut Vec<u8>, arguments: impl ExactSizeIterator<Item = &'a [u8]>) {
    to.extend(format!("*{}\r\n", arguments.len()).into_bytes());
    for argument in arguments {
        to.extend(format!("${}\r\n", argument.len()).into_bytes());
        to.reserve(argument.len() + 2);
        to.extend_from_slice(argument);
        to.extend_from_slice(b"\r\n");
    }
}

/// The parsed requests that must run on another member.
pub(crate) struct Handover {
    /// The encoded requests.
    pub(crate) requests: Vec<u8>,
    /// Whether the client has already timed out waiting for a leader.
    pub(crate) is_late: bool,
}

impl Handover {
    /// Encodes a blocking command that has been waiting, if any, and then the requests at `indexes`.
    pub(crate) fn new(
        blocked: Option<Box<MovableRequest>>,
        requests: &Requests,
        indexes: Range<usize>,
        is_late: bool,
    ) -> Box<Handover> {
        let mut encoded = Vec::new();
        if let Some(blocked) = blocked {
            encode_request(&mut encoded, blocked.into_arguments().iter().map(Vec::as_slice));
        }
        for index in indexes {
            encode_request(&mut encoded, requests.get(index).from(0));
        }
        Box::new(Handover { requests: encoded, is_late })
    }
}

/// The leader's response to the replayed connection state.
#[derive(Debug, PartialEq)]
enum Replayed {
    Accepted,
    /// The leader has sent this error.
    Rejected(Vec<u8>),
    /// The member is no longer the leader.
    HandedBack,
}

/// Proxies a connection to the leader, starting with the requests in `input`.
///
/// Returns the input that this member must serve, because it is the leader or the connection was handed back. Returns `None`
/// if the connection has ended. If no leader is found in time, sends an error and fails.
pub(super) async fn proxy(
    session: &mut Session<'_>,
    socket: &mut Socket<'_>,
    timer: &ConnectionTimer,
    stopping: &watch::Receiver<bool>,
    input: BytesMut,
    is_late: bool,
) -> io::Result<Option<BytesMut>> {
    let Some(member) = session.server.member() else { return Ok(Some(input)) };
    let Some(origin) = session.origin else { return Ok(Some(input)) };
    if session.listener.is_some() {
        return Err(io::Error::other("cannot move subscriptions or tracked keys to another member"));
    }

    let marker = Marker::random()?;
    let purpose = Purpose::Resp(Client { marker: Some(marker.0.clone()), ..origin.info.client() });
    let connected = if is_late { Err(StoreError::NoLeader) } else { member.connect(false, &purpose).await };
    let Ok(connected) = connected else {
        refuse(session.server, socket).await?;
        return Err(io::Error::other("the cluster has no leader"));
    };
    let Some((leader, mut upstream)) = connected else { return Ok(Some(input)) };

    match replay_state(session, &mut upstream, &marker).await? {
        Replayed::Accepted => {}
        Replayed::HandedBack => {
            member.wait_leader_change_briefly(&leader).await;
            return Ok(Some(input));
        }
        Replayed::Rejected(error) => {
            socket.send(&error, false).await?;
            socket.shutdown().await?;
            return Err(io::Error::other("the leader rejected the client's token or database"));
        }
    }
    timer.delegate_authentication(!session.login.is_unauthenticated());
    timer.request_begins();

    let mut unsent = BytesMut::from(session.replies.restoring_request());
    unsent.unsplit(input);
    session.client.info().is_proxied = true;
    let release_input = || session.charge_input(0, 0);
    let mut relay = Relay::new(&marker, timer, unsent);
    tokio::select! {
        relayed = relay.run(socket, &mut upstream, release_input, stop_requested(stopping)) => relayed?,
        () = member.wait_leader_change_with_grace(&leader) => {}
    }
    let grace = member.cluster().election_timeout();
    let is_still_leader = || matches!(member.leader(), Leader::Remote(current) if current == leader);
    let Some(mut returned) = Box::pin(relay.finish(socket, &mut upstream, grace, is_still_leader)).await? else {
        return Ok(None);
    };

    session.client.info().is_proxied = false;
    take_back(session, &mut returned)?;
    timer.delegate_authentication(!session.login.is_unauthenticated());
    socket.unread(returned);
    member.wait_leader_change_briefly(&leader).await;
    Ok(Some(BytesMut::new()))
}

/// Recreates a connection's state on the leader.
async fn replay_state(session: &Session<'_>, upstream: &mut Outgoing, marker: &Marker) -> io::Result<Replayed> {
    let mut requests = ConnectionState::of(session).requests();
    if requests.is_empty() {
        return Ok(Replayed::Accepted);
    }

    encode_request(&mut requests, [b"ECHO", END_OF_REPLAY].into_iter());
    upstream.write_all(&requests).await?;
    upstream.flush().await?;

    let replayed = tokio::time::timeout(REPLAY_TIMEOUT, skip_replay_responses(upstream, marker)).await;
    replayed.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Discards the responses to the replayed state.
async fn skip_replay_responses(upstream: &mut (impl AsyncRead + Unpin), marker: &Marker) -> io::Result<Replayed> {
    let last_response = [END_OF_REPLAY, b"\r\n"].concat();
    let mut received = Vec::new();

    // No further request has been sent, so only the marker can follow the last response.
    while !received.ends_with(&last_response) {
        if upstream.read_buf(&mut received).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if marker.find(&received).is_some() {
            return Ok(Replayed::HandedBack);
        }

        // An older leader rejects SELECT. Ignoring that error would make the client write to database 0.
        let mut lines = received.split_inclusive(|byte| *byte == b'\n');
        if let Some(error) = lines.find(|line| line.starts_with(b"-") && line.ends_with(b"\n")) {
            return Ok(Replayed::Rejected(error.to_vec()));
        }
    }
    Ok(Replayed::Accepted)
}

/// Closes a connection that has found no leader. The client gets an error, unless the cause is that this server stops.
pub(super) async fn refuse(server: &ServerState, client: &mut Socket<'_>) -> io::Result<()> {
    if server.state() != State::Stopping {
        client.send(format!("-{NO_LEADER}\r\n").as_bytes(), false).await?;
    }
    client.shutdown().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn replay_reports_an_error_or_the_marker_after_other_responses() {
        let marker = Marker::random().unwrap();
        let error = b"-ERR DB index is out of range\r\n".as_slice();

        for (response, expected) in [
            (error, Replayed::Rejected(error.to_vec())),
            (b"+OK\r\n", Replayed::Accepted),
            (marker.0.as_bytes(), Replayed::HandedBack),
        ] {
            let responses = [b"+OK\r\n", response, b"$32\r\n", END_OF_REPLAY, b"\r\n"].concat();
            assert_eq!(skip_replay_responses(&mut &responses[..], &marker).await.unwrap(), expected);
        }
    }
}
