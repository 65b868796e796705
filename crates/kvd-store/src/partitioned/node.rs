//! A node of a partitioned store: its replicas, its routing map, and the tasks that maintain them. This module
//! determines their startup and shutdown order.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use anyhow::{Context, ensure};
use arc_swap::ArcSwap;
use futures_util::future::join_all;
use kvd_cluster::rpc::RpcPool;
use kvd_cluster::{Cluster, Host, Layout, Links, MemberInfo, Throttle};
use kvd_config::Config;
use kvd_engine::{Buffers, Engine, MemoryPool, PoolReservation};
use kvd_journal::Redo;
use kvd_rest::reads::Reads;
use kvd_two_phase::LamportClock;
use kvd_types::{Epoch, Key, Partitions, Revision};
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::bindings::Bindings;
use super::directory;
use super::map::{Holding, Map, Report};
use super::replica::{Replica, span};
use crate::context::replica_epoch;
use crate::damage::explain_damage;
use crate::error::StoreError;
use crate::local::clock::Clock;
use crate::local::shared_maintenance::SharedMaintenance;
use crate::local::storage::{Partition, Storage};
use crate::replicated::member::{self, Member};
use crate::timing::open_timed_disk;
use crate::util::locked;

/// How long a stopping node waits for requests in flight before it transfers leadership anyway.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a starting node waits for all partitions to have a leader.
const START_TIMEOUT: Duration = Duration::from_secs(3);

/// The state shared by all threads of a node.
pub struct Node {
    pub partitions: Partitions,
    /// This node's cluster address.
    pub address: String,
    /// The configuration at startup. Reloads do not change it.
    pub config: Config,
    /// The epoch of the node group.
    pub epoch: Epoch,
    /// This node's Raft member in the node group.
    pub cluster: Arc<Cluster>,
    /// The node group's store, which has no keys.
    pub storage: Arc<Storage>,
    /// The transactions that this node coordinates.
    pub(crate) bindings: Bindings,
    /// Set once the replicas are loaded and the node serves clients.
    is_serving: AtomicBool,
    pub links: Links,
    /// The Lamport clock that orders competing cross-partition transactions.
    pub(crate) lamport_clock: Arc<LamportClock>,
    /// Notified when a partition handles a message of a cross-partition transaction.
    pub(crate) has_stepped: Notify,
    /// The runtime shared by all Raft groups on this node.
    pub runtime: Handle,
    /// The connections, the timer and the log thread that the replicas share.
    pub host: Arc<Host>,
    maintenance: SharedMaintenance,
    /// The memory that the replicas share.
    pub(crate) memory: MemoryPool,
    /// Held while the memory settings are copied, so that an older copy cannot overwrite a newer one.
    applying_memory_settings: Mutex<()>,
    /// Each partition's part of `memory`, indexed by partition number.
    pub(crate) reservations: Box<[Arc<PoolReservation>]>,
    /// The RPC connections used by tasks on `runtime`.
    pub(crate) calls: RpcPool,
    /// This node's current status report.
    pub report: watch::Sender<Report>,
    pub map: ArcSwap<Map>,
    /// Serializes updates of `map`, and notifies subscribers when routing changes.
    routes: watch::Sender<()>,
    /// The local replicas, indexed by partition number.
    replicas: Box<[Mutex<Option<Arc<Replica>>>]>,
    /// Limits the node to copying one replica at a time, so that it can keep serving clients.
    pub(crate) copying: Semaphore,
    pub tasks: Mutex<JoinSet<()>>,
    /// Set once the node has shut down. A thread that opens or closes a replica holds the read lock, so that shutdown
    /// waits for it to finish.
    has_ended: RwLock<bool>,
    is_stopping: watch::Sender<bool>,
}

impl Node {
    /// Creates the node without opening any replica. Returns `None` if the cluster is not partitioned.
    pub fn new(config: &Config, storage: &Arc<Storage>, member: &Member) -> anyhow::Result<Option<Arc<Node>>> {
        let cluster = Arc::clone(member.cluster());
        let Some(layout) = cluster.layout() else { return Ok(None) };
        let partitions = u16::try_from(layout.placement.len()).ok().and_then(Partitions::new);
        let partitions = partitions.context("the store has more partitions than this version of kvd supports")?;
        let memory = MemoryPool::new(config.memory.bytes_max(), config.watch_bytes, storage.buffers.clone());

        Ok(Some(Arc::new(Node {
            partitions,
            address: member.address(config)?,
            config: config.clone(),
            epoch: cluster.engine().epoch(),
            host: Host::start(&cluster, member.links().clone(), member.runtime().clone())
                .context("cannot start a thread")?,
            maintenance: SharedMaintenance::start(storage)?,
            reservations: (0..partitions.count()).map(|_| memory.reservation()).collect(),
            memory,
            applying_memory_settings: Mutex::default(),
            lamport_clock: Arc::new(LamportClock::new(cluster.id())),
            cluster,
            storage: Arc::clone(storage),
            bindings: Bindings::new(storage.buffers.clone(), config.memory.max),
            has_stepped: Notify::new(),
            is_serving: AtomicBool::new(false),
            links: member.links().clone(),
            runtime: member.runtime().clone(),
            calls: RpcPool::new(member.links().clone(), member.cluster().reachability()),
            report: watch::Sender::default(),
            map: ArcSwap::default(),
            routes: watch::Sender::new(()),
            replicas: (0..partitions.count()).map(|_| Mutex::default()).collect(),
            copying: Semaphore::new(1),
            tasks: Mutex::default(),
            has_ended: false.into(),
            is_stopping: watch::Sender::new(false),
        })))
    }

    /// Opens the replicas on disk and reports progress to `show`. This blocks, so do not call it on a runtime thread.
    pub fn open(&self, show: &dyn Fn(&str)) -> anyhow::Result<()> {
        let disk = open_timed_disk(&self.config.data_dir)?;
        let redo = Redo::read(&*disk).with_context(|| format!("the data in {}", self.config.data_dir.display()))?;

        for partition in 0..self.partitions.count() {
            let path = directory::path(&self.config, partition);
            if !directory::is_replica_complete(&path).with_context(|| format!("cannot read {}", path.display()))? {
                directory::remove(&path).with_context(|| format!("cannot remove {}", path.display()))?;
                continue;
            }
            show(&format!("loading: partition {partition} of {}", self.partitions.count()));
            directory::restore(&redo, partition, &path)
                .and_then(|()| self.open_replica(partition, self.config.workers, None))
                .with_context(|| {
                    let advice = "If other nodes have a replica, move its directory away and it will be copied again";
                    format!("cannot start partition {partition}. {advice}")
                })?;
        }

        self.host.share_journal(disk, directory::shared_file_bytes(self.partitions));
        Ok(())
    }

    pub(crate) fn open_replica(&self, partition: u16, threads: usize, pace: Option<Throttle>) -> anyhow::Result<()> {
        let has_ended = self.has_ended.read().unwrap_or_else(PoisonError::into_inner);
        if !*has_ended {
            let replica = self.load_replica(partition, threads, pace)?;
            *locked(&self.replicas[usize::from(partition)]) = Some(Arc::new(replica));
        }
        Ok(())
    }

    /// Loads a replica from disk, which takes time proportional to its size. `pace` throttles the loading.
    fn load_replica(&self, number: u16, threads: usize, pace: Option<Throttle>) -> anyhow::Result<Replica> {
        let config = &self.config;
        let partitions = self.partitions;
        let _span = span(number).entered();

        let path = directory::path(config, number);
        let epoch = self.epoch_of(number);
        let buffers = Buffers::default();
        let (mut engine, options) = directory::settings(config, partitions, epoch, &buffers)?;
        let durability = config.durability.context("a cluster member requires on-disk storage")?;
        // One replica can need the node's entire memory.
        engine.memory_bytes_max = self.memory_bytes_max();
        engine.memory_pool = Some(self.reservations[usize::from(number)].pool());
        // The replica can start to evict before the node's tasks run, so it needs the cluster's policy now.
        engine.memory_policy = self.cluster.engine().memory_policy();

        let disk = open_timed_disk(&path)?;
        let clock = Clock::start();
        let pause = |_| {
            if let Some(pace) = &pace
                && !self.is_stopping()
            {
                pace.pause();
            }
        };
        let opened = Engine::recover_member(engine, Arc::clone(&disk), options, clock.start_ms, threads, &pause);
        let opened = opened.map_err(|error| explain_damage(error, &path));
        let opened = opened.with_context(|| format!("the replica in {}", path.display()))?;
        let engine = opened.engine.clone();
        ensure!(engine.epoch() == epoch, "{} is not partition {number} of this store: move it away", path.display());
        engine.set_memory_limit(self.memory_share());
        let settings = member::settings(config, member::NEWEST_BYTES / u64::from(partitions.count()));

        // openraft reserves 700 KiB per group that it never touches. In reused pages, that memory would stay resident.
        kvd_alloc::release_all_unused();
        let cluster = self.runtime.block_on(self.host.start_replica(number, opened, disk, settings))?;

        let storage = Storage {
            partition: Some(Partition { number, of: partitions }),
            disk_budget: Arc::clone(&self.storage.disk_budget),
            snapshot_lock: Arc::clone(&self.storage.snapshot_lock),
            ..Storage::new(config, engine, clock.shared(), buffers)
        };
        storage.transactions.set_memory_bytes_max(config.memory.max.map(|max| max / usize::from(partitions.count())));
        let member = Member::new(cluster, self.links.clone(), self.runtime.clone());
        Ok(Replica::start(number, storage, member, durability, &self.lamport_clock, &self.maintenance))
    }

    pub(crate) fn close_replica(&self, partition: u16) -> anyhow::Result<()> {
        let _not_ended = self.has_ended.read().unwrap_or_else(PoisonError::into_inner);
        let replica = locked(&self.replicas[usize::from(partition)]).take();
        self.set_holding(partition, None);
        replica.map_or(Ok(()), |replica| replica.close())
    }

    /// Waits briefly for every partition to have a leader, then marks this node as ready to lead. The wait is bounded
    /// because other nodes may be down.
    pub(crate) async fn become_ready(&self) {
        let is_led = |partition| self.map.load_full().leader(partition).is_some();
        let mut routes = self.routes.subscribe();
        let _ = timeout(START_TIMEOUT, routes.wait_for(|()| (0..self.partitions.count()).all(is_led))).await;
        self.change_report(|report| report.is_ready = true);
        self.is_serving.store(true, Ordering::Release); // Release: pairs with the load in `is_serving`
    }

    pub(crate) fn is_serving(&self) -> bool {
        self.is_serving.load(Ordering::Acquire) // Acquire: pairs with `become_ready`
    }

    /// Transfers the leadership of all partitions to other nodes before shutdown.
    pub async fn transfer_leadership(&self) {
        self.change_report(|report| report.is_ready = false);
        join_all(self.replicas().iter().map(|replica| replica.transfer_leadership(None, STOP_TIMEOUT))).await;
    }

    /// Stops the node's tasks and closes all replicas, returning the first error. This blocks, so do not call it on a
    /// runtime thread.
    pub fn shutdown(&self) -> anyhow::Result<()> {
        self.is_stopping.send_replace(true);
        let mut tasks = std::mem::take(&mut *locked(&self.tasks));
        self.runtime.block_on(tasks.shutdown());
        *self.has_ended.write().unwrap_or_else(PoisonError::into_inner) = true;

        let closed = std::thread::scope(|scope| {
            let closing: Vec<_> = (0..self.partitions.count())
                .map(|partition| scope.spawn(move || self.close_replica(partition)))
                .collect();
            closing
                .into_iter()
                .map(|closed| closed.join().expect("closing a replica does not panic"))
                .fold(Ok(()), Result::and)
        });

        self.host.stop();
        closed.and(self.maintenance.stop())
    }

    /// Returns this node's replica of a partition, if it has one.
    pub fn replica(&self, partition: u16) -> Option<Arc<Replica>> {
        locked(self.replicas.get(usize::from(partition))?).clone()
    }

    pub fn replicas(&self) -> Vec<Arc<Replica>> {
        (0..self.partitions.count()).filter_map(|partition| self.replica(partition)).collect()
    }

    /// Returns the partitions that can contain keys with this prefix.
    pub(crate) fn spanned_by(&self, prefix: &Key<'_>) -> Range<u16> {
        let partition = self.partitions.of(prefix.as_bytes());
        if kvd_types::tag(prefix.as_bytes()).is_some() { partition..partition + 1 } else { 0..self.partitions.count() }
    }

    /// Checks the consistency level of a read of this many partitions. A minimum revision is valid for only one.
    pub(crate) fn reads_of(&self, reads: Reads, partitions: usize) -> Result<Reads, StoreError> {
        match reads {
            Reads::Local(Revision(1..)) if partitions > 1 => Err(StoreError::ReadAcrossPartitions),
            reads => Ok(reads),
        }
    }

    /// Returns the epoch used in a partition's ETags.
    pub fn epoch_of(&self, partition: u16) -> Epoch {
        replica_epoch(self.epoch, partition)
    }

    pub fn layout(&self) -> Arc<Layout> {
        self.cluster.layout().expect("a node has a layout")
    }

    /// Returns the address of each node by ID. If two IDs share an address, the older one has been replaced and is
    /// omitted.
    pub fn addresses(&self) -> BTreeMap<u64, String> {
        let by_address: BTreeMap<_, _> =
            self.cluster.members().into_iter().map(|MemberInfo { id, address, .. }| (address, id)).collect();
        by_address.into_iter().map(|(address, id)| (id, address)).collect()
    }

    /// Returns the current `memory.max`, or `u64::MAX` if there is no limit.
    pub fn memory_bytes_max(&self) -> u64 {
        self.cluster.engine().memory_limit().map_or(u64::MAX, |(max, _)| max)
    }

    /// Copies the node's memory limit and policy to its pool and its replicas.
    pub(crate) fn apply_memory_settings(&self) {
        let _applying = locked(&self.applying_memory_settings);
        self.memory.set_limit(self.memory_bytes_max());

        let policy = self.cluster.engine().memory_policy();
        let share = self.memory_share();
        for replica in self.replicas() {
            let engine = replica.engine();
            engine.set_memory_policy(policy);
            if engine.memory_limit().map_or(u64::MAX, |(max, _)| max) != share {
                engine.set_memory_limit(share);
            }
        }
    }

    /// Returns a replica's equal share of `memory.max`, sized so that the replicas fit on the fullest node, even during moves.
    fn memory_share(&self) -> u64 {
        let mut placed = BTreeMap::<u64, usize>::new();
        for id in self.layout().placement.iter().flatten() {
            *placed.entry(*id).or_default() += 1;
        }
        let map = self.map.load_full();
        let held = map.reachable().map(|(_, report)| report.replicas.len());
        let replicas_max = placed.into_values().chain(held).max().unwrap_or(1).max(1);

        match self.memory_bytes_max() {
            u64::MAX => u64::MAX,
            bytes_max => bytes_max / replicas_max as u64,
        }
    }

    /// Updates a partition's entry in this node's report. A role change is sent immediately, and sizes with the next
    /// periodic report.
    pub(crate) fn set_holding(&self, partition: u16, holding: Option<Holding>) {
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

    pub(crate) fn change_report(&self, change: impl FnOnce(&mut Report)) {
        self.report.send_modify(|report| {
            change(report);
            report.version += 1;
        });
        self.record_own_report();
    }

    /// Copies this node's own report into its map.
    pub(crate) fn record_own_report(&self) {
        self.change_map(&self.address, || Some(self.report.borrow().clone()));
    }

    /// Records another node's report. `None` marks the node as unreachable.
    pub(crate) fn record_report(&self, address: &str, report: Option<Report>) {
        self.change_map(address, || report);
    }

    fn change_map(&self, address: &str, report: impl FnOnce() -> Option<Report>) {
        self.routes.send_if_modified(|()| {
            let before = self.map.load_full();
            let map = before.with(address, report());
            let is_new = !map.routes_as(&before, address);
            self.map.store(Arc::new(map));
            is_new
        });
    }

    /// Waits until a partition's leader or a node's reachability changes.
    pub(crate) async fn map_changes(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.routes.subscribe().changed().await;
    }

    pub fn is_stopping(&self) -> bool {
        *self.is_stopping.borrow()
    }

    /// Waits until the node starts to shut down.
    pub async fn stops(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.is_stopping.subscribe().wait_for(|is_stopping| *is_stopping).await;
    }

    /// Waits until the node at `address` is considered unreachable.
    pub(crate) async fn wait_until_lost(&self, address: &str) {
        let _ = self.routes.subscribe().wait_for(|()| self.map.load_full().is_lost(address)).await;
    }
}
