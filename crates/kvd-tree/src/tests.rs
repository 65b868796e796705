//! Compares the tree with `BTreeMap` under seeded random edits, and checks its structure.

use std::collections::BTreeMap;
use std::ops::Range;

use fastrand::Rng;

use crate::leaf::{BLOCK_BYTES_MAX, PAIRS_MAX};
use crate::node::{Branch, CHILDREN_MAX, Node};
use crate::{Cursor, Deque, Direction, Disposal, Edit, Pair, Relocation, Tree, measure, prefix_end};

type Model = BTreeMap<Vec<u8>, Vec<u8>>;
type Batch = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

fn apply(tree: &mut Tree, batch: &Batch) {
    tree.apply(&batch.iter().map(|(key, value)| (&key[..], value.as_deref())).collect::<Vec<Edit<'_>>>());
}

fn pairs_of(mut cursor: Cursor<'_>) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
    std::iter::from_fn(move || cursor.next_pair().map(|(key, value)| (key.to_vec(), value.to_vec())))
}

/// Checks the sizes and counts of all nodes, and returns the height.
fn checked_height(node: &Node) -> usize {
    match node {
        Node::Empty => 0,
        Node::Leaf(leaf) => {
            assert!((1..=PAIRS_MAX).contains(&leaf.len()));
            assert!(leaf.len() == 1 || leaf.block_bytes() <= BLOCK_BYTES_MAX);
            0
        }
        Node::Branch(branch) => {
            let mut copy = Branch::clone(branch);
            let children: Vec<Node> = (0..branch.count()).map(|at| copy.take(at)).collect();
            assert!((1..=CHILDREN_MAX).contains(&children.len()));
            for (at, child) in children.iter().enumerate() {
                assert!(child.totals().len > 0 && branch.start(at) + child.totals().len == branch.start(at + 1));
            }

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

fn random_ranks(rng: &mut Rng, len: usize) -> Range<usize> {
    let count = [1, rng.usize(..100), rng.usize(..=len)][rng.usize(..3)].min(len);
    let start = [0, len - count, rng.usize(..=len - count)][rng.usize(..3)];
    start..start + count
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
        let mut rng = Rng::with_seed(seed);
        let value_len_max = [0, 20, 600][seed as usize % 3];
        let mut tree = Tree::default();
        let mut model = Model::new();
        let mut clones = Vec::new();
        for round in 0..60 {
            let batch = random_batch(&mut rng, &model, value_len_max);
            let is_batch = rng.bool();
            if is_batch {
                apply(&mut tree, &batch);
            }

            for (key, value) in batch {
                let has_changed = !is_batch
                    && match &value {
                        Some(value) => tree.put(&key, value),
                        None => tree.remove(&key),
                    };
                let old = match value.clone() {
                    Some(value) => model.insert(key, value),
                    None => model.remove(&key),
                };
                assert_eq!(has_changed, !is_batch && old != value, "seed {seed}");
            }

            if rng.u8(..6) == 0 {
                let ranks = random_ranks(&mut rng, model.len());
                tree.cut(ranks.clone(), &mut Disposal::new(0));
                let mut rank = 0..;
                model.retain(|_, _| rank.next().is_some_and(|rank| !ranks.contains(&rank)));
            }

            if round % 20 == 10 {
                let pairs: Vec<_> = model.iter().map(|(key, value)| Pair { head: &[], tail: key, value }).collect();
                tree = Tree::from_sorted(&pairs);
            }

            checked_height(&tree.root);
            assert_eq!(tree.pair_bytes(), model.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>());
            assert_eq!((tree.len(), tree.is_empty()), (model.len(), model.is_empty()), "seed {seed}");
            for key in std::iter::repeat_with(|| random_key(&mut rng)).take(5) {
                let expected = model.range(key.clone()..).take(70).map(|(key, value)| (key.clone(), value.clone()));
                assert!(pairs_of(tree.seek(&key)).take(70).eq(expected), "seed {seed}");
                assert_eq!(tree.get(&key), model.get(&key).map(|value| &value[..]), "seed {seed}");
                assert_eq!(tree.rank(&key), model.range(..key.clone()).count(), "seed {seed}");
                assert_eq!(tree.count_prefix(&key), model.keys().filter(|other| other.starts_with(&key)).count());
            }

            if round % 15 == 14 {
                clones.push((tree.clone(), model.clone()));
            }
        }

        for (tree, model) in clones {
            assert!(
                pairs_of(tree.range(0..usize::MAX, Direction::Backward)).eq(model.into_iter().rev()),
                "seed {seed}"
            );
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
    assert!(checked_height(&tree.root) <= 2);

    apply(&mut tree, &(0..50_000).map(|n| (key(n), None)).collect());
    assert_eq!((tree.len(), tree.bytes(), tree.seek(b"").next_pair()), (0, 0, None));
}

#[test]
fn an_edit_next_to_a_large_value_does_not_copy_it() {
    let mut tree = Tree::default();
    tree.apply(&[(b"b", Some(&[7; 100_000]))]);
    let before = tree.clone();

    tree.apply(&[(b"a", Some(b"1")), (b"c", Some(b"3"))]);
    assert!(tree.put(b"ab", b"2") && tree.put(b"ba", b"2") && tree.remove(b"ab") && tree.remove(b"ba"));

    let address = |tree: &Tree| tree.seek(b"b").next_pair().map(|(_, value)| value.as_ptr());
    assert_eq!((tree.len(), address(&tree)), (3, address(&before)));
}

#[test]
fn a_prefix_ends_at_its_successor() {
    assert_eq!(prefix_end(b"a/"), Some(b"a0".to_vec()));
    assert_eq!(prefix_end(b"a\xff\xff"), Some(b"b".to_vec()));
    assert_eq!((prefix_end(b""), prefix_end(b"\xff")), (None, None));
}

#[test]
fn a_deque_matches_a_vector_and_its_memory_is_measured_exactly() {
    for seed in 0..6 {
        let mut rng = Rng::with_seed(seed);
        let value_len_max = [2, 40, 1_500][seed as usize % 3];
        let mut deque = Deque::default();
        let mut model = Vec::new();
        let mut allocated = 0;
        for _ in 0..40 {
            let old = deque.clone();
            let old_model = model.clone();
            let side = rng.usize(..3);
            let count = rng.usize(..600);
            let edit = || {
                for _ in 0..count {
                    let rank = [0, model.len(), rng.usize(..=model.len())][side];
                    model.insert(rank, vec![rng.u8(..); rng.usize(..=value_len_max)]);
                    deque.insert(rank, &model[rank]);

                    if rng.u8(..8) == 0 {
                        let rank = rng.usize(..model.len());
                        model[rank] = vec![rng.u8(..); rng.usize(..=value_len_max)];
                        deque.replace(rank, &model[rank]);
                    }
                }

                let ranks = random_ranks(&mut rng, model.len());
                deque.cut(ranks.clone(), &mut Disposal::new(8));
                model.drain(ranks);

                assert!(pairs_of(old.range(0..usize::MAX, Direction::Forward)).map(|pair| pair.1).eq(old_model));
                drop(old);
            };
            allocated += measure(edit).1;
            assert_eq!((deque.len(), deque.bytes()), (model.len(), allocated as usize), "seed {seed}");
        }
    }
}

#[test]
fn a_queue_of_large_values_stays_in_order_and_does_not_grow() {
    for has_keys in [true, false] {
        let mut queue = Deque::default();
        let value = |number: usize| number.to_be_bytes().repeat(100);
        let fill_and_drain = || {
            for number in 0..10_000_usize {
                if has_keys {
                    _ = queue.put(&number.to_be_bytes(), &value(number))
                } else {
                    queue.insert(0, &value(number))
                }
                let Some(oldest) = number.checked_sub(600) else { continue };
                let ranks = if has_keys { 0..1 } else { 600..601 };
                assert!(
                    pairs_of(queue.range(ranks.clone(), Direction::Forward)).map(|pair| pair.1).eq([value(oldest)])
                );
                assert!(!has_keys || queue.rank(&(number - number % 600).to_be_bytes()) == 600 - number % 600);
                queue.cut(ranks, &mut Disposal::new(0));
            }
        };

        assert_eq!(measure(fill_and_drain).1 as usize, queue.bytes());
        assert!(queue.bytes() < 600 * 1_000, "{} bytes", queue.bytes());
    }
}

#[test]
fn insertion_at_an_end_fills_leaves_and_branches() {
    for is_ascending in [true, false] {
        let mut tree = Tree::default();
        for number in 0..15_000_u32 {
            tree.put(&(if is_ascending { number } else { !number }).to_be_bytes(), &[0; 10]);
        }

        assert_eq!(checked_height(&tree.root), 2);
        assert!(tree.bytes() < 16 * tree.len(), "{} bytes", tree.bytes());
    }
}

#[test]
fn a_disposal_frees_a_limited_number_of_nodes() {
    let mut tree = Tree::default();
    let ((), allocated) = measure(|| {
        for key in 0..2_000_u16 {
            tree.put(&key.to_be_bytes(), &[0; 900]);
        }
    });

    let mut disposal = Disposal::new(64);
    let ((), freed) = measure(|| disposal.release(&mut tree));
    assert!((50_000..80_000).contains(&-freed), "{freed} bytes");

    let remaining = disposal.into_remaining();
    assert_eq!(remaining.iter().map(Tree::unshared_bytes_estimate).sum::<usize>() as isize, allocated + freed);
    assert_eq!(measure(|| drop(remaining)).1, -(allocated + freed));
}

/// Returns the size of the nodes that any of the trees uses.
fn reachable_bytes<'t>(trees: impl Iterator<Item = &'t Tree>) -> usize {
    let mut sizes = BTreeMap::new();
    let mut nodes: Vec<Node> = trees.map(|tree| tree.root.clone()).collect();
    while let Some(node) = nodes.pop() {
        match node {
            Node::Empty => {}
            Node::Leaf(leaf) => _ = sizes.insert(leaf.address(), leaf.bytes()),
            Node::Branch(branch) if sizes.contains_key(&branch.heap_ptr().cast()) => {}
            Node::Branch(branch) => {
                sizes.insert(branch.heap_ptr().cast(), Branch::BYTES);
                sizes.extend(branch.separators().map(|separators| (separators.address(), separators.bytes())));
                let mut copy = Branch::clone(&branch);
                nodes.extend((0..branch.count()).map(|at| copy.take(at)));
            }
        }
    }
    sizes.values().sum()
}

/// A tree, and the pairs that it should have. Each value is 300 copies of one byte, so that a few pairs make a high tree.
#[derive(Clone, Default)]
struct Version {
    tree: Tree,
    pairs: BTreeMap<u16, u8>,
}

impl Version {
    const KEYS: u16 = 1_500;

    fn put(&mut self, key: u16, byte: u8) {
        self.tree.put(&key.to_be_bytes(), &[byte; 300]);
        self.pairs.insert(key, byte);
    }

    fn edit(&mut self, rng: &mut Rng, disposal: &mut Disposal) {
        let key = rng.u16(..Version::KEYS);
        match rng.u8(..40) {
            0 => {
                let start = rng.usize(..=self.pairs.len());
                let ranks = start..start + rng.usize(..60);
                self.tree.cut(ranks.clone(), disposal);
                let mut rank = 0..;
                self.pairs.retain(|_, _| rank.next().is_some_and(|rank| !ranks.contains(&rank)));
            }
            1 => {
                let keys = key..key + 50;
                apply(
                    &mut self.tree,
                    &keys.clone().map(|key| (key.to_be_bytes().into(), Some(vec![0; 300]))).collect(),
                );
                self.pairs.extend(keys.map(|key| (key, 0)));
            }
            2 => _ = Relocation::new(rng.usize(..4), 4, &mut |_| rng.u8(..4) == 0).relocate(&mut self.tree),
            3..15 => assert_eq!(self.tree.remove(&key.to_be_bytes()), self.pairs.remove(&key).is_some()),
            _ => self.put(key, rng.u8(..)),
        }
    }

    fn check(&self) {
        checked_height(&self.tree.root);
        let mut cursor = self.tree.seek(b"");
        for (key, byte) in &self.pairs {
            assert_eq!(cursor.next_pair(), Some((&key.to_be_bytes()[..], &[*byte; 300][..])));
        }
        assert_eq!(cursor.next_pair(), None);
    }
}

/// Makes a successor of a version, edits one in place, or drops one.
fn change_versions(versions: &mut Vec<Version>, rng: &mut Rng, disposal: &mut Disposal) {
    let newest = versions.len() - 1;
    let at = [0, newest, rng.usize(..=newest)][rng.usize(..3)];
    match rng.u8(..10) {
        0..4 if newest > 0 => {
            let mut version = versions.remove(at);
            version.check();
            if rng.bool() {
                disposal.release(&mut version.tree);
            }
        }
        4 => versions[at].edit(rng, disposal),
        choice => {
            let mut successor = versions[if choice == 5 { at } else { newest }].clone();
            for _ in 0..[1, 1, 2, 10][rng.usize(..4)] {
                successor.edit(rng, disposal);
            }
            versions.push(successor);
        }
    }
}

#[test]
fn versions_that_fork_and_are_dropped_in_any_order_keep_exactly_their_own_nodes() {
    let seeds = if std::env::var_os("KVD_TEST_FULL").is_some() { 100 } else { 5 };
    for seed in 0..seeds {
        let mut rng = Rng::with_seed(seed);
        let mut first = Version::default();
        let ((), mut allocated) = measure(|| {
            for _ in 0..Version::KEYS {
                first.put(rng.u16(..Version::KEYS), 0);
            }
        });
        assert_eq!(checked_height(&first.tree.root), 3);

        let mut versions = vec![first];
        let mut waiting: Vec<Tree> = Vec::new();
        for _ in 0..400 {
            let mut disposal = Disposal::new(rng.usize(..8));
            let step = || {
                change_versions(&mut versions, &mut rng, &mut disposal);
                if !waiting.is_empty() {
                    disposal.release(&mut waiting.swap_remove(rng.usize(..waiting.len())));
                }
            };
            allocated += measure(step).1;
            waiting.extend(disposal.into_remaining());

            let trees = versions.iter().map(|version| &version.tree).chain(&waiting);
            assert_eq!(allocated as usize, reachable_bytes(trees), "seed {seed}");
        }

        for version in &versions {
            version.check();
        }
        assert_eq!(measure(|| drop((versions, waiting))).1, -allocated, "seed {seed}");
    }
}
