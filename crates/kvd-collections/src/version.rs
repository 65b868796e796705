//! The allocation that holds one version of a collection, and how its memory is accounted for.
//!
//! A draft shares or borrows its base until its first edit, and then edits a private allocation. The account learns of all the
//! draft's allocations at once, when the draft is finished or dropped.

use std::cell::Cell;
use std::hash::{BuildHasher, RandomState};
use std::ops::{Deref, Range};
use std::{mem, ptr};

use kvd_tree::{Block, Buffer, Disposal, Pair, Relocation, allocated_bytes, measure};

use crate::account::{NODES_PER_DROP, Shard};
use crate::contents::{Head, PACKED_NAME_BYTES_MAX, needs_trees, write_address};
use crate::keys::{PackedScore, SCORE_BYTES, score_of};
use crate::trees::Trees;
use crate::{Contents, Kind, MemoryAccount};

/// The limits of the packed form: the number of members, and the total length of their names and values.
const PACKED_MEMBERS_MAX: usize = 128;
const PACKED_BYTES_MAX: usize = 4_000;

/// A header, and the bytes of [`Contents`]. They have the address of the header's trees, if there are any.
#[derive(Clone)]
pub(crate) struct Allocation(Buffer<Header>);

/// The version that a draft edits.
pub(crate) enum Version<'b> {
    /// Unchanged contents without trees, and the account for their successor.
    Borrowed(&'b Contents, &'b MemoryAccount),
    Allocated(Allocation),
}

/// The part of an allocation that owns other memory.
#[derive(Default)]
struct Header {
    /// `None` in a reader's copy of inline contents, and after a draft has moved the header to a new allocation.
    account: Option<Shard>,
    /// `None` if the members are packed and no field expires.
    trees: Option<Box<Trees>>,
    /// The part of [`Contents::unshared_bytes`] that the account has counted.
    counted_bytes: u16,
}

impl Header {
    /// Returns a header that shares the nodes of this one.
    #[inline]
    fn successor(&self) -> Header {
        let mut trees = self.trees.clone();
        if let Some(trees) = &mut trees {
            trees.added_bytes = 0;
        }
        Header { account: self.account.as_ref().map(Shard::of_this_thread), trees, counted_bytes: 0 }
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

impl Contents {
    /// Returns the size of this version in an allocation of its own, including the nodes that it shares with other versions.
    pub fn node_bytes(&self) -> usize {
        self.unshared_bytes() + self.trees().sum_node_bytes()
    }

    /// Returns whether this is a hash, set or sorted set that has left the packed form, but is small enough for it again. A copy
    /// that is built from its members can be packed, and then orders them differently.
    pub fn is_shrunken(&self) -> bool {
        matches!(self.kind(), Kind::Hash | Kind::Set | Kind::SortedSet)
            && !self.is_packed()
            && self.len() <= PACKED_MEMBERS_MAX
            && self.member_bytes() - self.trees().expiries.pair_bytes() <= PACKED_BYTES_MAX
    }

    /// Returns the size of the allocations that no other version shares.
    #[inline]
    pub(crate) fn unshared_bytes(&self) -> usize {
        let trees_bytes = if self.has_trees() { allocated_bytes(size_of::<Trees>()) } else { 0 };
        Buffer::<Header>::allocated_for(size_of_val(self)) + trees_bytes
    }
}

impl Deref for Allocation {
    type Target = Contents;

    #[inline]
    fn deref(&self) -> &Contents {
        // SAFETY: `new` or `successor` has written the address of the trees. They leave the header only when `next_header` moves
        // them to the allocation that replaces this one.
        unsafe { Contents::from_bytes(self.0.bytes(), self.0.header().trees.as_deref()) }
    }
}

impl Allocation {
    /// Completes a buffer whose bytes are those of [`Contents`].
    #[inline]
    fn new(mut buffer: Buffer<Header>, mut header: Header) -> Allocation {
        if needs_trees(buffer.bytes()) {
            let address = ptr::from_ref::<Trees>(header.trees.get_or_insert_default()).addr();
            buffer.change_bytes(|bytes| write_address(bytes, address));
        }
        buffer.change_header(|placeholder| *placeholder = header);
        Allocation(buffer)
    }

    /// Returns a copy of contents without trees, which joins `account`.
    #[inline]
    fn first(contents: &Contents, account: &MemoryAccount) -> Allocation {
        assert!(!contents.has_trees(), "expected contents without trees");
        Allocation(Buffer::new(first_header(account), contents.bytes()))
    }

    /// Returns a private copy that shares the nodes of this version.
    #[inline]
    fn successor(&self) -> Allocation {
        let mut buffer = Buffer::new(self.0.header().successor(), self.0.bytes());
        if let Some(trees) = buffer.header().trees.as_deref() {
            let address = ptr::from_ref(trees).addr();
            buffer.change_bytes(|bytes| write_address(bytes, address));
        }
        Allocation(buffer)
    }

    /// Returns a copy of contents without trees, which no account counts.
    pub(crate) fn copy_of(contents: &Contents) -> Allocation {
        assert!(!contents.has_trees(), "expected contents without trees");
        let header = Header { account: None, trees: None, counted_bytes: contents.unshared_bytes() as u16 };
        Allocation(Buffer::new(header, contents.bytes()))
    }

    /// Returns the result of [`Contents::node_bytes`] for a finished version, without reading the trees.
    #[inline]
    pub(crate) fn counted_node_bytes(&self) -> usize {
        let header = self.0.header();
        usize::from(header.counted_bytes) + header.trees.as_ref().map_or(0, |trees| trees.node_bytes)
    }

    /// Returns the address of the allocation, without reading it.
    #[inline]
    pub(crate) fn address(&self) -> *const u8 {
        self.0.address()
    }

    /// Reports a draft's allocations to the account.
    #[inline]
    fn count(&mut self) {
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

    /// Returns an equal version in which some allocations have moved, or `None` if none should move.
    pub(crate) fn relocated(&self, relocation: &mut Relocation<'_>) -> Option<Allocation> {
        let mut has_moved = relocation.should_move(self.0.header());
        let mut copy = Version::Allocated(self.clone());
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
        Some(copy.finish())
    }
}

/// Returns a buffer with a head and `size` further bytes, which `fill` writes. Its header is a placeholder.
#[inline]
fn buffer_with(head: Head, size: usize, fill: impl FnOnce(&mut [u8])) -> Buffer<Header> {
    Buffer::filled(Header::default(), head.len() + size, |to| fill(head.write(to)))
}

/// Returns a new value for [`Contents::entries_stamp`]. Each thread counts from a random start, so threads share no counter, and
/// two stamps are equal only with a probability of 2^-64.
fn next_stamp() -> [u8; size_of::<u64>()] {
    thread_local! {
        static STAMP: Cell<u64> = Cell::new(RandomState::new().hash_one(()));
    }

    let stamp = STAMP.get().wrapping_add(1);
    STAMP.set(stamp);
    stamp.to_ne_bytes()
}

fn first_header(account: &MemoryAccount) -> Header {
    Header { account: Some(account.shard().clone()), trees: None, counted_bytes: 0 }
}

impl Deref for Version<'_> {
    type Target = Contents;

    #[inline]
    fn deref(&self) -> &Contents {
        match self {
            Version::Borrowed(contents, _) => contents,
            Version::Allocated(allocation) => allocation,
        }
    }
}

impl Version<'static> {
    pub(crate) fn new(kind: Kind, account: &MemoryAccount) -> Version<'static> {
        let stamp: &[u8] = if kind == Kind::Stream { &next_stamp() } else { &[] };
        let buffer = buffer_with(Head::new(kind), stamp.len(), |to| to.copy_from_slice(stamp));
        Version::Allocated(Allocation::new(buffer, first_header(account)))
    }

    /// Continues a finished version. A reader's copy joins `account`.
    pub(crate) fn taking(base: Allocation, account: &MemoryAccount) -> Version<'static> {
        if base.0.header().account.is_some() {
            return Version::Allocated(base);
        }
        Version::Allocated(Allocation::first(&base, account))
    }
}

impl Version<'_> {
    /// Reports the draft's allocations to the account, and returns the finished version.
    #[inline]
    pub(crate) fn finish(self) -> Allocation {
        let mut allocation = match self {
            Version::Borrowed(contents, account) => Allocation::first(contents, account),
            Version::Allocated(allocation) => allocation,
        };
        allocation.count();
        allocation
    }

    /// Returns the header for an allocation that must then replace this one. It is a copy if other versions share this one.
    #[inline]
    fn next_header(&mut self) -> Header {
        match self {
            Version::Borrowed(_, account) => first_header(account),
            Version::Allocated(Allocation(buffer)) if buffer.is_shared() => buffer.header().successor(),
            Version::Allocated(Allocation(buffer)) => buffer.change_header(mem::take),
        }
    }

    /// Replaces the contents, and keeps the trees and the account.
    #[inline]
    fn move_to(&mut self, buffer: Buffer<Header>) {
        *self = Version::Allocated(Allocation::new(buffer, self.next_header()));
    }

    /// Returns the allocation, once no other version shares it.
    #[inline]
    fn make_private(&mut self) -> &mut Allocation {
        match self {
            Version::Borrowed(contents, account) => *self = Version::Allocated(Allocation::first(contents, account)),
            Version::Allocated(allocation) if allocation.0.is_shared() => *allocation = allocation.successor(),
            Version::Allocated(_) => {}
        }

        let Version::Allocated(allocation) = self else { unreachable!("the version has just been allocated") };
        allocation
    }

    /// Gives a stream a new [stamp](Contents::entries_stamp) if its entries have changed, and returns `has_changed`.
    #[inline]
    pub(crate) fn stamp_if(&mut self, has_changed: bool) -> bool {
        if has_changed {
            self.make_private()
                .0
                .change_bytes(|bytes| *bytes.last_chunk_mut().expect("a stream has a stamp") = next_stamp());
        }
        has_changed
    }

    /// Edits the trees.
    #[inline]
    pub(crate) fn change_trees<R>(&mut self, change: impl FnOnce(&mut Trees) -> R) -> R {
        if !self.has_trees() {
            self.add_trees();
        }

        let kind = self.kind();
        self.make_private().0.change_header(|header| {
            let trees = header.trees.as_deref_mut().expect("the version has trees");
            let (result, bytes) = measure(|| change(trees));
            trees.uncounted_bytes += bytes;
            trees.update_len(kind);
            result
        })
    }

    #[cold]
    fn add_trees(&mut self) {
        let block = self.block_bytes();
        self.move_to(buffer_with(self.head().with_trees(), block.len(), |to| to.copy_from_slice(block)));
    }

    /// Edits the trees, and queues the subtrees that are too large to free at once.
    #[inline]
    pub(crate) fn cut_trees(&mut self, cut: impl FnOnce(&mut Trees, &mut Disposal)) {
        let mut disposal = Disposal::new(NODES_PER_DROP);
        self.change_trees(|trees| cut(trees, &mut disposal));

        let remaining = disposal.into_remaining();
        if !remaining.is_empty() {
            let allocation = self.make_private();
            allocation.count();
            allocation.0.header().account.as_ref().expect("an edited version has an account").defer(remaining);
        }
    }

    /// Replaces the packed members in `range` with at most one member. Returns `false` and changes nothing if the result would
    /// exceed the limits of the packed form.
    pub(crate) fn splice_packed(&mut self, range: Range<usize>, member: Option<(&[u8], &[u8])>) -> bool {
        let contents: &Contents = self;
        let block = contents.packed();
        let Some(splice) = block.splice(range.clone(), member) else { return false };

        let count = splice.format.count();
        let member_bytes = if contents.kind() == Kind::SortedSet {
            let removed_bytes: usize = range.map(|index| block.pair(index).tail.len() + SCORE_BYTES).sum();
            contents.packed_bytes() - removed_bytes + member.map_or(0, |(name, _)| name.len() + SCORE_BYTES)
        } else {
            splice.format.pair_bytes(splice.size)
        };
        if count > PACKED_MEMBERS_MAX || member_bytes > PACKED_BYTES_MAX {
            return false;
        }

        let head = contents.head().with_members(count, member_bytes);
        let buffer = buffer_with(head, splice.size, |to| splice.write(to));
        self.move_to(buffer);
        true
    }

    /// Replaces the value of the packed member at `index`. Returns `false` and changes nothing if the lengths differ.
    #[inline]
    pub(crate) fn overwrite_packed(&mut self, index: usize, value: &[u8]) -> bool {
        let contents: &Contents = self;
        let range = contents.packed().value_range(index);
        if range.len() != value.len() {
            return false;
        }

        let head_len = contents.head().len();
        self.make_private().0.change_bytes(|bytes| bytes[head_len..][range].copy_from_slice(value));
        true
    }

    /// Gives members to an empty collection. Each name must be the `tail` of its pair, and a score must have 8 bytes. The members
    /// are packed in the given order if they fit, and otherwise `build` must put them into the trees.
    pub(crate) fn fill<'p>(
        &mut self,
        members: impl ExactSizeIterator<Item = Pair<'p>>,
        build: impl FnOnce(&mut Trees),
    ) {
        assert!(self.is_empty(), "expected an empty collection");
        if members.len() == 0 {
            return;
        }

        if self.is_packed() && members.len() <= PACKED_MEMBERS_MAX {
            let pairs: Vec<_> = members.collect();
            let member_bytes = pairs.iter().map(|pair| pair.tail.len() + pair.value.len()).sum();
            if member_bytes <= PACKED_BYTES_MAX && pairs.iter().all(|pair| pair.tail.len() <= PACKED_NAME_BYTES_MAX) {
                return self.fill_packed(pairs, member_bytes);
            }
        }

        self.drop_packed();
        self.change_trees(build);
    }

    fn fill_packed(&mut self, pairs: Vec<Pair<'_>>, member_bytes: usize) {
        let scored = if self.kind() == Kind::SortedSet { &pairs[..] } else { &[] };
        let scores: Vec<_> = scored.iter().map(|pair| PackedScore::new(score_of(pair.value))).collect();
        let mut pairs = pairs;
        for (pair, score) in pairs.iter_mut().zip(&scores) {
            pair.value = score.as_bytes();
        }

        let (format, size) = self.format().filled_with(&pairs);
        let head = self.head().with_members(pairs.len(), member_bytes);
        self.move_to(buffer_with(head, size, |to| format.encode(&pairs, to)));
    }

    pub(crate) fn drop_packed(&mut self) {
        self.move_to(buffer_with(self.head().unpacked().with_trees(), 0, |_| {}));
    }

    /// Leaves the packed form. `add` gets each member, and adds it to the trees.
    #[cold]
    pub(crate) fn unpack(&mut self, add: fn(&mut Trees, &[u8], &[u8])) {
        let bytes = self.block_bytes().to_vec();
        let block = Block::new(self.format(), &bytes);

        self.drop_packed();
        self.change_trees(|trees| {
            for index in 0..block.count() {
                let pair = block.pair(index);
                add(trees, pair.tail, pair.value);
            }
        });
    }
}
