//! Messages between the coordinator and partition leaders. Never reuse a CBOR field number.

use std::collections::BTreeMap;
use std::time::Duration;

use ::bytes::Bytes;
use kvd_types::{Command, Database, RECORD_OVERHEAD_BYTES};
use minicbor::{Decode, Encode};

use crate::age::Age;
use crate::cbor::{SentKey, bytes};
use crate::footprint::Footprint;
use crate::planted::{self, Bug};

/// A map keyed by partition number.
pub type Parts<T> = BTreeMap<u16, T>;

/// The transport that delivers messages to partition leaders.
pub trait Network: Clone + 'static {
    /// Sends a message to a partition's leader. It may be delayed, lost or delivered to a deposed leader. Only a
    /// [repeatable](Message::is_repeatable) message may be delivered twice.
    async fn call(&self, partition: u16, message: Message) -> Result<Answer, Unanswered>;
}

/// The reason why a message got no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unanswered {
    /// No leader accepted the message.
    NotDone,
    /// The response was lost, so the message may have been processed.
    Unknown,
}

/// The unique ID of one attempt of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Name {
    #[n(0)]
    pub(crate) home: u16,
    #[n(1)]
    pub(crate) reign: u64,
    #[n(2)]
    pub(crate) number: u64,
}

/// The keys and memory that a request needs in one partition.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct Want {
    /// For each key, whether the bytes of its value are needed.
    #[n(0)]
    pub keys: BTreeMap<SentKey, bool>,
    /// Whether to lock the whole partition without reading any key.
    #[n(1)]
    pub is_whole: bool,
    /// The memory to make available for the write, in bytes.
    #[n(2)]
    pub room: u64,
}

/// A value with its metadata.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Value {
    /// Empty if the request did not ask for the value's bytes.
    #[cbor(n(0), with = "bytes")]
    pub bytes: Bytes,
    /// `None` means the default content type.
    #[n(1)]
    pub content_type: Option<String>,
    /// The expiry time, on the clock of the key's partition.
    #[n(2)]
    pub expires_at_ms: Option<u64>,
}

/// A value and the revision at which it was written.
#[derive(Clone, Debug, Encode, Decode)]
pub struct Version(#[n(0)] pub Value, #[n(1)] pub u64);

/// A partition's response to a [`Want`].
#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct Found {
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
    pub room: u64,
    /// The value of the leader's Lamport clock.
    #[n(4)]
    pub count: u64,
    /// `None` if there is no memory limit, the disk is full, or the sender runs an older version.
    #[n(5)]
    pub credit: Option<Credit>,
}

/// Lets the coordinator admit a write that frees more memory than it takes.
#[derive(Clone, Debug, Encode, Decode)]
pub struct Credit {
    /// The length of each stored value, in the order of the keys.
    #[n(0)]
    pub value_lens: Vec<Option<u64>>,
    /// Whether overwritten values stay in memory.
    #[n(1)]
    pub keeps_history: bool,
    /// Bytes that the partition may grow if the write frees more than that elsewhere.
    #[n(2)]
    pub overdraft: u64,
}

/// The key revisions seen by the first phase of an optimistic read.
#[derive(Clone, Debug, Encode, Decode)]
pub struct Seen {
    /// The revision of each key, or `None` if the key did not exist.
    #[n(0)]
    pub keys: BTreeMap<SentKey, Option<u64>>,
    /// The partition's revision, copied from [`Found`].
    #[n(1)]
    pub revision: u64,
}

/// The changes that a write makes in one partition. This type is stored in the Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Change {
    /// Sets each key to its value, or deletes the key if the value is `None`.
    #[n(0)]
    Keys(#[n(0)] Vec<(SentKey, Option<Value>)>),
    /// Deletes all keys in these databases.
    #[n(1)]
    Clear(#[n(0)] Vec<u8>),
    /// Deletes all keys with this prefix, possibly in several commits.
    #[n(2)]
    DeletePrefix(#[n(0)] SentKey),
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
pub struct Refusal {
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
    Begin(#[n(0)] Age, #[n(1)] Want, #[n(2)] Duration, #[n(3)] Duration),
    /// Asks a participant to prepare: lock these keys, log the lock, and read the keys.
    #[n(1)]
    Hold(#[n(0)] Name, #[n(1)] Age, #[n(2)] Want),
    /// Renews the coordinator's lease on the primary.
    #[n(2)]
    Renew(#[n(0)] Name),
    /// Asks the primary to commit its own change and log the participants' changes. If the flag is set, it responds
    /// only after releasing them.
    #[n(3)]
    Decide(#[n(0)] Name, #[n(1)] Option<Change>, #[n(2)] Parts<Change>, #[n(3)] bool),
    /// Sent by the primary to make a participant commit this change and unlock.
    #[n(4)]
    Release(#[n(0)] Name, #[n(1)] Change),
    /// Asks a partition to unlock without changing anything.
    #[n(5)]
    Drop(#[n(0)] Name),
    /// Asks the primary whether this participant must keep its prepared lock.
    #[n(6)]
    Ask(#[n(0)] Name, #[n(1)] u16),
    /// Reads keys without locking, as the first phase of an optimistic read.
    #[n(7)]
    Look(#[n(0)] Want),
    /// Validates that the keys of an optimistic read have not changed.
    #[n(8)]
    Check(#[n(0)] Seen),
}

/// A response from a partition's leader.
#[derive(Clone, Debug, Encode, Decode)]
pub enum Answer {
    /// The response to `Begin`.
    #[n(0)]
    Begun(#[n(0)] Name, #[n(1)] Found),
    /// The response to `Hold` and `Look`.
    #[n(1)]
    Found(#[n(0)] Found),
    /// The response to `Decide`, with the changes that are known to be applied.
    #[n(2)]
    Decided(#[n(0)] Parts<Applied>),
    /// The response to `Release`, or to `Check` with the revision at which the read was validated.
    #[n(3)]
    Applied(#[n(0)] Applied),
    /// Acknowledges `Renew` and `Drop`. For `Release`, the lock was already released. For `Ask`, the lock must be
    /// dropped.
    #[n(4)]
    Over,
    /// Nothing was done, but a retry may succeed. For `Ask`, the lock must be kept.
    #[n(5)]
    NotNow,
    /// The partition rejected the request and changed nothing.
    #[n(6)]
    Refused(#[n(0)] Refusal),
    /// The leader was deposed while its commit was in flight.
    #[n(7)]
    Unknown,
}

impl Message {
    /// Returns whether the message may be resent after a lost response. `Hold` may not: a duplicate could lock again
    /// after the release, and the change could then be applied twice.
    pub fn is_repeatable(&self) -> bool {
        match self {
            Message::Hold(..) => planted::is(Bug::HoldRepeated),
            Message::Decide(..) => false,
            _ => true,
        }
    }
}

impl Want {
    /// Returns whether the bytes of any value are needed.
    pub fn has_values(&self) -> bool {
        self.keys.values().any(|needs_value| *needs_value)
    }

    pub(crate) fn footprint(&self) -> Footprint {
        if self.is_whole { Footprint::Whole } else { Footprint::of(self.keys.keys().map(|key| &key.0)) }
    }
}

impl Found {
    /// Returns the total size of the values in bytes.
    pub fn bytes(&self) -> usize {
        self.versions.iter().flatten().map(|Version(value, _)| value.bytes.len()).sum()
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
    pub(crate) fn room(&self) -> u64 {
        let Change::Keys(keys) = self else { return 0 };
        let lens = keys.iter().filter_map(|(key, value)| Some(key.0.len() + value.as_ref()?.bytes.len()));
        lens.map(|len| len as u64 + RECORD_OVERHEAD_BYTES).sum()
    }
}
