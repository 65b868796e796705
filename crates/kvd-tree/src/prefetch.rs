//! Loads the path to a key into the CPU cache, one node at a time.
//!
//! A lookup in a large tree waits for one cache miss after another. A caller with several keys can advance all their paths in
//! turn, so that the misses overlap.

use std::ptr;

use crate::Tree;
use crate::block::head_of;
use crate::leaf::Leaf;
use crate::node::{Branch, Children, Node};
use crate::separators::SEPARATORS_MAX;

const LINE_BYTES: usize = 64;

/// The size above which a tree is prefetched. A smaller tree fits in a core's cache, but a store can have many of them.
const PREFETCHED_BYTES_MIN: usize = 16 << 10;

/// Passes an address in every cache line's worth of the `len` bytes at `start` to `request`.
#[inline]
pub fn request_lines(start: *const u8, len: usize, request: impl Fn(*const u8)) {
    for offset in (0..len).step_by(LINE_BYTES) {
        request(start.wrapping_add(offset));
    }
}

/// The part of a path that has not been prefetched yet. It is only a hint, so it compares just the first 8 bytes of the key.
#[derive(Clone, Copy)]
pub struct Prefetch<'t> {
    head: u64,
    next: Next<'t>,
}

/// The memory that the previous step has requested, and that the next step reads.
#[derive(Clone, Copy)]
enum Next<'t> {
    Branch(&'t Branch),
    Separators(&'t Branch),
    Leaf(&'t Leaf),
    Nothing,
}

impl Tree {
    /// Returns whether the tree is so large that a lookup is likely to miss the CPU cache.
    #[inline]
    pub fn is_worth_prefetching(&self) -> bool {
        matches!(&self.root, Node::Branch(root) if root.totals().bytes > PREFETCHED_BYTES_MIN)
    }

    /// Starts to prefetch the path to `key`.
    #[inline]
    pub fn prefetch(&self, key: &[u8]) -> Prefetch<'_> {
        let next = if let Node::Branch(root) = &self.root { Next::Separators(root) } else { Next::Nothing };
        Prefetch { head: head_of(key), next }
    }
}

impl Prefetch<'_> {
    /// Passes the addresses of the next cache lines to `request`. Returns whether another step follows.
    #[inline]
    pub fn step(&mut self, request: impl Fn(*const u8)) -> bool {
        let request_all = |start: *const u8, len: usize| request_lines(start, len, &request);

        self.next = match self.next {
            Next::Branch(branch) => {
                request_all(branch.separators_address(), (SEPARATORS_MAX + 3) * size_of::<u64>());
                Next::Separators(branch)
            }
            Next::Separators(branch) => {
                let at = branch.child_near(self.head);
                match &branch.children {
                    Children::Branches(branches) => branches[at].as_deref().map_or(Next::Nothing, |child| {
                        request_all(ptr::from_ref(child).cast(), size_of::<Branch>());
                        Next::Branch(child)
                    }),
                    Children::Leaves(leaves) => leaves[at].as_ref().map_or(Next::Nothing, |leaf| {
                        request(leaf.address());
                        Next::Leaf(leaf)
                    }),
                }
            }
            Next::Leaf(leaf) => {
                // A leaf with one pair can be of any size.
                if leaf.len() > 1 {
                    request_all(leaf.address().wrapping_add(LINE_BYTES), leaf.block_bytes());
                }
                Next::Nothing
            }
            Next::Nothing => Next::Nothing,
        };
        !matches!(self.next, Next::Nothing)
    }
}
