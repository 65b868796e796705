//! Computes the new value or expiry of a read-modify-write operation.

use std::ops::Range;

use bytes::Bytes;
use kvd_types::fraction::{self, Sum};
use kvd_types::{Entry, Error, Expiry, ExpiryCondition, Limits, Rule, Ttl, ValueRef};

use crate::command::moment::Moment;
use crate::index::Version;
use crate::request_thread;

/// The maximum length of an `i64` in decimal, including the sign.
const INTEGER_BYTES_MAX: usize = 20;

/// The maximum length of a decimal sum: a sign and the 309 digits of the largest `f64`.
const FLOAT_BYTES_MAX: usize = 310;

/// A key's current value and expiry.
#[derive(Clone, Copy)]
pub(crate) struct CurrentValue<'v> {
    pub(crate) value: ValueRef<'v>,
    pub(crate) expiry: Option<Expiry>,
}

impl<'v> From<Version<'v>> for CurrentValue<'v> {
    fn from(version: Version<'v>) -> CurrentValue<'v> {
        CurrentValue { value: version.record.value_ref(), expiry: version.record.expiry() }
    }
}

impl<'v> From<&'v Entry> for CurrentValue<'v> {
    fn from(entry: &'v Entry) -> CurrentValue<'v> {
        CurrentValue { value: entry.value_ref(), expiry: entry.expiry }
    }
}

/// The change that results from applying a rule to a key.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Unchanged,
    /// Replace the value, and keep the content type and expiry.
    Value(Bytes),
    /// Set or remove the expiry, and keep the value and content type.
    Expiry(Option<Expiry>),
    Delete,
}

/// Applies `rule` to a key's current state. Fails if the value is not a number, the sum overflows, or the result
/// exceeds a limit.
pub(crate) fn apply(
    rule: &Rule,
    current: Option<CurrentValue<'_>>,
    moment: Moment,
    limits: &Limits,
) -> Result<Outcome, Error> {
    let joined;
    let value = match current.map(|current| current.value) {
        Some(ValueRef::String(plain)) => Some(plain),
        Some(other) if !matches!(rule, Rule::Expire { .. }) => {
            request_thread::check_copy(other.string_len().unwrap_or(0))?;
            joined = other.string().ok_or(Error::WrongType)?;
            Some(&*joined)
        }
        _ => None,
    };

    match rule {
        Rule::Increment { by } => increment(value, *by).map(|sum| changed(value, itoa::Buffer::new().format(sum))),
        // Assume that the client meant the shortest decimal that parses to this float.
        Rule::IncrementFloat { by } => increment_decimal(value, &by.to_string()).map(|sum| changed(value, &sum)),
        Rule::IncrementDecimal { by } => increment_decimal(value, by).map(|sum| changed(value, &sum)),
        Rule::Append { bytes } => {
            let old = value.unwrap_or_default();
            overwrite(value, old.len(), bytes, limits)
        }
        Rule::SetRange { bytes, .. } if bytes.is_empty() => Ok(Outcome::Unchanged),
        Rule::SetRange { offset, bytes } => overwrite(value, *offset, bytes, limits),
        Rule::Expire { ttl, only } => {
            Ok(current.map_or(Outcome::Unchanged, |current| expire(current, *ttl, *only, moment)))
        }
    }
}

/// Returns an upper bound on the length of the value that `rule` produces. Calls `value_len` only if the current length
/// matters.
pub(crate) fn result_bytes_max(rule: &Rule, value_len: impl FnOnce() -> usize, limits: &Limits) -> usize {
    let (before, end) = match rule {
        Rule::Increment { .. } => return INTEGER_BYTES_MAX,
        Rule::IncrementFloat { .. } | Rule::IncrementDecimal { .. } => return FLOAT_BYTES_MAX,
        Rule::Expire { .. } => return value_len(),
        Rule::Append { bytes } => {
            let before = value_len();
            (before, before.saturating_add(bytes.len()))
        }
        Rule::SetRange { offset, bytes } => (value_len(), offset.saturating_add(bytes.len())),
    };

    let len = before.max(end);
    // Do not free memory for a write that will be rejected as too large.
    if limits.check_value_bytes(len, before).is_ok() { len } else { 0 }
}

/// Returns the only range in which `rule` has changed a string that now has `len` bytes, or `None` if the rule computes a whole
/// value.
#[inline]
pub(crate) fn changed_range(rule: &Rule, len: usize) -> Option<Range<usize>> {
    match rule {
        Rule::Increment { .. } | Rule::IncrementFloat { .. } | Rule::IncrementDecimal { .. } => None,
        Rule::Append { bytes } => Some(len - bytes.len()..len),
        Rule::SetRange { offset, bytes } => Some(*offset..offset + bytes.len()),
        Rule::Expire { .. } => Some(0..0),
    }
}

fn changed(value: Option<&[u8]>, new: &str) -> Outcome {
    if value == Some(new.as_bytes()) {
        Outcome::Unchanged
    } else {
        Outcome::Value(Bytes::copy_from_slice(new.as_bytes()))
    }
}

fn increment(value: Option<&[u8]>, by: i64) -> Result<i64, Error> {
    let Some(number) = value.map_or(Some(0), integer) else { return Err(Error::NotAnInteger) };
    let Some(sum) = number.checked_add(by) else { return Err(Error::Overflow) };
    Ok(sum)
}

/// Parses an integer in canonical form, without a plus sign or leading zeros.
fn integer(text: &[u8]) -> Option<i64> {
    let (sign, digits) = text.strip_prefix(b"-").map_or((1, text), |digits| (-1, digits));
    if text != b"0" && !matches!(digits.first(), Some(b'1'..=b'9')) {
        return None;
    }
    digits.iter().try_fold(0_i64, |number, digit| {
        number.checked_mul(10)?.checked_add(sign * i64::from(char::from(*digit).to_digit(10)?))
    })
}

fn increment_decimal(value: Option<&[u8]>, by: &str) -> Result<String, Error> {
    let number = value.map_or(Ok("0"), std::str::from_utf8).map_err(|_| Error::NotANumber)?;
    match fraction::sum(number, by).ok_or(Error::NotANumber)? {
        Sum::Float(sum) if !sum.is_finite() => Err(Error::Overflow),
        sum => Ok(sum.to_string()),
    }
}

fn overwrite(value: Option<&[u8]>, offset: usize, bytes: &[u8], limits: &Limits) -> Result<Outcome, Error> {
    let old = value.unwrap_or_default();
    let end = offset.saturating_add(bytes.len());
    limits.check_value_bytes(old.len().max(end), old.len())?;
    request_thread::check_copy(old.len().max(end))?;

    if value.is_some() && old.get(offset..end) == Some(bytes) {
        return Ok(Outcome::Unchanged);
    }
    Ok(Outcome::Value(overwritten(old, offset, bytes)))
}

/// Returns a copy of `old` with `bytes` at `offset`. Zeros fill the gap if `old` is shorter than the offset.
pub(crate) fn overwritten(old: &[u8], offset: usize, bytes: &[u8]) -> Bytes {
    let end = offset + bytes.len();
    let mut new = Vec::with_capacity(old.len().max(end));
    new.extend_from_slice(&old[..offset.min(old.len())]);
    new.resize(offset, 0);
    new.extend_from_slice(bytes);
    new.extend_from_slice(old.get(end..).unwrap_or_default());
    new.into()
}

/// Returns the offset and the bytes that `rule` writes to `old`, if it changes a part of that string within the limits.
pub(crate) fn written_part<'r>(rule: &'r Rule, old: &[u8], limits: &Limits) -> Option<(usize, &'r [u8])> {
    let (offset, bytes) = match rule {
        Rule::Append { bytes } => (old.len(), &bytes[..]),
        Rule::SetRange { offset, bytes } => (*offset, &bytes[..]),
        _ => return None,
    };

    let end = offset.saturating_add(bytes.len());
    limits.check_value_bytes(old.len().max(end), old.len()).ok()?;
    (!bytes.is_empty() && old.get(offset..end) != Some(bytes)).then_some((offset, bytes))
}

/// Works like [`overwritten`], but reuses the allocation of `old` unless it is shared.
pub(crate) fn overwritten_in_place(old: Bytes, offset: usize, bytes: &[u8]) -> Bytes {
    if !old.is_unique() {
        return overwritten(&old, offset, bytes);
    }

    // A record counts only the length of its value, so there must be no spare capacity. The allocator's size classes still make
    // most reallocations free.
    let end = offset + bytes.len();
    let mut new = Vec::from(old);
    new.reserve_exact(end.saturating_sub(new.len()));
    new.resize(new.len().max(end), 0);
    new[offset..end].copy_from_slice(bytes);
    new.into_boxed_slice().into()
}

fn expire(current: CurrentValue<'_>, ttl: Ttl, only: ExpiryCondition, moment: Moment) -> Outcome {
    if ttl == Ttl::Keep {
        return Outcome::Unchanged;
    }

    let old = current.expiry;
    let new = moment.expiry(ttl, Some(old));
    let end = |expiry: Option<Expiry>| expiry.map_or(u64::MAX, |expiry| moment.now.wall_ms_at(expiry));
    let holds = match only {
        ExpiryCondition::Always => true,
        ExpiryCondition::Absent => old.is_none(),
        ExpiryCondition::Present => old.is_some(),
        ExpiryCondition::Later => end(new) > end(old),
        ExpiryCondition::Earlier => end(new) < end(old),
        ExpiryCondition::PresentAndEarlier => old.is_some() && end(new) < end(old),
    };

    match new {
        _ if !holds => Outcome::Unchanged,
        None if old.is_none() => Outcome::Unchanged,
        // Setting the same expiry again counts as a change, so the reply does not depend on the clock's resolution.
        new if moment.is_before(new) => Outcome::Expiry(new),
        _ => Outcome::Delete,
    }
}
