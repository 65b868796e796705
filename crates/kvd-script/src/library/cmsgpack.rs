//! The `cmsgpack` library: MessagePack with the interface of lua-cmsgpack 0.4.0, which has no binary and no extension types.

use mlua::{MultiValue, Table, Value};

use super::table::indexes;
use crate::fault::{Outcome, bad_argument, fail};
use crate::limits::{Limits, RESULTS_MAX};
use crate::native::{Call, Library};
use crate::number;

/// The depth at which a table is packed as nil. This limit breaks cycles.
const PACK_DEPTH_MAX: usize = 16;

pub(super) fn install(library: &Library<'_>) -> mlua::Result<()> {
    library.add("pack", pack)?;
    library.add("unpack", |call| unpack(call, 0, 0))?;
    library.add("unpack_one", |call| unpack(call, 1, call.integer_or(2, 0)?))?;
    library.add("unpack_limit", |call| unpack(call, call.integer(2)?, call.integer_or(3, 0)?))?;
    library.table.raw_set("_NAME", "cmsgpack")?;
    library.table.raw_set("_VERSION", "lua-cmsgpack 0.4.0")
}

fn pack(call: &Call<'_>) -> Outcome<Value> {
    if call.count() == 0 {
        return bad_argument(0, "MessagePack pack needs input.");
    }
    let mut packer = Packer { limits: call.limits, out: Vec::new() };
    call.values.iter().try_for_each(|value| packer.value(value, 0))?;
    call.string(&packer.out)
}

struct Packer<'a> {
    limits: &'a Limits,
    out: Vec<u8>,
}

impl Packer<'_> {
    /// Writes a marker, and then the low bytes of a number.
    fn put(&mut self, marker: u8, number: u64, bytes: usize) -> Outcome<()> {
        self.out.push(marker);
        self.limits.append(&mut self.out, &number.to_be_bytes()[8 - bytes..])
    }

    /// Writes a length header. In MessagePack, the marker for a 32-bit length is always the 16-bit marker plus one.
    fn length(&mut self, length: usize, short_marker: u8, marker_16: u8) -> Outcome<()> {
        match length {
            0..16 => self.put(short_marker + length as u8, 0, 0),
            16..0x1_0000 => self.put(marker_16, length as u64, 2),
            _ => self.put(marker_16 + 1, length as u64, 4),
        }
    }

    fn value(&mut self, value: &Value, depth: usize) -> Outcome<()> {
        self.limits.spend_values(1)?;
        if let Some(number) = number::of(value) {
            return self.number(number);
        }
        match value {
            Value::Boolean(truth) => self.put(0xC2 + u8::from(*truth), 0, 0),
            Value::String(string) => {
                let bytes = string.as_bytes();
                match bytes.len() {
                    length @ 0..32 => self.put(0xA0 + length as u8, 0, 0),
                    length @ 32..256 => self.put(0xD9, length as u64, 1),
                    length => self.length(length, 0xA0, 0xDA),
                }?;
                self.limits.append(&mut self.out, &bytes)
            }
            Value::Table(table) if depth < PACK_DEPTH_MAX => self.table(table, depth + 1),
            _ => self.put(0xC0, 0, 0),
        }
    }

    fn number(&mut self, number: f64) -> Outcome<()> {
        let integer = number::truncate(number);
        let single = number as f32;
        if integer as f64 != number {
            let is_single = f64::from(single) == number;
            return if is_single {
                self.put(0xCA, single.to_bits().into(), 4)
            } else {
                self.put(0xCB, number.to_bits(), 8)
            };
        }

        let (first_marker, bits) = match integer {
            -32..128 => return self.put(integer as u8, 0, 0),
            128.. => (0xCC, 64 - integer.leading_zeros()),
            _ => (0xD0, 65 - integer.leading_ones()),
        };
        let bytes = bits.div_ceil(8).next_power_of_two();
        self.put(first_marker + bytes.ilog2() as u8, integer as u64, bytes as usize)
    }

    fn table(&mut self, table: &Table, depth: usize) -> Outcome<()> {
        if let Some((count, _)) = indexes(self.limits, table)?.filter(|(count, highest)| count == highest) {
            self.length(count, 0x90, 0xDC)?;
            return (1..=count).try_for_each(|index| self.value(&table.raw_get(index)?, depth));
        }

        let start = self.out.len();
        let mut count = 0;
        for pair in table.pairs::<Value, Value>() {
            let (key, value) = pair?;
            self.value(&key, depth)?;
            self.value(&value, depth)?;
            count += 1;
        }

        let body_bytes = self.out.len() - start;
        self.length(count, 0x80, 0xDE)?;
        self.out[start..].rotate_left(body_bytes);
        self.limits.spend(body_bytes / 8)
    }
}

/// Decodes MessagePack values. If a limit or offset is given, the first result is the next offset, or -1 at the end of
/// the input.
fn unpack(call: &Call<'_>, limit: i64, offset: i64) -> Outcome<MultiValue> {
    let input = call.text(1)?;
    if limit < 0 || offset < 0 {
        return fail(format!("Invalid request to unpack with offset of {offset} and limit of {limit}."));
    }
    let Some(rest) = input.get(offset as usize..) else {
        return fail(format!("Start offset {offset} greater than input length {}.", input.len()));
    };

    let takes_all = limit == 0 && offset == 0;
    let mut unpacker = Unpacker { call, rest };
    let mut values = MultiValue::new();
    while !unpacker.rest.is_empty() && (takes_all || values.len() < limit as usize) {
        if values.len() + call.count() >= RESULTS_MAX {
            return fail("stack overflow (too many return values at once; use unpack_one or unpack_limit instead.)");
        }
        values.push_back(unpacker.value(0)?);
    }

    if !takes_all {
        let remaining = unpacker.rest.len();
        values.push_front(Value::Integer(if remaining == 0 { -1 } else { (input.len() - remaining) as i64 }));
    }
    Ok(values)
}

struct Unpacker<'a> {
    call: &'a Call<'a>,
    rest: &'a [u8],
}

impl<'a> Unpacker<'a> {
    fn take(&mut self, bytes: u64) -> Outcome<&'a [u8]> {
        self.rest.split_off(..bytes as usize).map_or_else(|| fail("Missing bytes in input."), Ok)
    }

    fn unsigned(&mut self, bytes: u64) -> Outcome<u64> {
        Ok(self.take(bytes)?.iter().fold(0, |number, &byte| number << 8 | u64::from(byte)))
    }

    fn value(&mut self, depth: usize) -> Outcome<Value> {
        self.call.limits.spend_values(1)?;
        let marker = self.take(1)?[0];
        let (count, is_map) = match marker {
            0x80..=0x9F => (u64::from(marker % 16), marker < 0x90),
            0xDC..=0xDF => (self.unsigned(2 << (marker % 2))?, marker >= 0xDE),
            _ => return self.scalar(marker),
        };
        if self.call.limits.is_too_deep(depth + 1) {
            return fail("stack overflow (too many nested tables in input)");
        }

        self.call.limits.collect_if_needed(self.call.lua, 0)?;
        let table = self.call.new_table(0)?;
        for index in 1..=count {
            let key = if is_map { self.value(depth + 1)? } else { Value::Integer(index as i64) };
            let value = self.value(depth + 1)?;
            self.call.set(&table, key, &value)?;
        }
        Ok(Value::Table(table))
    }

    fn scalar(&mut self, marker: u8) -> Outcome<Value> {
        Ok(match marker {
            0..=0x7F | 0xE0.. => Value::Integer((marker as i8).into()),
            0xA0..=0xBF => self.call.string(self.take((marker - 0xA0).into())?)?,
            0xC0 => Value::Nil,
            0xC2 | 0xC3 => Value::Boolean(marker == 0xC3),
            0xCA => Value::Number(f32::from_bits(self.unsigned(4)? as u32).into()),
            0xCB => Value::Number(f64::from_bits(self.unsigned(8)?)),
            0xCC..=0xCF => Value::Number(self.unsigned(1 << (marker - 0xCC))? as f64),
            0xD0..=0xD3 => {
                let bytes = 1 << (marker - 0xD0);
                let spare_bits = 64 - 8 * bytes;
                Value::Integer((self.unsigned(bytes)? << spare_bits) as i64 >> spare_bits)
            }
            0xD9..=0xDB => {
                let length = self.unsigned(1 << (marker - 0xD9))?;
                self.call.string(self.take(length)?)?
            }
            _ => return fail("Bad data format in input."),
        })
    }
}
