//! What the members of a cluster tell each other in their log, and what each remembers: as CBOR, in which later versions can add
//! fields. Knows nothing of keys.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use kvd_journal::{Encoded, NOTE_BYTES_MAX};
use kvd_types::Revision;
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};

use crate::halt::Halt;
use crate::layout::Layout;
use crate::records::Records;
use crate::types::{LogId, Membership, StoredMembership, Vote};

/// What an entry is, beside its commits.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum Note {
    /// The first entry of each leader of openraft's.
    #[n(0)]
    Blank,
    #[n(1)]
    Members(#[n(0)] Members),
    /// Starts a leadership, which this entry's index identifies. The leader recognizes its own entry by the random number. The
    /// second field is the newest earlier leadership that the leader knew of; older versions omit it.
    #[n(2)]
    Opens(#[n(0)] u64, #[n(1)] Option<Opening>),
    #[n(3)]
    Round(#[n(0)] Round),
    /// A number for a new member: the entry's index, so that none is given twice.
    #[n(4)]
    Named,
    /// Only once all members can read it: see `LEVEL`.
    #[n(5)]
    Tokens(#[n(0)] Tokens),
    /// All members understand this, and all that come later have to: see `LEVEL`.
    #[n(6)]
    Level(#[n(0)] u32),
    /// Of the version after this one, which tests make up.
    #[cfg(feature = "next")]
    #[n(7)]
    MadeUp,
    /// New places for the replicas. Only the nodes of a store with partitions write this and the next.
    #[n(8)]
    Places(#[n(0)] Vec<Vec<u64>>),
    /// This node is to leave.
    #[n(9)]
    Leaves(#[n(0)] u64),
    /// A round, and the marks of its commits. Only once all members can read it: see `LEVEL`.
    #[n(10)]
    Marked(#[n(0)] Round, #[n(1)] Vec<ByteVec>),
    /// Every member computes a checksum of its store here. Needs `CHECKPOINTS_LEVEL`.
    #[n(11)]
    Checkpoint,
}

/// What this version understands of others. 1: tokens; 2: levels themselves; 3: databases; 4: records; 5: checkpoints. An entry
/// that is new in a level is written only once all members support that level, and older members cannot join from then on.
pub(crate) const LEVEL: u32 = if cfg!(feature = "next") { 6 } else { 5 };

/// From which on members understand tokens.
pub(crate) const TOKENS_LEVEL: u32 = 1;

/// From which on members understand effects of databases 1 to 15.
pub(crate) const DATABASES_LEVEL: u32 = 3;

/// From which on members understand marks and records.
pub(crate) const RECORDS_LEVEL: u32 = 4;

/// The level from which members understand checkpoints.
pub(crate) const CHECKPOINTS_LEVEL: u32 = 5;

/// The number of terms whose last entry a snapshot lists.
const TERM_ENDS_MAX: usize = 256;

/// Clients that are let in, or not any more: by a token's name what it is, or nothing once it is revoked.
pub type Tokens = BTreeMap<String, Option<String>>;

/// The first entry of a leadership. Its random number distinguishes two logs whose terms and indexes are equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Opening {
    #[n(0)]
    pub(crate) index: u64,
    #[n(1)]
    pub(crate) random: u64,
}

/// Commits that are decided together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Round {
    /// In which reign they were made. In any other the round is void.
    #[n(0)]
    pub(crate) reign: u64,
    /// The revisions of the first and the last. Without commits the last is the one before the first.
    #[n(1)]
    pub(crate) first: u64,
    #[n(2)]
    pub(crate) last: u64,
    /// The store's time at its end, in ms since 1970,
    #[n(3)]
    pub(crate) now_ms: u64,
    /// and how far it may run on before the next round.
    #[n(4)]
    pub(crate) until_ms: u64,
}

/// A member as others reach it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Peer {
    /// Where it listens for members.
    #[n(0)]
    pub address: String,
}

/// The members of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Members {
    /// Those that vote. While they change there are two groups, each with a majority of its own.
    #[n(0)]
    voters: Vec<Vec<u64>>,
    #[n(1)]
    peers: BTreeMap<u64, Peer>,
}

/// An entry's place: its leader's term, and its index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct At {
    #[n(0)]
    pub(crate) term: u64,
    #[n(1)]
    pub(crate) index: u64,
}

/// What all members know at one entry, beside the keys. Snapshots have it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Known {
    /// Of the leader whose entry it is.
    #[n(0)]
    pub(crate) term: u64,
    /// The reign that is.
    #[n(1)]
    pub(crate) reign: u64,
    /// As in [`Round`].
    #[n(2)]
    pub(crate) now_ms: u64,
    #[n(3)]
    pub(crate) until_ms: u64,
    #[n(4)]
    pub(crate) members: Members,
    /// Which entry says so; none before the first.
    #[n(5)]
    pub(crate) members_at: Option<At>,
    /// All changes of tokens so far.
    #[n(6)]
    #[cbor(default)]
    pub(crate) tokens: Tokens,
    /// What all members understand, as far as they have agreed on it.
    #[n(7)]
    #[cbor(default)]
    pub(crate) level: u32,
    /// Where the members are the nodes of a store with partitions.
    #[n(8)]
    pub(crate) layout: Option<Layout>,
    /// None while there is no record.
    #[n(9)]
    pub(crate) records: Option<Records>,
    /// The last entry of each recent term before `term`, so that a follower can compare its log with a snapshot. Older versions
    /// drop the list, so it may have gaps.
    #[n(10)]
    pub(crate) term_ends: Option<Vec<At>>,
    /// How `reign` began. Older versions drop it.
    #[n(11)]
    pub(crate) opening: Option<Opening>,
}

/// A CBOR tag before a `Known` with a layout. An older version can't read past it, and so does not serve an empty store.
const OF_NODES: &[u8] = b"\xda\x6b\x76\x64\x70";

/// What a member must not forget.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Remembered {
    /// Its own number.
    #[n(0)]
    pub(crate) id: u64,
    #[n(1)]
    pub(crate) vote: Option<Ballot>,
    /// The newest entry that it knows to be decided. An older one is right, too.
    #[n(2)]
    pub(crate) committed: Option<At>,
    #[n(3)]
    pub(crate) halt: Option<Halt>,
}

/// A vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Ballot {
    #[n(0)]
    pub(crate) term: u64,
    #[n(1)]
    pub(crate) member: u64,
    /// Most members have voted so.
    #[n(2)]
    pub(crate) is_committed: bool,
}

/// The bytes of a note or of what is remembered.
pub(crate) fn to_bytes(value: &impl Encode<()>) -> Vec<u8> {
    minicbor::to_vec(value).expect("memory takes it")
}

/// # Errors
/// They are none; or of a newer version, which has something that this one must know.
pub(crate) fn from_bytes<'b, T: Decode<'b, ()>>(bytes: &'b [u8]) -> io::Result<T> {
    let told = |error| io::Error::new(io::ErrorKind::InvalidData, format!("not known to this version of kvd: {error}"));
    minicbor::decode(bytes).map_err(told)
}

impl Note {
    /// The note of an entry.
    ///
    /// # Errors
    /// As `from_bytes`.
    pub(crate) fn of(entry: &Encoded) -> io::Result<Note> {
        from_bytes(entry.note())
    }

    /// An entry with this note and these commits.
    pub(crate) fn entry<'a>(&self, commits: impl IntoIterator<Item = (Revision, &'a Encoded)>) -> Encoded {
        let note = to_bytes(self);
        debug_assert!(
            note.len() <= NOTE_BYTES_MAX || !matches!(self, Note::Round(_)),
            "its commits have room for that"
        );
        Encoded::entry(&note, commits).expect("rounds are split before they are so long")
    }
}

impl Known {
    pub(crate) fn to_bytes(&self) -> Bytes {
        [if self.layout.is_some() { OF_NODES } else { &[] }, &to_bytes(self)].concat().into()
    }

    /// # Errors
    /// As `from_bytes`.
    pub(crate) fn from_bytes(bytes: &[u8]) -> io::Result<Known> {
        from_bytes(bytes.strip_prefix(OF_NODES).unwrap_or(bytes))
    }

    /// Records that the entry after `last_index` belongs to `term`.
    pub(crate) fn enter_term(&mut self, term: u64, last_index: u64) {
        if term != self.term {
            let ends = self.term_ends.get_or_insert_default();
            ends.push(At { term: std::mem::replace(&mut self.term, term), index: last_index });
            ends.drain(..ends.len().saturating_sub(TERM_ENDS_MAX));
        }
    }

    /// As openraft wants it.
    pub(crate) fn membership(&self) -> StoredMembership {
        StoredMembership::new(self.members_at.map(LogId::from), (&self.members).into())
    }
}

impl Members {
    /// One member alone.
    pub(crate) fn first(id: u64, peer: Peer) -> Members {
        Members { voters: vec![vec![id]], peers: BTreeMap::from([(id, peer)]) }
    }

    /// Whether this one votes.
    pub(crate) fn votes(&self, id: u64) -> bool {
        self.voters.iter().any(|group| group.contains(&id))
    }

    /// Where this one is reached.
    pub(crate) fn peer(&self, id: u64) -> Option<&Peer> {
        self.peers.get(&id)
    }

    /// All of them, voting or not.
    pub(crate) fn ids(&self) -> impl Iterator<Item = u64> {
        self.peers.keys().copied()
    }

    /// Where all are reached.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = String> {
        self.peers.values().map(|peer| peer.address.clone())
    }

    /// Whether these are most of those that vote.
    pub(crate) fn is_majority(&self, some: &BTreeSet<u64>) -> bool {
        let has_most = |group: &Vec<u64>| 2 * group.iter().filter(|id| some.contains(id)).count() > group.len();
        !self.voters.is_empty() && self.voters.iter().all(has_most)
    }

    /// How many vote.
    pub(crate) fn voters_count(&self) -> usize {
        self.voters.iter().flatten().collect::<BTreeSet<_>>().len()
    }
}

impl From<&Membership> for Members {
    fn from(membership: &Membership) -> Members {
        let voters = membership.get_joint_config().iter().map(|group| group.iter().copied().collect()).collect();
        let peers = membership.nodes().map(|(id, peer)| (*id, peer.clone())).collect();
        Members { voters, peers }
    }
}

impl From<&Members> for Membership {
    fn from(members: &Members) -> Membership {
        let groups: Vec<BTreeSet<u64>> = members.voters.iter().map(|group| group.iter().copied().collect()).collect();
        if groups.is_empty() {
            return Membership::default();
        }
        Membership::new(groups, members.peers.clone()).expect("it was a membership when it was written")
    }
}

impl From<&LogId> for At {
    fn from(id: &LogId) -> At {
        At { term: id.committed_leader_id().term, index: id.index() }
    }
}

impl From<At> for LogId {
    fn from(At { term, index }: At) -> LogId {
        LogId::new_term_index(term, index)
    }
}

impl From<&Vote> for Ballot {
    fn from(vote: &Vote) -> Ballot {
        let leader = vote.leader_id();
        Ballot { term: leader.term, member: leader.voted_for, is_committed: vote.is_committed() }
    }
}

impl From<Ballot> for Vote {
    fn from(Ballot { term, member, is_committed }: Ballot) -> Vote {
        if is_committed { Vote::new_committed(term, member) } else { Vote::new(term, member) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_fits_what_its_commits_have_reserved() {
        let most = u64::MAX;
        let round = Note::Round(Round { reign: most, first: most, last: most, now_ms: most, until_ms: most });
        assert!(to_bytes(&round).len() <= NOTE_BYTES_MAX);
    }

    #[test]
    fn a_layout_has_fixed_bytes_that_older_versions_refuse() {
        let known = Known {
            layout: Some(Layout { places: vec![vec![1, 2], vec![2]], leaving: [1].into() }),
            ..Known::default()
        };
        let bytes = b"\xdakvdp\x89\0\0\0\0\x82\x80\xa0\xf6\xa0\0\x82\x82\x82\x01\x02\x81\x02\x81\x01";
        assert_eq!(known.to_bytes(), &bytes[..]);
        assert_eq!(Known::from_bytes(bytes).unwrap(), known);
        assert!(from_bytes::<Known>(bytes).is_err(), "as older versions read it");
    }

    #[test]
    fn marks_and_records_have_fixed_bytes() {
        let (put, erase) = (b"\xa1\x41k\x41v", b"\xa1\x41k\xf6");
        let note =
            Note::Marked(Round { reign: 1, first: 2, last: 3, now_ms: 4, until_ms: 5 }, vec![put.to_vec().into()]);
        assert_eq!(to_bytes(&note), b"\x82\x0a\x82\x85\x01\x02\x03\x04\x05\x81\x45\xa1\x41k\x41v");
        let mut known = Known::default();
        crate::records::apply(&mut known.records, put).unwrap();
        assert_eq!(known.to_bytes(), &b"\x8a\0\0\0\0\x82\x80\xa0\xf6\xa0\0\xf6\xa1\x41k\x41v"[..]);
        assert_eq!(Known::from_bytes(&known.to_bytes()).unwrap(), known);
        crate::records::apply(&mut known.records, erase).unwrap();
        assert_eq!(known, Known::default());
    }

    #[test]
    fn what_is_remembered_comes_back() {
        let peer = |port: u64| Peer { address: format!("10.0.0.1:{port}") };
        let voters = vec![vec![1, 5], vec![5, 9]];
        let members = Members { voters, peers: [1, 5, 9].map(|id| (id, peer(id))).into() };
        assert_eq!(Members::from(&Membership::from(&members)), members);
        let note = Note::Members(members);
        assert_eq!(Note::of(&note.entry([])).unwrap(), note);
        for is_committed in [false, true] {
            let ballot = Ballot { term: 3, member: 5, is_committed };
            assert_eq!(Ballot::from(&Vote::from(ballot)), ballot);
        }
        assert!(from_bytes::<Note>(&[0x82, 0x18, 99, 0x80]).is_err(), "a note of a later version");
    }
}
