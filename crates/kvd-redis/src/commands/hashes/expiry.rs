//! The commands that set, read and remove the expiry times of fields.

use kvd_types::collections::{Contents, Draft};
use kvd_types::{Call, Error, Item, Kind};

use crate::arguments::{Arguments, at_least, integer, invalid, is};
use crate::members::with_event;

/// The latest expiry time that Redis accepts for a field.
const TIME_MS_MAX: u64 = (1 << 46) - 1;

const NO_FIELD: i64 = -2;
const NO_EXPIRY: i64 = -1;
const CONDITION_FAILED: i64 = 0;
const CHANGED: i64 = 1;
const DELETED: i64 = 2;

pub(super) const BAD_FIELD_COUNT: Error = invalid("ERR Number of fields must be a positive integer");

/// How a request or a reply expresses an expiry time.
#[derive(Clone, Copy)]
pub(super) struct TimeFormat {
    unit_ms: u64,
    is_relative: bool,
}

pub(super) const SECONDS: TimeFormat = TimeFormat { unit_ms: 1_000, is_relative: true };
pub(super) const MILLISECONDS: TimeFormat = TimeFormat { unit_ms: 1, is_relative: true };
pub(super) const UNIX_SECONDS: TimeFormat = TimeFormat { unit_ms: 1_000, is_relative: false };
pub(super) const UNIX_MILLISECONDS: TimeFormat = TimeFormat { unit_ms: 1, is_relative: false };

impl TimeFormat {
    fn origin_ms(self, now_ms: u64) -> u64 {
        if self.is_relative { now_ms } else { 0 }
    }

    /// Parses an argument of `command` into a Unix time in milliseconds.
    pub(super) fn parse(self, argument: &[u8], now_ms: u64, command: &[u8]) -> Result<u64, Error> {
        let time = u64::try_from(integer(argument)?).map_err(|_| invalid("ERR invalid expire time, must be >= 0"))?;
        let time_ms = time.saturating_mul(self.unit_ms).saturating_add(self.origin_ms(now_ms));
        if time_ms > TIME_MS_MAX {
            let command = String::from_utf8_lossy(command).to_lowercase();
            return Err(Error::Invalid(format!("ERR invalid expire time in '{command}' command").into()));
        }
        Ok(time_ms)
    }
}

/// Parses `FIELDS numfields field [field ...]` at the end of a request. `bad_count` is the error for an invalid `numfields`.
pub(super) fn field_list<'a, 'b>(rest: Arguments<'a, 'b>, bad_count: Error) -> Result<Arguments<'a, 'b>, Error> {
    match rest {
        [word, count, names @ ..] if is(word, "fields") => {
            if at_least(1, count, bad_count)? != names.len() {
                return Err(invalid("ERR The `numfields` parameter must match the number of arguments"));
            }
            Ok(names)
        }
        _ => Err(invalid("ERR Mandatory argument FIELDS is missing or not at the right position")),
    }
}

/// Returns a field's optional expiry time, or `None` if the field is missing or has expired.
fn expiry_of(hash: &Contents, name: &[u8], now_ms: u64) -> Option<Option<u64>> {
    match hash.field_expiry(name) {
        // Only an existing field has an expiry time.
        Some(time_ms) => (time_ms > now_ms).then_some(Some(time_ms)),
        None => hash.get(name).map(|_| None),
    }
}

/// Sets the expiry time of an existing field, or removes the field if that time has passed.
pub(super) fn expire_field(hash: &mut Draft<'_>, name: &[u8], time_ms: u64, now_ms: u64) {
    if time_ms <= now_ms {
        hash.remove(name);
    } else {
        hash.set_field_expiry(name, Some(time_ms));
    }
}

/// Returns the keyspace event for [`expire_field`].
pub(super) fn expiry_event(time_ms: u64, now_ms: u64) -> &'static str {
    if time_ms <= now_ms { "hdel" } else { "hexpire" }
}

/// Decides from a field's current expiry time whether it gets a new one.
type Condition = fn(Option<u64>, u64) -> bool;

const CONDITIONS: [(&str, Condition); 4] = [
    ("nx", |current, _| current.is_none()),
    ("xx", |current, _| current.is_some()),
    ("gt", |current, new| current.is_some_and(|current| new > current)),
    ("lt", |current, new| current.is_none_or(|current| new < current)),
];

pub(super) fn hexpire(call: &mut Call) -> Result<(), Error> {
    set(call, SECONDS)
}

pub(super) fn hpexpire(call: &mut Call) -> Result<(), Error> {
    set(call, MILLISECONDS)
}

pub(super) fn hexpireat(call: &mut Call) -> Result<(), Error> {
    set(call, UNIX_SECONDS)
}

pub(super) fn hpexpireat(call: &mut Call) -> Result<(), Error> {
    set(call, UNIX_MILLISECONDS)
}

fn set(call: &mut Call, format: TimeFormat) -> Result<(), Error> {
    let now_ms = call.keys.now_ms();
    let hash = call.keys.edit(0, Kind::Hash)?;

    let time_ms = format.parse(&call.arguments[2], now_ms, &call.arguments[0])?;
    let condition = CONDITIONS.iter().find(|(word, _)| is(&call.arguments[3], word)).map(|(_, condition)| condition);
    let rest = &call.arguments[3 + usize::from(condition.is_some())..];
    let names = field_list(rest, invalid("ERR Parameter `numFields` should be greater than 0"))?;

    call.reply.push(Item::Array(names.len()));
    with_event(hash, expiry_event(time_ms, now_ms), |hash| {
        for name in names {
            let outcome = match expiry_of(hash, name, now_ms) {
                None => NO_FIELD,
                Some(current) if condition.is_some_and(|holds| !holds(current, time_ms)) => CONDITION_FAILED,
                Some(_) => {
                    expire_field(hash, name, time_ms, now_ms);
                    if time_ms <= now_ms { DELETED } else { CHANGED }
                }
            };
            call.reply.push(Item::Integer(outcome));
        }
    });
    Ok(())
}

pub(super) fn httl(call: &mut Call) -> Result<(), Error> {
    get(call, SECONDS)
}

pub(super) fn hpttl(call: &mut Call) -> Result<(), Error> {
    get(call, MILLISECONDS)
}

pub(super) fn hexpiretime(call: &mut Call) -> Result<(), Error> {
    get(call, UNIX_SECONDS)
}

pub(super) fn hpexpiretime(call: &mut Call) -> Result<(), Error> {
    get(call, UNIX_MILLISECONDS)
}

fn get(call: &mut Call, format: TimeFormat) -> Result<(), Error> {
    let hash = call.keys.get(0, Kind::Hash)?;
    let now_ms = call.keys.now_ms();
    let names = field_list(&call.arguments[2..], BAD_FIELD_COUNT)?;

    call.reply.push(Item::Array(names.len()));
    for name in names {
        let expiry = hash.and_then(|hash| expiry_of(hash, name, now_ms));
        call.reply.push(Item::Integer(match expiry {
            None => NO_FIELD,
            Some(None) => NO_EXPIRY,
            Some(Some(time_ms)) => (time_ms - format.origin_ms(now_ms)).div_ceil(format.unit_ms).cast_signed(),
        }));
    }
    Ok(())
}

pub(super) fn hpersist(call: &mut Call) -> Result<(), Error> {
    let now_ms = call.keys.now_ms();
    let hash = call.keys.edit(0, Kind::Hash)?;
    let names = field_list(&call.arguments[2..], BAD_FIELD_COUNT)?;

    call.reply.push(Item::Array(names.len()));
    with_event(hash, "hpersist", |hash| {
        for name in names {
            let outcome = match expiry_of(hash, name, now_ms) {
                None => NO_FIELD,
                Some(None) => NO_EXPIRY,
                Some(Some(_)) => {
                    hash.set_field_expiry(name, None);
                    CHANGED
                }
            };
            call.reply.push(Item::Integer(outcome));
        }
    });
    Ok(())
}
