//! The node-wide maintenance task. It polls the other nodes. On the leader of the
//! node group, it also rebalances the layout and removes a leaving node once it has no replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use kvd_cluster::ClusterError;
use kvd_cluster::rpc::RpcPool;
use kvd_config::Address;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, interval, timeout_at};
use tracing::{debug, info};

use super::map::{REPORT_PERIOD, Report};
use super::node::Node;
use super::node_rpcs::NextReport;
use super::rpc::{Group, RpcOutcome, encode_request};
use super::{memory, reconciler};
use crate::error::StoreError;
use crate::util::{every, locked};

/// Runs until the task is aborted.
async fn run(node: Arc<Node>) {
    let listening = async {
        let mut tasks = JoinSet::new();
        let mut listened = BTreeMap::new();
        let mut ticks = every(REPORT_PERIOD);
        loop {
            ticks.tick().await;
            listen(&node, &mut tasks, &mut listened);
            node.record_own_report();
            node.bindings.sweep(&node.config.limits, Instant::now());
        }
    };

    let planning = async {
        let mut ticks = every(REPORT_PERIOD);
        loop {
            ticks.tick().await;
            if node.cluster.is_leader()
                && let Err(error) = plan(&node).await
            {
                debug!("cannot update the layout yet: {error}");
            }
        }
    };

    tokio::join!(listening, planning).0
}

/// Keeps exactly one polling task running for each other node.
fn listen(node: &Arc<Node>, tasks: &mut JoinSet<()>, listened: &mut BTreeMap<String, AbortHandle>) {
    let others: BTreeSet<String> = node.addresses().into_values().filter(|address| *address != node.address).collect();
    for (address, task) in listened.extract_if(.., |address, _| !others.contains(address)) {
        task.abort();
        node.record_report(&address, None);
    }
    while tasks.try_join_next().is_some() {}
    for address in others {
        listened.entry(address.clone()).or_insert_with(|| tasks.spawn(poll_reports(Arc::clone(node), address)));
    }
}

/// A node is considered unreachable after this long without a report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// The minimum interval between two polls of the same node.
const PAUSE: Duration = Duration::from_millis(50);

/// Polls another node for reports and updates the map, until the task is aborted.
async fn poll_reports(node: Arc<Node>, address: String) {
    let calls = RpcPool::new(node.links.clone(), node.cluster.reachability());
    let mut ticks = interval(PAUSE);
    let mut seen = None;
    let mut until = Instant::now() + REPORT_TIMEOUT;

    loop {
        ticks.tick().await;
        ticks.reset();
        let polled = tokio::select! {
            polled = timeout_at(until, next_report(&calls, &address, seen)) => polled.ok(),
            // The calls in flight then end at once, and the next ones go through a third node.
            () = becomes_cut_off(&node, &address) => None,
        };
        match polled {
            Some(Some(report)) => {
                seen = Some(report.version);
                until = Instant::now() + REPORT_TIMEOUT;
                node.record_report(&address, Some(report));
            }
            Some(None) if Instant::now() < until => seen = None,
            _ => {
                seen = None;
                until = Instant::now() + REPORT_TIMEOUT;
                node.record_report(&address, None);
                calls.forget(&address);
            }
        }
    }
}

/// Waits until the direct connections to a running node stop working. Never returns if they have stopped already.
async fn becomes_cut_off(node: &Node, address: &str) {
    let mut links = node.cluster.reachability();
    let was_silent = links.borrow().is_silent(address);
    if was_silent || links.wait_for(|links| links.is_silent(address) && links.is_running(address)).await.is_err() {
        pending().await
    }
}

async fn next_report(calls: &RpcPool, address: &str, seen: Option<u64>) -> Option<Report> {
    let connection = calls.connection(address).await.ok()?;
    let answer = connection.call(encode_request(Group::Nodes, None, &NextReport(seen)))?.await.ok()?;
    match minicbor::decode(&answer).ok()? {
        RpcOutcome::Done(report) => Some(report),
        RpcOutcome::Elsewhere(_) | RpcOutcome::TooLarge(_) | RpcOutcome::LaterTerm(_) => None,
    }
}

/// Returns the nodes that are eligible for replicas: voters that are not leaving.
pub(crate) fn staying(node: &Node) -> BTreeSet<u64> {
    let layout = node.layout();
    let addresses = node.addresses();
    let voters = node.cluster.members().into_iter().filter(|member| member.is_voter).map(|member| member.id);
    voters.filter(|id| addresses.contains_key(id) && !layout.leaving.contains(id)).collect()
}

async fn plan(node: &Node) -> Result<(), ClusterError> {
    // A learner may be about to inherit the replicas of the node that it replaces.
    if node.cluster.members().iter().any(|member| !member.is_voter) {
        return Ok(());
    }

    let layout = node.layout();
    let staying = staying(node);
    let placement = layout.balanced(&staying, &node.cluster.zones());
    if placement != layout.placement {
        info!(nodes = staying.len(), "rebalancing replicas");
        return node.cluster.set_placement(placement).await;
    }

    let map = node.map.load_full();
    let addresses = node.addresses();
    let holds_nothing = |address: &String| {
        let is_without = |partition| {
            map.leader_report(partition)
                .is_some_and(|(_, lead)| lead.members.iter().all(|member| member.address != *address))
        };
        // A running node deletes its replicas before it is removed.
        (0..node.partitions.count()).all(is_without)
            && map.report(address).is_none_or(|report| report.replicas.is_empty())
    };

    let may_go = |id: &u64| {
        !placement.iter().flatten().any(|placed| placed == id) && addresses.get(id).is_none_or(holds_nothing)
    };
    match layout.leaving.iter().copied().find(may_go) {
        Some(id) if id == node.cluster.id() => _ = node.cluster.transfer_leadership().await,
        Some(id) => node.cluster.remove(id).await?,
        None => {}
    }
    Ok(())
}

impl Node {
    /// Returns the placement that the layout will have once the leader has rebalanced it.
    pub(crate) fn planned_placement(&self) -> Vec<Vec<u64>> {
        self.layout().balanced(&staying(self), &self.cluster.zones())
    }

    /// Starts the tasks that report status and move replicas. `listeners` are the addresses of the Redis protocol.
    pub fn start(self: &Arc<Self>, listeners: &[Address]) {
        self.change_report(|report| report.set_endpoints(&self.address, listeners, &self.config.advertise));
        let mut tasks = locked(&self.tasks);
        tasks.spawn_on(run(Arc::clone(self)), &self.runtime);
        tasks.spawn_on(memory::run(Arc::clone(self)), &self.runtime);
        for partition in 0..self.partitions.count() {
            tasks.spawn_on(reconciler::run(Arc::clone(self), partition), &self.runtime);
        }
    }

    /// Marks a node as leaving. It is removed once its replicas have moved. Call this on the leader of the node group.
    /// Fails if no other node remains.
    pub(crate) async fn let_leave(&self, id: u64) -> Result<(), StoreError> {
        if staying(self).iter().all(|other| *other == id) {
            return Err(StoreError::MembersUnchanged(format!(
                "no other node could take the replicas of member {id}: add one first"
            )));
        }
        self.cluster.mark_leaving(id).await.map_err(|_| StoreError::OUTCOME_UNKNOWN)
    }
}
