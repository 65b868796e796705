//! Sums of decimal fractions, to 17 decimals. Knows nothing of keys.
//!
//! A decimal fraction is seldom a number that bits hold: to a float, 0.1 + 0.2 is 0.30000000000000004. So what is written with
//! up to 17 decimals is added in units of the last of them, exactly. What has more must be rounded, and is rounded as Redis does:
//! added with the 80 bits of its `long double`, then to 17 decimals.
//!
//! Beyond [`WHOLE_FROM`] those 80 bits have no fraction, and beyond [`FLOAT_FROM`] 64 bits are as good.

use rustc_apfloat::Float;
use rustc_apfloat::ieee::X87DoubleExtended;

const DECIMALS: usize = 17;

/// What a number of units is a whole.
const ONE: i128 = 10_i128.pow(DECIMALS as u32);

/// 2^63.
const WHOLE_FROM: f64 = (1_u64 << 63) as f64;

/// 2^120.
const FLOAT_FROM: f64 = (1_u128 << 120) as f64;

/// The sum of two decimal numbers; none when the first is no number. It may be infinite, and is written then as floats are.
pub(crate) fn sum(number: &str, by: &str) -> Option<Sum> {
    let about = number.parse::<f64>().ok().filter(|number| number.is_finite())? + by.parse::<f64>().ok()?;
    if about.is_nan() || about.abs() >= FLOAT_FROM {
        return Some(Sum::Float(about));
    }
    if about.abs() > WHOLE_FROM {
        return Some(Sum::Whole(of_redis(number, by)?.to_i128(128).value));
    }
    let exact = || units(number)?.checked_add(units(by)?);
    exact().or_else(|| rounded(number, by)).map(Sum::Units)
}

/// What a sum comes to.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Sum {
    /// In units of the last decimal.
    Units(i128),
    /// Too large for a fraction.
    Whole(i128),
    /// Too large for either, or for any number.
    Float(f64),
}

/// A decimal number in units, if it has no more decimals than they.
fn units(text: &str) -> Option<i128> {
    let (number, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let fraction = fraction.trim_end_matches('0');
    let digits: i128 = format!("{whole}{fraction}").parse().ok()?;
    let zeros =
        exponent.parse::<i64>().ok()?.checked_add(DECIMALS as i64)?.checked_sub_unsigned(fraction.len() as u64)?;
    digits.checked_mul(10_i128.checked_pow(u32::try_from(zeros).ok()?)?)
}

/// The sum as Redis has it.
fn of_redis(number: &str, by: &str) -> Option<X87DoubleExtended> {
    let read = |text: &str| text.parse::<X87DoubleExtended>().ok();
    Some((read(number)? + read(by)?).value)
}

/// The same in units: to the nearest, of two the even one.
fn rounded(number: &str, by: &str) -> Option<i128> {
    let bits = of_redis(number, by)?.to_bits();
    // A sign, 15 bits of exponent and 64 of which the first is the whole.
    let (is_negative, exponent, mantissa) = (bits >> 79 & 1 == 1, (bits >> 64) as u32 & 0x7fff, bits as u64);
    let product = u128::from(mantissa) * ONE as u128;
    let places = (16_383 + 63_u32).checked_sub(exponent).filter(|places| *places > 0)?;
    let units = match (product.checked_shr(places), product.checked_shr(places - 1)) {
        (Some(units), Some(doubled)) => {
            let is_half = product.trailing_zeros() == places - 1;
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
                let (whole, rest) = (units.abs() / ONE, units.abs() % ONE);
                let text = format!("{sign}{whole}.{rest:0DECIMALS$}");
                f.write_str(text.trim_end_matches('0').trim_end_matches('.'))
            }
        }
    }
}
