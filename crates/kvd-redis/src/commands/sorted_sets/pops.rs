//! Commands that remove and return the members with the lowest or highest scores.

use std::ops::Range;

use kvd_types::collections::Direction;
use kvd_types::{Call, Error, Item, Kind, Operands};

use super::member;
use crate::arguments::{Arguments, NOT_POSITIVE, SYNTAX, at_least, invalid, is, timeout};
use crate::members::{charge_share, wait};

/// Returns the position and the length of the first key that exists.
fn first_with_members(operands: &Operands<'_>) -> Result<Option<(usize, usize)>, Error> {
    for at in 0..operands.count() {
        if let Some(set) = operands.get(at, Kind::SortedSet)? {
            return Ok(Some((at, set.len())));
        }
    }
    Ok(None)
}

/// Removes `count` members, which must exist, and passes them to `visit`. Popping forward starts at the lowest score.
fn take(
    operands: &mut Operands<'_>,
    at: usize,
    count: usize,
    direction: Direction,
    visit: &mut dyn FnMut(&[u8], f64),
) -> Result<(), Error> {
    if count == 0 {
        return Ok(());
    }

    charge_share(operands, operands.get(at, Kind::SortedSet)?, count)?;
    let draft = operands.edit(at, Kind::SortedSet)?;
    let (ranks, event) = match direction {
        Direction::Forward => (0..count, "zpopmin"),
        Direction::Backward => (draft.len() - count..draft.len(), "zpopmax"),
    };

    {
        let mut pairs = draft.by_score(ranks.clone(), direction);
        while let Some((name, score)) = pairs.next_pair() {
            visit(name, score);
        }
    }

    draft.cut(ranks);
    draft.notify(event);
    Ok(())
}

/// Runs ZPOPMIN or ZPOPMAX.
pub(super) fn pop(call: &mut Call, direction: Direction) -> Result<(), Error> {
    let count_max = match &call.arguments[2..] {
        [] => None,
        [count] => Some(at_least(0, count, NOT_POSITIVE)?),
        _ => return Err(SYNTAX),
    };

    let count = first_with_members(call.keys)?.map_or(0, |(_, len)| len.min(count_max.unwrap_or(1)));
    call.reply.push(if count_max.is_some() { Item::Pairs(count) } else { Item::Array(2 * count) });
    take(call.keys, 0, count, direction, &mut |name, score| member(call.reply, name, score, true))
}

/// Runs BZPOPMIN or BZPOPMAX.
pub(super) fn blocking_pop(call: &mut Call, direction: Direction) -> Result<(), Error> {
    let timeout = timeout(&call.arguments[call.arguments.len() - 1])?;
    let Some((at, _)) = first_with_members(call.keys)? else {
        wait(call.reply, timeout);
        return Ok(());
    };

    call.reply.push(Item::Array(3));
    call.reply.bytes(&call.arguments[1 + at]);
    take(call.keys, at, 1, direction, &mut |name, score| member(call.reply, name, score, true))
}

/// Returns the positions of the keys of ZMPOP or BZMPOP, whose number is at `count_at`.
pub(super) fn key_positions(arguments: Arguments<'_, '_>, count_at: usize) -> Result<Range<usize>, Error> {
    let count = at_least(1, &arguments[count_at], invalid("ERR numkeys should be greater than 0"))?;
    let end = (count_at + 1).saturating_add(count);
    if end < arguments.len() { Ok(count_at + 1..end) } else { Err(SYNTAX) }
}

/// Runs ZMPOP or BZMPOP.
pub(super) fn multi_pop(call: &mut Call, blocks: bool) -> Result<(), Error> {
    let keys = key_positions(call.arguments, 1 + usize::from(blocks))?;
    let direction = match &call.arguments[keys.end] {
        end if is(end, "min") => Direction::Forward,
        end if is(end, "max") => Direction::Backward,
        _ => return Err(SYNTAX),
    };
    let count_max = match &call.arguments[keys.end + 1..] {
        [] => 1,
        [option, count, rest @ ..] if is(option, "count") => {
            let count = at_least(1, count, invalid("ERR count should be greater than 0"))?;
            if rest.is_empty() { count } else { return Err(SYNTAX) }
        }
        _ => return Err(SYNTAX),
    };
    let timeout = blocks.then(|| timeout(&call.arguments[1])).transpose()?;

    let Some((at, len)) = first_with_members(call.keys)? else {
        match timeout {
            Some(timeout) => wait(call.reply, timeout),
            None => call.reply.push(Item::NullArray),
        }
        return Ok(());
    };

    call.reply.push(Item::Array(2));
    call.reply.bytes(&call.arguments[keys.start + at]);
    call.reply.push(Item::Array(count_max.min(len)));
    take(call.keys, at, count_max.min(len), direction, &mut |name, score| {
        call.reply.push(Item::Array(2));
        member(call.reply, name, score, true);
    })
}
