//! Commands that count entries, or read an interval of them.

use std::ops::Range;

use kvd_types::collections::{Contents, Direction, stream};
use kvd_types::{Answer, Error, Item, Kind, Operands};

use super::{answer_charged_entry, ids};
use crate::arguments::{Arguments, SYNTAX, integer, is};

pub(super) fn xlen(operands: &mut Operands<'_>, _: Arguments<'_, '_>, answer: &mut Answer) -> Result<(), Error> {
    answer.count(operands.get(0, Kind::Stream)?.map_or(0, Contents::len));
    Ok(())
}

/// Runs XRANGE or XREVRANGE.
pub(super) fn read(
    operands: &Operands<'_>,
    arguments: Arguments<'_, '_>,
    answer: &mut Answer,
    direction: Direction,
) -> Result<(), Error> {
    let (start_at, end_at) = if direction == Direction::Forward { (2, 3) } else { (3, 2) };
    let (first, last) = (ids::interval_start(&arguments[start_at])?, ids::interval_end(&arguments[end_at])?);
    let mut count = usize::MAX;
    for option in arguments[4..].chunks(2) {
        match option {
            [name, number] if is(name, "count") => count = integer(number)?.max(0) as usize,
            _ => return Err(SYNTAX),
        }
    }
    match operands.get(0, Kind::Stream)? {
        None => answer.push(Item::Array(0)),
        Some(_) if count == 0 => answer.push(Item::NullArray),
        Some(contents) => {
            let ranks = stream::entry_ranks(contents, first, last);
            answer_entries(operands, contents, ranks, count, direction, answer)?;
        }
    }
    Ok(())
}

/// Writes an array of at most `count` of the entries with these ranks.
pub(super) fn answer_entries(
    operands: &Operands<'_>,
    contents: &Contents,
    ranks: Range<usize>,
    count: usize,
    direction: Direction,
    answer: &mut Answer,
) -> Result<(), Error> {
    let count = count.min(ranks.len());
    operands.charge(count)?;
    answer.push(Item::Array(count));
    for entry in stream::entries(contents, ranks, direction).take(count) {
        let (id, fields) = entry?;
        answer_charged_entry(operands, answer, id, Some(fields))?;
    }
    Ok(())
}
