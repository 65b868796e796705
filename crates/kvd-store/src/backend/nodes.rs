//! A running node's part in managing the cluster: probes, permits to stop, removals and zones.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::pending;
use std::time::{Duration, Instant};

use futures_util::future::{LocalBoxFuture, join_all};
use kvd_cluster::{Cluster, EntryKind, Leader, MemberInfo, NodeRequest, NodeResponse, NodeState, Probe, Reachability};
use kvd_config::Config;
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

use super::Backend;
use super::addresses::ClientAddresses;
use crate::replicated::changes;
use crate::replicated::formation::{PROCESS_ID, finish_forming};
use crate::replicated::member::Member;
use crate::replicated::stop_permits::{describe, endangering_alarm};
use crate::util::{every, locked};

/// The interval of [`Backend::maintain`], and of the checks of a new cluster.
const PERIOD: Duration = Duration::from_millis(500);

/// How long an unlisted member must be unreachable before the leader removes it.
const UNLISTED_TIMEOUT: Duration = Duration::from_secs(30);

/// The pause after a failed transfer to a better connected member, in election timeouts.
const TRANSFER_RETRY_TIMEOUTS: u32 = 5;

/// How long a node fails its readiness probe before it is removed.
const WITHDRAWAL_DELAY: Duration = Duration::from_secs(10);

/// How long after the last request a withdrawal ends, in case the removal was abandoned.
const WITHDRAWAL_LEASE: Duration = Duration::from_secs(30);

const WITHDRAWING: &str = "waiting for load balancers to stop using the surplus nodes";

impl Backend {
    /// Responds to another node or to `kvd cluster`.
    pub fn respond_to_node(&self, request: NodeRequest) -> LocalBoxFuture<'_, NodeResponse> {
        Box::pin(async move {
            let Some(member) = &self.member else { return NodeResponse::NoLeader };
            let request = match request {
                NodeRequest::Probe => {
                    let state = if member.is_forming() { NodeState::Forming } else { NodeState::Formed };
                    return NodeResponse::Probe(Probe { process: *PROCESS_ID, state });
                }
                NodeRequest::Drain => match member.cluster().peer() {
                    Some(peer) if !member.is_forming() => NodeRequest::MayStop(peer.address),
                    _ => return NodeResponse::Done,
                },
                NodeRequest::Withdraw => return self.withdraw(),
                other => other,
            };

            locked(&self.zone_events).maintenance_requested_at = Some(Instant::now());
            match (member.leader(), &request) {
                (Leader::Local, NodeRequest::MayStop(address)) => self.permit_stop(member, address).await,
                (Leader::Local, NodeRequest::Shrink(nodes)) => self.shrink(member, nodes).await,
                (Leader::Remote(leader), _) => {
                    request.send(member.links(), &leader.address).await.unwrap_or_else(|error| {
                        NodeResponse::Wait(format!("the leader {} does not respond: {error}", leader.address))
                    })
                }
                _ => NodeResponse::NoLeader,
            }
        })
    }

    async fn permit_stop(&self, member: &Member, address: &str) -> NodeResponse {
        let health = self.health().await;
        let now = Instant::now();
        let mut permits = locked(&self.stop_permits);
        permits.observe(member.leadership(), now);
        permits
            .request(address, &voters(member.cluster()), &health, now)
            .map_or_else(NodeResponse::Wait, |()| NodeResponse::Done)
    }

    /// Takes one step towards a cluster that has only `nodes`.
    async fn shrink(&self, member: &Member, nodes: &[String]) -> NodeResponse {
        let members = member.cluster().members();
        let voters = voters(member.cluster());
        let is_surplus = |address: &str| nodes.iter().all(|node| node != address);

        // The leader goes last, so that the leadership changes at most once.
        let surplus = members
            .iter()
            .filter(|info| is_surplus(&info.address))
            .min_by_key(|info| (!self.is_leaving(info), info.is_leader));
        let Some(next) = surplus else { return NodeResponse::Done };

        if let Some(unknown) = nodes.iter().find(|node| !voters.contains(node)) {
            return NodeResponse::Refused(format!(
                "{unknown} is not a voter of the cluster, whose voters are {}. Correct the list of nodes",
                voters.join(", ")
            ));
        }

        let surplus = members.iter().filter(|info| is_surplus(&info.address));
        if let Err(shortage) = self.check_capacity_without(&surplus.clone().map(|info| info.id).collect()) {
            return NodeResponse::Refused(shortage);
        }

        let withdrawals =
            surplus.map(|info| timeout(PERIOD * 4, NodeRequest::Withdraw.send(member.links(), &info.address)));
        // A node that does not respond has no clients to lose.
        if join_all(withdrawals).await.iter().any(|response| matches!(response, Ok(Ok(NodeResponse::Wait(_))))) {
            return NodeResponse::Wait(WITHDRAWING.to_owned());
        }

        if self.is_leaving(next) {
            return NodeResponse::Wait(format!("moving the replicas of {}", next.address));
        }
        if let Some(alarm) = endangering_alarm(&self.health().await, is_surplus) {
            return NodeResponse::Wait(format!("waiting for {} to clear", describe(alarm)));
        }

        let successor = members.iter().find(|info| info.address == nodes[0]);
        let removed = match successor {
            Some(successor) if next.is_leader => changes::transfer_to(Some(member), successor.id).await,
            _ => self.start_removal(next.id).await,
        };
        NodeResponse::Wait(match removed {
            Ok(()) => format!("removing {}", next.address),
            Err(error) => format!("cannot remove {} yet: {error}", next.address),
        })
    }

    /// Starts or renews this node's withdrawal, and reports whether load balancers have had the time to notice it.
    fn withdraw(&self) -> NodeResponse {
        let since = self.withdrawn_since().unwrap_or_else(Instant::now);
        *locked(&self.withdrawal) = Some(since..Instant::now() + WITHDRAWAL_LEASE);
        if since.elapsed() < WITHDRAWAL_DELAY { NodeResponse::Wait(WITHDRAWING.to_owned()) } else { NodeResponse::Done }
    }

    pub(super) fn withdrawn_since(&self) -> Option<Instant> {
        locked(&self.withdrawal).as_ref().filter(|period| Instant::now() < period.end).map(|period| period.start)
    }

    fn is_leaving(&self, member: &MemberInfo) -> bool {
        self.node.as_ref().is_some_and(|node| node.layout().leaving.contains(&member.id))
    }

    /// Applies the cluster settings that can change at runtime: the list of nodes and the secrets.
    pub fn adopt(&self, config: &Config) {
        if let Some(member) = &self.member {
            member.cluster().set_listed(config.cluster.nodes.clone());
            if let Err(error) = member.load_secrets(config) {
                warn!("{error:#}. The previous cluster secrets stay in effect");
            }
        }
    }

    /// Runs this server's periodic tasks in a cluster.
    pub async fn maintain(&self, addresses: &ClientAddresses) -> Infallible {
        let Some(member) = &self.member else { pending().await };
        let membership = self.maintain_membership(member, addresses);
        let leader_zone = self.leader_zone();
        let zone = leader_zone.maintain(member);
        tokio::join!(membership, self.keep_leaders_reachable(member), zone).0
    }

    /// Transfers each leadership of this server to a member that more members can reach, whenever there is one.
    async fn keep_leaders_reachable(&self, member: &Member) -> Infallible {
        let mut links = member.cluster().reachability();
        while links.wait_for(Reachability::has_better_member).await.is_ok() {
            let replicas = self.replicas();
            let members = replicas.iter().map(|replica| &*replica.member).chain([member]);
            let transfers = join_all(members.map(Member::transfer_to_better_connected)).await;

            // A transfer holds back requests, so one that fails must not be repeated at once.
            let election_timeout = member.cluster().election_timeout();
            let mut pause = election_timeout / 8;
            if let Some(error) = transfers.into_iter().find_map(Result::err) {
                debug!("cannot transfer the leadership to a better connected member: {error}");
                pause = TRANSFER_RETRY_TIMEOUTS * election_timeout;
            }
            drop(replicas);
            sleep(pause).await;
        }
        pending().await
    }

    /// Publishes this node's zone and client addresses. On the leader, also removes members that are neither listed nor
    /// reachable, such as the old ID of a node that has returned at another address.
    async fn maintain_membership(&self, member: &Member, addresses: &ClientAddresses) -> Infallible {
        let cluster = member.cluster();
        let mut ticks = every(PERIOD);
        let mut absent_since = BTreeMap::new();
        let zone = Some(&*self.config.cluster.zone).filter(|zone| !zone.is_empty());

        loop {
            ticks.tick().await;
            locked(&self.stop_permits).observe(member.leadership(), Instant::now());
            if let Some(peer) = cluster.peer()
                && cluster.zones().get(&cluster.id()).map(String::as_str) != zone
                && let Err(error) = member.change_entries(EntryKind::Zone(&peer.address).encode(zone)).await
            {
                debug!("cannot publish this node's zone yet: {error}");
            }
            if let Err(error) = addresses.publish(member).await {
                debug!("cannot publish this node's client addresses yet: {error}");
            }

            let is_absent = |info: &MemberInfo| {
                let is_silent = info.last_contact.is_none_or(|silence| silence > 2 * cluster.election_timeout());
                cluster.is_leader()
                    && !info.is_leader
                    && is_silent
                    && !cluster.is_listed(&info.address)
                    && !self.is_leaving(info)
            };
            let absent = cluster.members().into_iter().filter(is_absent);
            absent_since = absent
                .map(|info| (info.id, absent_since.get(&info.id).copied().unwrap_or_else(Instant::now)))
                .collect();
            if let Some((id, _)) = absent_since.iter().find(|(_, since)| since.elapsed() >= UNLISTED_TIMEOUT) {
                match self.remove_member(*id).await {
                    Ok(()) => info!(member = id, "removing a member that is unreachable and not in cluster.nodes"),
                    Err(error) => debug!(member = id, "cannot remove an unlisted member yet: {error}"),
                }
            }
        }
    }

    /// Waits until every listed node of a new cluster is a voter and every partition has its replicas. Clients are refused until
    /// then.
    pub(super) async fn wait_until_formed(&self, member: &Member, show: &dyn Fn(&str)) -> anyhow::Result<()> {
        let mut checks = every(PERIOD / 5);
        while member.is_forming() {
            checks.tick().await;
            let voters = voters(member.cluster());
            let mut partitions = self.node.iter().flat_map(|node| node.partition_health());
            match member.cluster().listed().iter().find(|node| !voters.contains(node)) {
                Some(missing) => show(&format!("waiting for the cluster: {missing} has not joined yet")),
                None if partitions.any(|group| !group.alarms.is_empty()) => {
                    show("waiting for the cluster: placing the replicas")
                }
                None => {
                    finish_forming(&self.config)?;
                    member.set_formed();
                    info!("all listed nodes have joined, so the cluster now serves clients");
                }
            }
        }
        Ok(())
    }
}

fn voters(cluster: &Cluster) -> Vec<String> {
    cluster.members().into_iter().filter(|member| member.is_voter).map(|member| member.address).collect()
}
