//! A node: its replicas, its map, and the tasks that keep both. Owns the order in which they begin and end.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use anyhow::Context;
use futures_util::future::join_all;
use kvd_atomic::Ages;
use kvd_cluster::{About, Cluster, Layout, Links};
use kvd_types::{Epoch, Partitions};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::warn;

use super::calls::{Calls, locked};
use super::map::{Holding, Map, Report};
use super::replica::Replica;
use super::{directory, keeper, planner};
use crate::config::Config;
use crate::server::current::Current;
use crate::server::member::Member;
use crate::server::pace::Pace;
use crate::server::shared::Shared;

/// How long a node that stops waits for work under way, before it hands a lead over all the same.
const STOP_PATIENCE: Duration = Duration::from_secs(1);

/// How long a node that starts waits for the leaders.
const START_PATIENCE: Duration = Duration::from_secs(3);

/// What all threads of a node share.
pub(in crate::server) struct Node {
    pub(in crate::server) partitions: Partitions,
    /// Where the other nodes reach this one.
    pub(in crate::server) address: String,
    /// As at the start.
    pub(in crate::server) config: Config,
    /// Of the nodes' own group.
    pub(super) epoch: Epoch,
    /// This node's member in that group.
    pub(super) cluster: Arc<Cluster>,
    pub(super) links: Links,
    /// Of requests across partitions.
    pub(super) ages: Arc<Ages>,
    /// Of the members of all groups.
    pub(super) runtime: Handle,
    /// For the tasks in that runtime.
    pub(super) calls: Calls,
    /// What this node says of itself.
    pub(super) report: watch::Sender<Report>,
    pub(super) map: Current<Map>,
    /// Locked while the map is changed. Tells when work goes other ways.
    routes: watch::Sender<()>,
    /// By partition; each has its own lock.
    replicas: Box<[Mutex<Option<Arc<Replica>>>]>,
    /// One copy at a time, so that the node goes on serving.
    pub(super) copying: Semaphore,
    tasks: Mutex<JoinSet<()>>,
    /// Held shared while a replica is opened or closed, which can't be interrupted. True once the node has ended.
    has_ended: RwLock<bool>,
    is_stopping: watch::Sender<bool>,
}

/// Each of the replicas' many threads would take a huge page for the little that it allocates.
pub(in crate::server) fn avoid_huge_pages(avoids: bool) {
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(avoids) {
        warn!(%error, "the use of huge pages can't be changed: with them, each replica takes some 3 MB more memory");
    }
}

impl Node {
    /// None if the member's cluster has no partitions. No replica is open yet.
    ///
    /// # Errors
    /// The node's address is not known.
    pub(in crate::server) fn new(config: &Config, member: &Member) -> anyhow::Result<Option<Arc<Node>>> {
        let cluster = Arc::clone(member.cluster());
        let Some(layout) = cluster.layout() else { return Ok(None) };
        let partitions = u16::try_from(layout.places.len()).ok().and_then(Partitions::new);
        let partitions = partitions.context("the store has more partitions than this version of kvd knows")?;
        Ok(Some(Arc::new(Node {
            partitions,
            address: member.address(config)?,
            config: config.clone(),
            epoch: cluster.engine().epoch(),
            ages: Arc::new(Ages::new(cluster.id())),
            cluster,
            links: member.links().clone(),
            runtime: member.runtime().clone(),
            calls: Calls::new(member.links().clone()),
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

    /// Opens the replicas that are on disk. `show` is given a line on the progress. Not on a thread of a runtime.
    ///
    /// # Errors
    /// A replica can't be used.
    pub(in crate::server) fn open(&self, shared: &Shared, show: &dyn Fn(&str)) -> anyhow::Result<()> {
        for partition in 0..self.partitions.count() {
            let path = directory::path(&self.config, partition);
            if !directory::is_whole(&path).with_context(|| format!("can't read {}", path.display()))? {
                directory::remove(&path).with_context(|| format!("can't remove {}", path.display()))?;
                continue;
            }
            let progress = format!("loading: partition {partition} of {}", self.partitions.count());
            show(&progress);
            shared.inside.set_progress(progress);
            self.open_replica(shared, partition, None).with_context(|| {
                let advice = "If other nodes have it, move its directory away, and it is copied again";
                format!("partition {partition} can't start. {advice}")
            })?;
        }
        Ok(())
    }

    pub(super) fn open_replica(&self, shared: &Shared, partition: u16, pace: Option<Pace>) -> anyhow::Result<()> {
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

    /// Begins to report, and to move replicas.
    pub(in crate::server) fn start(self: &Arc<Self>, shared: &Arc<Shared>) {
        self.change_report(|report| report.set_endpoints(&self.address, &shared.resp, &self.config.advertise));
        let mut tasks = locked(&self.tasks);
        tasks.spawn_on(planner::run(Arc::clone(self)), &self.runtime);
        for partition in 0..self.partitions.count() {
            tasks.spawn_on(keeper::run(Arc::clone(self), Arc::clone(shared), partition), &self.runtime);
        }
    }

    /// Waits until every partition has a leader, but not for long: other nodes may be gone. Then this node takes leads too.
    pub(in crate::server) async fn become_ready(&self) {
        let is_led = |partition| self.map.newest().leader(partition).is_some();
        let mut routes = self.routes.subscribe();
        let _ = timeout(START_PATIENCE, routes.wait_for(|()| (0..self.partitions.count()).all(is_led))).await;
        self.change_report(|report| report.is_ready = true);
    }

    /// The node stops: other nodes lead its partitions.
    pub(in crate::server) async fn hand_over(&self) {
        self.change_report(|report| report.is_ready = false);
        join_all(self.replicas().iter().map(|replica| replica.hand_over(None, STOP_PATIENCE))).await;
    }

    /// Ends its tasks, and closes all replicas. Not on a thread of a runtime.
    ///
    /// # Errors
    /// The first replica that has not ended in order.
    pub(in crate::server) fn end(&self) -> anyhow::Result<()> {
        self.is_stopping.send_replace(true);
        let mut tasks = std::mem::take(&mut *locked(&self.tasks));
        self.runtime.block_on(tasks.shutdown());
        *self.has_ended.write().unwrap_or_else(PoisonError::into_inner) = true;
        std::thread::scope(|scope| {
            let closing: Vec<_> =
                (0..self.partitions.count()).map(|one| scope.spawn(move || self.close_replica(one))).collect();
            closing.into_iter().map(|closed| closed.join().expect("a replica closes")).fold(Ok(()), Result::and)
        })
    }

    /// This node's replica of a partition, if it has one.
    pub(in crate::server) fn replica(&self, partition: u16) -> Option<Arc<Replica>> {
        locked(self.replicas.get(usize::from(partition))?).clone()
    }

    /// All of them.
    pub(in crate::server) fn replicas(&self) -> Vec<Arc<Replica>> {
        (0..self.partitions.count()).filter_map(|partition| self.replica(partition)).collect()
    }

    /// Whether all nodes run a kvd that can hold keys for a request across partitions.
    pub(in crate::server) fn has_holds(&self) -> bool {
        self.cluster.takes_marks()
    }

    /// The epoch in the ETags of a partition.
    pub(in crate::server) fn epoch_of(&self, partition: u16) -> Epoch {
        directory::epoch(self.epoch, partition)
    }

    pub(super) fn layout(&self) -> Arc<Layout> {
        self.cluster.layout().expect("a node has a layout")
    }

    /// The addresses of the nodes, by their numbers. Of two at one address, the older one is gone.
    pub(in crate::server) fn addresses(&self) -> BTreeMap<u64, String> {
        let by_address: BTreeMap<_, _> =
            self.cluster.members().into_iter().map(|About { id, address, .. }| (address, id)).collect();
        by_address.into_iter().map(|(address, id)| (id, address)).collect()
    }

    /// `memory.max` as it is now; all ones without one.
    pub(super) fn memory_bytes_max(&self) -> u64 {
        self.cluster.engine().memory_limit().map_or(u64::MAX, |(max, _)| max)
    }

    /// What this node reports of a partition. Other nodes learn at once of a new role, and of sizes with the next report.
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
            self.note_own();
        }
    }

    fn change_report(&self, change: impl FnOnce(&mut Report)) {
        self.report.send_modify(|report| {
            change(report);
            report.version += 1;
        });
        self.note_own();
    }

    /// Puts this node's own report on its map.
    pub(super) fn note_own(&self) {
        self.change_map(&self.address, || Some(self.report.borrow().clone()));
    }

    /// Another node has reported, or is lost.
    pub(super) fn note(&self, address: &str, report: Option<Report>) {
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

    /// Waits until another node leads a partition, or a node is lost or back.
    pub(super) async fn map_changes(&self) {
        // The sender is here.
        let _ = self.routes.subscribe().changed().await;
    }

    pub(super) fn is_stopping(&self) -> bool {
        *self.is_stopping.borrow()
    }

    /// Waits until the node ends.
    pub(super) async fn stops(&self) {
        // The sender is here.
        let _ = self.is_stopping.subscribe().wait_for(|is_stopping| *is_stopping).await;
    }

    /// Waits until a node is lost.
    pub(super) async fn is_lost(&self, address: &str) {
        let _ = self.routes.subscribe().wait_for(|()| self.map.newest().is_lost(address)).await;
    }
}
