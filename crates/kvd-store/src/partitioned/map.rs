//! Node status reports, and the routing map that each node builds from them. Every node long-polls every other node for
//! its next report. The map is only a routing hint: each Raft group determines its own leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kvd_cluster::Health;
use minicbor::{Decode, Encode};

/// The interval between reports. A role change is reported immediately.
pub(crate) const REPORT_PERIOD: Duration = Duration::from_millis(500);

/// A node's status report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Report {
    /// Incremented by each change that other nodes must learn of immediately.
    #[n(0)]
    pub version: u64,
    /// Whether the node serves clients and is not stopping.
    #[n(1)]
    pub is_ready: bool,
    // Field 2 is no longer used.
    /// The node's replicas, by partition number.
    #[n(3)]
    pub replicas: BTreeMap<u16, Holding>,
    /// Where Redis clients reach the node. `None` while the node starts.
    #[n(4)]
    pub(crate) endpoints: Option<Vec<Endpoint>>,
    /// The node's `memory.max`, or `u64::MAX` if it has no limit. `None` while the node starts.
    #[n(5)]
    pub(crate) memory_bytes_max: Option<u64>,
    /// The memory of each replica in bytes, by partition number. `None` while the node starts.
    #[n(6)]
    pub(crate) replica_bytes: Option<BTreeMap<u16, u64>>,
    /// The memory of the requests and responses of the node's clients. `None` while the node starts.
    #[n(7)]
    pub(crate) buffer_bytes: Option<u64>,
}

/// An address that a node reports to the other nodes.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Endpoint {
    #[n(0)]
    pub host: String,
    #[n(1)]
    pub port: u16,
    #[n(2)]
    pub is_tls: bool,
    /// Whether only clients on the node's own machine can use this address. Always false for an address from
    /// `resp.advertise`.
    #[n(3)]
    pub is_loopback: bool,
}

/// The reported state of one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Holding {
    /// The state of the partition's Raft group. `None` unless this replica is its leader.
    #[n(0)]
    pub lead: Option<Lead>,
    #[n(1)]
    pub revision: u64,
    #[n(2)]
    pub keys: u64,
    /// The total size of keys and values.
    #[n(3)]
    pub bytes: u64,
}

/// The state that only a partition's leader reports.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Lead {
    /// The Raft term. If two replicas claim leadership, the one with the higher term wins.
    #[n(0)]
    pub term: u64,
    #[n(1)]
    pub members: Vec<Listed>,
    /// The health of the partition's Raft group.
    #[n(2)]
    pub health: Health,
}

/// A member of a partition's Raft group.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Listed {
    #[n(0)]
    pub id: u64,
    #[n(1)]
    pub address: String,
    #[n(2)]
    pub votes: bool,
}

/// A node's view of all nodes, including itself. Nodes are identified by their cluster address.
#[derive(Clone, Default)]
pub struct Map {
    /// The latest report of each node, or `None` if it is unreachable.
    reports: BTreeMap<Arc<str>, Option<Arc<Report>>>,
    /// The address of each partition's leader.
    leaders: BTreeMap<u16, Arc<str>>,
    /// The latest known leader of each partition and its latest report, even if it is no longer reachable.
    last_leaders: BTreeMap<u16, (Arc<str>, Arc<Report>)>,
}

impl Map {
    /// Returns a copy of the map with a node's new report. `None` marks the node as unreachable.
    pub fn with(&self, address: &str, report: Option<Report>) -> Map {
        let mut reports = self.reports.clone();
        reports.insert(address.into(), report.map(Arc::new));
        let mut leads = Vec::new();
        for (address, report) in reports.iter().filter_map(|(address, report)| Some((address, report.as_ref()?))) {
            let led =
                report.replicas.iter().filter_map(|(partition, held)| Some((held.lead.as_ref()?.term, *partition)));
            leads.extend(led.map(|(term, partition)| (term, partition, Arc::clone(address))));
        }
        leads.sort_unstable();
        let leaders: BTreeMap<_, _> = leads.into_iter().map(|(_, partition, address)| (partition, address)).collect();

        let mut last_leaders = self.last_leaders.clone();
        for (partition, address) in &leaders {
            let report = reports[address].clone().expect("only a reachable node is a leader");
            last_leaders.insert(*partition, (Arc::clone(address), report));
        }
        Map { reports, leaders, last_leaders }
    }

    /// Returns whether both maps have the same leaders and agree on whether `address` is reachable.
    pub(crate) fn routes_as(&self, other: &Map, address: &str) -> bool {
        self.leaders == other.leaders && self.is_lost(address) == other.is_lost(address)
    }

    /// Returns the reachable nodes and their reports, ordered by address.
    pub fn reachable(&self) -> impl Iterator<Item = (&str, &Report)> + Clone {
        self.reports.iter().filter_map(|(address, report)| Some((&**address, report.as_deref()?)))
    }

    pub fn report(&self, address: &str) -> Option<&Report> {
        self.reports.get(address)?.as_deref()
    }

    /// Returns whether a node was polled and failed to report in time.
    pub(crate) fn is_lost(&self, address: &str) -> bool {
        self.reports.get(address).is_some_and(Option::is_none)
    }

    /// Returns the address of a partition's leader.
    pub fn leader(&self, partition: u16) -> Option<&str> {
        self.leaders.get(&partition).map(|address| &**address)
    }

    /// Returns the address and the report of the node that was last known to lead a partition.
    pub fn last_leader(&self, partition: u16) -> Option<(&str, &Report)> {
        self.last_leaders.get(&partition).map(|(address, report)| (&**address, &**report))
    }

    /// Returns the leader's report for a partition.
    pub(crate) fn leader_report(&self, partition: u16) -> Option<(&Holding, &Lead)> {
        let holding = self.report(self.leader(partition)?)?.replicas.get(&partition)?;
        Some((holding, holding.lead.as_ref()?))
    }
}
