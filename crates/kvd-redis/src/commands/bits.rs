//! Parses the arguments of bitmap commands into an [`Action`].

use super::{Action, Built, CommandSpec, Flags, action, integer, is, key, keys_from};
use crate::bits::{Access, Bits, Field, Operator, Overflow, Span};
use kvd_resp::error::{self, RespError};
use kvd_resp::number;
use kvd_resp::parse::Request;

const BAD_OFFSET: &str = "ERR bit offset is not an integer or out of range";
const BAD_TYPE: &str =
    "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.";

fn bits<'r>(request: &Request<'r>, bits: Bits) -> Built<'r> {
    action(Action::Bits(key(request, 1)?, bits))
}

/// Parses an offset in multiples of `unit` bits, and returns it in bits. As in Redis, the result must fit in 32 bits.
fn offset(text: &[u8], unit: u32) -> Result<u64, RespError> {
    let units = number::integer(text).and_then(|units| u32::try_from(units).ok());
    Ok(units.and_then(|units| units.checked_mul(unit)).ok_or(BAD_OFFSET)?.into())
}

/// Returns the value in `choices` whose name matches `word`, ignoring case.
fn choice<T: Copy>(word: &[u8], choices: &[(&str, T)]) -> Option<T> {
    choices.iter().find(|(name, _)| is(word, name)).map(|(_, meaning)| *meaning)
}

/// Parses GETBIT and SETBIT.
pub(super) fn bit<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let offset = offset(request.get(2), 1)?;
    let access = match request.from(3).next().map(number::integer) {
        None => Access::Get,
        Some(Some(bit @ (0 | 1))) => Access::Set(bit),
        Some(_) => return Err("ERR bit is not an integer or out of range".into()),
    };
    bits(request, Bits::One(Field { offset, width: 1, is_signed: false, access, overflow: Overflow::Wrap }))
}

/// Parses `[start [end [BYTE|BIT]]]`, starting at argument `first`.
fn span(request: &Request<'_>, first: usize) -> Result<Span, RespError> {
    if request.len() > first + 3 {
        return Err(error::SYNTAX.into());
    }
    let place = |at| (at < request.len()).then(|| integer(request, at)).transpose();
    let (start, end) = (place(first)?.unwrap_or(0), place(first + 1)?);
    let unit = request.from(first + 2).next().unwrap_or(b"byte");
    Ok(Span { start, end, in_bits: choice(unit, &[("bit", true), ("byte", false)]).ok_or(error::SYNTAX)? })
}

pub(super) fn bitcount<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    if request.len() == 3 {
        return Err(error::SYNTAX.into());
    }
    bits(request, Bits::Count(span(request, 2)?))
}

pub(super) fn bitpos<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    match integer(request, 2)? {
        bit @ (0 | 1) => bits(request, Bits::Position(bit == 1, span(request, 3)?)),
        _ => Err("ERR The bit argument must be 1 or 0.".into()),
    }
}

pub(super) fn bitop<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let operators = [("and", Operator::And), ("or", Operator::Or), ("xor", Operator::Xor), ("not", Operator::Not)];
    let operator = choice(request.get(1), &operators).ok_or(error::SYNTAX)?;
    if operator == Operator::Not && request.len() != 4 {
        return Err("ERR BITOP NOT must be called with a single source key.".into());
    }
    action(Action::BitOp(operator, key(request, 2)?, keys_from(request, 3)?))
}

/// Parses BITFIELD and BITFIELD_RO.
pub(super) fn bitfield<'r>(record: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let (mut fields, mut overflow, mut at) = (Vec::new(), Overflow::Wrap, 2);
    while at < request.len() {
        let word = request.get(at);
        let len = choice(word, &[("overflow", 2), ("get", 3), ("set", 4), ("incrby", 4)]);
        let len = len.filter(|len| at + len <= request.len()).ok_or(error::SYNTAX)?;
        if is(word, "overflow") {
            let ways = [("wrap", Overflow::Wrap), ("sat", Overflow::Saturate), ("fail", Overflow::Fail)];
            overflow = choice(request.get(at + 1), &ways).ok_or("ERR Invalid OVERFLOW type specified")?;
        } else {
            fields.push(field(request, at, overflow)?);
        }
        at += len;
    }
    let fields = Bits::Fields(fields);
    if fields.written().is_some() && !record.flags.has(Flags::WRITE) {
        return Err("ERR BITFIELD_RO only supports the GET subcommand".into());
    }
    bits(request, fields)
}

/// Parses `GET type offset`, `SET type offset value` or `INCRBY type offset increment`, starting at argument `at`.
fn field(request: &Request<'_>, at: usize, overflow: Overflow) -> Result<Field, RespError> {
    let (sign, digits) = request.get(at + 1).split_first().ok_or(BAD_TYPE)?;
    let (is_signed, width) = match (sign, number::integer(digits)) {
        (b'i', Some(width @ 1..=64)) => (true, width as u32),
        (b'u', Some(width @ 1..=63)) => (false, width as u32),
        _ => return Err(BAD_TYPE.into()),
    };
    let offset = match request.get(at + 2) {
        [b'#', index @ ..] => offset(index, width)?,
        place => offset(place, 1)?,
    };
    let access = match request.get(at) {
        word if is(word, "get") => Access::Get,
        word if is(word, "set") => Access::Set(integer(request, at + 3)?),
        _ => Access::Increment(integer(request, at + 3)?),
    };
    Ok(Field { offset, width, is_signed, access, overflow })
}
