//! Parses an interval of ranks, scores or names, and finds the ranks of the members in it.

use std::ops::Range;

use kvd_types::Error;
use kvd_types::collections::{Contents, Direction};

use crate::arguments::{integer, invalid, ranks};

/// The kind of the ends of an interval.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum By {
    Rank,
    Score,
    Name,
}

/// A position between two members.
#[derive(Clone, Copy)]
pub(super) enum Boundary<'a> {
    Start,
    End,
    BeforeScore(f64),
    BeforeName(&'a [u8]),
    AfterName(&'a [u8]),
}

pub(super) enum Interval<'a> {
    /// Inclusive indexes. A negative index counts from the end.
    Indexes(i64, i64),
    Between(Boundary<'a>, Boundary<'a>),
}

impl<'a> Interval<'a> {
    pub(super) fn parse(by: By, min: &'a [u8], max: &'a [u8]) -> Result<Interval<'a>, Error> {
        let (boundaries, message) = match by {
            By::Rank => return Ok(Interval::Indexes(integer(min)?, integer(max)?)),
            By::Score => (score_boundary(min, false).zip(score_boundary(max, true)), "ERR min or max is not a float"),
            By::Name => {
                (name_boundary(min, false).zip(name_boundary(max, true)), "ERR min or max not valid string range item")
            }
        };
        boundaries.map(|(start, end)| Interval::Between(start, end)).ok_or(invalid(message))
    }

    pub(super) fn ranks(&self, set: &Contents) -> Range<usize> {
        match *self {
            Interval::Indexes(start, stop) => ranks(start, stop, set.len()),
            Interval::Between(start, end) => {
                let start = start.rank(set);
                start..end.rank(set).max(start)
            }
        }
    }
}

fn score_boundary(argument: &[u8], is_max: bool) -> Option<Boundary<'static>> {
    let exclusive = argument.strip_prefix(b"(");
    // Redis accepts more here than in a score: an empty string, leading spaces, and numbers that overflow.
    let score: f64 = match exclusive.unwrap_or(argument) {
        b"" => 0.0,
        text => str::from_utf8(text.trim_ascii_start()).ok()?.parse().ok()?,
    };

    match score {
        _ if score.is_nan() => None,
        _ if exclusive.is_some() == is_max => Some(Boundary::BeforeScore(score)),
        f64::INFINITY => Some(Boundary::End),
        _ => Some(Boundary::BeforeScore(score.next_up())),
    }
}

fn name_boundary(argument: &[u8], is_max: bool) -> Option<Boundary<'_>> {
    match (argument, is_max) {
        (b"-", _) => Some(Boundary::Start),
        (b"+", _) => Some(Boundary::End),
        ([b'[', name @ ..], false) | ([b'(', name @ ..], true) => Some(Boundary::BeforeName(name)),
        ([b'(', name @ ..], false) | ([b'[', name @ ..], true) => Some(Boundary::AfterName(name)),
        _ => None,
    }
}

impl Boundary<'_> {
    /// Returns the number of members before the boundary.
    fn rank(self, set: &Contents) -> usize {
        match self {
            Boundary::Start => 0,
            _ if set.is_empty() => 0,
            Boundary::End => set.len(),
            // Adding zero turns negative zero into zero.
            Boundary::BeforeScore(score) => set.rank_by_score(score + 0.0, b""),
            Boundary::BeforeName(name) => rank_by_name(set, name),
            Boundary::AfterName(name) => rank_by_name(set, &[name, &[0]].concat()),
        }
    }
}

/// Returns the number of members whose names are less than `name`, provided that the members are in the order of their names.
fn rank_by_name(set: &Contents, name: &[u8]) -> usize {
    let probe = |rank: usize| {
        let mut pairs = set.by_score(rank..rank + 1, Direction::Forward);
        pairs.next_pair().map(|(member, score)| (member < name, score)).expect("the rank is less than the length")
    };

    let (_, score) = probe(0);
    if score == probe(set.len() - 1).1 {
        return set.rank_by_score(score, name);
    }

    // Redis defines the result only for equal scores, but also gets it right if the scores increase with the names.
    let mut low = 0;
    let mut high = set.len();
    while low < high {
        let middle = low.midpoint(high);
        if probe(middle).0 { low = middle + 1 } else { high = middle }
    }
    low
}
