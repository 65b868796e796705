//! The commands that address the elements of a list by index.

use std::ops::Range;

use kvd_types::collections::{Contents, Direction};
use kvd_types::{Answer, Call, Error, Item, Kind, Operands};

use crate::arguments::{integer, invalid, ranks};
use crate::members::{charge_bytes, with_event};

/// Returns the length of the list at position `at`, which is 0 only if the key is missing.
#[inline]
pub(super) fn len(operands: &Operands, at: usize) -> Result<usize, Error> {
    Ok(operands.get(at, Kind::List)?.map_or(0, |list| list.len()))
}

#[inline]
pub(super) fn write_elements(
    operands: &Operands,
    list: &Contents,
    ranks: Range<usize>,
    direction: Direction,
    answer: &mut Answer,
) -> Result<(), Error> {
    operands.charge(ranks.len())?;
    for element in list.elements(ranks, direction) {
        charge_bytes(operands, element.len())?;
        answer.bytes(element);
    }
    Ok(())
}

/// Parses an index, which counts from the end if it is negative. Returns `None` if it is outside the list.
fn rank(argument: &[u8], len: usize) -> Result<Option<usize>, Error> {
    let index = integer(argument)?;
    let rank = if index < 0 { index + len as i64 } else { index };
    Ok(usize::try_from(rank).ok().filter(|rank| *rank < len))
}

pub(super) fn llen(call: &mut Call) -> Result<(), Error> {
    call.reply.count(len(call.keys, 0)?);
    Ok(())
}

pub(super) fn lindex(call: &mut Call) -> Result<(), Error> {
    if let Some(list) = call.keys.get(0, Kind::List)?
        && let Some(rank) = rank(&call.arguments[2], list.len())?
    {
        return write_elements(call.keys, list, rank..rank + 1, Direction::Forward, call.reply);
    }
    call.reply.push(Item::Null);
    Ok(())
}

pub(super) fn lrange(call: &mut Call) -> Result<(), Error> {
    let start = integer(&call.arguments[2])?;
    let stop = integer(&call.arguments[3])?;
    let ranks = ranks(start, stop, len(call.keys, 0)?);

    call.reply.push(Item::Array(ranks.len()));
    let Some(list) = call.keys.get(0, Kind::List)? else { return Ok(()) };
    write_elements(call.keys, list, ranks, Direction::Forward, call.reply)
}

pub(super) fn lset(call: &mut Call) -> Result<(), Error> {
    let list = call.keys.edit(0, Kind::List)?;
    if list.is_empty() {
        return Err(invalid("ERR no such key"));
    }
    let rank = rank(&call.arguments[2], list.len())?.ok_or(invalid("ERR index out of range"))?;

    if list.elements(rank..rank + 1, Direction::Forward).next() != Some(&call.arguments[3]) {
        list.replace(rank, &call.arguments[3]);
        list.notify("lset");
    }
    call.reply.ok();
    Ok(())
}

pub(super) fn ltrim(call: &mut Call) -> Result<(), Error> {
    let start = integer(&call.arguments[2])?;
    let stop = integer(&call.arguments[3])?;
    let kept = ranks(start, stop, len(call.keys, 0)?);

    with_event(call.keys.edit(0, Kind::List)?, "ltrim", |list| {
        list.cut(kept.end..list.len());
        list.cut(0..kept.start);
    });
    call.reply.ok();
    Ok(())
}
