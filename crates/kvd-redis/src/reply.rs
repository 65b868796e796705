//! Converts store results into Redis replies. Each command selects its conversion with a [`ReplyFormat`].

use std::ops::Range;

use bytes::Bytes;
use kvd_types::{Entry, Error, Expiry, Kind, Now, RECORD_OVERHEAD_BYTES, Reply, Transferred, ValueRef};

use crate::compare::digest;
use kvd_resp::encode::Output;
use kvd_resp::error::{self, refusal};
use kvd_resp::number;

/// The maximum length of a value that Redis stores with the `embstr` encoding, in bytes.
const EMBEDDED_BYTES_MAX: usize = 44;

/// Selects how a store result is converted into a Redis reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyFormat {
    /// The value, or null if the key is missing.
    Value,
    /// An array of values.
    Values,
    Ok,
    /// Replies with OK, or with null if the write's condition failed.
    Set,
    /// Replies with 1 if the key was set, or 0 if the write's condition failed.
    SetIfAbsent,
    /// 1 if a key was deleted, or 0 if it was absent or the condition did not hold.
    Deleted,
    /// The value's digest, or null.
    Digest,
    /// The value's length.
    Length,
    /// An inclusive byte range of the value. Negative indexes count from the end.
    Range {
        start: i64,
        end: i64,
    },
    /// The value as an integer reply.
    Integer,
    /// The result of INCRBYFLOAT as a bulk string.
    Float,
    /// The number of keys that were found or deleted.
    Count,
    /// The number of keys that exist, computed from one store result per key.
    Found {
        keys: usize,
    },
    /// 1 if the key was modified, and 0 otherwise.
    Changed,
    /// The key's expiry, -1 if it has none, or -2 if the key is missing.
    Expiry {
        /// Whether to round to seconds instead of returning milliseconds.
        in_seconds: bool,
        /// Whether to return a Unix timestamp instead of the remaining time.
        is_absolute: bool,
    },
    Type,
    /// The encoding that Redis would use for the value.
    Encoding,
    /// The estimated memory usage of the key and its value.
    Memory {
        key_bytes: usize,
    },
    /// The reply to OBJECT IDLETIME. It is an error for any existing key, because kvd does not track idle time.
    IdleTime,
    /// The reply to OBJECT REFCOUNT. It is 1 for any existing key, because values are not shared between keys.
    ReferenceCount,
    /// The reply to OBJECT FREQ. It is an error for any existing key, unless the server replaces it with `KnownFrequency`.
    Frequency,
    KnownFrequency(u8),
    /// The key's previous value, as read by the first of two store commands.
    Previous,
    /// OK, or an error if the source key is missing.
    Renamed,
    /// 1 if the key was renamed, or 0 if the destination already exists.
    RenamedIfAbsent,
    /// 1 if the key was copied or moved, and 0 otherwise.
    Copied,
    /// The result of an operation on collections.
    Answer,
}

impl ReplyFormat {
    /// Returns the number of store results that this format consumes.
    pub fn replies(self) -> usize {
        match self {
            ReplyFormat::Found { keys } => keys,
            ReplyFormat::Previous => 2,
            _ => 1,
        }
    }

    /// Returns whether the reply depends only on the existence, the types and the expiries of keys.
    pub fn ignores_values(self) -> bool {
        matches!(self, ReplyFormat::Count | ReplyFormat::Found { .. } | ReplyFormat::Type | ReplyFormat::Expiry { .. })
    }

    /// Frees the string in the result of a get, if the reply does not depend on it.
    pub fn without_unused_value(self, mut result: Result<Reply, Error>) -> Result<Reply, Error> {
        if let Ok(Reply::Got { entry: Some(entry), .. }) = &mut result
            && self.ignores_values()
        {
            entry.value = Bytes::new();
        }
        result
    }
}

/// Writes the reply to one request, calling `next` for each store result that the format needs.
pub fn write(output: &mut Output, format: ReplyFormat, now: Now, mut next: impl FnMut() -> Result<Reply, Error>) {
    let result = match format {
        ReplyFormat::Found { keys } => found(keys, next).map(|found| output.count(found)),
        ReplyFormat::Previous => previous(next(), next()).map(|entry| value(output, entry.as_ref())),
        _ => next().map(|reply| write_result(output, format, now, reply)),
    };
    if let Err(error) = result {
        write_error(output, format, &error);
    }
}

fn write_error(output: &mut Output, format: ReplyFormat, error: &Error) {
    match (format, error) {
        (ReplyFormat::Set, Error::PreconditionFailed { .. }) => output.null(),
        (ReplyFormat::SetIfAbsent | ReplyFormat::Deleted, Error::PreconditionFailed { .. }) => output.integer(0),
        (ReplyFormat::Float, Error::Overflow) => output.error(error::NOT_FINITE),
        _ => output.error(&refusal(error)),
    }
}

fn found(keys: usize, mut next: impl FnMut() -> Result<Reply, Error>) -> Result<usize, Error> {
    // Consume all results even after an error, so that none is mistaken for a result of the next request.
    let mut found = Ok(0);
    for _ in 0..keys {
        let result = next();
        found = found.and_then(|found| Ok(found + usize::from(entry_of(&result?).is_some())));
    }
    found
}

fn previous(first: Result<Reply, Error>, second: Result<Reply, Error>) -> Result<Option<Entry>, Error> {
    match second {
        // A failed condition is not an error for SET with NX and GET. The reply is the existing value.
        Ok(_) | Err(Error::PreconditionFailed { .. }) => match entry_of(&first?) {
            Some(entry) if !is_string(entry) => Err(Error::WrongType),
            entry => Ok(entry.cloned()),
        },
        Err(error) => Err(error),
    }
}

fn write_result(output: &mut Output, format: ReplyFormat, now: Now, reply: Reply) {
    let entry = entry_of(&reply);

    match format {
        ReplyFormat::Value | ReplyFormat::Digest | ReplyFormat::Length | ReplyFormat::Range { .. }
            if !entry.is_none_or(is_string) =>
        {
            output.error(error::WRONG_TYPE);
        }
        ReplyFormat::Answer => match &reply {
            Reply::Answered { answer, .. } => output.answer(answer),
            _ => unreachable!("an operation returns an answer"),
        },
        ReplyFormat::Value | ReplyFormat::Float => value(output, entry),
        ReplyFormat::Values => values(output, &reply),
        ReplyFormat::Ok | ReplyFormat::Set => output.ok(),
        ReplyFormat::SetIfAbsent => output.integer(1),
        ReplyFormat::Length => output.count(entry.map_or(0, Entry::size)),
        ReplyFormat::Range { start, end } => match entry {
            Some(Entry { collection: Some(pages), .. }) => output.page_range(pages, range(pages.len(), start, end)),
            Some(Entry { value, .. }) => output.value(&value.slice(range(value.len(), start, end))),
            None => output.bulk(b""),
        },
        ReplyFormat::Integer => output.integer_text(entry.map_or(b"0", |entry| &entry.value)),
        ReplyFormat::Count | ReplyFormat::Deleted => output.count(count(&reply)),
        ReplyFormat::Digest => of_key(output, entry, |output, entry| output.bulk(digest(&whole(entry)).as_bytes())),
        ReplyFormat::Changed => output.integer(i64::from(matches!(reply, Reply::Modified { changed: true, .. }))),
        ReplyFormat::Expiry { in_seconds, is_absolute } => {
            let to_ms = if is_absolute { Now::wall_ms_at } else { Now::left_ms };
            output.integer(expiry(entry, in_seconds, |expiry| to_ms(now, expiry)));
        }
        ReplyFormat::Type => output.simple(entry.map_or("none", Entry::type_name)),
        ReplyFormat::Encoding => of_key(output, entry, |output, entry| output.bulk(encoding(entry).as_bytes())),
        ReplyFormat::Memory { key_bytes } => of_key(output, entry, |output, entry| {
            let content_type = entry.content_type.as_ref().map_or(0, |content_type| content_type.as_str().len());
            let value_bytes = entry.collection.as_ref().map_or(entry.value.len(), |members| members.stored_bytes());
            output.count(key_bytes + value_bytes + content_type + RECORD_OVERHEAD_BYTES as usize);
        }),
        ReplyFormat::IdleTime => of_key(output, entry, |output, _| output.error(error::NO_IDLE_TIME)),
        ReplyFormat::ReferenceCount => of_key(output, entry, |output, _| output.integer(1)),
        ReplyFormat::Frequency => of_key(output, entry, |output, _| output.error(error::NO_FREQUENCY)),
        ReplyFormat::KnownFrequency(count) => of_key(output, entry, |output, _| output.integer(count.into())),
        ReplyFormat::Renamed => match transferred(&reply) {
            Transferred::NoSource => output.error(error::NO_SUCH_KEY),
            Transferred::Done | Transferred::TargetExists => output.simple("OK"),
        },
        ReplyFormat::RenamedIfAbsent => match transferred(&reply) {
            Transferred::NoSource => output.error(error::NO_SUCH_KEY),
            outcome => output.integer(i64::from(outcome == Transferred::Done)),
        },
        ReplyFormat::Copied => output.integer(i64::from(transferred(&reply) == Transferred::Done)),
        ReplyFormat::Found { .. } | ReplyFormat::Previous => unreachable!("these formats use several results"),
    }
}

/// Returns the entry in a single-key result.
fn entry_of(reply: &Reply) -> Option<&Entry> {
    match reply {
        Reply::Got { entry, .. } | Reply::Modified { entry, .. } => entry.as_ref(),
        _ => None,
    }
}

pub fn is_string(entry: &Entry) -> bool {
    entry.string_len().is_some()
}

/// Returns the value of a string. A paged string is copied.
fn whole(entry: &Entry) -> Bytes {
    match entry.value_ref() {
        ValueRef::String(_) => entry.value.clone(),
        pages => pages.string_range(0..entry.size()).into_owned().into(),
    }
}

/// Returns the string of a key, or `None` if the key is missing. Fails if the key has another type.
pub fn string(entry: Option<Entry>) -> Result<Option<Bytes>, Error> {
    entry.map(|entry| if is_string(&entry) { Ok(whole(&entry)) } else { Err(Error::WrongType) }).transpose()
}

/// Writes the entry's value, or null if there is no entry.
pub fn value(output: &mut Output, entry: Option<&Entry>) {
    match entry {
        Some(Entry { value, collection: None, .. }) => output.value(value),
        Some(Entry { collection: Some(pages), .. }) => output.pages(pages),
        None => output.null(),
    }
}

fn values(output: &mut Output, reply: &Reply) {
    let Reply::MultiGot { entries, .. } = reply else { unreachable!("an array of values comes from a multi-get") };
    output.array(entries.len());
    for entry in entries {
        value(output, entry.as_ref().filter(|entry| is_string(entry)));
    }
}

/// Calls `write` to write the reply if the key exists, and otherwise writes null.
fn of_key(output: &mut Output, entry: Option<&Entry>, write: impl FnOnce(&mut Output, &Entry)) {
    match entry {
        Some(entry) => write(output, entry),
        None => output.null(),
    }
}

fn count(reply: &Reply) -> usize {
    match reply {
        Reply::Got { entry, .. } => usize::from(entry.is_some()),
        Reply::MultiGot { entries, .. } => entries.iter().flatten().count(),
        Reply::Deleted { found, .. } => usize::from(*found),
        Reply::MultiDeleted { deleted, .. } => *deleted,
        _ => unreachable!("only gets and deletes count keys"),
    }
}

fn transferred(reply: &Reply) -> Transferred {
    match reply {
        Reply::Transferred { outcome, .. } => *outcome,
        // A rename of a key to itself is executed as a read.
        Reply::Got { entry: Some(_), .. } => Transferred::TargetExists,
        _ => Transferred::NoSource,
    }
}

/// Returns the reply to a TTL command. `to_ms` converts the expiry to milliseconds, which are rounded to seconds as
/// in Redis if `in_seconds` is set.
fn expiry(entry: Option<&Entry>, in_seconds: bool, to_ms: impl FnOnce(Expiry) -> u64) -> i64 {
    let Some(entry) = entry else { return -2 };
    let Some(expiry) = entry.expiry else { return -1 };
    let ms = to_ms(expiry);
    let time = if in_seconds { ms.saturating_add(500) / 1_000 } else { ms };
    i64::try_from(time).unwrap_or(i64::MAX)
}

/// Returns the name of the Redis encoding that is closest to how the value is stored.
fn encoding(entry: &Entry) -> &'static str {
    match entry.collection.as_ref().map(|members| (members.kind(), members.is_packed())) {
        None if number::integer(&entry.value).is_some() => "int",
        None if entry.value.len() <= EMBEDDED_BYTES_MAX => "embstr",
        None | Some((Kind::PagedString, _)) => "raw",
        Some((Kind::Stream, _)) => "stream",
        Some((_, true)) => "listpack",
        Some((Kind::Hash | Kind::Set, false)) => "hashtable",
        Some((Kind::List, false)) => "quicklist",
        Some((Kind::SortedSet, false)) => "skiplist",
    }
}

/// Returns the positions from `start` to `end` inclusive, among `len` bytes. Negative indexes count from the end.
pub fn range(len: usize, start: i64, end: i64) -> Range<usize> {
    let len = len as i64;
    if start < 0 && end < 0 && start > end {
        return 0..0;
    }

    let resolve = |index: i64| if index < 0 { (len + index).max(0) } else { index };
    let start = resolve(start);
    let end = resolve(end).min(len - 1);
    if len == 0 || start > end { 0..0 } else { start as usize..end as usize + 1 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_match_redis() {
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
            assert_eq!(value.slice(range(value.len(), start, end)), expected, "{start} {end}");
        }

        assert_eq!(range(0, 0, -1), 0..0);
    }
}
