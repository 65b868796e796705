//! A follower's connection to the leader for one client.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::time::Duration;

use kvd_cluster::{Client, Outgoing, Purpose};
use kvd_store::{Destination, Member};
use tokio::io::{AsyncBufRead as _, AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use super::hand_back::Marker;
use super::state::{ConnectionState, encode_request};
use crate::resp::session::Session;

/// How long the leader may take to accept the connection's state.
const STATE_TIMEOUT: Duration = Duration::from_secs(2);

/// An ECHO payload that marks the end of the responses to the replayed connection state.
const END_OF_REPLAY: &[u8] = b"the client's own requests follow";

pub(crate) struct Upstream {
    pub(crate) leader: Destination,
    pub(super) stream: Outgoing,
    pub(super) marker: Marker,
    /// The length of all requests that this connection has carried.
    pub(super) relayed_bytes: u64,
}

/// The result of connecting to the leader.
pub(super) enum Opened {
    Connected(Box<Upstream>),
    /// The requests must be routed again. This member may be the leader.
    LeaderChanged,
    NoLeader,
    /// The leader has sent this error.
    Rejected(Vec<u8>),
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

impl Upstream {
    /// Connects to the leader, and gives the new session there the state of `session`.
    pub(super) async fn open(session: &Session<'_>, member: &Member) -> io::Result<Opened> {
        let Some(origin) = session.origin else { return Ok(Opened::LeaderChanged) };
        if !ConnectionState::can_move(session) {
            return Err(io::Error::other(
                "cannot move subscriptions, tracked keys or this transaction to another member",
            ));
        }

        let marker = Marker::random()?;
        let client = Client { marker: Some(marker.0.clone()), ..origin.info.client() };
        let (leader, mut stream) = match member.connect(false, Purpose::Resp, &client).await {
            Ok(Some(connected)) => connected,
            Ok(None) => return Ok(Opened::LeaderChanged),
            Err(_) => return Ok(Opened::NoLeader),
        };

        let sending = async {
            match leader.term {
                Some(_) => {
                    kvd_cluster::send(&mut stream, &ConnectionState::encode(session)).await.map(|()| Replayed::Accepted)
                }
                None => replay_state(session, &mut stream, &marker).await,
            }
        };
        Ok(match timeout(STATE_TIMEOUT, sending).await?? {
            Replayed::Accepted => Opened::Connected(Box::new(Upstream { leader, stream, marker, relayed_bytes: 0 })),
            Replayed::Rejected(error) => Opened::Rejected(error),
            Replayed::HandedBack => {
                member.wait_leader_change_briefly(&leader.peer).await;
                Opened::LeaderChanged
            }
        })
    }

    /// Waits until the leader sends something, such as a push message. Returns `false` if it closes the connection instead.
    pub(crate) async fn has_input(&mut self) -> bool {
        poll_fn(|context| {
            Pin::new(&mut self.stream).poll_fill_buf(context).map(|input| input.is_ok_and(|input| !input.is_empty()))
        })
        .await
    }
}

/// Recreates a connection's settings with Redis commands, which a leader of any version understands.
async fn replay_state(session: &Session<'_>, upstream: &mut Outgoing, marker: &Marker) -> io::Result<Replayed> {
    let mut requests = ConnectionState::of(session).requests();
    if requests.is_empty() {
        return Ok(Replayed::Accepted);
    }

    encode_request(&mut requests, [b"ECHO", END_OF_REPLAY].into_iter());
    upstream.write_all(&requests).await?;
    upstream.flush().await?;
    skip_replay_responses(upstream, marker).await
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
