//! The checks behind the readiness probes.

use std::iter::once;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, join_all};
use kvd_cluster::{Cluster, ClusterError, Leader};
use tokio::time::timeout;

use super::Backend;
use crate::error::StoreError;
use crate::local::storage::Storage;
use crate::replicated::member::Member;

/// How long a readiness probe waits for a member to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(800);

impl Backend {
    /// Checks that this server can serve requests. A ready server may still return a warning. Faults of other members are
    /// ignored, because otherwise one failure would make a load balancer drop the whole cluster.
    pub fn readiness(&self) -> Result<Option<String>, StoreError> {
        let check = |storage: &Storage, member: Option<&Arc<Member>>| {
            let alarm = || Some(StoreError::Unhealthy(member?.cluster().own_alarm()?.detail));
            storage.journal_problem().or_else(alarm).map_or(Ok(()), Err)
        };

        check(&self.storage, self.member())?;
        for replica in self.replicas() {
            check(&replica.storage, Some(&replica.member)).map_err(|error| error.in_partition(replica.number))?;
        }

        if self.member().is_some_and(|member| member.leader() == Leader::Unknown) {
            return Err(StoreError::NoLeader);
        }
        Ok(self.storage.clock_behind())
    }

    /// Checks the same as [`Backend::readiness`], but only warns of a full disk, unless the other nodes have left this one
    /// behind. All nodes have the same amount of data, so their disks often fill at the same time.
    pub async fn readiness_for_reads(&self) -> Result<Option<String>, StoreError> {
        let problem = match self.readiness() {
            Ok(warning) => return Ok(warning),
            Err(problem) => problem,
        };

        let replicas = self.replicas();
        let partitions = replicas.iter().map(|replica| (&*replica.storage, Some(&replica.member)));
        let mut full_members = Vec::new();
        for (storage, member) in once((&*self.storage, self.member())).chain(partitions) {
            match condition(storage, member) {
                Condition::Healthy => {}
                Condition::DiskFull => full_members.push(member),
                Condition::Failed => return Err(problem),
            }
        }
        if full_members.is_empty() {
            return Err(problem);
        }

        let checks = full_members.into_iter().flatten().map(|member| is_left_behind(member.cluster()));
        if join_all(checks).await.contains(&true) {
            return Err(problem);
        }
        Ok(Some(problem.to_string()))
    }

    /// Checks that this node and all replicas assigned to it are voters, and have applied what was committed when it started.
    /// After the first success, the check fails only while the node is about to be removed.
    pub fn check_synced(&self) -> LocalBoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move {
            if self.withdrawn_since().is_some() {
                return Err(StoreError::Loading("this node is about to be removed from its cluster".to_owned()));
            }
            let Some(member) = &self.member else { return Ok(()) };
            // Relaxed: the flag guards no other data.
            if self.is_synced.load(Ordering::Relaxed) {
                return Ok(());
            }

            let mut groups = vec![Some(Arc::clone(member.cluster()))];
            if let Some(node) = &self.node {
                let assigned = (0..)
                    .zip(node.planned_placement())
                    .filter(|(_, node_ids)| node_ids.contains(&member.cluster().id()));
                groups.extend(assigned.map(|(partition, _)| self.raft_group(Some(partition))));
            }

            if join_all(groups.into_iter().map(is_current)).await.contains(&false) {
                return Err(StoreError::Loading("this node is catching up with the cluster".to_owned()));
            }

            self.is_synced.store(true, Ordering::Relaxed); // Relaxed: the flag guards no other data
            Ok(())
        })
    }
}

/// The condition of a standalone store, or of this node's member of one Raft group.
enum Condition {
    Healthy,
    /// The disk is full, and there is no other problem.
    DiskFull,
    Failed,
}

fn condition(storage: &Storage, member: Option<&Arc<Member>>) -> Condition {
    let alarm = member.and_then(|member| member.cluster().own_alarm());
    match (storage.journal_problem(), alarm.as_ref().map(|alarm| alarm.code.as_str())) {
        (None, None) => Condition::Healthy,
        (None | Some(StoreError::DiskFull(_)), None | Some("disk-full")) => Condition::DiskFull,
        _ => Condition::Failed,
    }
}

/// Returns whether the group may have committed entries that this member lacks. Without a leader, it commits none.
async fn is_left_behind(group: &Cluster) -> bool {
    if group.is_leader() {
        return false;
    }

    let caught_up = timeout(CATCH_UP_TIMEOUT, group.reads().catch_up()).await;
    !matches!(caught_up, Ok(Ok(()) | Err(ClusterError::NotLeader)))
}

/// Returns whether a replica votes, and has caught up with its leader.
async fn is_current(group: Option<Arc<Cluster>>) -> bool {
    let Some(group) = group.filter(|group| group.is_voter()) else { return false };
    group.is_leader() || matches!(timeout(CATCH_UP_TIMEOUT, group.reads().catch_up()).await, Ok(Ok(())))
}
