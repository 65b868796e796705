//! Parses and formats TTLs such as `30s`, `keep` and `none`. Headers, queries and bodies use the same syntax.

use kvd_types::Ttl;

/// The maximum TTL in days (100 years), which keeps time arithmetic far from overflow.
const DAYS_MAX: u64 = 36_500;

const DAY_MS: u64 = 24 * 60 * 60 * 1_000;

/// The unit suffixes and their lengths in milliseconds. `ms` must precede `s`, because the first matching suffix wins.
const UNITS: [(&str, u64); 5] = [("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 60 * 60_000), ("d", DAY_MS)];

/// An error for an invalid TTL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a time to live must be a positive integer with a unit (ms, s, m, h or d) such as `30s`, up to {DAYS_MAX}d, or \
     `keep` or `none`"
)]
pub struct InvalidTtl;

/// Parses a TTL such as `30s`, `keep` or `none`.
pub fn parse(text: &str) -> Result<Ttl, InvalidTtl> {
    match text {
        "keep" => return Ok(Ttl::Keep),
        "none" => return Ok(Ttl::None),
        _ => {}
    }

    let (digits, unit_ms) =
        UNITS.iter().find_map(|(unit, ms)| Some((text.strip_suffix(unit)?, *ms))).ok_or(InvalidTtl)?;
    if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(InvalidTtl);
    }

    let ms = digits.parse::<u64>().ok().and_then(|count| count.checked_mul(unit_ms)).ok_or(InvalidTtl)?;
    if (1..=DAYS_MAX * DAY_MS).contains(&ms) { Ok(Ttl::Ms(ms)) } else { Err(InvalidTtl) }
}

/// Formats a TTL. Returns `None` for the store's default, which is expressed by omission, and for an absolute time,
/// which has no text form.
pub fn to_text(ttl: Ttl) -> Option<String> {
    match ttl {
        Ttl::Default | Ttl::At(_) => None,
        Ttl::None => Some("none".to_owned()),
        Ttl::Keep => Some("keep".to_owned()),
        Ttl::Ms(ms) => Some(format!("{ms}ms")),
    }
}
