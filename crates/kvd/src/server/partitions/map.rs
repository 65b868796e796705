//! Node status reports, and the routing map that each node builds from them. Every node long-polls every other node for
//! its next report. The map is only a routing hint: each Raft group determines its own leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kvd_cluster::Health;
use kvd_cluster::rpc::RpcPool;
use minicbor::{Decode, Encode};
use tokio::time::{Instant, interval, timeout_at};

use super::endpoints::Endpoint;
use super::node::Node;
use super::node_rpcs::NextReport;
use super::router::{Group, Outcome, encode_request};

/// The interval between reports. A role change is reported immediately.
pub(super) const REPORT_PERIOD: Duration = Duration::from_millis(500);

/// A node is considered unreachable after this long without a report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// The minimum interval between two polls of the same node.
const PAUSE: Duration = Duration::from_millis(50);

/// A node's status report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(in crate::server) struct Report {
    /// Incremented by each change that other nodes must learn of immediately.
    #[n(0)]
    pub(super) version: u64,
    /// Whether the node serves clients and is not stopping.
    #[n(1)]
    pub(in crate::server) is_ready: bool,
    /// The host and port of the first entry in `endpoints`, for older nodes that do not read that field.
    #[n(2)]
    pub(super) resp: Option<(String, u16)>,
    /// The node's replicas, by partition number.
    #[n(3)]
    pub(in crate::server) replicas: BTreeMap<u16, Holding>,
    /// Where Redis clients reach the node. `None` in the report of an older node.
    #[n(4)]
    pub(super) endpoints: Option<Vec<Endpoint>>,
}

/// The reported state of one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(in crate::server) struct Holding {
    /// The state of the partition's Raft group. `None` unless this replica is its leader.
    #[n(0)]
    pub(in crate::server) lead: Option<Lead>,
    #[n(1)]
    pub(in crate::server) revision: u64,
    #[n(2)]
    pub(in crate::server) keys: u64,
    /// The total size of keys and values.
    #[n(3)]
    pub(in crate::server) bytes: u64,
}

/// The state that only a partition's leader reports.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(in crate::server) struct Lead {
    /// The Raft term. If two replicas claim leadership, the one with the higher term wins.
    #[n(0)]
    pub(super) term: u64,
    #[n(1)]
    pub(in crate::server) members: Vec<Listed>,
    /// The health of the partition's Raft group. `None` if the leader runs a version that does not report health.
    #[n(2)]
    pub(super) health: Option<Health>,
}

/// A member of a partition's Raft group.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(in crate::server) struct Listed {
    #[n(0)]
    pub(super) id: u64,
    #[n(1)]
    pub(in crate::server) address: String,
    #[n(2)]
    pub(in crate::server) votes: bool,
}

/// A node's view of all nodes, including itself. Nodes are identified by their cluster address.
#[derive(Clone, Default)]
pub(in crate::server) struct Map {
    /// The latest report of each node, or `None` if it is unreachable.
    reports: BTreeMap<Arc<str>, Option<Arc<Report>>>,
    /// The address of each partition's leader.
    leaders: BTreeMap<u16, Arc<str>>,
}

impl Map {
    /// Returns a copy of the map with a node's new report. `None` marks the node as unreachable.
    pub(super) fn with(&self, address: &str, report: Option<Report>) -> Map {
        let mut reports = self.reports.clone();
        reports.insert(address.into(), report.map(Arc::new));
        let mut leads = Vec::new();
        for (address, report) in reports.iter().filter_map(|(address, report)| Some((address, report.as_ref()?))) {
            let led =
                report.replicas.iter().filter_map(|(partition, held)| Some((held.lead.as_ref()?.term, *partition)));
            leads.extend(led.map(|(term, partition)| (term, partition, Arc::clone(address))));
        }
        leads.sort_unstable();
        Map { reports, leaders: leads.into_iter().map(|(_, partition, address)| (partition, address)).collect() }
    }

    /// Returns whether both maps have the same leaders and agree on whether `address` is reachable.
    pub(super) fn routes_as(&self, other: &Map, address: &str) -> bool {
        self.leaders == other.leaders && self.is_lost(address) == other.is_lost(address)
    }

    /// Returns the reachable nodes and their reports, ordered by address.
    pub(in crate::server) fn reachable(&self) -> impl Iterator<Item = (&str, &Report)> + Clone {
        self.reports.iter().filter_map(|(address, report)| Some((&**address, report.as_deref()?)))
    }

    pub(in crate::server) fn report(&self, address: &str) -> Option<&Report> {
        self.reports.get(address)?.as_deref()
    }

    /// Returns whether a node was polled and failed to report in time.
    pub(super) fn is_lost(&self, address: &str) -> bool {
        self.reports.get(address).is_some_and(Option::is_none)
    }

    /// Returns the address of a partition's leader.
    pub(in crate::server) fn leader(&self, partition: u16) -> Option<&str> {
        self.leaders.get(&partition).map(|address| &**address)
    }

    /// Returns the leader's report for a partition.
    pub(in crate::server) fn leader_report(&self, partition: u16) -> Option<(&Holding, &Lead)> {
        let holding = self.report(self.leader(partition)?)?.replicas.get(&partition)?;
        Some((holding, holding.lead.as_ref()?))
    }
}

/// Polls another node for reports and updates the map, until the task is aborted.
pub(super) async fn listen(node: Arc<Node>, address: String) {
    let (calls, mut turns) = (RpcPool::new(node.links.clone()), interval(PAUSE));
    let (mut seen, mut until) = (None, Instant::now() + REPORT_TIMEOUT);
    loop {
        turns.tick().await;
        turns.reset();
        match timeout_at(until, next_report(&calls, &address, seen)).await {
            Ok(Some(report)) => {
                (seen, until) = (Some(report.version), Instant::now() + REPORT_TIMEOUT);
                node.record_report(&address, Some(report));
            }
            Ok(None) if Instant::now() < until => seen = None,
            _ => {
                (seen, until) = (None, Instant::now() + REPORT_TIMEOUT);
                node.record_report(&address, None);
                calls.forget(&address);
            }
        }
    }
}

async fn next_report(calls: &RpcPool, address: &str, seen: Option<u64>) -> Option<Report> {
    let line = calls.connection(address).await.ok()?;
    let answer = line.call(encode_request(Group::Nodes, &NextReport(seen)))?.await.ok()?;
    match minicbor::decode(&answer).ok()? {
        Outcome::Done(report) => Some(report),
        Outcome::Elsewhere(_) | Outcome::TooLarge(_) => None,
    }
}
