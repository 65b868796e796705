//! An open replica: its store, Raft member and threads. This module opens and closes it, and transfers its leadership
//! without failing requests.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, ensure};
use kvd_atomic::{LamportClock, LatchGuard, LockSet, ParticipantState};
use kvd_cluster::{Cluster, Leader, LeadershipGuard, PeerPool};
use kvd_engine::Engine;
use kvd_journal::{Disk, RealDisk};
use kvd_types::Partitions;
use tokio::sync::{RwLock, RwLockReadGuard, watch};
use tokio::time::timeout;
use tracing::{Span, error, info_span};

use super::directory;
use super::map::{Holding, Lead, Listed};
use super::node::Node;
use super::rpc_types::RpcTarget;
use crate::server::clock::Clock;
use crate::server::member::{self, Member};
use crate::server::snapshots::SnapshotRequests;
use crate::server::state::ServerState;
use crate::server::store::{Loaded, Opened};
use crate::server::threads::Threads;
use crate::server::throttle::Throttle;

/// How long to wait for the next leader after a leadership transfer.
const ELECTION: Duration = Duration::from_secs(2);

/// How long a request waits for locked keys before its router looks up the leader again.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// A partition number and the store's partition count.
#[derive(Clone, Copy, Debug)]
pub(in crate::server) struct Partition {
    pub(in crate::server) number: u16,
    pub(in crate::server) of: Partitions,
}

pub(in crate::server) struct Replica {
    pub(in crate::server) number: u16,
    pub(in crate::server) shared: Arc<ServerState>,
    /// Requests that need the leader hold this lock shared. A leadership transfer holds it exclusively.
    admission: RwLock<()>,
    /// Lets a leadership transfer block new transactions while the open ones finish. Lock order: `opening`, then
    /// `admission`.
    opening: RwLock<()>,
    /// The cross-partition transaction state of this replica's most recent leadership.
    participant_state: Mutex<Option<Arc<ParticipantState>>>,
    ages: Arc<LamportClock>,
    /// The replica's helper threads, or `None` once the replica is closed.
    threads: Mutex<Option<Threads>>,
    is_closed: watch::Sender<bool>,
}

/// Returns a tracing span that adds the partition number to log lines.
pub(super) fn span(number: u16) -> Span {
    info_span!("partition", number)
}

impl Replica {
    /// Opens a replica from disk, which takes time proportional to its size. A node that is already serving passes
    /// `throttle` to throttle the loading.
    pub(super) fn open(
        node: &Node,
        of_node: &ServerState,
        number: u16,
        pace: Option<Throttle>,
    ) -> anyhow::Result<Replica> {
        let (config, partitions, _span) = (&node.config, node.partitions, span(number).entered());
        let shared = Arc::new(of_node.for_replica(config, Partition { number, of: partitions }));
        let (path, epoch) = (directory::path(config, number), directory::epoch(node.epoch, number));
        let (mut engine, options) = directory::settings(config, partitions, epoch, &shared.buffers)?;
        // Start with the node's entire memory limit. A background task later lowers it to this replica's share.
        engine.memory_bytes_max = node.memory_bytes_max();
        let (disk, clock): (Arc<dyn Disk>, _) = (Arc::new(RealDisk::open(&path)?), Clock::start());
        let threads = if pace.is_some() { 1 } else { config.workers };
        let rest = |_| pace.iter().filter(|_| !node.is_stopping()).for_each(Throttle::pause);
        let opened = Engine::recover_member(engine, Arc::clone(&disk), options, clock.start_ms(), threads, &rest);
        let opened = opened.map_err(|error| crate::damage::explain(error, &path));
        let opened = opened.with_context(|| format!("the replica in {}", path.display()))?;
        let engine = opened.engine.clone();
        ensure!(engine.epoch() == epoch, "{} is not partition {number} of this store: move it away", path.display());
        let settings = member::settings(config, directory::share(member::NEWEST_BYTES, partitions));
        let carrier = Arc::new(PeerPool::new(node.links.clone(), Some(number)));
        let cluster = node.runtime.block_on(Cluster::start(opened, disk, carrier, settings, Box::new(|_| {})))?;
        let member = Some(Member::new(cluster, node.links.clone(), node.runtime.clone()));
        let totals = engine.stats().totals;
        let loaded = Loaded { keys: totals.keys, bytes: totals.key_bytes + totals.value_bytes };
        let (clock, warnings) = (clock.shared(), Vec::new());
        shared.resources.set_opened(Opened { engine, clock, member, node: None, written_ms: 0, loaded, warnings });
        let durability = config.durability.map(|mut durability| {
            durability.snapshot_journal_bytes = directory::share(durability.snapshot_journal_bytes, partitions);
            durability
        });
        let threads = Mutex::new(Some(Threads::start(&shared, durability)?));
        shared.set_ready();
        Ok(Replica {
            number,
            shared,
            admission: RwLock::new(()),
            opening: RwLock::new(()),
            participant_state: Mutex::default(),
            ages: Arc::clone(&node.ages),
            threads,
            is_closed: watch::Sender::new(false),
        })
    }

    pub(in crate::server) fn engine(&self) -> &Engine {
        &self.shared.resources.opened().engine
    }

    pub(in crate::server) fn snapshots(&self) -> &SnapshotRequests {
        &self.shared.resources.snapshots
    }

    pub(in crate::server) fn member(&self) -> &Member {
        self.shared.member().expect("a replica is a member")
    }

    /// Returns this replica's entry for the node's status report.
    pub(super) fn holding(&self) -> Holding {
        let (stats, cluster) = (self.engine().stats(), self.member().cluster());
        let lead = cluster.health().filter(|_| self.member().leader() == Leader::Local).map(|health| {
            let members = cluster.members().into_iter();
            let members = members.map(|about| Listed { id: about.id, address: about.address, votes: about.is_voter });
            Lead { term: cluster.term(), members: members.collect(), health: Some(health) }
        });
        let bytes = stats.totals.key_bytes + stats.totals.value_bytes;
        Holding { lead, revision: stats.revision.0, keys: stats.totals.keys, bytes }
    }

    /// Returns the cross-partition transaction state, or `None` unless this replica is the leader.
    pub(super) fn participant_state(&self) -> Option<Arc<ParticipantState>> {
        let (cluster, mut ledger) = (self.member().cluster(), locked(&self.participant_state));
        let leadership = cluster.leadership_id();
        ledger.take_if(|ledger| Some(ledger.leadership()) != leadership).inspect(|ended| ended.end());
        if ledger.is_none() && leadership.is_some() {
            let (leadership, records) = cluster.records()?;
            let unreadable = |why: &_| {
                error!(
                    self.number,
                    "a cross-partition lock or decision was written by a newer version of \
                     kvd: upgrade this node ({why})"
                )
            };
            *ledger = ParticipantState::new(self.number, leadership, &self.ages, &records).inspect_err(unreadable).ok();
        }
        ledger.clone()
    }

    /// Waits until no cross-partition write locks these keys, and keeps such writes out until the guard is dropped.
    pub(super) async fn latch(&self, footprint: LockSet) -> Option<(LatchGuard, LeadershipGuard)> {
        let ledger = self.participant_state()?;
        let pass = timeout(LOCK_TIMEOUT, ledger.latch(footprint)).await.ok()??;
        Some((pass, self.member().cluster().leadership_guard(ledger.leadership())?))
    }

    /// Waits for any leadership transfer in progress, and blocks new transfers until the guard is dropped.
    pub(super) async fn admit(&self, needs: RpcTarget) -> RwLockReadGuard<'_, ()> {
        let _opening = if needs == RpcTarget::LeaderForTransaction { Some(self.opening.read().await) } else { None };
        self.admission.read().await
    }

    /// Transfers leadership to member `to`, or to any member. New requests wait in the meantime, so that no write is in
    /// flight when the leader changes.
    ///
    /// Returns `false` if this replica remains the leader, because requests did not finish within `patience`, a
    /// transaction is open, or the target is behind.
    pub(super) async fn transfer_leadership(&self, to: Option<u64>, patience: Duration) -> bool {
        let (member, transactions) = (self.member(), &self.shared.resources.transactions);
        if !member.cluster().is_leader() {
            return false;
        }
        let _opening = self.opening.write().await;
        // A stopping node transfers leadership even if transactions are still open.
        if timeout(patience, transactions.wait_until_none_open()).await.is_err() && to.is_some() {
            return false;
        }
        let alone = timeout(patience, self.admission.write()).await;
        let is_asked = match to {
            Some(to) => alone.is_ok() && transactions.open() == 0 && member.cluster().transfer(to).await.is_ok(),
            None => member.cluster().transfer_leadership().await,
        };
        is_asked && timeout(ELECTION, member.wait_leader_change(None)).await.is_ok()
    }

    pub(super) fn is_closed(&self) -> bool {
        *self.is_closed.borrow()
    }

    /// Waits until the replica is closed. Its files can be reopened once no task holds a reference to it.
    pub(in crate::server) async fn closed(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.is_closed.subscribe().wait_for(|is_closed| *is_closed).await;
    }

    /// Closes the replica gracefully. This blocks, so do not call it on a runtime thread.
    pub(super) fn close(&self) -> anyhow::Result<()> {
        let _span = span(self.number).entered();
        self.is_closed.send_replace(true);
        self.shared.set_stopping();
        locked(&self.participant_state).iter().for_each(|ledger| ledger.end());
        self.engine().end_watches();
        self.shared.resources.snapshots.end_waiting();
        locked(&self.threads).take().map_or(Ok(()), |threads| threads.stop(&self.shared, Ok(())))
    }
}

/// Locks a mutex and ignores poisoning. Use this only for data that is valid between any two statements.
pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
