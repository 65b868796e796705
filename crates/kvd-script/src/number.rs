//! Parses, truncates and formats numbers in the same way as Lua and Redis 7.4.

use std::io::Write as _;

use mlua::Value;

/// The number of significant digits that Lua's `tostring` prints.
pub(crate) const LUA_DIGITS: usize = 14;
/// The largest magnitude up to which Redis prints all digits of an integer.
const EXACT_INTEGER_MAX: f64 = (1_u64 << 62) as f64;
/// The longest text that [`parse_decimal`] accepts. Rust's parser clamps exponents, which is inexact for far longer texts.
const DECIMAL_BYTES_MAX: usize = 100;
/// The most digits that [`parse_digits`] accepts. A double represents every such number exactly.
const EXACT_DIGITS_MAX: usize = 15;

/// Returns the value of a Lua number. Lua 5.1 has only doubles, but mlua represents integral ones as integers.
pub(crate) fn of(value: &Value) -> Option<f64> {
    match value {
        Value::Integer(integer) => Some(*integer as f64),
        Value::Number(number) => Some(*number),
        _ => None,
    }
}

/// Truncates toward zero. Out-of-range numbers yield `i64::MIN`, as in Redis on x86-64.
pub(crate) fn truncate(number: f64) -> i64 {
    if number < i64::MAX as f64 { number as i64 } else { i64::MIN }
}

/// Parses a short text that consists only of decimal digits, as most numbers in arguments and replies do.
pub(crate) fn parse_digits(text: &[u8]) -> Option<i64> {
    if !(1..=EXACT_DIGITS_MAX).contains(&text.len()) {
        return None;
    }
    text.iter().try_fold(0, |number, digit| digit.is_ascii_digit().then(|| 10 * number + i64::from(digit - b'0')))
}

/// Parses a short, finite decimal number without spaces. The result equals that of C's `strtod`, which is several times slower.
pub(crate) fn parse_decimal(text: &[u8]) -> Option<f64> {
    if let Some(whole) = parse_digits(text) {
        return Some(whole as f64);
    }
    if text.len() > DECIMAL_BYTES_MAX {
        return None;
    }
    str::from_utf8(text).ok()?.parse().ok().filter(|number: &f64| number.is_finite())
}

/// Parses an integer like C's `strtoul`: an overflow saturates, and a minus sign wraps around. Spaces may surround it.
pub(crate) fn parse_unsigned(text: &[u8], base: u32) -> Option<u64> {
    let text = str::from_utf8(text).ok()?.trim_matches([' ', '\t', '\n', '\x0B', '\x0C', '\r']);
    let mut digits = text.strip_prefix(['+', '-']).unwrap_or(text);
    if base == 16 {
        digits = digits.strip_prefix("0x").or(digits.strip_prefix("0X")).unwrap_or(digits);
    }
    if digits.is_empty() || !digits.chars().all(|digit| digit.is_digit(base)) {
        return None;
    }

    // The digits are valid, so the only possible error is an overflow.
    let Ok(number) = u64::from_str_radix(digits, base) else { return Some(u64::MAX) };
    Some(if text.starts_with('-') { number.wrapping_neg() } else { number })
}

/// Appends `number` formatted like C's `%.*g`, with 1 to 17 significant digits.
pub(crate) fn write(out: &mut Vec<u8>, number: f64, digits: usize) {
    if number.is_sign_negative() {
        out.push(b'-');
    }

    let number = number.abs();
    if !number.is_finite() {
        return out.extend_from_slice(if number.is_nan() { b"nan" } else { b"inf" });
    }

    let whole = number as u64;
    if whole as f64 == number && whole < 10_u64.pow(digits as u32) {
        return out.extend_from_slice(itoa::Buffer::new().format(whole).as_bytes());
    }

    let scientific = format!("{number:.*e}", digits - 1);
    let (mantissa, exponent) = scientific.split_once('e').expect("the format has an exponent");
    let exponent: i32 = exponent.parse().expect("an exponent is a small integer");
    if (-4..digits as i32).contains(&exponent) {
        out.extend_from_slice(trimmed(&format!("{number:.*}", (digits as i32 - 1 - exponent) as usize)).as_bytes());
    } else {
        out.extend_from_slice(format!("{}e{exponent:+03}", trimmed(mantissa)).as_bytes());
    }
}

/// Appends `number` formatted as a command argument. Negative zero is written without its sign.
pub(crate) fn write_argument(out: &mut Vec<u8>, number: f64) {
    write_shortest(out, if number == 0.0 { 0.0 } else { number });
}

/// Appends the fewest digits that parse back to `number`, with an exponent where Redis uses one.
pub(crate) fn write_shortest(out: &mut Vec<u8>, number: f64) {
    if !number.is_finite() {
        return write(out, number, LUA_DIGITS);
    }

    if number.is_sign_negative() {
        out.push(b'-');
    }
    let number = number.abs();
    if number <= EXACT_INTEGER_MAX && number as u64 as f64 == number {
        return out.extend_from_slice(itoa::Buffer::new().format(number as u64).as_bytes());
    }

    // Redis uses no exponent in this range, whatever the number of digits.
    if (0.001..10_000.0).contains(&number) {
        return write!(out, "{number}").expect("writing to a vector cannot fail");
    }

    let start = out.len();
    write!(out, "{number:e}").expect("writing to a vector cannot fail");
    let mantissa_end = out.iter().rposition(|byte| *byte == b'e').expect("the format has an exponent");
    let exponent = str::from_utf8(&out[mantissa_end + 1..]).ok().and_then(|text| text.parse::<i32>().ok());
    let exponent = exponent.expect("an exponent is a small integer");

    // The mantissa is one digit, or has a point after its first digit.
    let fraction_digits = (mantissa_end - start).saturating_sub(2);
    // The power of ten of the last significant digit.
    let scale = exponent - fraction_digits as i32;
    let is_plain = (-6..=7).contains(&scale) || scale < 0 && exponent.abs() < 4;

    if is_plain && exponent > 0 && scale < 0 {
        // Moving the point costs much less than finding the digits again.
        out.truncate(mantissa_end);
        out[start + 1..][..=exponent as usize].rotate_left(1);
    } else if is_plain {
        out.truncate(start);
        write!(out, "{number}").expect("writing to a vector cannot fail");
    } else if exponent >= 0 {
        out.insert(mantissa_end + 1, b'+');
    }
}

fn trimmed(decimal: &str) -> &str {
    if decimal.contains('.') { decimal.trim_end_matches('0').trim_end_matches('.') } else { decimal }
}
