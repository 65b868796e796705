//! Parses the arguments that many commands have in common.

use std::borrow::Cow;
use std::ops::Range;
use std::time::Duration;

use kvd_resp::number;
use kvd_types::Error;

/// A whole request, starting with the command's name.
pub type Arguments<'a, 'b> = &'a [Cow<'b, [u8]>];

/// Returns the error with this Redis message, which starts with its code.
pub const fn invalid(message: &'static str) -> Error {
    Error::Invalid(Cow::Borrowed(message))
}

pub const SYNTAX: Error = invalid("ERR syntax error");
pub const NOT_AN_INTEGER: Error = invalid("ERR value is not an integer or out of range");
pub const NOT_A_FLOAT: Error = invalid("ERR value is not a valid float");
pub const NOT_POSITIVE: Error = invalid("ERR value is out of range, must be positive");

/// Returns the error for a request with a number of arguments that the command's arity cannot rule out.
pub fn wrong_arity(command: &[u8]) -> Error {
    let name = String::from_utf8_lossy(command).to_lowercase();
    Error::Invalid(format!("ERR wrong number of arguments for '{name}' command").into())
}

/// Returns whether an argument is this keyword, ignoring case.
pub fn is(argument: &[u8], keyword: &str) -> bool {
    argument.eq_ignore_ascii_case(keyword.as_bytes())
}

/// Returns the value in `choices` whose name matches `word`, ignoring case.
pub fn choice<T: Copy>(word: &[u8], choices: &[(&str, T)]) -> Option<T> {
    choices.iter().find(|(name, _)| is(word, name)).map(|(_, meaning)| *meaning)
}

/// Parses an integer that has no plus sign and no leading zeros.
pub fn integer(argument: &[u8]) -> Result<i64, Error> {
    match number::integer(argument) {
        Some(number) => Ok(number),
        None => Err(NOT_AN_INTEGER),
    }
}

/// Parses a floating-point number, which may be infinite but not NaN.
pub fn float(argument: &[u8]) -> Result<f64, Error> {
    // Most numbers are integers, whose conversion rounds as the general parser does.
    if let Some(number) = number::integer(argument) {
        return Ok(number as f64);
    }

    let number: Option<f64> = str::from_utf8(argument).ok().and_then(|text| text.parse().ok());

    // A number with nonzero digits must not overflow to infinity or underflow to zero.
    let is_nonzero =
        || argument.iter().take_while(|byte| !b"eE".contains(byte)).any(|byte| matches!(byte, b'1'..=b'9'));
    let is_valid = |number: &f64| !number.is_nan() && !((number.is_infinite() || *number == 0.0) && is_nonzero());
    number.filter(is_valid).ok_or(NOT_A_FLOAT)
}

/// Parses the timeout of a blocking command, in seconds. Zero means no timeout.
pub fn timeout(argument: &[u8]) -> Result<Option<Duration>, Error> {
    let seconds = float(argument).map_err(|_| invalid("ERR timeout is not a float or out of range"))?;
    match (seconds * 1_000.0).ceil() {
        ms if ms < 0.0 => Err(invalid("ERR timeout is negative")),
        ms if ms >= i64::MAX as f64 => Err(invalid("ERR timeout is out of range")),
        ms => Ok((ms > 0.0).then(|| Duration::from_millis(ms as u64))),
    }
}

/// Converts inclusive indexes to ranks among `len` members. A negative index counts from the end.
pub fn ranks(start: i64, stop: i64, len: usize) -> Range<usize> {
    let rank = |index: i64| if index < 0 { index.saturating_add(len as i64) } else { index };
    let start = rank(start).max(0);
    let end = rank(stop).saturating_add(1).min(len as i64);
    if start < end { start as usize..end as usize } else { 0..0 }
}

/// Parses an integer that is at least `min`. Any other argument fails with `error`.
pub fn at_least(min: usize, argument: &[u8], error: Error) -> Result<usize, Error> {
    integer(argument).ok().and_then(|number| usize::try_from(number).ok()).filter(|number| *number >= min).ok_or(error)
}

/// Parses an integer whose sign selects a mode or a direction, so that its negation must be an integer too.
pub fn signed_count(argument: &[u8]) -> Result<i64, Error> {
    match integer(argument)? {
        i64::MIN => {
            Err(invalid("ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807"))
        }
        count => Ok(count),
    }
}

/// Parses the `numkeys` argument of commands such as LMPOP and SINTERCARD.
pub fn key_count(argument: &[u8]) -> Result<usize, Error> {
    at_least(1, argument, invalid("ERR numkeys should be greater than 0"))
}
