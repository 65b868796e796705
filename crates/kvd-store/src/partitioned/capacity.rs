//! Checks that the remaining nodes have the memory for the replicas of nodes that are to be removed.

use std::collections::BTreeSet;

use kvd_engine::MemoryPolicy;

use super::memory::partition_sizes;
use super::node::Node;
use super::placement::staying;

/// A node needs its data divided by this number in addition, for requests and their commits.
const HEADROOM_SHARE: u64 = 16;

const MIB: u64 = 1 << 20;

/// Fails with an explanation if removing the nodes `removed` would overfill another node.
///
/// Unreachable nodes can always be removed, and a cache evicts keys to free memory. A node that has not reported its limit yet
/// is assumed to have enough memory.
pub(crate) fn check_removal(node: &Node, removed: &BTreeSet<u64>) -> Result<(), String> {
    let map = node.map.load_full();
    let addresses = node.addresses();
    let report_of = |id: &u64| map.report(addresses.get(id)?);

    let staying = staying(node);
    let removes_live_node = staying.intersection(removed).any(|id| report_of(id).is_some());
    if !removes_live_node || node.cluster.engine().memory_policy() == MemoryPolicy::Evict {
        return Ok(());
    }

    let layout = node.layout();
    let remaining = &staying - removed;
    let planned_placement = layout.balanced(&remaining, &node.cluster.zones());
    let sizes = partition_sizes(node);

    let shortage = |id: &u64| {
        let limit_bytes = report_of(id)?.memory_bytes_max?;
        let data_bytes = placed_bytes(*id, &planned_placement, &sizes);
        let needed_bytes = data_bytes + data_bytes / HEADROOM_SHARE;
        let grows = data_bytes > placed_bytes(*id, &layout.placement, &sizes);
        (grows && needed_bytes > limit_bytes).then_some((needed_bytes, limit_bytes, &addresses[id]))
    };
    let Some((needed_bytes, limit_bytes, address)) = remaining.iter().filter_map(shortage).max() else { return Ok(()) };

    Err(format!(
        "the remaining nodes cannot hold the data: {address} would need {} MiB of memory, but its memory.max is {} MiB. Raise \
         memory.max, delete keys, or keep more nodes",
        needed_bytes.div_ceil(MIB),
        limit_bytes / MIB
    ))
}

/// Returns the total size of the partitions that `placement` assigns to node `id`.
fn placed_bytes(id: u64, placement: &[Vec<u64>], sizes: &[u64]) -> u64 {
    placement.iter().zip(sizes).filter(|(node_ids, _)| node_ids.contains(&id)).map(|(_, bytes)| bytes).sum()
}
