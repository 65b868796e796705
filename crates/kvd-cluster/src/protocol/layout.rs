//! Computes the desired placement of each partition's replicas and leader. The placement is replicated in the nodes'
//! own Raft log, and `moves` decides the steps that reach it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use kvd_types::Partitions;
use minicbor::{Decode, Encode};

/// The number of replicas per partition, if the cluster has enough nodes.
const REPLICAS: usize = 3;

/// The desired replica placement. Nodes are identified by their member IDs.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Layout {
    /// The nodes that should hold each partition. The first node is the preferred leader.
    #[n(0)]
    pub placement: Vec<Vec<u64>>,
    /// Nodes that are being drained and will then be removed.
    #[n(1)]
    pub leaving: BTreeSet<u64>,
}

impl Layout {
    /// Returns a layout that places all partitions on `node`.
    pub(crate) fn first(partitions: Partitions, node: u64) -> Layout {
        Layout { placement: vec![vec![node]; partitions.count().into()], leaving: BTreeSet::new() }
    }

    /// Returns a placement over `nodes`, moving few replicas. Each partition first gets as many zones as possible. The replica
    /// counts then differ by at most one, as far as the zones allow. A node without a zone counts as a zone of its own.
    pub fn balanced(&self, nodes: &BTreeSet<u64>, zones: &BTreeMap<u64, String>) -> Vec<Vec<u64>> {
        let mut placement = self.placement.clone();
        if nodes.is_empty() {
            return placement;
        }

        let zone_count =
            |replicas: &[u64]| replicas.iter().map(|node| zones.get(node).ok_or(node)).collect::<BTreeSet<_>>().len();
        let with = |replicas: &[u64], node: u64| [replicas, &[node]].concat();
        let zones_wanted = zone_count(&Vec::from_iter(nodes.iter().copied())).min(REPLICAS);

        for replicas in &mut placement {
            replicas.retain(|node| nodes.contains(node));
            // Make room for the missing zones, at the cost of replicas that share a zone.
            while replicas.len() - zone_count(replicas) > REPLICAS - zones_wanted {
                let repeated =
                    (1..replicas.len()).rfind(|at| zone_count(&replicas[..=*at]) == zone_count(&replicas[..*at]));
                replicas.remove(repeated.expect("two replicas share a zone"));
            }
        }

        // Fill each partition up, preferring a new zone and then the emptiest node.
        let mut replica_counts = count(nodes, placement.iter().flatten());
        for replicas in &mut placement {
            while replicas.len() < REPLICAS.min(nodes.len()) {
                let free = replica_counts.iter_mut().filter(|(node, _)| !replicas.contains(node));
                let best = free.min_by_key(|(node, count)| (Reverse(zone_count(&with(replicas, **node))), **count));
                let (node, count) = best.expect("some node does not hold this partition yet");
                replicas.push(*node);
                *count += 1;
            }
        }

        while self.move_replica(&mut placement, nodes, |replicas| zone_count(replicas) >= zones_wanted) {}
        while move_lead(&mut placement, nodes) {}
        placement
    }

    /// Returns the placement with `successor` substituted for its `predecessors`, or `None` if nothing changes.
    pub(crate) fn inherited(&self, predecessors: &BTreeSet<u64>, successor: u64) -> Option<Vec<Vec<u64>>> {
        let mut placement = self.placement.clone();
        for replicas in placement.iter_mut().filter(|replicas| !replicas.contains(&successor)) {
            if let Some(node) = replicas.iter_mut().find(|node| predecessors.contains(node)) {
                *node = successor;
            }
        }
        (placement != self.placement).then_some(placement)
    }

    /// Moves a replica to a node that has at least two replicas fewer, preferably from the fullest node to the emptiest. Returns
    /// false if there is no such move whose result `is_allowed`.
    fn move_replica(
        &self,
        placement: &mut [Vec<u64>],
        nodes: &BTreeSet<u64>,
        is_allowed: impl Fn(&[u64]) -> bool,
    ) -> bool {
        let replica_counts = count(nodes, placement.iter().flatten());
        let mut by_count = Vec::from_iter(nodes.iter().copied());
        by_count.sort_by_key(|node| replica_counts[node]);

        let pairs = by_count.iter().rev().flat_map(|from| by_count.iter().map(move |to| (*from, *to)));
        for (from, to) in pairs.filter(|(from, to)| replica_counts[from] > replica_counts[to] + 1) {
            let moved =
                |replicas: &[u64]| Vec::from_iter(replicas.iter().map(|node| if *node == from { to } else { *node }));
            let can_move =
                |replicas: &[u64]| replicas.contains(&from) && !replicas.contains(&to) && is_allowed(&moved(replicas));
            // Prefer a replica that has not been copied yet, which is free to move, and then the partition with the fewest
            // changes.
            let cost = |(replicas, before): &(&mut Vec<u64>, &Vec<u64>)| {
                (before.contains(&from), replicas.iter().filter(|node| !before.contains(node)).count())
            };
            if let Some((replicas, _)) =
                placement.iter_mut().zip(&self.placement).filter(|(replicas, _)| can_move(replicas)).min_by_key(cost)
            {
                *replicas = moved(replicas);
                return true;
            }
        }
        false
    }
}

/// Moves one leadership between two nodes whose leader counts differ by at least two, possibly along a chain of nodes
/// (an augmenting path). Returns false if there is no such move.
fn move_lead(placement: &mut [Vec<u64>], nodes: &BTreeSet<u64>) -> bool {
    let leader_counts = count(nodes, placement.iter().map(|replicas| &replicas[0]));
    for from in nodes {
        // Maps each visited node to the partition through which the search reached it.
        let mut reached = BTreeMap::new();
        let mut next = vec![*from];
        while let Some(node) = next.pop() {
            if leader_counts[from] > leader_counts[&node] + 1 {
                let mut node = node;
                while node != *from {
                    let replicas: &mut Vec<u64> = &mut placement[reached[&node]];
                    let at = replicas.iter().position(|other| *other == node).expect(
                        "the search reached the node \
                         through this partition",
                    );
                    replicas.swap(0, at);
                    node = replicas[at];
                }
                return true;
            }

            for (partition, replicas) in placement.iter().enumerate().filter(|(_, replicas)| replicas[0] == node) {
                for other in replicas.iter().filter(|other| *other != from) {
                    reached.entry(*other).or_insert_with(|| {
                        next.push(*other);
                        partition
                    });
                }
            }
        }
    }
    false
}

/// Counts the occurrences of each node in `occurrences`.
fn count<'a>(nodes: &BTreeSet<u64>, occurrences: impl Iterator<Item = &'a u64>) -> BTreeMap<u64, usize> {
    let mut counts: BTreeMap<u64, usize> = nodes.iter().map(|node| (*node, 0)).collect();
    for node in occurrences {
        *counts.entry(*node).or_default() += 1;
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spread(counts: &BTreeMap<u64, usize>) -> usize {
        counts.values().max().unwrap() - counts.values().min().unwrap()
    }

    /// Rebalances the layout and returns the number of replicas that must be copied.
    fn change(layout: &mut Layout, nodes: &BTreeSet<u64>) -> usize {
        let placement = layout.balanced(nodes, &BTreeMap::new());
        for replicas in &placement {
            assert_eq!(
                replicas.iter().filter(|node| nodes.contains(node)).collect::<BTreeSet<_>>().len(),
                nodes.len().min(3)
            );
        }

        assert!(spread(&count(nodes, placement.iter().flatten())) <= 1, "{placement:?}");
        assert!(spread(&count(nodes, placement.iter().map(|replicas| &replicas[0]))) <= 1, "{placement:?}");

        let pairs = placement.iter().zip(&layout.placement);
        let copied = pairs.map(|(now, before)| now.iter().filter(|node| !before.contains(node)).count()).sum();
        layout.placement = placement;
        assert_eq!(layout.balanced(nodes, &BTreeMap::new()), layout.placement, "rebalancing again changes nothing");
        copied
    }

    #[test]
    fn each_partition_gets_as_many_zones_as_possible() {
        for names in ["aabbcc", "aabbc", "aaaabc", "aabb", "aaab", "aaaa", "abcdab"] {
            let zones: BTreeMap<u64, String> = (1..).zip(names.chars().map(String::from)).collect();
            let nodes = zones.keys().copied().collect();
            let mut layout = Layout::first(Partitions::new(64).unwrap(), 1);
            // The nodes report their zones after they have joined.
            change(&mut layout, &nodes);
            layout.placement = layout.balanced(&nodes, &zones);

            let wanted = BTreeSet::from_iter(names.chars()).len().min(3);
            for replicas in &layout.placement {
                assert_eq!(BTreeSet::from_iter(replicas).len(), 3, "{names}: {replicas:?}");
                assert_eq!(
                    BTreeSet::from_iter(replicas.iter().map(|node| &zones[node])).len(),
                    wanted,
                    "{names}: {replicas:?}"
                );
            }

            let replica_counts = count(&nodes, layout.placement.iter().flatten());
            for (node, other) in nodes.iter().flat_map(|node| nodes.iter().map(move |other| (node, other))) {
                assert!(
                    zones[node] != zones[other] || replica_counts[node] <= replica_counts[other] + 1,
                    "{names}: {replica_counts:?}"
                );
            }

            assert_eq!(layout.balanced(&nodes, &zones), layout.placement, "rebalancing again changes nothing");
        }
    }

    #[test]
    fn rebalancing_is_even_and_moves_few_replicas() {
        for partitions in [2, 5, 12, 64] {
            let mut layout = Layout::first(Partitions::new(partitions).unwrap(), 1);
            let mut nodes = BTreeSet::from([1]);
            let replicas_on = |layout: &Layout, node: u64| {
                layout.placement.iter().filter(|replicas| replicas.contains(&node)).count()
            };

            for node in 2..=30 {
                nodes.insert(node);
                assert_eq!(
                    change(&mut layout, &nodes),
                    replicas_on(&layout, node),
                    "only the new node receives replicas"
                );
            }

            for node in (1..30).map(|turn| turn * 7 % 30 + 1) {
                nodes.remove(&node);
                let replicas_before = replicas_on(&layout, node);
                assert!(
                    change(&mut layout, &nodes) <= replicas_before + replicas_before.div_ceil(2),
                    "{partitions} partitions, {nodes:?}"
                );
            }
        }
    }
}
