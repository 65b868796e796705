//! What members ask each other, as bytes. Entries are the journal's. Knows nothing of connections.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use kvd_journal::Encoded;
use minicbor::{Decode, Encode};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, TransferLeaderRequest, VoteRequest, VoteResponse};

use crate::entry::{from_encoded, to_log};
use crate::health::Health;
use crate::note::{At, Ballot, Peer, Tokens};
use crate::types::{Entry, LogId, Types};

/// A question to another member.
#[derive(Encode, Decode)]
pub(crate) enum Question {
    #[n(0)]
    Append(#[n(0)] Append),
    #[n(1)]
    Vote(#[n(0)] Candidate),
    /// Whether a vote would be given, without giving it.
    #[n(2)]
    WouldVote(#[n(0)] Candidate),
    #[n(3)]
    Lead(#[n(0)] Transfer),
    /// The log has no entries so old any more: fetch the newest snapshot, unless the named entry is applied. The address is the
    /// leader's, which may have joined while the follower was away. Older versions send only the vote.
    #[n(4)]
    Fetch(#[n(0)] Ballot, #[n(1)] Option<At>, #[n(2)] Option<Peer>),
    /// Some bytes of the newest snapshot.
    #[n(5)]
    Part(#[n(0)] Part),
    /// A number for a member that is to join.
    #[n(6)]
    Name,
    /// To be a member: it has the snapshot, and answers.
    #[n(7)]
    Enter(#[n(0)] Enter),
    /// To have all members know this of tokens.
    #[n(8)]
    Tokens(#[n(0)] Tokens),
    /// The member's word, which `reads` tells of.
    #[n(9)]
    Word,
    /// What a read has to find that begins now.
    #[n(10)]
    Newest(#[n(0)] Word),
    /// The health of the group, as its leader sees it.
    #[n(12)]
    Health,
    /// The member with this ID runs on an outdated directory, and must rejoin under a new ID.
    #[n(11)]
    Rejoin(#[n(0)] u64),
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
}

/// The code and the detail of an [`Alarm`](crate::Alarm).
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

/// A member's word: the newest term in which it has voted.
#[derive(Clone, Copy, Encode, Decode)]
pub(crate) struct Word {
    #[n(0)]
    pub(crate) member: u64,
    #[n(1)]
    pub(crate) term: u64,
}

/// What the leader's readers see.
#[derive(Encode, Decode)]
pub(crate) struct Newest {
    #[n(0)]
    pub(crate) revision: u64,
    /// By which they judge what has expired, in ms since 1970.
    #[n(1)]
    pub(crate) now_ms: u64,
    /// The newest entry, which may be about clients and not about keys.
    #[n(2)]
    pub(crate) index: u64,
}

#[derive(Encode, Decode)]
pub(crate) struct Enter {
    #[n(0)]
    pub(crate) id: u64,
    #[n(1)]
    pub(crate) peer: Peer,
    /// As in [`Answer`].
    #[n(2)]
    #[cbor(default)]
    pub(crate) level: u32,
}

/// Entries for the log. None of them says that the leader is there.
#[derive(Encode, Decode)]
pub(crate) struct Append {
    #[n(0)]
    vote: Ballot,
    /// The entry before the first.
    #[n(1)]
    before: Option<At>,
    #[n(2)]
    committed: Option<At>,
    #[n(3)]
    entries: Vec<Sent>,
    /// True if the leader does not take the response as proof that entries are on disk. Older versions omit it.
    #[n(4)]
    pub(crate) is_heartbeat: Option<bool>,
    /// True if a quorum follows the sender. Older versions omit it.
    #[n(5)]
    pub(crate) has_quorum: Option<bool>,
}

#[derive(Encode, Decode)]
struct Sent {
    #[n(0)]
    at: At,
    #[cbor(n(1), with = "minicbor::bytes")]
    bytes: Vec<u8>,
}

#[derive(Encode, Decode)]
pub(crate) struct Candidate {
    #[n(0)]
    vote: Ballot,
    #[n(1)]
    last: Option<At>,
    /// The leader has asked for it.
    #[n(2)]
    is_asked_for: bool,
}

#[derive(Encode, Decode)]
pub(crate) struct Transfer {
    #[n(0)]
    from: Ballot,
    #[n(1)]
    to: u64,
    #[n(2)]
    last: Option<At>,
}

/// Bytes of a snapshot's file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Part {
    /// The entry at its end; 0 for the newest one.
    #[n(0)]
    pub(crate) index: u64,
    #[n(1)]
    pub(crate) offset: u64,
    /// The size that the receiver wants. Older versions ignore it.
    #[n(2)]
    pub(crate) bytes: Option<u64>,
}

/// An answer, and what the member's clock says.
#[derive(Encode, Decode)]
pub(crate) struct Answer {
    /// The member that answers.
    #[n(0)]
    pub(crate) member: u64,
    #[n(1)]
    pub(crate) wall_ms: u64,
    #[n(2)]
    pub(crate) what: Answered,
    /// See [`LEVEL`](crate::note::LEVEL); 0 of the first version.
    #[n(3)]
    #[cbor(default)]
    pub(crate) level: u32,
    #[n(4)]
    pub(crate) status: Option<Status>,
}

#[derive(Encode, Decode)]
pub(crate) enum Answered {
    #[n(0)]
    Done,
    /// Of the entries only those up to this one.
    #[n(1)]
    DoneUpTo(#[n(0)] Option<At>),
    /// The entry before the first is another one here.
    #[n(2)]
    Conflict,
    /// Another member leads, or wants to.
    #[n(3)]
    Higher(#[n(0)] Ballot),
    #[n(4)]
    Voted(#[n(0)] Voted),
    #[n(5)]
    Part(#[n(0)] FilePart),
    /// Not now, for this reason.
    #[n(6)]
    Refused(#[n(0)] String),
    #[n(7)]
    Named(#[n(0)] Named),
    /// For the member that leads, which is there.
    #[n(8)]
    Elsewhere(#[n(0)] Peer),
    /// It is no member any more.
    #[n(9)]
    Removed,
    /// The term of a member's word.
    #[n(10)]
    Word(#[n(0)] u64),
    #[n(11)]
    Newest(#[n(0)] Newest),
    /// It does not lead, or not yet.
    #[n(12)]
    NotLeading,
    /// `None` if the member is not the leader.
    #[n(13)]
    Health(#[n(0)] Option<Health>),
}

#[derive(Encode, Decode)]
pub(crate) struct Named {
    #[n(0)]
    pub(crate) id: u64,
    /// The store's.
    #[n(1)]
    pub(crate) epoch: u32,
}

#[derive(Encode, Decode)]
pub(crate) struct Voted {
    #[n(0)]
    vote: Ballot,
    #[n(1)]
    is_granted: bool,
    #[n(2)]
    last: Option<At>,
}

#[derive(Encode, Decode)]
pub(crate) struct FilePart {
    /// The snapshot's last entry.
    #[n(0)]
    pub(crate) at: At,
    /// Bytes of the whole file.
    #[n(1)]
    pub(crate) file_bytes: u64,
    #[cbor(n(2), with = "minicbor::bytes")]
    pub(crate) bytes: Vec<u8>,
    /// In the first part, the snapshot's `Known::term_ends`.
    #[n(3)]
    pub(crate) term_ends: Option<Vec<At>>,
}

fn at(id: Option<&LogId>) -> Option<At> {
    id.map(At::from)
}

impl Question {
    /// Returns the size of the entries that the request carries.
    pub(crate) fn payload_bytes(&self) -> usize {
        if let Question::Append(append) = self { append.bytes() } else { 0 }
    }
}

impl Append {
    /// Of what is decided, others are told no more than up to `shown`.
    pub(crate) fn new(request: &AppendEntriesRequest<Types>, shown: At) -> Append {
        let sent = |entry: &Entry| Sent { at: At::from(&entry.log_id), bytes: to_log(entry).encoded.to_bytes().into() };
        Append {
            vote: Ballot::from(&request.vote),
            before: at(request.prev_log_id.as_ref()),
            committed: at(request.leader_commit.as_ref())
                .map(|committed| if committed.index < shown.index { committed } else { shown }),
            entries: request.entries.iter().map(sent).collect(),
            is_heartbeat: None,
            has_quorum: None,
        }
    }

    /// Of its entries.
    pub(crate) fn bytes(&self) -> usize {
        self.entries.iter().map(|entry| entry.bytes.len()).sum()
    }

    /// # Errors
    /// An entry is damaged, or of a newer version.
    pub(crate) fn into_request(self) -> io::Result<AppendEntriesRequest<Types>> {
        let entry = |Sent { at, bytes }: Sent| {
            let told = |what| io::Error::new(io::ErrorKind::InvalidData, format!("entry {}: {what}", at.index));
            from_encoded(at, Encoded::parse(&Bytes::from(bytes)).map_err(told)?)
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
        let VoteRequest { vote, last_log_id, leadership_transfer } = request;
        Candidate { vote: Ballot::from(vote), last: at(last_log_id.as_ref()), is_asked_for: *leadership_transfer }
    }

    /// The member that wants to lead.
    pub(crate) fn id(&self) -> u64 {
        self.vote.member
    }

    /// Whether the leader has asked it to.
    pub(crate) fn is_asked_for(&self) -> bool {
        self.is_asked_for
    }

    pub(crate) fn into_request(self) -> VoteRequest<Types> {
        let mut request = VoteRequest::new(self.vote.into(), self.last.map(LogId::from));
        request.leadership_transfer = self.is_asked_for;
        request
    }
}

impl Transfer {
    pub(crate) fn new(request: &TransferLeaderRequest<Types>) -> Transfer {
        let (from, to, last) = (request.from_leader(), request.to_node_id(), request.last_log_id());
        Transfer { from: Ballot::from(from), to: *to, last: at(last) }
    }

    pub(crate) fn into_request(self) -> TransferLeaderRequest<Types> {
        TransferLeaderRequest::new(self.from.into(), self.to, self.last.map(LogId::from))
    }
}

impl From<AppendEntriesResponse<Types>> for Answered {
    fn from(response: AppendEntriesResponse<Types>) -> Answered {
        match response {
            AppendEntriesResponse::Success => Answered::Done,
            AppendEntriesResponse::PartialSuccess(last) => Answered::DoneUpTo(at(last.as_ref())),
            AppendEntriesResponse::Conflict => Answered::Conflict,
            AppendEntriesResponse::HigherVote(vote) => Answered::Higher(Ballot::from(&vote)),
        }
    }
}

impl From<VoteResponse<Types>> for Answered {
    fn from(VoteResponse { vote, vote_granted, last_log_id }: VoteResponse<Types>) -> Answered {
        let last = at(last_log_id.as_ref());
        Answered::Voted(Voted { vote: Ballot::from(&vote), is_granted: vote_granted, last })
    }
}

impl Answered {
    /// # Errors
    /// It answers something else, or the member refuses.
    pub(crate) fn into_appended(self) -> io::Result<AppendEntriesResponse<Types>> {
        Ok(match self {
            Answered::Done => AppendEntriesResponse::Success,
            Answered::DoneUpTo(last) => AppendEntriesResponse::PartialSuccess(last.map(LogId::from)),
            Answered::Conflict => AppendEntriesResponse::Conflict,
            Answered::Higher(vote) => AppendEntriesResponse::HigherVote(vote.into()),
            other => return Err(other.refused()),
        })
    }

    /// # Errors
    /// As `into_appended`.
    pub(crate) fn into_voted(self) -> io::Result<VoteResponse<Types>> {
        match self {
            Answered::Voted(Voted { vote, is_granted, last }) => {
                Ok(VoteResponse { vote: vote.into(), vote_granted: is_granted, last_log_id: last.map(LogId::from) })
            }
            other => Err(other.refused()),
        }
    }

    /// Why there is no other answer.
    pub(crate) fn refused(self) -> io::Error {
        match self {
            Answered::Refused(why) => io::Error::other(why),
            _ => io::Error::new(io::ErrorKind::InvalidData, "a member answers something else than it was asked"),
        }
    }
}

#[cfg(test)]
mod tests;
