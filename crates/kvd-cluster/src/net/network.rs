//! openraft's network. It ignores the timeouts that openraft suggests: they are as short as a heartbeat interval, and a late
//! response is still useful.
//!
//! `is_superseded` answers some requests without sending them, so openraft can overestimate how recently it heard from a
//! follower. No read may therefore rely on its ReadIndex, and lease reads also check `followers`.

use std::future::{Future, ready};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{Stream, StreamExt as _};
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
use crate::protocol::control::{LogPosition, Peer, WireVote};
use crate::protocol::types::{Types, Vote, payload_bytes};
use crate::protocol::wire::{Append, Candidate, PeerRequest, ResponseBody, Transfer};
use crate::raft::applier::LogApplier;
use crate::raft::followers::Follower;
use crate::raft::machine::SnapshotSource;
use crate::runtime::load::Load;
use crate::runtime::offload::offload_if_large;

/// The slowest link that is supported: 1 MiB a second.
const LINK_BYTES_PER_MS: usize = 1 << 10;

/// The timeout of a snapshot request. It is long because followers of older versions respond only after downloading the
/// entire snapshot, and a retry would start a second download.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// How long a busy leader may wait before it announces a commit to followers.
const COMMIT_DELAY_MAX: Duration = Duration::from_millis(50);

type AppendResponse = Result<AppendResult<Types>, RPCError<Types>>;

#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) peers: Peers,
    pub(crate) applier: Arc<LogApplier>,
    pub(crate) log: Log,
    /// The load of the node, if this member is a replica of a partition.
    pub(crate) load: Option<Arc<Load>>,
    pub(crate) election_timeout: Duration,
    /// The earliest time at which this member may start an election. Before that, the leader may still hold a lease
    /// that this member granted before restarting.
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

    /// Delays a request that only announces a commit, if the next batch is already waiting or the node is busy. Returns whether
    /// the request is no longer needed, because the next entry carries the commit index too.
    async fn is_superseded(&self, rpc: &AppendEntriesRequest<Types>) -> bool {
        let Network { peers, applier, log, load, .. } = &self.network;
        let Some(previous) = rpc.prev_log_id.filter(|_| rpc.entries.is_empty()) else { return false };

        let is_busy = load.as_ref().is_some_and(|load| load.is_high());
        if !is_busy {
            // Once the committed entries are applied, all invisible commits belong to later entries.
            let committed = rpc.leader_commit.as_ref().map(|committed| committed.index());
            applier.wait_applied(committed, COMMIT_DELAY_MAX).await;
            if !applier.has_invisible_commits() {
                return false;
            }
        }

        // openraft takes the result for a sign of life, so the follower must have just acknowledged all entries.
        let term = WireVote::from(&rpc.vote).term;
        let is_current = |follower: &mut Follower| {
            follower.has_acknowledged(term, previous.index()) && follower.holds_lease(term, COMMIT_DELAY_MAX)
        };
        peers.followers.with(self.to, is_current)
            && tokio::time::timeout(COMMIT_DELAY_MAX, log.wait_beyond(previous.index())).await.is_ok()
    }

    /// Sends entries, but fails as soon as they are to be purged. openraft would otherwise postpone the purge for as long as a
    /// slow follower stays behind. After the error, it sends a snapshot.
    async fn append_unless_purged(&self, rpc: AppendEntriesRequest<Types>) -> io::Result<AppendResult<Types>> {
        let Some(first) = rpc.entries.first().map(|entry| entry.log_id.index()) else { return self.append(rpc).await };
        tokio::select! {
            biased;
            () = self.network.log.wait_cut_off(first) => Err(io::Error::other("the follower needs purged entries")),
            response = self.append(rpc) => response,
        }
    }

    async fn append(&self, rpc: AppendEntriesRequest<Types>) -> io::Result<AppendResult<Types>> {
        let Network { peers, applier, election_timeout, .. } = &self.network;
        if let Some(id) = self.outdated_id() {
            return Err(self.request_urgently(PeerRequest::Rejoin(id)).await?.into_error());
        }
        self.reconnect_if_misdirected();

        // `reads` requires that no follower makes a commit visible before the leader does.
        let committed = rpc.leader_commit.as_ref().map(|committed| committed.index());
        let visible = applier.wait_applied(committed, self.network.pause()).await;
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

        let within = 2 * *election_timeout + Duration::from_millis((bytes / LINK_BYTES_PER_MS) as u64);
        let sent = Instant::now();
        let response = self.request(self.kind, PeerRequest::Append(append), within).await?;
        let response = response.into_appended(previous, last)?;

        match &response {
            Ok(accepted) => {
                let index = accepted.map_or(0, |id| id.index());
                peers.followers.with(self.to, |follower| follower.acknowledge(term, index, sent));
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

/// Drops each response that acknowledges the same entry as the previous response, which happens when a request only announces a
/// commit. openraft would wake its core task and rebuild its metrics, but neither the follower's progress nor the lease would
/// advance. Each heartbeat has a stream of its own, so its response is never dropped.
fn skip_repeated_acknowledgements(responses: impl Stream<Item = AppendResponse>) -> impl Stream<Item = AppendResponse> {
    let mut previous = None;
    responses.filter(move |response| {
        let is_repeated = match response {
            Ok(Ok(acknowledged)) => previous.replace(*acknowledged) == Some(*acknowledged),
            _ => false,
        };
        ready(!is_repeated)
    })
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
        let result = match self.kind {
            Kind::Heartbeat => self.append(rpc).await,
            _ if self.is_superseded(&rpc).await => Ok(Ok(rpc.prev_log_id)),
            _ => self.append_unless_purged(rpc).await,
        };
        result.map_err(|error| unreachable(&error).into())
    }

    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendResponse>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        let opening = stream_append_sequential(self, requests, option);
        Box::pin(async move { Ok(Box::pin(skip_repeated_acknowledgements(opening.await?)) as BoxStream<'s, _>) })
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

#[cfg(test)]
mod tests {
    use futures_util::stream;

    use super::*;
    use crate::protocol::types::LogId;

    #[tokio::test]
    async fn only_repeated_acknowledgements_are_skipped() {
        let id = |index| LogId::from(LogPosition { term: 1, index });
        let acknowledged = |index| Ok(Ok(Some(id(index))));
        let conflict = || Ok(Err(AppendError::Conflict { log_id: id(2), hint: None }));
        let failure = || Err(unreachable(&io::Error::other("timed out")).into());
        let responses =
            [Ok(Ok(None)), acknowledged(1), acknowledged(1), acknowledged(2), acknowledged(2), conflict(), failure()];

        let passed: Vec<_> = skip_repeated_acknowledgements(stream::iter(responses)).collect().await;
        assert_eq!(passed, [Ok(Ok(None)), acknowledged(1), acknowledged(2), conflict(), failure()]);
    }
}
