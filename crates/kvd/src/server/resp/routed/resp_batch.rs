//! The RPC that carries one client's requests to one Raft group. A batch includes all the connection state that it
//! needs, so any leader can execute it, using a connection without a socket.

use std::sync::Arc;
use std::task::Waker;

use ::bytes::{Buf as _, Bytes};
use kvd_atomic::LockSet;
use kvd_atomic::cbor::{WireKey, bytes};
use kvd_resp::commands::{self, CommandSpec, Flags, Naming};
use kvd_resp::encode::Protocol;
use kvd_resp::error::refusal;
use kvd_resp::parse::{Request, Requests};
use kvd_types::{Check, Condition, Database, Error, Revision};
use kvd_wire::rest::reads::Reads;
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};

use super::scripts;
use crate::server::execute::BarrierError;
use crate::server::outbound;
use crate::server::partitions::{Kind, Rpc, RpcTarget, Sessions, WirePrincipal};
use crate::server::resp::clients::{Client, Registered};
use crate::server::resp::connection::Connection;
use crate::server::resp::login::Login;
use crate::server::resp::pushes::Notification;
use crate::server::timeouts::ConnectionTimer;

/// A batch of RESP requests that run in order.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct RespBatch {
    #[n(0)]
    who: WirePrincipal,
    #[cbor(n(1), with = "database")]
    database: Database,
    #[n(2)]
    is_resp3: bool,
    #[n(3)]
    freshness: Freshness,
    /// Whether any of the requests may write.
    #[n(4)]
    may_write: bool,
    #[cbor(n(5), with = "requests")]
    pub(super) requests: Requests,
    /// The watched keys. If set, the requests form a transaction with a single response.
    #[n(6)]
    pub(super) watched: Option<Vec<Version>>,
    /// The script sources for EVALSHA. If `None`, execution stops before the first script that the replica has not
    /// cached.
    #[n(7)]
    pub(super) scripts: Option<Vec<ByteVec>>,
    /// The keys to latch. `None` means the whole partition.
    #[n(8)]
    footprint: Option<LockSet>,
}

/// The wire form of [`Reads`], without the revision.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
#[cbor(index_only)]
enum Freshness {
    #[n(0)]
    Linearizable,
    #[n(1)]
    Lease,
    #[n(2)]
    Local,
}

/// A watched key and its revision.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(super) struct Version {
    #[n(0)]
    key: WireKey,
    /// `None` if the key did not exist.
    #[n(1)]
    revision: Option<u64>,
}

/// A pub/sub message to publish after a commit.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server::resp) struct Message {
    #[cbor(n(0), with = "bytes")]
    pub(in crate::server::resp) channel: Bytes,
    #[cbor(n(1), with = "bytes")]
    pub(in crate::server::resp) text: Bytes,
    /// `Some(true)` for SPUBLISH. It is absent for PUBLISH, as in the messages of older versions.
    #[n(2)]
    is_shard: Option<bool>,
}

impl Message {
    pub(in crate::server::resp) fn new(naming: Naming, channel: &[u8], text: Bytes) -> Message {
        Message { channel: Bytes::copy_from_slice(channel), text, is_shard: (naming == Naming::Shard).then_some(true) }
    }

    pub(in crate::server::resp) fn naming(&self) -> Naming {
        if self.is_shard == Some(true) { Naming::Shard } else { Naming::Channel }
    }
}

/// The result of executing a batch.
#[derive(Default, Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct BatchResponse {
    /// The number of requests that ran, counted from the start of the batch.
    #[n(0)]
    pub(super) count: usize,
    #[cbor(n(1), with = "bytes")]
    pub(super) answers: Bytes,
    /// The key revisions recorded by WATCH.
    #[n(2)]
    pub(super) watched: Vec<Version>,
    #[n(3)]
    pub(super) messages: Vec<Message>,
}

impl Version {
    pub(super) fn of(Check { key, condition }: Check<'static>) -> Version {
        Version {
            key: WireKey(key),
            revision: if let Condition::Revision(revision) = condition { Some(revision.0) } else { None },
        }
    }

    pub(super) fn check(&self) -> Check<'static> {
        let condition = self.revision.map_or(Condition::Absent, |revision| Condition::Revision(Revision(revision)));
        Check { key: self.key.0.clone(), condition }
    }
}

impl Connection<'_> {
    /// Creates an empty batch with this connection's state.
    pub(super) fn unit(&self) -> RespBatch {
        RespBatch {
            who: WirePrincipal::of(&self.login.principal),
            database: self.database,
            is_resp3: self.output.protocol() == Protocol::Resp3,
            freshness: match self.reads {
                Reads::Linearizable => Freshness::Linearizable,
                Reads::Lease => Freshness::Lease,
                Reads::Local(_) => Freshness::Local,
            },
            may_write: false,
            requests: Requests::default(),
            watched: None,
            scripts: None,
            footprint: Some(LockSet::NONE),
        }
    }
}

/// Returns whether a command only reads keys that it names. Only such reads may return stale data.
pub(super) fn is_plain_read(record: &CommandSpec) -> bool {
    record.flags.has(Flags::READ) && record.keys.first != 0
}

impl RespBatch {
    pub(super) fn push(&mut self, record: &CommandSpec, request: &Request<'_>) {
        if !is_plain_read(record) {
            self.freshness = Freshness::Linearizable;
            self.may_write |= !record.flags.has(Flags::READ) && !matches!(record.name, "watch" | "wait");
        }
        // A script may use keys that it has not declared.
        self.footprint.take_if(|_| record.flags.has(Flags::MOVABLE_KEYS));
        self.footprint.iter_mut().for_each(|footprint| record.keys.of(request).for_each(|key| footprint.add(key)));
        self.requests.share(request);
    }

    /// Turns the batch into a transaction with these preconditions.
    pub(super) fn set_watched(&mut self, checks: Vec<Check<'static>>) {
        self.footprint
            .iter_mut()
            .for_each(|footprint| checks.iter().for_each(|check| footprint.add(check.key.as_bytes())));
        (self.watched, self.freshness) = (Some(checks.into_iter().map(Version::of).collect()), Freshness::Linearizable);
    }

    /// Returns a result in which the first `count` requests fail with this error.
    pub(super) fn refused(&self, count: usize, text: &str) -> BatchResponse {
        let answers = format!("-{text}\r\n").repeat(if self.watched.is_some() { 1 } else { count });
        BatchResponse { count, answers: answers.into(), ..BatchResponse::default() }
    }

    /// Executes the batch on `connection`, and returns how many requests ran.
    async fn run_on(&self, connection: &mut Connection<'_>) -> usize {
        if self.requests.iter().any(|request| connection.needs_clock(&request)) {
            connection.session.executor.wait_for_clock().await;
        }
        let known = &connection.session.shared.scripts;
        let may_run = |request: Request<'_>| {
            self.scripts.is_some() || scripts::digest(&request).is_none_or(|digest| known.has(digest))
        };
        // Only writes need an estimate. Reads reserve their exact response size afterwards.
        let mut sizes = self.may_write.then(|| connection.sizes(usize::MAX));
        let mut estimate = |request: Request<'_>| sizes.as_mut().map_or(0, |sizes| sizes.of(&request));
        let Some(watched) = &self.watched else {
            let is_admitted = |request: Request<'_>| may_run(request) && outbound::admit(estimate(request));
            let count = connection.run_some(&self.requests, is_admitted).await;
            if count > 0 {
                // The requests that ran must not be retried, so clear the response budget's rejection and report
                // success. The next RPC resumes at the rejected request.
                outbound::take_refusal();
            }
            return count;
        };
        if !self.requests.iter().all(may_run) || !outbound::admit(self.requests.iter().map(estimate).sum()) {
            return 0;
        }
        match self.requests.iter().map(|request| commands::find(&request)).collect::<Result<Vec<_>, _>>() {
            Ok(records) => {
                let checks = watched.iter().map(Version::check).collect();
                Box::pin(connection.run_queued(&records, &self.requests, checks, None)).await;
            }
            // The sender runs a newer version, with a command that this version does not know.
            Err(refusal) => connection.abort_exec(&refusal),
        }
        self.requests.len()
    }
}

impl Rpc for RespBatch {
    const KIND: Kind = Kind::RespUnit;
    type Response = BatchResponse;

    fn needs(&self) -> RpcTarget {
        match self.freshness {
            Freshness::Local => RpcTarget::Any,
            // The read-only requests without keys are KEYS, SCAN, DBSIZE, RANDOMKEY and WAIT.
            _ if !self.may_write && self.footprint == Some(LockSet::NONE) => RpcTarget::LeaderAfterLocks,
            _ => RpcTarget::Leader,
        }
    }

    fn footprint(&self) -> LockSet {
        self.footprint.clone().unwrap_or(LockSet::Whole)
    }

    fn is_repeatable(&self) -> bool {
        !self.may_write
    }

    fn is_read(&self) -> bool {
        !self.may_write
    }

    fn asks_for_admission(&self) -> bool {
        self.may_write
    }

    async fn run(&self, sessions: &Sessions) -> Option<BatchResponse> {
        let (session, since) = (&*sessions.resp, sessions.executor.leadership());
        if self.needs() != RpcTarget::Any && (since.is_none() || !session.executor.is_leader_or_standalone()) {
            return None;
        }
        if let Err(text) = scripts::adopt(&session.shared.scripts, self.scripts.as_deref().unwrap_or_default()) {
            return Some(self.refused(self.requests.len(), &text));
        }
        let (timer, client) = session.placeholder_client.get_or_init(|| {
            let timer = ConnectionTimer::unwatched();
            let client = Arc::new(Client::new(None, None, &timer, Waker::noop().clone()));
            (timer, client)
        });
        let login = Login::of(self.who.principal(sessions), timer.now());
        let mut connection = Connection::new(session, login, timer, Registered::unlisted(client));
        (connection.has_store, connection.database) = (true, self.database);
        connection.set_protocol(if self.is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 });
        let buffers = connection.acquire_buffers();
        let count = self.run_on(&mut connection).await;
        let len = connection.output.len();
        if outbound::is_refused() || self.is_read() && !outbound::claim(len) {
            return None;
        }
        let answers = connection.output.copy_to_bytes(len);
        connection.release_buffers(buffers);
        let reads = match self.freshness {
            Freshness::Linearizable => Reads::Linearizable,
            Freshness::Lease => Reads::Lease,
            Freshness::Local => Reads::Local(Revision(0)),
        };
        match session.executor.try_wait_visible(connection.pending_position, reads, since).await {
            Ok(()) => {}
            Err(BarrierError::OutcomeUnknown) if self.may_write && !answers.is_empty() => {
                return Some(self.refused(count, &refusal(&Error::OutcomeUnknown)));
            }
            Err(_) => return None,
        }
        if session.shared.partition.is_none() {
            // Deliver the published messages here, because this server leads the node group and so serves all
            // subscribers.
            Box::pin(connection.release(true)).await;
        }
        let messages = connection.outbox.drain(..).filter_map(|(news, _)| match news {
            Notification::Message(message) => Some(message),
            Notification::Changed(..) | Notification::Cleared(..) => None,
        });
        let messages = messages.collect();
        Some(BatchResponse {
            count,
            answers,
            watched: connection.watched.take().into_iter().map(Version::of).collect(),
            messages,
        })
    }
}

/// Encodes a database in CBOR as its number.
mod database {
    use kvd_types::Database;
    use minicbor::encode::{Error, Write};
    use minicbor::{Decoder, Encoder};

    pub(super) fn encode<C, W: Write>(one: &Database, to: &mut Encoder<W>, _: &mut C) -> Result<(), Error<W::Error>> {
        to.u8(one.number()).map(drop)
    }

    pub(super) fn decode<C>(from: &mut Decoder<'_>, _: &mut C) -> Result<Database, minicbor::decode::Error> {
        Database::new(from.u8()?).ok_or_else(|| minicbor::decode::Error::message("database number is out of range"))
    }
}

/// Encodes each request in CBOR as an array of its arguments.
mod requests {
    use kvd_resp::parse::Requests;
    use minicbor::encode::{Error, Write};
    use minicbor::{Decoder, Encoder};

    pub(super) fn encode<C, W: Write>(all: &Requests, to: &mut Encoder<W>, _: &mut C) -> Result<(), Error<W::Error>> {
        to.array(all.len() as u64)?;
        all.iter().try_for_each(|request| {
            to.array(request.len() as u64)?;
            request.from(0).try_for_each(|argument| to.bytes(argument).map(drop))
        })
    }

    pub(super) fn decode<C>(from: &mut Decoder<'_>, _: &mut C) -> Result<Requests, minicbor::decode::Error> {
        let (mut arguments, mut ends, mut requests) = (Vec::new(), Vec::new(), Requests::default());
        let malformed = || minicbor::decode::Error::message("expected an array of arguments for each request");
        for _ in 0..from.array()?.ok_or_else(malformed)? {
            for _ in 0..from.array()?.filter(|len| *len > 0).ok_or_else(malformed)? {
                arguments.push(from.bytes()?);
            }
            ends.push(arguments.len());
        }
        requests.copy(&arguments, &ends);
        Ok(requests)
    }
}
