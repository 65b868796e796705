//! Builds the next version of a collection, and records the edits that lead to it.

use std::ops::{Deref, Range};
use std::sync::Arc;

use crate::{Collection, Contents, Damaged, Direction, Edit, Kind, MemoryAccount, Section, decode};

/// A collection that is being changed. Its read methods show the changes so far. A method that changes nothing records no edit.
pub struct Draft {
    contents: Contents,
    edits: Vec<u8>,
}

impl Deref for Draft {
    type Target = Contents;

    fn deref(&self) -> &Contents {
        &self.contents
    }
}

impl Draft {
    /// Starts an empty collection.
    pub fn new(kind: Kind, _account: &MemoryAccount) -> Draft {
        let (members, expiries, entries, metadata, elements, string) = Default::default();
        Draft { contents: Contents { kind, members, expiries, entries, metadata, elements, string }, edits: Vec::new() }
    }

    /// Starts the version that follows `base`.
    pub fn after(base: &Collection) -> Draft {
        Draft { contents: Contents::clone(base), edits: Vec::new() }
    }

    /// Returns the encoded edits so far.
    pub fn edits(&self) -> &[u8] {
        &self.edits
    }

    /// Returns the new version and its encoded edits.
    pub fn finish(self) -> (Collection, Vec<u8>) {
        (Collection(Arc::new(self.contents)), self.edits)
    }

    /// Applies encoded edits without recording them. After an error, the draft must be dropped.
    pub fn replay(&mut self, edits: &[u8]) -> Result<(), Damaged> {
        decode(edits).try_for_each(|edit| edit.map(|edit| _ = self.apply(edit)))
    }

    /// Sets a hash's field and keeps its expiry time, or adds a set's member with an empty value. Returns whether it is new.
    pub fn put(&mut self, name: &[u8], value: &[u8]) -> bool {
        let is_new = self.get(name).is_none();
        self.record(Edit::Put { section: Section::Members, name, value });
        is_new
    }

    /// Removes a member of a hash, set or sorted set. Returns whether it existed.
    pub fn remove(&mut self, name: &[u8]) -> bool {
        self.record(Edit::Remove { section: Section::Members, name })
    }

    /// Sets or removes the expiry time of an existing field.
    pub fn set_field_expiry(&mut self, name: &[u8], time_ms: Option<u64>) {
        let section = Section::FieldExpiries;
        match time_ms {
            Some(time_ms) => self.record(Edit::Put { section, name, value: &time_ms.to_le_bytes() }),
            None => self.record(Edit::Remove { section, name }),
        };
    }

    /// Sets the score of a sorted set's member, and returns its previous score.
    pub fn set_score(&mut self, name: &[u8], score: f64) -> Option<f64> {
        let before = self.score(name);
        self.record(Edit::Put { section: Section::Members, name, value: &(score + 0.0).to_le_bytes() });
        before
    }

    /// Inserts an element into a list.
    pub fn insert(&mut self, rank: usize, value: &[u8]) {
        self.record(Edit::Insert { rank, value });
    }

    /// Removes elements of a list, members of a sorted set or entries of a stream. It takes logarithmic time, except in a sorted
    /// set.
    pub fn cut(&mut self, ranks: Range<usize>) {
        self.record(Edit::Cut { rank: ranks.start, count: ranks.len() });
    }

    /// Adds or replaces a pair of a stream.
    pub fn put_in(&mut self, section: Section, name: &[u8], value: &[u8]) {
        self.record(Edit::Put { section, name, value });
    }

    /// Removes a pair of a stream. Returns whether it existed.
    pub fn remove_in(&mut self, section: Section, name: &[u8]) -> bool {
        self.record(Edit::Remove { section, name })
    }

    /// Writes to a paged string, which is first padded with zeros up to `offset`.
    pub fn write(&mut self, offset: usize, bytes: &[u8]) {
        self.record(Edit::Write { offset, bytes });
    }

    /// Records a keyspace notification. This makes the draft count as changed, even without other edits.
    pub fn notify(&mut self, event: &str) {
        self.record(Edit::Event(event));
    }

    fn record(&mut self, edit: Edit<'_>) -> bool {
        let has_changed = self.apply(edit);
        if has_changed {
            edit.encode(&mut self.edits);
        }
        has_changed
    }

    fn apply(&mut self, edit: Edit<'_>) -> bool {
        let own = &mut self.contents;
        match edit {
            Edit::Put { section: Section::Members, name, value } => {
                match own.members.iter_mut().find(|(own, _)| own == name) {
                    Some((_, old)) => return std::mem::replace(old, value.to_vec()) != value,
                    None => own.members.push((name.to_vec(), value.to_vec())),
                }
            }
            Edit::Put { section: Section::FieldExpiries, name, value } => {
                own.expiries.insert(name.to_vec(), u64::from_le_bytes(value.try_into().expect("a time has 8 bytes")));
            }
            Edit::Put { section: Section::Entries, name, value } => {
                _ = own.entries.insert(name.to_vec(), value.to_vec())
            }
            Edit::Put { section: Section::Metadata, name, value } => {
                _ = own.metadata.insert(name.to_vec(), value.to_vec())
            }
            Edit::Remove { section: Section::Members, name } => {
                own.expiries.remove(name);
                return own.members.extract_if(.., |(own, _)| own == name).count() > 0;
            }
            Edit::Remove { section: Section::FieldExpiries, name } => return own.expiries.remove(name).is_some(),
            Edit::Remove { section: Section::Entries, name } => return own.entries.remove(name).is_some(),
            Edit::Remove { section: Section::Metadata, name } => return own.metadata.remove(name).is_some(),
            Edit::Insert { rank, value } => own.elements.insert(rank, value.to_vec()),
            Edit::Cut { count: 0, .. } => return false,
            Edit::Cut { rank, count } if own.kind == Kind::List => drop(own.elements.drain(rank..rank + count)),
            Edit::Cut { rank, count } if own.kind == Kind::Stream => {
                let names: Vec<_> = own.entries.keys().skip(rank).take(count).cloned().collect();
                names.iter().for_each(|name| _ = own.entries.remove(name));
            }
            Edit::Cut { rank, count } => {
                let (mut pairs, mut names) = (own.by_score(rank..rank + count, Direction::Forward), Vec::new());
                while let Some((name, _)) = pairs.next_pair() {
                    names.push(name.to_vec());
                }
                own.members.retain(|(name, _)| !names.contains(name));
            }
            Edit::Write { offset, bytes } => {
                own.string.resize(own.string.len().max(offset + bytes.len()), 0);
                own.string[offset..offset + bytes.len()].copy_from_slice(bytes);
            }
            Edit::Event(_) => {}
        }
        true
    }
}
