//! A running cluster member: its state, its view of the Raft group, and its shutdown.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::io;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kvd_engine::Engine;
use kvd_types::Revision;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{Instant as _, RaftMetrics};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tracing::{Span, warn};

use crate::log::Log;
use crate::net::peers::Peers;
use crate::net::quorum_space::QuorumSpace;
use crate::net::reachability::Reachability;
use crate::net::transfer::{Download, Uploads};
use crate::protocol::control::Peer;
use crate::protocol::halt::Halt;
use crate::protocol::types::Types;
use crate::raft::applier::LogApplier;
use crate::raft::heartbeats::Heartbeats;
use crate::raft::leader::{Leader, LeaderContact};
use crate::raft::machine::Raft;
use crate::reads::{self, Reads};
use crate::runtime::turns::Turns;

/// The status of a member, as seen by the local member.
#[derive(Clone, Debug)]
pub struct MemberInfo {
    pub id: u64,
    /// The peer address.
    pub address: String,
    pub is_leader: bool,
    /// Whether the member is a voter rather than a learner.
    pub is_voter: bool,
    /// The replication lag in log entries. Only available on the leader, once the member has responded to it.
    pub behind: Option<u64>,
    /// The time since the member last responded. Only available on the leader.
    pub last_contact: Option<Duration>,
    /// The estimated offset of the member's clock from the local clock, in ms. Positive if it is ahead.
    pub clock_ahead_ms: Option<i64>,
    /// Whether the member reports a problem, such as a full disk, or has more broken links than the local member. Only
    /// available on the leader.
    pub has_problem: bool,
}

/// The local member of a Raft cluster.
pub struct Cluster {
    pub(crate) engine: Engine,
    pub(crate) applier: Arc<LogApplier>,
    pub(crate) log: Log,
    pub(crate) raft: Raft,
    pub(crate) heartbeats: Arc<Heartbeats>,
    pub(crate) read_context: Arc<reads::ReadContext>,
    pub(crate) reads: Reads,
    pub(crate) peers: Peers,
    pub(crate) quorum_space: Arc<QuorumSpace>,
    /// The links between the servers. A replica shares them with the node group.
    pub(crate) reachability: watch::Sender<Reachability>,
    /// Whether this member is a replica of a partition.
    pub(crate) is_replica: bool,
    pub(crate) leader: watch::Receiver<Leader>,
    /// Set once a leader has replicated to this member since it started.
    pub(crate) has_followed_leader: watch::Sender<bool>,
    /// Set when the member has stopped taking part in Raft, because it has halted, failed or shut down.
    pub(crate) has_left: watch::Sender<bool>,
    pub(crate) leader_contact: Arc<LeaderContact>,
    pub(crate) started_at: Instant,
    pub(crate) election_timeout: Duration,
    pub(crate) download: Mutex<Download>,
    /// Limits the concurrent downloads of the node's replicas.
    pub(crate) download_permits: Arc<Semaphore>,
    pub(crate) uploads: Uploads,
    /// Keeps the leader's pipelined appends in order until Raft has them.
    pub(crate) append_order: Turns,
    /// Held during a membership change.
    pub(crate) changing: tokio::sync::Mutex<()>,
    /// The log index that followers should have reached. A follower below this index is reported as lagging.
    pub(crate) expected_index: AtomicU64,
    pub(crate) shared_settings: Mutex<BTreeMap<String, String>>,
    /// The addresses that may join. If the list is empty, any address may.
    pub(crate) listed: Mutex<Vec<String>>,
    /// The members whose checksum differed when it was last compared.
    pub(crate) diverged: Mutex<BTreeSet<u64>>,
    /// The member's background tasks, or `None` after shutdown.
    pub(crate) tasks: Mutex<Option<Tasks>>,
}

pub(crate) struct Tasks {
    pub(crate) proposer: JoinHandle<()>,
    pub(crate) supervisor: JoinHandle<()>,
    /// Renews the read lease.
    pub(crate) renewer: JoinHandle<()>,
    pub(crate) is_replaced: watch::Receiver<bool>,
}

impl Cluster {
    /// How long the leader must be silent before a follower starts an election.
    pub fn election_timeout(&self) -> Duration {
        self.election_timeout
    }

    /// Returns the span that names this member's partition in the log.
    pub fn span(&self) -> &Span {
        &self.applier.span
    }

    pub fn engine(&self) -> &Engine {
        &self.engine
    }

    #[inline]
    pub fn id(&self) -> u64 {
        self.log.id()
    }

    /// Returns the ID and peer address of the last known leader.
    pub fn leader(&self) -> Option<(u64, Peer)> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader?;
        let peer = metrics.membership_config.membership().get_node(&leader)?.clone();
        Some((leader, peer))
    }

    /// Returns whether this member is the leader and accepts writes.
    pub fn is_leader(&self) -> bool {
        self.leadership_id().is_some()
    }

    /// Returns the unique ID of this member's current leadership period, or `None` on a follower.
    pub fn leadership_id(&self) -> Option<u64> {
        self.applier.current_leadership().map(|leadership| leadership.number)
    }

    /// Returns the term of this member's current leadership, or `None` on a follower.
    pub fn leadership_term(&self) -> Option<u64> {
        self.applier.current_leadership().map(|leadership| leadership.term)
    }

    /// Returns whether this partition is idle and healthy, so that it needs no Raft heartbeats.
    pub fn is_quiescent(&self) -> bool {
        self.heartbeats.is_resting()
    }

    pub fn term(&self) -> u64 {
        self.raft.metrics().borrow_watched().current_term
    }

    /// Returns the index of the last applied log entry.
    pub fn applied(&self) -> u64 {
        self.applier.applied()
    }

    /// Waits until a snapshot from the leader has been installed, after which the store must be reopened.
    pub async fn is_replaced(&self) {
        let is_replaced = self.tasks().as_ref().map(|tasks| tasks.is_replaced.clone());
        let was_replaced = match is_replaced {
            Some(mut is_replaced) => is_replaced.wait_for(|is_replaced| *is_replaced).await.is_ok(),
            None => false,
        };
        if !was_replaced {
            // The member has shut down.
            pending().await
        }
    }

    /// Waits until this member is the leader or a leader replicates to it.
    pub async fn wait_active(&self) {
        let mut leaderships = self.applier.watch_leadership();
        let mut followed = self.has_followed_leader.subscribe();
        // Both senders outlive this call, so neither wait can fail.
        tokio::select! {
            _ = leaderships.wait_for(Option::is_some) => {}
            _ = followed.wait_for(|has_followed| *has_followed) => {}
        }
    }

    /// Returns whether a leader has replicated to this member since it started.
    pub fn was_active(&self) -> bool {
        *self.has_followed_leader.borrow()
    }

    /// Waits until this member has been removed from the cluster.
    pub async fn is_removed(&self) {
        if self.peers.is_removed.subscribe().wait_for(|is_removed| *is_removed).await.is_err() {
            pending().await
        }
    }

    /// Returns the handle that linearizable reads wait on.
    pub fn reads(&self) -> &Reads {
        &self.reads
    }

    /// Creates a read index handle for the calling thread, which has its own runtime. `number` must be nonzero and
    /// unique to the thread.
    pub fn reads_for_thread(&self, number: usize) -> Reads {
        Reads::start(&self.read_context, number)
    }

    /// Waits until `revision` is visible to readers on this member.
    pub async fn wait_visible(&self, revision: Revision) {
        self.applier.wait_visible(revision).await;
    }

    /// Returns why this member has left Raft permanently, if it has.
    pub fn halt(&self) -> Option<Halt> {
        self.log.halt()
    }

    /// Waits until this member has left Raft permanently.
    pub async fn halted(&self) -> Halt {
        self.has_left().await;
        match self.halt() {
            Some(halt) => halt,
            None => pending().await,
        }
    }

    pub(crate) async fn has_left(&self) {
        // Cannot fail, because `self` holds the sender.
        let _ = self.has_left.subscribe().wait_for(|has_left| *has_left).await;
    }

    /// Awaits a call of openraft, but fails as soon as this member leaves Raft. openraft logs an error for each call that
    /// it cannot answer, even after an orderly shutdown.
    pub(crate) async fn call_raft<T, E>(&self, call: impl Future<Output = Result<T, E>>) -> io::Result<T>
    where
        E: std::error::Error + Send + Sync + 'static,
    {
        tokio::select! {
            biased;
            () = self.has_left() => Err(stopped()),
            result = call => result.map_err(io::Error::other),
        }
    }

    /// Stops taking part in Raft.
    pub(crate) async fn leave_raft(&self) {
        self.applier.shutdown();
        self.has_left.send_replace(true);
        if let Err(error) = self.raft.shutdown().await {
            warn!("Raft did not stop cleanly: {error}");
        }
    }

    /// Whether the newest membership is a joint configuration.
    pub fn is_joint(&self) -> bool {
        self.raft.server_metrics().borrow_watched().membership_config.membership().get_joint_config().len() > 1
    }

    /// Returns this member's peer address as recorded in the membership.
    pub fn peer(&self) -> Option<Peer> {
        self.applier.members().peer(self.id()).cloned()
    }

    /// Returns all members, ordered by ID.
    pub fn members(&self) -> Vec<MemberInfo> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let describe = |(id, peer): (&u64, &Peer)| MemberInfo {
            id: *id,
            address: peer.address.clone(),
            is_leader: metrics.current_leader == Some(*id),
            is_voter: membership.voter_ids().any(|voter| voter == *id),
            behind: self.entries_behind(&metrics, *id),
            last_contact: self.last_contact(&metrics, *id),
            clock_ahead_ms: self.peers.clocks.ahead_ms(*id),
            has_problem: self.peers.followers.has_problem(*id, self.silence())
                || self.has_other_data(*id)
                || self.reachability.borrow().is_worse(&peer.address),
        };
        membership.nodes().map(describe).collect()
    }

    /// Subscribes to leader changes.
    pub fn watch_leader(&self) -> watch::Receiver<Leader> {
        self.leader.clone()
    }

    /// Shuts the member down gracefully and closes the store.
    pub async fn shutdown(&self) {
        let Some(Tasks { proposer, supervisor, renewer, is_replaced }) = self.tasks().take() else { return };
        supervisor.abort();
        renewer.abort();

        self.log.stop_waiting_for_space();
        self.engine.close();
        self.applier.shutdown();
        proposer.abort();
        if proposer.await.is_err_and(|error| error.is_panic()) {
            warn!("the task that proposes entries panicked");
        }

        self.leave_raft().await;
        // This releases a state machine that has installed a snapshot, which is safe only after Raft has stopped.
        drop(is_replaced);

        let log = self.log.clone();
        if tokio::task::spawn_blocking(move || log.close()).await.is_err() {
            warn!("the log was not closed cleanly");
        }
    }

    pub(crate) fn tasks(&self) -> MutexGuard<'_, Option<Tasks>> {
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the time since member `id` last responded. Only available on the leader.
    fn last_contact(&self, metrics: &RaftMetrics<Types>, id: u64) -> Option<Duration> {
        let by_raft = metrics.heartbeat.as_ref()?.get(&id)?.as_ref()?.elapsed();
        let accepted = self.peers.followers.with(id, |follower| follower.accepted_node_heartbeat);
        Some(accepted.map_or(by_raft, |sent| by_raft.min(sent.elapsed())))
    }

    /// Returns the number of entries that a member lacks. A new leader knows nothing about a member that has not responded.
    fn entries_behind(&self, metrics: &RaftMetrics<Types>, id: u64) -> Option<u64> {
        let matched = matched_index(metrics, id).or_else(|| self.last_contact(metrics, id).map(|_| 0))?;
        Some(metrics.last_log_index.unwrap_or(0).saturating_sub(matched))
    }
}

/// Returns the error for a request to a member that has left Raft.
pub(crate) fn stopped() -> io::Error {
    io::Error::other("the member has stopped")
}

/// Returns the highest log index known to be stored on member `id`. Only available on the leader.
pub(crate) fn matched_index(metrics: &RaftMetrics<Types>, id: u64) -> Option<u64> {
    metrics.replication.as_ref()?.get(&id)?.as_ref().map(|sent| sent.index())
}
