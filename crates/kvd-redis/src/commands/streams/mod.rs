//! The commands on streams. [`kvd_types::collections::stream`] defines how a stream is stored.

mod claims;
mod groups;
mod ids;
mod info;
mod pending;
mod progress;
mod ranges;
mod reads;
mod table;
mod trim;
mod writes;

use kvd_types::collections::stream::{self, Consumer, Fields, Group, Id, NAME_BYTES_MAX};
use kvd_types::collections::{Contents, Draft};
use kvd_types::{Answer, Error, Item, Kind, Operands};

pub(super) use self::table::COMMANDS;
use crate::arguments::{Arguments, invalid};
use crate::members::charge_bytes;

const NO_SUCH_KEY: Error = invalid("ERR no such key");

/// Changing a pending entry takes as long as visiting this many members.
const PENDING_EDIT_COST: usize = 8;

/// How often a consumer that gets no entries has its seen time stored. Each update is a write that wakes the stream's blocked
/// readers, so updating it on every attempt would make idle consumers wake each other in a loop.
const SEEN_TIME_STEP_MS: u64 = 5_000;

/// Returns an argument as text that fits into the single line of an error reply.
fn printable(argument: &[u8]) -> String {
    String::from_utf8_lossy(argument).replace(['\r', '\n'], " ")
}

fn subcommand_syntax(arguments: Arguments<'_, '_>) -> Error {
    let command = printable(&arguments[0]).to_uppercase();
    let subcommand = printable(&arguments[1]);
    Error::Invalid(
        format!("ERR unknown subcommand or wrong number of arguments for '{subcommand}'. Try {command} HELP.").into(),
    )
}

/// Returns the stream at position `at` and one of its groups. `context` is the end of the error for a missing key or group.
fn stream_and_group<'o>(
    operands: &'o Operands<'_>,
    at: usize,
    key: &[u8],
    name: &[u8],
    context: &str,
) -> Result<(&'o Contents, Group), Error> {
    if let Some(contents) = operands.get(at, Kind::Stream)?
        && let Some(group) = stream::group(contents, name)?
    {
        return Ok((contents, group));
    }

    let key = printable(key);
    let name = printable(name);
    Err(Error::Invalid(format!("NOGROUP No such key '{key}' or consumer group '{name}'{context}").into()))
}

/// Returns the group that a subcommand of XGROUP or XINFO names.
fn named_group(contents: &Contents, arguments: Arguments<'_, '_>) -> Result<Group, Error> {
    stream::group(contents, &arguments[3])?.ok_or_else(|| {
        let key = printable(&arguments[2]);
        let name = printable(&arguments[3]);
        Error::Invalid(format!("NOGROUP No such consumer group '{name}' for key name '{key}'").into())
    })
}

fn check_name(what: &str, name: &[u8]) -> Result<(), Error> {
    match name.len() {
        ..=NAME_BYTES_MAX => Ok(()),
        len => Err(Error::Invalid(
            format!("ERR expected a {what} name of at most {NAME_BYTES_MAX} bytes, found {len}; use a shorter name")
                .into(),
        )),
    }
}

/// Records that a consumer has tried to get entries, and whether it got any. Creates the consumer if it is missing.
fn touch_consumer(draft: &mut Draft<'_>, group: &[u8], name: &[u8], now_ms: u64, is_active: bool) -> Result<(), Error> {
    let old = stream::consumer(draft, group, name)?;
    let new = Consumer {
        seen_at_ms: now_ms,
        active_at_ms: if is_active { Some(now_ms) } else { old.and_then(|old| old.active_at_ms) },
    };

    match old {
        None => {
            check_name("consumer", name)?;
            stream::put_consumer(draft, group, name, new);
            draft.notify("xgroup-createconsumer");
        }
        Some(old) if old == new || !is_active && now_ms < old.seen_at_ms.saturating_add(SEEN_TIME_STEP_MS) => {}
        Some(_) => stream::put_consumer(draft, group, name, new),
    }
    Ok(())
}

fn answer_id(answer: &mut Answer, id: Id) {
    let mut ms_buffer = itoa::Buffer::new();
    let mut sequence_buffer = itoa::Buffer::new();
    let ms = ms_buffer.format(id.ms).as_bytes();
    let sequence = sequence_buffer.format(id.sequence).as_bytes();

    let mut text = [b'-'; 41];
    let len = ms.len() + 1 + sequence.len();
    text[..ms.len()].copy_from_slice(ms);
    text[ms.len() + 1..len].copy_from_slice(sequence);
    answer.bytes(&text[..len]);
}

/// Writes an entry. It has no fields if it was removed while it was pending.
fn answer_entry(answer: &mut Answer, id: Id, fields: Option<Fields<'_>>) {
    answer.push(Item::Array(2));
    answer_id(answer, id);
    answer.push(fields.as_ref().map_or(Item::NullArray, |fields| Item::Array(fields.len())));
    if let Some(fields) = fields {
        for string in fields {
            answer.bytes(string);
        }
    }
}

/// Writes an entry, and accounts for its size.
fn answer_charged_entry(
    operands: &Operands<'_>,
    answer: &mut Answer,
    id: Id,
    fields: Option<Fields<'_>>,
) -> Result<(), Error> {
    let size_before = answer.size();
    answer_entry(answer, id, fields);
    charge_bytes(operands, answer.size() - size_before)
}

fn answer_number(answer: &mut Answer, number: u64) {
    answer.push(Item::Integer(number.cast_signed()));
}
