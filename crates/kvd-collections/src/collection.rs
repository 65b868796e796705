//! One version of a collection, and the ways to read it. Every method that takes a range ignores ranks past the end.

use std::borrow::Cow;
use std::ops::{Deref, Range};
use std::{fmt, iter};

use kvd_tree::{Cursor, Pair, Prefetch, Relocation};

use crate::keys::{self, HASH_BYTES, ORDER_BYTES, number_of, score_of, with_index_key, with_member_key};
use crate::version::Allocation;
use crate::{Contents, Direction, Kind, Section};

/// An immutable version of a collection. Cloning it takes constant time, and so does dropping it.
#[derive(Clone)]
pub struct Collection(pub(crate) Allocation);

/// A borrowed version of a collection.
#[derive(Clone, Copy)]
pub enum CollectionRef<'c> {
    Allocated(&'c Collection),
    /// A small collection in its key's record.
    Inline(Inline<'c>),
}

/// Contents without trees.
#[derive(Clone, Copy)]
pub struct Inline<'c>(&'c Contents);

/// A cursor over names and their values. It is not an [`Iterator`], because it may assemble each name in a buffer.
pub struct Pairs<'c, V> {
    cursor: Cursor<'c>,
    /// The number of bytes that precede the name in each key.
    skip: usize,
    decode: fn(&Pair<'c>) -> V,
}

impl<'c> Pairs<'c, &'c [u8]> {
    #[inline]
    pub(crate) fn plain(cursor: Cursor<'c>, skip: usize) -> Self {
        Pairs { cursor, skip, decode: |pair| pair.value }
    }
}

impl<'c, V> Pairs<'c, V> {
    /// Returns an iterator whose names outlive it. It copies the names that are stored in two parts, which is rare for
    /// [`members`](Contents::members).
    #[inline]
    pub fn detached(mut self) -> impl Iterator<Item = (Cow<'c, [u8]>, V)> {
        iter::from_fn(move || {
            let pair = self.cursor.next_parts()?;
            Some((pair.key_from(self.skip), (self.decode)(&pair)))
        })
    }

    #[inline(always)]
    pub fn next_pair(&mut self) -> Option<(&[u8], V)> {
        let pair = self.cursor.next_parts()?;
        Some((self.cursor.key_from(&pair, self.skip), (self.decode)(&pair)))
    }
}

impl Collection {
    /// Returns the same size as [`Contents::node_bytes`], in less time.
    #[inline]
    pub fn node_bytes(&self) -> usize {
        self.0.counted_node_bytes()
    }

    /// Returns the memory that this version takes in a store, apart from its key's record.
    pub fn stored_bytes(&self) -> usize {
        self.inline_bytes().map_or_else(|| self.node_bytes(), <[u8]>::len)
    }

    /// Estimates the part of [`node_bytes`](Collection::node_bytes) that this version shares with the version before it.
    #[inline]
    pub fn inherited_bytes(&self) -> usize {
        self.trees().inherited_bytes()
    }

    /// Returns an equal collection in which some allocations have moved, or `None` if none should move.
    ///
    /// Drop `relocation` before both collections. It shares their nodes, and the account would not learn that it freed them.
    pub fn relocated(&self, relocation: &mut Relocation<'_>) -> Option<Collection> {
        self.0.relocated(relocation).map(Collection)
    }
}

impl Deref for Collection {
    type Target = Contents;

    #[inline]
    fn deref(&self) -> &Contents {
        &self.0
    }
}

impl<'c> CollectionRef<'c> {
    /// Views a copy of [`Contents::inline_bytes`]. Other bytes may cause a panic.
    #[inline]
    pub fn inline(bytes: &'c [u8]) -> CollectionRef<'c> {
        CollectionRef::Inline(Inline(Contents::from_inline_bytes(bytes)))
    }

    #[inline]
    pub fn contents(self) -> &'c Contents {
        match self {
            CollectionRef::Allocated(collection) => collection,
            CollectionRef::Inline(Inline(contents)) => contents,
        }
    }

    /// Returns a version that outlives the borrow. An inline collection is copied.
    #[inline(never)]
    pub fn to_collection(self) -> Collection {
        match self {
            CollectionRef::Allocated(collection) => collection.clone(),
            CollectionRef::Inline(Inline(contents)) => Collection(Allocation::copy_of(contents)),
        }
    }

    /// Returns the same size as [`Contents::node_bytes`], in less time.
    #[inline]
    pub fn node_bytes(self) -> usize {
        match self {
            CollectionRef::Allocated(collection) => collection.node_bytes(),
            CollectionRef::Inline(Inline(contents)) => contents.unshared_bytes(),
        }
    }

    /// Prefetches the start of the version's own allocation, without reading it.
    #[inline]
    pub fn prefetch_header(self, request: impl Fn(*const u8)) {
        if let CollectionRef::Allocated(collection) = self {
            request(collection.0.address());
        }
    }
}

impl<'c> From<&'c Collection> for CollectionRef<'c> {
    #[inline]
    fn from(collection: &'c Collection) -> CollectionRef<'c> {
        CollectionRef::Allocated(collection)
    }
}

impl Deref for CollectionRef<'_> {
    type Target = Contents;

    #[inline]
    fn deref(&self) -> &Contents {
        self.contents()
    }
}

/// Two collections are equal if they have the same members. The comparison reads all of them.
impl PartialEq for Collection {
    fn eq(&self, other: &Collection) -> bool {
        self.kind() == other.kind() && self.checksum() == other.checksum()
    }
}

impl Eq for Collection {}

impl fmt::Debug for Collection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} of length {}", self.kind(), self.len())
    }
}

/// All kinds.
impl Contents {
    /// Returns the number of members, elements or entries, or the length of a paged string. Expired fields count.
    #[inline]
    pub fn len(&self) -> usize {
        if self.is_packed() { self.packed_len() } else { self.trees().len }
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the total length of all names and values. It does not depend on how they are stored. A score has 8 bytes, and an
    /// expiry time counts as another pair.
    pub fn member_bytes(&self) -> usize {
        let trees = self.trees();
        match self.kind() {
            _ if self.is_packed() => self.packed_bytes() + trees.expiries.pair_bytes(),
            Kind::Hash | Kind::Set | Kind::SortedSet => {
                trees.members.pair_bytes() - HASH_BYTES * trees.members.len() + trees.expiries.pair_bytes()
            }
            Kind::List | Kind::Stream => trees.sequence.pair_bytes() + trees.members.pair_bytes(),
            Kind::PagedString => trees.len,
        }
    }
}

/// Hashes, sets and sorted sets. The value of a set's member is empty, and [`Contents::decode_score`] reads that of a
/// sorted set's. These methods do not skip expired fields.
impl Contents {
    pub fn get(&self, name: &[u8]) -> Option<&[u8]> {
        if self.is_packed() {
            let block = self.packed();
            block.find(name).map(|index| block.pair(index).value)
        } else {
            with_member_key(name, |key| self.trees().members.get(key))
        }
    }

    /// Starts to load a member into the CPU cache. Returns `None` if the collection is so small that this would not help.
    #[inline]
    pub fn prefetch(&self, name: &[u8]) -> Option<Prefetch<'_>> {
        let members = Some(&self.trees().members).filter(|members| members.is_worth_prefetching())?;
        Some(with_member_key(name, |key| members.prefetch(key)))
    }

    /// Returns the members with these ranks. A packed hash or set is in insertion order, and a packed sorted set in the order of
    /// its scores. Other collections are in the order of their names' hashes.
    #[inline]
    pub fn members(&self, ranks: Range<usize>) -> Pairs<'_, &[u8]> {
        if self.is_packed() {
            Pairs::plain(Cursor::in_block(self.packed(), ranks, Direction::Forward), 0)
        } else {
            Pairs::plain(self.trees().members.range(ranks, Direction::Forward), HASH_BYTES)
        }
    }

    /// Returns the ranks of about `count` members from `cursor` on, for [`members`](Contents::members), and the next cursor. A
    /// scan starts and ends with cursor 0, and finds every member that exists throughout. Cursors are below 2^33.
    pub fn scan(&self, cursor: u64, count: usize) -> (Range<usize>, u64) {
        let len = self.len();
        let members = &self.trees().members;
        if self.is_packed() {
            return (0..len, 0);
        }

        // A cursor is the least hash that has not been returned, so a page ends after all members that share its last hash.
        let rank = |cursor: u64| u32::try_from(cursor).map_or(len, |hash| members.rank(&hash.to_be_bytes()));
        let start = rank(cursor);
        let last = members.range(start.saturating_add(count.max(1) - 1)..len, Direction::Forward).next_parts();
        let next = last.map_or(u64::MAX, |last| (last.key_start() >> 32) + 1);
        let end = rank(next);
        (start..end, if end == len { 0 } else { next })
    }
}

/// The expiry times of a hash's fields, as Unix times in milliseconds. The methods accept other kinds, which have none.
impl Contents {
    #[inline]
    pub fn field_expiry(&self, name: &[u8]) -> Option<u64> {
        if self.trees().expiries.is_empty() { None } else { self.trees().expiries.get(name).map(number_of) }
    }

    /// Returns whether a field has expired. It stays in the hash until the engine removes it.
    #[inline]
    pub fn field_has_expired(&self, name: &[u8], now_ms: u64) -> bool {
        self.field_expiry(name).is_some_and(|time_ms| time_ms <= now_ms)
    }

    /// Returns the number of fields whose expiry time is `time_ms` or earlier.
    #[inline]
    pub fn fields_expired_by(&self, time_ms: u64) -> usize {
        let trees = self.trees();
        if trees.expiries.is_empty() {
            return 0;
        }
        time_ms.checked_add(1).map_or(trees.index.len(), |end| trees.index.rank(&end.to_be_bytes()))
    }

    /// Returns the fields that have these ranks in the order of expiry times.
    pub fn fields_by_expiry(&self, ranks: Range<usize>) -> Pairs<'_, u64> {
        let trees = self.trees();
        let cursor = trees.index.range(ranks.start..ranks.end.min(trees.expiries.len()), Direction::Forward);
        Pairs { cursor, skip: ORDER_BYTES, decode: Pair::key_start }
    }
}

/// Sorted sets. Members are ordered by score, and then by name. A score is never NaN or negative zero.
impl Contents {
    /// Returns the score for the value of a member.
    #[inline]
    pub fn decode_score(value: &[u8]) -> f64 {
        score_of(value)
    }

    #[inline]
    pub fn score(&self, name: &[u8]) -> Option<f64> {
        self.get(name).map(score_of)
    }

    /// Returns the number of members that sort before this score and name.
    pub fn rank_by_score(&self, score: f64, name: &[u8]) -> usize {
        if !self.is_packed() {
            return with_index_key(keys::score_order(score + 0.0), name, |key| self.trees().index.rank(key));
        }

        let block = self.packed();
        let mut low = 0;
        let mut high = block.count();
        while low < high {
            let middle = low.midpoint(high);
            let pair = block.pair(middle);
            if (score_of(pair.value), pair.tail) < (score, name) { low = middle + 1 } else { high = middle }
        }
        low
    }

    #[inline]
    pub fn by_score(&self, ranks: Range<usize>, direction: Direction) -> Pairs<'_, f64> {
        if self.is_packed() {
            Pairs {
                cursor: Cursor::in_block(self.packed(), ranks, direction),
                skip: 0,
                decode: |pair| score_of(pair.value),
            }
        } else {
            let decode = |pair: &Pair<'_>| keys::score_from_order(pair.key_start());
            Pairs { cursor: self.trees().index.range(ranks, direction), skip: ORDER_BYTES, decode }
        }
    }
}

/// Lists.
impl Contents {
    #[inline]
    pub fn elements(&self, ranks: Range<usize>, direction: Direction) -> impl Iterator<Item = &[u8]> {
        let mut cursor = if self.is_packed() {
            Cursor::in_block(self.packed(), ranks, direction)
        } else {
            self.trees().sequence.range(ranks, direction)
        };
        iter::from_fn(move || cursor.next_parts().map(|pair| pair.value))
    }
}

/// Streams. `section` is [`Section::Entries`] or [`Section::Metadata`], each of which is a map in byte order.
impl Contents {
    #[inline]
    pub fn get_in(&self, section: Section, name: &[u8]) -> Option<&[u8]> {
        if section == Section::Entries { self.trees().sequence.get(name) } else { self.trees().members.get(name) }
    }

    #[inline]
    pub fn len_of(&self, section: Section) -> usize {
        if section == Section::Entries { self.trees().sequence.len() } else { self.trees().members.len() }
    }

    /// Returns the number of names that are less than `name`.
    #[inline]
    pub fn rank_in(&self, section: Section, name: &[u8]) -> usize {
        if section == Section::Entries { self.trees().sequence.rank(name) } else { self.trees().members.rank(name) }
    }

    #[inline]
    pub fn range_in(&self, section: Section, ranks: Range<usize>, direction: Direction) -> Pairs<'_, &[u8]> {
        let trees = self.trees();
        let cursor = match section {
            Section::Entries => trees.sequence.range(ranks, direction),
            _ => trees.members.range(ranks, direction),
        };
        Pairs::plain(cursor, 0)
    }
}
