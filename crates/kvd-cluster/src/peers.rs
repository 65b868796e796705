//! Asking other members, for openraft. What carries a question there, and back its answer, is told from outside.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::OptionalSend;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;
use tokio::sync::watch;

use crate::clock::Clocks;
use crate::helm::Helm;
use crate::levels::Levels;
use crate::machine::Carried;
use crate::note::{Ballot, Peer, from_bytes, to_bytes};
use crate::types::{Types, Vote};
use crate::wire::{Answer, Answered, Append, Candidate, Question, Transfer};

/// How fast a link is at least: 1 MiB a second.
const LINK_BYTES_PER_MS: u64 = 1 << 10;

/// An answer that is waited for.
pub type Asked = Pin<Box<dyn Future<Output = io::Result<Bytes>> + Send>>;

/// What a question is about: each kind may have a connection of its own, so that none waits behind another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    /// Entries.
    Log,
    /// Whether the leader is there, and who is to lead.
    Talk,
    /// A snapshot, which takes long.
    Snapshot,
    /// The health of the group, for monitoring.
    Health,
    /// What the reads of one thread wait for.
    Reads(usize),
}

/// Brings questions to other members.
pub trait Carrier: Send + Sync + 'static {
    /// Brings one to a member, which answers by [`Cluster::answer`](crate::Cluster::answer). No question is brought twice.
    fn ask(&self, to: u64, peer: &Peer, kind: Kind, question: Bytes, within: Duration) -> Asked;
}

/// Asks any member.
#[derive(Clone)]
pub(crate) struct Peers {
    pub(crate) carrier: Arc<dyn Carrier>,
    pub(crate) clocks: Arc<Clocks>,
    /// How long to leave a member alone that could not be reached.
    pub(crate) pause: Duration,
    /// Set when another one says that this member was taken out of the cluster.
    pub(crate) is_removed: Arc<watch::Sender<bool>>,
    /// What each member that has answered understands.
    pub(crate) levels: Arc<Levels>,
}

/// The same for openraft.
pub(crate) struct Network {
    pub(crate) peers: Peers,
    pub(crate) helm: Arc<Helm>,
}

/// Asks one.
pub(crate) struct Link {
    peers: Peers,
    helm: Arc<Helm>,
    to: u64,
    peer: Peer,
    kind: Kind,
}

impl Peers {
    /// Whether a member has said that it understands less. One that is gone learns what it has missed, or says that it can't.
    pub(crate) fn is_below(&self, member: u64, level: u32) -> bool {
        self.levels.of(member).is_some_and(|its| its < level)
    }

    /// # Errors
    /// The member was not reached, or has not answered in time.
    pub(crate) async fn ask(
        &self,
        (to, peer): (u64, &Peer),
        kind: Kind,
        question: &Question,
        within: Duration,
    ) -> io::Result<Answered> {
        let answer = self.carrier.ask(to, peer, kind, to_bytes(question).into(), within).await?;
        let Answer { member, wall_ms, what, level } = from_bytes(&answer)?;
        // 0: whoever is there.
        if to != 0 && member != to {
            let address = &peer.address;
            return Err(io::Error::other(format!("{address} is member {member}, and not {to} as the cluster has it")));
        }
        self.clocks.note(to, wall_ms);
        self.levels.note(member, level);
        if matches!(what, Answered::Removed) {
            self.is_removed.send_replace(true);
        }
        Ok(what)
    }
}

impl Network {
    fn link(&self, to: u64, peer: &Peer, kind: Kind) -> Link {
        Link { peers: self.peers.clone(), helm: Arc::clone(&self.helm), to, peer: peer.clone(), kind }
    }
}

impl Link {
    /// Asks who is to lead. openraft does so by the link for entries, where such a question would wait until they are on disk.
    async fn talk(&self, question: Question, option: &RPCOption) -> io::Result<Answered> {
        self.peers.ask((self.to, &self.peer), Kind::Talk, &question, option.soft_ttl()).await
    }
}

fn unreachable(error: &io::Error) -> Unreachable<Types> {
    Unreachable::from_string(error)
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Link;

    async fn new_client(&mut self, target: u64, node: &Peer) -> Link {
        self.link(target, node, Kind::Log)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Peer) -> Link {
        self.link(target, node, Kind::Talk)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &Peer) -> Link {
        self.link(target, node, Kind::Snapshot)
    }
}

impl RaftNetworkV2<Types> for Link {
    type SnapshotData = Carried;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<Types>, RPCError<Types>> {
        // No member shows a commit before this one does: `reads` counts on it.
        let committed = rpc.leader_commit.as_ref().map(|committed| committed.index());
        let append = Append::new(&rpc, self.helm.applies(committed, self.peers.pause).await);
        // A large value takes its time on a slow link, and nothing could be decided behind it if it never came.
        let within = option.soft_ttl() + Duration::from_millis(append.bytes() as u64 / LINK_BYTES_PER_MS);
        let asked = self.peers.ask((self.to, &self.peer), self.kind, &Question::Append(append), within).await;
        asked.and_then(Answered::into_appended).map_err(|error| unreachable(&error).into())
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let asked = self.talk(Question::Vote(Candidate::new(&rpc)), &option).await;
        asked.and_then(Answered::into_voted).map_err(|error| unreachable(&error).into())
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let asked = self.talk(Question::WouldVote(Candidate::new(&rpc)), &option).await;
        asked.and_then(Answered::into_voted).map_err(|error| unreachable(&error).into())
    }

    /// The other member fetches it, since it knows what it can take; then it starts again, and this question is not answered.
    async fn full_snapshot(
        &mut self,
        vote: Vote,
        _: SnapshotOf<Types, Carried>,
        _: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let question = Question::Fetch(Ballot::from(&vote));
        match self.peers.ask((self.to, &self.peer), self.kind, &question, option.soft_ttl()).await {
            Ok(Answered::Higher(vote)) => Ok(SnapshotResponse::new(vote.into())),
            Ok(other) => Err(unreachable(&other.refused()).into()),
            Err(error) => Err(unreachable(&error).into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        match self.talk(Question::Lead(Transfer::new(&req)), &option).await {
            Ok(Answered::Done) => Ok(Ok(())),
            Ok(other) => Err(unreachable(&other.refused()).into()),
            Err(error) => Err(unreachable(&error).into()),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(self.peers.pause)))
    }
}
