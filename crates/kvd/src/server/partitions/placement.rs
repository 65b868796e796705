//! The node-wide maintenance task. It polls the other nodes and divides memory among the replicas. On the leader of the
//! node group, it also rebalances the layout and removes a leaving node once it has no replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kvd_cluster::ClusterError;
use kvd_wire::rest::problem::Problem;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{MissedTickBehavior, interval};
use tracing::{debug, info};

use super::map::{self, REPORT_PERIOD};
use super::node::Node;

/// Runs until the task is aborted.
pub(super) async fn run(node: Arc<Node>) {
    let every = |period| {
        let mut turns = interval(period);
        turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
        turns
    };
    let listening = async {
        let (mut tasks, mut listened, mut turns) = (JoinSet::new(), BTreeMap::new(), every(REPORT_PERIOD));
        loop {
            turns.tick().await;
            listen(&node, &mut tasks, &mut listened);
            node.record_own_report();
            share_memory(&node);
        }
    };
    let planning = async {
        let mut turns = every(REPORT_PERIOD);
        loop {
            turns.tick().await;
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
        listened.entry(address.clone()).or_insert_with(|| tasks.spawn(map::listen(Arc::clone(node), address)));
    }
}

/// Gives every replica an equal share of `memory.max`, sized so that the replicas fit on the fullest node, even during
/// moves.
fn share_memory(node: &Node) {
    let mut placed = BTreeMap::<u64, usize>::new();
    node.layout().places.iter().flatten().for_each(|id| *placed.entry(*id).or_default() += 1);
    let map = node.map.newest();
    let most = placed.into_values().chain(map.reachable().map(|(_, report)| report.replicas.len())).max();
    let share = match node.memory_bytes_max() {
        u64::MAX => u64::MAX,
        max => max / most.unwrap_or(1).max(1) as u64,
    };
    for replica in node.replicas() {
        replica.engine().set_memory_policy(node.cluster.engine().memory_policy());
        let before = replica.engine().memory_limit().map_or(u64::MAX, |(max, _)| max);
        if share != before {
            replica.engine().set_memory_limit(share);
        }
    }
}

/// Returns the nodes that are eligible for replicas: voters that are not leaving.
pub(super) fn staying(node: &Node) -> BTreeSet<u64> {
    let (layout, addresses) = (node.layout(), node.addresses());
    let voters = node.cluster.members().into_iter().filter(|member| member.is_voter).map(|member| member.id);
    voters.filter(|id| addresses.contains_key(id) && !layout.leaving.contains(id)).collect()
}

async fn plan(node: &Node) -> Result<(), ClusterError> {
    // A learner may be about to inherit the replicas of the node that it replaces.
    if node.cluster.members().iter().any(|member| !member.is_voter) {
        return Ok(());
    }
    let (layout, staying) = (node.layout(), staying(node));
    let places = layout.balanced(&staying);
    if places != layout.places {
        info!(nodes = staying.len(), "rebalancing replicas");
        return node.cluster.set_placement(places).await;
    }
    let (map, addresses) = (node.map.newest(), node.addresses());
    let holds_nothing = |address: &String| {
        let is_without = |partition| {
            map.leader_report(partition).is_some_and(|(_, lead)| lead.members.iter().all(|one| one.address != *address))
        };
        // A running node deletes its replicas before it is removed.
        (0..node.partitions.count()).all(is_without)
            && map.report(address).is_none_or(|report| report.replicas.is_empty())
    };
    let may_go =
        |id: &u64| !places.iter().flatten().any(|placed| placed == id) && addresses.get(id).is_none_or(holds_nothing);
    match layout.leaving.iter().copied().find(may_go) {
        Some(id) if id == node.cluster.id() => _ = node.cluster.transfer_leadership().await,
        Some(id) => node.cluster.remove(id).await?,
        None => {}
    }
    Ok(())
}

impl Node {
    /// Marks a node as leaving. It is removed once its replicas have moved. Call this on the leader of the node group.
    /// Fails if no other node remains.
    pub(in crate::server) async fn let_leave(&self, id: u64) -> Result<(), Problem> {
        if staying(self).iter().all(|other| *other == id) {
            return Err(Problem::members_unchanged(format!(
                "no other node could take the replicas of member {id}: add one first"
            )));
        }
        self.cluster.mark_leaving(id).await.map_err(|_| Problem::outcome_unknown())
    }
}
