//! Looks up the members of one collection in another, for intersections and differences.

use kvd_tree::{Block, Cursor, Pair};

use crate::hashing::name_hash;
use crate::keys::HASH_BYTES;
use crate::{Contents, Direction};

/// The number of members that both collections need for a join to be cheaper than single lookups.
const JOINED_MEMBERS_MIN: usize = 16;

/// The factor by which the searched collection may be larger than the other one in a merge join.
const SIZE_RATIO_MAX: usize = 4;

/// The number of members that a merge join passes in one lookup, before it searches the tree instead.
const STEPS_MAX: usize = 24;

/// Looks up names in a hash, set or sorted set. See [`Contents::finder`].
pub struct Finder<'c> {
    contents: &'c Contents,
    method: Method<'c>,
}

enum Method<'c> {
    Lookup,
    /// A hash join with a packed collection. The table is built by the first lookup.
    Hash(Option<Box<Table>>),
    /// A merge join of two trees, which have the same order. `next` is the first member that has not been passed, with its hash.
    Merge {
        cursor: Cursor<'c>,
        next: Option<(u32, Pair<'c>)>,
    },
}

/// A hash table with linear probing that has the indexes of the packed members. They fill at most half of it.
struct Table([u8; 256]);

impl Table {
    const VACANT: u8 = u8::MAX;

    fn new(block: &Block<'_>) -> Table {
        let mut slots = [Table::VACANT; _];
        for index in 0..block.count() {
            let mut slot = name_hash(block.pair(index).tail) as u8;
            while slots[usize::from(slot)] != Table::VACANT {
                slot = slot.wrapping_add(1);
            }
            slots[usize::from(slot)] = index as u8;
        }
        Table(slots)
    }

    fn get<'c>(&self, block: &Block<'c>, name: &[u8]) -> Option<&'c [u8]> {
        let mut slot = name_hash(name) as u8;
        while self.0[usize::from(slot)] != Table::VACANT {
            let pair = block.pair(self.0[usize::from(slot)].into());
            if pair.tail == name {
                return Some(pair.value);
            }
            slot = slot.wrapping_add(1);
        }
        None
    }
}

impl Contents {
    /// Prepares to look up names of `other` in this collection. The lookups may skip names, but must follow the order of
    /// [`members`](Contents::members) in `other`.
    pub fn finder(&self, other: &Contents) -> Finder<'_> {
        let method = if self.len().min(other.len()) < JOINED_MEMBERS_MIN {
            Method::Lookup
        } else if self.is_packed() {
            Method::Hash(None)
        } else if other.is_packed() || self.len() > other.len() * SIZE_RATIO_MAX {
            Method::Lookup
        } else {
            let mut cursor = self.trees().members.range(0..usize::MAX, Direction::Forward);
            Method::Merge { next: next_hashed(&mut cursor), cursor }
        };
        Finder { contents: self, method }
    }
}

#[inline(always)]
fn next_hashed<'c>(cursor: &mut Cursor<'c>) -> Option<(u32, Pair<'c>)> {
    cursor.next_parts().map(|pair| ((pair.key_start() >> 32) as u32, pair))
}

impl<'c> Finder<'c> {
    /// Returns the same value as [`Contents::get`].
    pub fn get(&mut self, name: &[u8]) -> Option<&'c [u8]> {
        match &mut self.method {
            Method::Lookup => self.contents.get(name),
            Method::Hash(table) => {
                let block = self.contents.packed();
                table.get_or_insert_with(|| Box::new(Table::new(&block))).get(&block, name)
            }
            Method::Merge { cursor, next } => {
                let hash = name_hash(name);
                let mut steps = 0;
                while next.as_ref()?.0 < hash {
                    steps += 1;
                    if steps == STEPS_MAX {
                        *cursor = self.contents.trees().members.seek(&hash.to_be_bytes());
                    }
                    *next = next_hashed(cursor);
                }

                // Several names can have the same hash.
                let (_, pair) = next.as_ref().filter(|(next_hash, _)| *next_hash == hash)?;
                if pair.key_from(HASH_BYTES) == name { Some(pair.value) } else { self.contents.get(name) }
            }
        }
    }
}
