//! Messages between the coordinator and partition leaders. Never reuse a CBOR field number.

use std::collections::BTreeMap;
use std::time::Duration;

use ::bytes::Bytes;
use kvd_failpoints::failpoint;
use kvd_types::{Command, Database, RECORD_OVERHEAD_BYTES};
use minicbor::{Decode, Encode};

use crate::age::Timestamp;
use crate::cbor::{WireKey, bytes};
use crate::lock_set::LockSet;

/// A map keyed by partition number.
pub type PerPartition<T> = BTreeMap<u16, T>;

/// The transport that delivers messages to partition leaders.
pub trait Network: Clone + 'static {
    /// Sends a message to a partition's leader. It may be delayed, lost or delivered to a deposed leader. Only a
    /// [repeatable](Message::is_repeatable) message may be delivered twice.
    async fn call(&self, partition: u16, message: Message) -> Result<Response, CallError>;
}

/// The reason why a message got no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallError {
    /// No leader accepted the message.
    NotDone,
    /// The response was lost, so the message may have been processed.
    Unknown,
}

/// The unique ID of one attempt of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct AttemptId {
    #[n(0)]
    pub(crate) primary: u16,
    #[n(1)]
    pub(crate) leadership: u64,
    #[n(2)]
    pub(crate) number: u64,
}

/// The keys and memory that a request needs in one partition.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct KeyRequest {
    /// For each key, whether the bytes of its value are needed.
    #[n(0)]
    pub keys: BTreeMap<WireKey, bool>,
    /// Whether to lock the whole partition without reading any key.
    #[n(1)]
    pub is_whole: bool,
    /// The memory to make available for the write, in bytes.
    #[n(2)]
    pub reserve_bytes: u64,
    /// Without this flag, a node of 0.6 refuses to read a collection. Delete it in 0.8.
    #[n(3)]
    pub accepts_collections: Option<bool>,
    /// The size of the values for which the coordinator has reserved memory.
    #[n(4)]
    pub allowed_bytes: Option<usize>,
}

/// A value with its metadata.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Value {
    /// The value's bytes, or an empty buffer if the request did not ask for them.
    #[cbor(n(0), with = "bytes")]
    pub bytes: Bytes,
    /// `None` means the default content type.
    #[n(1)]
    pub content_type: Option<String>,
    /// The expiry time, on the clock of the key's partition.
    #[n(2)]
    pub expires_at_ms: Option<u64>,
    /// The number of the collection's type, or `None` for a string. Members never cross partitions, so a collection has no
    /// `bytes`. Writing it changes only the expiry of the stored collection.
    #[n(3)]
    pub kind: Option<u8>,
}

/// A value and the revision at which it was written.
#[derive(Clone, Debug, Encode, Decode)]
pub struct Version(#[n(0)] pub Value, #[n(1)] pub u64);

/// A partition's response to a [`KeyRequest`].
#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct ReadResult {
    /// One entry per requested key, in key order.
    #[n(0)]
    pub versions: Vec<Option<Version>>,
    /// All keys were read at this revision or later.
    #[n(1)]
    pub revision: u64,
    /// The partition's current time. `None` while its clock is stopped, in which case none of its keys has a TTL.
    #[n(2)]
    pub now_ms: Option<u64>,
    /// The number of bytes that may be written to the partition.
    #[n(3)]
    pub available_bytes: u64,
    /// The value of the leader's Lamport clock.
    #[n(4)]
    pub count: u64,
    /// The data for admitting a write that frees memory. `None` if there is no memory limit or the disk is full.
    #[n(5)]
    pub credit: Option<Credit>,
    /// The encoded access mode of a read-only partition. It is set only if the keys were read under their locks.
    #[n(6)]
    pub read_only: Option<String>,
    /// The size of the values, if it exceeds [`KeyRequest::allowed_bytes`]. `versions` is then empty.
    #[n(7)]
    pub withheld_bytes: Option<usize>,
}

/// A partition's memory accounting data, which lets the coordinator admit a write that frees more memory than it uses.
#[derive(Clone, Debug, Encode, Decode)]
pub struct Credit {
    /// The length of each stored value, in the order of the keys.
    #[n(0)]
    pub value_lens: Vec<Option<u64>>,
    /// Whether overwritten values stay in memory.
    #[n(1)]
    pub keeps_history: bool,
    /// The number of bytes by which a full partition may grow, provided that the write frees more memory than that in
    /// other partitions.
    #[n(2)]
    pub overdraft: u64,
}

/// The key revisions seen by the first phase of an optimistic read.
#[derive(Clone, Debug, Encode, Decode)]
pub struct ReadVersions {
    /// The revision of each key, or `None` if the key did not exist.
    #[n(0)]
    pub keys: BTreeMap<WireKey, Option<u64>>,
    /// The partition's revision, copied from [`ReadResult`].
    #[n(1)]
    pub revision: u64,
}

/// The changes that a write makes in one partition. This type is stored in the Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Change {
    /// Sets each key to its value, or deletes the key if the value is `None`.
    #[n(0)]
    Keys(#[n(0)] Vec<(WireKey, Option<Value>)>),
    /// Deletes all keys in these databases.
    #[n(1)]
    Clear(#[n(0)] Vec<u8>),
    /// Deletes all keys with this prefix, possibly in several commits.
    #[n(2)]
    DeletePrefix(#[n(0)] WireKey),
}

/// The result of applying a change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Applied {
    /// The revision of the commit.
    #[n(0)]
    pub revision: u64,
    /// The number of keys removed by `Clear` or `DeletePrefix`.
    #[n(1)]
    pub deleted: u64,
}

/// A partition's reason for rejecting a request, formatted for each client protocol.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Rejection {
    /// The REST problem details, encoded as CBOR.
    #[cbor(n(0), with = "bytes")]
    pub problem: Bytes,
    /// The error text for Redis clients.
    #[n(1)]
    pub text: String,
}

/// A request to a partition's leader.
#[derive(Clone, Debug, Encode, Decode)]
pub enum Message {
    /// Asks the primary to lock and read these keys, and to assign an attempt ID. The durations are the lease and the
    /// lock timeout.
    #[n(0)]
    Begin(#[n(0)] Timestamp, #[n(1)] KeyRequest, #[n(2)] Duration, #[n(3)] Duration),
    /// Asks a participant to prepare: lock these keys, log the lock, and read the keys.
    #[n(1)]
    Prepare(#[n(0)] AttemptId, #[n(1)] Timestamp, #[n(2)] KeyRequest),
    /// Renews the coordinator's lease on the primary.
    #[n(2)]
    Renew(#[n(0)] AttemptId),
    /// Asks the primary to commit its own change and log the participants' changes. If the flag is set, it responds
    /// only after releasing them.
    #[n(3)]
    Decide(#[n(0)] AttemptId, #[n(1)] Option<Change>, #[n(2)] PerPartition<Change>, #[n(3)] bool),
    /// Sent by the primary to make a participant commit this change and unlock.
    #[n(4)]
    Release(#[n(0)] AttemptId, #[n(1)] Change),
    /// Asks a partition to unlock without changing anything.
    #[n(5)]
    Drop(#[n(0)] AttemptId),
    /// Asks the primary whether this participant must keep its prepared lock.
    #[n(6)]
    QueryStatus(#[n(0)] AttemptId, #[n(1)] u16),
    /// Reads keys without locking, as the first phase of an optimistic read.
    #[n(7)]
    Read(#[n(0)] KeyRequest),
    /// Validates that the keys of an optimistic read have not changed.
    #[n(8)]
    Validate(#[n(0)] ReadVersions),
}

/// A response from a partition's leader.
#[derive(Clone, Debug, Encode, Decode)]
pub enum Response {
    /// The response to `Begin`.
    #[n(0)]
    Begun(#[n(0)] AttemptId, #[n(1)] ReadResult),
    /// The response to `Prepare` and `Read`.
    #[n(1)]
    Found(#[n(0)] ReadResult),
    /// The response to `Decide`, with the changes that are known to be applied.
    #[n(2)]
    Decided(#[n(0)] PerPartition<Applied>),
    /// The response to `Release`, or to `Validate` with the revision at which the read was validated.
    #[n(3)]
    Applied(#[n(0)] Applied),
    /// Acknowledges `Renew` and `Drop`. For `Release`, the lock was already released. For `QueryStatus`, the lock must be
    /// dropped.
    #[n(4)]
    Over,
    /// Nothing was done, but a retry may succeed. For `QueryStatus`, the lock must be kept.
    #[n(5)]
    RetryLater,
    /// The partition rejected the request and changed nothing.
    #[n(6)]
    Refused(#[n(0)] Rejection),
    /// The leader was deposed while its commit was in flight.
    #[n(7)]
    Unknown,
}

impl Message {
    /// Returns whether the message may be resent after a lost response. `Prepare` may not: a duplicate could lock again
    /// after the release, and the change could then be applied twice.
    pub fn is_repeatable(&self) -> bool {
        match self {
            Message::Prepare(..) => failpoint!(HoldRepeated),
            Message::Decide(..) => false,
            _ => true,
        }
    }
}

impl KeyRequest {
    /// Returns whether the bytes of any value are needed.
    pub fn has_values(&self) -> bool {
        self.keys.values().any(|needs_value| *needs_value)
    }

    pub(crate) fn lock_set(&self) -> LockSet {
        if self.is_whole { LockSet::Whole } else { LockSet::of(self.keys.keys().map(|key| &key.0)) }
    }
}

impl ReadResult {
    /// Returns the total size of the values in bytes, even if they were withheld.
    pub fn bytes(&self) -> usize {
        let lens = self.versions.iter().flatten().map(|Version(value, _)| value.bytes.len());
        self.withheld_bytes.unwrap_or_else(|| lens.sum())
    }
}

impl Change {
    /// Converts a clear command into a change. Returns `None` for any other command.
    pub fn clear(command: &Command<'_>) -> Option<Change> {
        match command {
            Command::Clear => Some(Change::Clear(vec![0])),
            Command::ClearDatabases(databases) => Some(Change::Clear(databases.iter().map(Database::number).collect())),
            _ => None,
        }
    }

    /// Returns the memory that the change needs, in bytes.
    pub fn required_bytes(&self) -> u64 {
        let Change::Keys(keys) = self else { return 0 };
        let lens = keys.iter().filter_map(|(key, value)| Some(key.0.len() + value.as_ref()?.bytes.len()));
        lens.map(|len| len as u64 + RECORD_OVERHEAD_BYTES).sum()
    }
}
