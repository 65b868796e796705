//! Connections to a member of a cluster that does not lead: it answers what is about the connection, and reads of named keys. At
//! the first request that is for the leader the whole connection goes there, byte by byte, and so do the answers. When another
//! member leads then, the connection ends: the client comes back, and begins anew.

use std::io;
use std::pin::{Pin, pin};
use std::time::Duration;

use kvd_cluster::{Outgoing, Peer, Purpose};
use kvd_types::Database;
use kvd_wire::resp::commands::{self, Action, Credentials, Flags, Group, Hello, Plan, ReplyMode, Tracking};
use kvd_wire::resp::encode::Protocol;
use kvd_wire::resp::parse::Request;
use kvd_wire::rest::authorization::Claim;
use kvd_wire::rest::reads::Reads;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};

use super::connection::{Connection, socket_of};
use crate::server::caller::Caller;
use crate::server::member::NoLeader;
use crate::server::stream::Stream;

/// What a client is told when no member leads.
pub(super) const NO_LEADER: &str =
    "CLUSTERDOWN no member of the cluster leads at the moment; nothing was done, try again";

/// How long the leader may take to hear of a connection.
const PATIENCE: Duration = Duration::from_secs(2);

/// What stands behind the answers that are not for the client.
const MARK: &[u8] = b"the client's own requests follow";

/// What the leader is to have of a connection.
#[derive(Default)]
pub(super) struct Left {
    /// The first request that is for it.
    requests: Vec<u8>,
    /// How the client has said who it is, if it has.
    said: Option<(Option<Vec<u8>>, Vec<u8>)>,
    /// The client has waited long enough for a member that leads.
    is_late: bool,
}

impl Left {
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub(super) fn push(&mut self, request: &Request<'_>) {
        push(&mut self.requests, request.from(0));
    }

    pub(super) fn take(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.requests)
    }

    /// The client is nobody again.
    pub(super) fn forget(&mut self) {
        self.said = None;
    }

    /// The client is known by this.
    pub(super) fn note(&mut self, Credentials { user, password }: Credentials<'_>) {
        self.said = Some((user.map(<[u8]>::to_vec), password.to_vec()));
    }
}

/// Whether it reads keys that it names.
fn is_read(request: &Request<'_>) -> bool {
    commands::find(request).is_ok_and(|record| record.flags.has(Flags::READ) && record.keys.first != 0)
}

/// Writes a request down as clients do.
fn push<'a>(to: &mut Vec<u8>, arguments: impl ExactSizeIterator<Item = &'a [u8]>) {
    to.extend(format!("*{}\r\n", arguments.len()).into_bytes());
    for argument in arguments {
        to.extend(format!("${}\r\n", argument.len()).into_bytes());
        to.extend_from_slice(argument);
        to.extend_from_slice(b"\r\n");
    }
}

impl Connection<'_> {
    /// A request that this member can't answer as the connection is. A read waits until the member has the newest. Any other goes
    /// to the leader, and all that follows does. If that is this member, reads are the newest from here on.
    pub(super) async fn turn_to_leader(&mut self, request: &Request<'_>) {
        if self.follows && is_read(request) {
            let catches_up = self.session.executor.catches_up().await;
            self.has_newest = catches_up == Ok(true);
            self.left.is_late = catches_up.is_err();
            if self.has_newest {
                // The client's rights may be others by now.
                return self.look_again();
            }
            self.look_at_cluster();
        }
        if !self.follows {
            self.read_from_now_on(Reads::Linearizable).await;
        }
        // Meanwhile another one may have begun to lead.
        if self.follows && !self.is_for_here(request) {
            self.left.push(request);
        }
    }

    /// What was answered before is judged by what was true then.
    pub(super) async fn read_from_now_on(&mut self, reads: Reads) {
        self.reach().await;
        self.reads = reads;
        self.look_at_cluster();
    }

    /// Whether this member can answer a request without anyone else.
    pub(super) fn is_for_here(&self, request: &Request<'_>) -> bool {
        let Ok(record) = commands::find(request) else { return true };
        match record.group {
            _ if self.is_refused(record) => true,
            // Others may know a token that this member has not heard of yet.
            Group::Connection if !record.flags.has(Flags::ADMIN) => match record.plan(request) {
                Ok(Plan::Action(Action::Auth(said) | Action::Hello(Hello { credentials: Some(said), .. }))) => {
                    self.knows(said)
                }
                // The leader tracks, and a REDIRECT names a connection by the ID that it has there.
                Ok(Plan::Action(Action::Tracking(Tracking::On(_)))) => !self.follows,
                Ok(Plan::Action(Action::ClientId)) => !self.follows || self.reads.is_local(),
                _ => true,
            },
            _ => (self.reads.is_local() || !self.follows || self.has_newest) && is_read(request),
        }
    }

    fn knows(&self, Credentials { user, password }: Credentials<'_>) -> bool {
        let (session, now) = (self.session, self.now());
        let claim = Claim { name: user.map(<[u8]>::to_vec), secret: password.to_vec() };
        session.shared.gate.read(&session.gate, |gate, _| !gate.asks() || gate.find(&claim, now).is_some())
    }

    /// Connects to the member that leads, and tells it what this connection has come to. None if that is this one.
    ///
    /// # Errors
    /// No member leads for a while, which the client is told; or that connection has failed.
    pub(super) async fn connect(&mut self, caller: &Caller) -> io::Result<Option<(Peer, Outgoing)>> {
        let Some(member) = self.session.shared.member() else { return Ok(None) };
        if self.listener.is_some() {
            return Err(io::Error::other("subscriptions and tracked keys can't move to another member"));
        }
        let connected = match self.left.is_late {
            true => Err(NoLeader),
            false => member.connect(false, &Purpose::Resp(caller.client())).await,
        };
        let Ok(connected) = connected else {
            refuse(socket_of(&mut self.socket)).await?;
            return Err(io::Error::other("no member leads"));
        };
        let Some((leader, mut upstream)) = connected else { return Ok(None) };
        let mut before = self.state();
        if !before.is_empty() {
            push(&mut before, [b"ECHO", MARK].into_iter());
            upstream.write_all(&before).await?;
            upstream.flush().await?;
            let passed = tokio::time::timeout(PATIENCE, pass(&mut upstream)).await;
            if let Some(refusal) = passed.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))? {
                socket_of(&mut self.socket).write_all(&refusal).await?;
                socket_of(&mut self.socket).shutdown().await?;
                return Err(io::Error::other("the member that leads refuses the client's token or database"));
            }
        }
        Ok(Some((leader, upstream)))
    }

    /// Requests that bring another connection to where this one is.
    fn state(&self) -> Vec<u8> {
        let mut state = Vec::new();
        if let Some((user, password)) = &self.left.said {
            let user = user.as_deref().into_iter();
            push(
                &mut state,
                [&b"AUTH"[..]].into_iter().chain(user).chain([&password[..]]).collect::<Vec<_>>().into_iter(),
            );
        }
        let about = self.client.about();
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
            // An older leader rejects this. It would otherwise send replies that the client does not expect.
            push(&mut state, ["CLIENT", "REPLY", "ON"].into_iter().map(str::as_bytes));
        }
        state
    }

    /// Has that member serve the client from here on, until another one leads or this server stops. `read` was read of what
    /// follows.
    ///
    /// # Errors
    /// One of the two connections has failed.
    pub(super) async fn hand_on(
        &mut self,
        (leader, mut upstream): (Peer, Outgoing),
        read: &[u8],
        told_to_stop: Pin<&mut impl Future>,
    ) -> io::Result<()> {
        let Some(member) = self.session.shared.member() else { return Ok(()) };
        // The client says its token to that member.
        self.timer.is_known();
        self.timer.request_begins();
        let requests = [self.replies.restoring_request(), &self.left.take(), read].concat();
        let (reader, writer) = tokio::io::split(socket_of(&mut self.socket));
        let mut client = tokio::io::join(requests.chain(reader), writer);
        let copied = pin!(copy_bidirectional(&mut client, &mut upstream));
        tokio::select! {
            copied = copied => copied.map(drop),
            () = member.is_long_over(&leader) => Ok(()),
            _ = told_to_stop => Ok(()),
        }
    }
}

/// Reads answers that are not for the client, up to the mark; or up to the first refusal, which it returns.
async fn pass(upstream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Vec<u8>>> {
    let mut read = Vec::new();
    // Nothing follows it before more is asked.
    while !read.ends_with(&[MARK, b"\r\n"].concat()) {
        if upstream.read_buf(&mut read).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        // An older leader refuses SELECT. If that were passed over, the client would write to database 0.
        let mut lines = read.split_inclusive(|byte| *byte == b'\n');
        if let Some(refusal) = lines.find(|line| line.starts_with(b"-") && line.ends_with(b"\n")) {
            return Ok(Some(refusal.to_vec()));
        }
    }
    Ok(None)
}

/// Tells a client that nobody can serve it.
///
/// # Errors
/// It is gone.
pub(super) async fn refuse(client: &mut Stream) -> io::Result<()> {
    client.write_all(format!("-{NO_LEADER}\r\n").as_bytes()).await?;
    client.shutdown().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_refusal_behind_other_answers_is_not_passed_over() {
        let refusal = b"-ERR DB index is out of range\r\n".as_slice();
        for (answer, expected) in [(refusal, Some(refusal)), (b"+OK\r\n", None)] {
            let answers = [b"+OK\r\n", answer, b"$32\r\n", MARK, b"\r\n"].concat();
            assert_eq!(pass(&mut &answers[..]).await.unwrap().as_deref(), expected);
        }
    }
}
