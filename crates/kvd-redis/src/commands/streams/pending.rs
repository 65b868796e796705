//! Commands that list or acknowledge pending entries.

use kvd_types::collections::stream;
use kvd_types::{Call, Error, Item, Kind};

use super::{answer_id, answer_number, ids, stream_and_group};
use crate::arguments::{SYNTAX, integer, is};

pub(super) fn xack(call: &mut Call) -> Result<(), Error> {
    let group = &call.arguments[2];
    let mut count = 0;
    if let Some(contents) = call.keys.get(0, Kind::Stream)?
        && stream::group(contents, group)?.is_some()
    {
        let draft = call.keys.edit(0, Kind::Stream)?;
        for id in &call.arguments[3..] {
            count += usize::from(stream::remove_pending(draft, group, ids::explicit(id)?)?);
        }
    }
    call.reply.count(count);
    Ok(())
}

pub(super) fn xpending(call: &mut Call) -> Result<(), Error> {
    let (idle_ms_min, rest) = match &call.arguments[3..] {
        [] => return summary(call),
        rest if !(3..=6).contains(&rest.len()) => return Err(SYNTAX),
        [option, ms, rest @ ..] if is(option, "idle") => (integer(ms)?.max(0).cast_unsigned(), rest),
        rest => (0, rest),
    };
    let [start, end, count, rest @ ..] = rest else { return Err(SYNTAX) };
    let count_max = integer(count)?.max(0) as usize;
    let first = ids::interval_start(start)?;
    let last = ids::interval_end(end)?;
    let consumer = rest.first().map(|name| &name[..]);
    let (contents, _) = stream_and_group(call.keys, 0, &call.arguments[1], &call.arguments[2], "")?;

    let array = call.reply.open(Item::Array);
    let mut count = 0;
    for pending in stream::pending_entries(contents, &call.arguments[2], consumer, first, last) {
        if count == count_max {
            break;
        }
        call.keys.charge(1)?;

        let pending = pending?;
        let idle_ms = call.keys.now_ms().saturating_sub(pending.delivered_at_ms);
        if idle_ms >= idle_ms_min {
            call.reply.push(Item::Array(4));
            answer_id(call.reply, pending.id);
            call.reply.bytes(pending.consumer);
            answer_number(call.reply, idle_ms);
            answer_number(call.reply, pending.delivery_count);
            count += 1;
        }
    }
    call.reply.close(array, count);
    Ok(())
}

fn summary(call: &mut Call) -> Result<(), Error> {
    let group = &call.arguments[2];
    let (contents, _) = stream_and_group(call.keys, 0, &call.arguments[1], group, "")?;

    call.reply.push(Item::Array(4));
    call.reply.count(stream::pending_count(contents, group, None));
    let Some((first, last)) = stream::pending_bounds(contents, group)? else {
        call.reply.push(Item::Null);
        call.reply.push(Item::Null);
        call.reply.push(Item::NullArray);
        return Ok(());
    };
    answer_id(call.reply, first);
    answer_id(call.reply, last);

    let consumers = stream::consumers(contents, group);
    call.keys.charge(consumers.len())?;
    let array = call.reply.open(Item::Array);
    let mut len = 0;
    for consumer in consumers {
        let (name, _) = consumer?;
        if let count @ 1.. = stream::pending_count(contents, group, Some(&name)) {
            call.reply.push(Item::Array(2));
            call.reply.bytes(&name);
            call.reply.bytes(count.to_string().as_bytes());
            len += 1;
        }
    }
    call.reply.close(array, len);
    Ok(())
}
