//! A node of a partitioned store: its replicas, its routing map, and the tasks that maintain them. This module
//! determines their startup and shutdown order.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use anyhow::Context;
use futures_util::future::join_all;
use kvd_atomic::LamportClock;
use kvd_cluster::rpc::RpcPool;
use kvd_cluster::{Cluster, Layout, Links, MemberInfo};
use kvd_types::{Epoch, Partitions};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::warn;

use super::map::{Holding, Map, Report};
use super::replica::{Replica, locked};
use super::{directory, placement, reconciler};
use crate::server::current::Current;
use crate::server::member::Member;
use crate::server::state::ServerState;
use crate::server::throttle::Throttle;
use kvd_config::Config;

/// How long a stopping node waits for requests in flight before it transfers leadership anyway.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a starting node waits for all partitions to have a leader.
const START_TIMEOUT: Duration = Duration::from_secs(3);

/// The state shared by all threads of a node.
pub(in crate::server) struct Node {
    pub(in crate::server) partitions: Partitions,
    /// This node's cluster address.
    pub(in crate::server) address: String,
    /// The configuration at startup. Reloads do not change it.
    pub(in crate::server) config: Config,
    /// The epoch of the node group.
    pub(super) epoch: Epoch,
    /// This node's Raft member in the node group.
    pub(super) cluster: Arc<Cluster>,
    pub(super) links: Links,
    /// The Lamport clock that orders competing cross-partition transactions.
    pub(super) ages: Arc<LamportClock>,
    /// The runtime shared by all Raft groups on this node.
    pub(super) runtime: Handle,
    /// The RPC connections used by tasks on `runtime`.
    pub(super) calls: RpcPool,
    /// This node's current status report.
    pub(super) report: watch::Sender<Report>,
    pub(super) map: Current<Map>,
    /// Serializes updates of `map`, and notifies subscribers when routing changes.
    routes: watch::Sender<()>,
    /// The local replicas, indexed by partition number.
    replicas: Box<[Mutex<Option<Arc<Replica>>>]>,
    /// Limits the node to copying one replica at a time, so that it can keep serving clients.
    pub(super) copying: Semaphore,
    tasks: Mutex<JoinSet<()>>,
    /// Set once the node has shut down. A thread that opens or closes a replica holds the read lock, so that shutdown
    /// waits for it to finish.
    has_ended: RwLock<bool>,
    is_stopping: watch::Sender<bool>,
}

/// Turns transparent huge pages off or on. With them, each of the replicas' many threads would take a huge page for a
/// few small allocations.
pub(in crate::server) fn avoid_huge_pages(avoids: bool) {
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(avoids) {
        warn!(%error, "cannot change the transparent huge page setting: with huge pages, each replica uses about 3 \
             MB more memory");
    }
}

impl Node {
    /// Creates the node without opening any replica. Returns `None` if the cluster is not partitioned.
    pub(in crate::server) fn new(config: &Config, member: &Member) -> anyhow::Result<Option<Arc<Node>>> {
        let cluster = Arc::clone(member.cluster());
        let Some(layout) = cluster.layout() else { return Ok(None) };
        let partitions = u16::try_from(layout.places.len()).ok().and_then(Partitions::new);
        let partitions = partitions.context("the store has more partitions than this version of kvd supports")?;
        Ok(Some(Arc::new(Node {
            partitions,
            address: member.address(config)?,
            config: config.clone(),
            epoch: cluster.engine().epoch(),
            ages: Arc::new(LamportClock::new(cluster.id())),
            cluster,
            links: member.links().clone(),
            runtime: member.runtime().clone(),
            calls: RpcPool::new(member.links().clone()),
            report: watch::Sender::default(),
            map: Current::new(Map::default()),
            routes: watch::Sender::new(()),
            replicas: (0..partitions.count()).map(|_| Mutex::default()).collect(),
            copying: Semaphore::new(1),
            tasks: Mutex::default(),
            has_ended: false.into(),
            is_stopping: watch::Sender::new(false),
        })))
    }

    /// Opens the replicas on disk and reports progress to `show`. This blocks, so do not call it on a runtime thread.
    pub(in crate::server) fn open(&self, shared: &ServerState, show: &dyn Fn(&str)) -> anyhow::Result<()> {
        for partition in 0..self.partitions.count() {
            let path = directory::path(&self.config, partition);
            if !directory::is_complete(&path).with_context(|| format!("cannot read {}", path.display()))? {
                directory::remove(&path).with_context(|| format!("cannot remove {}", path.display()))?;
                continue;
            }
            let progress = format!("loading: partition {partition} of {}", self.partitions.count());
            show(&progress);
            shared.resources.set_progress(progress);
            self.open_replica(shared, partition, None).with_context(|| {
                let advice = "If other nodes have a replica, move its directory away and it will be copied again";
                format!("cannot start partition {partition}. {advice}")
            })?;
        }
        Ok(())
    }

    pub(super) fn open_replica(
        &self,
        shared: &ServerState,
        partition: u16,
        pace: Option<Throttle>,
    ) -> anyhow::Result<()> {
        let has_ended = self.has_ended.read().unwrap_or_else(PoisonError::into_inner);
        if !*has_ended {
            let replica = Replica::open(self, shared, partition, pace)?;
            *locked(&self.replicas[usize::from(partition)]) = Some(Arc::new(replica));
        }
        Ok(())
    }

    pub(super) fn close_replica(&self, partition: u16) -> anyhow::Result<()> {
        let _not_ended = self.has_ended.read().unwrap_or_else(PoisonError::into_inner);
        let replica = locked(&self.replicas[usize::from(partition)]).take();
        self.set_holding(partition, None);
        replica.map_or(Ok(()), |replica| replica.close())
    }

    /// Starts the tasks that report status and move replicas.
    pub(in crate::server) fn start(self: &Arc<Self>, shared: &Arc<ServerState>) {
        self.change_report(|report| report.set_endpoints(&self.address, &shared.resp, &self.config.advertise));
        let mut tasks = locked(&self.tasks);
        tasks.spawn_on(placement::run(Arc::clone(self)), &self.runtime);
        for partition in 0..self.partitions.count() {
            tasks.spawn_on(reconciler::run(Arc::clone(self), Arc::clone(shared), partition), &self.runtime);
        }
    }

    /// Waits briefly for every partition to have a leader, then marks this node as ready to lead. The wait is bounded
    /// because other nodes may be down.
    pub(in crate::server) async fn become_ready(&self) {
        let is_led = |partition| self.map.newest().leader(partition).is_some();
        let mut routes = self.routes.subscribe();
        let _ = timeout(START_TIMEOUT, routes.wait_for(|()| (0..self.partitions.count()).all(is_led))).await;
        self.change_report(|report| report.is_ready = true);
    }

    /// Transfers the leadership of all partitions to other nodes before shutdown.
    pub(in crate::server) async fn transfer_leadership(&self) {
        self.change_report(|report| report.is_ready = false);
        join_all(self.replicas().iter().map(|replica| replica.transfer_leadership(None, STOP_TIMEOUT))).await;
    }

    /// Stops the node's tasks and closes all replicas, returning the first error. This blocks, so do not call it on a
    /// runtime thread.
    pub(in crate::server) fn shutdown(&self) -> anyhow::Result<()> {
        self.is_stopping.send_replace(true);
        let mut tasks = std::mem::take(&mut *locked(&self.tasks));
        self.runtime.block_on(tasks.shutdown());
        *self.has_ended.write().unwrap_or_else(PoisonError::into_inner) = true;
        std::thread::scope(|scope| {
            let closing: Vec<_> =
                (0..self.partitions.count()).map(|one| scope.spawn(move || self.close_replica(one))).collect();
            closing
                .into_iter()
                .map(|closed| closed.join().expect("closing a replica does not panic"))
                .fold(Ok(()), Result::and)
        })
    }

    /// Returns this node's replica of a partition, if it has one.
    pub(in crate::server) fn replica(&self, partition: u16) -> Option<Arc<Replica>> {
        locked(self.replicas.get(usize::from(partition))?).clone()
    }

    pub(in crate::server) fn replicas(&self) -> Vec<Arc<Replica>> {
        (0..self.partitions.count()).filter_map(|partition| self.replica(partition)).collect()
    }

    /// Returns whether all nodes run a version that supports prepared locks for cross-partition requests.
    pub(in crate::server) fn supports_prepared_locks(&self) -> bool {
        self.cluster.supports_marks()
    }

    /// Returns the epoch used in a partition's ETags.
    pub(in crate::server) fn epoch_of(&self, partition: u16) -> Epoch {
        directory::epoch(self.epoch, partition)
    }

    pub(super) fn layout(&self) -> Arc<Layout> {
        self.cluster.layout().expect("a node has a layout")
    }

    /// Returns the address of each node by ID. If two IDs share an address, the older one has been replaced and is
    /// omitted.
    pub(in crate::server) fn addresses(&self) -> BTreeMap<u64, String> {
        let by_address: BTreeMap<_, _> =
            self.cluster.members().into_iter().map(|MemberInfo { id, address, .. }| (address, id)).collect();
        by_address.into_iter().map(|(address, id)| (id, address)).collect()
    }

    /// Returns the current `memory.max`, or `u64::MAX` if there is no limit.
    pub(super) fn memory_bytes_max(&self) -> u64 {
        self.cluster.engine().memory_limit().map_or(u64::MAX, |(max, _)| max)
    }

    /// Updates a partition's entry in this node's report. A role change is sent immediately, and sizes with the next
    /// periodic report.
    pub(super) fn set_holding(&self, partition: u16, holding: Option<Holding>) {
        let is_new = self.report.send_if_modified(|report| {
            let is_new = report.replicas.get(&partition).map(|old| &old.lead) != holding.as_ref().map(|new| &new.lead);
            match holding {
                Some(holding) => report.replicas.insert(partition, holding),
                None => report.replicas.remove(&partition),
            };
            report.version += u64::from(is_new);
            is_new
        });
        if is_new {
            self.record_own_report();
        }
    }

    fn change_report(&self, change: impl FnOnce(&mut Report)) {
        self.report.send_modify(|report| {
            change(report);
            report.version += 1;
        });
        self.record_own_report();
    }

    /// Copies this node's own report into its map.
    pub(super) fn record_own_report(&self) {
        self.change_map(&self.address, || Some(self.report.borrow().clone()));
    }

    /// Records another node's report. `None` marks the node as unreachable.
    pub(super) fn record_report(&self, address: &str, report: Option<Report>) {
        self.change_map(address, || report);
    }

    fn change_map(&self, address: &str, report: impl FnOnce() -> Option<Report>) {
        self.routes.send_if_modified(|()| {
            let before = self.map.newest();
            let map = before.with(address, report());
            let is_new = !map.routes_as(&before, address);
            self.map.set(map);
            is_new
        });
    }

    /// Waits until a partition's leader or a node's reachability changes.
    pub(super) async fn map_changes(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.routes.subscribe().changed().await;
    }

    pub(super) fn is_stopping(&self) -> bool {
        *self.is_stopping.borrow()
    }

    /// Waits until the node starts to shut down.
    pub(super) async fn stops(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.is_stopping.subscribe().wait_for(|is_stopping| *is_stopping).await;
    }

    /// Waits until the node at `address` is considered unreachable.
    pub(super) async fn wait_until_lost(&self, address: &str) {
        let _ = self.routes.subscribe().wait_for(|()| self.map.newest().is_lost(address)).await;
    }
}
