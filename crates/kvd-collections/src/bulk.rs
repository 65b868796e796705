//! Fills an empty collection with many members at once, so that each node is written once.

use kvd_tree::{Pair, Tree};

use crate::hashing::name_hash;
use crate::keys::{score_of, score_order};
use crate::version::Version;

impl Version<'_> {
    pub(crate) fn fill_list(&mut self, elements: &[&[u8]]) {
        let pairs: Vec<_> = elements.iter().map(|value| Pair { head: &[], tail: &[], value }).collect();
        self.fill(pairs.iter().copied(), |trees| trees.sequence = Tree::from_sorted(&pairs).into());
    }

    /// Adds distinct members.
    pub(crate) fn fill_set(&mut self, members: &[(&[u8], [u8; 0])]) {
        self.fill(packed_pairs(members), |trees| trees.members = tree_of_members(members));
    }

    /// Adds distinct members with their encoded scores, which must be in the order of a sorted set.
    pub(crate) fn fill_sorted_set(&mut self, members: &[(&[u8], [u8; 8])]) {
        self.fill(packed_pairs(members), |trees| {
            trees.members = tree_of_members(members);

            let orders: Vec<_> = members.iter().map(|(_, score)| score_order(score_of(score)).to_be_bytes()).collect();
            let pairs =
                orders.iter().zip(members).map(|(order, (name, _))| Pair { head: order, tail: name, value: &[] });
            trees.index = Tree::from_sorted(&pairs.collect::<Vec<_>>());
        });
    }
}

fn packed_pairs<'m, const N: usize>(members: &'m [(&[u8], [u8; N])]) -> impl ExactSizeIterator<Item = Pair<'m>> {
    members.iter().map(|(name, value)| Pair { head: &[], tail: name, value })
}

fn tree_of_members<const N: usize>(members: &[(&[u8], [u8; N])]) -> Tree {
    let mut hashed: Vec<_> = members.iter().map(|member| (name_hash(member.0).to_be_bytes(), member)).collect();
    hashed.sort_unstable_by_key(|(hash, _)| u32::from_be_bytes(*hash));
    for collisions in hashed.chunk_by_mut(|one, other| one.0 == other.0) {
        collisions.sort_unstable_by_key(|(_, member)| member.0);
    }

    let pairs: Vec<_> = hashed.iter().map(|(hash, (name, value))| Pair { head: hash, tail: name, value }).collect();
    Tree::from_sorted(&pairs)
}
