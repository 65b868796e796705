//! The commands on bitmaps, which are strings. Bit 0 is the most significant bit of the first byte, and bits past the end of a
//! string read as zero.

mod field;
mod span;

use std::iter;
use std::ops::Range;

use kvd_types::{Call, Error, Item, Ttl, ValueRef, scratch};

use self::field::{Access, Field, Overflow, parse_fields, parse_offset};
use self::span::Span;
use crate::arguments::{Arguments, SYNTAX, choice, integer, invalid};
use crate::members::charge_bytes;
use crate::spec::{CommandSpec, commands};

pub(super) const COMMANDS: &[CommandSpec] = commands! {
    "bitcount" -2 [READ] ONE Bitmap "2.6.0" "O(N)"
        "key [start end [BYTE|BIT]]" "Counts the set bits in a value." Operation(bitcount);
    "bitfield" -2 [WRITE DENYOOM] (ONE.found_by(bitfield_key)) Bitmap "3.2.0" "O(N) with N being the length of the value"
        "key [GET encoding offset] [OVERFLOW WRAP|SAT|FAIL] [SET encoding offset value] [INCRBY encoding offset increment]"
        "Reads, sets and increments integers inside a value." Operation(bitfield);
    "bitfield_ro" -2 [READ FAST] ONE Bitmap "6.0.0" "O(1) for each field"
        "key [GET encoding offset]" "Reads integers inside a value." Operation(bitfield_ro);
    "bitop" -4 [WRITE DENYOOM] DESTINATION_SECOND Bitmap "2.6.0" "O(N)"
        "<AND|OR|XOR|NOT> destkey key..." "Combines values with a bitwise operation, and stores the result." Operation(bitop);
    "bitpos" -3 [READ] ONE Bitmap "2.8.7" "O(N)"
        "key bit [start [end [BYTE|BIT]]]" "Finds the first set or clear bit in a value." Operation(bitpos);
    "getbit" 3 [READ FAST] ONE Bitmap "2.2.0" "O(1)"
        "key offset" "Returns one bit of a value." Operation(getbit);
    "setbit" 4 [WRITE DENYOOM] ONE Bitmap "2.2.0" "O(N) with N being the length of the value"
        "key offset value" "Sets one bit of a value and returns the previous bit." Operation(setbit);
};

/// Returns the bytes in `range` as consecutive slices, without copying them. The range must be within the string.
#[inline]
fn slices(string: ValueRef<'_>, range: Range<usize>) -> impl Iterator<Item = &[u8]> {
    let (mut plain, mut pages) = match string {
        ValueRef::String(plain) => (Some(&plain[range]), None),
        ValueRef::Collection(pages) => (None, Some(pages.contents().slices(range))),
    };
    iter::from_fn(move || plain.take().or_else(|| pages.as_mut()?.next()))
}

fn getbit(call: &mut Call) -> Result<(), Error> {
    let offset = parse_offset(&call.arguments[2], 1)?;
    field::apply_all(call, &[one_bit(offset, Access::Get)])
}

fn setbit(call: &mut Call) -> Result<(), Error> {
    let offset = parse_offset(&call.arguments[2], 1)?;
    let Ok(bit @ (0 | 1)) = integer(&call.arguments[3]) else {
        return Err(invalid("ERR bit is not an integer or out of range"));
    };

    field::apply_all(call, &[one_bit(offset, Access::Set(bit))])
}

fn one_bit(offset: u64, access: Access) -> Field {
    Field { offset, width: 1, is_signed: false, access, overflow: Overflow::Wrap }
}

/// BITFIELD is a read unless one of its subcommands writes.
fn bitfield_key(arguments: Arguments) -> Result<Vec<(usize, bool)>, Error> {
    let writes = parse_fields(&arguments[2..]).is_ok_and(|fields| fields.iter().any(Field::is_written));
    Ok(vec![(1, writes)])
}

fn bitfield(call: &mut Call) -> Result<(), Error> {
    let fields = parse_fields(&call.arguments[2..])?;

    call.reply.push(Item::Array(fields.len()));
    field::apply_all(call, &fields)
}

fn bitfield_ro(call: &mut Call) -> Result<(), Error> {
    if parse_fields(&call.arguments[2..])?.iter().any(Field::is_written) {
        return Err(invalid("ERR BITFIELD_RO only supports the GET subcommand"));
    }
    bitfield(call)
}

fn bitcount(call: &mut Call) -> Result<(), Error> {
    if call.arguments.len() == 3 {
        return Err(SYNTAX);
    }
    let span = Span::parse(&call.arguments[2..])?;

    let string = call.keys.stored_string(0)?.unwrap_or(ValueRef::String(&[]));
    call.reply.count(span.count(call.keys, string)?);
    Ok(())
}

fn bitpos(call: &mut Call) -> Result<(), Error> {
    let bit = match integer(&call.arguments[2])? {
        0 => false,
        1 => true,
        _ => return Err(invalid("ERR The bit argument must be 1 or 0.")),
    };
    let span = Span::parse(&call.arguments[3..])?;

    let position = match call.keys.stored_string(0)? {
        Some(string) => span.position(call.keys, string, bit)?,
        None if bit => -1,
        None => 0,
    };
    call.reply.push(Item::Integer(position));
    Ok(())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operator {
    And,
    Or,
    Xor,
    Not,
}

fn bitop(call: &mut Call) -> Result<(), Error> {
    let operators = [("and", Operator::And), ("or", Operator::Or), ("xor", Operator::Xor), ("not", Operator::Not)];
    let operator = choice(&call.arguments[1], &operators).ok_or(SYNTAX)?;
    if operator == Operator::Not && call.arguments.len() != 4 {
        return Err(invalid("ERR BITOP NOT must be called with a single source key."));
    }

    let first = call.keys.whole_string(1)?.unwrap_or_default();
    scratch::reserve(first.len())?;
    let mut result = first.into_owned();
    for source in 2..call.keys.count() {
        let operand = call.keys.stored_string(source)?.unwrap_or(ValueRef::String(&[]));
        let operand_len = operand.string_len().unwrap_or(0);
        charge_bytes(call.keys, result.len().max(operand_len))?;
        if operand_len > result.len() {
            scratch::reserve(operand_len)?;
            result.reserve_exact(operand_len - result.len());
            result.resize(operand_len, 0);
        }

        let operand = slices(operand, 0..operand_len);
        match operator {
            Operator::And => {
                combine(&mut result, operand, |one, other| one & other);
                result[operand_len..].fill(0);
            }
            Operator::Or => combine(&mut result, operand, |one, other| one | other),
            Operator::Xor => combine(&mut result, operand, |one, other| one ^ other),
            Operator::Not => unreachable!("NOT has one source"),
        }
    }
    if operator == Operator::Not {
        for byte in &mut result {
            *byte = !*byte;
        }
    }

    call.reply.count(result.len());
    if result.is_empty() {
        call.keys.delete(0);
    } else {
        call.keys.overwrite(0, result.into(), Ttl::Default);
    }
    Ok(())
}

fn combine<'v>(mut result: &mut [u8], operand: impl Iterator<Item = &'v [u8]>, operator: impl Fn(u8, u8) -> u8) {
    for slice in operand {
        let part = result.split_off_mut(..slice.len()).expect("the result is at least as long as the operand");
        for (byte, other) in part.iter_mut().zip(slice) {
            *byte = operator(*byte, *other);
        }
    }
}
