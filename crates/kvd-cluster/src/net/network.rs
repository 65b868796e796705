//! openraft's network. It ignores the timeouts that openraft suggests: they are as short as a heartbeat interval, and a late
//! response is still useful.

mod appends;

use std::future::{Future, ready};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::Stream;
use kvd_failpoints::failpoint;
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;

use crate::log::Log;
use crate::net::peers::{Kind, Peers};
use crate::net::quorum_space::QuorumSpace;
use crate::protocol::control::{LogPosition, Peer, WireVote};
use crate::protocol::types::{Types, Vote, payload_bytes};
use crate::protocol::wire::{Append, Candidate, PeerRequest, ResponseBody, Transfer};
use crate::raft::applier::LogApplier;
use crate::raft::machine::SnapshotSource;
use crate::runtime::load::Load;
use crate::runtime::offload::offload_if_large;

/// The slowest link that is supported: 1 MiB a second.
const LINK_BYTES_PER_MS: usize = 1 << 10;

/// The timeout of a request to fetch a snapshot. The follower responds without waiting for the end of its download, but the
/// request can queue behind the large entries of other partitions.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

type AppendResponse = Result<AppendResult<Types>, RPCError<Types>>;

#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) peers: Peers,
    pub(crate) applier: Arc<LogApplier>,
    pub(crate) log: Log,
    pub(crate) quorum_space: Arc<QuorumSpace>,
    /// The load of the node, if this member is a replica of a partition.
    pub(crate) load: Option<Arc<Load>>,
    pub(crate) election_timeout: Duration,
    /// The earliest time at which this member may start an election. Before that, a leader of 0.6 may still hold a
    /// lease that this member granted before restarting.
    pub(crate) campaigns_from: Instant,
}

/// openraft's client for one member.
pub(crate) struct Client {
    network: Network,
    to: u64,
    peer: Peer,
    kind: Kind,
}

impl Network {
    fn client(&self, to: u64, peer: &Peer, kind: Kind) -> Client {
        Client { network: self.clone(), to, peer: peer.clone(), kind }
    }

    fn pause(&self) -> Duration {
        self.election_timeout / 10
    }
}

impl Client {
    async fn request(&self, kind: Kind, request: PeerRequest, within: Duration) -> io::Result<ResponseBody> {
        self.network.peers.request((self.to, &self.peer), kind, &request, within).await
    }

    /// Sends a request over the heartbeat connection. openraft issues votes and leadership transfers through its
    /// replication client, whose connection would make them wait for the follower's disk.
    async fn request_urgently(&self, request: PeerRequest) -> io::Result<ResponseBody> {
        self.request(Kind::Heartbeat, request, self.network.election_timeout).await
    }

    /// Returns the ID of the member at the follower's address if that member runs on an outdated data directory. This
    /// happens if the follower has lost log entries, or if a member that it replaced has restarted.
    fn outdated_id(&self) -> Option<u64> {
        let members = self.network.applier.members();
        self.network.peers.followers.with(self.to, |follower| {
            let replaced = follower.displaced_by.filter(|id| *id < self.to && members.peer(*id).is_none());
            replaced.or((follower.has_lost_log && follower.displaced_by.is_none()).then_some(self.to))
        })
    }

    /// Closes the connections to the follower's address if a different voter responded there. Reconnecting resolves the
    /// host name again, in case the DNS record was stale.
    fn reconnect_if_misdirected(&self) {
        let members = self.network.applier.members();
        let peers = &self.network.peers;
        let is_elsewhere = |id: &mut u64| members.votes(*id) && members.peer(*id) != Some(&self.peer);
        if peers.followers.with(self.to, |follower| follower.displaced_by.take_if(is_elsewhere)).is_some() {
            peers.transport.reconnect(&self.peer);
        }
    }

    /// Sends entries, but fails as soon as they are to be purged. openraft would otherwise postpone the purge for as long as a
    /// slow follower stays behind. After the error, it sends a snapshot.
    ///
    /// `visible` is the last entry that is visible on this member. `bytes_ahead` is the size of the earlier appends in flight.
    async fn append_unless_purged(
        &self,
        rpc: AppendEntriesRequest<Types>,
        visible: LogPosition,
        bytes_ahead: usize,
    ) -> AppendResponse {
        let first = rpc.entries.first().map(|entry| entry.log_id.index());
        let cut_off = async {
            self.network.log.wait_cut_off(first?).await;
            Some(io::Error::other("the follower needs purged entries"))
        };

        let response = tokio::select! {
            biased;
            Some(error) = cut_off => Err(error),
            response = self.append(rpc, visible, bytes_ahead) => response,
        };
        response.map_err(|error| unreachable(&error).into())
    }

    async fn append(
        &self,
        rpc: AppendEntriesRequest<Types>,
        visible: LogPosition,
        bytes_ahead: usize,
    ) -> io::Result<AppendResult<Types>> {
        let Network { peers, applier, election_timeout, .. } = &self.network;
        if let Some(id) = self.outdated_id() {
            return Err(self.request_urgently(PeerRequest::Rejoin(id)).await?.into_error());
        }
        self.reconnect_if_misdirected();

        // `reads` requires that no follower makes a commit visible before the leader does.
        let visible =
            if failpoint!(CommitAnnouncedEarly) { LogPosition { index: u64::MAX, ..visible } } else { visible };
        let bytes = rpc.entries.iter().map(payload_bytes).sum();
        let mut append = offload_if_large(bytes, || Append::new(&rpc, visible));
        let is_heartbeat = self.kind == Kind::Heartbeat;
        append.is_heartbeat = is_heartbeat.then_some(true);
        append.has_quorum = applier.current_leadership().map(|_| true);

        let term = WireVote::from(&rpc.vote).term;
        let previous = rpc.prev_log_id;
        let last = rpc.last_log_id();
        // Determine whether the follower has already acknowledged the previous entry, which is always true for a
        // heartbeat. Check before sending, because an acknowledgement on another connection could arrive before a
        // legitimate conflict response.
        let is_acknowledged = |index| peers.followers.with(self.to, |follower| follower.has_acknowledged(term, index));
        let was_acknowledged = previous.is_some_and(|id| is_heartbeat || is_acknowledged(id.index()));

        let within = 2 * *election_timeout + Duration::from_millis(((bytes_ahead + bytes) / LINK_BYTES_PER_MS) as u64);
        let sent = Instant::now();
        let response = self.request(self.kind, PeerRequest::Append(append), within).await?;
        let response = response.into_appended(previous, last)?;

        match &response {
            Ok(accepted) => {
                let index = accepted.map_or(0, |id| id.index());
                peers.followers.with(self.to, |follower| {
                    follower.acknowledge(term, index);
                    if is_heartbeat {
                        follower.round_trip = Some(sent.elapsed());
                    }
                });
                self.network.quorum_space.note_response(self.to);
                applier.leases.holders.note_acknowledgement();
            }
            Err(AppendError::Conflict { .. }) if was_acknowledged => {
                peers.followers.note_lost_log(self.to);
                return Err(io::Error::other("the follower has lost entries that it had acknowledged"));
            }
            Err(_) => {}
        }
        Ok(response)
    }
}

fn unreachable(error: &io::Error) -> Unreachable<Types> {
    Unreachable::from_string(error)
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: u64, node: &Peer) -> Client {
        self.client(target, node, Kind::Log)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Peer) -> Client {
        self.client(target, node, Kind::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &Peer) -> Client {
        self.client(target, node, Kind::Snapshot)
    }
}

impl RaftNetworkV2<Types> for Client {
    type SnapshotData = SnapshotSource;

    async fn append_entries(&mut self, rpc: AppendEntriesRequest<Types>, _: RPCOption) -> AppendResponse {
        self.append_unless_purged(rpc, self.network.applier.last_applied(), 0).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendResponse>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        match self.kind {
            Kind::Log => Box::pin(ready(Ok(appends::pipeline(self, Box::pin(requests))))),
            _ => stream_append_sequential(self, requests, option),
        }
    }

    async fn vote(&mut self, rpc: VoteRequest<Types>, _: RPCOption) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let response = self.request_urgently(PeerRequest::Vote(Candidate::new(&rpc))).await;
        response.and_then(ResponseBody::into_voted).map_err(|error| unreachable(&error).into())
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        if Instant::now() < self.network.campaigns_from {
            return Err(
                unreachable(&io::Error::other("this member has just started, and does not campaign yet")).into()
            );
        }

        let response = self.request_urgently(PeerRequest::PreVote(Candidate::new(&rpc))).await;
        response.and_then(ResponseBody::into_voted).map_err(|error| unreachable(&error).into())
    }

    /// Asks the follower to download a snapshot. openraft repeats the request until the follower has restarted with it.
    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<Types, SnapshotSource>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let vote = WireVote::from(&vote);
        let needed = snapshot.meta.last_log_id.as_ref().map(LogPosition::from);
        let request = PeerRequest::Fetch(vote, needed, self.network.applier.members().peer(vote.member).cloned());
        tokio::select! {
            closed = cancel => Err(closed.into()),
            response = self.request(Kind::Snapshot, request, SNAPSHOT_TIMEOUT) => match response {
                Ok(ResponseBody::HigherVote(vote)) => Ok(SnapshotResponse::new(vote.into())),
                Ok(other) => Err(unreachable(&other.into_error()).into()),
                Err(error) => Err(unreachable(&error).into()),
            },
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<Types>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        match self.request_urgently(PeerRequest::TransferLeadership(Transfer::new(&req))).await {
            Ok(ResponseBody::Done) => Ok(Ok(())),
            Ok(other) => Err(unreachable(&other.into_error()).into()),
            Err(error) => Err(unreachable(&error).into()),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(self.network.pause())))
    }
}
