//! Checks the cluster's redundancy. It waits until the cluster reports full redundancy, checks that the status reflects
//! a fault, and verifies the reported redundancy by killing another member.

use std::thread;
use std::time::Duration;

use http::StatusCode;
use kvd_client::{ClusterMember, HealthAnswer, PartitionNode, PartitionsAnswer};
use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;

use crate::clients::tags;
use crate::group::Group;
use crate::systems::System;
use crate::time::until;

/// How long the cluster may take for a step that copies no data, such as a failover.
pub(crate) const SETTLE: Duration = Duration::from_secs(40);

/// The additional time that a recovery may take for each MB of the store, and for each partition.
const PER_MB: Duration = Duration::from_millis(200);
const PER_PARTITION: Duration = Duration::from_secs(2);

/// After this time a probe tries the next member.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The timeout of a status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(12);

/// The number of threads that probe partitions concurrently.
const PROBES: usize = 8;

impl Group {
    /// How long the cluster may take to regain full redundancy.
    pub(crate) fn recovery_limit(&self) -> Duration {
        SETTLE + PER_MB * self.setup.store_mb + PER_PARTITION * self.partition_count() as u32
    }

    /// Waits until every member reports full redundancy.
    pub(crate) fn settle(&self) -> Result<(), String> {
        let limit = self.recovery_limit();
        until(limit, || self.is_settled())
            .map_err(|why| format!("full redundancy has not returned within {} s: {why}", limit.as_secs()))
    }

    /// Waits until each of these members reports that redundancy is reduced.
    pub(crate) fn expect_degraded(&self, members: &[usize]) -> Result<(), String> {
        members.iter().try_for_each(|at| {
            until(SETTLE, || {
                let is_healthy = match self.health(*at)? {
                    Some(health) => health.healthy,
                    None => self.check_membership(*at).is_ok(),
                };
                if is_healthy { Err("it reports full redundancy".to_owned()) } else { Ok(()) }
            })
            .map_err(|why| format!("the status of {} does not show a fault after {SETTLE:?}: {why}", self.name(*at)))
        })
    }

    /// Waits until every partition has accepted a write through one of these members.
    pub(crate) fn expect_writes(&self, members: &[usize]) -> Result<(), String> {
        let tags = tags(self.setup.partitions);
        let probe = |first: usize| {
            let mut members = members.iter().cycle().skip(first);
            tags.iter().enumerate().skip(first).step_by(PROBES).try_for_each(|(partition, tag)| {
                until(SETTLE, || {
                    let at = *members.next().expect("the list is not empty");
                    let written = self.client_with_timeout(at, PROBE_TIMEOUT).set(format!("probe{tag}"), "1");
                    written.map(drop).map_err(|error| format!("{}: {error}", self.name(at)))
                })
                .map_err(|why| {
                    format!("partition {partition} has a quorum but accepted no write for {SETTLE:?}: {why}")
                })
            })
        };

        thread::scope(|scope| {
            let probes: Vec<_> = (0..PROBES.min(tags.len())).map(|first| scope.spawn(move || probe(first))).collect();
            probes.into_iter().try_for_each(|probe| probe.join().expect("a panic exits the process"))
        })
    }

    /// Kills as many members as the cluster tolerates, so that no quorum can form without the `recovered` member.
    /// Checks that writes continue, and restarts the killed members.
    pub(crate) fn prove_redundancy(&self, recovered: usize, random: &mut SmallRng) -> Result<(), String> {
        self.settle()?;
        let mut killed = self.except(&[recovered]);
        killed.shuffle(random);
        if self.setup.partitions.is_some() {
            let placements = self.placements()?;
            let is_shared = |at: &usize| {
                placements.iter().any(|placement| [*at, recovered].iter().all(|at| placement.replicas.contains(at)))
            };
            killed.sort_by_key(|at| !is_shared(at));
        }
        killed.truncate(if self.setup.partitions.is_some() { 1 } else { (self.size() - 1) / 2 });

        for at in &killed {
            self.kill(*at);
        }
        let names: Vec<_> = killed.iter().map(|at| self.name(*at)).collect();
        self.expect_writes(&self.except(&killed))
            .map_err(|why| format!("the cluster reported full redundancy, but failed without {names:?}: {why}"))?;

        self.start(&killed)?;
        self.settle()
    }

    /// Returns a member's health report, or `None` if its version has no `/v1/health`.
    pub(crate) fn health(&self, at: usize) -> Result<Option<HealthAnswer>, String> {
        match self.client_with_timeout(at, STATUS_TIMEOUT).health() {
            Ok(health) => Ok(Some(health)),
            Err(error) if error.status() == Some(StatusCode::NOT_FOUND) => Ok(None),
            Err(error) => Err(format!("{} does not report its health: {error}", self.name(at))),
        }
    }

    /// Whether a member reports an alarm about a full disk.
    pub(crate) fn reports_full_disk(&self, at: usize) -> bool {
        matches!(self.health(at), Ok(Some(health)) if health.alarms.iter().any(|alarm| alarm.code == "disk-full"))
    }

    /// Checks whether every member reports full redundancy now.
    pub(crate) fn is_settled(&self) -> Result<(), String> {
        let mut results = (0..self.size()).map(|at| match self.system {
            System::Kvd => match self.health(at)? {
                Some(health) if !health.healthy => Err(format!("{} reports {health:?}", self.name(at))),
                _ => self.check_membership(at).map_err(|why| format!("{}: {why}", self.name(at))),
            },
            system => {
                let mut client = system.client(self.lab.machines[at].address());
                let written = client.set(&[("settled".to_owned(), "1".to_owned())]).remove(0);
                written.map_err(|failure| format!("{failure:?}"))
            }
        });

        if self.system != System::Redis {
            return results.try_for_each(|result| result);
        }
        // Redis replicas reject writes, so exactly one member must accept them.
        match results.flatten().count() {
            1 => Ok(()),
            count => Err(format!("{count} members accept writes")),
        }
    }

    /// Checks that a member is ready, and that it lists exactly one voter for each machine, none of which lags.
    pub(crate) fn check_membership(&self, at: usize) -> Result<(), String> {
        let client = self.client(at);
        client.ping().map_err(|error| error.to_string())?;
        let cluster = client.cluster().map_err(|error| error.to_string())?;
        if cluster.members.len() != self.lab.machines.len() {
            return Err(format!("expected {} members, found {:?}", self.size(), cluster.members));
        }
        if self.setup.partitions.is_some() {
            are_placed(&client.partitions().map_err(|error| error.to_string())?)?;
        }

        let is_caught_up = |member: &ClusterMember| {
            member.role == "leader"
                || member.role == "follower"
                    && member.behind.is_some_and(|behind| behind < 100)
                    && member.heard_ms.is_some_and(|ms| ms < 1_000)
        };
        match cluster.members.iter().find(|member| !is_caught_up(member)) {
            None => Ok(()),
            Some(member) => Err(format!("a member has not caught up: {member:?}")),
        }
    }
}

/// Checks that all replicas have reached their assigned nodes.
fn are_placed(PartitionsAnswer { nodes, partitions }: &PartitionsAnswer) -> Result<(), String> {
    let copies = nodes.len().min(3);
    if let Some(placement) = partitions.iter().find(|placement| {
        !placement.is_settled() || placement.wanted.len() != copies || placement.replicas.len() != copies
    }) {
        return Err(format!("a partition has not reached its desired placement: {placement:?}"));
    }

    // The layout may not include a new node yet, and an old node may not have deleted a replica yet.
    let replica_count = copies * partitions.len();
    let even_share = replica_count / nodes.len()..=replica_count.div_ceil(nodes.len());
    let has_its_share = |node: &PartitionNode| {
        let wanted = partitions.iter().filter(|placement| placement.wanted.contains(&node.id)).count();
        node.answers && !node.is_leaving && node.replicas == wanted as u64 && even_share.contains(&wanted)
    };
    match nodes.iter().find(|node| !has_its_share(node)) {
        Some(node) => Err(format!("a node does not hold its share of the replicas: {node:?}")),
        None => Ok(()),
    }
}
