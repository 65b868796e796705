//! What the nodes report to each other, and the map that a node makes of it. Each node waits at each other one for its next
//! report. A map only says where to ask: a group itself decides who leads it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kvd_cluster::Health;
use minicbor::{Decode, Encode};
use tokio::time::{Instant, interval, timeout_at};

use super::calls::Calls;
use super::endpoints::Endpoint;
use super::node::Node;
use super::questions::NextReport;
use super::router::{Group, Outcome, question};

/// A node reports so often, and at once when a role changes.
pub(super) const REPORT_PERIOD: Duration = Duration::from_millis(500);

/// A node is lost when it has not reported for so long.
const SILENCE: Duration = Duration::from_secs(3);

/// Between two questions to one node, at least.
const PAUSE: Duration = Duration::from_millis(50);

/// What a node says of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(in crate::server) struct Report {
    /// Rises with each change that others should know at once.
    #[n(0)]
    pub(super) version: u64,
    /// It serves clients, and is not stopping.
    #[n(1)]
    pub(in crate::server) is_ready: bool,
    /// The host and port of the first of `endpoints`. Older nodes know only this field.
    #[n(2)]
    pub(super) resp: Option<(String, u16)>,
    /// By partition.
    #[n(3)]
    pub(in crate::server) replicas: BTreeMap<u16, Holding>,
    /// Where Redis clients reach the node. `None` in the report of an older node.
    #[n(4)]
    pub(super) endpoints: Option<Vec<Endpoint>>,
}

/// What a node says of one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(in crate::server) struct Holding {
    /// None unless it leads.
    #[n(0)]
    pub(in crate::server) lead: Option<Lead>,
    #[n(1)]
    pub(in crate::server) revision: u64,
    #[n(2)]
    pub(in crate::server) keys: u64,
    /// Of keys and values.
    #[n(3)]
    pub(in crate::server) bytes: u64,
}

/// What only a leader knows.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(in crate::server) struct Lead {
    /// Of two members that say that they lead, the one with the higher term does.
    #[n(0)]
    pub(super) term: u64,
    #[n(1)]
    pub(in crate::server) members: Vec<Listed>,
    /// `None` if the leader runs a version that does not report it.
    #[n(2)]
    pub(super) health: Option<Health>,
}

/// A member of a partition's group.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(in crate::server) struct Listed {
    #[n(0)]
    pub(super) id: u64,
    #[n(1)]
    pub(in crate::server) address: String,
    #[n(2)]
    pub(in crate::server) votes: bool,
}

/// What a node knows of all nodes, itself too. A node is named by the address at which the others reach it.
#[derive(Clone, Default)]
pub(in crate::server) struct Map {
    /// The newest report of each; none of a node that is lost.
    reports: BTreeMap<Arc<str>, Option<Arc<Report>>>,
    /// By partition.
    leaders: BTreeMap<u16, Arc<str>>,
}

impl Map {
    /// The same with a node's new report, or with that node lost.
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

    /// Whether work goes the same ways by both.
    pub(super) fn routes_as(&self, other: &Map, address: &str) -> bool {
        self.leaders == other.leaders && self.is_lost(address) == other.is_lost(address)
    }

    /// The nodes that report, in the order of their addresses.
    pub(in crate::server) fn heard(&self) -> impl Iterator<Item = (&str, &Report)> + Clone {
        self.reports.iter().filter_map(|(address, report)| Some((&**address, report.as_deref()?)))
    }

    pub(in crate::server) fn report(&self, address: &str) -> Option<&Report> {
        self.reports.get(address)?.as_deref()
    }

    /// Whether a node was asked, and has not reported in time.
    pub(super) fn is_lost(&self, address: &str) -> bool {
        self.reports.get(address).is_some_and(Option::is_none)
    }

    /// The node that leads a partition.
    pub(in crate::server) fn leader(&self, partition: u16) -> Option<&str> {
        self.leaders.get(&partition).map(|address| &**address)
    }

    /// What that node says of it.
    pub(in crate::server) fn led(&self, partition: u16) -> Option<(&Holding, &Lead)> {
        let holding = self.report(self.leader(partition)?)?.replicas.get(&partition)?;
        Some((holding, holding.lead.as_ref()?))
    }
}

/// Keeps the map up with another node's reports, until its task is ended.
pub(super) async fn listen(node: Arc<Node>, address: String) {
    let (calls, mut turns) = (Calls::new(node.links.clone()), interval(PAUSE));
    let (mut seen, mut until) = (None, Instant::now() + SILENCE);
    loop {
        turns.tick().await;
        turns.reset();
        match timeout_at(until, next_report(&calls, &address, seen)).await {
            Ok(Some(report)) => {
                (seen, until) = (Some(report.version), Instant::now() + SILENCE);
                node.note(&address, Some(report));
            }
            Ok(None) if Instant::now() < until => seen = None,
            _ => {
                (seen, until) = (None, Instant::now() + SILENCE);
                node.note(&address, None);
                calls.forget(&address);
            }
        }
    }
}

async fn next_report(calls: &Calls, address: &str, seen: Option<u64>) -> Option<Report> {
    let line = calls.line(address).await.ok()?;
    let answer = line.call(question(Group::Nodes, &NextReport(seen)))?.await.ok()?;
    match minicbor::decode(&answer).ok()? {
        Outcome::Done(report) => Some(report),
        Outcome::Elsewhere(_) | Outcome::TooLarge(_) => None,
    }
}
