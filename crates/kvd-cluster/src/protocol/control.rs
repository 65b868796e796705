//! The control data in Raft log entries, snapshots and the hard state. It is encoded as CBOR so that later versions can
//! add fields.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use kvd_journal::{Encoded, NOTE_BYTES_MAX};
use kvd_types::Revision;
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode, Encoder};

use crate::protocol::halt::Halt;
use crate::protocol::layout::Layout;
use crate::protocol::replicated::ReplicatedEntries;

/// The header of a log entry, which gives its type and any data other than commits.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum ControlEntry {
    /// The no-op entry that openraft appends after each election.
    #[n(0)]
    Blank,
    #[n(1)]
    Members(#[n(0)] Members),
    /// Starts a leadership period, whose ID is this entry's index. The first field is a random number by which the leader
    /// recognizes its own entry. The second is the newest earlier leadership period known to the leader, if any.
    #[n(2)]
    StartLeadership(#[n(0)] u64, #[n(1)] Option<LeadershipStart>),
    #[n(3)]
    Round(#[n(0)] RaftBatch),
    /// Allocates an ID for a new member. The ID is the entry's index, so it is never reused.
    #[n(4)]
    AllocateId,
    /// Changes replicated entries.
    #[n(5)]
    ChangeEntries(#[n(0)] ReplicatedEntries),
    /// Raises the feature level that all current and future members must support. See `LEVEL`.
    #[n(6)]
    Level(#[n(0)] u32),
    /// A fake entry type with which tests simulate the next version.
    #[cfg(feature = "next")]
    #[n(7)]
    MadeUp,
    /// Sets a new replica placement. Only written by the nodes of a partitioned cluster.
    #[n(8)]
    Placement(#[n(0)] Vec<Vec<u64>>),
    /// Marks a node as leaving. Only written by the nodes of a partitioned cluster.
    #[n(9)]
    Leaves(#[n(0)] u64),
    /// A batch whose commits carry marks, which update cross-partition records.
    #[n(10)]
    MarkedBatch(#[n(0)] RaftBatch, #[n(1)] Vec<ByteVec>),
    /// Every member computes a checksum of its store here.
    #[n(11)]
    Checkpoint,
}

/// The feature level that this version supports. A level's new entry types and messages are used only once all members support
/// it, and members with a lower level cannot join from then on.
pub(crate) const LEVEL: u32 = if cfg!(feature = "next") { 13 } else { 12 };

/// A release of kvd, and the feature level that it supports.
pub(crate) struct Release {
    pub(crate) version: &'static str,
    pub(crate) level: u32,
}

/// The oldest release that can be a peer of this version. A member with a lower level is refused, and a lower stored level counts
/// as this one. Code that depends on a higher level must name the release that deletes the check.
pub(crate) const OLDEST_PEER: Release = Release { version: "0.6", level: 12 };

/// The number of terms whose last entry a snapshot lists.
const TERM_ENDS_MAX: usize = 256;

pub type Records = BTreeMap<ByteVec, ByteVec>;

/// The first entry of a leadership period. Its random number distinguishes two logs whose terms and indexes are equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct LeadershipStart {
    #[n(0)]
    pub(crate) index: u64,
    #[n(1)]
    pub(crate) random: u64,
}

/// The header of a batch of commits that is replicated as one log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct RaftBatch {
    /// The ID of the leadership that made the commits. The batch is ignored under any other leadership.
    #[n(0)]
    pub(crate) leadership_id: u64,
    /// The revision of the first commit. In an empty batch, `last` is `first - 1`.
    #[n(1)]
    pub(crate) first: u64,
    #[n(2)]
    pub(crate) last: u64,
    /// The store's time at the end of the batch, in ms since the Unix epoch.
    #[n(3)]
    pub(crate) now_ms: u64,
    /// The time grant: how far the store's clock may advance before the next batch.
    #[n(4)]
    pub(crate) until_ms: u64,
}

/// The network address of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Peer {
    /// The address on which the member accepts peer connections.
    #[n(0)]
    pub address: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Members {
    /// The voter sets. A joint configuration has two, and needs a quorum in each.
    #[n(0)]
    pub(crate) voters: Vec<Vec<u64>>,
    #[n(1)]
    pub(crate) peers: BTreeMap<u64, Peer>,
}

/// The term and index of a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct LogPosition {
    #[n(0)]
    pub(crate) term: u64,
    #[n(1)]
    pub(crate) index: u64,
}

/// The replicated state other than keys, as of one log entry. It is stored in snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct ClusterMetadata {
    /// The term of the last applied entry.
    #[n(0)]
    pub(crate) term: u64,
    /// The ID of the current leadership period.
    #[n(1)]
    pub(crate) leadership_id: u64,
    /// The store's time after the last batch, in ms since the Unix epoch. `until_ms` is that batch's time grant.
    #[n(2)]
    pub(crate) now_ms: u64,
    #[n(3)]
    pub(crate) until_ms: u64,
    #[n(4)]
    pub(crate) members: Members,
    /// The entry that set `members`, if any.
    #[n(5)]
    pub(crate) members_at: Option<LogPosition>,
    /// The latest value of each replicated entry.
    #[n(6)]
    #[cbor(default)]
    pub(crate) entries: ReplicatedEntries,
    /// The highest committed feature level. It can be below that of `OLDEST_PEER` in the data of an earlier release.
    #[n(7)]
    #[cbor(default)]
    pub(crate) level: u32,
    /// The replica placement. Set only in the nodes' group of a partitioned cluster.
    #[n(8)]
    pub(crate) layout: Option<Layout>,
    /// The cross-partition records, or `None` if there are none.
    #[n(9)]
    pub(crate) records: Option<Records>,
    /// The last entry of each recent term before `term`, so that a follower can compare its log with a snapshot. Early
    /// releases did not store the list, so it may have gaps.
    #[n(10)]
    pub(crate) term_ends: Option<Vec<LogPosition>>,
    /// The entry that started the current leadership period. Early releases did not store it.
    #[n(11)]
    pub(crate) opening: Option<LeadershipStart>,
}

/// The CBOR tag that precedes a `ClusterMetadata` with a layout. Older versions fail to decode it, which keeps them from serving
/// an empty store.
const PARTITIONED_TAG: &[u8] = b"\xda\x6b\x76\x64\x70";

/// The Raft hard state, which a member persists across restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct HardState {
    /// This member's ID.
    #[n(0)]
    pub(crate) id: u64,
    #[n(1)]
    pub(crate) vote: Option<WireVote>,
    /// The last entry known to be committed. A stale value is safe.
    #[n(2)]
    pub(crate) committed: Option<LogPosition>,
    #[n(3)]
    pub(crate) halt: Option<Halt>,
}

/// A Raft vote, in the form that is stored on disk and sent to peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct WireVote {
    #[n(0)]
    pub(crate) term: u64,
    #[n(1)]
    pub(crate) member: u64,
    /// Whether a quorum has granted this vote.
    #[n(2)]
    pub(crate) is_committed: bool,
}

/// The initial capacity for encoding a message. Most messages fit, including an entry with one small write.
pub(crate) const MESSAGE_BYTES: usize = 256;

/// Encodes a value as CBOR.
pub(crate) fn to_bytes(value: &impl Encode<()>) -> Vec<u8> {
    let mut encoder = Encoder::new(Vec::with_capacity(MESSAGE_BYTES));
    encoder.encode(value).expect("encoding into a Vec cannot fail");
    encoder.into_writer()
}

/// Decodes a CBOR value. Fails if the data is malformed or needs a newer version of kvd.
pub(crate) fn from_bytes<'b, T: Decode<'b, ()>>(bytes: &'b [u8]) -> io::Result<T> {
    let invalid_data = |error| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            format!(
                "this version of kvd cannot decode the \
         data: {error}"
            ),
        )
    };
    minicbor::decode(bytes).map_err(invalid_data)
}

/// Applies a mark, which is a CBOR map from record keys to new values, or to null for a deletion.
pub(crate) fn apply_mark(records: &mut Option<Records>, mark: &[u8]) -> io::Result<()> {
    let mut all = records.take().unwrap_or_default();
    for (key, record) in from_bytes::<BTreeMap<ByteVec, Option<ByteVec>>>(mark)? {
        match record {
            Some(record) => all.insert(key, record),
            None => all.remove(&key),
        };
    }
    *records = Some(all).filter(|all| !all.is_empty());
    Ok(())
}

impl ControlEntry {
    /// Decodes the header of a log entry.
    pub(crate) fn of(entry: &Encoded) -> io::Result<ControlEntry> {
        from_bytes(entry.note())
    }

    /// Encodes a log entry with this header and `commits`.
    pub(crate) fn entry<'a>(&self, commits: impl IntoIterator<Item = (Revision, &'a Encoded)>) -> Encoded {
        let note = to_bytes(self);
        debug_assert!(
            note.len() <= NOTE_BYTES_MAX || !matches!(self, ControlEntry::Round(_)),
            "the header must fit the space that its commits reserved"
        );
        Encoded::entry(&note, commits).expect("batches are split before they exceed the entry size limit")
    }
}

impl ClusterMetadata {
    pub(crate) fn to_bytes(&self) -> Bytes {
        [if self.layout.is_some() { PARTITIONED_TAG } else { &[] }, &to_bytes(self)].concat().into()
    }

    /// Decodes the metadata, skipping the tag of a partitioned cluster.
    pub(crate) fn from_bytes(bytes: &[u8]) -> io::Result<ClusterMetadata> {
        from_bytes(bytes.strip_prefix(PARTITIONED_TAG).unwrap_or(bytes))
    }

    /// Records that the entry after `last_index` belongs to `term`.
    pub(crate) fn enter_term(&mut self, term: u64, last_index: u64) {
        if term != self.term {
            let ends = self.term_ends.get_or_insert_default();
            ends.push(LogPosition { term: std::mem::replace(&mut self.term, term), index: last_index });
            ends.drain(..ends.len().saturating_sub(TERM_ENDS_MAX));
        }
    }
}

impl Members {
    /// Returns a membership with a single voter.
    pub(crate) fn first(id: u64, peer: Peer) -> Members {
        Members { voters: vec![vec![id]], peers: BTreeMap::from([(id, peer)]) }
    }

    /// Returns whether member `id` is a voter.
    pub(crate) fn votes(&self, id: u64) -> bool {
        self.voters.iter().any(|group| group.contains(&id))
    }

    pub(crate) fn peer(&self, id: u64) -> Option<&Peer> {
        self.peers.get(&id)
    }

    /// Returns the IDs of all voters and learners.
    pub(crate) fn ids(&self) -> impl Iterator<Item = u64> {
        self.peers.keys().copied()
    }

    /// Returns the peer addresses of all members.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = String> {
        self.peers.values().map(|peer| peer.address.clone())
    }

    /// Returns whether `ids` contains a quorum of every voter set.
    pub(crate) fn is_quorum(&self, ids: &BTreeSet<u64>) -> bool {
        let has_majority = |group: &Vec<u64>| 2 * group.iter().filter(|id| ids.contains(id)).count() > group.len();
        !self.voters.is_empty() && self.voters.iter().all(has_majority)
    }

    pub(crate) fn voters_count(&self) -> usize {
        match &self.voters[..] {
            [voters] => voters.len(),
            joint => joint.iter().flatten().collect::<BTreeSet<_>>().len(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::types::{Membership, Vote};

    #[test]
    fn batch_header_fits_the_reserved_space() {
        let max = u64::MAX;
        let batch =
            ControlEntry::Round(RaftBatch { leadership_id: max, first: max, last: max, now_ms: max, until_ms: max });
        assert!(to_bytes(&batch).len() <= NOTE_BYTES_MAX);
    }

    #[test]
    fn layout_encoding_is_stable_and_rejected_by_older_versions() {
        let metadata = ClusterMetadata {
            layout: Some(Layout { placement: vec![vec![1, 2], vec![2]], leaving: [1].into() }),
            ..ClusterMetadata::default()
        };
        let bytes = b"\xdakvdp\x89\0\0\0\0\x82\x80\xa0\xf6\xa0\0\x82\x82\x82\x01\x02\x81\x02\x81\x01";
        assert_eq!(metadata.to_bytes(), &bytes[..]);
        assert_eq!(ClusterMetadata::from_bytes(bytes).unwrap(), metadata);
        assert!(from_bytes::<ClusterMetadata>(bytes).is_err(), "older versions must fail to decode it");
    }

    #[test]
    fn mark_and_record_encodings_are_stable() {
        let put = b"\xa1\x41k\x41v";
        let erase = b"\xa1\x41k\xf6";
        let entry = ControlEntry::MarkedBatch(
            RaftBatch { leadership_id: 1, first: 2, last: 3, now_ms: 4, until_ms: 5 },
            vec![put.to_vec().into()],
        );
        assert_eq!(to_bytes(&entry), b"\x82\x0a\x82\x85\x01\x02\x03\x04\x05\x81\x45\xa1\x41k\x41v");

        let mut metadata = ClusterMetadata::default();
        apply_mark(&mut metadata.records, put).unwrap();
        assert_eq!(metadata.to_bytes(), &b"\x8a\0\0\0\0\x82\x80\xa0\xf6\xa0\0\xf6\xa1\x41k\x41v"[..]);
        assert_eq!(ClusterMetadata::from_bytes(&metadata.to_bytes()).unwrap(), metadata);

        apply_mark(&mut metadata.records, erase).unwrap();
        assert_eq!(metadata, ClusterMetadata::default());
    }

    #[test]
    fn membership_and_vote_round_trip() {
        let peer = |port: u64| Peer { address: format!("10.0.0.1:{port}") };
        let voters = vec![vec![1, 5], vec![5, 9]];
        let members = Members { voters, peers: [1, 5, 9].map(|id| (id, peer(id))).into() };
        assert_eq!(Members::from(&Membership::from(&members)), members);

        let entry = ControlEntry::Members(members);
        assert_eq!(ControlEntry::of(&entry.entry([])).unwrap(), entry);

        for is_committed in [false, true] {
            let vote = WireVote { term: 3, member: 5, is_committed };
            assert_eq!(WireVote::from(&Vote::from(vote)), vote);
        }

        assert!(
            from_bytes::<ControlEntry>(&[0x82, 0x18, 99, 0x80]).is_err(),
            "an entry type of a later version must be \
             rejected"
        );
    }
}
