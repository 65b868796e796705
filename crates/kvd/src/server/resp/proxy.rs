//! Proxies RESP connections from a follower to the leader.
//!
//! A follower serves connection commands and reads of named keys itself. At the first request that needs the leader, it
//! starts proxying the whole connection byte for byte. If the leader changes after that, the connection is closed and
//! the client must reconnect.

use std::io;
use std::pin::{Pin, pin};
use std::time::Duration;

use kvd_cluster::{Outgoing, Peer, Purpose};
use kvd_resp::commands::{self, Action, Credentials, Flags, Group, Hello, Plan, ReplyMode, Tracking};
use kvd_resp::encode::Protocol;
use kvd_resp::parse::Request;
use kvd_types::Database;
use kvd_wire::rest::authorization::ClientCredentials;
use kvd_wire::rest::reads::Reads;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};

use super::connection::{Connection, socket_of};
use crate::server::connection_info::ConnectionInfo;
use crate::server::member::NoLeader;
use crate::server::stream::Stream;

pub(super) const NO_LEADER: &str = "CLUSTERDOWN the cluster currently has no leader, so nothing was done; try again";

/// How long the leader may take to acknowledge the replayed connection state.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(2);

/// An ECHO payload that marks the end of the responses to the replayed connection state.
const MARK: &[u8] = b"the client's own requests follow";

/// The connection state that is passed to the leader when proxying starts.
#[derive(Default)]
pub(super) struct ProxyState {
    /// The encoded requests that are waiting to be forwarded.
    requests: Vec<u8>,
    /// The user name and password with which the client authenticated, if any.
    credentials: Option<(Option<Vec<u8>>, Vec<u8>)>,
    /// Whether the client has already timed out waiting for a leader.
    is_late: bool,
}

impl ProxyState {
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub(super) fn push(&mut self, request: &Request<'_>) {
        push(&mut self.requests, request.from(0));
    }

    pub(super) fn take(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.requests)
    }

    /// Discards the saved credentials.
    pub(super) fn forget(&mut self) {
        self.credentials = None;
    }

    /// Saves the client's credentials so that they can be replayed to the leader.
    pub(super) fn note(&mut self, Credentials { user, password }: Credentials<'_>) {
        self.credentials = Some((user.map(<[u8]>::to_vec), password.to_vec()));
    }
}

/// Returns whether a request only reads keys that it names.
fn is_read(request: &Request<'_>) -> bool {
    commands::find(request).is_ok_and(|record| record.flags.has(Flags::READ) && record.keys.first != 0)
}

/// Encodes a request as a RESP array.
fn push<'a>(to: &mut Vec<u8>, arguments: impl ExactSizeIterator<Item = &'a [u8]>) {
    to.extend(format!("*{}\r\n", arguments.len()).into_bytes());
    for argument in arguments {
        to.extend(format!("${}\r\n", argument.len()).into_bytes());
        to.extend_from_slice(argument);
        to.extend_from_slice(b"\r\n");
    }
}

impl Connection<'_> {
    /// Handles a request that this member cannot serve yet.
    ///
    /// On a follower, a read waits for the read index, and any other request is queued for proxying. On the leader, the
    /// connection switches to linearizable reads.
    pub(super) async fn route_to_leader(&mut self, request: &Request<'_>) {
        if self.is_follower && is_read(request) {
            let catches_up = self.session.executor.wait_read_index().await;
            self.has_read_index = catches_up == Ok(true);
            self.proxy_state.is_late = catches_up.is_err();
            if self.has_read_index {
                // Catching up may have changed the client's permissions.
                return self.refresh_auth();
            }
            self.refresh_cluster_state();
        }
        if !self.is_follower {
            self.read_from_now_on(Reads::Linearizable).await;
        }
        // Leadership may have moved during the wait.
        if self.is_follower && !self.can_serve_locally(request) {
            self.proxy_state.push(request);
        }
    }

    /// Changes the read consistency level, after confirming earlier responses under the old level.
    pub(super) async fn read_from_now_on(&mut self, reads: Reads) {
        self.wait_visible().await;
        self.reads = reads;
        self.refresh_cluster_state();
    }

    /// Returns whether this member can serve a request without contacting another member.
    pub(super) fn can_serve_locally(&self, request: &Request<'_>) -> bool {
        let Ok(record) = commands::find(request) else { return true };
        match record.group {
            _ if self.needs_auth(record) => true,
            // Forward unknown credentials, because the leader may have a token that is not replicated here yet.
            Group::Connection if !record.flags.has(Flags::ADMIN) => match record.plan(request) {
                Ok(Plan::Action(Action::Auth(said) | Action::Hello(Hello { credentials: Some(said), .. }))) => {
                    self.knows(said)
                }
                // Tracking runs on the leader, and REDIRECT refers to a connection by its ID on the leader.
                Ok(Plan::Action(Action::Tracking(Tracking::On(_)))) => !self.is_follower,
                Ok(Plan::Action(Action::ClientId)) => !self.is_follower || self.reads.is_local(),
                _ => true,
            },
            _ => (self.reads.is_local() || !self.is_follower || self.has_read_index) && is_read(request),
        }
    }

    fn knows(&self, Credentials { user, password }: Credentials<'_>) -> bool {
        let (session, now) = (self.session, self.now());
        let claim = ClientCredentials { name: user.map(<[u8]>::to_vec), secret: password.to_vec() };
        session
            .shared
            .authenticator
            .read(&session.authenticator, |gate, _| !gate.requires_auth() || gate.find(&claim, now).is_some())
    }

    /// Connects to the leader and replays this connection's state. Returns `None` if this member is the leader. If no
    /// leader is found in time, sends an error to the client and fails.
    pub(super) async fn connect(&mut self, caller: &ConnectionInfo) -> io::Result<Option<(Peer, Outgoing)>> {
        let Some(member) = self.session.shared.member() else { return Ok(None) };
        if self.listener.is_some() {
            return Err(io::Error::other("cannot move subscriptions or tracked keys to another member"));
        }
        let connected = match self.proxy_state.is_late {
            true => Err(NoLeader),
            false => member.connect(false, &Purpose::Resp(caller.client())).await,
        };
        let Ok(connected) = connected else {
            refuse(socket_of(&mut self.socket)).await?;
            return Err(io::Error::other("the cluster has no leader"));
        };
        let Some((leader, mut upstream)) = connected else { return Ok(None) };
        let mut before = self.state();
        if !before.is_empty() {
            push(&mut before, [b"ECHO", MARK].into_iter());
            upstream.write_all(&before).await?;
            upstream.flush().await?;
            let passed = tokio::time::timeout(REPLAY_TIMEOUT, skip_replay_responses(&mut upstream)).await;
            if let Some(refusal) = passed.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))? {
                socket_of(&mut self.socket).write_all(&refusal).await?;
                socket_of(&mut self.socket).shutdown().await?;
                return Err(io::Error::other("the leader rejected the client's token or database"));
            }
        }
        Ok(Some((leader, upstream)))
    }

    /// Returns the requests that recreate this connection's state on the leader.
    fn state(&self) -> Vec<u8> {
        let mut state = Vec::new();
        if let Some((user, password)) = &self.proxy_state.credentials {
            let user = user.as_deref().into_iter();
            push(
                &mut state,
                [&b"AUTH"[..]].into_iter().chain(user).chain([&password[..]]).collect::<Vec<_>>().into_iter(),
            );
        }
        let about = self.client.info();
        if about.protocol != Protocol::default() {
            push(&mut state, [b"HELLO", about.protocol.number().to_string().as_bytes()].into_iter());
        }
        for (what, value) in [("LIB-NAME", &about.lib_name), ("LIB-VER", &about.lib_version)] {
            if !value.is_empty() {
                push(&mut state, ["CLIENT", "SETINFO", what, value].into_iter().map(str::as_bytes));
            }
        }
        if self.database != Database::ZERO {
            push(&mut state, [b"SELECT", self.database.to_string().as_bytes()].into_iter());
        }
        if !about.name.is_empty() {
            push(&mut state, ["CLIENT", "SETNAME", &about.name].into_iter().map(str::as_bytes));
        }
        if self.replies.mode != ReplyMode::On {
            // Check that the leader supports CLIENT REPLY. An older leader rejects this command, and without the check
            // it would send replies that the client has turned off.
            push(&mut state, ["CLIENT", "REPLY", "ON"].into_iter().map(str::as_bytes));
        }
        state
    }

    /// Proxies the connection to the leader until the leader changes, this server stops, or either side closes. `read`
    /// is input that was received but not yet parsed.
    pub(super) async fn proxy(
        &mut self,
        (leader, mut upstream): (Peer, Outgoing),
        read: &[u8],
        told_to_stop: Pin<&mut impl Future>,
    ) -> io::Result<()> {
        let Some(member) = self.session.shared.member() else { return Ok(()) };
        // The leader authenticates the client from now on.
        self.timer.set_authenticated();
        self.timer.request_begins();
        let requests = [self.replies.restoring_request(), &self.proxy_state.take(), read].concat();
        let (reader, writer) = tokio::io::split(socket_of(&mut self.socket));
        let mut client = tokio::io::join(requests.chain(reader), writer);
        let copied = pin!(copy_bidirectional(&mut client, &mut upstream));
        tokio::select! {
            copied = copied => copied.map(drop),
            () = member.wait_leader_change_with_grace(&leader) => Ok(()),
            _ = told_to_stop => Ok(()),
        }
    }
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
pub(super) async fn refuse(client: &mut Stream) -> io::Result<()> {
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
