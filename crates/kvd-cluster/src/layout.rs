//! Which nodes are to hold each partition, and which of them is to lead it. The nodes agree on this in their own log. How the
//! replicas get there is `moves`'s.

use std::collections::{BTreeMap, BTreeSet};

use kvd_types::Partitions;
use minicbor::{Decode, Encode};

/// Replicas of each partition, where there are that many nodes.
const REPLICAS: usize = 3;

/// Where the replicas belong. A node is named by its number as a member.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Layout {
    /// The nodes of each partition. The first one is to lead.
    #[n(0)]
    pub places: Vec<Vec<u64>>,
    /// Nodes that give their replicas away, and are removed then.
    #[n(1)]
    pub leaving: BTreeSet<u64>,
}

impl Layout {
    /// All partitions on one node.
    pub(crate) fn first(partitions: Partitions, node: u64) -> Layout {
        Layout { places: vec![vec![node]; partitions.count().into()], leaving: BTreeSet::new() }
    }

    /// The places for these nodes. No node has two replicas more than another, and few replicas move.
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
                let (node, count) = free.min_by_key(|(_, count)| **count).expect("there are more nodes than it has");
                place.push(*node);
                *count += 1;
            }
        }
        while self.move_replica(&mut places, nodes) {}
        while move_lead(&mut places, nodes) {}
        places
    }

    /// Returns the places with `successor` in the places of its `predecessors`, or `None` if they have none.
    pub(crate) fn inherited(&self, predecessors: &BTreeSet<u64>, successor: u64) -> Option<Vec<Vec<u64>>> {
        let mut places = self.places.clone();
        for place in places.iter_mut().filter(|place| !place.contains(&successor)) {
            place.iter_mut().filter(|node| predecessors.contains(node)).take(1).for_each(|node| *node = successor);
        }
        (places != self.places).then_some(places)
    }

    /// Moves a replica from the fullest node to the emptiest. Returns false if they differ by one at most.
    fn move_replica(&self, places: &mut [Vec<u64>], nodes: &BTreeSet<u64>) -> bool {
        let held = count(nodes, places.iter().flatten());
        let by_count = |node: &u64| held[node];
        let ends = nodes.iter().copied().max_by_key(by_count).zip(nodes.iter().copied().min_by_key(by_count));
        let Some((from, to)) = ends.filter(|(from, to)| held[from] > held[to] + 1) else { return false };
        let candidates =
            places.iter_mut().zip(&self.places).filter(|(place, _)| place.contains(&from) && !place.contains(&to));
        // A replica that was not copied yet moves for nothing. Otherwise the partition that has changed least.
        let cost = |(place, before): &(&mut Vec<u64>, &Vec<u64>)| {
            (before.contains(&from), place.iter().filter(|node| !before.contains(node)).count())
        };
        let (place, _) = candidates.min_by_key(cost).expect("the fuller node has a partition that the other lacks");
        place.iter_mut().filter(|node| **node == from).for_each(|node| *node = to);
        true
    }
}

/// Has a node lead one more partition, taken from a node that leads two more. A third node may pass one on between them.
fn move_lead(places: &mut [Vec<u64>], nodes: &BTreeSet<u64>) -> bool {
    let led = count(nodes, places.iter().map(|place| &place[0]));
    for from in nodes {
        // For each node that is reached, the partition by which it was.
        let (mut reached, mut next) = (BTreeMap::new(), vec![*from]);
        while let Some(node) = next.pop() {
            if led[from] > led[&node] + 1 {
                let mut node = node;
                while node != *from {
                    let place: &mut Vec<u64> = &mut places[reached[&node]];
                    let at = place.iter().position(|other| *other == node).expect("it was reached by this partition");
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

/// How often each node is named.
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

    /// Returns how many replicas are copied.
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
        assert_eq!(layout.balanced(nodes), layout.places, "it is at rest");
        copied
    }

    #[test]
    fn replicas_and_leaders_are_even_and_few_replicas_move() {
        for partitions in [2, 5, 12, 64] {
            let mut layout = Layout::first(Partitions::new(partitions).unwrap(), 1);
            let mut nodes = BTreeSet::from([1]);
            let held = |layout: &Layout, node: u64| layout.places.iter().filter(|place| place.contains(&node)).count();
            for node in 2..=30 {
                nodes.insert(node);
                assert_eq!(change(&mut layout, &nodes), held(&layout, node), "only the new node copies");
            }
            for node in (1..30).map(|turn| turn * 7 % 30 + 1) {
                nodes.remove(&node);
                let had = held(&layout, node);
                assert!(change(&mut layout, &nodes) <= had + had.div_ceil(2), "{partitions} partitions, {nodes:?}");
            }
        }
    }
}
