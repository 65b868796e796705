//! Compares the tree with `BTreeMap` under seeded random edits, and checks its structure.

use std::collections::BTreeMap;

use fastrand::Rng;

use crate::leaf::{BODY_BYTES_MAX, PAIRS_MAX};
use crate::node::{CHILDREN_MAX, Node, Subtree};
use crate::{Edit, Tree, prefix_end};

type Model = BTreeMap<Vec<u8>, Vec<u8>>;
type Batch = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

fn apply(tree: &mut Tree, batch: &Batch) {
    tree.apply(&batch.iter().map(|(key, value)| (&key[..], value.as_deref())).collect::<Vec<Edit<'_>>>());
}

fn pairs_from(tree: &Tree, key: &[u8], count: usize) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut cursor = tree.seek(key);
    std::iter::from_fn(|| cursor.next_pair().map(|(key, value)| (key.to_vec(), value.to_vec()))).take(count).collect()
}

/// Checks the sizes and counts of all nodes, and returns the height.
fn checked_height(subtree: &Subtree) -> usize {
    match &subtree.node {
        Node::Leaf(leaf) => {
            assert!((1..=PAIRS_MAX).contains(&leaf.len()) && subtree.len == leaf.len());
            assert!(leaf.len() == 1 || leaf.parts().1.len() <= BODY_BYTES_MAX);
            0
        }
        Node::Branch(children) => {
            assert!((1..=CHILDREN_MAX).contains(&children.len()));
            assert_eq!(subtree.len, children.iter().map(|child| child.len).sum::<usize>());
            let heights: Vec<usize> = children.iter().map(checked_height).collect();
            assert!(heights.iter().all(|height| *height == heights[0]), "leaves at different depths");
            heights[0] + 1
        }
    }
}

/// Returns a key from a small alphabet, so that keys collide and share prefixes. A few keys are very long.
fn random_key(rng: &mut Rng) -> Vec<u8> {
    let mut key = vec![b'a'; if rng.u16(..200) == 0 { 70_000 } else { 0 }];
    key.extend((0..rng.usize(..9)).map(|_| [0, b'a', b'b', 255][rng.usize(..4)]));
    key
}

fn random_batch(rng: &mut Rng, model: &Model, value_len_max: usize) -> Batch {
    let size = [1, 5, 100, 1_500][rng.usize(..4)];
    if rng.u8(..4) == 0 {
        let range = model.range(random_key(rng)..).take(size);
        return range.filter(|_| rng.u8(..20) != 0).map(|(key, _)| (key.clone(), None)).collect();
    }
    let edit = |_| {
        let value_len = if rng.u16(..300) == 0 { 70_000 } else { rng.usize(..=value_len_max) };
        (random_key(rng), (rng.u8(..4) != 0).then(|| vec![rng.u8(..); value_len]))
    };
    (0..size).map(edit).collect()
}

#[test]
fn random_edits_match_a_btree_map_and_leave_clones_unchanged() {
    for seed in 0..9 {
        let (mut rng, value_len_max) = (Rng::with_seed(seed), [0, 20, 600][seed as usize % 3]);
        let (mut tree, mut model, mut clones) = (Tree::default(), Model::new(), Vec::new());
        for round in 0..60 {
            let batch = random_batch(&mut rng, &model, value_len_max);
            apply(&mut tree, &batch);
            for (key, value) in batch {
                match value {
                    Some(value) => model.insert(key, value),
                    None => model.remove(&key),
                };
            }
            tree.root.iter().for_each(|root| _ = checked_height(root));
            assert_eq!((tree.len(), tree.is_empty()), (model.len(), model.is_empty()), "seed {seed}");
            for key in std::iter::repeat_with(|| random_key(&mut rng)).take(5) {
                let expected = model.range(key.clone()..).take(70).map(|(key, value)| (key.clone(), value.clone()));
                assert!(pairs_from(&tree, &key, 70).into_iter().eq(expected), "seed {seed}");
                assert_eq!(tree.rank(&key), model.range(..key.clone()).count(), "seed {seed}");
                assert_eq!(tree.count_prefix(&key), model.keys().filter(|all| all.starts_with(&key)).count());
            }
            if round % 15 == 14 {
                clones.push((tree.clone(), model.clone()));
            }
        }
        for (tree, model) in clones {
            assert!(pairs_from(&tree, b"", usize::MAX).into_iter().eq(model), "seed {seed}");
        }
    }
}

#[test]
fn the_tree_is_compact_and_shrinks_with_its_contents() {
    let key = |n: usize| format!("user:{n:011}").into_bytes();
    let mut tree = Tree::default();
    apply(&mut tree, &(0..50_000).map(|n| (key(n), Some(Vec::new()))).collect());
    assert!(tree.bytes() < 10 * tree.len(), "{} bytes", tree.bytes());
    for remainder in 1..100 {
        apply(&mut tree, &(remainder..50_000).step_by(100).map(|n| (key(n), None)).collect());
    }
    assert_eq!(tree.len(), 500);
    assert!(tree.bytes() < 20 * tree.len(), "{} bytes", tree.bytes());
    assert!(tree.root.as_ref().map(checked_height) <= Some(2));
    apply(&mut tree, &(0..50_000).map(|n| (key(n), None)).collect());
    assert_eq!((tree.len(), tree.bytes(), tree.seek(b"").next_pair()), (0, 0, None));
}

#[test]
fn an_edit_next_to_a_large_value_does_not_copy_it() {
    let mut tree = Tree::default();
    tree.apply(&[(b"b", Some(&[7; 100_000]))]);
    let before = tree.clone();
    tree.apply(&[(b"a", Some(b"1")), (b"c", Some(b"3"))]);
    let address = |tree: &Tree| tree.seek(b"b").next_pair().map(|(_, value)| value.as_ptr());
    assert_eq!((tree.len(), address(&tree)), (3, address(&before)));
}

#[test]
fn a_prefix_ends_at_its_successor() {
    assert_eq!(prefix_end(b"a/"), Some(b"a0".to_vec()));
    assert_eq!(prefix_end(b"a\xff\xff"), Some(b"b".to_vec()));
    assert_eq!((prefix_end(b""), prefix_end(b"\xff")), (None, None));
}
