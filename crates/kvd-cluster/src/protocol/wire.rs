//! The CBOR messages that members exchange. Log entries use the journal's encoding.

mod entry_bytes;

use std::collections::BTreeMap;
use std::io;

use kvd_journal::{Encoded, GatherBuffer};
use minicbor::{Decode, Encode};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest, VoteResponse,
};

use crate::protocol::control::{LogPosition, Peer, WireVote};
use crate::protocol::entry::{from_encoded, to_log};
use crate::protocol::replicated::ReplicatedEntries;
use crate::protocol::types::{Entry, LogId, Types, Vote};

/// A request to another member.
#[derive(Encode, Decode)]
pub(crate) enum PeerRequest {
    #[n(0)]
    Append(#[n(0)] Append),
    #[n(1)]
    Vote(#[n(0)] Candidate),
    /// A Raft pre-vote request, which asks whether a vote would be granted.
    #[n(2)]
    PreVote(#[n(0)] Candidate),
    #[n(3)]
    TransferLeadership(#[n(0)] Transfer),
    /// Asks a follower to download the latest snapshot, unless it has applied the given entry, because the entries it
    /// needs were purged. The address is the leader's, which may have joined while the follower was down.
    #[n(4)]
    Fetch(#[n(0)] WireVote, #[n(1)] Option<LogPosition>, #[n(2)] Option<Peer>),
    /// Requests a part of a snapshot file.
    #[n(5)]
    Part(#[n(0)] Part),
    /// Requests an ID for a joining member.
    #[n(6)]
    AllocateId,
    /// Asks the leader to add the sender, which has a snapshot and is accepting requests.
    #[n(7)]
    Enter(#[n(0)] Enter),
    /// Asks the leader to change replicated entries, unless it leads in a later term than this one.
    #[n(8)]
    ChangeEntries(#[n(0)] ReplicatedEntries, #[n(1)] u64),
    /// Requests the latest term in which the member has voted. See `reads`.
    #[n(9)]
    Word,
    /// Requests the leader's read index.
    #[n(10)]
    ReadIndex(#[n(0)] TermReport),
    /// Asks a follower to preallocate this many bytes of its log. It is sent only to followers that report their space.
    #[n(15)]
    Allocate(#[n(0)] u64),
    /// Requests the health of the Raft group from its leader.
    #[n(12)]
    Health,
    /// Notifies the member with this ID that its data directory is outdated and that it must rejoin under a new ID.
    #[n(11)]
    Rejoin(#[n(0)] u64),
    /// Tests the link to the receiver, and requests its view in return. A member of 0.6 refuses it.
    #[n(13)]
    Probe(#[n(0)] View),
    /// Asks the leader of the sender's term for a read lease. A member of 0.6 refuses it.
    #[n(14)]
    Lease(#[n(0)] TermReport),
    /// Asks a member to back a read lease of this term. A member of 0.6 refuses it.
    #[n(16)]
    Promise(#[n(0)] u64),
}

/// The state of one member's links. See `net::reachability`.
#[derive(Clone, Encode, Decode)]
pub(crate) struct View {
    /// The member's peer address.
    #[n(0)]
    pub(crate) address: String,
    /// The links by the peer address of the other member.
    #[n(1)]
    pub(crate) links: BTreeMap<String, Link>,
}

#[derive(Clone, Encode, Decode)]
pub(crate) struct Link {
    /// The state of the connections that the member opens.
    #[n(0)]
    pub(crate) outgoing: LinkState,
    /// The state of the worse direction.
    #[n(1)]
    pub(crate) both_ways: LinkState,
    /// Why the outgoing direction is broken, if it is.
    #[n(2)]
    pub(crate) cause: Option<String>,
    /// Whether the other member's probes or responses keep arriving.
    #[n(3)]
    pub(crate) is_running: bool,
}

/// How the probes of the last election timeout have ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub(crate) enum LinkState {
    /// All have failed.
    #[n(0)]
    Broken,
    #[n(1)]
    Doubtful,
    /// All have succeeded.
    #[n(2)]
    Steady,
}

/// A member's own status, which it sends in response to a heartbeat and with an error.
#[derive(Clone, Default, Encode, Decode)]
pub(crate) struct Status {
    #[n(0)]
    pub(crate) problem: Option<Problem>,
    /// The settings that must be equal on all members.
    #[n(1)]
    pub(crate) settings: BTreeMap<String, String>,
    #[n(2)]
    pub(crate) checksum: Option<Checksum>,
    #[n(3)]
    pub(crate) shortage: Option<DiskShortage>,
}

/// The state of a disk that is nearly full.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub(crate) enum DiskShortage {
    /// The log can grow by no more than a few segments.
    #[n(0)]
    Low,
    /// A large allocation has failed recently, and would fail again.
    #[n(1)]
    RefusesLargeWrites,
}

/// The preallocated space of a follower's log. See `quorum_space`.
#[derive(Clone, Copy, Encode, Decode)]
pub(crate) struct LogSpace {
    /// The index of the entry after which the space begins.
    #[n(0)]
    pub(crate) last: u64,
    #[n(1)]
    pub(crate) free_bytes: u64,
    /// The part of `free_bytes` that is kept for deletes.
    #[n(2)]
    pub(crate) headroom_bytes: u64,
    /// Whether the follower cannot allocate more space.
    #[n(3)]
    pub(crate) is_full: bool,
    /// Whether the next entry did not fit.
    #[n(4)]
    pub(crate) is_stuck: bool,
}

impl PeerRequest {
    /// Returns whether the response carries the follower's [`LogSpace`].
    pub(crate) fn asks_for_space(&self) -> bool {
        matches!(self, PeerRequest::Append(_) | PeerRequest::Allocate(_))
    }
}

/// The state of a Raft group, as its leader sees it. It changes only when a member's condition does.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Health {
    /// The number of voting members.
    #[n(0)]
    pub voters: u32,
    /// The number of voters that are reachable and up to date, including the leader.
    #[n(1)]
    pub current: u32,
    #[n(2)]
    pub alarms: Vec<Alarm>,
    /// Why the group refuses writes.
    #[n(3)]
    pub refusals: Vec<Alarm>,
}

/// A problem of one member.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Alarm {
    /// The member's ID in its Raft group.
    #[n(0)]
    pub member: u64,
    /// The member's peer address.
    #[n(1)]
    pub address: String,
    /// A stable name for the kind of problem, such as `unreachable`.
    #[n(2)]
    pub code: String,
    /// A description of the problem and its remedy.
    #[n(3)]
    pub detail: String,
}

/// The code and the detail of an [`Alarm`].
#[derive(Clone, Encode, Decode)]
pub(crate) struct Problem {
    #[n(0)]
    pub(crate) code: String,
    #[n(1)]
    pub(crate) detail: String,
}

/// The checksum of a member's store at the checkpoint with this index.
#[derive(Clone, Copy, Encode, Decode)]
pub(crate) struct Checksum {
    #[n(0)]
    pub(crate) index: u64,
    #[n(1)]
    pub(crate) value: u64,
}

/// The latest term in which a member has voted.
#[derive(Clone, Copy, Debug, Encode, Decode)]
pub struct TermReport {
    #[n(0)]
    pub(crate) member: u64,
    #[n(1)]
    pub(crate) term: u64,
}

/// The read index: the state that is visible to readers on the leader.
#[derive(Encode, Decode)]
pub(crate) struct ReadIndex {
    #[n(0)]
    pub(crate) revision: u64,
    /// The time that the leader's readers use for expiry, in ms since the Unix epoch.
    #[n(1)]
    pub(crate) now_ms: u64,
    /// The index of the last applied entry, which may change replicated entries rather than keys.
    #[n(2)]
    pub(crate) index: u64,
}

/// The grant of a read lease. Its times are in ms since the Unix epoch.
#[derive(Encode, Decode)]
pub(crate) struct LeaseGrant {
    /// The index of the leader's last entry.
    #[n(0)]
    pub(crate) last_index: u64,
    /// The time that the leader's clock would show without its limit.
    #[n(1)]
    pub(crate) clock_ms: u64,
    #[n(2)]
    pub(crate) limit_ms: u64,
    /// The time that the leader's readers use for expiry.
    #[n(3)]
    pub(crate) readers_ms: u64,
}

#[derive(Encode, Decode)]
pub(crate) struct Enter {
    #[n(0)]
    pub(crate) id: u64,
    #[n(1)]
    pub(crate) peer: Peer,
    /// The sender's feature level.
    #[n(2)]
    #[cbor(default)]
    pub(crate) level: u32,
}

/// A Raft AppendEntries request. Without entries, it is a heartbeat.
#[derive(Encode, Decode)]
pub(crate) struct Append {
    #[n(0)]
    vote: WireVote,
    /// The entry that precedes `entries` in the leader's log.
    #[n(1)]
    before: Option<LogPosition>,
    #[n(2)]
    committed: Option<LogPosition>,
    #[n(3)]
    entries: Vec<WireEntry>,
    /// True if the leader does not take the response as proof that entries are on disk.
    #[n(4)]
    pub(crate) is_heartbeat: Option<bool>,
    /// True if a quorum follows the sender.
    #[n(5)]
    pub(crate) has_quorum: Option<bool>,
}

#[derive(Encode, Decode)]
struct WireEntry {
    #[n(0)]
    at: LogPosition,
    #[cbor(n(1), with = "entry_bytes")]
    bytes: GatherBuffer,
}

#[derive(Encode, Decode)]
pub(crate) struct Candidate {
    #[n(0)]
    vote: WireVote,
    #[n(1)]
    last: Option<LogPosition>,
    /// Whether the election is part of a leadership transfer.
    #[n(2)]
    is_asked_for: bool,
}

#[derive(Encode, Decode)]
pub(crate) struct Transfer {
    #[n(0)]
    from: WireVote,
    #[n(1)]
    to: u64,
    #[n(2)]
    last: Option<LogPosition>,
}

/// A request for a range of a snapshot file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Part {
    /// The snapshot's last log index, or 0 for the latest snapshot.
    #[n(0)]
    pub(crate) index: u64,
    #[n(1)]
    pub(crate) offset: u64,
    /// The size that the receiver wants. `None` asks for the smallest size.
    #[n(2)]
    pub(crate) bytes: Option<u64>,
}

/// A response, with the responder's ID, system clock, feature level and status.
#[derive(Encode, Decode)]
pub(crate) struct PeerResponse {
    #[n(0)]
    pub(crate) member: u64,
    #[n(1)]
    pub(crate) wall_ms: u64,
    #[n(2)]
    pub(crate) what: ResponseBody,
    /// The responder's feature level (see [`LEVEL`](crate::protocol::control::LEVEL)). It is absent in the responses of the
    /// first release, which must still be decoded to be refused.
    #[n(3)]
    #[cbor(default)]
    pub(crate) level: u32,
    #[n(4)]
    pub(crate) status: Option<Status>,
    /// Absent in the responses of version 0.6.
    #[n(5)]
    pub(crate) space: Option<LogSpace>,
}

#[derive(Encode, Decode)]
pub(crate) enum ResponseBody {
    #[n(0)]
    Done,
    /// Only the entries up to this one were appended.
    #[n(1)]
    DoneUpTo(#[n(0)] Option<LogPosition>),
    /// The follower's log does not contain the entry that precedes the new entries.
    #[n(2)]
    Conflict,
    /// The responder has a higher vote: another member is the leader or a candidate.
    #[n(3)]
    HigherVote(#[n(0)] WireVote),
    #[n(4)]
    Voted(#[n(0)] Voted),
    #[n(5)]
    Part(#[n(0)] FilePart),
    /// The request failed with this message.
    #[n(6)]
    Refused(#[n(0)] String),
    #[n(7)]
    Named(#[n(0)] AllocatedId),
    /// A redirect to the leader at this address.
    #[n(8)]
    Redirect(#[n(0)] Peer),
    /// The requester has been removed from the cluster.
    #[n(9)]
    Removed,
    /// The latest term in which the responder has voted.
    #[n(10)]
    Word(#[n(0)] u64),
    #[n(11)]
    ReadIndex(#[n(0)] ReadIndex),
    /// The responder is not the leader, or not yet.
    #[n(12)]
    NotLeader,
    /// The health of the Raft group, or `None` if the responder is not the leader.
    #[n(13)]
    Health(#[n(0)] Option<Health>),
    #[n(14)]
    View(#[n(0)] View),
    #[n(15)]
    Lease(#[n(0)] LeaseGrant),
}

#[derive(Encode, Decode)]
pub(crate) struct AllocatedId {
    #[n(0)]
    pub(crate) id: u64,
    #[n(1)]
    pub(crate) epoch: u32,
}

#[derive(Encode, Decode)]
pub(crate) struct Voted {
    #[n(0)]
    vote: WireVote,
    #[n(1)]
    is_granted: bool,
    #[n(2)]
    last: Option<LogPosition>,
}

#[derive(Encode, Decode)]
pub(crate) struct FilePart {
    /// The snapshot's last entry.
    #[n(0)]
    pub(crate) at: LogPosition,
    /// The size of the entire file.
    #[n(1)]
    pub(crate) file_bytes: u64,
    #[cbor(n(2), with = "minicbor::bytes")]
    pub(crate) bytes: Vec<u8>,
    /// In the first part, the snapshot's `ClusterMetadata::term_ends`.
    #[n(3)]
    pub(crate) term_ends: Option<Vec<LogPosition>>,
}

fn at(id: Option<&LogId>) -> Option<LogPosition> {
    id.map(LogPosition::from)
}

impl PeerRequest {
    /// Returns the size of the entries that the request carries.
    pub(crate) fn payload_bytes(&self) -> usize {
        if let PeerRequest::Append(append) = self { append.bytes() } else { 0 }
    }

    /// Encodes the request without copying the large values of its entries, which every follower would need once more.
    pub(crate) fn gather(&self) -> GatherBuffer {
        let entries = if let PeerRequest::Append(append) = self { &append.entries[..] } else { &[] };
        entry_bytes::gather(self, entries.iter().map(|entry| &entry.bytes))
    }
}

impl Append {
    /// Builds the request, capping the commit index at `visible`, the last entry that is visible on the leader.
    pub(crate) fn new(request: &AppendEntriesRequest<Types>, visible: LogPosition) -> Append {
        let to_wire =
            |entry: &Entry| WireEntry { at: LogPosition::from(&entry.log_id), bytes: to_log(entry).encoded.gather() };
        Append {
            vote: WireVote::from(&request.vote),
            before: at(request.prev_log_id.as_ref()),
            committed: at(request.leader_commit.as_ref())
                .map(|committed| if committed.index < visible.index { committed } else { visible }),
            entries: request.entries.iter().map(to_wire).collect(),
            is_heartbeat: None,
            has_quorum: None,
        }
    }

    /// Returns the total size of the entries.
    pub(crate) fn bytes(&self) -> usize {
        self.entries.iter().map(|entry| entry.bytes.len()).sum()
    }

    /// Decodes the entries. Fails if one is damaged or needs a newer version.
    pub(crate) fn into_request(self) -> io::Result<AppendEntriesRequest<Types>> {
        let entry = |WireEntry { at, bytes }: WireEntry| {
            let invalid_data = |what| io::Error::new(io::ErrorKind::InvalidData, format!("entry {}: {what}", at.index));
            from_encoded(at, Encoded::parse(&bytes.into_bytes()).map_err(invalid_data)?)
        };
        Ok(AppendEntriesRequest {
            vote: self.vote.into(),
            prev_log_id: self.before.map(LogId::from),
            entries: self.entries.into_iter().map(entry).collect::<io::Result<_>>()?,
            leader_commit: self.committed.map(LogId::from),
        })
    }
}

impl Candidate {
    pub(crate) fn new(request: &VoteRequest<Types>) -> Candidate {
        let VoteRequest { vote, last_log_id, leadership_transfer_from } = request;
        let is_asked_for = leadership_transfer_from.is_some();
        Candidate { vote: WireVote::from(vote), last: at(last_log_id.as_ref()), is_asked_for }
    }

    /// Returns the candidate's member ID.
    pub(crate) fn id(&self) -> u64 {
        self.vote.member
    }

    /// Returns whether the election is part of a leadership transfer.
    pub(crate) fn is_asked_for(&self) -> bool {
        self.is_asked_for
    }

    /// Builds the request for a member whose own vote is `current`.
    ///
    /// Only the leader of the preceding term can have started a transfer. A delayed transfer therefore cannot end the lease
    /// of a later leader.
    pub(crate) fn into_request(self, current: Vote) -> VoteRequest<Types> {
        let follows_current = self.vote.term.checked_sub(1) == Some(current.leader_id().term);

        let mut request = VoteRequest::new(self.vote.into(), self.last.map(LogId::from));
        request.leadership_transfer_from = (self.is_asked_for && follows_current).then_some(current);
        request
    }
}

impl Transfer {
    pub(crate) fn new(request: &TransferLeaderRequest<Types>) -> Transfer {
        let from = request.from_leader();
        let to = request.to_node_id();
        let last = request.last_log_id();
        Transfer { from: WireVote::from(from), to: *to, last: at(last) }
    }

    pub(crate) fn into_request(self) -> TransferLeaderRequest<Types> {
        TransferLeaderRequest::new(self.from.into(), self.to, self.last.map(LogId::from))
    }
}

impl From<AppendResult<Types>> for ResponseBody {
    fn from(result: AppendResult<Types>) -> ResponseBody {
        match result {
            Ok(_) => ResponseBody::Done,
            Err(AppendError::Conflict { .. }) => ResponseBody::Conflict,
            Err(AppendError::HigherVote(vote)) => ResponseBody::HigherVote(WireVote::from(&vote)),
        }
    }
}

impl From<VoteResponse<Types>> for ResponseBody {
    fn from(VoteResponse { vote, vote_granted, last_log_id }: VoteResponse<Types>) -> ResponseBody {
        let last = at(last_log_id.as_ref());
        ResponseBody::Voted(Voted { vote: WireVote::from(&vote), is_granted: vote_granted, last })
    }
}

impl ResponseBody {
    /// Converts to the result of appending the entries after `previous`, up to `last`. Fails on an error or on any other type
    /// of response.
    pub(crate) fn into_appended(self, previous: Option<LogId>, last: Option<LogId>) -> io::Result<AppendResult<Types>> {
        Ok(match (self, previous) {
            (ResponseBody::Done, _) => Ok(last),
            (ResponseBody::DoneUpTo(accepted), _) => Ok(accepted.map(LogId::from)),
            (ResponseBody::Conflict, Some(log_id)) => Err(AppendError::Conflict { log_id, hint: None }),
            (ResponseBody::HigherVote(vote), _) => Err(AppendError::HigherVote(vote.into())),
            (other, _) => return Err(other.into_error()),
        })
    }

    /// Converts to a vote response. Fails on an error or on any other type of response.
    pub(crate) fn into_voted(self) -> io::Result<VoteResponse<Types>> {
        match self {
            ResponseBody::Voted(Voted { vote, is_granted, last }) => {
                Ok(VoteResponse { vote: vote.into(), vote_granted: is_granted, last_log_id: last.map(LogId::from) })
            }
            other => Err(other.into_error()),
        }
    }

    /// Converts an error response, or a response of an unexpected type, into an error.
    pub(crate) fn into_error(self) -> io::Error {
        match self {
            ResponseBody::Refused(reason) => io::Error::other(reason),
            _ => io::Error::new(io::ErrorKind::InvalidData, "a member sent an unexpected type of response"),
        }
    }
}

#[cfg(test)]
mod tests;
