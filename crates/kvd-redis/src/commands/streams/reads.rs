//! XREAD and XREADGROUP, which read several streams and can wait for entries.

use std::ops::Range;
use std::time::Duration;

use kvd_types::collections::stream::{self, Id, Pending};
use kvd_types::collections::{Contents, Direction};
use kvd_types::{Answer, Call, Error, Item, Kind, OpenItem, Wait};

use super::progress::Extent;
use super::ranges::answer_entries;
use super::{answer_charged_entry, ids, stream_and_group, touch_consumer};
use crate::arguments::{Arguments, SYNTAX, integer, invalid, is};

struct Request<'a> {
    /// The positions of the keys. Their IDs follow them.
    keys: Range<usize>,
    count: usize,
    /// The argument of BLOCK, where zero means no timeout.
    block_ms: Option<u64>,
    group: &'a [u8],
    consumer: &'a [u8],
    needs_ack: bool,
}

impl<'a> Request<'a> {
    fn parse(arguments: Arguments<'a, '_>, for_group: bool, now_ms: u64) -> Result<Request<'a>, Error> {
        let only_for_groups = |option: &str| {
            Error::Invalid(
                format!("ERR The {option} option is only supported by XREADGROUP. You called XREAD instead.").into(),
            )
        };

        let mut count = usize::MAX;
        let mut block_ms = None;
        let mut names = None;
        let mut needs_ack = true;
        let mut rest = &arguments[1..];
        loop {
            let option = rest.split_off_first().ok_or(SYNTAX)?;
            match rest {
                [_, ..] if is(option, "streams") => break,
                [ms, after @ ..] if is(option, "block") => {
                    block_ms = Some(timeout_ms(ms, now_ms)?);
                    rest = after;
                }
                [number, after @ ..] if is(option, "count") => {
                    count = usize::try_from(integer(number)?).ok().filter(|count| *count > 0).unwrap_or(usize::MAX);
                    rest = after;
                }
                [_, _, ..] if is(option, "group") && !for_group => return Err(only_for_groups("GROUP")),
                [group, consumer, after @ ..] if is(option, "group") => {
                    names = Some((&group[..], &consumer[..]));
                    rest = after;
                }
                _ if is(option, "noack") && !for_group => return Err(only_for_groups("NOACK")),
                _ if is(option, "noack") => needs_ack = false,
                _ => return Err(SYNTAX),
            }
        }

        if !rest.len().is_multiple_of(2) {
            let (command, symbol) = if for_group { ("xreadgroup", '>') } else { ("xread", '$') };
            let message = format!(
                "ERR Unbalanced '{command}' list of streams: for each stream key an ID or '{symbol}' must be specified."
            );
            return Err(Error::Invalid(message.into()));
        }
        if for_group && names.is_none() {
            return Err(invalid("ERR Missing GROUP option for XREADGROUP"));
        }

        let (group, consumer) = names.unwrap_or_default();
        let keys = arguments.len() - rest.len()..arguments.len() - rest.len() / 2;
        Ok(Request { keys, count, block_ms, group, consumer, needs_ack })
    }
}

fn timeout_ms(argument: &[u8], now_ms: u64) -> Result<u64, Error> {
    match integer(argument).map_err(|_| invalid("ERR timeout is not an integer or out of range"))? {
        ..0 => Err(invalid("ERR timeout is negative")),
        ms if ms.checked_add_unsigned(now_ms).is_none() => Err(invalid("ERR timeout is out of range")),
        ms => Ok(ms.cast_unsigned()),
    }
}

pub(super) fn key_positions(arguments: Arguments<'_, '_>, for_group: bool) -> Result<Vec<(usize, bool)>, Error> {
    Ok(Request::parse(arguments, for_group, 0)?.keys.map(|at| (at, for_group)).collect())
}

/// The part of a reply that lists the streams with entries.
#[derive(Default)]
struct Streams {
    map: Option<OpenItem>,
    count: usize,
}

impl Streams {
    /// Starts the next stream, whose entries must follow.
    fn add(&mut self, answer: &mut Answer, key: &[u8]) {
        self.map.get_or_insert_with(|| answer.open(Item::NestedMap));
        self.count += 1;
        answer.bytes(key);
    }

    fn finish(self, answer: &mut Answer, block_ms: Option<u64>, replaced_arguments: Vec<(usize, Vec<u8>)>) {
        if let Some(map) = self.map {
            return answer.close(map, self.count);
        }

        answer.push(Item::NullArray);
        if let Some(ms) = block_ms {
            let timeout = (ms > 0).then(|| Duration::from_millis(ms));
            answer.set_wait(Wait { timeout, replaced_arguments });
        }
    }
}

fn ranks_after(contents: &Contents, id: Id) -> Range<usize> {
    id.next().map_or(0..0, |first| stream::entry_ranks(contents, first, Id::MAX))
}

pub(super) fn xread(call: &mut Call) -> Result<(), Error> {
    let request = Request::parse(call.arguments, false, call.keys.now_ms())?;
    let mut streams = Streams::default();
    let mut replaced_arguments = Vec::new();

    for (at, key) in call.arguments[request.keys.clone()].iter().enumerate() {
        let contents = call.keys.get(at, Kind::Stream)?;
        let id_at = request.keys.end + at;
        let ranks = match (&call.arguments[id_at][..], contents) {
            (b"+", Some(contents)) if !contents.is_empty() => contents.len() - 1..contents.len(),
            (b"$" | b"+", _) => {
                let last_id = contents.map(stream::header).transpose()?.unwrap_or_default().last_id;
                replaced_arguments.push((id_at, last_id.to_string().into_bytes()));
                0..0
            }
            (b">", _) => {
                return Err(invalid(
                    "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
                ));
            }
            (id, _) => {
                let id = ids::explicit(id)?;
                contents.map_or(0..0, |contents| ranks_after(contents, id))
            }
        };

        if let Some(contents) = contents
            && !ranks.is_empty()
        {
            streams.add(call.reply, key);
            answer_entries(call.keys, contents, ranks, request.count, Direction::Forward, call.reply)?;
        }
    }

    streams.finish(call.reply, request.block_ms, replaced_arguments);
    Ok(())
}

pub(super) fn xreadgroup(call: &mut Call) -> Result<(), Error> {
    let now_ms = call.keys.now_ms();
    let request = Request::parse(call.arguments, true, now_ms)?;
    let mut streams = Streams::default();

    for (at, key) in call.arguments[request.keys.clone()].iter().enumerate() {
        let (contents, mut group) =
            stream_and_group(call.keys, at, key, request.group, " in XREADGROUP with GROUP option")?;
        let mut deliveries = Vec::new();
        let history_start = history_start(&call.arguments[request.keys.end + at])?;

        if let Some(first) = history_start {
            streams.add(call.reply, key);
            let history = stream::pending_entries(contents, request.group, Some(request.consumer), first, Id::MAX)
                .take(request.count);
            call.keys.charge(history.len())?;
            call.reply.push(Item::Array(history.len()));
            for pending in history {
                let Pending { id, delivery_count, .. } = pending?;
                let fields = stream::entry(contents, id)?;
                deliveries.extend(fields.is_some().then_some((id, delivery_count.saturating_add(1))));
                answer_charged_entry(call.keys, call.reply, id, fields)?;
            }
        } else {
            let entries = stream::entries(contents, ranks_after(contents, group.last_delivered_id), Direction::Forward)
                .take(request.count);
            if entries.len() > 0 {
                call.keys.charge(entries.len())?;
                streams.add(call.reply, key);
                call.reply.push(Item::Array(entries.len()));
                let extent = Extent::of(contents)?;
                for entry in entries {
                    let (id, fields) = entry?;
                    answer_charged_entry(call.keys, call.reply, id, Some(fields))?;
                    deliveries.push((id, 1));
                    group = extent.advance(group, id);
                }
            }
        }

        let draft = call.keys.edit(at, Kind::Stream)?;
        let has_new_entries = history_start.is_none() && !deliveries.is_empty();
        touch_consumer(draft, request.group, request.consumer, now_ms, has_new_entries && request.needs_ack)?;
        if has_new_entries {
            stream::put_group(draft, request.group, group);
        }
        if request.needs_ack || history_start.is_some() {
            for (id, delivery_count) in deliveries {
                let pending = Pending { id, consumer: request.consumer, delivered_at_ms: now_ms, delivery_count };
                stream::put_pending(draft, request.group, pending)?;
            }
        }
    }

    streams.finish(call.reply, request.block_ms, Vec::new());
    Ok(())
}

/// Returns the first ID of the pending entries that XREADGROUP asks for, or `None` if it asks for new entries.
fn history_start(argument: &[u8]) -> Result<Option<Id>, Error> {
    match argument {
        b">" => Ok(None),
        [symbol @ (b'$' | b'+')] => Err(Error::Invalid(
            format!(
                "ERR The {0} ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer \
                 by specifying a proper ID, or use the > ID to get new messages. The {0} ID would just return an empty \
                 result set.",
                char::from(*symbol)
            )
            .into(),
        )),
        // As in Redis, the greatest ID means the same as `>`.
        id => Ok(ids::explicit(id)?.next()),
    }
}
