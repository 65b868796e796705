//! A member of a Raft group, as all threads share it: its lifecycle, and its view of the leader. Raft runs on a separate
//! runtime.

use std::future::pending;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, bail};
use futures_util::future::BoxFuture;
use kvd_cluster::{Cluster, ClusterError, Leader, Links, OnEntries, Peer, PeerPool, ReplicatedEntries, Settings};
use kvd_config::Config;
use kvd_journal::Disk;
use kvd_rest::body::{ClusterAnswer, ClusterMember};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{RwLock, watch};
use tokio::time::Instant;
use tracing::info;

use super::cluster_secret::Secrets;
use super::leader_pool::LeaderPool;
use crate::RepeatedFailure;
use crate::data_dir::FORMING_FILE;
use crate::error::StoreError;
use crate::local::snapshots::OnSnapshot;
use crate::timing::{OVERLAPPING_BATCHES, RAFT_COMMITS, micros};
use crate::util::locked;

/// How long the cluster's threads may take to stop.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a request waits for a leader.
pub const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for a change of replicated entries. `kvd token` waits slightly longer.
const ENTRIES_TIMEOUT: Duration = Duration::from_secs(4);

/// The pause between attempts to reach the leader.
const PAUSE: Duration = Duration::from_millis(100);

/// The number of threads for communication between members. The steps of one Raft group follow each other, so a second thread
/// would be woken at almost every step and find no work. Slow work moves off this thread, so that heartbeats continue.
pub(crate) const MEMBER_THREADS: usize = 1;

/// The number of such threads on a node of a partitioned store, whose Raft groups work in parallel.
const NODE_THREADS: usize = 2;

/// The size of the in-memory cache of recent log entries.
pub(crate) const NEWEST_BYTES: u64 = 8 << 20;

/// How long an idle thread of the cluster's runtime waits for work before it exits. Each slow step moves the other tasks to a
/// spare thread, and a busy machine starts many of those. With Tokio's 10 s, they would take turns and never exit, and each keeps
/// freed memory in its cache of the allocator.
const SPARE_THREAD_LIFETIME: Duration = Duration::from_millis(5);

pub struct Member {
    cluster: Arc<Cluster>,
    links: Links,
    leader: watch::Receiver<Leader>,
    pub(super) leader_pool: LeaderPool,
    /// Limits the warnings about connections to the leader.
    pub(super) connection_failures: Mutex<RepeatedFailure>,
    /// Set at shutdown to end streaming responses that are proxied from another member.
    is_stopping: watch::Sender<bool>,
    /// The cluster's runtime. `None` after shutdown, and for a replica, which uses its node's runtime.
    runtime: Mutex<Option<Runtime>>,
    handle: Handle,
    /// Whether the cluster is new and still refuses clients.
    is_forming: AtomicBool,
    /// The fingerprints of the cluster secrets in use.
    fingerprints: Mutex<String>,
    /// Requests hold this lock shared, and a leadership transfer holds it exclusively.
    pub(super) admission: RwLock<()>,
    /// The number of transfers that have stopped waiting for the requests in flight.
    pub(super) refusals: watch::Sender<usize>,
    /// When the latest leadership transfer began, unless it was refused.
    pub(super) transfer_begun: Mutex<Option<Instant>>,
}

/// Creates the runtime for communication between members.
pub(crate) fn runtime(threads: usize) -> anyhow::Result<Runtime> {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(threads).thread_name("kvd-cluster").thread_keep_alive(SPARE_THREAD_LIFETIME).enable_all();
    builder.build().context("cannot start the cluster's threads")
}

/// Returns the Raft settings for a member that caches `newest_bytes` of its log in memory.
pub(crate) fn settings(config: &Config, newest_bytes: u64) -> Settings {
    let election_timeout = config.cluster.election_timeout;
    let on_commit = |took| RAFT_COMMITS.record(micros(took), 1);
    let on_overlap = || _ = OVERLAPPING_BATCHES.fetch_add(1, Ordering::Relaxed); // Relaxed: the count is only a statistic
    Settings { election_timeout, newest_bytes: newest_bytes as usize, on_commit, on_overlap }
}

impl Member {
    /// Starts Raft on a newly opened store.
    pub fn start(
        member: kvd_engine::Member,
        disk: Arc<dyn Disk>,
        links: Links,
        config: &Config,
        on_entries: OnEntries,
    ) -> anyhow::Result<Member> {
        let runtime = runtime(if kvd_cluster::is_node(&member)? { NODE_THREADS } else { MEMBER_THREADS })?;
        let links = links.of(member.engine.epoch());
        let transport = Arc::new(PeerPool::new(links.clone(), None));
        let cluster =
            runtime.block_on(Cluster::start(member, disk, transport, settings(config, NEWEST_BYTES), on_entries))?;
        cluster.set_shared_settings(config.shared_settings.clone());
        let member = Member::new(cluster, links, runtime.handle().clone());
        let is_forming = config.data_dir.join(FORMING_FILE).exists();
        Ok(Member { runtime: Mutex::new(Some(runtime)), is_forming: is_forming.into(), ..member })
    }

    /// Wraps a cluster member that is already running on the given runtime.
    pub fn new(cluster: Arc<Cluster>, links: Links, handle: Handle) -> Member {
        let leader = cluster.watch_leader();
        let is_stopping = watch::Sender::new(false);
        let (runtime, is_forming, fingerprints, admission, refusals, transfer_begun) = Default::default();
        Member {
            cluster,
            links,
            leader,
            leader_pool: LeaderPool::default(),
            connection_failures: Mutex::default(),
            is_stopping,
            runtime,
            handle,
            is_forming,
            fingerprints,
            admission,
            refusals,
            transfer_begun,
        }
    }

    #[inline]
    pub(crate) fn is_forming(&self) -> bool {
        self.is_forming.load(Ordering::Relaxed) // Relaxed: the flag guards no other data
    }

    pub(crate) fn set_formed(&self) {
        self.is_forming.store(false, Ordering::Relaxed); // Relaxed: the flag guards no other data
    }

    /// Reads the cluster secrets for new connections. The leader raises an alarm while the members' secrets differ.
    pub(crate) fn load_secrets(&self, config: &Config) -> anyhow::Result<()> {
        let Secrets { keys, fingerprints } = Secrets::read(config)?;
        self.links.set_secrets(&keys);
        let before = std::mem::replace(&mut *locked(&self.fingerprints), fingerprints.clone());
        if !before.is_empty() && before != fingerprints {
            info!(fingerprints, "the cluster secrets have changed");
        }
        self.cluster.set_shared_settings([("the fingerprint of the cluster secrets".to_owned(), fingerprints)]);
        Ok(())
    }

    pub fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    pub fn runtime(&self) -> &Handle {
        &self.handle
    }

    /// Returns this member's cluster address: the one recorded in the membership, else the configured one, else the
    /// local address of the route to the other members. Fails if the configured and recorded addresses differ, or if
    /// there is none.
    pub fn address(&self, config: &Config) -> anyhow::Result<String> {
        match (&config.cluster.address, self.cluster.peer()) {
            (Some(address), Some(Peer { address: registered })) if *address != registered => bail!(
                "this member's address in the cluster is {registered}, but {address} is configured: omit --cluster \
                 (cluster.address), or remove this member and join again with an empty data directory"
            ),
            (_, Some(Peer { address })) => Ok(address),
            (_, None) if config.cluster.join.is_empty() => bail!(
                "this server is not a member of a cluster: start it with --join, and with an empty data directory \
                 if it was removed"
            ),
            (Some(address), None) => Ok(address.clone()),
            (None, None) => own_address(&config.cluster.join)
                .context("cannot determine this member's address: set it with --cluster HOST:PORT"),
        }
    }

    /// Joins as a voter with this address, unless this member is one already. Fails if no leader can be reached.
    pub(crate) async fn join_as_voter(&self, address: &str, members: &[String]) -> io::Result<()> {
        let cluster = Arc::clone(&self.cluster);
        let members = members.to_vec();
        let peer = Peer { address: address.to_owned() };
        let entered = self.handle.spawn(async move { cluster.join_as_voter(peer, &members).await });
        entered.await.map_err(io::Error::other)?
    }

    /// Waits until this member is the leader or a leader replicates to it. The wait is limited to two election
    /// timeouts, because the other members may be down.
    pub(crate) async fn wait_until_counted(&self) {
        let _ = tokio::time::timeout(2 * self.cluster.election_timeout(), self.cluster.wait_active()).await;
    }

    /// Returns the current leader.
    pub fn leader(&self) -> Leader {
        self.leader.borrow().clone()
    }

    /// Returns the leader, or `None` if this member is the leader. Waits up to `LEADER_TIMEOUT` for one. A request that was
    /// forwarded without a term waits for this member to become the leader, unless this member has just transferred the
    /// leadership.
    pub async fn remote_leader(&self, is_forwarded: bool) -> Result<Option<Peer>, StoreError> {
        // Every read on a follower passes here.
        if !is_forwarded && let Leader::Remote(peer) = &*self.leader.borrow() {
            return Ok(Some(peer.clone()));
        }

        let mut leader = self.leader.clone();
        let is_known = |leader: &Leader| match leader {
            Leader::Unknown => false,
            Leader::Local => true,
            Leader::Remote(_) => !is_forwarded || self.is_handing_over(),
        };

        let known = tokio::select! {
            biased;
            waited = tokio::time::timeout(LEADER_TIMEOUT, leader.wait_for(is_known)) => {
                waited.ok().and_then(Result::ok).map(|leader| leader.clone())
            }
            // A member that is shutting down no longer receives the leader's messages, so waiting for a leader would
            // only delay its exit. The channel notifies its receivers one at a time, so the shutdown can see the next
            // leader and begin before this task is notified.
            () = self.watches_end() => Some(self.leader()).filter(is_known),
        };

        match known {
            Some(Leader::Local) => Ok(None),
            Some(Leader::Remote(peer)) => Ok(Some(peer)),
            Some(Leader::Unknown) | None => Err(StoreError::NoLeader),
        }
    }

    /// Returns whether `peer` is the leader.
    pub fn follows(&self, peer: &Peer) -> bool {
        matches!(&*self.leader.borrow(), Leader::Remote(leader) if leader == peer)
    }

    /// Waits until `peer` is no longer the leader. With `None`, waits until this member is no longer the leader.
    pub async fn wait_leader_change(&self, peer: Option<&Peer>) {
        let is_over = |leader: &Leader| match (leader, peer) {
            (Leader::Remote(now), Some(peer)) => now != peer,
            (Leader::Local, None) => false,
            _ => true,
        };
        if self.leader.clone().wait_for(is_over).await.is_err() {
            // The member has stopped, and the server is about to stop too.
            pending().await
        }
    }

    /// Waits until `peer` is no longer the leader, and then one election timeout for responses that are still in
    /// flight.
    pub async fn wait_leader_change_with_grace(&self, peer: &Peer) {
        self.wait_leader_change(Some(peer)).await;
        tokio::time::sleep(self.cluster.election_timeout()).await;
    }

    /// Returns whether this member is transferring its leadership, or has just done so.
    pub fn is_handing_over(&self) -> bool {
        locked(&self.transfer_begun).is_some_and(|started| started.elapsed() < LEADER_TIMEOUT)
    }

    /// Returns the current leadership ID, or `None` on a follower.
    pub fn leadership(&self) -> Option<u64> {
        self.cluster.leadership_id()
    }

    /// Ends the watches that are proxied to another member, at shutdown.
    pub(crate) fn end_watches(&self) {
        self.is_stopping.send_replace(true);
    }

    /// Waits until `end_watches` is called.
    pub async fn watches_end(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.is_stopping.subscribe().wait_for(|is_stopping| *is_stopping).await;
    }

    /// Waits until this member is the leader.
    pub async fn wait_leadership(&self) {
        // This fails only if the member has stopped, and then the server is about to stop too.
        if self.leader.clone().wait_for(|leader| *leader == Leader::Local).await.is_err() {
            pending().await
        }
    }

    /// Waits until this member has known a leader, and has then been without one for longer than an election takes.
    pub async fn wait_isolated(&self) {
        let mut leader = self.leader.clone();
        let is_known = |leader: &Leader| *leader != Leader::Unknown;
        let election_duration_max = 2 * self.cluster.election_timeout();

        while leader.wait_for(is_known).await.is_ok() && leader.wait_for(|leader| !is_known(leader)).await.is_ok() {
            if tokio::time::timeout(election_duration_max, leader.wait_for(is_known)).await.is_err() {
                return;
            }
        }
        // The member has stopped, and the server is about to stop too.
        pending().await
    }

    /// Waits briefly for a leader other than `peer`. The wait is short because `peer` may remain the leader and become
    /// reachable again.
    pub async fn wait_leader_change_briefly(&self, peer: &Peer) {
        let _ = tokio::time::timeout(PAUSE, self.wait_leader_change(Some(peer))).await;
    }

    /// Returns the connector that authenticates other members.
    pub fn links(&self) -> &Links {
        &self.links
    }

    /// Changes replicated entries on all members. Fails if there is no leader or the outcome is unknown.
    pub fn change_entries(&self, changes: ReplicatedEntries) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move {
            let cluster = Arc::clone(&self.cluster);
            // Abandon the change at the timeout, so that it is not retried indefinitely after the client has received
            // "outcome unknown".
            let changing = async move { tokio::time::timeout(ENTRIES_TIMEOUT, cluster.change_entries(changes)).await };
            match self.handle.spawn(self.cluster.delegate(changing)).await {
                Ok(Ok(Ok(()))) => Ok(()),
                Ok(Ok(Err(ClusterError::NotLeader | ClusterError::NoQuorum))) => Err(StoreError::NoLeader),
                Ok(Ok(Err(refused @ ClusterError::Members(_)))) => {
                    Err(StoreError::MembersUnchanged(refused.to_string()))
                }
                _ => Err(StoreError::OUTCOME_UNKNOWN),
            }
        })
    }

    /// Returns a callback that compacts the Raft log after a snapshot.
    pub(crate) fn on_snapshot(&self) -> OnSnapshot {
        let cluster = Arc::clone(&self.cluster);
        let handle = self.handle.clone();
        Box::new(move || handle.block_on(cluster.compact_log()))
    }

    /// Returns this member's view of the cluster membership.
    pub fn members(&self) -> ClusterAnswer {
        // A former leader that cannot reach a quorum is not shown as the leader.
        let has_leader = self.leader() != Leader::Unknown;
        let members = self.cluster.members().into_iter().map(|member| {
            let mut shown = ClusterMember::default();
            shown.id = member.id;
            shown.address = member.address;
            shown.role = if member.is_leader && has_leader {
                "leader".into()
            } else if member.is_voter {
                "follower".into()
            } else {
                "joining".into()
            };
            shown.behind = member.behind;
            shown.heard_ms = member.last_contact.map(|heard| heard.as_millis() as u64);
            shown.clock_ahead_ms = member.clock_ahead_ms;
            shown
        });

        let mut answer = ClusterAnswer::default();
        answer.member = Some(self.cluster.id());
        answer.members = members.collect();
        answer.term = self.cluster.term();
        answer
    }

    /// Shuts the member down gracefully. This blocks, so do not call it on a worker thread.
    pub fn shutdown(&self) {
        let runtime = locked(&self.runtime).take();
        self.handle.block_on(self.cluster.shutdown());
        if let Some(runtime) = runtime {
            runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        }
    }
}

/// Returns the local address of the route to one of `members`, with that member's port.
pub fn own_address(members: &[String]) -> io::Result<String> {
    let mut failure = io::Error::other("no member address is configured");
    for member in members {
        match member.to_socket_addrs().and_then(|mut found| found.next().map(address_towards).transpose()) {
            Ok(Some(address)) => return Ok(address.to_string()),
            Ok(None) => {}
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Returns the local address of the route to `member`. Connecting a UDP socket selects the route without sending
/// anything.
fn address_towards(member: SocketAddr) -> io::Result<SocketAddr> {
    let anywhere: IpAddr = if member.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((anywhere, 0))?;
    socket.connect(member)?;
    Ok(SocketAddr::new(socket.local_addr()?.ip(), member.port()))
}
