//! Reads and changes the entries and the header of a stream.

use std::ops::Range;

use super::encoding::{Numbers, Reader, put_string};
use super::{HEADER, Id, decoded};
use crate::{Contents, Damaged, Direction, Draft, Section};

/// The facts about a stream that outlive its entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// The ID that every new entry must exceed.
    pub last_id: Id,
    /// The number of entries that were ever added.
    pub entries_added: u64,
    /// The greatest ID that XDEL has removed. Trimming does not change it.
    pub max_deleted_id: Id,
}

/// The fields and values of an entry. The iterator returns each field and then its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fields<'c> {
    reader: Reader<'c>,
    len: usize,
}

impl<'c> Fields<'c> {
    fn decode(value: &'c [u8]) -> Result<Fields<'c>, Damaged> {
        let mut reader = Reader(value);
        let mut len = 0;
        while !reader.0.is_empty() {
            reader.string()?;
            reader.string()?;
            len += 2;
        }
        Ok(Fields { reader: Reader(value), len })
    }
}

impl<'c> Iterator for Fields<'c> {
    type Item = &'c [u8];

    fn next(&mut self) -> Option<&'c [u8]> {
        self.len = self.len.checked_sub(1)?;
        Some(self.reader.string().expect("`decode` has checked every string"))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.len, Some(self.len))
    }
}

impl ExactSizeIterator for Fields<'_> {}

/// Returns the header, which takes the current entries into account.
pub fn header(stream: &Contents) -> Result<Header, Damaged> {
    let len = stream.len();
    let mut reader = Reader(stream.get_in(Section::Metadata, &[HEADER]).unwrap_or(&[0; 5]));
    let stored_last_id = reader.id()?;
    let entries_removed = reader.number()?;
    let max_deleted_id = reader.id()?;
    let last_id = id_at(stream, len.saturating_sub(1))?.map_or(stored_last_id, |id| id.max(stored_last_id));
    Ok(Header { last_id, entries_added: entries_removed.saturating_add(len as u64), max_deleted_id })
}

/// Sets the header. Call it after adding or removing entries, because entries that are added later increase `entries_added`.
/// Read the header before removing entries, and set it afterwards.
pub fn set_header(draft: &mut Draft<'_>, Header { last_id, entries_added, max_deleted_id: deleted }: Header) {
    let entries_removed = entries_added.saturating_sub(draft.len() as u64);
    let value = Numbers::new(&[last_id.ms, last_id.sequence, entries_removed, deleted.ms, deleted.sequence]);
    draft.put_in(Section::Metadata, &[HEADER], value.bytes());
}

/// Returns the ID of the entry with this rank, or `None` if the stream is too short.
pub fn id_at(stream: &Contents, rank: usize) -> Result<Option<Id>, Damaged> {
    if rank >= stream.len() {
        return Ok(None);
    }
    let mut pairs = stream.range_in(Section::Entries, rank..rank + 1, Direction::Forward);
    pairs.next_pair().map(|(name, _)| Reader(name).id()).transpose()
}

/// Returns the ranks of the entries whose IDs are between `first` and `last`, inclusive.
pub fn entry_ranks(stream: &Contents, first: Id, last: Id) -> Range<usize> {
    let rank = |id| stream.rank_in(Section::Entries, Numbers::of_id(id).bytes());
    let start = if first == Id::MIN { 0 } else { rank(first) };
    start..last.next().map_or(stream.len(), rank).max(start)
}

pub fn entries(
    stream: &Contents,
    ranks: Range<usize>,
    direction: Direction,
) -> impl ExactSizeIterator<Item = Result<(Id, Fields<'_>), Damaged>> {
    decoded(stream, Section::Entries, ranks, direction, |mut name, value| Ok((name.id()?, Fields::decode(value.0)?)))
}

/// Decodes a pair of [`Section::Entries`], such as that of an edit.
pub fn decode_entry<'v>(name: &[u8], value: &'v [u8]) -> Result<(Id, Fields<'v>), Damaged> {
    Ok((Reader(name).id()?, Fields::decode(value)?))
}

pub fn entry(stream: &Contents, id: Id) -> Result<Option<Fields<'_>>, Damaged> {
    stream.get_in(Section::Entries, Numbers::of_id(id).bytes()).map(Fields::decode).transpose()
}

/// Adds or replaces an entry. `strings` has each field and then its value.
///
/// # Panics
/// If a field has no value.
pub fn put_entry(draft: &mut Draft<'_>, id: Id, strings: &[impl AsRef<[u8]>]) {
    assert!(strings.len().is_multiple_of(2), "every field of an entry has a value");
    let mut value = Vec::with_capacity(strings.iter().map(|string| string.as_ref().len() + 5).sum());
    for string in strings {
        put_string(&mut value, string.as_ref());
    }
    draft.put_in(Section::Entries, Numbers::of_id(id).bytes(), &value);
}

/// Removes the entries with these IDs, and returns how many of them existed.
pub fn remove_entries(draft: &mut Draft<'_>, ids: impl IntoIterator<Item = Id>) -> Result<usize, Damaged> {
    let mut header = header(draft)?;
    let mut removed = 0;
    for id in ids {
        if draft.remove_in(Section::Entries, Numbers::of_id(id).bytes()) {
            header.max_deleted_id = header.max_deleted_id.max(id);
            removed += 1;
        }
    }

    if removed > 0 {
        set_header(draft, header);
    }
    Ok(removed)
}
