//! Reads a whole collection as the edits that build it, to copy it or to compute its checksum.

use std::ops::ControlFlow;
use std::{iter, mem};

use crate::hashing::hash;
use crate::keys::score_of;
use crate::pages::PAGE_BYTES;
use crate::{Collection, Contents, Direction, Edit, Kind, Pairs, Section};

/// The first edit of a shrunken collection in a snapshot. It is an event, because older versions of kvd ignore those.
pub(crate) const UNPACKED: Edit<'static> = Edit::Event("unpacked");

/// The size of the blocks in which a string's checksum is computed. A page consists of whole blocks.
const CHECKSUM_BLOCK_BYTES: usize = 64;
const _: () = assert!(PAGE_BYTES.is_multiple_of(CHECKSUM_BLOCK_BYTES));

impl Collection {
    /// Returns encoded edits that build the collection from nothing, in pieces of about `piece_bytes`. There is at least one
    /// piece, and the pieces must be replayed in order. Each piece is encoded when it is requested.
    pub fn pieces(&self, piece_bytes: usize) -> impl Iterator<Item = Vec<u8>> + Send + use<> {
        let collection = self.clone();
        let mut next = Some(0);
        iter::from_fn(move || {
            let mut edits_done = next?;
            let mut piece = Vec::with_capacity(piece_bytes.min(collection.encoded_bytes_max()));
            let flow = collection.each_edit(edits_done, &mut |edit| {
                if !piece.is_empty() && piece.len() >= piece_bytes {
                    return ControlFlow::Break(());
                }
                edit.encode(&mut piece);
                edits_done += 1;
                ControlFlow::Continue(())
            });
            next = flow.is_break().then_some(edits_done);
            Some(piece)
        })
    }

    /// Works like [`pieces`](Collection::pieces), for a copy that must order its present and future members as this collection
    /// does. The copy must start with [`Draft::for_exact_pieces`](crate::Draft::for_exact_pieces).
    pub fn exact_pieces(&self, piece_bytes: usize) -> impl Iterator<Item = Vec<u8>> + Send + use<> {
        let mut needs_mark = self.is_shrunken();
        self.pieces(piece_bytes).map(move |piece| {
            if !mem::take(&mut needs_mark) {
                return piece;
            }

            let mut marked = Vec::new();
            UNPACKED.encode(&mut marked);
            marked.extend_from_slice(&piece);
            marked
        })
    }
}

impl Contents {
    /// Returns an upper bound on the total size of [`Collection::pieces`], in constant time.
    pub fn encoded_bytes_max(&self) -> usize {
        let trees = self.trees();
        let len = self.len();
        let edits = match self.kind() {
            Kind::PagedString => trees.sequence.len() + 1,
            Kind::Stream => len + trees.members.len(),
            _ => len + trees.expiries.len(),
        };
        // An edit has a code and two numbers. A length takes one byte, and at most one more for every 128 bytes that it counts.
        let has_rank = matches!(self.kind(), Kind::List | Kind::PagedString);
        let first_number_bytes = if has_rank { (len | 1).ilog2() as usize / 7 + 1 } else { 1 };
        self.member_bytes() + self.member_bytes() / 128 + edits * (2 + first_number_bytes)
    }

    /// Returns a checksum of the members. It does not depend on how they are stored, and must never change.
    pub fn checksum(&self) -> u64 {
        let mut sum = hash(self.kind() as u64, &(self.len() as u64).to_le_bytes());
        let mut add = |tag: u64, name: &[u8], value: &[u8]| sum = sum.wrapping_add(hash(hash(tag << 56, name), value));

        _ = self.each_edit(0, &mut |edit| {
            match edit {
                Edit::Put { section, name, value } => add(section as u64, name, value),
                Edit::Insert { rank, value } => add(4, &(rank as u64).to_le_bytes(), value),
                Edit::Write { offset, bytes } => {
                    for (at, chunk) in bytes.chunks(CHECKSUM_BLOCK_BYTES).enumerate() {
                        let mut block = [0; CHECKSUM_BLOCK_BYTES];
                        block[..chunk.len()].copy_from_slice(chunk);
                        if block != [0; CHECKSUM_BLOCK_BYTES] {
                            add(5, &((offset + at * CHECKSUM_BLOCK_BYTES) as u64).to_le_bytes(), &block);
                        }
                    }
                }
                Edit::Remove { .. } | Edit::Cut { .. } | Edit::Event(_) => {}
            }
            ControlFlow::Continue(())
        });
        sum
    }

    /// Visits the edits that build the collection from nothing, except for the first `skip` of them.
    fn each_edit(&self, skip: usize, visit: &mut dyn FnMut(Edit<'_>) -> ControlFlow<()>) -> ControlFlow<()> {
        let mut put_all = |section, mut pairs: Pairs<'_, &[u8]>| {
            while let Some((name, value)) = pairs.next_pair() {
                visit(Edit::Put { section, name, value })?;
            }
            ControlFlow::Continue(())
        };

        let first = skip..usize::MAX;
        let second = skip.saturating_sub(self.len())..usize::MAX;
        match self.kind() {
            Kind::SortedSet => self.members(first).detached().try_for_each(|(name, value)| {
                visit(Edit::Put { section: Section::Members, name: &name, value: &score_of(value).to_le_bytes() })
            }),
            Kind::Hash | Kind::Set => {
                put_all(Section::Members, self.members(first))?;
                put_all(
                    Section::FieldExpiries,
                    Pairs::plain(self.trees().expiries.range(second, Direction::Forward), 0),
                )
            }
            Kind::Stream => {
                put_all(Section::Entries, self.range_in(Section::Entries, first, Direction::Forward))?;
                put_all(Section::Metadata, self.range_in(Section::Metadata, second, Direction::Forward))
            }
            Kind::List => (skip..)
                .zip(self.elements(first, Direction::Forward))
                .try_for_each(|(rank, value)| visit(Edit::Insert { rank, value })),
            Kind::PagedString => {
                self.pages(skip).try_for_each(|(offset, bytes)| visit(Edit::Write { offset, bytes }))?;
                // The last edit sets the length, because the string can end with zeros that are not stored.
                visit(Edit::Write { offset: self.len(), bytes: &[] })
            }
        }
    }
}
