//! The allocation that holds one version of a collection, and how its memory is accounted for.
//!
//! A draft shares its base's allocation until its first edit, and then edits a private one. The account learns of all the
//! draft's allocations at once, when the draft is finished or dropped.

use std::ops::Range;
use std::{mem, ptr};

use kvd_tree::{
    Block, Buffer, Deque, Disposal, Format, Pair, Relocation, Tree, allocated_bytes, measure, request_lines,
};

use crate::account::{NODES_PER_DROP, Shard};
use crate::{Kind, MemoryAccount};

/// The limits of the packed form: the number of members, the total length of their names and values, and the length of a name.
const PACKED_MEMBERS_MAX: usize = 128;
const PACKED_BYTES_MAX: usize = 4_000;
const PACKED_NAME_BYTES_MAX: usize = 255;

/// The most packed bytes that are prefetched. The CPU continues by itself when a command reads further.
const PREFETCHED_BYTES_MAX: usize = 768;

/// The members of a [`Collection`](crate::Collection) or a [`Draft`](crate::Draft). A method for another kind of collection may
/// panic.
pub struct Contents(Buffer<Header>);

/// The fixed part of a version. The packed members follow it in the same allocation.
struct Header {
    /// `None` only after a draft has moved the header's contents to a new allocation.
    account: Option<Shard>,
    /// `None` if the members are packed and no field expires.
    trees: Option<Box<Trees>>,
    format: Format,
    /// The part of [`Contents::unshared_bytes`] that the account has counted.
    counted_bytes: u16,
    kind: Kind,
    is_packed: bool,
}

/// The trees of all kinds. Those that a kind does not use are empty. Numbers in keys are big-endian.
#[derive(Clone, Default)]
pub(crate) struct Trees {
    /// A list's elements, a stream's entries, or a string's pages by number.
    pub(crate) sequence: Deque,
    /// The members of a hash, set or sorted set by the hash of their name and then the name, or a stream's metadata.
    pub(crate) members: Tree,
    /// Keys without values: a sorted set's scores and names, or a hash's expiry times and names.
    pub(crate) index: Tree,
    /// A hash's expiry times by name.
    pub(crate) expiries: Tree,
    /// The result of [`Contents::len`] unless the members are packed. Storing it here saves reading the roots.
    pub(crate) len: usize,
    /// The change in the size of the nodes that a draft has not reported to the account yet.
    uncounted_bytes: isize,
    /// The size of the nodes that drafts have allocated since the trees were last shared with another version.
    added_bytes: usize,
    /// The size of all nodes when the latest draft was finished. A commit needs it several times.
    node_bytes: usize,
}

pub(crate) static NO_TREES: Trees = Trees {
    sequence: Deque::new(),
    members: Tree::new(),
    index: Tree::new(),
    expiries: Tree::new(),
    len: 0,
    uncounted_bytes: 0,
    added_bytes: 0,
    node_bytes: 0,
};

impl Trees {
    /// Estimates the size of the nodes that a finished version shares with the version before it.
    #[inline]
    pub(crate) fn inherited_bytes(&self) -> usize {
        self.node_bytes.saturating_sub(self.added_bytes)
    }

    fn sum_node_bytes(&self) -> usize {
        self.sequence.bytes() + self.members.bytes() + self.index.bytes() + self.expiries.bytes()
    }

    fn update_len(&mut self, kind: Kind) {
        match kind {
            Kind::Hash | Kind::Set | Kind::SortedSet => self.len = self.members.len(),
            Kind::List | Kind::Stream => self.len = self.sequence.len(),
            Kind::PagedString => {}
        }
    }
}

impl Drop for Header {
    fn drop(&mut self) {
        let Some(account) = &self.account else { return };
        let unshared_bytes = self.counted_bytes as isize;
        let Some(trees) = &mut self.trees else { return account.add(-unshared_bytes) };

        let mut disposal = Disposal::new(NODES_PER_DROP);
        let ((), change) = measure(|| {
            trees.sequence.release(&mut disposal);
            disposal.release(&mut trees.members);
            disposal.release(&mut trees.index);
            disposal.release(&mut trees.expiries);
        });

        account.add(trees.uncounted_bytes + change - unshared_bytes);
        account.defer(disposal.into_remaining());
    }
}

/// Reading.
impl Contents {
    #[inline]
    pub fn kind(&self) -> Kind {
        self.0.header().kind
    }

    /// Returns whether the members are stored in one block. A collection that has outgrown this form does not return to it.
    #[inline]
    pub fn is_packed(&self) -> bool {
        self.0.header().is_packed
    }

    /// Returns the size of this version's nodes, including those that it shares with other versions.
    pub fn node_bytes(&self) -> usize {
        self.unshared_bytes() + self.trees().sum_node_bytes()
    }

    /// Returns the result of [`node_bytes`](Contents::node_bytes) for a finished version, without reading the trees.
    #[inline]
    pub(crate) fn counted_node_bytes(&self) -> usize {
        usize::from(self.0.header().counted_bytes) + self.trees().node_bytes
    }

    /// Prefetches the version's header, without reading it.
    #[inline]
    pub fn prefetch_header(&self, request: impl Fn(*const u8)) {
        request(self.0.address());
    }

    /// Prefetches the packed members, or the place of the trees' roots. This reads the header.
    #[inline]
    pub fn prefetch_top(&self, request: impl Fn(*const u8)) {
        let packed = self.0.bytes();
        request_lines(packed.as_ptr(), packed.len().min(PREFETCHED_BYTES_MAX), &request);
        if let Some(trees) = self.0.header().trees.as_deref() {
            request_lines(ptr::from_ref(trees).cast(), size_of::<Trees>(), &request);
        }
    }

    /// Returns the size of the allocations that no other version shares.
    #[inline]
    fn unshared_bytes(&self) -> usize {
        Buffer::<Header>::allocated_for(self.0.bytes().len())
            + self.0.header().trees.as_ref().map_or(0, |_| allocated_bytes(size_of::<Trees>()))
    }

    #[inline]
    pub(crate) fn trees(&self) -> &Trees {
        self.0.header().trees.as_deref().unwrap_or(&NO_TREES)
    }

    /// Returns the packed members. A list's elements are values with empty names.
    #[inline]
    pub(crate) fn packed(&self) -> Block<'_> {
        Block::new(self.0.header().format, self.0.bytes())
    }

    #[inline]
    pub(crate) fn packed_len(&self) -> usize {
        self.0.header().format.count()
    }

    #[inline]
    pub(crate) fn packed_bytes(&self) -> usize {
        self.0.header().format.pair_bytes(self.0.bytes().len())
    }

    /// Returns another reference to a finished version.
    #[inline]
    pub(crate) fn share(&self) -> Contents {
        Contents(self.0.clone())
    }
}

/// Editing.
impl Contents {
    pub(crate) fn new(kind: Kind, account: &MemoryAccount) -> Contents {
        let format = Format::empty(if kind == Kind::List { 0 } else { PACKED_NAME_BYTES_MAX });
        let is_packed = !matches!(kind, Kind::Stream | Kind::PagedString);
        let header =
            Header { account: Some(account.shard().clone()), trees: None, format, counted_bytes: 0, kind, is_packed };
        Contents(Buffer::new(header, &[]))
    }

    /// Reports a draft's allocations to the account.
    #[inline]
    pub(crate) fn count(&mut self) {
        // Only a draft that has changed nothing shares its allocation, which has then been counted.
        if self.0.is_shared() {
            return;
        }

        let unshared_bytes = self.unshared_bytes();
        self.0.change_header(|header| {
            let nodes = header.trees.as_mut().map_or(0, |trees| mem::take(&mut trees.uncounted_bytes));
            if let Some(trees) = &mut header.trees {
                trees.added_bytes = trees.added_bytes.saturating_add_signed(nodes);
                trees.node_bytes = trees.sum_node_bytes();
            }
            let counted = mem::replace(&mut header.counted_bytes, unshared_bytes as u16);
            if let Some(account) = &header.account {
                account.add(nodes + unshared_bytes as isize - counted as isize);
            }
        });
    }

    /// Returns the header for an allocation that will replace this one. It is a copy if other versions share this allocation.
    #[inline]
    fn next_header(&mut self) -> Header {
        if self.0.is_shared() {
            let old = self.0.header();
            let mut trees = old.trees.clone();
            if let Some(trees) = &mut trees {
                trees.added_bytes = 0;
            }
            Header { account: old.account.as_ref().map(Shard::of_this_thread), trees, counted_bytes: 0, ..*old }
        } else {
            self.0.change_header(|old| Header { account: old.account.take(), trees: old.trees.take(), ..*old })
        }
    }

    /// Edits the trees.
    #[inline]
    pub(crate) fn change_trees<R>(&mut self, change: impl FnOnce(&mut Trees) -> R) -> R {
        self.make_private();
        self.0.change_header(|header| {
            let trees = header.trees.get_or_insert_default();
            let (result, bytes) = measure(|| change(trees));
            trees.uncounted_bytes += bytes;
            trees.update_len(header.kind);
            result
        })
    }

    fn make_private(&mut self) {
        if self.0.is_shared() {
            self.0 = Buffer::new(self.next_header(), self.0.bytes());
        }
    }

    /// Returns an equal version in which some allocations have moved, or `None` if none should move.
    pub(crate) fn relocated(&self, relocation: &mut Relocation<'_>) -> Option<Contents> {
        let mut has_moved = relocation.should_move(self.0.header());
        let mut copy = self.share();
        if let Some(trees) = self.0.header().trees.as_deref() {
            has_moved |= relocation.should_move(trees);
            copy.change_trees(|trees| {
                has_moved |= trees.sequence.relocate(relocation);
                for tree in [&mut trees.members, &mut trees.index, &mut trees.expiries] {
                    has_moved |= relocation.relocate(tree);
                }
            });
        }
        if !has_moved {
            return None;
        }

        copy.make_private();
        copy.count();
        Some(copy)
    }

    /// Edits the trees, and queues the subtrees that are too large to free at once.
    #[inline]
    pub(crate) fn cut_trees(&mut self, cut: impl FnOnce(&mut Trees, &mut Disposal)) {
        let mut disposal = Disposal::new(NODES_PER_DROP);
        self.change_trees(|trees| cut(trees, &mut disposal));
        let remaining = disposal.into_remaining();
        if !remaining.is_empty() {
            self.count();
            self.0.header().account.as_ref().expect("a version has an account").defer(remaining);
        }
    }

    /// Replaces the packed members in `range` with at most one member. Returns `false` and changes nothing if the result would
    /// exceed the limits of the packed form.
    pub(crate) fn splice_packed(&mut self, range: Range<usize>, member: Option<(&[u8], &[u8])>) -> bool {
        let block = self.packed();
        let Some(splice) = block.splice(range, member) else { return false };
        let format = splice.format;
        let size = splice.size;
        if format.count() > PACKED_MEMBERS_MAX || format.pair_bytes(size) > PACKED_BYTES_MAX {
            return false;
        }

        let header = Header { account: None, trees: None, ..*self.0.header() };
        let mut next = Buffer::filled(header, size, |to| splice.write(to));
        next.change_header(|header| {
            *header = self.next_header();
            header.format = format;
        });
        self.0 = next;
        true
    }

    /// Replaces the value of the packed member at `index`. Returns `false` and changes nothing if the lengths differ.
    #[inline]
    pub(crate) fn overwrite_packed(&mut self, index: usize, value: &[u8]) -> bool {
        let range = self.packed().value_range(index);
        if range.len() != value.len() {
            return false;
        }

        self.make_private();
        self.0.change_bytes(|bytes| bytes[range].copy_from_slice(value));
        true
    }

    /// Gives members to an empty collection. Each name must be the `tail` of its pair. The members are packed in the given order
    /// if they fit, and otherwise `build` must put them into the trees.
    pub(crate) fn fill<'p>(
        &mut self,
        members: impl ExactSizeIterator<Item = Pair<'p>>,
        build: impl FnOnce(&mut Trees),
    ) {
        assert!(self.is_empty(), "expected an empty collection");
        if members.len() == 0 {
            return;
        }

        let mut header = self.next_header();
        if header.is_packed && members.len() <= PACKED_MEMBERS_MAX {
            let pairs: Vec<_> = members.collect();
            let (format, size) = header.format.filled_with(&pairs);
            let has_short_names = pairs.iter().all(|pair| pair.tail.len() <= PACKED_NAME_BYTES_MAX);
            if has_short_names && format.pair_bytes(size) <= PACKED_BYTES_MAX {
                header.format = format;
                self.0 = Buffer::filled(header, size, |to| format.encode(&pairs, to));
                return;
            }
        }

        header.is_packed = false;
        header.format = Format::default();
        self.0 = Buffer::new(header, &[]);
        self.change_trees(build);
    }

    /// Leaves the packed form. `add` gets each member, and adds it to the trees.
    #[cold]
    pub(crate) fn unpack(&mut self, add: fn(&mut Trees, &[u8], &[u8])) {
        let mut header = self.next_header();
        header.is_packed = false;
        header.format = Format::default();
        let old = mem::replace(self, Contents(Buffer::new(header, &[])));

        let block = old.packed();
        self.change_trees(|trees| {
            for index in 0..block.count() {
                let pair = block.pair(index);
                add(trees, pair.tail, pair.value);
            }
        });
    }
}
