//! Reads the members of a collection in pages, skipping expired fields.

use std::ops::{Range, RangeInclusive};

use bytes::Bytes;
use kvd_types::Kind;
use kvd_types::collections::stream::{self, Fields, Id};
use kvd_types::collections::{Contents, Damaged, Direction};

use super::Member;

/// The size of names and values at which a page is full. The last member may exceed it.
pub const PAGE_BYTES: usize = 1 << 20;

/// The members that a request asks for.
#[derive(Clone, Debug)]
pub(crate) struct PageQuery {
    /// For a hash or a set, a position in hash order. For the other types, the number of selected members to skip.
    pub(crate) cursor: u64,
    pub(crate) limit: usize,
    /// The name of the only member to return.
    pub(crate) name: Option<Vec<u8>>,
    pub(crate) is_reversed: bool,
    /// The scores of the selected members of a sorted set.
    pub(crate) scores: Option<RangeInclusive<f64>>,
}

impl PageQuery {
    /// Returns the reason why a collection of this kind cannot answer the query, if there is one.
    pub(crate) fn mismatch(&self, kind: Kind) -> Option<&'static str> {
        match kind {
            Kind::List if self.name.is_some() => {
                Some("the elements of a list have no names; select them by rank with `cursor`")
            }
            Kind::Hash | Kind::Set if self.is_reversed => {
                Some("the members of a hash or a set have no order, so they cannot be reversed")
            }
            _ if self.scores.is_some() && kind != Kind::SortedSet => {
                Some("only the members of a sorted set can be selected by score")
            }
            _ => None,
        }
    }

    /// Returns the members and the cursor for the next page.
    pub(crate) fn read(&self, contents: &Contents, now_ms: u64) -> Result<(Vec<Member>, Option<u64>), Damaged> {
        if let Some(name) = &self.name {
            let is_selected = |member: &Member| match (member, &self.scores) {
                (Member::Scored { score, .. }, Some(scores)) => scores.contains(score),
                _ => true,
            };
            return Ok((named(contents, name, now_ms)?.into_iter().filter(is_selected).collect(), None));
        }

        match contents.kind() {
            Kind::Hash | Kind::Set => self.scan(contents, now_ms),
            _ => self.read_in_order(contents, now_ms),
        }
    }

    fn scan(&self, contents: &Contents, now_ms: u64) -> Result<(Vec<Member>, Option<u64>), Damaged> {
        let mut limit = self.limit;
        loop {
            // A page can end only where a cursor points, so a page that is too large is read again with a lower limit.
            let (ranks, next) = contents.scan(self.cursor, limit);
            let bytes_max = if limit > 1 { PAGE_BYTES } else { usize::MAX };
            let (members, end) = read(contents, ranks.clone(), now_ms, bytes_max)?;
            if end == ranks.end {
                return Ok((members, (next != 0).then_some(next)));
            }
            limit = (end - ranks.start).min(limit / 2);
        }
    }

    fn read_in_order(&self, contents: &Contents, now_ms: u64) -> Result<(Vec<Member>, Option<u64>), Damaged> {
        let selected = self.scores.as_ref().map_or(0..contents.len(), |scores| ranks_of_scores(contents, scores));
        let skipped = usize::try_from(self.cursor).unwrap_or(usize::MAX).min(selected.len());
        let count = self.limit.min(selected.len() - skipped);
        let (start, direction) = if self.is_reversed {
            (selected.end - skipped - count, Direction::Backward)
        } else {
            (selected.start + skipped, Direction::Forward)
        };

        let (members, visited) = read_towards(contents, start..start + count, direction, now_ms, PAGE_BYTES)?;
        let cursor = skipped + visited;
        Ok((members, (cursor < selected.len()).then_some(cursor as u64)))
    }
}

/// Returns the ranks of the members of a sorted set that have these scores.
fn ranks_of_scores(contents: &Contents, scores: &RangeInclusive<f64>) -> Range<usize> {
    let start = contents.rank_by_score(*scores.start(), b"");
    let end = match *scores.end() {
        f64::INFINITY => contents.len(),
        max => contents.rank_by_score(max.next_up(), b""),
    };
    start..end.max(start)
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
    let (members, visited) = read_towards(contents, ranks.clone(), Direction::Forward, now_ms, bytes_max)?;
    Ok((members, ranks.start + visited))
}

/// Returns the size of the names and values that [`read`] would copy, without copying them.
pub(crate) fn measure(
    contents: &Contents,
    ranks: Range<usize>,
    now_ms: u64,
    bytes_max: usize,
) -> Result<usize, Damaged> {
    let mut bytes = 0;
    // Returns whether the page has space for another member.
    let mut add = |member_bytes: usize| {
        bytes += member_bytes;
        bytes < bytes_max
    };

    match contents.kind() {
        Kind::Hash | Kind::Set => {
            let size = |(name, value): (&[u8], &[u8])| {
                if contents.field_has_expired(name, now_ms) { 0 } else { name.len() + value.len() }
            };
            let mut pairs = contents.members(ranks);
            while pairs.next_pair().is_some_and(|pair| add(size(pair))) {}
        }
        Kind::SortedSet => {
            let mut pairs = contents.by_score(ranks, Direction::Forward);
            while pairs.next_pair().is_some_and(|(name, _)| add(name.len())) {}
        }
        Kind::List => {
            let mut elements = contents.elements(ranks, Direction::Forward);
            while elements.next().is_some_and(|value| add(value.len())) {}
        }
        Kind::Stream => {
            let mut entries = stream::entries(contents, ranks, Direction::Forward);
            while entries.next().transpose()?.is_some_and(|(_, fields)| add(fields.map(<[u8]>::len).sum())) {}
        }
        Kind::PagedString => return Err(Damaged("a string has no members")),
    }
    Ok(bytes)
}

/// Like [`read`], but returns the number of ranks that were read. A hash or a set ignores the direction.
fn read_towards(
    contents: &Contents,
    ranks: Range<usize>,
    direction: Direction,
    now_ms: u64,
    bytes_max: usize,
) -> Result<(Vec<Member>, usize), Damaged> {
    let mut members = Vec::new();
    let mut bytes = 0;
    let mut visited = 0;
    // Returns whether the page has space for another member.
    let mut push = |member: Option<Member>| {
        bytes += member.as_ref().map_or(0, Member::bytes);
        members.extend(member);
        visited += 1;
        bytes < bytes_max
    };

    match contents.kind() {
        Kind::Hash | Kind::Set => {
            let mut pairs = contents.members(ranks);
            while pairs.next_pair().is_some_and(|(name, value)| push(unordered(contents, name, value, now_ms))) {}
        }
        Kind::SortedSet => {
            let mut pairs = contents.by_score(ranks, direction);
            while pairs.next_pair().is_some_and(|(name, score)| push(Some(scored(name, score)))) {}
        }
        Kind::List => {
            let mut elements = contents.elements(ranks, direction);
            while elements.next().is_some_and(|value| push(Some(Member::Value(Bytes::copy_from_slice(value))))) {}
        }
        Kind::Stream => {
            let mut entries = stream::entries(contents, ranks, direction);
            while entries.next().transpose()?.is_some_and(|(id, fields)| push(Some(entry(id, fields)))) {}
        }
        Kind::PagedString => return Err(Damaged("a string has no members")),
    }
    Ok((members, visited))
}

/// Returns the member with this name.
pub(crate) fn named(contents: &Contents, name: &[u8], now_ms: u64) -> Result<Option<Member>, Damaged> {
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
