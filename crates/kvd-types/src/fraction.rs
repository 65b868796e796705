//! Decimal addition with 17 decimal places.
//!
//! Binary floats cannot represent most decimal fractions (0.1 + 0.2 is 0.30000000000000004), so numbers with up to 17
//! decimals are added exactly in fixed point. Other numbers are added as in Redis: as 80-bit `long double` values, then
//! rounded to 17 decimals.
//!
//! Above 2^63, an 80-bit float has no fractional part. Above 2^120, an `f64` is used.

use rustc_apfloat::Float;
use rustc_apfloat::ieee::X87DoubleExtended;

const DECIMALS: usize = 17;

/// The number 1 in fixed-point units.
const ONE: i128 = 10_i128.pow(DECIMALS as u32);

/// The magnitude (2^63) above which a sum has no fractional part.
const WHOLE_FROM: f64 = (1_u64 << 63) as f64;

/// The magnitude (2^120) from which a sum is computed as an `f64`.
const FLOAT_FROM: f64 = (1_u128 << 120) as f64;

/// Adds two decimal numbers. Returns `None` if `number` is not a finite number. The sum may be an infinite
/// `Sum::Float`.
pub fn sum(number: &str, by: &str) -> Option<Sum> {
    let estimate = number.parse::<f64>().ok().filter(|number| number.is_finite())? + by.parse::<f64>().ok()?;
    if estimate.is_nan() || estimate.abs() >= FLOAT_FROM {
        return Some(Sum::Float(estimate));
    }
    if estimate.abs() > WHOLE_FROM {
        return Some(Sum::Whole(long_double_sum(number, by)?.to_i128(128).value));
    }

    let exact = || units(number)?.checked_add(units(by)?);
    exact().or_else(|| rounded(number, by)).map(Sum::Units)
}

/// The result of [`sum`]. It displays as the text that INCRBYFLOAT stores.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Sum {
    /// A fixed-point number in units of 10^-17.
    Units(i128),
    /// A number too large to have a fractional part.
    Whole(i128),
    /// A number too large for `i128` arithmetic, possibly infinite.
    Float(f64),
}

/// Parses a decimal number into units of 10^-17. Returns `None` if it has more decimals or overflows.
fn units(text: &str) -> Option<i128> {
    let (number, exponent) = split_at_byte(text, |byte| matches!(byte, b'e' | b'E')).unwrap_or((text, "0"));
    let (whole, fraction) = split_at_byte(number, |byte| byte == b'.').unwrap_or((number, ""));
    let fraction = fraction.trim_end_matches('0');
    let digits: i128 = if fraction.is_empty() { whole.parse() } else { [whole, fraction].concat().parse() }.ok()?;
    let zeros =
        exponent.parse::<i64>().ok()?.checked_add(DECIMALS as i64)?.checked_sub_unsigned(fraction.len() as u64)?;
    digits.checked_mul(10_i128.checked_pow(u32::try_from(zeros).ok()?)?)
}

/// Splits at the first separator, which must be ASCII. For a short text, this is faster than `split_once`.
fn split_at_byte(text: &str, is_separator: impl Fn(u8) -> bool) -> Option<(&str, &str)> {
    text.bytes().position(is_separator).map(|at| (&text[..at], &text[at + 1..]))
}

/// Adds two numbers as 80-bit floats, as Redis does.
fn long_double_sum(number: &str, by: &str) -> Option<X87DoubleExtended> {
    let read = |text: &str| text.parse::<X87DoubleExtended>().ok();
    Some((read(number)? + read(by)?).value)
}

/// Adds two numbers as 80-bit floats and rounds the sum to units of 10^-17, with ties to even.
fn rounded(number: &str, by: &str) -> Option<i128> {
    let bits = long_double_sum(number, by)?.to_bits();
    // The x87 format has a sign bit, a 15-bit exponent and a 64-bit mantissa with an explicit integer bit.
    let is_negative = bits >> 79 & 1 == 1;
    let exponent = (bits >> 64) as u32 & 0x7fff;
    let mantissa = bits as u64;

    let product = u128::from(mantissa) * ONE as u128;
    let shift = (16_383 + 63_u32).checked_sub(exponent).filter(|shift| *shift > 0)?;
    let units = match (product.checked_shr(shift), product.checked_shr(shift - 1)) {
        (Some(units), Some(doubled)) => {
            let is_half = product.trailing_zeros() == shift - 1;
            units + u128::from(doubled & 1 == 1 && !(is_half && units & 1 == 0))
        }
        _ => 0,
    };

    let units = units as i128;
    Some(if is_negative { -units } else { units })
}

impl std::fmt::Display for Sum {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Sum::Float(number) => write!(f, "{number}"),
            Sum::Whole(number) => write!(f, "{number}"),
            Sum::Units(units) => {
                let sign = if *units < 0 { "-" } else { "" };
                let whole = units.abs() / ONE;
                let mut fraction = (units.abs() % ONE) as u64;
                if fraction == 0 {
                    return write!(f, "{sign}{whole}");
                }

                let mut decimals = DECIMALS;
                while fraction.is_multiple_of(10) {
                    fraction /= 10;
                    decimals -= 1;
                }
                write!(f, "{sign}{whole}.{fraction:0decimals$}")
            }
        }
    }
}
