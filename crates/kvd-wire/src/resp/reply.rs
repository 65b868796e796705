//! The store's replies, as Redis would give them. What is told of a reply depends on the command that was asked for: its
//! [`ReplyFormat`].

use bytes::Bytes;
use kvd_types::{Entry, Error, Expiry, Now, RECORD_OVERHEAD_BYTES, Reply, Transferred};

use super::compare::digest;
use super::encode::Output;
use super::error::{self, refusal};
use super::number;

/// Longest value that Redis keeps in one piece with its header, in bytes.
const EMBEDDED_BYTES_MAX: usize = 44;

/// What is told of a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyFormat {
    /// The value, or nothing.
    Value,
    /// Many values.
    Values,
    /// OK.
    Ok,
    /// OK, or nothing when the condition did not hold.
    Set,
    /// 1, or 0 when the condition did not hold.
    SetIfAbsent,
    /// 1 if a key was deleted, or 0 if it was absent or the condition did not hold.
    Deleted,
    /// The value's digest, or null.
    Digest,
    /// The value's length.
    Length,
    /// Part of the value; negative places count from its end.
    Range {
        /// The first byte.
        start: i64,
        /// The last one.
        end: i64,
    },
    /// The value as a number.
    Integer,
    /// The value as text, where it is a sum of fractions.
    Float,
    /// How many keys there were.
    Count,
    /// How many of these keys there were; one reply for each.
    Found {
        /// How many were asked for.
        keys: usize,
    },
    /// Whether anything was changed.
    Changed,
    /// When the key goes: -1 for never, -2 without a key.
    Expiry {
        /// Rounded to seconds, instead of milliseconds.
        in_seconds: bool,
        /// As a time, instead of how long from now.
        is_absolute: bool,
    },
    /// The type of the value.
    Type,
    /// How Redis would keep the value.
    Encoding,
    /// How much memory key and value take.
    Memory {
        /// The key's length.
        key_bytes: usize,
    },
    /// For how long nobody has asked for it: not tracked.
    IdleTime,
    /// How many share the value: one.
    ReferenceCount,
    /// How often it is asked for: not tracked.
    Frequency,
    /// The value that the first of two commands found.
    Previous,
    /// OK, if there was a key to rename.
    Renamed,
    /// Whether the new name was free.
    RenamedIfAbsent,
    /// Whether a copy was made.
    Copied,
}

impl ReplyFormat {
    /// How many replies it is told from.
    pub fn replies(self) -> usize {
        match self {
            ReplyFormat::Found { keys } => keys,
            ReplyFormat::Previous => 2,
            _ => 1,
        }
    }
}

/// Writes the answer to one request, told from what `next` gives, as often as the shape wants.
pub fn write(output: &mut Output, shape: ReplyFormat, now: Now, mut next: impl FnMut() -> Result<Reply, Error>) {
    let told = match shape {
        ReplyFormat::Found { keys } => found(keys, next).map(|found| output.count(found)),
        ReplyFormat::Previous => previous(next(), next()).map(|entry| value(output, entry.as_ref())),
        _ => next().map(|reply| tell(output, shape, now, reply)),
    };
    if let Err(error) = told {
        refuse(output, shape, &error);
    }
}

fn refuse(output: &mut Output, shape: ReplyFormat, error: &Error) {
    match (shape, error) {
        (ReplyFormat::Set, Error::PreconditionFailed { .. }) => output.null(),
        (ReplyFormat::SetIfAbsent | ReplyFormat::Deleted, Error::PreconditionFailed { .. }) => output.integer(0),
        (ReplyFormat::Float, Error::Overflow) => output.error(error::NOT_FINITE),
        _ => output.error(&refusal(error)),
    }
}

fn found(keys: usize, mut next: impl FnMut() -> Result<Reply, Error>) -> Result<usize, Error> {
    // All are taken, also when one of them is a refusal: what follows is another request's.
    let replies: Vec<_> = (0..keys).map(|_| next()).collect();
    replies.into_iter().try_fold(0, |found, reply| Ok(found + usize::from(entry_of(&reply?).is_some())))
}

fn previous(first: Result<Reply, Error>, second: Result<Reply, Error>) -> Result<Option<Entry>, Error> {
    match second {
        // SET with NX and GET: it is told what kept it from being set.
        Ok(_) | Err(Error::PreconditionFailed { .. }) => Ok(entry_of(&first?).cloned()),
        Err(error) => Err(error),
    }
}

fn tell(output: &mut Output, shape: ReplyFormat, now: Now, reply: Reply) {
    let entry = entry_of(&reply);
    match shape {
        ReplyFormat::Value | ReplyFormat::Float => value(output, entry),
        ReplyFormat::Values => values(output, &reply),
        ReplyFormat::Ok | ReplyFormat::Set => output.simple("OK"),
        ReplyFormat::SetIfAbsent => output.integer(1),
        ReplyFormat::Length => output.count(entry.map_or(0, |entry| entry.value.len())),
        ReplyFormat::Range { start, end } => {
            output.value(&entry.map_or(Bytes::new(), |entry| range(&entry.value, start, end)))
        }
        ReplyFormat::Integer => output.integer_text(entry.map_or(b"0", |entry| &entry.value)),
        ReplyFormat::Count | ReplyFormat::Deleted => output.count(count(&reply)),
        ReplyFormat::Digest => of_key(output, entry, |output, entry| output.bulk(digest(&entry.value).as_bytes())),
        ReplyFormat::Changed => output.integer(i64::from(matches!(reply, Reply::Modified { changed: true, .. }))),
        ReplyFormat::Expiry { in_seconds, is_absolute } => {
            let told = if is_absolute { Now::wall_ms_at } else { Now::left_ms };
            output.integer(expiry(entry, in_seconds, |expiry| told(now, expiry)));
        }
        ReplyFormat::Type => output.simple(if entry.is_some() { "string" } else { "none" }),
        ReplyFormat::Encoding => of_key(output, entry, |output, entry| output.bulk(encoding(&entry.value).as_bytes())),
        ReplyFormat::Memory { key_bytes } => of_key(output, entry, |output, entry| {
            let content_type = entry.content_type.as_ref().map_or(0, |given| given.as_str().len());
            output.count(key_bytes + entry.value.len() + content_type + RECORD_OVERHEAD_BYTES as usize);
        }),
        ReplyFormat::IdleTime => of_key(output, entry, |output, _| output.integer(0)),
        ReplyFormat::ReferenceCount => of_key(output, entry, |output, _| output.integer(1)),
        ReplyFormat::Frequency => of_key(output, entry, |output, _| output.error(error::NO_FREQUENCY)),
        ReplyFormat::Renamed => match transferred(&reply) {
            Transferred::NoSource => output.error(error::NO_SUCH_KEY),
            Transferred::Done | Transferred::TargetExists => output.simple("OK"),
        },
        ReplyFormat::RenamedIfAbsent => match transferred(&reply) {
            Transferred::NoSource => output.error(error::NO_SUCH_KEY),
            outcome => output.integer(i64::from(outcome == Transferred::Done)),
        },
        ReplyFormat::Copied => output.integer(i64::from(transferred(&reply) == Transferred::Done)),
        ReplyFormat::Found { .. } | ReplyFormat::Previous => unreachable!("told from several replies"),
    }
}

/// What the key holds, where a reply tells of one key.
fn entry_of(reply: &Reply) -> Option<&Entry> {
    match reply {
        Reply::Got { entry, .. } | Reply::Modified { entry, .. } => entry.as_ref(),
        _ => None,
    }
}

/// A value, or nothing.
pub fn value(output: &mut Output, entry: Option<&Entry>) {
    match entry {
        Some(entry) => output.value(&entry.value),
        None => output.null(),
    }
}

fn values(output: &mut Output, reply: &Reply) {
    let Reply::MultiGot { entries, .. } = reply else { unreachable!("many values are asked for by one command") };
    output.array(entries.len());
    entries.iter().for_each(|entry| value(output, entry.as_ref()));
}

/// Where the key is missing, so is what would be told of it.
fn of_key(output: &mut Output, entry: Option<&Entry>, tell: impl FnOnce(&mut Output, &Entry)) {
    match entry {
        Some(entry) => tell(output, entry),
        None => output.null(),
    }
}

fn count(reply: &Reply) -> usize {
    match reply {
        Reply::Got { entry, .. } => usize::from(entry.is_some()),
        Reply::MultiGot { entries, .. } => entries.iter().flatten().count(),
        Reply::Deleted { found, .. } => usize::from(*found),
        Reply::MultiDeleted { deleted, .. } => *deleted,
        _ => unreachable!("keys are counted by these commands alone"),
    }
}

fn transferred(reply: &Reply) -> Transferred {
    match reply {
        Reply::Transferred { outcome, .. } => *outcome,
        // From a key to itself: it was only looked at.
        Reply::Got { entry: Some(_), .. } => Transferred::TargetExists,
        _ => Transferred::NoSource,
    }
}

/// What `told_ms` says of it, with Redis' way of rounding.
fn expiry(entry: Option<&Entry>, in_seconds: bool, told_ms: impl FnOnce(Expiry) -> u64) -> i64 {
    let Some(entry) = entry else { return -2 };
    let Some(expiry) = entry.expiry else { return -1 };
    let ms = told_ms(expiry);
    let told = if in_seconds { ms.saturating_add(500) / 1_000 } else { ms };
    i64::try_from(told).unwrap_or(i64::MAX)
}

fn encoding(value: &[u8]) -> &'static str {
    if number::integer(value).is_some() {
        "int"
    } else if value.len() <= EMBEDDED_BYTES_MAX {
        "embstr"
    } else {
        "raw"
    }
}

/// The bytes from `start` to `end`, both included; negative ones count from the end.
fn range(value: &Bytes, start: i64, end: i64) -> Bytes {
    let len = value.len() as i64;
    if start < 0 && end < 0 && start > end {
        return Bytes::new();
    }
    let place = |place: i64| if place < 0 { (len + place).max(0) } else { place };
    let (start, end) = (place(start), place(end).min(len - 1));
    if len == 0 || start > end { Bytes::new() } else { value.slice(start as usize..=end as usize) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_those_of_redis() {
        let value = Bytes::from_static(b"This is a string");
        for (start, end, expected) in [
            (0, 3, "This"),
            (-3, -1, "ing"),
            (0, -1, "This is a string"),
            (10, 100, "string"),
            (5, 3, ""),
            (-1, -5, ""),
            (100, 200, ""),
            (-100, 3, "This"),
            (-100, -100, "T"),
            (i64::MIN, i64::MAX, "This is a string"),
        ] {
            assert_eq!(range(&value, start, end), expected, "{start} {end}");
        }
        assert_eq!(range(&Bytes::new(), 0, -1), "");
    }
}
