//! The subcommands of XINFO.

use kvd_types::collections::stream::{self, Group, Id};
use kvd_types::collections::{Contents, Direction};
use kvd_types::{Answer, Call, Error, Item, Kind, Operands};

use super::progress::Extent;
use super::ranges::answer_entries;
use super::{NO_SUCH_KEY, answer_entry, answer_id, answer_number, named_group, subcommand_syntax};
use crate::arguments::{integer, is};

/// The default number of entries and pending entries in each list of XINFO STREAM FULL.
const FULL_COUNT_DEFAULT: usize = 10;
/// The typical size of a tree's node, from which `radix-tree-nodes` is estimated.
const NODE_BYTES: usize = 1024;

/// Writes the name of a field, and returns the answer for writing its value.
fn field<'a>(answer: &'a mut Answer, name: &str) -> &'a mut Answer {
    answer.bytes(name.as_bytes());
    answer
}

pub(super) fn consumers(call: &mut Call) -> Result<(), Error> {
    let contents = call.keys.get(0, Kind::Stream)?.ok_or(NO_SUCH_KEY)?;
    let group = &call.arguments[3];
    named_group(contents, call.arguments)?;
    let consumers = stream::consumers(contents, group);
    call.keys.charge(consumers.len())?;

    call.reply.push(Item::Array(consumers.len()));
    let elapsed_ms = |time_ms: u64| call.keys.now_ms().saturating_sub(time_ms).cast_signed();
    for consumer in consumers {
        let (name, consumer) = consumer?;
        call.reply.push(Item::Map(4));
        field(call.reply, "name").bytes(&name);
        field(call.reply, "pending").count(stream::pending_count(contents, group, Some(&name)));
        field(call.reply, "idle").push(Item::Integer(elapsed_ms(consumer.seen_at_ms)));
        field(call.reply, "inactive").push(Item::Integer(consumer.active_at_ms.map_or(-1, elapsed_ms)));
    }
    Ok(())
}

pub(super) fn groups(call: &mut Call) -> Result<(), Error> {
    let contents = call.keys.get(0, Kind::Stream)?.ok_or(NO_SUCH_KEY)?;
    let extent = Extent::of(contents)?;
    let groups = stream::groups(contents);
    call.keys.charge(groups.len())?;

    call.reply.push(Item::Array(groups.len()));
    for group in groups {
        let (name, group) = group?;
        call.reply.push(Item::Map(6));
        field(call.reply, "name").bytes(&name);
        field(call.reply, "consumers").count(stream::consumers(contents, &name).len());
        field(call.reply, "pending").count(stream::pending_count(contents, &name, None));
        progress(call.reply, &extent, group);
    }
    Ok(())
}

fn progress(answer: &mut Answer, extent: &Extent, group: Group) {
    answer_id(field(answer, "last-delivered-id"), group.last_delivered_id);
    field(answer, "entries-read").push(group.entries_read.map_or(Item::Null, |read| Item::Integer(read.cast_signed())));
    field(answer, "lag").push(extent.lag(group).map_or(Item::Null, Item::Integer));
}

pub(super) fn stream(call: &mut Call) -> Result<(), Error> {
    let contents = call.keys.get(0, Kind::Stream)?.ok_or(NO_SUCH_KEY)?;
    let full_count = match &call.arguments[3..] {
        [] => None,
        [full] if is(full, "full") => Some(FULL_COUNT_DEFAULT),
        [full, option, count] if is(full, "full") && is(option, "count") => Some(match integer(count)? {
            0 => usize::MAX,
            count => count.try_into().unwrap_or(FULL_COUNT_DEFAULT),
        }),
        _ => return Err(subcommand_syntax(call.arguments)),
    };

    let extent = Extent::of(contents)?;
    let groups = stream::groups(contents);
    let len = contents.len();

    call.reply.push(Item::Map(if full_count.is_some() { 9 } else { 10 }));
    field(call.reply, "length").count(len);
    // Clients expect these two fields. They describe the stream's B+tree, in which each entry is a key.
    field(call.reply, "radix-tree-keys").count(len);
    field(call.reply, "radix-tree-nodes").count(contents.node_bytes().div_ceil(NODE_BYTES));
    answer_id(field(call.reply, "last-generated-id"), extent.header.last_id);
    answer_id(field(call.reply, "max-deleted-entry-id"), extent.header.max_deleted_id);
    answer_number(field(call.reply, "entries-added"), extent.header.entries_added);
    answer_id(field(call.reply, "recorded-first-entry-id"), extent.first_id);

    let Some(count) = full_count else {
        field(call.reply, "groups").count(groups.len());
        for (name, direction) in [("first-entry", Direction::Forward), ("last-entry", Direction::Backward)] {
            match stream::entries(contents, 0..len, direction).next().transpose()? {
                Some((id, fields)) => answer_entry(field(call.reply, name), id, Some(fields)),
                None => field(call.reply, name).push(Item::Null),
            }
        }
        return Ok(());
    };

    answer_entries(call.keys, contents, 0..len, count, Direction::Forward, field(call.reply, "entries"))?;
    call.keys.charge(groups.len())?;
    field(call.reply, "groups").push(Item::Array(groups.len()));
    for group in groups {
        let (name, group) = group?;
        call.reply.push(Item::Map(7));
        field(call.reply, "name").bytes(&name);
        progress(call.reply, &extent, group);
        pending_entries(call.keys, contents, &name, None, count, call.reply)?;
        full_consumers(call.keys, contents, &name, count, field(call.reply, "consumers"))?;
    }
    Ok(())
}

fn full_consumers(
    operands: &Operands<'_>,
    contents: &Contents,
    group: &[u8],
    count: usize,
    answer: &mut Answer,
) -> Result<(), Error> {
    let consumers = stream::consumers(contents, group);
    operands.charge(consumers.len())?;

    answer.push(Item::Array(consumers.len()));
    for consumer in consumers {
        let (name, consumer) = consumer?;
        answer.push(Item::Map(5));
        field(answer, "name").bytes(&name);
        answer_number(field(answer, "seen-time"), consumer.seen_at_ms);
        field(answer, "active-time").push(Item::Integer(consumer.active_at_ms.map_or(-1, u64::cast_signed)));
        pending_entries(operands, contents, group, Some(&name), count, answer)?;
    }
    Ok(())
}

/// Writes the number of a group's or consumer's pending entries, and the first `count` of them.
fn pending_entries(
    operands: &Operands<'_>,
    contents: &Contents,
    group: &[u8],
    consumer: Option<&[u8]>,
    count: usize,
    answer: &mut Answer,
) -> Result<(), Error> {
    let all = stream::pending_entries(contents, group, consumer, Id::MIN, Id::MAX);
    field(answer, "pel-count").count(all.len());

    let listed = all.take(count);
    operands.charge(listed.len())?;
    field(answer, "pending").push(Item::Array(listed.len()));
    for pending in listed {
        let pending = pending?;
        answer.push(Item::Array(if consumer.is_none() { 4 } else { 3 }));
        answer_id(answer, pending.id);
        if consumer.is_none() {
            answer.bytes(pending.consumer);
        }
        answer_number(answer, pending.delivered_at_ms);
        answer_number(answer, pending.delivery_count);
    }
    Ok(())
}
