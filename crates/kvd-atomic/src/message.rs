//! What a coordinator and the leaders of partitions say to each other. A number in CBOR is never used for another field.

use std::collections::BTreeMap;
use std::time::Duration;

use ::bytes::Bytes;
use kvd_types::{Command, Database, RECORD_OVERHEAD_BYTES};
use minicbor::{Decode, Encode};

use crate::age::Age;
use crate::cbor::{SentKey, bytes};
use crate::footprint::Footprint;
use crate::planted::{self, Bug};

/// Something for each of some partitions, by their numbers.
pub type Parts<T> = BTreeMap<u16, T>;

/// The way to the leader of each partition.
pub trait Network: Clone + 'static {
    /// A message may be late or lost, and may reach a deposed leader. Only a [repeatable](Message::is_repeatable) one may be
    /// answered twice.
    async fn call(&self, partition: u16, message: Message) -> Result<Answer, Unanswered>;
}

/// Why a message has no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unanswered {
    /// No leader has taken it.
    NotDone,
    /// The answer was lost.
    Unknown,
}

/// Of one attempt of a write. No other attempt ever has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Name {
    #[n(0)]
    pub(crate) home: u16,
    #[n(1)]
    pub(crate) reign: u64,
    #[n(2)]
    pub(crate) number: u64,
}

/// What a request needs of one partition.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct Want {
    /// For each key, whether the bytes of its value are needed.
    #[n(0)]
    pub keys: BTreeMap<SentKey, bool>,
    /// All keys are held, and none is read.
    #[n(1)]
    pub is_whole: bool,
    /// Bytes to make room for.
    #[n(2)]
    pub room: u64,
}

/// What a key holds.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Value {
    /// Empty where they were not needed.
    #[cbor(n(0), with = "bytes")]
    pub bytes: Bytes,
    /// None for the default.
    #[n(1)]
    pub content_type: Option<String>,
    /// By the time of its partition.
    #[n(2)]
    pub expires_at_ms: Option<u64>,
}

/// A value and the revision that has written it.
#[derive(Clone, Debug, Encode, Decode)]
pub struct Version(#[n(0)] pub Value, #[n(1)] pub u64);

/// What a partition has of a [`Want`].
#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct Found {
    /// In the order of the keys.
    #[n(0)]
    pub versions: Vec<Option<Version>>,
    /// No key was read before this revision.
    #[n(1)]
    pub revision: u64,
    /// The partition's time. None while that stands, and then no key there has an expiry.
    #[n(2)]
    pub now_ms: Option<u64>,
    /// Bytes that may be written there.
    #[n(3)]
    pub room: u64,
    /// The count of the leader's ages.
    #[n(4)]
    pub count: u64,
    /// None without a memory limit, if the disk is full, and from older versions.
    #[n(5)]
    pub credit: Option<Credit>,
}

/// Lets the coordinator admit a write that frees more memory than it takes.
#[derive(Clone, Debug, Encode, Decode)]
pub struct Credit {
    /// The length of each stored value, in the order of the keys.
    #[n(0)]
    pub value_lens: Vec<Option<u64>>,
    /// Overwritten values stay in memory.
    #[n(1)]
    pub keeps_history: bool,
    /// Bytes that the partition may grow if the write frees more than that elsewhere.
    #[n(2)]
    pub overdraft: u64,
}

/// What a first reading has found: the revision of each key, or its absence.
#[derive(Clone, Debug, Encode, Decode)]
pub struct Seen {
    /// None for an absent key.
    #[n(0)]
    pub keys: BTreeMap<SentKey, Option<u64>>,
    /// As in [`Found`].
    #[n(1)]
    pub revision: u64,
}

/// What a write does to one partition. Logs have it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Change {
    /// Each key gets its value, or goes.
    #[n(0)]
    Keys(#[n(0)] Vec<(SentKey, Option<Value>)>),
    /// All keys of the databases with these numbers go.
    #[n(1)]
    Clear(#[n(0)] Vec<u8>),
    /// All keys with this prefix go. That may take several commits.
    #[n(2)]
    DeletePrefix(#[n(0)] SentKey),
}

/// What a change has come to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Applied {
    /// Of its commit.
    #[n(0)]
    pub revision: u64,
    /// Keys that a clear or a prefix has removed.
    #[n(1)]
    pub deleted: u64,
}

/// Why a partition takes no part, in the words of each protocol.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Refusal {
    /// For REST: a problem in CBOR.
    #[cbor(n(0), with = "bytes")]
    pub problem: Bytes,
    /// For Redis clients.
    #[n(1)]
    pub text: String,
}

/// For a partition's leader.
#[derive(Clone, Debug, Encode, Decode)]
pub enum Message {
    /// To home: lock and read these keys, and name the attempt. The last two are its lease, and how long it may wait.
    #[n(0)]
    Begin(#[n(0)] Age, #[n(1)] Want, #[n(2)] Duration, #[n(3)] Duration),
    /// To another partition: lock these keys, log that, and read them.
    #[n(1)]
    Hold(#[n(0)] Name, #[n(1)] Age, #[n(2)] Want),
    /// To home: the coordinator is still there.
    #[n(2)]
    Renew(#[n(0)] Name),
    /// To home: commit its own change together with those of the others. If true, answer only after their releases.
    #[n(3)]
    Decide(#[n(0)] Name, #[n(1)] Option<Change>, #[n(2)] Parts<Change>, #[n(3)] bool),
    /// From home: commit this change, and unlock.
    #[n(4)]
    Release(#[n(0)] Name, #[n(1)] Change),
    /// Unlock: the attempt changes nothing here.
    #[n(5)]
    Drop(#[n(0)] Name),
    /// To home, from this partition: is its hold still needed?
    #[n(6)]
    Ask(#[n(0)] Name, #[n(1)] u16),
    /// The first reading.
    #[n(7)]
    Look(#[n(0)] Want),
    /// The second one: is all as it was?
    #[n(8)]
    Check(#[n(0)] Seen),
}

/// From a partition's leader.
#[derive(Clone, Debug, Encode, Decode)]
pub enum Answer {
    /// To `Begin`.
    #[n(0)]
    Begun(#[n(0)] Name, #[n(1)] Found),
    /// To `Hold` and `Look`.
    #[n(1)]
    Found(#[n(0)] Found),
    /// To `Decide`: the changes that are known to be made.
    #[n(2)]
    Decided(#[n(0)] Parts<Applied>),
    /// To `Release`; to `Check`, with the revision at which all is as it was.
    #[n(3)]
    Applied(#[n(0)] Applied),
    /// To `Release`: the hold was released before. To `Ask`: drop it. To `Renew` and `Drop`.
    #[n(4)]
    Over,
    /// Nothing was done, or not yet; a later try may succeed. To `Ask`: keep the hold.
    #[n(5)]
    NotNow,
    /// Nothing was done.
    #[n(6)]
    Refused(#[n(0)] Refusal),
    /// The leader was deposed while its commit was under way.
    #[n(7)]
    Unknown,
}

impl Message {
    /// Whether it may be sent again when its answer was lost. A second hold could outlast the first, and take its release again.
    pub fn is_repeatable(&self) -> bool {
        match self {
            Message::Hold(..) => planted::is(Bug::HoldRepeated),
            Message::Decide(..) => false,
            _ => true,
        }
    }
}

impl Want {
    /// Whether the bytes of any value are needed.
    pub fn has_values(&self) -> bool {
        self.keys.values().any(|needs_value| *needs_value)
    }

    pub(crate) fn footprint(&self) -> Footprint {
        if self.is_whole { Footprint::Whole } else { Footprint::of(self.keys.keys().map(|key| &key.0)) }
    }
}

impl Found {
    /// Bytes of its values.
    pub fn bytes(&self) -> usize {
        self.versions.iter().flatten().map(|Version(value, _)| value.bytes.len()).sum()
    }
}

impl Change {
    /// None unless the command is a clear.
    pub fn clear(command: &Command<'_>) -> Option<Change> {
        match command {
            Command::Clear => Some(Change::Clear(vec![0])),
            Command::ClearDatabases(databases) => Some(Change::Clear(databases.iter().map(Database::number).collect())),
            _ => None,
        }
    }

    /// Bytes of memory that it needs.
    pub(crate) fn room(&self) -> u64 {
        let Change::Keys(keys) = self else { return 0 };
        let lens = keys.iter().filter_map(|(key, value)| Some(key.0.len() + value.as_ref()?.bytes.len()));
        lens.map(|len| len as u64 + RECORD_OVERHEAD_BYTES).sum()
    }
}
