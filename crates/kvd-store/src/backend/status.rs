//! The status of a store, and the administration of its snapshots and members. The caller authorizes these requests.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use kvd_engine::MemoryPolicy;
use kvd_rest::body::{ClusterAnswer, HealthAnswer, PartitionsAnswer, StatsAnswer};
use kvd_rest::partitions::Revisions;
use kvd_types::{Epoch, Revision};

use super::Backend;
use crate::context::StoreRevision;
use crate::error::StoreError;
use crate::local::snapshot_requests::{SnapshotRequests, SnapshotStatus};
use crate::local::storage::Storage;
use crate::partitioned::capacity::check_removal;
use crate::partitioned::replica::Replica;
use crate::replicated::changes;
use crate::replicated::health::{combine_health, group_health, standalone_health, zone_alarm};

/// Facts about a store that do not depend on its mode.
pub struct StoreInfo {
    pub epoch: Epoch,
    /// The latest revision. With partitions, this is the highest revision of any partition.
    pub revision: u64,
    /// The number of versions that are kept of each key.
    pub history_versions: usize,
    /// The memory limit in bytes, if there is one.
    pub memory_bytes_max: Option<u64>,
    pub memory_policy: MemoryPolicy,
    /// The name of the durability policy.
    pub durability_policy: &'static str,
    /// The state of the journal, or `None` for an in-memory store.
    pub durability: Option<kvd_engine::Durability>,
}

/// Snapshots that have been requested: one of the server's own store, and one of each replica.
pub struct RequestedSnapshots(Vec<(Arc<Storage>, u64)>);

impl Backend {
    pub fn info(&self) -> StoreInfo {
        let engine = &self.storage.engine;
        StoreInfo {
            epoch: engine.epoch(),
            revision: self.node.as_ref().map_or(engine.revision().0, |node| node.revision()),
            history_versions: engine.history_versions(),
            memory_bytes_max: engine.memory_limit().map(|(max, _)| max),
            memory_policy: engine.memory_policy(),
            durability_policy: self.storage.policy,
            durability: engine.durability(),
        }
    }

    /// Returns the statistics of the data on this server. The fields that describe the process are left empty.
    pub fn local_stats(&self) -> StatsAnswer {
        self.node.as_ref().map_or_else(|| self.storage.stats(), |node| node.stats())
    }

    /// Returns the health of the whole store. On a follower this costs one request to the leader.
    pub fn health(&self) -> LocalBoxFuture<'_, HealthAnswer> {
        Box::pin(async move {
            let Some(member) = &self.member else { return standalone_health(&self.storage.engine) };
            let mut groups = vec![group_health(member).await];
            if let Some(node) = &self.node {
                // The node group has no keys, so writes do not depend on it.
                groups[0].refusals.clear();
                groups.extend(node.partition_health());
            }
            let zones = member.cluster().zones();
            let members = member.cluster().members();
            let voters = members.iter().filter(|member| member.is_voter).map(|member| member.id).collect();
            let placement = self.node.iter().flat_map(|node| node.layout().placement.clone());
            groups[0].alarms.extend(zone_alarm(&zones, [voters].into_iter().chain(placement)));
            groups[0].alarms.extend(self.leader_zone().alarm(member.cluster()));

            let mut health = combine_health(groups);
            for (member, zone) in zones {
                health.zones.entry(zone).or_default().push(member);
            }
            health
        })
    }

    /// Returns the members of the cluster, or `None` on a standalone server.
    pub fn members(&self) -> Option<ClusterAnswer> {
        self.member().map(|member| member.members())
    }

    /// Returns the placement of the replicas, or `None` without partitions.
    pub fn placement(&self) -> Option<PartitionsAnswer> {
        self.node.as_ref().map(|node| node.placement())
    }

    /// Returns how many followers have every acknowledged write. A partitioned store reports 0, because its Raft groups may
    /// differ in size.
    pub fn guaranteed_followers(&self) -> usize {
        match self.member() {
            Some(member) if self.node.is_none() => member.cluster().quorum_followers(),
            _ => 0,
        }
    }

    /// Transfers leadership to member `id`.
    pub fn transfer_to(&self, id: u64) -> LocalBoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move {
            let member = changes::find_member(self.member.as_deref(), id)?;
            self.leader_zone().check_transfer(member.cluster(), id)?;
            changes::transfer_to(Some(member), id).await
        })
    }

    /// Removes member `id`. A node first moves its replicas away, which continues after this call returns.
    pub fn remove_member(&self, id: u64) -> LocalBoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move {
            self.check_capacity_without(&BTreeSet::from([id])).map_err(StoreError::MembersUnchanged)?;
            self.start_removal(id).await
        })
    }

    /// Fails if the other members cannot hold the data. Without partitions, each of them already has all of it.
    pub(super) fn check_capacity_without(&self, removed: &BTreeSet<u64>) -> Result<(), String> {
        self.node.as_ref().map_or(Ok(()), |node| check_removal(node, removed))
    }

    /// Like `remove_member`, for a caller that has checked the capacity.
    pub(super) async fn start_removal(&self, id: u64) -> Result<(), StoreError> {
        let Some(node) = &self.node else { return changes::remove_member(self.member.as_deref(), id).await };
        changes::find_member(self.member.as_deref(), id)?;
        node.let_leave(id).await
    }

    /// Requests a snapshot of this server's store and of each of its replicas.
    pub fn request_snapshots(&self) -> Result<RequestedSnapshots, StoreError> {
        let replicas = self.replicas().into_iter().map(|replica| Arc::clone(&replica.storage));
        let request = |storage: Arc<Storage>| storage.request_snapshot().map(|ticket| (storage, ticket));
        [Arc::clone(&self.storage)]
            .into_iter()
            .chain(replicas)
            .map(request)
            .collect::<Result<_, _>>()
            .map(RequestedSnapshots)
    }

    /// Waits for requested snapshots, and returns their revisions.
    pub fn wait_for_snapshots(
        &self,
        requested: RequestedSnapshots,
    ) -> LocalBoxFuture<'_, Result<StoreRevision, StoreError>> {
        Box::pin(async move {
            let mut whole_revision = Revision(0);
            let mut revisions = Revisions::default();
            for (storage, ticket) in requested.0 {
                match (storage.wait_for_snapshot(ticket).await, storage.partition) {
                    (result, None) => whole_revision = result?,
                    (Ok(revision), Some(partition)) => drop(revisions.0.insert(partition.number, revision)),
                    // The replica has moved to another node.
                    (Err(_), _) if storage.is_stopping() && !self.storage.is_stopping() => {}
                    (Err(error), Some(partition)) => return Err(error.in_partition(partition.number)),
                }
            }

            Ok(if self.node.is_some() {
                StoreRevision::Partitions(revisions)
            } else {
                StoreRevision::Whole(whole_revision)
            })
        })
    }

    /// Returns the status of the last snapshot, and whether one is in progress. A node reports a replica whose snapshot failed,
    /// or else the replica with the oldest snapshot.
    pub fn last_snapshot(&self) -> (SnapshotStatus, bool) {
        let replicas = self.replicas();
        let node_requests = &self.storage.snapshots;
        let replica_requests = replicas.iter().map(|replica| &replica.storage.snapshots);
        let last = replica_requests
            .clone()
            .map(SnapshotRequests::last)
            .min_by_key(|last| (last.failure.is_none(), last.made_ms));
        (
            last.unwrap_or_else(|| node_requests.last()),
            replica_requests.chain([node_requests]).any(SnapshotRequests::is_in_progress),
        )
    }

    pub(super) fn replicas(&self) -> Vec<Arc<Replica>> {
        self.node.as_ref().map(|node| node.replicas()).unwrap_or_default()
    }
}
