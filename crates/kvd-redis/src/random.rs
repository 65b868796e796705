//! Chooses random members, for HRANDFIELD, SRANDMEMBER, ZRANDMEMBER and SPOP.

use std::collections::BTreeMap;

use kvd_types::collections::Contents;
use kvd_types::{Answer, Call, Error, Item, Kind, Operands};

use crate::arguments::{SYNTAX, invalid, is, signed_count};
use crate::members::{WriteValue, charge_all, charge_bytes};

/// Returns the ranks below `len` in random order. It is a Fisher-Yates shuffle that stores only the displaced ranks, so its cost
/// depends on the number of ranks taken.
pub(crate) fn shuffled_ranks(operands: &Operands, len: usize) -> impl Iterator<Item = usize> {
    let mut displaced = BTreeMap::new();
    (0..len).rev().map(move |last| {
        let chosen = operands.random_below(last + 1);
        let replacement = displaced.remove(&last).unwrap_or(last);
        if chosen == last { replacement } else { displaced.insert(chosen, replacement).unwrap_or(chosen) }
    })
}

/// Runs `key [count [KEYWORD]]`. `values` has the keyword that asks for values, and is `None` for a set.
pub(crate) fn random_members(call: &mut Call, kind: Kind, values: Option<(&str, WriteValue)>) -> Result<(), Error> {
    if values.is_none() && call.arguments.len() > 3 {
        return Err(SYNTAX);
    }
    let Some(count) = call.arguments.get(2) else {
        match call.keys.get(0, kind)? {
            Some(contents) => write_sample(call.keys, contents, 1, true, None, call.reply)?,
            None => call.reply.push(Item::Null),
        }
        return Ok(());
    };

    let count = signed_count(count)?;
    let write_value = match (&call.arguments[3..], values) {
        ([], _) => None,
        ([word], Some((keyword, write_value))) if is(word, keyword) => Some(write_value),
        _ => return Err(SYNTAX),
    };
    if write_value.is_some() && count.abs() > i64::MAX / 2 {
        return Err(invalid("ERR value is out of range"));
    }

    let Some(contents) = call.keys.get(0, kind)? else {
        call.reply.push(Item::Array(0));
        return Ok(());
    };
    let may_repeat = count < 0;
    let available =
        if may_repeat { usize::MAX } else { contents.len() - contents.fields_expired_by(call.keys.now_ms()) };
    let count = available.min(count.unsigned_abs() as usize);
    call.reply.push(if write_value.is_some() { Item::Pairs(count) } else { Item::Array(count) });
    write_sample(call.keys, contents, count, may_repeat, write_value, call.reply)
}

/// Writes `count` unexpired members. Unless they may repeat, the collection must have that many.
fn write_sample(
    operands: &Operands,
    contents: &Contents,
    count: usize,
    may_repeat: bool,
    write_value: Option<WriteValue>,
    answer: &mut Answer,
) -> Result<(), Error> {
    operands.charge(count)?;
    let len = contents.len();
    let now_ms = operands.now_ms();

    // An expired field is drawn again, which would take many attempts if most fields have expired.
    let candidates =
        (contents.fields_expired_by(now_ms) > len / 2).then(|| unexpired_ranks(operands, contents)).transpose()?;
    let choices = candidates.as_ref().map_or(len, Vec::len);
    let mut shuffled = shuffled_ranks(operands, choices);
    let mut ascending = 0..choices;

    let mut written = 0;
    while written < count && !answer.is_incomplete() {
        let choice = if may_repeat {
            Some(operands.random_below(choices))
        } else if count == choices {
            ascending.next()
        } else {
            shuffled.next()
        };
        let choice = choice.expect("the collection has enough members");
        let rank = candidates.as_ref().map_or(choice, |ranks| ranks[choice]);

        let mut member = contents.members(rank..rank + 1);
        let (name, value) = member.next_pair().expect("the rank is in range");
        if !contents.field_has_expired(name, now_ms) {
            charge_bytes(operands, name.len() + write_value.map_or(0, |_| value.len()))?;
            answer.bytes(name);
            if let Some(write_value) = write_value {
                write_value(answer, value);
            }
            written += 1;
        }
    }
    Ok(())
}

fn unexpired_ranks(operands: &Operands, contents: &Contents) -> Result<Vec<usize>, Error> {
    charge_all(operands, contents)?;
    let mut members = contents.members(0..contents.len());
    let is_unexpired =
        |_: &usize| members.next_pair().is_some_and(|(name, _)| !contents.field_has_expired(name, operands.now_ms()));
    Ok((0..contents.len()).filter(is_unexpired).collect())
}
