//! Formats `kvcli status` for a partitioned store: the data on each node and the progress of replica moves.

use bytesize::ByteSize;
use kvd_client::{PartitionNode, PartitionsAnswer};

/// Returns one line for each node, and one for the whole store.
pub(super) fn lines(store: &PartitionsAnswer) -> Vec<String> {
    let node_line = |node: &PartitionNode| {
        let leads = store.partitions.iter().filter(|partition| partition.leader == Some(node.id)).count();
        let state = if node.answers {
            format!(
                "{}, leads {leads}, {}, {}",
                counted(node.replicas, "replica"),
                counted(node.keys, "key"),
                size(node.bytes)
            )
        } else {
            "not responding".to_owned()
        };
        format!(
            "{:<21}  member {:<4}  {state}{}",
            node.address,
            node.id,
            if node.is_leaving { "; leaving" } else { "" }
        )
    };

    let keys: u64 = store.partitions.iter().map(|partition| partition.keys).sum();
    let bytes: u64 = store.partitions.iter().map(|partition| partition.bytes).sum();
    let state = progress(store).map(|progress| format!("; {progress}")).unwrap_or_default();
    let summary = format!("{} partitions, {}, {}{state}", store.partitions.len(), counted(keys, "key"), size(bytes));
    store.nodes.iter().map(node_line).chain([summary]).collect()
}

pub(super) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn size(bytes: u64) -> String {
    ByteSize(bytes).display().iec().to_string()
}

/// Describes pending rebalancing or an outage. Returns `None` if the store is stable.
pub(super) fn progress(store: &PartitionsAnswer) -> Option<String> {
    let nodes = &store.nodes;
    let partitions = &store.partitions;

    let leaderless: Vec<String> = partitions
        .iter()
        .filter(|partition| partition.leader.is_none())
        .map(|partition| partition.number.to_string())
        .collect();
    if !leaderless.is_empty() {
        return Some(format!("no leader for partition {}", leaderless.join(", ")));
    }

    let copies: usize = partitions.iter().map(|partition| partition.missing()).sum();
    if copies > 0 {
        let bytes = partitions.iter().map(|partition| partition.missing() as u64 * partition.bytes).sum();
        return Some(format!("moving: {} with {} left to copy", counted(copies as u64, "replica"), size(bytes)));
    }

    if let Some(silent) = nodes.iter().find(|node| !node.answers && !node.is_leaving) {
        return Some(format!("member {0} is not responding: start it, or run `kvcli member remove {0}`", silent.id));
    }

    let wanted =
        |node: &PartitionNode| partitions.iter().filter(|partition| partition.wanted.contains(&node.id)).count();
    // Replica placement is updated shortly after a node joins, so a node that is assigned fewer than its share of
    // replicas means that rebalancing has not finished.
    let least = partitions.len() * nodes.len().min(3) / nodes.len().max(1);
    let is_at_rest =
        |node: &PartitionNode| !node.is_leaving && wanted(node) >= least && node.replicas == wanted(node) as u64;
    let is_settled = partitions.iter().all(|partition| partition.is_settled()) && nodes.iter().all(is_at_rest);
    (!is_settled).then(|| "moving: transferring leadership and deleting old replicas".to_owned())
}

#[cfg(test)]
mod tests {
    use kvd_client::PartitionPlace;

    use super::*;

    #[test]
    fn each_node_has_a_line_and_moves_are_counted() {
        let node = |id, replicas| PartitionNode {
            id,
            address: format!("10.0.0.{id}:7490"),
            answers: true,
            replicas,
            keys: 5 * replicas,
            bytes: 100 * replicas,
            ..PartitionNode::default()
        };
        let partition = PartitionPlace {
            leader: Some(1),
            replicas: vec![1],
            wanted: vec![1, 2],
            keys: 5,
            bytes: 100,
            ..Default::default()
        };
        let mut store = PartitionsAnswer { nodes: vec![node(1, 1), node(2, 0)], partitions: vec![partition] };

        let expected = [
            "10.0.0.1:7490          member 1     1 replica, leads 1, 5 keys, 100 B",
            "10.0.0.2:7490          member 2     0 replicas, leads 0, 0 keys, 0 B",
            "1 partitions, 5 keys, 100 B; moving: 1 replica with 100 B left to copy",
        ];
        assert_eq!(lines(&store), expected);

        store.nodes[1] = node(2, 1);
        store.partitions[0].replicas = vec![1, 2];
        assert_eq!(progress(&store), None);
    }
}
