//! The RPCs that carry Redis commands to another node. A batch includes all the connection state that its requests need, so
//! any leader can execute it.

use std::iter;
use std::ops::Range;
use std::time::Duration;

use ::bytes::Bytes;
use kvd_redis::Naming;
use kvd_resp::parse::{Request, Requests};
use kvd_rest::reads::Reads;
use kvd_two_phase::LockSet;
use kvd_two_phase::cbor::{WireKey, bytes};
use kvd_types::{Check, Condition, Database, Revision, Wait};
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};

use crate::access::Access;
use crate::auth::authorize::Principal;
use crate::error::StoreError;
use crate::partitioned::rpc::{Kind, Repetition, Rpc, RpcTarget, WirePrincipal};

/// A batch of RESP requests that run in order. Each of its [entries](BatchEntry) gets one response.
#[derive(Debug, Encode, Decode)]
pub struct RespBatch {
    #[n(0)]
    pub principal: WirePrincipal,
    #[cbor(n(1), with = "database")]
    pub database: Database,
    #[n(2)]
    pub is_resp3: bool,
    #[n(3)]
    freshness: Freshness,
    /// Whether any of the requests may write.
    #[n(4)]
    pub may_write: bool,
    #[cbor(n(5), with = "requests")]
    pub requests: Requests,
    /// The watched keys. If set, the requests form a transaction with a single response.
    #[n(6)]
    pub watched: Option<Vec<WatchedKey>>,
    /// The script sources for EVALSHA. If `None`, execution stops before the first script that the replica has not
    /// cached.
    #[n(7)]
    pub scripts: Option<Vec<ByteVec>>,
    /// The keys to latch. `None` means the whole partition.
    #[n(8)]
    locks: Option<LockSet>,
    /// The ID of the client's ticket. If set, the only request is a blocking command.
    #[n(9)]
    pub ticket: Option<u64>,
    /// The transactions among the requests, in order.
    #[n(10)]
    transactions: Option<Vec<BatchTransaction>>,
}

/// Consecutive requests of a batch that run atomically.
#[derive(Debug, Encode, Decode)]
struct BatchTransaction {
    /// The indexes of the requests, of which there is at least one.
    #[n(0)]
    requests: Range<usize>,
    #[n(1)]
    watched: Vec<WatchedKey>,
}

/// A single request of a batch, or one of its transactions.
pub struct BatchEntry<'b> {
    /// The indexes of the requests.
    pub requests: Range<usize>,
    /// The watched keys of a transaction. `None` for a single request.
    pub watched: Option<&'b [WatchedKey]>,
}

/// The wire form of [`Reads`], without the revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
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
#[derive(Debug, Encode, Decode)]
pub struct WatchedKey {
    #[n(0)]
    key: WireKey,
    /// `None` if the key did not exist.
    #[n(1)]
    revision: Option<u64>,
    /// The fingerprint of a stream. A node that does not know this field compares only the revision.
    #[n(2)]
    fingerprint: Option<u64>,
}

/// A pub/sub message to publish after a commit.
#[derive(Debug, Encode, Decode)]
pub struct Published {
    #[cbor(n(0), with = "bytes")]
    pub channel: Bytes,
    #[cbor(n(1), with = "bytes")]
    pub text: Bytes,
    /// `Some(true)` for SPUBLISH. It is absent for PUBLISH.
    #[n(2)]
    is_shard: Option<bool>,
}

impl Published {
    pub fn new(naming: Naming, channel: &[u8], text: Bytes) -> Published {
        Published {
            channel: Bytes::copy_from_slice(channel),
            text,
            is_shard: (naming == Naming::Shard).then_some(true),
        }
    }

    pub fn naming(&self) -> Naming {
        if self.is_shard == Some(true) { Naming::Shard } else { Naming::Channel }
    }
}

/// The result of executing a batch.
#[derive(Debug, Default, Encode, Decode)]
pub struct BatchResponse {
    /// The number of entries that ran, counted from the start of the batch. If the whole batch is a transaction, each of its
    /// requests counts.
    #[n(0)]
    pub count: usize,
    #[cbor(n(1), with = "bytes")]
    pub answers: Bytes,
    /// The key revisions recorded by WATCH.
    #[n(2)]
    pub watched: Vec<WatchedKey>,
    #[n(3)]
    pub messages: Vec<Published>,
    /// Set if a blocking command has found nothing.
    #[n(4)]
    pub wait: Option<WireWait>,
}

/// The wire form of [`Wait`].
#[derive(Debug, Encode, Decode)]
pub struct WireWait {
    #[n(0)]
    timeout: Option<Duration>,
    #[n(2)]
    replaced_arguments: Vec<(usize, Vec<u8>)>,
}

impl From<Wait> for WireWait {
    fn from(Wait { timeout, replaced_arguments }: Wait) -> WireWait {
        WireWait { timeout, replaced_arguments }
    }
}

impl From<WireWait> for Wait {
    fn from(WireWait { timeout, replaced_arguments }: WireWait) -> Wait {
        Wait { timeout, replaced_arguments }
    }
}

impl WatchedKey {
    pub fn of(Check { key, condition }: Check<'static>) -> WatchedKey {
        let (revision, fingerprint) = match condition {
            Condition::Revision(revision) => (Some(revision.0), None),
            Condition::StreamUnchanged { revision, fingerprint } => (Some(revision.0), Some(fingerprint)),
            _ => (None, None),
        };
        WatchedKey { key: WireKey(key), revision, fingerprint }
    }

    pub fn check(&self) -> Check<'static> {
        let condition = match (self.revision.map(Revision), self.fingerprint) {
            (None, _) => Condition::Absent,
            (Some(revision), None) => Condition::Revision(revision),
            (Some(revision), Some(fingerprint)) => Condition::StreamUnchanged { revision, fingerprint },
        };
        Check { key: self.key.0.clone(), condition }
    }
}

impl RespBatch {
    /// Creates an empty batch with a connection's state.
    pub fn new(principal: &Principal, database: Database, is_resp3: bool, reads: Reads) -> RespBatch {
        let freshness = match reads {
            Reads::Linearizable => Freshness::Linearizable,
            Reads::Lease => Freshness::Lease,
            Reads::Local(_) => Freshness::Local,
        };

        RespBatch {
            principal: WirePrincipal::of(principal),
            database,
            is_resp3,
            freshness,
            may_write: false,
            requests: Requests::default(),
            watched: None,
            scripts: None,
            locks: Some(LockSet::NONE),
            ticket: None,
            transactions: None,
        }
    }

    /// Returns the consistency level of the batch's reads.
    pub fn reads(&self) -> Reads {
        match self.freshness {
            Freshness::Linearizable => Reads::Linearizable,
            Freshness::Lease => Reads::Lease,
            Freshness::Local => Reads::Local(Revision(0)),
        }
    }

    /// Appends a request.
    pub fn push(&mut self, request: &Request<'_>, access: &Access<'_>) {
        self.add_access(access);
        self.requests.share(request);
    }

    /// Appends a transaction, which must have a request. The caller passes the access of each to [`RespBatch::add_access`].
    pub fn push_transaction(&mut self, requests: &Requests, checks: Vec<Check<'static>>) {
        if self.transactions.is_none() {
            // Appending to the shared read buffer would copy all of it, once for each partition.
            for request in std::mem::take(&mut self.requests).iter() {
                self.requests.push(&request);
            }
        }

        let start = self.requests.len();
        for request in requests.iter() {
            self.requests.push(&request);
        }

        self.add_access(&Access::Checks(&checks));
        let watched = checks.into_iter().map(WatchedKey::of).collect();
        let transaction = BatchTransaction { requests: start..self.requests.len(), watched };
        self.transactions.get_or_insert_default().push(transaction);
    }

    /// Returns the entries in order. Each request is an entry if the whole batch is a transaction.
    pub fn entries(&self) -> impl Iterator<Item = BatchEntry<'_>> {
        let mut transactions = self.transactions.iter().flatten().peekable();
        let mut next = 0;
        iter::from_fn(move || {
            let entry = match transactions.next_if(|transaction| transaction.requests.start == next) {
                Some(BatchTransaction { requests, watched }) => {
                    BatchEntry { requests: requests.clone(), watched: Some(watched) }
                }
                None if next < self.requests.len() => BatchEntry { requests: next..next + 1, watched: None },
                None => return None,
            };
            next = entry.requests.end;
            Some(entry)
        })
    }

    /// Removes the first `count` entries.
    pub fn remove_first(&mut self, count: usize) {
        let end = self.entries().take(count).last().map_or(0, |entry| entry.requests.end);
        self.requests.remove_first(end);

        let Some(transactions) = &mut self.transactions else { return };
        transactions.retain(|transaction| transaction.requests.start >= end);
        for BatchTransaction { requests, .. } in transactions {
            *requests = requests.start - end..requests.end - end;
        }
    }

    /// Adds the latches and the consistency level that a request needs.
    pub fn add_access(&mut self, access: &Access<'_>) {
        // Only reads of named keys may return stale data.
        if !access.is_key_read() {
            self.freshness = Freshness::Linearizable;
        }
        self.may_write |= access.writes();
        if let Some(locks) = &mut self.locks {
            access.add_locks(locks);
        }
    }

    /// Marks the batch as an attempt of a blocking command, which must run on the leader.
    pub fn set_ticket(&mut self, id: u64) {
        self.ticket = Some(id);
        self.freshness = Freshness::Linearizable;
    }

    /// Turns the batch into a transaction with these preconditions.
    pub fn set_watched(&mut self, checks: Vec<Check<'static>>) {
        self.add_access(&Access::Checks(&checks));
        self.watched = Some(checks.into_iter().map(WatchedKey::of).collect());
    }

    /// Returns a result in which the first `count` entries fail with this error.
    pub fn refused(&self, count: usize, text: &str) -> BatchResponse {
        let answers = format!("-{text}\r\n").repeat(if self.watched.is_some() { 1 } else { count });
        BatchResponse { count, answers: answers.into(), ..BatchResponse::default() }
    }

    /// Returns a response in which all entries fail with this error.
    pub fn all_refused(&self, text: &str) -> BatchResponse {
        self.refused(self.entries().count(), text)
    }

    /// Returns a response in which only the first entry fails, or else the whole transaction.
    pub fn first_refused(&self, text: &str) -> BatchResponse {
        self.refused(if self.watched.is_some() { self.requests.len() } else { 1 }, text)
    }
}

impl Rpc for RespBatch {
    const KIND: Kind = Kind::RespUnit;
    type Response = BatchResponse;

    fn needs(&self) -> RpcTarget {
        match self.freshness {
            Freshness::Local => RpcTarget::Any,
            // The read-only requests without keys are KEYS, SCAN, DBSIZE, RANDOMKEY and WAIT.
            _ if !self.may_write && self.locks == Some(LockSet::NONE) => RpcTarget::LeaderAfterLocks,
            _ => RpcTarget::Leader,
        }
    }

    fn locks(&self) -> LockSet {
        self.locks.clone().unwrap_or(LockSet::Whole)
    }

    fn repetition(&self) -> Repetition {
        if self.may_write { Repetition::IfNoMemory } else { Repetition::Read }
    }

    fn failure(&self, error: &StoreError) -> Option<BatchResponse> {
        Some(self.first_refused(&error.to_resp("")))
    }
}

/// A script command that is broadcast to all nodes. The client's node has already authorized it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum ScriptCommand {
    #[n(0)]
    Flush,
    #[n(1)]
    Kill,
}

impl Rpc for ScriptCommand {
    const KIND: Kind = Kind::RespScripts;
    /// Whether the command had any effect.
    type Response = bool;

    fn needs(&self) -> RpcTarget {
        RpcTarget::Any
    }
}

/// Encodes a database in CBOR as its number.
mod database {
    use kvd_types::Database;
    use minicbor::encode::{Error, Write};
    use minicbor::{Decoder, Encoder};

    pub(crate) fn encode<C, W: Write>(
        database: &Database,
        to: &mut Encoder<W>,
        _: &mut C,
    ) -> Result<(), Error<W::Error>> {
        to.u8(database.number()).map(drop)
    }

    pub(crate) fn decode<C>(from: &mut Decoder<'_>, _: &mut C) -> Result<Database, minicbor::decode::Error> {
        Database::new(from.u8()?).ok_or_else(|| minicbor::decode::Error::message("database number is out of range"))
    }
}

/// Encodes each request in CBOR as an array of its arguments.
mod requests {
    use kvd_resp::parse::Requests;
    use minicbor::encode::{Error, Write};
    use minicbor::{Decoder, Encoder};

    pub(crate) fn encode<C, W: Write>(all: &Requests, to: &mut Encoder<W>, _: &mut C) -> Result<(), Error<W::Error>> {
        to.array(all.len() as u64)?;
        all.iter().try_for_each(|request| {
            to.array(request.len() as u64)?;
            request.from(0).try_for_each(|argument| to.bytes(argument).map(drop))
        })
    }

    pub(crate) fn decode<C>(from: &mut Decoder<'_>, _: &mut C) -> Result<Requests, minicbor::decode::Error> {
        let mut arguments = Vec::new();
        let mut ends = Vec::new();
        let mut requests = Requests::default();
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
