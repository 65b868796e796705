//! Commands that transfer pending entries to another consumer.

use kvd_types::collections::Draft;
use kvd_types::collections::stream::{self, Group, Id, Pending};
use kvd_types::{Answer, Call, Error, Item, Kind};

use super::PENDING_EDIT_COST;
use super::{answer_entry, answer_id, check_name, ids, printable, stream_and_group, touch_consumer};
use crate::arguments::{Arguments, SYNTAX, integer, invalid, is};

/// XAUTOCLAIM examines at most this many pending entries for each entry that it may claim.
const ATTEMPTS_PER_ENTRY: usize = 10;
/// The greatest COUNT that Redis accepts in XAUTOCLAIM.
const COUNT_MAX: i64 = i64::MAX / 16;

struct Claim<'a> {
    group: &'a [u8],
    consumer: &'a [u8],
    now_ms: u64,
    idle_ms_min: u64,
    delivered_at_ms: u64,
    delivery_count: Option<u64>,
    /// Whether an entry that is not pending becomes pending.
    is_forced: bool,
    /// Whether the reply has only IDs, in which case the claim does not count as a delivery.
    is_just_id: bool,
}

#[derive(PartialEq, Eq)]
enum Attempt {
    Claimed,
    Skipped,
    /// The entry is no longer in the stream, so it is no longer pending either.
    Deleted,
}

impl<'a> Claim<'a> {
    fn new(arguments: Arguments<'a, '_>, now_ms: u64, invalid_idle_time: &'static str) -> Result<Claim<'a>, Error> {
        let group = &arguments[2];
        let consumer = &arguments[3];
        let idle_ms_min = integer(&arguments[4]).map_err(|_| invalid(invalid_idle_time))?.max(0).cast_unsigned();
        check_name("consumer", consumer)?;

        Ok(Claim {
            group,
            consumer,
            now_ms,
            idle_ms_min,
            delivered_at_ms: now_ms,
            delivery_count: None,
            is_forced: false,
            is_just_id: false,
        })
    }

    /// Tries to claim one entry, and adds it to the answer if that succeeds.
    fn attempt(&self, draft: &mut Draft<'_>, id: Id, answer: &mut Answer) -> Result<Attempt, Error> {
        let Some(fields) = stream::entry(draft, id)? else {
            stream::remove_pending(draft, self.group, id)?;
            return Ok(Attempt::Deleted);
        };
        let old_count = match stream::pending(draft, self.group, id)? {
            Some(old) if self.now_ms.saturating_sub(old.delivered_at_ms) >= self.idle_ms_min => old.delivery_count,
            None if self.is_forced => 1,
            _ => return Ok(Attempt::Skipped),
        };

        if self.is_just_id {
            answer_id(answer, id)
        } else {
            answer_entry(answer, id, Some(fields))
        }

        let delivery_count = self.delivery_count.unwrap_or(old_count.saturating_add(u64::from(!self.is_just_id)));
        let pending = Pending { id, consumer: self.consumer, delivered_at_ms: self.delivered_at_ms, delivery_count };
        stream::put_pending(draft, self.group, pending)?;
        Ok(Attempt::Claimed)
    }
}

pub(super) fn xclaim(call: &mut Call) -> Result<(), Error> {
    let now_ms = call.keys.now_ms();
    let (_, group) = stream_and_group(call.keys, 0, &call.arguments[1], &call.arguments[2], "")?;
    let mut claim = Claim::new(call.arguments, now_ms, "ERR Invalid min-idle-time argument for XCLAIM")?;
    let entry_ids: Vec<Id> = call.arguments[5..].iter().map_while(|id| ids::explicit(id).ok()).collect();
    call.keys.charge(PENDING_EDIT_COST * entry_ids.len())?;
    let mut rest = &call.arguments[5 + entry_ids.len()..];
    let mut time_ms = -1;
    let mut last_id = Id::MIN;

    while let Some(option) = rest.split_off_first() {
        let unrecognized = || Error::Invalid(format!("ERR Unrecognized XCLAIM option '{}'", printable(option)).into());
        let mut value = || rest.split_off_first().ok_or_else(unrecognized);
        let mut number = |name: &str| {
            integer(value()?)
                .map_err(|_| Error::Invalid(format!("ERR Invalid {name} option argument for XCLAIM").into()))
        };
        match option {
            _ if is(option, "force") => claim.is_forced = true,
            _ if is(option, "justid") => claim.is_just_id = true,
            _ if is(option, "idle") => time_ms = now_ms.cast_signed().saturating_sub(number("IDLE")?),
            _ if is(option, "time") => time_ms = number("TIME")?,
            _ if is(option, "retrycount") => claim.delivery_count = number("RETRYCOUNT")?.try_into().ok(),
            _ if is(option, "lastid") => last_id = ids::explicit(value()?)?,
            _ => return Err(unrecognized()),
        }
    }
    claim.delivered_at_ms = u64::try_from(time_ms).unwrap_or(now_ms).min(now_ms);

    let draft = call.keys.edit(0, Kind::Stream)?;
    if last_id > group.last_delivered_id {
        stream::put_group(draft, claim.group, Group { last_delivered_id: last_id, ..group });
    }

    let array = call.reply.open(Item::Array);
    let mut count = 0;
    for id in entry_ids {
        count += usize::from(claim.attempt(draft, id, call.reply)? == Attempt::Claimed);
    }
    call.reply.close(array, count);
    touch_consumer(draft, claim.group, claim.consumer, now_ms, count > 0)
}

pub(super) fn xautoclaim(call: &mut Call) -> Result<(), Error> {
    let mut claim =
        Claim::new(call.arguments, call.keys.now_ms(), "ERR Invalid min-idle-time argument for XAUTOCLAIM")?;
    let first = ids::interval_start(&call.arguments[5])?;

    let mut count_max = 100;
    let mut rest = &call.arguments[6..];
    while let Some(option) = rest.split_off_first() {
        match rest {
            [count, after @ ..] if is(option, "count") => match integer(count) {
                Ok(count @ 1..=COUNT_MAX) => {
                    count_max = count as usize;
                    rest = after;
                }
                _ => return Err(invalid("ERR COUNT must be > 0")),
            },
            _ if is(option, "justid") => claim.is_just_id = true,
            _ => return Err(SYNTAX),
        }
    }

    let (contents, _) = stream_and_group(call.keys, 0, &call.arguments[1], claim.group, "")?;

    // The reply starts with the cursor, so the entries are chosen before any is claimed.
    let mut chosen = Vec::new();
    let mut cursor = Id::MIN;
    for (attempts, pending) in stream::pending_entries(contents, claim.group, None, first, Id::MAX).enumerate() {
        let Pending { id, delivered_at_ms, .. } = pending?;
        if chosen.len() == count_max || attempts == count_max * ATTEMPTS_PER_ENTRY {
            cursor = id;
            break;
        }
        call.keys.charge(1)?;
        if claim.now_ms.saturating_sub(delivered_at_ms) >= claim.idle_ms_min || stream::entry(contents, id)?.is_none() {
            call.keys.charge(PENDING_EDIT_COST)?;
            chosen.push(id);
        }
    }

    let draft = call.keys.edit(0, Kind::Stream)?;
    call.reply.push(Item::Array(3));
    answer_id(call.reply, cursor);

    let array = call.reply.open(Item::Array);
    let mut deleted = Vec::new();
    for &id in &chosen {
        if claim.attempt(draft, id, call.reply)? == Attempt::Deleted {
            deleted.push(id);
        }
    }

    call.reply.close(array, chosen.len() - deleted.len());

    call.reply.push(Item::Array(deleted.len()));
    for &id in &deleted {
        answer_id(call.reply, id);
    }
    touch_consumer(draft, claim.group, claim.consumer, claim.now_ms, chosen.len() > deleted.len())
}
