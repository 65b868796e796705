//! The commands that set, increment and remove the fields of a hash.

use kvd_types::collections::Draft;
use kvd_types::fraction::{self, Sum};
use kvd_types::{Call, Error, Item, Kind, Operands};

use super::read::field_of_key;
use crate::arguments::{Arguments, float, integer, invalid, wrong_arity};
use crate::members::{charge_bytes, with_event};

/// Sets a field and removes its expiry time. Returns whether the field is new.
#[inline]
pub(super) fn overwrite(hash: &mut Draft<'_>, name: &[u8], value: &[u8], now_ms: u64) -> bool {
    let is_new = hash.put(name, value);
    let Some(time_ms) = hash.field_expiry(name) else { return is_new };
    hash.set_field_expiry(name, None);
    time_ms <= now_ms
}

/// Sets a field and keeps its expiry time, unless that time has passed.
pub(super) fn update(hash: &mut Draft<'_>, name: &[u8], value: &[u8], now_ms: u64) {
    if hash.field_has_expired(name, now_ms) {
        hash.set_field_expiry(name, None);
    }
    hash.put(name, value);
}

/// Sets the fields of HSET or HMSET, and returns how many are new.
#[inline]
fn set_fields(operands: &mut Operands, arguments: Arguments) -> Result<usize, Error> {
    let (pairs, []) = arguments[2..].as_chunks() else { return Err(wrong_arity(&arguments[0])) };
    let now_ms = operands.now_ms();
    let hash = operands.edit(0, Kind::Hash)?;
    Ok(with_event(hash, "hset", |hash| {
        pairs.iter().filter(|[name, value]| overwrite(hash, name, value, now_ms)).count()
    }))
}

pub(super) fn hset(call: &mut Call) -> Result<(), Error> {
    call.reply.count(set_fields(call.keys, call.arguments)?);
    Ok(())
}

pub(super) fn hmset(call: &mut Call) -> Result<(), Error> {
    set_fields(call.keys, call.arguments)?;
    call.reply.ok();
    Ok(())
}

pub(super) fn hsetnx(call: &mut Call) -> Result<(), Error> {
    let exists = field_of_key(call.keys, &call.arguments[2])?.is_some();
    call.reply.count(if exists { 0 } else { set_fields(call.keys, call.arguments)? });
    Ok(())
}

pub(super) fn hdel(call: &mut Call) -> Result<(), Error> {
    let now_ms = call.keys.now_ms();
    let hash = call.keys.edit(0, Kind::Hash)?;
    call.reply.count(with_event(hash, "hdel", |hash| {
        call.arguments[2..].iter().filter(|name| !hash.field_has_expired(name, now_ms) && hash.remove(name)).count()
    }));
    Ok(())
}

pub(super) fn hincrby(call: &mut Call) -> Result<(), Error> {
    let increment = integer(&call.arguments[3])?;
    let number = field_of_key(call.keys, &call.arguments[2])?.map_or(Ok(0), integer);
    let number = number.map_err(|_| invalid("ERR hash value is not an integer"))?;
    let sum = number.checked_add(increment).ok_or(invalid("ERR increment or decrement would overflow"))?;

    call.reply.push(Item::Integer(sum));
    store_sum(call.keys, &call.arguments[2], itoa::Buffer::new().format(sum), "hincrby")
}

pub(super) fn hincrbyfloat(call: &mut Call) -> Result<(), Error> {
    if float(&call.arguments[3])?.is_infinite() {
        return Err(invalid("ERR value is NaN or Infinity"));
    }

    let number = field_of_key(call.keys, &call.arguments[2])?.unwrap_or(b"0");
    charge_bytes(call.keys, number.len())?;
    float(number).map_err(|_| invalid("ERR hash value is not a float"))?;

    let sum = fraction::sum(&String::from_utf8_lossy(number), &String::from_utf8_lossy(&call.arguments[3]))
        .filter(|sum| !matches!(sum, Sum::Float(sum) if !sum.is_finite()))
        .ok_or(invalid("ERR increment would produce NaN or Infinity"))?
        .to_string();
    call.reply.bytes(sum.as_bytes());
    store_sum(call.keys, &call.arguments[2], &sum, "hincrbyfloat")
}

fn store_sum(operands: &mut Operands, name: &[u8], sum: &str, event: &str) -> Result<(), Error> {
    let now_ms = operands.now_ms();
    let hash = operands.edit(0, Kind::Hash)?;
    with_event(hash, event, |hash| update(hash, name, sum.as_bytes(), now_ms));
    Ok(())
}
