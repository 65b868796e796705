//! Starts a cluster member: its log, its Raft instance, and its background threads and tasks.

use std::io;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use futures_util::future::BoxFuture;
use kvd_engine::{Engine, Member};
use kvd_journal::Disk;
use kvd_types::Revision;
use tokio::sync::{Semaphore, watch};
use tracing::Instrument as _;

use crate::cluster::{Cluster, Tasks};
use crate::health::{probes, supervisor};
use crate::log::{Log, SharedThread, Store};
use crate::member_log::MemberLog;
use crate::net::network::Network;
use crate::net::peers::{Peers, Transport};
use crate::net::quorum_space::QuorumSpace;
use crate::net::reachability::Reachability;
use crate::net::transfer::Uploads;
use crate::protocol::control::{ClusterMetadata, LogPosition};
use crate::raft::applier::{LogApplier, OnEntries};
use crate::raft::config::{Settings, raft_config};
use crate::raft::heartbeats::Heartbeats;
use crate::raft::leader::{self, LeaderContact};
use crate::raft::machine::{LatestSnapshot, Machine, Raft};
use crate::raft::{levels, proposer};
use crate::reads::{self, Reads};
use crate::runtime::load::Load;
use crate::runtime::turns::Turns;

/// The resources of a node that a partition's replica uses.
pub(crate) struct Hosted<'a> {
    pub(crate) partition: u16,
    pub(crate) logs: &'a SharedThread,
    pub(crate) load: Arc<Load>,
    pub(crate) download_permits: Arc<Semaphore>,
    pub(crate) reachability: watch::Sender<Reachability>,
    /// The feature level of the node group.
    pub(crate) level_max: watch::Receiver<u32>,
}

struct EngineStore(Engine);

impl Store for EngineStore {
    fn snapshot_bytes(&self) -> u64 {
        self.0.snapshot_bytes()
    }

    fn note_appended(&self, bytes: u64, durable: Revision) {
        self.0.note_appended(bytes, durable);
    }

    fn now_ms(&self) -> u64 {
        self.0.now().wall_ms()
    }
}

/// Returns whether `member` belongs to the node group of a partitioned store. Fails if its snapshot is unreadable.
pub fn is_node(member: &Member) -> io::Result<bool> {
    Ok(ClusterMetadata::from_bytes(&member.shared.note)?.layout.is_some())
}

impl Cluster {
    /// Starts the member. Requires a multi-threaded tokio runtime. Fails if the log cannot be read or a thread cannot
    /// be spawned.
    pub fn start(
        member: Member,
        disk: Arc<dyn Disk>,
        transport: Arc<dyn Transport>,
        settings: Settings,
        on_entries: OnEntries,
    ) -> BoxFuture<'static, io::Result<Arc<Cluster>>> {
        Box::pin(async move { Cluster::start_with(member, disk, transport, settings, on_entries, None).await })
    }

    pub(crate) async fn start_with(
        member: Member,
        disk: Arc<dyn Disk>,
        transport: Arc<dyn Transport>,
        settings: Settings,
        on_entries: OnEntries,
        hosted: Option<Hosted<'_>>,
    ) -> io::Result<Arc<Cluster>> {
        let Member { engine, applied, shared, writer, .. } = member;
        let metadata = ClusterMetadata::from_bytes(&shared.note)?;
        let purged = LogPosition { term: metadata.term, index: applied.0 };
        let store = Box::new(EngineStore(engine.clone()));
        let logs = hosted.as_ref().map(|hosted| (hosted.partition, hosted.logs));
        let log =
            Log::start(writer, disk, Some(purged), settings.newest_bytes, store, logs).map_err(io::Error::other)?;

        let peers = Peers::new(transport);
        let election_timeout = settings.election_timeout;
        let clocks = Arc::clone(&peers.clocks);
        let applier = Arc::new(LogApplier::new(engine.clone(), clocks, applied, &shared, metadata, on_entries));
        let quorum_space = Arc::new(QuorumSpace::new(&applier, &log, &peers, election_timeout));
        engine.set_log(Arc::new(MemberLog {
            applier: Arc::downgrade(&applier),
            log: log.clone(),
            quorum_space: Arc::clone(&quorum_space),
            runtime: tokio::runtime::Handle::current(),
        }));
        applier.leases.promises.restart(log.last().unwrap_or(purged).term);

        let (replaced, is_replaced) = watch::channel(false);
        let newest = LatestSnapshot::new(log.clone());
        let followers = Arc::clone(&peers.followers);
        let machine =
            Machine { applier: Arc::clone(&applier), log: log.clone(), followers, is_replaced: replaced, newest };
        let config = Arc::new(raft_config(settings, hosted.is_some()).validate().map_err(io::Error::other)?);
        let campaigns_from = Instant::now() + settings.lease();
        let load = hosted.as_ref().map(|hosted| Arc::clone(&hosted.load));
        let download_permits = hosted.as_ref().map(|hosted| Arc::clone(&hosted.download_permits));
        let is_replica = hosted.is_some();
        let reachability = hosted.as_ref().map_or_default(|hosted| hosted.reachability.clone());
        let network = Network {
            peers: peers.clone(),
            applier: Arc::clone(&applier),
            log: log.clone(),
            quorum_space: Arc::clone(&quorum_space),
            load: load.clone(),
            election_timeout,
            campaigns_from,
        };
        let raft = Raft::new(log.id(), config, network, log.clone(), machine).await.map_err(io::Error::other)?;

        let heartbeats = Arc::new(Heartbeats::new(log.id(), &raft, &engine, &applier, &peers.followers, settings));
        let read_context = Arc::new(reads::ReadContext {
            engine: engine.clone(),
            applier: Arc::clone(&applier),
            log: log.clone(),
            raft: raft.clone(),
            peers: peers.clone(),
            timeout: election_timeout,
        });
        let reads = Reads::start(&read_context, 0);
        let renewer = tokio::spawn(reads::lease::renew(Arc::clone(&read_context), is_replica));

        let leader_contact = Arc::new(LeaderContact::new(election_timeout));
        let (leader, roles) = leader::follow(&raft, applier.watch_leadership(), Arc::clone(&leader_contact));
        let proposer =
            proposer::spawn(&applier, &engine, &raft, &heartbeats, roles, load.unwrap_or_default(), settings);
        let levels = Arc::clone(&peers.levels);
        let level_max = hosted.map(|hosted| hosted.level_max);
        tokio::spawn(levels::agree(
            Arc::clone(&applier),
            raft.clone(),
            Arc::clone(&heartbeats),
            levels,
            log.id(),
            level_max,
        ));

        let cluster = Arc::new(Cluster {
            engine,
            applier,
            log,
            raft,
            heartbeats,
            read_context,
            reads,
            peers,
            quorum_space,
            reachability,
            is_replica,
            leader,
            has_followed_leader: watch::Sender::new(false),
            has_left: watch::Sender::new(false),
            leader_contact,
            started_at: Instant::now(),
            election_timeout,
            download: Mutex::default(),
            download_permits: download_permits.unwrap_or_else(|| Arc::new(Semaphore::new(1))),
            uploads: Uploads::default(),
            append_order: Turns::default(),
            changing: tokio::sync::Mutex::default(),
            expected_index: AtomicU64::new(0),
            shared_settings: Mutex::default(),
            listed: Mutex::default(),
            diverged: Mutex::default(),
            tasks: Mutex::default(),
        });

        if !is_replica {
            tokio::spawn(probes::run(Arc::downgrade(&cluster), election_timeout));
        }
        let supervisor = supervisor::run(Arc::downgrade(&cluster), election_timeout / 2);
        let supervisor = tokio::spawn(supervisor.instrument(cluster.applier.span.clone()));
        *cluster.tasks() = Some(Tasks { proposer, supervisor, renewer, is_replaced });
        Ok(cluster)
    }
}
