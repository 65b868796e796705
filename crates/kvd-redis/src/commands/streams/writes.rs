//! Commands that add or remove entries, or change a stream's header.

use kvd_types::collections::stream::{self, Header, Id};
use kvd_types::{Call, Error, Item, Kind};

use super::ids::{self, NewId};
use super::trim::Trim;
use super::{NO_SUCH_KEY, answer_id};
use crate::arguments::{SYNTAX, integer, invalid, is, wrong_arity};

pub(super) fn xadd(call: &mut Call) -> Result<(), Error> {
    let mut trim = Trim::default();
    let mut may_create = true;
    let mut new_id = None;
    let mut rest = &call.arguments[2..];
    while new_id.is_none() {
        if !trim.parse_option(&mut rest)? {
            match rest.split_off_first() {
                None => break,
                Some(option) if is(option, "nomkstream") => may_create = false,
                Some(id) => new_id = Some(NewId::parse(id)?),
            }
        }
    }

    trim.check(false)?;
    let new_id = match new_id {
        Some(new_id) if !rest.is_empty() && rest.len().is_multiple_of(2) => new_id,
        _ => return Err(wrong_arity(&call.arguments[0])),
    };
    if new_id == NewId::Explicit(Id::MIN) {
        return Err(invalid("ERR The ID specified in XADD must be greater than 0-0"));
    }
    if !may_create && call.keys.get(0, Kind::Stream)?.is_none() {
        call.reply.push(Item::Null);
        return Ok(());
    }

    let now_ms = call.keys.now_ms();
    let draft = call.keys.edit(0, Kind::Stream)?;
    let id = new_id.after(stream::header(draft)?.last_id, now_ms)?;
    stream::put_entry(draft, id, rest);
    draft.notify("xadd");
    trim.apply(draft)?;
    answer_id(call.reply, id);
    Ok(())
}

pub(super) fn xtrim(call: &mut Call) -> Result<(), Error> {
    let mut trim = Trim::default();
    let mut rest = &call.arguments[2..];
    while trim.parse_option(&mut rest)? {}
    if !rest.is_empty() {
        return Err(SYNTAX);
    }
    trim.check(true)?;

    let exists = call.keys.get(0, Kind::Stream)?.is_some();
    call.reply.count(if exists { trim.apply(call.keys.edit(0, Kind::Stream)?)? } else { 0 });
    Ok(())
}

pub(super) fn xdel(call: &mut Call) -> Result<(), Error> {
    let mut removed = 0;
    if call.keys.get(0, Kind::Stream)?.is_some() {
        let ids: Vec<Id> = call.arguments[2..].iter().map(|id| ids::explicit(id)).collect::<Result<_, _>>()?;
        let draft = call.keys.edit(0, Kind::Stream)?;
        removed = stream::remove_entries(draft, ids)?;
        if removed > 0 {
            draft.notify("xdel");
        }
    }
    call.reply.count(removed);
    Ok(())
}

pub(super) fn xsetid(call: &mut Call) -> Result<(), Error> {
    let last_id = ids::explicit(&call.arguments[2])?;
    let mut entries_added = None;
    let mut max_deleted_id = Id::MIN;
    for option in call.arguments[3..].chunks(2) {
        match option {
            [name, count] if is(name, "entriesadded") => {
                entries_added =
                    Some(u64::try_from(integer(count)?).map_err(|_| invalid("ERR entries_added must be positive"))?);
            }
            [name, id] if is(name, "maxdeletedid") => {
                max_deleted_id = ids::explicit(id)?;
                if last_id < max_deleted_id {
                    return Err(invalid(
                        "ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id",
                    ));
                }
            }
            _ => return Err(SYNTAX),
        }
    }

    let contents = call.keys.get(0, Kind::Stream)?.ok_or(NO_SUCH_KEY)?;
    let old = stream::header(contents)?;
    let entries_added = entries_added.unwrap_or(old.entries_added);
    if last_id < old.max_deleted_id {
        return Err(invalid("ERR The ID specified in XSETID is smaller than current max_deleted_entry_id"));
    } else if stream::entry_ranks(contents, Id::MIN, last_id).end < contents.len() {
        return Err(invalid("ERR The ID specified in XSETID is smaller than the target stream top item"));
    } else if entries_added < contents.len() as u64 {
        return Err(invalid("ERR The entries_added specified in XSETID is smaller than the target stream length"));
    }

    let max_deleted_id = if max_deleted_id == Id::MIN { old.max_deleted_id } else { max_deleted_id };
    let draft = call.keys.edit(0, Kind::Stream)?;
    stream::set_header(draft, Header { last_id, entries_added, max_deleted_id });
    draft.notify("xsetid");
    call.reply.ok();
    Ok(())
}
