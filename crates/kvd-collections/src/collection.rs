//! One version of a collection, and the ways to read it. This first implementation copies on every write.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Deref, Range};
use std::sync::Arc;

use crate::{Edit, Kind, Section};

/// Counts the memory of one store's collections, and holds the nodes that are waiting to be freed.
#[derive(Clone, Default)]
pub struct MemoryAccount(());

impl MemoryAccount {
    /// Returns the size of all allocated nodes, including those of old versions and those that are waiting to be freed.
    pub fn allocated_bytes(&self) -> u64 {
        0
    }

    /// Frees up to about a millisecond's worth of waiting nodes. Returns whether more are waiting.
    pub fn free_some(&self) -> bool {
        false
    }
}

/// An immutable version of a collection. Cloning it takes constant time, and so does dropping it.
#[derive(Clone)]
pub struct Collection(pub(crate) Arc<Contents>);

/// The members of a [`Collection`] or a [`Draft`](crate::Draft). A method panics if the kind has no such members.
#[derive(Clone)]
pub struct Contents {
    pub(crate) kind: Kind,
    pub(crate) members: Vec<(Vec<u8>, Vec<u8>)>,
    pub(crate) expiries: BTreeMap<Vec<u8>, u64>,
    pub(crate) entries: BTreeMap<Vec<u8>, Vec<u8>>,
    pub(crate) metadata: BTreeMap<Vec<u8>, Vec<u8>>,
    pub(crate) elements: Vec<Vec<u8>>,
    pub(crate) string: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    Forward,
    Backward,
}

/// A cursor over names and their values. It is not an [`Iterator`], because it may assemble each name in a buffer.
pub struct Pairs<'c, V>(std::vec::IntoIter<(&'c [u8], V)>);

impl<'c, V> Pairs<'c, V> {
    fn new(all: impl Iterator<Item = (&'c [u8], V)>, ranks: Range<usize>, direction: Direction) -> Self {
        let mut pairs: Vec<_> = all.skip(ranks.start).take(ranks.len()).collect();
        if direction == Direction::Backward {
            pairs.reverse();
        }
        Pairs(pairs.into_iter())
    }

    pub fn next_pair(&mut self) -> Option<(&[u8], V)> {
        self.0.next()
    }
}

impl Deref for Collection {
    type Target = Contents;

    fn deref(&self) -> &Contents {
        &self.0
    }
}

/// Two collections are equal if they have the same members. The comparison reads all of them.
impl PartialEq for Collection {
    fn eq(&self, other: &Collection) -> bool {
        self.kind == other.kind && self.checksum() == other.checksum()
    }
}

impl Eq for Collection {}

impl fmt::Debug for Collection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} of length {}", self.kind, self.len())
    }
}

impl Collection {
    /// Returns encoded edits that build the collection from nothing, in pieces of about `piece_bytes`. There is at least one
    /// piece, and the pieces must be replayed in order.
    pub fn pieces(&self, _piece_bytes: usize) -> impl Iterator<Item = Vec<u8>> + Send + use<> {
        let mut piece = Vec::new();
        self.each_edit(|edit| edit.encode(&mut piece));
        [piece].into_iter()
    }
}

/// All kinds.
impl Contents {
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// Returns the number of members, elements or entries, or the length of a paged string. Expired fields count.
    pub fn len(&self) -> usize {
        self.members.len() + self.elements.len() + self.entries.len() + self.string.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the total length of all names and values. It does not depend on how they are stored.
    pub fn member_bytes(&self) -> usize {
        let mut bytes = 0;
        self.each_edit(|edit| match edit {
            Edit::Put { name, value, .. } => bytes += name.len() + value.len(),
            Edit::Insert { value: string, .. } | Edit::Write { bytes: string, .. } => bytes += string.len(),
            _ => {}
        });
        bytes
    }

    /// Returns the size of this version's nodes, including those that it shares with other versions.
    pub fn node_bytes(&self) -> usize {
        self.member_bytes()
    }

    /// Returns whether the members are stored in one block, in insertion order.
    pub fn is_packed(&self) -> bool {
        self.len() <= 128
    }

    /// Returns a checksum of the members. It does not depend on how they are stored, and must never change.
    pub fn checksum(&self) -> u64 {
        use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
        let mut sum = 0_u64;
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        self.each_edit(|edit| sum = sum.wrapping_add(hasher.hash_one(format!("{edit:?}"))));
        sum
    }

    fn each_edit(&self, mut visit: impl FnMut(Edit<'_>)) {
        self.members.iter().for_each(|(name, value)| visit(Edit::Put { section: Section::Members, name, value }));
        for (name, at) in &self.expiries {
            visit(Edit::Put { section: Section::FieldExpiries, name, value: &at.to_le_bytes() });
        }
        self.entries.iter().for_each(|(name, value)| visit(Edit::Put { section: Section::Entries, name, value }));
        self.metadata.iter().for_each(|(name, value)| visit(Edit::Put { section: Section::Metadata, name, value }));
        self.elements.iter().enumerate().for_each(|(rank, value)| visit(Edit::Insert { rank, value }));
        if self.kind == Kind::PagedString {
            visit(Edit::Write { offset: 0, bytes: &self.string });
        }
    }
}

/// Hashes, sets and sorted sets. The value of a set's member is empty. These methods do not skip expired fields.
impl Contents {
    pub fn get(&self, name: &[u8]) -> Option<&[u8]> {
        self.members.iter().find(|(own, _)| own == name).map(|(_, value)| &value[..])
    }

    /// Returns the members with these ranks, in insertion order if they are packed and otherwise in hash order.
    pub fn members(&self, ranks: Range<usize>) -> Pairs<'_, &[u8]> {
        Pairs::new(self.members.iter().map(|(name, value)| (&name[..], &value[..])), ranks, Direction::Forward)
    }

    /// Returns the ranks of about `count` members from `cursor` on, for [`members`](Contents::members), and the next cursor. A
    /// scan starts and ends with cursor 0, and finds every member that exists throughout. Cursors are below 2^33.
    pub fn scan(&self, _cursor: u64, _count: usize) -> (Range<usize>, u64) {
        (0..self.len(), 0)
    }
}

/// The expiry times of a hash's fields, as Unix times in milliseconds. The methods accept other kinds, which have none.
impl Contents {
    pub fn field_expiry(&self, name: &[u8]) -> Option<u64> {
        self.expiries.get(name).copied()
    }

    /// Returns the number of fields whose expiry time is `time_ms` or earlier.
    pub fn fields_expired_by(&self, time_ms: u64) -> usize {
        self.expiries.values().filter(|at| **at <= time_ms).count()
    }

    /// Returns the fields that have these ranks in the order of expiry times.
    pub fn fields_by_expiry(&self, ranks: Range<usize>) -> Pairs<'_, u64> {
        let mut all: Vec<_> = self.expiries.iter().map(|(name, at)| (&name[..], *at)).collect();
        all.sort_by_key(|(name, at)| (*at, *name));
        Pairs::new(all.into_iter(), ranks, Direction::Forward)
    }
}

/// Sorted sets. Members are ordered by score, and then by name. A score is never NaN or negative zero.
impl Contents {
    pub fn score(&self, name: &[u8]) -> Option<f64> {
        self.get(name).map(score_of)
    }

    /// Returns the number of members that sort before this score and name.
    pub fn rank_by_score(&self, score: f64, name: &[u8]) -> usize {
        self.members.iter().filter(|(own, value)| (score_of(value), &own[..]) < (score, name)).count()
    }

    pub fn by_score(&self, ranks: Range<usize>, direction: Direction) -> Pairs<'_, f64> {
        let mut all: Vec<_> = self.members.iter().map(|(name, value)| (&name[..], score_of(value))).collect();
        all.sort_by(|one, other| one.1.total_cmp(&other.1).then(one.0.cmp(other.0)));
        Pairs::new(all.into_iter(), ranks, direction)
    }
}

fn score_of(value: &[u8]) -> f64 {
    f64::from_le_bytes(value.try_into().expect("a score has 8 bytes"))
}

/// Lists.
impl Contents {
    pub fn elements(&self, ranks: Range<usize>, direction: Direction) -> impl Iterator<Item = &[u8]> {
        Pairs::new(self.elements.iter().map(|value| (&[][..], &value[..])), ranks, direction).0.map(|(_, value)| value)
    }
}

/// Streams. `section` is [`Section::Entries`] or [`Section::Metadata`], each of which is a map in byte order.
impl Contents {
    fn sorted(&self, section: Section) -> &BTreeMap<Vec<u8>, Vec<u8>> {
        if section == Section::Entries { &self.entries } else { &self.metadata }
    }

    pub fn get_in(&self, section: Section, name: &[u8]) -> Option<&[u8]> {
        self.sorted(section).get(name).map(|value| &value[..])
    }

    pub fn len_of(&self, section: Section) -> usize {
        self.sorted(section).len()
    }

    /// Returns the number of names that are less than `name`.
    pub fn rank_in(&self, section: Section, name: &[u8]) -> usize {
        self.sorted(section).keys().take_while(|own| &own[..] < name).count()
    }

    pub fn range_in(&self, section: Section, ranks: Range<usize>, direction: Direction) -> Pairs<'_, &[u8]> {
        Pairs::new(self.sorted(section).iter().map(|(name, value)| (&name[..], &value[..])), ranks, direction)
    }
}

/// Paged strings.
impl Contents {
    /// Returns the bytes in `range`, as consecutive slices.
    pub fn slices(&self, range: Range<usize>) -> impl Iterator<Item = &[u8]> {
        [&self.string[range]].into_iter()
    }
}
