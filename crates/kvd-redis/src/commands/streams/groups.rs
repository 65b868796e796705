//! The subcommands of XGROUP.

use kvd_types::collections::Contents;
use kvd_types::collections::stream::{self, Group, Id};
use kvd_types::{Call, Error, Kind, Operands};

use super::PENDING_EDIT_COST;
use super::{check_name, ids, named_group, subcommand_syntax, touch_consumer};
use crate::arguments::{Arguments, integer, invalid, is};

fn existing<'o>(operands: &'o Operands<'_>) -> Result<&'o Contents, Error> {
    operands.get(0, Kind::Stream)?.ok_or(invalid(
        "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM \
         option to create an empty stream automatically.",
    ))
}

/// Returns whether the options include MKSTREAM, and the argument of ENTRIESREAD.
fn options(arguments: Arguments<'_, '_>, allows_mkstream: bool) -> Result<(bool, Option<u64>), Error> {
    let mut has_mkstream = false;
    let mut entries_read = None;
    let mut rest = &arguments[5..];
    while let Some(option) = rest.split_off_first() {
        match rest {
            _ if allows_mkstream && is(option, "mkstream") => has_mkstream = true,
            [count, after @ ..] if is(option, "entriesread") => match integer(count)? {
                ..-1 => return Err(invalid("ERR value for ENTRIESREAD must be positive or -1")),
                count => {
                    entries_read = count.try_into().ok();
                    rest = after;
                }
            },
            _ => return Err(subcommand_syntax(arguments)),
        }
    }
    Ok((has_mkstream, entries_read))
}

pub(super) fn create(call: &mut Call) -> Result<(), Error> {
    let (has_mkstream, entries_read) = options(call.arguments, true)?;
    if !has_mkstream {
        existing(call.keys)?;
    }
    let draft = call.keys.edit(0, Kind::Stream)?;
    if call.arguments.len() > 8 {
        return Err(subcommand_syntax(call.arguments));
    }

    let name = &call.arguments[3];
    let id = &call.arguments[4][..];
    let last_delivered_id = if id == b"$" { stream::header(draft)?.last_id } else { ids::explicit(id)? };
    if stream::group(draft, name)?.is_some() {
        return Err(invalid("BUSYGROUP Consumer Group name already exists"));
    }
    check_name("group", name)?;

    stream::put_group(draft, name, Group { last_delivered_id, entries_read });
    draft.notify("xgroup-create");
    call.reply.ok();
    Ok(())
}

pub(super) fn set_id(call: &mut Call) -> Result<(), Error> {
    let (_, entries_read) = options(call.arguments, false)?;
    named_group(existing(call.keys)?, call.arguments)?;
    if call.arguments.len() > 7 {
        return Err(subcommand_syntax(call.arguments));
    }

    let draft = call.keys.edit(0, Kind::Stream)?;
    let id = &call.arguments[4][..];
    let last_delivered_id = if id == b"$" { stream::header(draft)?.last_id } else { ids::explicit_or_extreme(id, 0)? };
    stream::put_group(draft, &call.arguments[3], Group { last_delivered_id, entries_read });
    draft.notify("xgroup-setid");
    call.reply.ok();
    Ok(())
}

pub(super) fn destroy(call: &mut Call) -> Result<(), Error> {
    let contents = existing(call.keys)?;
    let group = &call.arguments[3];

    let exists = stream::group(contents, group)?.is_some();
    if exists {
        let consumers = stream::consumers(contents, group);
        call.keys.charge(consumers.len())?;
        for (consumer, _) in consumers.collect::<Result<Vec<_>, _>>()? {
            remove_consumer(call.keys, group, &consumer)?;
        }

        let draft = call.keys.edit(0, Kind::Stream)?;
        stream::remove_group(draft, group);
        draft.notify("xgroup-destroy");
    }
    call.reply.count(exists.into());
    Ok(())
}

pub(super) fn create_consumer(call: &mut Call) -> Result<(), Error> {
    let contents = existing(call.keys)?;
    let group = &call.arguments[3];
    let consumer = &call.arguments[4];
    let now_ms = call.keys.now_ms();
    named_group(contents, call.arguments)?;

    let is_new = stream::consumer(contents, group, consumer)?.is_none();
    if is_new {
        touch_consumer(call.keys.edit(0, Kind::Stream)?, group, consumer, now_ms, false)?;
    }
    call.reply.count(is_new.into());
    Ok(())
}

pub(super) fn delete_consumer(call: &mut Call) -> Result<(), Error> {
    let contents = existing(call.keys)?;
    let group = &call.arguments[3];
    let consumer = &call.arguments[4];
    named_group(contents, call.arguments)?;

    let mut pending_count = 0;
    if stream::consumer(contents, group, consumer)?.is_some() {
        pending_count = remove_consumer(call.keys, group, consumer)?;
        call.keys.edit(0, Kind::Stream)?.notify("xgroup-delconsumer");
    }
    call.reply.count(pending_count);
    Ok(())
}

/// Removes a consumer and its pending entries, and returns their number.
fn remove_consumer(operands: &mut Operands<'_>, group: &[u8], consumer: &[u8]) -> Result<usize, Error> {
    let pending = stream::pending_entries(existing(operands)?, group, Some(consumer), Id::MIN, Id::MAX);
    operands.charge(PENDING_EDIT_COST * pending.len())?;
    let ids = pending.map(|pending| Ok(pending?.id)).collect::<Result<Vec<_>, Error>>()?;

    let draft = operands.edit(0, Kind::Stream)?;
    for id in &ids {
        stream::remove_pending(draft, group, *id)?;
    }
    stream::remove_consumer(draft, group, consumer);
    Ok(ids.len())
}
