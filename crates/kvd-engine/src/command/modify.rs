//! Rules: how a value or an expiry follows from what a key holds. Knows nothing of keys, of locks or of commits.

use bytes::{BufMut, Bytes, BytesMut};
use kvd_types::{Entry, Error, Expiry, ExpiryCondition, Limits, Rule, Ttl};

use crate::command::fraction::{self, Sum};
use crate::command::moment::Moment;
use crate::index::Version;

/// Digits of an `i64`, with its sign.
const INTEGER_BYTES_MAX: usize = 20;

/// Characters of the longest sum of fractions: a sign and the 309 digits of the largest `f64`.
const FLOAT_BYTES_MAX: usize = 310;

/// What a key holds.
#[derive(Clone, Copy)]
pub(crate) struct Held<'v> {
    pub(crate) value: &'v [u8],
    pub(crate) expiry: Option<Expiry>,
}

impl<'v> From<Version<'v>> for Held<'v> {
    fn from(version: Version<'v>) -> Held<'v> {
        Held { value: version.record.value(), expiry: version.record.expiry() }
    }
}

impl<'v> From<&'v Entry> for Held<'v> {
    fn from(entry: &'v Entry) -> Held<'v> {
        Held { value: &entry.value, expiry: entry.expiry }
    }
}

/// What a rule comes to.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// Nothing changes.
    Unchanged,
    /// Another value. The rest stays.
    Value(Bytes),
    /// Another expiry, or none. The rest stays.
    Expiry(Option<Expiry>),
    /// The key goes.
    Delete,
}

/// What `rule` comes to for a key that holds this, or nothing.
///
/// # Errors
/// The value is no number, the sum is out of range, or the result exceeds a limit.
pub(crate) fn apply(rule: &Rule, held: Option<Held<'_>>, moment: Moment, limits: &Limits) -> Result<Outcome, Error> {
    let value = held.map(|held| held.value);
    match rule {
        Rule::Increment { by } => increment(value, *by).map(|sum| changed(value, sum)),
        // The shortest decimal that is read as this float is the one that was meant.
        Rule::IncrementFloat { by } => increment_decimal(value, &by.to_string()).map(|sum| changed(value, sum)),
        Rule::IncrementDecimal { by } => increment_decimal(value, by).map(|sum| changed(value, sum)),
        Rule::Append { bytes } => {
            let old = value.unwrap_or_default();
            overwrite(value, old.len(), bytes, limits)
        }
        Rule::SetRange { bytes, .. } if bytes.is_empty() => Ok(Outcome::Unchanged),
        Rule::SetRange { offset, bytes } => overwrite(value, *offset, bytes, limits),
        Rule::Expire { ttl, only } => Ok(held.map_or(Outcome::Unchanged, |held| expire(held, *ttl, *only, moment))),
    }
}

/// Most bytes of the value that `rule` makes of one of `value_len` bytes; it is asked for if that matters.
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
    // What will be refused is to have no room made for it.
    if limits.check_value_bytes(len, before).is_ok() { len } else { 0 }
}

fn changed(value: Option<&[u8]>, new: String) -> Outcome {
    if value == Some(new.as_bytes()) { Outcome::Unchanged } else { Outcome::Value(new.into()) }
}

fn increment(value: Option<&[u8]>, by: i64) -> Result<String, Error> {
    let number = value.map_or(Ok(0), integer)?;
    number.checked_add(by).map(|sum| sum.to_string()).ok_or(Error::Overflow)
}

/// An integer in its one spelling.
fn integer(text: &[u8]) -> Result<i64, Error> {
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    let has_one_spelling = text == b"0" || matches!(digits.first(), Some(b'1'..=b'9'));
    let text = std::str::from_utf8(text).ok().filter(|_| has_one_spelling);
    text.and_then(|text| text.parse().ok()).ok_or(Error::NotAnInteger)
}

fn increment_decimal(value: Option<&[u8]>, by: &str) -> Result<String, Error> {
    let number = value.map_or(Ok("0"), std::str::from_utf8).map_err(|_| Error::NotANumber)?;
    match fraction::sum(number, by).ok_or(Error::NotANumber)? {
        Sum::Float(sum) if !sum.is_finite() => Err(Error::Overflow),
        sum => Ok(sum.to_string()),
    }
}

/// `bytes` from `offset` on, and zeros where there was nothing before it.
fn overwrite(value: Option<&[u8]>, offset: usize, bytes: &[u8], limits: &Limits) -> Result<Outcome, Error> {
    let old = value.unwrap_or_default();
    let end = offset.saturating_add(bytes.len());
    let len = old.len().max(end);
    limits.check_value_bytes(len, old.len())?;
    if value.is_some() && old.get(offset..end) == Some(bytes) {
        return Ok(Outcome::Unchanged);
    }
    let mut new = BytesMut::with_capacity(len);
    new.put_slice(&old[..offset.min(old.len())]);
    new.put_bytes(0, offset - new.len());
    new.put_slice(bytes);
    new.put_slice(old.get(end..).unwrap_or_default());
    Ok(Outcome::Value(new.freeze()))
}

fn expire(held: Held<'_>, ttl: Ttl, only: ExpiryCondition, moment: Moment) -> Outcome {
    if ttl == Ttl::Keep {
        return Outcome::Unchanged;
    }
    let old = held.expiry;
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
        // To give the expiry that it has already is a change: who asked is told the same whatever the clock's steps are.
        new if moment.is_before(new) => Outcome::Expiry(new),
        _ => Outcome::Delete,
    }
}
