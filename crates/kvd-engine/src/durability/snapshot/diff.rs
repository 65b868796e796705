//! Computes the edits that turn one version of a large collection into the next. A snapshot with history stores these edits
//! instead of every version, and loading it restores the nodes that the versions share.

use std::ops::Range;

use kvd_types::collections::{Contents, Direction, Edit, Kind, Pairs, Section};

/// The size limit of the edits between two versions. A version that differs by more is stored whole.
const EDITS_BYTES_MAX: usize = 64 << 20;

/// The number of bytes of a paged string that are compared at once.
const BLOCK_BYTES: usize = 4 << 10;

/// Returns the encoded edits that turn `old` into `new`, or `None` if `new` is better stored whole. Reads both versions.
pub(super) fn between(old: &Contents, new: &Contents) -> Option<Vec<u8>> {
    // Edits could not restore the insertion order of a packed collection.
    if old.kind() != new.kind() || old.is_packed() || new.is_packed() {
        return None;
    }

    let mut edits = Edits(Vec::new());
    match new.kind() {
        Kind::Hash | Kind::Set | Kind::SortedSet => {
            edits.pairs(Section::Members, old, new)?;
            edits.field_expiries(old, new)?;
        }
        Kind::Stream => {
            edits.pairs(Section::Entries, old, new)?;
            edits.pairs(Section::Metadata, old, new)?;
        }
        Kind::List => edits.elements(old, new)?,
        Kind::PagedString => edits.blocks(old, new)?,
    }
    Some(edits.0)
}

/// Encoded edits. Each method returns `None` if it gives up.
struct Edits(Vec<u8>);

impl Edits {
    fn add(&mut self, edit: Edit<'_>) -> Option<()> {
        edit.encode(&mut self.0);
        (self.0.len() <= EDITS_BYTES_MAX).then_some(())
    }

    /// Adds a stored pair. A score has 8 bytes in an edit, however it is stored.
    fn put(&mut self, kind: Kind, section: Section, name: &[u8], value: &[u8]) -> Option<()> {
        let score = (kind == Kind::SortedSet).then(|| Contents::decode_score(value).to_le_bytes());
        self.add(Edit::Put { section, name, value: score.as_ref().map_or(value, |score| score) })
    }

    /// Merges the pairs of a section, which both versions list in the same order.
    fn pairs(&mut self, section: Section, old: &Contents, new: &Contents) -> Option<()> {
        let has = |contents: &Contents, name: &[u8]| match section {
            Section::Members => contents.get(name).is_some(),
            _ => contents.get_in(section, name).is_some(),
        };

        let mut old_pairs = all_pairs(old, section);
        let mut new_pairs = all_pairs(new, section);
        let mut before = old_pairs.next_pair();
        let mut after = new_pairs.next_pair();
        loop {
            match (before, after) {
                (None, None) => return Some(()),
                (Some((old_name, old_value)), Some((name, value))) if old_name == name => {
                    if old_value != value {
                        self.put(new.kind(), section, name, value)?;
                    }
                    before = old_pairs.next_pair();
                    after = new_pairs.next_pair();
                }
                (Some((name, _)), _) if !has(new, name) => {
                    self.add(Edit::Remove { section, name })?;
                    before = old_pairs.next_pair();
                }
                (_, Some((name, value))) if !has(old, name) => {
                    self.put(new.kind(), section, name, value)?;
                    after = new_pairs.next_pair();
                }
                _ => return None,
            }
        }
    }

    fn field_expiries(&mut self, old: &Contents, new: &Contents) -> Option<()> {
        let section = Section::FieldExpiries;
        let mut fields = old.fields_by_expiry(0..old.fields_expired_by(u64::MAX));
        while let Some((name, _)) = fields.next_pair() {
            if new.get(name).is_some() && new.field_expiry(name).is_none() {
                self.add(Edit::Remove { section, name })?;
            }
        }

        let mut fields = new.fields_by_expiry(0..new.fields_expired_by(u64::MAX));
        while let Some((name, time_ms)) = fields.next_pair() {
            if old.field_expiry(name) != Some(time_ms) {
                self.add(Edit::Put { section, name, value: &time_ms.to_le_bytes() })?;
            }
        }
        Some(())
    }

    /// Keeps the common start and end of two lists, and one common run between them. This covers a list that is pushed at one
    /// end and trimmed at the other.
    fn elements(&mut self, old: &Contents, new: &Contents) -> Option<()> {
        let common = |old_range: Range<usize>, new_range: Range<usize>, direction| {
            let pairs = old.elements(old_range, direction).zip(new.elements(new_range, direction));
            pairs.take_while(|(before, after)| before == after).count()
        };

        let start = common(0..old.len(), 0..new.len(), Direction::Forward);
        let end = common(start..old.len(), start..new.len(), Direction::Backward);
        let old_range = start..old.len() - end;
        let new_range = start..new.len() - end;

        let middle = new_range.start + new_range.len() / 2;
        // The versions share the leaves that did not change, so an element's address finds it even among equal elements.
        let found = new.elements(middle..new_range.end, Direction::Forward).next().and_then(|element| {
            old.elements(old_range.clone(), Direction::Forward).position(|other| std::ptr::eq(other, element))
        });
        let Some(anchor) = found.map(|at| old_range.start + at) else { return self.splice(old_range, new, new_range) };
        let before = common(old_range.start..anchor, new_range.start..middle, Direction::Backward);
        let after = common(anchor..old_range.end, middle..new_range.end, Direction::Forward);

        // Edit the later range first, so that the ranks of the earlier range stay valid.
        self.splice(anchor + after..old_range.end, new, middle + after..new_range.end)?;
        self.splice(old_range.start..anchor - before, new, new_range.start..middle - before)
    }

    /// Replaces the elements at `old_range` with the elements that `new` has at `new_range`.
    fn splice(&mut self, old_range: Range<usize>, new: &Contents, new_range: Range<usize>) -> Option<()> {
        if !old_range.is_empty() {
            self.add(Edit::Cut { rank: old_range.start, count: old_range.len() })?;
        }
        let mut inserted = (old_range.start..).zip(new.elements(new_range, Direction::Forward));
        inserted.try_for_each(|(rank, value)| self.add(Edit::Insert { rank, value }))
    }

    fn blocks(&mut self, old: &Contents, new: &Contents) -> Option<()> {
        // No edit shortens a string.
        if new.len() < old.len() {
            return None;
        }

        for offset in (0..new.len()).step_by(BLOCK_BYTES) {
            let block = |string: &Contents| {
                let range = offset.min(string.len())..(offset + BLOCK_BYTES).min(string.len());
                string.slices(range).collect::<Vec<_>>().concat()
            };
            let bytes = block(new);
            if bytes != block(old) {
                self.add(Edit::Write { offset, bytes: &bytes })?;
            }
        }
        Some(())
    }
}

fn all_pairs(contents: &Contents, section: Section) -> Pairs<'_, &[u8]> {
    match section {
        Section::Members => contents.members(0..contents.len()),
        _ => contents.range_in(section, 0..contents.len_of(section), Direction::Forward),
    }
}
