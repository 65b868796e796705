//! Proxies RESP connections from a follower to the leader.
//!
//! A follower serves connection commands and reads of named keys itself. At the first request that needs the leader, or at a
//! read before it in the same pipeline, it starts relaying the connection byte for byte. It takes the connection back as soon as
//! the leader has served everything and keeps no transaction or subscription for it. The session on the leader stays open for
//! the next write, and its connection then serves other clients.
//!
//! After a planned transfer, the former leader hands the connection back with the requests that it has not executed. After any
//! other change of leader, a connection that is being relayed is closed. `kvd-cluster/tests/forwarding` has a model.
//!
//! | Module | Purpose |
//! |---|---|
//! | `upstream` | Beginning a session on the leader |
//! | `relay` | Copying the bytes in both directions |
//! | `hand_back` | The leader's messages that return a connection |
//! | `state` | The state that moves with a connection |

mod hand_back;
mod relay;
mod state;
mod upstream;

use std::io;
use std::ops::Range;

use bytes::BytesMut;
use kvd_resp::error::NO_LEADER;
use kvd_resp::parse::Requests;
use kvd_store::Member;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::watch;

use self::hand_back::take_back;
pub(crate) use self::hand_back::{Notices, hand_back};
use self::relay::Relay;
pub(crate) use self::state::ConnectionState;
use self::state::encode_request;
use self::upstream::Opened;
pub(crate) use self::upstream::Upstream;
use super::rediscovery;
use super::session::Session;
use super::session::blocked::MovableRequest;
use super::socket::Socket;
use crate::net::stopping::stop_requested;
use crate::net::timeouts::ConnectionTimer;
use crate::state::{ServerState, State};

/// The parsed requests that must run on another member.
#[derive(Default)]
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

/// The result of proxying a connection.
pub(super) enum Proxied {
    /// The leader has answered all requests, and this member continues with the next ones.
    Returned(Box<Upstream>),
    /// The leader has changed. This member must route this input, which may be empty, and then that of the socket.
    Moved(BytesMut),
    Ended,
}

/// The client's side of a connection that is about to be proxied.
pub(super) struct Downstream<'a, 's> {
    pub(super) session: &'a mut Session<'s>,
    pub(super) socket: &'a mut Socket<'s>,
    pub(super) timer: &'s ConnectionTimer,
    pub(super) stopping: &'s watch::Receiver<bool>,
    /// Whether the connection should close with the leader's last response, so that the client asks a Sentinel again.
    pub(super) should_reconnect: bool,
}

impl Downstream<'_, '_> {
    /// Proxies the connection to the leader, starting with the requests in `input`. Uses `upstream` if it still leads there. If
    /// no leader is found in time, sends an error and fails.
    pub(super) async fn proxy(
        &mut self,
        upstream: Option<Box<Upstream>>,
        input: BytesMut,
        is_late: bool,
    ) -> io::Result<Proxied> {
        let server = self.session.server;
        let Some(member) = server.member() else { return Ok(Proxied::Moved(input)) };

        let opened = match upstream.filter(|upstream| member.is_current(&upstream.leader)) {
            _ if is_late => Opened::NoLeader,
            Some(upstream) => Opened::Connected(upstream),
            None => Box::pin(Upstream::open(self.session, member)).await?,
        };
        match opened {
            Opened::Connected(upstream) => self.relay(member, upstream, input).await,
            Opened::LeaderChanged => Ok(Proxied::Moved(input)),
            Opened::NoLeader => {
                refuse(server, self.socket).await?;
                Err(io::Error::other("the cluster has no leader"))
            }
        }
    }

    async fn relay(&mut self, member: &Member, mut upstream: Box<Upstream>, input: BytesMut) -> io::Result<Proxied> {
        let Downstream { session, socket, timer, stopping, should_reconnect } = self;
        let Upstream { leader, stream, marker, relayed_bytes } = &mut *upstream;
        timer.delegate_authentication(!session.login.is_unauthenticated());
        timer.request_begins();

        session.client.info().is_proxied = true;

        let mut relay = Relay::new(marker, timer, input, *relayed_bytes);
        if *should_reconnect {
            relay.keep_last_responses(*relayed_bytes + rediscovery::REQUEST_BYTES_MAX);
        }
        loop {
            let release_input = || session.charge_input(0, 0);
            let is_served = tokio::select! {
                biased;
                is_served = relay.run(socket, stream, release_input, stop_requested(stopping)) => is_served?,
                () = member.wait_leader_change_with_grace(&leader.peer) => {
                    stream.abandon();
                    false
                }
            };
            if !is_served {
                break;
            }

            if let Some(responses) = relay.kept_responses() {
                return Box::pin(rediscovery::send_and_close(socket, responses)).await.map(|()| Proxied::Ended);
            }

            // The leader keeps a client whose token this member does not have.
            let state = relay.state()?;
            if state.as_ref().is_none_or(|state| state.is_accepted_by(session)) {
                *relayed_bytes = relay.relayed_bytes();
                take_back(session, state)?;
                timer.delegate_authentication(!session.login.is_unauthenticated());
                drop(relay);
                return Ok(Proxied::Returned(upstream));
            }
        }

        let grace = member.cluster().election_timeout();
        let finishing = relay.finish(socket, stream, grace, || member.follows(&leader.peer));
        let Some((state, unexecuted)) = Box::pin(finishing).await? else { return Ok(Proxied::Ended) };

        take_back(session, state)?;
        timer.delegate_authentication(!session.login.is_unauthenticated());
        socket.unread(unexecuted);
        member.wait_leader_change_briefly(&leader.peer).await;
        Ok(Proxied::Moved(BytesMut::new()))
    }
}

/// Closes a connection that has found no leader. The client gets an error, unless the cause is that this server stops.
pub(super) async fn refuse(server: &ServerState, client: &mut Socket<'_>) -> io::Result<()> {
    if server.state() != State::Stopping {
        client.send(format!("-{NO_LEADER}\r\n").as_bytes(), false).await?;
    }
    client.shutdown().await
}
