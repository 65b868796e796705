//! The commands that address the elements of a list by index.

use std::ops::Range;

use kvd_types::collections::{Contents, Direction};
use kvd_types::{Answer, Error, Item, Kind, Operands};

use crate::arguments::{Arguments, integer, invalid, ranks};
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
    Ok(usize::try_from(if index < 0 { index + len as i64 } else { index }).ok().filter(|rank| *rank < len))
}

pub(super) fn llen(operands: &mut Operands, _: Arguments, answer: &mut Answer) -> Result<(), Error> {
    answer.count(len(operands, 0)?);
    Ok(())
}

pub(super) fn lindex(operands: &mut Operands, arguments: Arguments, answer: &mut Answer) -> Result<(), Error> {
    if let Some(list) = operands.get(0, Kind::List)?
        && let Some(rank) = rank(&arguments[2], list.len())?
    {
        return write_elements(operands, list, rank..rank + 1, Direction::Forward, answer);
    }
    answer.push(Item::Null);
    Ok(())
}

pub(super) fn lrange(operands: &mut Operands, arguments: Arguments, answer: &mut Answer) -> Result<(), Error> {
    let ranks = ranks(integer(&arguments[2])?, integer(&arguments[3])?, len(operands, 0)?);
    answer.push(Item::Array(ranks.len()));
    operands
        .get(0, Kind::List)?
        .map_or(Ok(()), |list| write_elements(operands, list, ranks, Direction::Forward, answer))
}

pub(super) fn lset(operands: &mut Operands, arguments: Arguments, answer: &mut Answer) -> Result<(), Error> {
    let list = operands.edit(0, Kind::List)?;
    if list.is_empty() {
        return Err(invalid("ERR no such key"));
    }
    let rank = rank(&arguments[2], list.len())?.ok_or(invalid("ERR index out of range"))?;
    if list.elements(rank..rank + 1, Direction::Forward).next() != Some(&arguments[3]) {
        list.cut(rank..rank + 1);
        list.insert(rank, &arguments[3]);
        list.notify("lset");
    }
    answer.ok();
    Ok(())
}

pub(super) fn ltrim(operands: &mut Operands, arguments: Arguments, answer: &mut Answer) -> Result<(), Error> {
    let kept = ranks(integer(&arguments[2])?, integer(&arguments[3])?, len(operands, 0)?);
    with_event(operands.edit(0, Kind::List)?, "ltrim", |list| {
        list.cut(kept.end..list.len());
        list.cut(0..kept.start);
    });
    answer.ok();
    Ok(())
}
