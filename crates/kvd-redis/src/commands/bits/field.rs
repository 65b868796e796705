//! The integers inside a string that GETBIT, SETBIT and BITFIELD read and change.

use std::borrow::Cow;
use std::ops::Range;

use kvd_types::{Call, Error, Item, ValueRef};

use super::slices;
use crate::arguments::{Arguments, SYNTAX, choice, integer, invalid, is};
use crate::members::charge_bytes;

const BAD_OFFSET: Error = invalid("ERR bit offset is not an integer or out of range");
const BAD_TYPE: Error =
    invalid("ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.");

/// The number of bytes whose copying costs as much as one field.
const FIELD_COST_BYTES: usize = 64;

/// An integer within a string, and what to do with it.
pub(super) struct Field {
    /// The position of the field's most significant bit.
    pub(super) offset: u64,
    /// The width of the field, from 1 to 64 bits.
    pub(super) width: u32,
    pub(super) is_signed: bool,
    pub(super) access: Access,
    pub(super) overflow: Overflow,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Get,
    Set(i64),
    Increment(i64),
}

/// The policy for a result that does not fit in its field.
#[derive(Clone, Copy)]
pub(super) enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

/// Bytes that overwrite part of a string, starting at `offset`.
struct Patch {
    offset: usize,
    bytes: Vec<u8>,
}

/// Parses an offset in multiples of `unit` bits, and returns it in bits. As in Redis, the result must fit in 32 bits.
pub(super) fn parse_offset(text: &[u8], unit: u32) -> Result<u64, Error> {
    let units = integer(text).ok().and_then(|units| u32::try_from(units).ok());
    match units.and_then(|units| units.checked_mul(unit)) {
        Some(offset) => Ok(offset.into()),
        None => Err(BAD_OFFSET),
    }
}

/// Parses the subcommands of BITFIELD.
pub(super) fn parse_fields(mut arguments: Arguments) -> Result<Vec<Field>, Error> {
    let mut fields = Vec::new();
    let mut overflow = Overflow::Wrap;

    while let Some(word) = arguments.first() {
        let len = choice(word, &[("overflow", 2), ("get", 3), ("set", 4), ("incrby", 4)]).ok_or(SYNTAX)?;
        let (subcommand, rest) = arguments.split_at_checked(len).ok_or(SYNTAX)?;
        arguments = rest;

        if is(word, "overflow") {
            let policies = [("wrap", Overflow::Wrap), ("sat", Overflow::Saturate), ("fail", Overflow::Fail)];
            overflow = choice(&subcommand[1], &policies).ok_or(invalid("ERR Invalid OVERFLOW type specified"))?;
        } else {
            fields.push(Field::parse(subcommand, overflow)?);
        }
    }
    Ok(fields)
}

/// Applies the fields to the first key in order, and replies with the result of each.
pub(super) fn apply_all(call: &mut Call, fields: &[Field]) -> Result<(), Error> {
    let string = call.keys.stored_string(0)?.unwrap_or(ValueRef::String(&[]));
    let writes = fields.iter().filter(|field| field.is_written()).map(Field::bytes);
    let written = writes.reduce(|all, next| all.start.min(next.start)..all.end.max(next.end)).unwrap_or_default();

    call.limits.check_value_bytes(written.end, string.string_len().unwrap_or(0))?;
    charge_bytes(call.keys, written.len() + FIELD_COST_BYTES * fields.len())?;

    let before = part(string, written.clone());
    let mut patch = Patch { offset: written.start, bytes: before.to_vec() };
    patch.bytes.resize(written.len(), 0);
    for field in fields {
        call.reply.push(field.apply(string, &mut patch).map_or(Item::Null, Item::Integer));
    }

    if patch.bytes != *before {
        call.keys.write_range(0, patch.offset, patch.bytes.into());
    }
    Ok(())
}

/// Returns the bytes of `string` that lie in `range`.
fn part(string: ValueRef<'_>, range: Range<usize>) -> Cow<'_, [u8]> {
    let len = string.string_len().expect("the value is a string");
    let range = range.start.min(len)..range.end.min(len);
    match slices(string, range.clone()).next() {
        Some(slice) if slice.len() < range.len() => string.string_range(range),
        slice => Cow::Borrowed(slice.unwrap_or_default()),
    }
}

impl Field {
    /// Parses `GET type offset`, `SET type offset value` or `INCRBY type offset increment`.
    fn parse(subcommand: Arguments, overflow: Overflow) -> Result<Field, Error> {
        let (sign, digits) = subcommand[1].split_first().ok_or(BAD_TYPE)?;
        let (is_signed, width) = match (sign, integer(digits)) {
            (b'i', Ok(width @ 1..=64)) => (true, width as u32),
            (b'u', Ok(width @ 1..=63)) => (false, width as u32),
            _ => return Err(BAD_TYPE),
        };

        let offset = match &*subcommand[2] {
            [b'#', index @ ..] => parse_offset(index, width)?,
            offset => parse_offset(offset, 1)?,
        };
        let access = match &subcommand[0] {
            word if is(word, "get") => Access::Get,
            word if is(word, "set") => Access::Set(integer(&subcommand[3])?),
            _ => Access::Increment(integer(&subcommand[3])?),
        };
        Ok(Field { offset, width, is_signed, access, overflow })
    }

    pub(super) fn is_written(&self) -> bool {
        self.access != Access::Get
    }

    fn bits(&self) -> Range<u64> {
        self.offset..self.offset + u64::from(self.width)
    }

    fn bytes(&self) -> Range<usize> {
        (self.offset / 8) as usize..self.bits().end.div_ceil(8) as usize
    }

    /// Returns the field's bits as an unsigned number. `patch` has the writes of earlier fields.
    fn read(&self, string: ValueRef<'_>, patch: &Patch) -> i128 {
        let first = self.bytes().start;
        let stored = part(string, self.bytes());
        let byte_at = |index: usize| {
            let patched = patch.bytes.get(index.wrapping_sub(patch.offset));
            *patched.or(stored.get(index - first)).unwrap_or(&0)
        };

        let window = self.bytes().fold(0, |window, index| window << 8 | i128::from(byte_at(index)));
        window >> self.trailing_bits() & ((1 << self.width) - 1)
    }

    /// Returns the number of bits that follow the field in its last byte.
    fn trailing_bits(&self) -> u64 {
        self.bits().end.wrapping_neg() % 8
    }

    fn write(&self, number: i128, patch: &mut Patch) {
        let mut mask = ((1_i128 << self.width) - 1) << self.trailing_bits();
        let mut bits = number << self.trailing_bits();
        for index in self.bytes().rev() {
            let byte = &mut patch.bytes[index - patch.offset];
            *byte = *byte & !(mask as u8) | (bits & mask) as u8;
            mask >>= 8;
            bits >>= 8;
        }
    }

    /// Applies the access to `patch`. Returns the integer for the reply, or `None` on an overflow with `OVERFLOW FAIL`.
    fn apply(&self, string: ValueRef<'_>, patch: &mut Patch) -> Option<i64> {
        let size = 1_i128 << self.width;
        let min = if self.is_signed { -size / 2 } else { 0 };
        let wrap = |number: i128| ((number - min) & (size - 1)) + min;

        let before = wrap(self.read(string, patch));
        let exact = match self.access {
            Access::Get => return Some(before as i64),
            Access::Set(number) if self.is_signed => i128::from(number),
            // For an unsigned field, Redis reinterprets a negative argument as a large unsigned number.
            Access::Set(number) => i128::from(number.cast_unsigned()),
            Access::Increment(increment) => before + i128::from(increment),
        };
        let after = match self.overflow {
            Overflow::Saturate => exact.clamp(min, min + size - 1),
            Overflow::Fail if wrap(exact) != exact => return None,
            Overflow::Wrap | Overflow::Fail => wrap(exact),
        };

        self.write(after, patch);
        let result = if matches!(self.access, Access::Set(_)) { before } else { after };
        Some(result as i64)
    }
}
