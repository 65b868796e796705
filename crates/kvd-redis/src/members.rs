//! Reads and edits that the commands of several types have in common.

use std::borrow::Cow;
use std::time::Duration;

use kvd_types::collections::{Contents, Draft, Kind};
use kvd_types::{Answer, Error, Item, Operands, Wait, scratch};

use crate::arguments::integer;

/// Writes the value of a hash's field, or the encoded score of a sorted set's member, to an answer.
pub(crate) type WriteValue = fn(&mut Answer, &[u8]);

/// The number of bytes that count as one more member in [`Operands::charge`].
pub(crate) const BYTES_PER_MEMBER: usize = 256;

/// The size up to which Redis keeps a set of integers in ascending order, by default.
const ORDERED_INTEGERS_MAX: usize = 512;

/// The number of names that a result of unknown size makes space for in advance.
pub(crate) const RESERVED_NAMES_MAX: usize = 4_096;

/// Accounts for copying or comparing this many bytes.
#[inline]
pub(crate) fn charge_bytes(operands: &Operands, bytes: usize) -> Result<(), Error> {
    operands.charge(bytes / BYTES_PER_MEMBER)
}

/// Accounts for visiting one member of this size.
#[inline]
pub(crate) fn charge_member(operands: &Operands, bytes: usize) -> Result<(), Error> {
    operands.charge(1 + bytes / BYTES_PER_MEMBER)
}

/// Accounts for visiting every member of a collection.
pub(crate) fn charge_all(operands: &Operands, contents: &Contents) -> Result<(), Error> {
    operands.charge(contents.len() + contents.member_bytes() / BYTES_PER_MEMBER)
}

/// Accounts for visiting `count` members of a collection's average size.
pub(crate) fn charge_share(operands: &Operands, contents: Option<&Contents>, count: usize) -> Result<(), Error> {
    let average_bytes = contents.map_or(0, |contents| contents.member_bytes() / contents.len().max(1));
    operands.charge(count.saturating_mul(1 + average_bytes / BYTES_PER_MEMBER))
}

/// Reserves the memory for a list of `count` items.
#[inline]
pub(crate) fn reserve_items<T>(count: usize) -> Result<(), Error> {
    scratch::reserve(count.saturating_mul(size_of::<T>()))
}

/// Reserves the memory for storing `count` members with these names as a new collection: its nodes, its edits, and the list from
/// which they are built. A sorted set has each member in two trees.
pub(crate) fn reserve_collection(kind: Kind, count: usize, name_bytes: usize) -> Result<(), Error> {
    let (copies, overhead_bytes) = if kind == Kind::SortedSet { (4, 112) } else { (3, 40) };
    scratch::reserve(copies * name_bytes + count * overhead_bytes)
}

/// Writes the reply of a pop that finds nothing, and asks to run the command again when a key changes.
pub(crate) fn wait(answer: &mut Answer, timeout: Option<Duration>) {
    answer.push(Item::NullArray);
    answer.set_wait(Wait { timeout, ..Wait::default() });
}

/// Calls `edit`, and records a keyspace notification if it changes the collection. The draft may already have the edits of
/// earlier commands in a pipeline.
#[inline]
pub(crate) fn with_event<T>(draft: &mut Draft<'_>, event: &str, edit: impl FnOnce(&mut Draft<'_>) -> T) -> T {
    let recorded = draft.edits().len();
    let result = edit(draft);
    if draft.edits().len() > recorded {
        draft.notify(event);
    }
    result
}

/// Returns the members of a small set of integers in ascending order, or `None` for any other collection. Redis does not promise
/// this order, but programs depend on it.
pub(crate) fn ordered_integers(contents: &Contents) -> Option<Vec<i64>> {
    if contents.kind() != Kind::Set || contents.len() > ORDERED_INTEGERS_MAX {
        return None;
    }

    let mut members = contents.members(0..contents.len());
    let mut numbers = Vec::new();
    while let Some((name, _)) = members.next_pair() {
        let number = kvd_resp::number::integer(name)?;
        numbers.reserve(contents.len() - numbers.len());
        numbers.push(number);
    }
    numbers.sort_unstable();
    Some(numbers)
}

/// Puts the result of a set operation in the order of [`ordered_integers`], if it is a small set of integers.
pub(crate) fn order_integers(names: &mut [Cow<[u8]>]) {
    if names.len() <= ORDERED_INTEGERS_MAX && names.iter().all(|name| integer(name).is_ok()) {
        names.sort_by_cached_key(|name| integer(name).ok());
    }
}

/// Visits the members of a set in the order of SMEMBERS.
pub(crate) fn visit_set(set: &Contents, mut visit: impl FnMut(&[u8]) -> Result<(), Error>) -> Result<(), Error> {
    if let Some(numbers) = ordered_integers(set) {
        for number in numbers {
            visit(itoa::Buffer::new().format(number).as_bytes())?;
        }
        return Ok(());
    }

    let mut members = set.members(0..set.len());
    while let Some((name, _)) = members.next_pair() {
        visit(name)?;
    }
    Ok(())
}

/// Makes room for `more` items in a list that can grow as large as a collection.
#[inline]
pub(crate) fn make_room<T>(list: &mut Vec<T>, more: usize) -> Result<(), Error> {
    if list.capacity() - list.len() >= more { Ok(()) } else { grow(list, more) }
}

#[cold]
fn grow<T>(list: &mut Vec<T>, more: usize) -> Result<(), Error> {
    let more = more.max(list.len() / 2).max(16);
    reserve_items::<T>(list.len() + more)?;
    list.reserve_exact(more);
    Ok(())
}

/// Appends an item to a list that can grow as large as a collection.
#[inline]
pub(crate) fn push<T>(list: &mut Vec<T>, item: T) -> Result<(), Error> {
    make_room(list, 1)?;
    list.push(item);
    Ok(())
}

/// Byte strings in one buffer. They outlive the collection that they were copied from.
pub(crate) struct Strings {
    bytes: Vec<u8>,
    ends: Vec<usize>,
}

impl Strings {
    /// Reserves space for `count` short strings.
    pub(crate) fn with_capacity(count: usize) -> Strings {
        let count = count.min(RESERVED_NAMES_MAX);
        Strings { bytes: Vec::with_capacity(16 * count), ends: Vec::with_capacity(count) }
    }

    pub(crate) fn copy_of<'s>(strings: impl ExactSizeIterator<Item = &'s [u8]>) -> Result<Strings, Error> {
        let mut copy = Strings::with_capacity(strings.len());
        for string in strings {
            copy.push(string)?;
        }
        Ok(copy)
    }

    #[inline]
    pub(crate) fn push(&mut self, string: &[u8]) -> Result<(), Error> {
        make_room(&mut self.bytes, string.len())?;
        self.bytes.extend_from_slice(string);
        push(&mut self.ends, self.bytes.len())
    }

    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns the total length of the strings.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.len()
    }

    #[inline]
    pub(crate) fn get(&self, index: usize) -> &[u8] {
        let start = index.checked_sub(1).map_or(0, |previous| self.ends[previous]);
        &self.bytes[start..self.ends[index]]
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &[u8]> + Clone {
        (0..self.len()).map(|index| self.get(index))
    }
}
