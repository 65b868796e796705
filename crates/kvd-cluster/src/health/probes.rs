//! Probes the links to the other members, and applies the result to a Raft group: its alarms, and the choice of its leader.
//!
//! A server runs one set of probes. The replicas of a node use those of the node group.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::cluster::{Cluster, MemberInfo};
use crate::health::problem;
use crate::net::peers::{Kind, Peers};
use crate::net::reachability::{Reachability, TICKS};
use crate::placement::moves::keeps_up;
use crate::protocol::control::Peer;
use crate::protocol::wire::{PeerRequest, Problem, ResponseBody, View};
use crate::runtime::ticks::next_tick;

/// Probes all other members at every tick, until the member has left Raft.
pub(crate) async fn run(cluster: Weak<Cluster>, election_timeout: Duration) {
    // A probe can take longer than a tick, and a lost packet must not delay the next one.
    let mut probes = JoinSet::new();
    loop {
        next_tick(election_timeout / TICKS).await;
        while probes.try_join_next().is_some() {}
        let Some(cluster) = cluster.upgrade().filter(|cluster| !*cluster.has_left.borrow()) else { return };

        let members = cluster.applier.members();
        let Some(own) = members.peer(cluster.id()) else { continue };
        // If two IDs share an address, the newer one has replaced the other.
        let mut others: BTreeMap<&str, u64> = members.peers.iter().map(|(id, peer)| (&*peer.address, *id)).collect();
        others.remove(&*own.address);
        cluster.reachability.send_modify(|links| links.tick(&own.address, others.keys().copied().collect()));

        let view = cluster.reachability.borrow().view();
        for (address, id) in others {
            let probe = Probe {
                peers: cluster.peers.clone(),
                reachability: cluster.reachability.clone(),
                id,
                peer: Peer { address: address.to_owned() },
                within: election_timeout,
            };
            probes.spawn(probe.run(view.clone()));
        }
    }
}

/// One tick's test of the link to one member.
struct Probe {
    peers: Peers,
    reachability: watch::Sender<Reachability>,
    id: u64,
    peer: Peer,
    within: Duration,
}

impl Probe {
    async fn run(self, view: View) {
        tokio::join!(self.test_new_connection(), self.test_existing_connection(view));
    }

    async fn test_new_connection(&self) {
        let opened = self.peers.transport.try_connect(&self.peer, self.within).await;
        let opened = opened.map_err(|error| error.to_string());

        let mut should_reconnect = false;
        record(&self.reachability, |links| should_reconnect = links.note_opened(&self.peer.address, opened));
        // TCP would need seconds to give up the old connections, or to retransmit on them after an outage.
        if should_reconnect {
            self.peers.transport.reconnect(&self.peer);
        }
    }

    async fn test_existing_connection(&self, view: View) {
        let request = PeerRequest::Probe(view);
        // A failure counts by the absence of a response.
        let Ok(response) = self.peers.request((self.id, &self.peer), Kind::Probe, &request, self.within).await else {
            return;
        };

        record(&self.reachability, |links| {
            links.note_answer(&self.peer.address);
            if let ResponseBody::View(view) = response {
                links.note_view(view);
            }
        });
    }
}

/// Changes the links without waking their subscribers, which the next tick does.
fn record(reachability: &watch::Sender<Reachability>, change: impl FnOnce(&mut Reachability)) {
    reachability.send_if_modified(|links| {
        change(links);
        false
    });
}

impl Cluster {
    /// Subscribes to this server's knowledge of the links between members. The receiver is notified at every tick.
    pub fn reachability(&self) -> watch::Receiver<Reachability> {
        self.reachability.subscribe()
    }

    /// Responds to another member's probe.
    pub(crate) fn exchange_views(&self, view: View) -> ResponseBody {
        record(&self.reachability, |links| links.note_view(view));
        ResponseBody::View(self.reachability.borrow().view())
    }

    /// Returns the voter that should take over this member's leadership, because more members can reach it in both directions.
    pub fn better_connected_voter(&self) -> Option<MemberInfo> {
        if !self.is_leader() {
            return None;
        }

        let mut voters = self.members();
        voters.retain(|member| member.is_voter);
        let members = self.applier.members();
        let candidate = |view: &View| {
            let reached = voters.iter().filter(|voter| view.reaches(&voter.address));
            let reached: BTreeSet<u64> = reached.map(|voter| voter.id).collect();
            let voter = voters.iter().rfind(|voter| voter.address == view.address)?;
            (keeps_up(voter) && members.is_quorum(&reached)).then(|| voter.clone())
        };
        self.reachability.borrow().better_members().into_iter().find_map(candidate)
    }

    /// Returns the problem of the member at `address`, if it cannot connect to all running members. A replica leaves this alarm
    /// to the node group.
    pub(crate) fn link_problem(&self, address: &str) -> Option<Problem> {
        if self.is_replica {
            return None;
        }
        cannot_connect(self.reachability.borrow().failures_of(address))
    }

    /// Returns a problem if the leader is running, but this member's requests cannot reach it. Only the requests for a partition
    /// can go through a third node.
    pub(crate) fn leader_link_problem(&self) -> Option<Problem> {
        let (_, leader) = self.leader()?;
        let own = self.peer()?;
        let links = self.reachability.borrow();
        if self.is_replica && links.relay_to(&leader.address).is_some() {
            return None;
        }

        let mut failures = links.failures_of(&own.address);
        failures.retain(|address, _| *address == leader.address);
        cannot_connect(failures)
    }
}

fn cannot_connect(failures: BTreeMap<String, String>) -> Option<Problem> {
    let failures: Vec<String> = failures.iter().map(|(address, cause)| format!("{address} ({cause})")).collect();
    let advice = "Check the firewalls and the routes between these members";
    let detail = format!("the member cannot connect to the running member at {}. {advice}", failures.join(" or at "));
    (!failures.is_empty()).then(|| problem("cannot-connect", detail))
}
