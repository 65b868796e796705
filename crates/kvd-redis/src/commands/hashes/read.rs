//! The commands that read a hash.

use kvd_types::collections::Contents;
use kvd_types::{Answer, Call, Error, Item, Kind, Operands};

use crate::members::{charge_all, charge_bytes};
use crate::random::random_members;
use crate::scan::scan;

/// Returns the value of a field, unless the field is missing or has expired.
#[inline]
pub(crate) fn field<'c>(hash: &'c Contents, name: &[u8], now_ms: u64) -> Option<&'c [u8]> {
    let value = hash.get(name)?;
    if hash.field_has_expired(name, now_ms) { None } else { Some(value) }
}

/// Returns the value of a field of the command's key.
#[inline]
pub(super) fn field_of_key<'o>(operands: &'o Operands, name: &[u8]) -> Result<Option<&'o [u8]>, Error> {
    Ok(operands.get(0, Kind::Hash)?.and_then(|hash| field(hash, name, operands.now_ms())))
}

/// Writes the value of a field of the command's key, or null.
#[inline]
fn write_field(operands: &Operands, name: &[u8], answer: &mut Answer) -> Result<(), Error> {
    let value = field_of_key(operands, name)?;
    charge_bytes(operands, value.map_or(0, <[u8]>::len))?;
    answer.bytes_or_null(value);
    Ok(())
}

pub(super) fn hget(call: &mut Call) -> Result<(), Error> {
    write_field(call.keys, &call.arguments[2], call.reply)
}

pub(super) fn hmget(call: &mut Call) -> Result<(), Error> {
    call.reply.push(Item::Array(call.arguments.len() - 2));
    call.arguments[2..].iter().try_for_each(|name| write_field(call.keys, name, call.reply))
}

pub(super) fn hexists(call: &mut Call) -> Result<(), Error> {
    call.reply.count(field_of_key(call.keys, &call.arguments[2])?.is_some().into());
    Ok(())
}

pub(super) fn hstrlen(call: &mut Call) -> Result<(), Error> {
    let value = field_of_key(call.keys, &call.arguments[2])?;
    call.reply.count(value.map_or(0, <[u8]>::len));
    Ok(())
}

pub(super) fn hlen(call: &mut Call) -> Result<(), Error> {
    let hash = call.keys.get(0, Kind::Hash)?;
    let len = hash.map_or(0, |hash| hash.len() - hash.fields_expired_by(call.keys.now_ms()));
    call.reply.count(len);
    Ok(())
}

pub(super) fn hgetall(call: &mut Call) -> Result<(), Error> {
    write_all(call.keys, call.reply, Item::Map, |reply, name, value| {
        reply.bytes(name);
        reply.bytes(value);
    })
}

pub(super) fn hkeys(call: &mut Call) -> Result<(), Error> {
    write_all(call.keys, call.reply, Item::Array, |reply, name, _| reply.bytes(name))
}

pub(super) fn hvals(call: &mut Call) -> Result<(), Error> {
    write_all(call.keys, call.reply, Item::Array, |reply, _, value| reply.bytes(value))
}

fn write_all(
    operands: &Operands,
    answer: &mut Answer,
    aggregate: fn(usize) -> Item<'static>,
    write: fn(&mut Answer, &[u8], &[u8]),
) -> Result<(), Error> {
    let Some(hash) = operands.get(0, Kind::Hash)? else {
        answer.push(aggregate(0));
        return Ok(());
    };
    charge_all(operands, hash)?;

    let expired = hash.fields_expired_by(operands.now_ms());
    answer.push(aggregate(hash.len() - expired));
    let mut fields = hash.members(0..hash.len());
    while let Some((name, value)) = fields.next_pair() {
        if expired == 0 || !hash.field_has_expired(name, operands.now_ms()) {
            write(answer, name, value);
        }
    }
    Ok(())
}

pub(super) fn hrandfield(call: &mut Call) -> Result<(), Error> {
    random_members(call, Kind::Hash, Some(("withvalues", Answer::bytes)))
}

pub(super) fn hscan(call: &mut Call) -> Result<(), Error> {
    scan(call, Kind::Hash, Some(Answer::bytes))
}
