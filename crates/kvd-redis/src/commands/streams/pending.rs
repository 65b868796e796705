//! Commands that list or acknowledge pending entries.

use kvd_types::collections::stream;
use kvd_types::{Answer, Error, Item, Kind, Operands};

use super::{answer_id, answer_number, ids, stream_and_group};
use crate::arguments::{Arguments, SYNTAX, integer, is};

pub(super) fn xack(
    operands: &mut Operands<'_>,
    arguments: Arguments<'_, '_>,
    answer: &mut Answer,
) -> Result<(), Error> {
    let (group, mut count) = (&arguments[2], 0);
    if let Some(contents) = operands.get(0, Kind::Stream)?
        && stream::group(contents, group)?.is_some()
    {
        let draft = operands.edit(0, Kind::Stream)?;
        for id in &arguments[3..] {
            count += usize::from(stream::remove_pending(draft, group, ids::explicit(id)?)?);
        }
    }
    answer.count(count);
    Ok(())
}

pub(super) fn xpending(
    operands: &mut Operands<'_>,
    arguments: Arguments<'_, '_>,
    answer: &mut Answer,
) -> Result<(), Error> {
    let (idle_ms_min, rest) = match &arguments[3..] {
        [] => return summary(operands, arguments, answer),
        rest if !(3..=6).contains(&rest.len()) => return Err(SYNTAX),
        [option, ms, rest @ ..] if is(option, "idle") => (integer(ms)?.max(0).cast_unsigned(), rest),
        rest => (0, rest),
    };
    let [start, end, count, rest @ ..] = rest else { return Err(SYNTAX) };
    let count_max = integer(count)?.max(0) as usize;
    let (first, last) = (ids::interval_start(start)?, ids::interval_end(end)?);
    let (contents, _) = stream_and_group(operands, 0, &arguments[1], &arguments[2], "")?;
    let (array, mut count) = (answer.open(Item::Array), 0);
    for pending in stream::pending_entries(contents, &arguments[2], rest.first().map(|name| &name[..]), first, last) {
        if count == count_max {
            break;
        }
        operands.charge(1)?;
        let pending = pending?;
        let idle_ms = operands.now_ms().saturating_sub(pending.delivered_at_ms);
        if idle_ms >= idle_ms_min {
            answer.push(Item::Array(4));
            answer_id(answer, pending.id);
            answer.bytes(pending.consumer);
            answer_number(answer, idle_ms);
            answer_number(answer, pending.delivery_count);
            count += 1;
        }
    }
    answer.close(array, count);
    Ok(())
}

fn summary(operands: &Operands<'_>, arguments: Arguments<'_, '_>, answer: &mut Answer) -> Result<(), Error> {
    let group = &arguments[2];
    let (contents, _) = stream_and_group(operands, 0, &arguments[1], group, "")?;
    answer.push(Item::Array(4));
    answer.count(stream::pending_count(contents, group, None));
    let Some((first, last)) = stream::pending_bounds(contents, group)? else {
        [Item::Null, Item::Null, Item::NullArray].into_iter().for_each(|item| answer.push(item));
        return Ok(());
    };
    answer_id(answer, first);
    answer_id(answer, last);
    let consumers = stream::consumers(contents, group);
    operands.charge(consumers.len())?;
    let (array, mut len) = (answer.open(Item::Array), 0);
    for consumer in consumers {
        let (name, _) = consumer?;
        if let count @ 1.. = stream::pending_count(contents, group, Some(&name)) {
            answer.push(Item::Array(2));
            answer.bytes(&name);
            answer.bytes(count.to_string().as_bytes());
            len += 1;
        }
    }
    answer.close(array, len);
    Ok(())
}
