//! The layout of a stream's pairs, which is part of the storage format, and typed access to them.
//!
//! [`Section::Entries`] maps an ID to the entry's fields and values. In [`Section::Metadata`], the first byte of a name says
//! whether the pair is the header, a group, a consumer or a pending entry. The stored header counts the removed entries instead
//! of the added ones, and its last ID may be behind the last entry's. Adding an entry therefore changes only one pair.
//!
//! To copy a stream, copy its parts in this order:
//!
//! | Read | Write |
//! |---|---|
//! | [`entries()`] | [`put_entry`] |
//! | [`header`] | [`set_header`], after all entries, and also for an empty stream |
//! | [`groups()`] | [`put_group`] |
//! | [`consumers`], for each group | [`put_consumer`] |
//! | [`pending_entries`], for each group | [`put_pending`] |

mod encoding;
mod entries;
mod groups;
mod id;

use std::ops::Range;

use self::encoding::Reader;
pub use self::entries::{
    Fields, Header, decode_entry, entries, entry, entry_ranks, header, id_at, put_entry, remove_entries, set_header,
};
pub use self::groups::{
    Consumer, Group, NAME_BYTES_MAX, Pending, consumer, consumers, group, groups, pending, pending_bounds,
    pending_count, pending_entries, put_consumer, put_group, put_pending, remove_consumer, remove_group,
    remove_pending,
};
pub use self::id::Id;
use crate::{Contents, Damaged, Direction, Section};

// The first bytes of the names in `Section::Metadata`.
const HEADER: u8 = 0;
const GROUP: u8 = 1;
const CONSUMER: u8 = 2;
const PENDING: u8 = 3;
const PENDING_BY_CONSUMER: u8 = 4;

const UNKNOWN_METADATA: Damaged = Damaged("a stream has metadata of an unknown kind");

/// Returns the group that a pair of [`Section::Metadata`] defines, or `None` for any other pair.
#[doc(hidden)]
pub fn group_of_pair(name: &[u8]) -> Option<&[u8]> {
    name.strip_prefix(&[GROUP])
}

/// Fails unless a pair that comes from outside the store can be decoded. Other sections than a stream's are always valid.
pub fn check_pair(section: Section, name: &[u8], value: &[u8]) -> Result<(), Damaged> {
    let mut reader = Reader(value);
    match (section, name.split_first()) {
        (Section::Entries, _) => decode_entry(name, value).map(drop),
        (Section::Metadata, Some((&HEADER, []))) => reader.id().and(reader.number()).and(reader.id()).map(drop),
        (Section::Metadata, Some((tag, rest))) => groups::check_pair(*tag, Reader(rest), reader),
        (Section::Metadata, None) => Err(UNKNOWN_METADATA),
        (Section::Members | Section::FieldExpiries, _) => Ok(()),
    }
}

/// Decodes the names and values of the pairs with these ranks.
fn decoded<'c, T>(
    stream: &'c Contents,
    section: Section,
    ranks: Range<usize>,
    direction: Direction,
    decode: impl Fn(Reader<'_>, Reader<'c>) -> Result<T, Damaged>,
) -> impl ExactSizeIterator<Item = Result<T, Damaged>> {
    let len = stream.len_of(section);
    let ranks = ranks.start.min(len)..ranks.end.min(len);
    let mut pairs = stream.range_in(section, ranks.clone(), direction);
    ranks.map(move |_| {
        let (name, value) = pairs.next_pair().expect("every rank below the length has a pair");
        decode(Reader(name), Reader(value))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Draft, Kind, MemoryAccount};

    const ID: Id = Id { ms: 300, sequence: 1 };

    fn pairs(stream: &Contents, section: Section) -> Vec<(Vec<u8>, Vec<u8>)> {
        let copy = |name: Reader<'_>, value: Reader<'_>| Ok((name.0.to_vec(), value.0.to_vec()));
        decoded(stream, section, 0..usize::MAX, Direction::Forward, copy).map(Result::unwrap).collect()
    }

    #[test]
    fn the_layout_never_changes() {
        let mut draft = Draft::new(Kind::Stream, &MemoryAccount::default());
        put_entry(&mut draft, ID, &["f", "vv"]);
        set_header(&mut draft, Header { last_id: ID, entries_added: 7, max_deleted_id: Id { ms: 2, sequence: 3 } });
        put_group(&mut draft, b"g", Group { last_delivered_id: ID, entries_read: Some(7) });
        put_consumer(&mut draft, b"g", b"c", Consumer { seen_at_ms: 9, active_at_ms: None });
        put_pending(&mut draft, b"g", Pending { id: ID, consumer: b"c", delivered_at_ms: 8, delivery_count: 2 })
            .unwrap();

        assert_eq!(pairs(&draft, Section::Entries), [(vec![249, 1, 44, 1], b"\x01f\x02vv".to_vec())]);
        let expected = [
            (vec![0], vec![249, 1, 44, 1, 6, 2, 3]),
            (vec![1, b'g'], vec![249, 1, 44, 1, 7]),
            (vec![2, 1, b'g', b'c'], vec![9]),
            (vec![3, 1, b'g', 249, 1, 44, 1], vec![8, 2, b'c']),
            (vec![4, 1, b'g', 1, b'c', 249, 1, 44, 1], vec![]),
        ];
        assert_eq!(pairs(&draft, Section::Metadata), expected);
        assert!(expected.iter().all(|(name, value)| check_pair(Section::Metadata, name, value).is_ok()));
    }

    #[test]
    fn groups_whose_names_share_a_prefix_are_separate() {
        let mut draft = Draft::new(Kind::Stream, &MemoryAccount::default());
        let names = [&b""[..], b"g", b"g\xff", b"g\xff\xff", b"h\0"];
        for group in names {
            put_consumer(&mut draft, group, b"\xff", Consumer { seen_at_ms: 1, active_at_ms: Some(0) });
            for (id, consumer) in [(ID, &b"old"[..]), (ID, b"\xff"), (Id::MAX, b"\xff")] {
                put_pending(&mut draft, group, Pending { id, consumer, delivered_at_ms: 1, delivery_count: 1 })
                    .unwrap();
            }
        }

        for group in names {
            assert_eq!(consumers(&draft, group).len(), 1);
            assert_eq!(
                [None, Some(&b"old"[..]), Some(b"\xff")].map(|consumer| pending_count(&draft, group, consumer)),
                [2, 0, 2]
            );
            assert_eq!(pending_bounds(&draft, group), Ok(Some((ID, Id::MAX))));
        }
    }

    #[test]
    fn malformed_pairs_are_errors() {
        let mut draft = Draft::new(Kind::Stream, &MemoryAccount::default());
        draft.put_in(Section::Entries, &[1, 1], b"\x01f");
        draft.put_in(Section::Metadata, &[HEADER], &[1]);

        assert!(entry(&draft, Id { ms: 1, sequence: 1 }).is_err());
        assert!(header(&draft).is_err());
        assert!(check_pair(Section::Entries, &[1, 1], b"\x01f").is_err());
        for name in [&[][..], &[HEADER], &[GROUP], &[CONSUMER, 9], &[PENDING, 0], &[PENDING_BY_CONSUMER, 0], &[5]] {
            assert!(check_pair(Section::Metadata, name, &[1]).is_err(), "{name:?}");
        }
    }
}
