//! Store-wide statistics of a partitioned store: totals over all replicas, and replica placement.

use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use kvd_rest::body::{Format, Message as _, PartitionNode, PartitionPlace, PartitionsAnswer, StatsAnswer};
use tracing::warn;

use super::node::Node;
use super::node_rpcs::{CatchUp, Figured, Figures};
use super::router::{Handler, Partitioned};

impl Partitioned {
    /// Returns statistics for the whole store. Sizes come from each partition's newest replica. Counters are summed
    /// over all replicas on reachable nodes. Also returns the IDs of the nodes whose counters are missing.
    pub fn stats(self: &Rc<Self>) -> LocalBoxFuture<'_, (StatsAnswer, Vec<u64>)> {
        Box::pin(async move {
            let mut whole = self.node.storage.stats();
            let mut newest: Vec<Option<StatsAnswer>> = vec![None; self.node.partitions.count().into()];

            let reports = self.call_all_nodes(&Figures, async |at| Figures.run(at).await).await;
            let mut uncounted = self.node.addresses();
            uncounted.retain(|_, node| reports.iter().all(|(address, _)| address != node));

            for (address, figured) in reports {
                for Figured { partition, stats } in figured {
                    let Ok(stats) = StatsAnswer::decode(Format::Cbor, &stats) else { continue };
                    let newest = newest.get_mut(usize::from(partition));
                    // This node's own counters are already included.
                    if newest.is_some() || address != self.node.address {
                        add_counters(&mut whole, &stats);
                    }
                    let Some(newest) = newest else { continue };
                    if newest.as_ref().is_none_or(|newest| newest.revision < stats.revision) {
                        *newest = Some(stats);
                    }
                }
            }

            for stats in newest.iter().flatten() {
                add_sizes(&mut whole, stats);
            }
            for stats in self.node.own_stats().iter() {
                add_memory(&mut whole, stats);
            }

            let missing = newest.iter().filter(|stats| stats.is_none()).count();
            if missing > 0 {
                whole.durability.error =
                    Some(format!("{missing} partitions have no reachable replica, so their keys are not counted"));
            }
            (whole, uncounted.into_keys().collect())
        })
    }

    /// Waits until every reachable node has applied the latest token and setting changes. Logs the nodes that did not
    /// respond.
    ///
    /// Returns whether all nodes were reached.
    pub fn let_nodes_catch_up(self: &Rc<Self>) -> LocalBoxFuture<'_, bool> {
        Box::pin(async move {
            let reached = self.call_all_nodes(&CatchUp, async |at| CatchUp.run(at).await).await;
            let mut missed = self.node.addresses();
            missed.retain(|_, node| reached.iter().all(|(address, ())| address != node));
            for node in missed.values() {
                warn!(
                    "the node at {node} is unreachable: it gets the changed token, setting or library when it returns"
                );
            }
            missed.is_empty()
        })
    }
}

impl Node {
    fn own_stats(&self) -> Vec<StatsAnswer> {
        self.replicas().iter().map(|replica| replica.storage.stats()).collect()
    }

    /// Returns the statistics of this node, summed over its replicas.
    pub fn stats(&self) -> StatsAnswer {
        let mut sum = self.storage.stats();
        for stats in self.own_stats() {
            add_counters(&mut sum, &stats);
            add_sizes(&mut sum, &stats);
            add_memory(&mut sum, &stats);
        }
        sum
    }

    /// Returns the highest reported revision of any partition.
    pub fn revision(&self) -> u64 {
        let map = self.map.load_full();
        map.reachable().flat_map(|(_, report)| report.replicas.values()).map(|held| held.revision).max().unwrap_or(0)
    }

    /// Returns the reported and the desired placement of all replicas.
    pub fn placement(&self) -> PartitionsAnswer {
        let map = self.map.load_full();
        let layout = self.layout();
        let addresses = self.addresses();
        let id_at = |address: &str| addresses.iter().find(|(_, other)| *other == address).map(|(id, _)| *id);

        let partitions = (0..self.partitions.count()).zip(&layout.placement).map(|(number, wanted)| {
            let holders =
                map.reachable().filter_map(|(address, report)| Some((address, report.replicas.get(&number)?)));
            let newest =
                holders.clone().map(|(_, held)| held).max_by_key(|held| held.revision).cloned().unwrap_or_default();
            let mut replicas: Vec<u64> = match map.leader_report(number) {
                Some((_, lead)) => lead
                    .members
                    .iter()
                    .filter(|member| member.votes)
                    .filter_map(|member| id_at(&member.address))
                    .collect(),
                None => holders.filter_map(|(address, _)| id_at(address)).collect(),
            };
            replicas.sort_unstable();

            let slots = self.partitions.slots(number);
            let leader = map.leader(number).and_then(id_at);
            PartitionPlace {
                number,
                slots: [*slots.start(), *slots.end()],
                epoch: self.epoch_of(number).to_string(),
                leader,
                replicas,
                wanted: wanted.clone(),
                revision: newest.revision,
                keys: newest.keys,
                bytes: newest.bytes,
            }
        });

        let nodes = self.cluster.members().into_iter().map(|member| {
            let report = addresses.get(&member.id).and_then(|address| map.report(address));
            let held = || report.into_iter().flat_map(|report| report.replicas.values());
            PartitionNode {
                id: member.id,
                answers: report.is_some(),
                is_leaving: layout.leaving.contains(&member.id),
                replicas: held().count() as u64,
                keys: held().map(|held| held.keys).sum(),
                bytes: held().map(|held| held.bytes).sum(),
                address: member.address,
            }
        });

        PartitionsAnswer { nodes: nodes.collect(), partitions: partitions.collect() }
    }
}

/// Adds the operations that a replica or a member has counted since it was opened.
pub fn add_counters(sum: &mut StatsAnswer, part: &StatsAnswer) {
    sum.ops.get += part.ops.get;
    sum.ops.set += part.ops.set;
    sum.ops.delete += part.ops.delete;
    sum.ops.total += part.ops.total;
    sum.hits += part.hits;
    sum.misses += part.misses;
    sum.delete_misses += part.delete_misses;
    sum.rejected += part.rejected;
    sum.expired += part.expired;
    sum.evicted += part.evicted;
    sum.transactions += part.transactions;
    sum.expiry_lag_ms = sum.expiry_lag_ms.max(part.expiry_lag_ms);
}

fn add_sizes(sum: &mut StatsAnswer, part: &StatsAnswer) {
    sum.keys += part.keys;
    sum.expires += part.expires;
    sum.key_bytes += part.key_bytes;
    sum.value_bytes += part.value_bytes;
    sum.revision = sum.revision.max(part.revision);
    sum.durability.revision_durable = sum.durability.revision_durable.max(part.durability.revision_durable);
    sum.durability.snapshot_revision = sum.durability.snapshot_revision.max(part.durability.snapshot_revision);

    for (number, part) in &part.databases {
        let sum = sum.databases.entry(*number).or_default();
        sum.keys += part.keys;
        sum.expires += part.expires;
        sum.key_bytes += part.key_bytes;
        sum.value_bytes += part.value_bytes;
    }
}

/// Adds a replica's memory and disk usage.
fn add_memory(sum: &mut StatsAnswer, part: &StatsAnswer) {
    sum.memory.used += part.memory.used;
    sum.memory.index += part.memory.index;
    sum.memory.history += part.memory.history;
    sum.memory.retired += part.memory.retired;
    sum.memory.buffers += part.memory.buffers;
    sum.watch.retained_bytes += part.watch.retained_bytes;
    sum.durability.journal_bytes += part.durability.journal_bytes;
    sum.durability.loaded_keys += part.durability.loaded_keys;
    sum.durability.loaded_bytes += part.durability.loaded_bytes;
    sum.durability.error = sum.durability.error.take().or_else(|| part.durability.error.clone());
}
