//! Single byte ranges (RFC 9110, section 14). As the RFC allows, other units and multiple ranges are ignored, and the
//! entire value is returned.

use std::ops::Range;

use super::headers::FieldValue;

/// A parsed `Range: bytes=` header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ByteRange {
    /// An inclusive range, which extends to the end of the value if `last` is `None`.
    From { first: u64, last: Option<u64> },
    /// A suffix of this many bytes.
    Last(u64),
    /// A malformed range, or one that ends before it starts.
    Invalid,
}

/// The part of a value to send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    Whole,
    Slice(Range<usize>),
    Unsatisfiable,
}

impl ByteRange {
    /// Parses a `Range` header. Returns `None` if the header must be ignored.
    pub(crate) fn parse(value: FieldValue<'_>) -> Option<ByteRange> {
        let (unit, set) = value.to_str()?.split_once('=')?;
        if !unit.eq_ignore_ascii_case("bytes") || set.contains(',') {
            return None;
        }
        Some(Self::parse_one(set.trim()).unwrap_or(ByteRange::Invalid))
    }

    fn parse_one(text: &str) -> Option<ByteRange> {
        let (first, last) = text.split_once('-')?;
        if first.is_empty() {
            return Some(ByteRange::Last(number(last)?));
        }
        let first = number(first)?;
        let last = if last.is_empty() { None } else { Some(number(last)?) };
        if last.is_some_and(|last| last < first) {
            return None;
        }
        Some(ByteRange::From { first, last })
    }

    /// Resolves the range against a value of `len` bytes.
    pub(crate) fn of(self, len: usize) -> Part {
        // The casts are lossless, because the result is at most `len`.
        let clamp = |position: u64| position.min(len as u64) as usize;
        match self {
            ByteRange::From { first, last } if first < len as u64 => {
                let end = last.map_or(len, |last| clamp(last.saturating_add(1)));
                Part::Slice(clamp(first)..end)
            }
            // A suffix of an empty value is satisfiable, but Content-Range cannot express it.
            ByteRange::Last(count) if count > 0 && len == 0 => Part::Whole,
            ByteRange::Last(count) if count > 0 => Part::Slice(len - clamp(count)..len),
            ByteRange::From { .. } | ByteRange::Last(_) | ByteRange::Invalid => Part::Unsatisfiable,
        }
    }
}

/// Parses a decimal number, saturating on overflow.
fn number(digits: &str) -> Option<u64> {
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    Some(digits.parse().unwrap_or(u64::MAX))
}
