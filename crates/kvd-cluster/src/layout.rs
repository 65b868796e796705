//! Computes the desired placement of each partition's replicas and leader. The placement is replicated in the nodes'
//! own Raft log, and `moves` decides the steps that reach it.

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
    pub places: Vec<Vec<u64>>,
    /// Nodes that are being drained and will then be removed.
    #[n(1)]
    pub leaving: BTreeSet<u64>,
}

impl Layout {
    /// Returns a layout that places all partitions on `node`.
    pub(crate) fn first(partitions: Partitions, node: u64) -> Layout {
        Layout { places: vec![vec![node]; partitions.count().into()], leaving: BTreeSet::new() }
    }

    /// Returns a placement over `nodes` in which replica counts differ by at most one, moving few replicas.
    pub fn balanced(&self, nodes: &BTreeSet<u64>) -> Vec<Vec<u64>> {
        let mut places = self.places.clone();
        if nodes.is_empty() {
            return places;
        }
        places.iter_mut().for_each(|place| place.retain(|node| nodes.contains(node)));
        let mut held = count(nodes, places.iter().flatten());
        for place in &mut places {
            while place.len() < REPLICAS.min(nodes.len()) {
                let free = held.iter_mut().filter(|(node, _)| !place.contains(node));
                let (node, count) = free.min_by_key(|(_, count)| **count).expect(
                    "some node does not hold this \
                     partition yet",
                );
                place.push(*node);
                *count += 1;
            }
        }
        while self.move_replica(&mut places, nodes) {}
        while move_lead(&mut places, nodes) {}
        places
    }

    /// Returns the placement with `successor` substituted for its `predecessors`, or `None` if nothing changes.
    pub(crate) fn inherited(&self, predecessors: &BTreeSet<u64>, successor: u64) -> Option<Vec<Vec<u64>>> {
        let mut places = self.places.clone();
        for place in places.iter_mut().filter(|place| !place.contains(&successor)) {
            place.iter_mut().filter(|node| predecessors.contains(node)).take(1).for_each(|node| *node = successor);
        }
        (places != self.places).then_some(places)
    }

    /// Moves a replica from the node with the most replicas to the node with the fewest. Returns false if their counts
    /// differ by at most one.
    fn move_replica(&self, places: &mut [Vec<u64>], nodes: &BTreeSet<u64>) -> bool {
        let held = count(nodes, places.iter().flatten());
        let by_count = |node: &u64| held[node];
        let ends = nodes.iter().copied().max_by_key(by_count).zip(nodes.iter().copied().min_by_key(by_count));
        let Some((from, to)) = ends.filter(|(from, to)| held[from] > held[to] + 1) else { return false };
        let candidates =
            places.iter_mut().zip(&self.places).filter(|(place, _)| place.contains(&from) && !place.contains(&to));
        // Prefer a replica that has not been copied yet, which is free to move, and then the partition with the fewest
        // changes.
        let cost = |(place, before): &(&mut Vec<u64>, &Vec<u64>)| {
            (before.contains(&from), place.iter().filter(|node| !before.contains(node)).count())
        };
        let (place, _) = candidates.min_by_key(cost).expect("the fuller node has a partition that the other lacks");
        place.iter_mut().filter(|node| **node == from).for_each(|node| *node = to);
        true
    }
}

/// Moves one leadership between two nodes whose leader counts differ by at least two, possibly along a chain of nodes
/// (an augmenting path). Returns false if there is no such move.
fn move_lead(places: &mut [Vec<u64>], nodes: &BTreeSet<u64>) -> bool {
    let led = count(nodes, places.iter().map(|place| &place[0]));
    for from in nodes {
        // Maps each visited node to the partition through which the search reached it.
        let (mut reached, mut next) = (BTreeMap::new(), vec![*from]);
        while let Some(node) = next.pop() {
            if led[from] > led[&node] + 1 {
                let mut node = node;
                while node != *from {
                    let place: &mut Vec<u64> = &mut places[reached[&node]];
                    let at = place.iter().position(|other| *other == node).expect(
                        "the search reached the node \
                         through this partition",
                    );
                    place.swap(0, at);
                    node = place[at];
                }
                return true;
            }
            for (partition, place) in places.iter().enumerate().filter(|(_, place)| place[0] == node) {
                for other in place.iter().filter(|other| *other != from) {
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

/// Counts the occurrences of each node in `named`.
fn count<'a>(nodes: &BTreeSet<u64>, named: impl Iterator<Item = &'a u64>) -> BTreeMap<u64, usize> {
    let mut counts: BTreeMap<u64, usize> = nodes.iter().map(|node| (*node, 0)).collect();
    named.for_each(|node| *counts.entry(*node).or_default() += 1);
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
        let places = layout.balanced(nodes);
        for place in &places {
            assert_eq!(
                place.iter().filter(|node| nodes.contains(node)).collect::<BTreeSet<_>>().len(),
                nodes.len().min(3)
            );
        }
        assert!(spread(&count(nodes, places.iter().flatten())) <= 1, "{places:?}");
        assert!(spread(&count(nodes, places.iter().map(|place| &place[0]))) <= 1, "{places:?}");
        let pairs = places.iter().zip(&layout.places);
        let copied = pairs.map(|(now, before)| now.iter().filter(|node| !before.contains(node)).count()).sum();
        layout.places = places;
        assert_eq!(layout.balanced(nodes), layout.places, "rebalancing again changes nothing");
        copied
    }

    #[test]
    fn rebalancing_is_even_and_moves_few_replicas() {
        for partitions in [2, 5, 12, 64] {
            let mut layout = Layout::first(Partitions::new(partitions).unwrap(), 1);
            let mut nodes = BTreeSet::from([1]);
            let held = |layout: &Layout, node: u64| layout.places.iter().filter(|place| place.contains(&node)).count();
            for node in 2..=30 {
                nodes.insert(node);
                assert_eq!(change(&mut layout, &nodes), held(&layout, node), "only the new node receives replicas");
            }
            for node in (1..30).map(|turn| turn * 7 % 30 + 1) {
                nodes.remove(&node);
                let had = held(&layout, node);
                assert!(change(&mut layout, &nodes) <= had + had.div_ceil(2), "{partitions} partitions, {nodes:?}");
            }
        }
    }
}
