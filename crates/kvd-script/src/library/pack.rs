//! The `struct` library, which converts between values and binary records. Type sizes are those of a 64-bit
//! little-endian machine.

use mlua::{MultiValue, Value};

use crate::fault::{Outcome, bad_argument, fail};
use crate::limits::{Limits, RESULTS_MAX};
use crate::native::{Call, Library, until_nul};
use crate::number;

const INTEGER_BYTES_MAX: usize = 32;

pub(super) fn install(library: &Library<'_>) -> mlua::Result<()> {
    library.add("pack", pack)?;
    library.add("unpack", unpack)?;
    library.add("size", size)
}

struct Field {
    letter: u8,
    /// The size of the field, or 0 if it depends on the value.
    bytes: usize,
    /// The offset of the field in the record, after padding.
    start: usize,
}

struct Format<'a> {
    limits: &'a Limits,
    rest: &'a [u8],
    is_big_endian: bool,
    alignment: usize,
}

impl<'a> Format<'a> {
    fn new(limits: &'a Limits, text: &'a [u8]) -> Format<'a> {
        Format { limits, rest: until_nul(text), is_big_endian: false, alignment: 1 }
    }

    /// Parses the next field of the format. `offset` is the length of the record so far.
    fn field(&mut self, offset: usize) -> Outcome<Option<Field>> {
        while let Some(&letter) = self.rest.split_off_first() {
            self.limits.spend_values(1)?;
            let bytes = match letter {
                b's' => 0,
                b'b' | b'B' | b'x' => 1,
                b'h' | b'H' => 2,
                b'f' => 4,
                b'l' | b'L' | b'T' | b'd' => 8,
                b'c' => self.count_or(1)?,
                b'i' | b'I' => match self.count_or(4)? {
                    bytes @ ..=INTEGER_BYTES_MAX => bytes,
                    bytes => return fail(format!("integral size {bytes} is larger than limit of {INTEGER_BYTES_MAX}")),
                },
                _ => {
                    self.option(letter)?;
                    continue;
                }
            };

            // Like Redis, compute the padding with a bit mask even if the size is not a power of 2.
            let unit = if letter == b'c' { 1 } else { bytes.clamp(1, self.alignment) };
            let padding = (unit - (offset & (unit - 1))) & (unit - 1);
            return Ok(Some(Field { letter, bytes, start: offset + padding }));
        }
        Ok(None)
    }

    fn option(&mut self, letter: u8) -> Outcome<()> {
        match letter {
            b' ' => {}
            b'<' | b'>' => self.is_big_endian = letter == b'>',
            b'!' => match self.count_or(8)? {
                alignment if alignment.is_power_of_two() => self.alignment = alignment,
                other => return fail(format!("alignment {other} is not a power of 2")),
            },
            _ => return bad_argument(1, format!("invalid format option '{}'", char::from(letter))),
        }
        Ok(())
    }

    fn count_or(&mut self, default: usize) -> Outcome<usize> {
        let mut count = None;
        while let [digit @ b'0'..=b'9', rest @ ..] = self.rest {
            self.limits.spend(1)?;
            count = Some(count.unwrap_or(0) * 10 + usize::from(digit - b'0'));
            self.rest = rest;
            if count > Some(i32::MAX as usize) {
                return fail("integral size overflow");
            }
        }
        Ok(count.unwrap_or(default))
    }
}

fn pack(call: &Call<'_>) -> Outcome<Value> {
    let text = call.text(1)?;
    let mut format = Format::new(call.limits, &text);
    let mut out = Vec::new();
    let mut at = 1;
    while let Some(Field { letter, bytes, start }) = format.field(out.len())? {
        out.resize(start, 0);
        at += usize::from(letter != b'x');
        let is_text = matches!(letter, b'c' | b's');
        if at > call.count() {
            return bad_argument(at, if is_text { "string expected, got nil" } else { "number expected, got nil" });
        }

        if is_text {
            let text = call.text(at)?;
            let Some(text) = text.get(..if bytes == 0 { text.len() } else { bytes }) else {
                // Redis reports the position of the following argument in this error.
                return bad_argument(at + 1, "string too short");
            };
            call.limits.append(&mut out, text)?;
            out.extend((letter == b's').then_some(0));
            continue;
        }

        let number = if letter == b'x' { 0.0 } else { call.number(at)? };
        let bits = match letter {
            b'f' => (number as f32).to_bits().into(),
            b'd' => number.to_bits(),
            _ if number < 0.0 => number::truncate(number) as u64,
            _ => number as u64,
        };
        call.limits.append(&mut out, &bits.to_le_bytes())?;
        out.resize(start + bytes, 0);
        if format.is_big_endian {
            out[start..].reverse();
        }
    }

    call.string(&out)
}

/// Implements `struct.unpack`. The last result is the position after the record.
fn unpack(call: &Call<'_>) -> Outcome<MultiValue> {
    let text = call.text(1)?;
    let data = call.text(2)?;
    let Ok(mut offset) = usize::try_from(call.integer_or(3, 1)? - 1) else {
        return bad_argument(3, "offset must be 1 or greater");
    };

    let mut format = Format::new(call.limits, &text);
    let mut values = MultiValue::new();
    while let Some(Field { letter, bytes, start }) = format.field(offset)? {
        let take = |bytes: usize| {
            data.get(start..start.saturating_add(bytes)).map_or_else(|| bad_argument(2, "data string too short"), Ok)
        };
        let mut field = take(bytes)?;
        if values.len() + call.count() >= RESULTS_MAX {
            return fail("stack overflow (too many results)");
        }

        match letter {
            b'x' => {}
            b's' => {
                let Some(length) = memchr::memchr(0, &data[start..]) else { return fail("unfinished string in data") };
                field = take(length + 1)?;
                values.push_back(call.string(&field[..length])?);
            }
            b'c' => {
                if bytes == 0 {
                    let Some(length) = call.to_number(&values.pop_back().unwrap_or_default())? else {
                        return fail("format 'c0' needs a previous size");
                    };
                    field = take(number::truncate(length) as usize)?;
                }
                values.push_back(call.string(field)?);
            }
            _ => values.push_back(Value::Number(read_number(letter, field, format.is_big_endian))),
        }
        offset = start + field.len();
    }

    values.push_back(Value::Integer(offset as i64 + 1));
    Ok(values)
}

fn read_number(letter: u8, field: &[u8], is_big_endian: bool) -> f64 {
    let push = |bits: u64, byte: &u8| bits << 8 | u64::from(*byte);
    let bits = if is_big_endian { field.iter().fold(0, push) } else { field.iter().rfold(0, push) };
    let spare_bits = 64 - 8 * field.len().clamp(1, 8);
    match letter {
        b'f' => f32::from_bits(bits as u32).into(),
        b'd' => f64::from_bits(bits),
        b'A'..=b'Z' => bits as f64,
        _ => ((bits << spare_bits) as i64 >> spare_bits) as f64,
    }
}

fn size(call: &Call<'_>) -> Outcome<f64> {
    let text = call.text(1)?;
    let mut format = Format::new(call.limits, &text);
    let mut size = 0;
    while let Some(field) = format.field(size)? {
        size = match field {
            Field { letter: b's', .. } => return bad_argument(1, "option 's' has no fixed size"),
            Field { letter: b'c', bytes: 0, .. } => return bad_argument(1, "option 'c0' has no fixed size"),
            Field { start, bytes, .. } => start + bytes,
        };
    }
    Ok(size as f64)
}
