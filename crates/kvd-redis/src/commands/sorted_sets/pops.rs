//! Commands that remove and return the members with the lowest or highest scores.

use std::ops::Range;

use kvd_types::collections::Direction;
use kvd_types::{Answer, Error, Item, Kind, Operands};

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
pub(super) fn pop(
    operands: &mut Operands<'_>,
    arguments: Arguments<'_, '_>,
    answer: &mut Answer,
    direction: Direction,
) -> Result<(), Error> {
    let wanted = match &arguments[2..] {
        [] => None,
        [count] => Some(at_least(0, count, NOT_POSITIVE)?),
        _ => return Err(SYNTAX),
    };
    let count = first_with_members(operands)?.map_or(0, |(_, len)| len.min(wanted.unwrap_or(1)));
    answer.push(if wanted.is_some() { Item::Pairs(count) } else { Item::Array(2 * count) });
    take(operands, 0, count, direction, &mut |name, score| member(answer, name, score, true))
}

/// Runs BZPOPMIN or BZPOPMAX.
pub(super) fn blocking_pop(
    operands: &mut Operands<'_>,
    arguments: Arguments<'_, '_>,
    answer: &mut Answer,
    direction: Direction,
) -> Result<(), Error> {
    let timeout = timeout(&arguments[arguments.len() - 1])?;
    let Some((at, _)) = first_with_members(operands)? else {
        wait(answer, timeout);
        return Ok(());
    };
    answer.push(Item::Array(3));
    answer.bytes(&arguments[1 + at]);
    take(operands, at, 1, direction, &mut |name, score| member(answer, name, score, true))
}

/// Returns the positions of the keys of ZMPOP or BZMPOP, whose number is at `count_at`.
pub(super) fn key_positions(arguments: Arguments<'_, '_>, count_at: usize) -> Result<Range<usize>, Error> {
    let count = at_least(1, &arguments[count_at], invalid("ERR numkeys should be greater than 0"))?;
    let end = (count_at + 1).saturating_add(count);
    if end < arguments.len() { Ok(count_at + 1..end) } else { Err(SYNTAX) }
}

/// Runs ZMPOP or BZMPOP.
pub(super) fn multi_pop(
    operands: &mut Operands<'_>,
    arguments: Arguments<'_, '_>,
    answer: &mut Answer,
    blocks: bool,
) -> Result<(), Error> {
    let keys = key_positions(arguments, 1 + usize::from(blocks))?;
    let direction = match &arguments[keys.end] {
        end if is(end, "min") => Direction::Forward,
        end if is(end, "max") => Direction::Backward,
        _ => return Err(SYNTAX),
    };
    let wanted = match &arguments[keys.end + 1..] {
        [] => 1,
        [option, count, rest @ ..] if is(option, "count") => {
            let count = at_least(1, count, invalid("ERR count should be greater than 0"))?;
            if rest.is_empty() { count } else { return Err(SYNTAX) }
        }
        _ => return Err(SYNTAX),
    };
    let timeout = blocks.then(|| timeout(&arguments[1])).transpose()?;
    let Some((at, len)) = first_with_members(operands)? else {
        match timeout {
            Some(timeout) => wait(answer, timeout),
            None => answer.push(Item::NullArray),
        }
        return Ok(());
    };
    answer.push(Item::Array(2));
    answer.bytes(&arguments[keys.start + at]);
    answer.push(Item::Array(wanted.min(len)));
    take(operands, at, wanted.min(len), direction, &mut |name, score| {
        answer.push(Item::Array(2));
        member(answer, name, score, true);
    })
}
