//! The task that keeps a partition's leader from overfilling the nodes of its followers.
//!
//! A node's replicas share its memory through a [`MemoryPool`](kvd_engine::MemoryPool), and followers never refuse a write. If a
//! follower's node holds more data than the leader's, the leader therefore leaves that difference unused. The partitions that
//! both nodes hold cancel out, so the delay of the reports matters only for the others.
//!
//! A node also reserves memory for each replica that it is about to copy or load. Such a partition counts as held.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::map::{REPORT_PERIOD, Report};
use super::node::Node;
use crate::util::every;

/// The interval between updates while there is a memory limit.
const PERIOD: Duration = Duration::from_millis(50);

/// A node reports at once when its replicas have changed by `memory.max` divided by this number.
const REPORTED_SHARE: u64 = 128;

/// The limits of two nodes count as equal if they differ by at most a limit divided by this number.
const LIMIT_TOLERANCE_SHARE: u64 = 50;

/// Runs until the task is aborted.
pub(super) async fn run(node: Arc<Node>) {
    let mut frequent_turns = every(PERIOD);
    let mut rare_turns = every(REPORT_PERIOD);
    let mut announced_bytes = 0;
    loop {
        report_limit(&node);
        report_sizes(&node, &mut announced_bytes);
        node.apply_memory_settings();
        update_pool(&node);
        let nodes = partitions_by_node(&node);
        update_replicas(&node, &nodes);

        let holds_everything = |held: &BTreeSet<u16>| held.len() == usize::from(node.partitions.count());
        if node.memory_bytes_max() == u64::MAX || nodes.values().all(holds_everything) {
            rare_turns.tick().await;
        } else {
            frequent_turns.tick().await;
        }
    }
}

fn report_limit(node: &Node) {
    let bytes_max = Some(node.memory_bytes_max());
    if node.report.borrow().memory_bytes_max != bytes_max {
        node.change_report(|report| report.memory_bytes_max = bytes_max);
    }
}

fn report_sizes(node: &Node, announced_bytes: &mut u64) {
    let sizes: BTreeMap<u16, u64> =
        node.replicas().iter().map(|replica| (replica.number, replica.engine().pooled_bytes())).collect();
    let total_bytes: u64 = sizes.values().sum();
    let update = |report: &mut Report| {
        report.replica_bytes = Some(sizes);
        report.buffer_bytes = Some(node.storage.buffers.limited_bytes());
    };

    if total_bytes.abs_diff(*announced_bytes) > node.memory_bytes_max() / REPORTED_SHARE {
        *announced_bytes = total_bytes;
        node.change_report(update);
    } else {
        node.report.send_if_modified(|report| {
            update(report);
            false
        });
    }
}

fn update_pool(node: &Node) {
    let bytes_max = node.memory_bytes_max();
    let map = node.map.load_full();
    let others = || map.reachable().filter(|(address, _)| *address != node.address).map(|(_, report)| report);

    // A node with a higher limit keeps more data in its partitions than this node would.
    let tolerated_max = bytes_max.saturating_add(bytes_max / LIMIT_TOLERANCE_SHARE);
    let can_wait = others().all(|report| report.memory_bytes_max.is_some_and(|max| max <= tolerated_max));
    let buffer_bytes = others().filter_map(|report| report.buffer_bytes).max().unwrap_or(0);

    node.memory.set_other_nodes(buffer_bytes, can_wait);
}

fn update_replicas(node: &Node, nodes: &BTreeMap<String, BTreeSet<u16>>) {
    let replicas = node.replicas();
    let open_partitions = replicas.iter().map(|replica| replica.number).collect();
    let assigned_partitions = nodes.get(&node.address).cloned().unwrap_or_default();
    let sizes = partition_sizes(node);
    let reserved = reserved_bytes(&open_partitions, &assigned_partitions, &sizes);

    // Memory that moves between a reservation and the withheld amounts must not count twice, even briefly. Reservations therefore
    // shrink before those amounts change, and grow afterwards.
    let mut local_bytes = 0;
    for (number, reservation) in (0..).zip(&node.reservations) {
        let index = usize::from(number);
        reservation.shrink_to(reserved[index]);
        let is_open = open_partitions.contains(&number);
        local_bytes += if is_open { sizes[index] } else { reserved[index].max(reservation.used_bytes()) };
    }

    let withheld = withheld_bytes(local_bytes, nodes.values(), &sizes);
    for replica in &replicas {
        replica.engine().withhold_memory(withheld[usize::from(replica.number)]);
    }

    for (reservation, bytes) in node.reservations.iter().zip(reserved) {
        reservation.reserve(bytes);
    }
}

/// Returns the memory to reserve for each partition. An open replica needs none, because it counts with its own size.
fn reserved_bytes(open: &BTreeSet<u16>, assigned: &BTreeSet<u16>, sizes: &[u64]) -> Vec<u64> {
    let mut reserved = vec![0; sizes.len()];
    for number in assigned.difference(open) {
        reserved[usize::from(*number)] = sizes[usize::from(*number)];
    }
    reserved
}

/// Returns the partitions that each node holds or is about to get. A node that is down counts too, because it must catch up.
fn partitions_by_node(node: &Node) -> BTreeMap<String, BTreeSet<u16>> {
    let map = node.map.load_full();
    let layout = node.layout();

    let mut nodes = BTreeMap::new();
    for (id, address) in node.addresses() {
        let placed = (0..node.partitions.count()).filter(|number| layout.placement[usize::from(*number)].contains(&id));
        let held = map.report(&address).into_iter().flat_map(|report| report.replicas.keys().copied());
        nodes.insert(address, placed.chain(held).collect());
    }
    nodes
}

/// Returns the memory of each partition's largest replica. A node that is starting reports only the size of the keys and values.
pub(super) fn partition_sizes(node: &Node) -> Vec<u64> {
    let mut sizes = vec![0; node.partitions.count().into()];
    for (_, report) in node.map.load_full().reachable() {
        for (partition, holding) in &report.replicas {
            let reported = report.replica_bytes.as_ref().and_then(|replicas| replicas.get(partition));
            if let Some(size) = sizes.get_mut(usize::from(*partition)) {
                *size = *reported.unwrap_or(&holding.bytes).max(size);
            }
        }
    }
    sizes
}

/// Returns, for each partition, how much more data its fullest node holds than the local node.
fn withheld_bytes<'n>(local_bytes: u64, nodes: impl Iterator<Item = &'n BTreeSet<u16>>, sizes: &[u64]) -> Vec<u64> {
    let total = |partitions: &BTreeSet<u16>| partitions.iter().map(|number| sizes[usize::from(*number)]).sum::<u64>();

    let mut withheld = vec![0; sizes.len()];
    for partitions in nodes {
        let surplus = total(partitions).saturating_sub(local_bytes);
        for number in partitions {
            let bytes = &mut withheld[usize::from(*number)];
            *bytes = surplus.max(*bytes);
        }
    }
    withheld
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_leaves_room_for_its_fullest_node() {
        let nodes = [BTreeSet::from([0, 1, 2]), BTreeSet::from([0, 3]), BTreeSet::from([1]), BTreeSet::from([0, 2, 3])];
        let withheld = withheld_bytes(10 + 20 + 5, nodes.iter(), &[10, 20, 5, 70]);
        assert_eq!(withheld[..3], [50, 0, 50]);
    }

    #[test]
    fn memory_is_reserved_for_the_assigned_partitions_that_are_not_open() {
        let open = BTreeSet::from([0, 1]);
        let assigned = BTreeSet::from([1, 2]);
        assert_eq!(reserved_bytes(&open, &assigned, &[10, 20, 5, 70]), [0, 0, 5, 0]);
    }
}
