//! Reads the members of a collection in pages, skipping expired fields.

use std::ops::Range;

use bytes::Bytes;
use kvd_types::Kind;
use kvd_types::collections::stream::{self, Fields, Id};
use kvd_types::collections::{Contents, Damaged, Direction};

use super::Member;

/// The size of names and values at which a page is full. The last member may exceed it.
pub const PAGE_BYTES: usize = 1 << 20;

/// The members that a request asks for.
#[derive(Clone, Debug)]
pub(crate) enum PageQuery {
    /// A page. The cursor is a position in hash order for a hash or a set, and a rank for the other types.
    From { cursor: u64, limit: usize },
    /// The member with this name.
    Named(Vec<u8>),
}

impl PageQuery {
    /// Returns the members and the cursor for the next page.
    pub(crate) fn read(&self, contents: &Contents, now_ms: u64) -> Result<(Vec<Member>, Option<u64>), Damaged> {
        match *self {
            PageQuery::Named(ref name) => Ok((named(contents, name, now_ms)?.into_iter().collect(), None)),
            PageQuery::From { cursor, mut limit } if matches!(contents.kind(), Kind::Hash | Kind::Set) => loop {
                // A page can end only where a cursor points, so a page that is too large is read again with a lower limit.
                let (ranks, next) = contents.scan(cursor, limit);
                let bytes_max = if limit > 1 { PAGE_BYTES } else { usize::MAX };
                let (members, end) = read(contents, ranks.clone(), now_ms, bytes_max)?;
                if end == ranks.end {
                    return Ok((members, (next != 0).then_some(next)));
                }
                limit = (end - ranks.start).min(limit / 2);
            },
            PageQuery::From { cursor, limit } => {
                let start = usize::try_from(cursor).unwrap_or(usize::MAX).min(contents.len());
                let (members, end) = read(contents, start..contents.len().min(start + limit), now_ms, PAGE_BYTES)?;
                Ok((members, (end < contents.len()).then_some(end as u64)))
            }
        }
    }
}

/// Returns the number of members, without expired fields.
pub(crate) fn length(contents: &Contents, now_ms: u64) -> u64 {
    (contents.len() - contents.fields_expired_by(now_ms)) as u64
}

/// Reads the members with these ranks until they have `bytes_max` bytes. Returns them, and the first rank that was not read.
pub(crate) fn read(
    contents: &Contents,
    ranks: Range<usize>,
    now_ms: u64,
    bytes_max: usize,
) -> Result<(Vec<Member>, usize), Damaged> {
    let mut members = Vec::new();
    let mut bytes = 0;
    let mut end = ranks.start;
    // Returns whether the page has space for another member.
    let mut push = |member: Option<Member>| {
        bytes += member.as_ref().map_or(0, Member::bytes);
        members.extend(member);
        end += 1;
        bytes < bytes_max
    };

    match contents.kind() {
        Kind::Hash | Kind::Set => {
            let mut pairs = contents.members(ranks);
            while pairs.next_pair().is_some_and(|(name, value)| push(unordered(contents, name, value, now_ms))) {}
        }
        Kind::SortedSet => {
            let mut pairs = contents.by_score(ranks, Direction::Forward);
            while pairs.next_pair().is_some_and(|(name, score)| push(Some(scored(name, score)))) {}
        }
        Kind::List => {
            let mut elements = contents.elements(ranks, Direction::Forward);
            while elements.next().is_some_and(|value| push(Some(Member::Value(Bytes::copy_from_slice(value))))) {}
        }
        Kind::Stream => {
            let mut entries = stream::entries(contents, ranks, Direction::Forward);
            while entries.next().transpose()?.is_some_and(|(id, fields)| push(Some(entry(id, fields)))) {}
        }
        Kind::PagedString => return Err(Damaged("a string has no members")),
    }
    Ok((members, end))
}

fn named(contents: &Contents, name: &[u8], now_ms: u64) -> Result<Option<Member>, Damaged> {
    Ok(match contents.kind() {
        Kind::Hash | Kind::Set => contents.get(name).and_then(|value| unordered(contents, name, value, now_ms)),
        Kind::SortedSet => contents.score(name).map(|score| scored(name, score)),
        Kind::Stream => match id_of(name) {
            Some(id) => stream::entry(contents, id)?.map(|fields| entry(id, fields)),
            None => None,
        },
        Kind::List | Kind::PagedString => None,
    })
}

/// Parses the name of a stream's entry.
pub(crate) fn id_of(name: &[u8]) -> Option<Id> {
    Id::parse(str::from_utf8(name).ok()?)
}

/// Returns a member of a hash or a set, or `None` for an expired field.
fn unordered(contents: &Contents, name: &[u8], value: &[u8], now_ms: u64) -> Option<Member> {
    let copy = Bytes::copy_from_slice;
    let expires_at_ms = contents.field_expiry(name);
    match contents.kind() {
        _ if expires_at_ms.is_some_and(|at_ms| at_ms <= now_ms) => None,
        Kind::Hash => Some(Member::Field { field: copy(name), value: copy(value), expires_at_ms }),
        _ => Some(Member::Value(copy(name))),
    }
}

fn scored(name: &[u8], score: f64) -> Member {
    Member::Scored { value: Bytes::copy_from_slice(name), score }
}

pub(crate) fn entry(id: Id, fields: Fields<'_>) -> Member {
    let mut strings = fields.map(Bytes::copy_from_slice);
    Member::Entry { id: Some(id), fields: std::iter::from_fn(|| strings.next().zip(strings.next())).collect() }
}
