//! Commands that count entries, or read an interval of them.

use std::ops::Range;

use kvd_types::collections::{Contents, Direction, stream};
use kvd_types::{Answer, Call, Error, Item, Kind, Operands};

use super::{answer_charged_entry, ids};
use crate::arguments::{SYNTAX, integer, is};

pub(super) fn xlen(call: &mut Call) -> Result<(), Error> {
    call.reply.count(call.keys.get(0, Kind::Stream)?.map_or(0, Contents::len));
    Ok(())
}

/// Runs XRANGE or XREVRANGE.
pub(super) fn read(call: &mut Call, direction: Direction) -> Result<(), Error> {
    let (start_at, end_at) = if direction == Direction::Forward { (2, 3) } else { (3, 2) };
    let first = ids::interval_start(&call.arguments[start_at])?;
    let last = ids::interval_end(&call.arguments[end_at])?;

    let mut count = usize::MAX;
    for option in call.arguments[4..].chunks(2) {
        match option {
            [name, number] if is(name, "count") => count = integer(number)?.max(0) as usize,
            _ => return Err(SYNTAX),
        }
    }

    match call.keys.get(0, Kind::Stream)? {
        None => call.reply.push(Item::Array(0)),
        Some(_) if count == 0 => call.reply.push(Item::NullArray),
        Some(contents) => {
            let ranks = stream::entry_ranks(contents, first, last);
            answer_entries(call.keys, contents, ranks, count, direction, call.reply)?;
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
