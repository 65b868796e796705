//! Moves the records of a bucket to new allocations.
//!
//! A move is not a commit. Under the bucket lock, it replaces a slot's version chain with an equal one, and retires the parts
//! that it has copied. A reader finds the same versions in either chain.

use std::any::Any;

use kvd_tree::Relocation;
use kvd_types::{Kind, Revision};

use super::version::{self, Node};
use super::word::DecodedWord;
use super::{Index, Newest, OwnedRecord, Word};
use crate::memory::reclaim::{Guard, Trash};

/// A collection moves in parts of about this size, so that its bucket is locked only briefly.
const PART_BYTES: usize = 256 << 10;

/// The result of [`Index::relocate`].
pub(crate) struct Relocated {
    /// The number of parts of the bucket's largest collection, or 1.
    pub(crate) parts: usize,
    /// The first hash of the next bucket, or `None` at the end of the index.
    pub(crate) next_hash: Option<u64>,
}

impl Index {
    /// Moves the allocations that `should_move` selects in the bucket of `hash`. Of each collection, it visits only the part with
    /// the index `part`. A rehash ends the walk through the index early.
    pub(crate) fn relocate(
        &self,
        hash: u64,
        part: usize,
        should_move: &mut dyn FnMut(&dyn Any) -> bool,
        guard: &Guard<'_>,
        trash: &mut Trash,
    ) -> Relocated {
        let Some((segment, locked)) = self.root_to_scan(Newest, guard).table.lock(hash, guard) else {
            return Relocated { parts: 1, next_hash: None };
        };
        locked.for_each_slot(guard, |_, word| word.prefetch());

        let mut parts_max = 1;
        locked.for_each_slot(guard, |slot, word| {
            let collection = version::any_record(word, guard).and_then(|record| record.collection());
            let parts = collection.map_or(1, |collection| collection.node_bytes().div_ceil(PART_BYTES));
            // A snapshot compares the versions of a list by the addresses of their leaves. The parts of two versions differ, so a
            // leaf could move in only one of them.
            if parts > 1 && word.is_node() && collection.is_some_and(|collection| collection.kind() == Kind::List) {
                return;
            }

            parts_max = parts_max.max(parts);
            if part >= parts {
                return;
            }

            let moved = relocate_chain(word, &mut Relocation::new(part, parts, should_move), guard, trash);
            if moved != word {
                slot.store(moved);
            }
        });
        Relocated { parts: parts_max, next_hash: segment.next_hash(segment.index_of(hash), guard) }
    }
}

/// Returns the word that must replace `head`. The chain is rebuilt from its oldest version, because a node that moves needs a new
/// link from its successor.
fn relocate_chain(head: Word, relocation: &mut Relocation<'_>, guard: &Guard<'_>, trash: &mut Trash) -> Word {
    let mut nodes = Vec::new();
    let mut oldest = head;
    while let DecodedWord::Node(node) = oldest.view(guard) {
        nodes.push((oldest, node));
        oldest = node.old();
    }

    let mut chain = relocate_record(oldest, relocation, guard, trash);
    for (word, node) in nodes.into_iter().rev() {
        let content = relocate_record(node.new, relocation, guard, trash);
        if !relocation.should_move(node) && content == node.new && chain == node.old() {
            chain = word;
            continue;
        }
        chain = Word::node(Node::new(content, chain, None), word.tag());
        version::set_head_revision(chain, Revision(node.revision()), guard);
        trash.retire(node.into_garbage());
    }
    chain
}

/// Returns the word that must replace `word`, which is the same word unless it points to a record that has moved.
fn relocate_record(word: Word, relocation: &mut Relocation<'_>, guard: &Guard<'_>, trash: &mut Trash) -> Word {
    let DecodedWord::Record(record) = word.view(guard) else { return word };
    let Some(copy) = OwnedRecord::relocated(record, relocation) else { return word };
    record.retire(trash);
    Word::record(copy.publish(), word.tag())
}
