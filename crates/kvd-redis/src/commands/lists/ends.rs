//! The commands that push, pop and move elements at the ends of lists, with and without blocking.

use std::ops::Range;

use kvd_types::collections::{Direction, Draft};
use kvd_types::{Answer, Call, Error, Item, Kind, Operands, Wait, scratch};

use super::ranks::{len, write_elements};
use crate::arguments::{Arguments, NOT_POSITIVE, SYNTAX, at_least, invalid, is, key_count, timeout, wrong_arity};
use crate::members::{charge_bytes, wait};

/// A moved element is copied out of its list, and then into the other list and into that list's edits.
const MOVED_ELEMENT_COPIES: usize = 3;

#[derive(Clone, Copy, PartialEq)]
enum End {
    Left,
    Right,
}

impl End {
    fn parse(argument: &[u8]) -> Result<End, Error> {
        match argument {
            _ if is(argument, "left") => Ok(End::Left),
            _ if is(argument, "right") => Ok(End::Right),
            _ => Err(SYNTAX),
        }
    }

    /// Returns the ranks of the `count` elements at this end of a list.
    fn ranks(self, count: usize, len: usize) -> Range<usize> {
        if self == End::Left { 0..count } else { len - count..len }
    }

    /// Returns the direction from this end to the other.
    fn inward(self) -> Direction {
        if self == End::Left { Direction::Forward } else { Direction::Backward }
    }

    #[inline]
    fn push<'e>(self, list: &mut Draft<'_>, elements: impl Iterator<Item = &'e [u8]>) {
        for element in elements {
            let rank = if self == End::Left { 0 } else { list.len() };
            list.insert(rank, element);
        }
        list.notify(if self == End::Left { "lpush" } else { "rpush" });
    }

    #[inline]
    fn remove(self, list: &mut Draft<'_>, count: usize) {
        list.cut(self.ranks(count, list.len()));
        list.notify(if self == End::Left { "lpop" } else { "rpop" });
    }
}

fn push(call: &mut Call, end: End) -> Result<(), Error> {
    let list = call.keys.edit(0, Kind::List)?;
    end.push(list, call.arguments[2..].iter().map(|element| &element[..]));
    call.reply.count(list.len());
    Ok(())
}

fn push_if_exists(call: &mut Call, end: End) -> Result<(), Error> {
    if len(call.keys, 0)? == 0 {
        call.reply.count(0);
        return Ok(());
    }
    push(call, end)
}

/// Removes `count` elements from the list at position `at`, which has at least that many, and writes them.
fn take(operands: &mut Operands, at: usize, end: End, count: usize, answer: &mut Answer) -> Result<(), Error> {
    if count > 0
        && let Some(list) = operands.get(at, Kind::List)?
    {
        write_elements(operands, list, end.ranks(count, list.len()), end.inward(), answer)?;
        end.remove(operands.edit(at, Kind::List)?, count);
    }
    Ok(())
}

fn pop(call: &mut Call, end: End) -> Result<(), Error> {
    let count = match &call.arguments[2..] {
        [] => None,
        [count] => Some(at_least(0, count, NOT_POSITIVE)?),
        _ => return Err(wrong_arity(&call.arguments[0])),
    };

    match (len(call.keys, 0)?, count) {
        (0, None) => call.reply.push(Item::Null),
        (0, Some(_)) => call.reply.push(Item::NullArray),
        (_, None) => take(call.keys, 0, end, 1, call.reply)?,
        (len, Some(count)) => {
            call.reply.push(Item::Array(count.min(len)));
            take(call.keys, 0, end, count.min(len), call.reply)?;
        }
    }
    Ok(())
}

/// Pops from the first key that has a list, and writes the key and the result: one element, or with `count` an array. Returns
/// whether any key has a list.
fn pop_first(call: &mut Call, names: Arguments, end: End, count: Option<usize>) -> Result<bool, Error> {
    for (at, key) in names.iter().enumerate() {
        let taken = len(call.keys, at)?.min(count.unwrap_or(1));
        if taken > 0 {
            call.reply.push(Item::Array(2));
            call.reply.bytes(key);
            if count.is_some() {
                call.reply.push(Item::Array(taken));
            }
            take(call.keys, at, end, taken, call.reply)?;
            return Ok(true);
        }
    }
    Ok(false)
}

fn blocking_pop(call: &mut Call, end: End) -> Result<(), Error> {
    let last = call.arguments.len() - 1;
    let timeout = timeout(&call.arguments[last])?;
    if !pop_first(call, &call.arguments[1..last], end, None)? {
        wait(call.reply, timeout);
    }
    Ok(())
}

/// Returns the keys of LMPOP or BLMPOP, whose `numkeys` is at position `COUNT_AT`.
pub(super) fn counted_keys<const COUNT_AT: usize>(arguments: Arguments) -> Result<Vec<(usize, bool)>, Error> {
    match COUNT_AT + 1 + key_count(&arguments[COUNT_AT])? {
        end if end >= arguments.len() => Err(SYNTAX),
        end => Ok((COUNT_AT + 1..end).map(|at| (at, true)).collect()),
    }
}

/// Parses `LEFT|RIGHT [COUNT count]`.
fn end_and_count(options: Arguments) -> Result<(End, usize), Error> {
    let end = End::parse(&options[0])?;
    match &options[1..] {
        [] => Ok((end, 1)),
        [word, count, rest @ ..] if is(word, "count") => {
            let count = at_least(1, count, invalid("ERR count should be greater than 0"))?;
            if rest.is_empty() { Ok((end, count)) } else { Err(SYNTAX) }
        }
        _ => Err(SYNTAX),
    }
}

pub(super) fn lmpop(call: &mut Call) -> Result<(), Error> {
    let (keys, options) = call.arguments[2..].split_at(call.keys.count());
    let (end, count) = end_and_count(options)?;
    if !pop_first(call, keys, end, Some(count))? {
        call.reply.push(Item::NullArray);
    }
    Ok(())
}

pub(super) fn blmpop(call: &mut Call) -> Result<(), Error> {
    let (keys, options) = call.arguments[3..].split_at(call.keys.count());
    let (end, count) = end_and_count(options)?;
    let timeout = timeout(&call.arguments[1])?;
    if !pop_first(call, keys, end, Some(count))? {
        wait(call.reply, timeout);
    }
    Ok(())
}

/// Moves an element from the first key to the second, and writes it. If the first key is missing, the command waits if it has a
/// `timeout_argument`.
fn move_element(
    operands: &mut Operands,
    answer: &mut Answer,
    (from, to): (End, End),
    timeout_argument: Option<&[u8]>,
) -> Result<(), Error> {
    let timeout = timeout_argument.map(timeout).transpose()?;
    let source = operands.get(0, Kind::List)?;
    let Some(element) = source.and_then(|list| list.elements(from.ranks(1, list.len()), from.inward()).next()) else {
        answer.push(Item::Null);
        if let Some(timeout) = timeout {
            answer.set_wait(Wait { timeout, ..Wait::default() });
        }
        return Ok(());
    };
    charge_bytes(operands, element.len())?;
    scratch::reserve(MOVED_ELEMENT_COPIES * element.len())?;
    let element = element.to_vec();

    // If both keys are the same, Redis notifies the push before the pop. The order does not affect the result.
    to.push(operands.edit(1, Kind::List)?, [&element[..]].into_iter());
    from.remove(operands.edit(0, Kind::List)?, 1);
    answer.bytes(&element);
    Ok(())
}

/// Runs LMOVE or BLMOVE.
pub(super) fn lmove(call: &mut Call) -> Result<(), Error> {
    let ends = (End::parse(&call.arguments[3])?, End::parse(&call.arguments[4])?);
    move_element(call.keys, call.reply, ends, call.arguments.get(5).map(AsRef::as_ref))
}

/// Runs RPOPLPUSH or BRPOPLPUSH.
pub(super) fn rpoplpush(call: &mut Call) -> Result<(), Error> {
    move_element(call.keys, call.reply, (End::Right, End::Left), call.arguments.get(3).map(AsRef::as_ref))
}

pub(super) fn lpush(call: &mut Call) -> Result<(), Error> {
    push(call, End::Left)
}

pub(super) fn rpush(call: &mut Call) -> Result<(), Error> {
    push(call, End::Right)
}

pub(super) fn lpushx(call: &mut Call) -> Result<(), Error> {
    push_if_exists(call, End::Left)
}

pub(super) fn rpushx(call: &mut Call) -> Result<(), Error> {
    push_if_exists(call, End::Right)
}

pub(super) fn lpop(call: &mut Call) -> Result<(), Error> {
    pop(call, End::Left)
}

pub(super) fn rpop(call: &mut Call) -> Result<(), Error> {
    pop(call, End::Right)
}

pub(super) fn blpop(call: &mut Call) -> Result<(), Error> {
    blocking_pop(call, End::Left)
}

pub(super) fn brpop(call: &mut Call) -> Result<(), Error> {
    blocking_pop(call, End::Right)
}
