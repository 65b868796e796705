//! The subcommands of XINFO.

use kvd_types::collections::stream::{self, Group, Id};
use kvd_types::collections::{Contents, Direction};
use kvd_types::{Answer, Error, Item, Kind, Operands};

use super::progress::Extent;
use super::ranges::answer_entries;
use super::{NO_SUCH_KEY, answer_entry, answer_id, answer_number, named_group, subcommand_syntax};
use crate::arguments::{Arguments, integer, is};

/// The default number of entries and pending entries in each list of XINFO STREAM FULL.
const FULL_COUNT_DEFAULT: usize = 10;
/// The typical size of a tree's node, from which `radix-tree-nodes` is estimated.
const NODE_BYTES: usize = 1024;

/// Writes the name of a field, and returns the answer for writing its value.
fn field<'a>(answer: &'a mut Answer, name: &str) -> &'a mut Answer {
    answer.bytes(name.as_bytes());
    answer
}

pub(super) fn consumers(
    operands: &mut Operands<'_>,
    arguments: Arguments<'_, '_>,
    answer: &mut Answer,
) -> Result<(), Error> {
    let (contents, group) = (operands.get(0, Kind::Stream)?.ok_or(NO_SUCH_KEY)?, &arguments[3]);
    named_group(contents, arguments)?;
    let consumers = stream::consumers(contents, group);
    operands.charge(consumers.len())?;
    answer.push(Item::Array(consumers.len()));
    let elapsed_ms = |time_ms: u64| operands.now_ms().saturating_sub(time_ms).cast_signed();
    for consumer in consumers {
        let (name, consumer) = consumer?;
        answer.push(Item::Map(4));
        field(answer, "name").bytes(&name);
        field(answer, "pending").count(stream::pending_count(contents, group, Some(&name)));
        field(answer, "idle").push(Item::Integer(elapsed_ms(consumer.seen_at_ms)));
        field(answer, "inactive").push(Item::Integer(consumer.active_at_ms.map_or(-1, elapsed_ms)));
    }
    Ok(())
}

pub(super) fn groups(operands: &mut Operands<'_>, _: Arguments<'_, '_>, answer: &mut Answer) -> Result<(), Error> {
    let contents = operands.get(0, Kind::Stream)?.ok_or(NO_SUCH_KEY)?;
    let (extent, groups) = (Extent::of(contents)?, stream::groups(contents));
    operands.charge(groups.len())?;
    answer.push(Item::Array(groups.len()));
    for group in groups {
        let (name, group) = group?;
        answer.push(Item::Map(6));
        field(answer, "name").bytes(&name);
        field(answer, "consumers").count(stream::consumers(contents, &name).len());
        field(answer, "pending").count(stream::pending_count(contents, &name, None));
        progress(answer, &extent, group);
    }
    Ok(())
}

fn progress(answer: &mut Answer, extent: &Extent, group: Group) {
    answer_id(field(answer, "last-delivered-id"), group.last_delivered_id);
    field(answer, "entries-read").push(group.entries_read.map_or(Item::Null, |read| Item::Integer(read.cast_signed())));
    field(answer, "lag").push(extent.lag(group).map_or(Item::Null, Item::Integer));
}

pub(super) fn stream(
    operands: &mut Operands<'_>,
    arguments: Arguments<'_, '_>,
    answer: &mut Answer,
) -> Result<(), Error> {
    let contents = operands.get(0, Kind::Stream)?.ok_or(NO_SUCH_KEY)?;
    let full_count = match &arguments[3..] {
        [] => None,
        [full] if is(full, "full") => Some(FULL_COUNT_DEFAULT),
        [full, option, count] if is(full, "full") && is(option, "count") => Some(match integer(count)? {
            0 => usize::MAX,
            count => count.try_into().unwrap_or(FULL_COUNT_DEFAULT),
        }),
        _ => return Err(subcommand_syntax(arguments)),
    };
    let (extent, groups, len) = (Extent::of(contents)?, stream::groups(contents), contents.len());
    answer.push(Item::Map(if full_count.is_some() { 9 } else { 10 }));
    field(answer, "length").count(len);
    // Clients expect these two fields. They describe the stream's B+tree, in which each entry is a key.
    field(answer, "radix-tree-keys").count(len);
    field(answer, "radix-tree-nodes").count(contents.node_bytes().div_ceil(NODE_BYTES));
    answer_id(field(answer, "last-generated-id"), extent.header.last_id);
    answer_id(field(answer, "max-deleted-entry-id"), extent.header.max_deleted_id);
    answer_number(field(answer, "entries-added"), extent.header.entries_added);
    answer_id(field(answer, "recorded-first-entry-id"), extent.first_id);
    let Some(count) = full_count else {
        field(answer, "groups").count(groups.len());
        for (name, direction) in [("first-entry", Direction::Forward), ("last-entry", Direction::Backward)] {
            match stream::entries(contents, 0..len, direction).next().transpose()? {
                Some((id, fields)) => answer_entry(field(answer, name), id, Some(fields)),
                None => field(answer, name).push(Item::Null),
            }
        }
        return Ok(());
    };
    answer_entries(operands, contents, 0..len, count, Direction::Forward, field(answer, "entries"))?;
    operands.charge(groups.len())?;
    field(answer, "groups").push(Item::Array(groups.len()));
    for group in groups {
        let (name, group) = group?;
        answer.push(Item::Map(7));
        field(answer, "name").bytes(&name);
        progress(answer, &extent, group);
        pending_entries(operands, contents, &name, None, count, answer)?;
        full_consumers(operands, contents, &name, count, field(answer, "consumers"))?;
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
