//! Tests the conversion of store results into Redis replies.

use bytes::Bytes;
use kvd_redis::reply::ReplyFormat;
use kvd_types::{Entry, Error, Expiry, ItemFailure, Limit, LimitExceeded, Reply, Revision, Transferred};

use crate::support::encode_reply;

const REVISION: Revision = Revision(7);

fn entry(value: &'static str, expires_at_ms: Option<u64>) -> Entry {
    Entry {
        value: Bytes::from_static(value.as_bytes()),
        collection: None,
        content_type: None,
        expiry: expires_at_ms.map(Expiry::Wall),
        revision: REVISION,
    }
}

fn got(value: &'static str) -> Result<Reply, Error> {
    Ok(Reply::Got { entry: Some(entry(value, None)), revision: REVISION })
}

fn missing() -> Result<Reply, Error> {
    Ok(Reply::Got { entry: None, revision: REVISION })
}

fn modified(value: Option<&'static str>, changed: bool) -> Result<Reply, Error> {
    Ok(Reply::Modified { revision: REVISION, entry: value.map(|value| entry(value, None)), changed })
}

fn transferred(outcome: Transferred) -> Result<Reply, Error> {
    Ok(Reply::Transferred { revision: REVISION, outcome })
}

fn condition() -> Result<Reply, Error> {
    Err(Error::PreconditionFailed { failures: vec![ItemFailure { index: 0, have: None }], total: 1 })
}

fn set() -> Result<Reply, Error> {
    Ok(Reply::Set { revision: REVISION, created: true })
}

#[test]
fn each_reply_format_is_encoded_as_in_redis() {
    let exceeded = LimitExceeded { limit: Limit::ValueBytes, max: 1, actual: Some(2), item: None };
    let many = || {
        let entries = vec![Some(entry("a", None)), None, Some(entry("", None))];
        Ok(Reply::MultiGot { revision: REVISION, entries })
    };

    for (format, reply, expected) in [
        (ReplyFormat::Value, got("abc"), "$3\r\nabc\r\n"),
        (ReplyFormat::Value, missing(), "$-1\r\n"),
        (ReplyFormat::Values, many(), "*3\r\n$1\r\na\r\n$-1\r\n$0\r\n\r\n"),
        (ReplyFormat::Count, many(), ":2\r\n"),
        (ReplyFormat::Count, got("a"), ":1\r\n"),
        (ReplyFormat::Count, Ok(Reply::Deleted { revision: REVISION, found: false }), ":0\r\n"),
        (ReplyFormat::Count, Ok(Reply::MultiDeleted { revision: REVISION, deleted: 3, missing: 1 }), ":3\r\n"),
        (ReplyFormat::Length, got("abc"), ":3\r\n"),
        (ReplyFormat::Length, missing(), ":0\r\n"),
        (ReplyFormat::Length, modified(Some("abcd"), true), ":4\r\n"),
        (ReplyFormat::Range { start: 1, end: -2 }, got("abcd"), "$2\r\nbc\r\n"),
        (ReplyFormat::Range { start: 0, end: -1 }, missing(), "$0\r\n\r\n"),
        (ReplyFormat::Set, set(), "+OK\r\n"),
        (ReplyFormat::Set, condition(), "$-1\r\n"),
        (ReplyFormat::SetIfAbsent, set(), ":1\r\n"),
        (ReplyFormat::SetIfAbsent, condition(), ":0\r\n"),
        (
            ReplyFormat::Set,
            Err(Error::LimitExceeded(exceeded)),
            "-ERR string exceeds maximum allowed size (proto-max-bulk-len)\r\n",
        ),
        (ReplyFormat::Integer, modified(Some("-42"), true), ":-42\r\n"),
        (ReplyFormat::Integer, Err(Error::NotAnInteger), "-ERR value is not an integer or out of range\r\n"),
        (ReplyFormat::Integer, Err(Error::Overflow), "-ERR increment or decrement would overflow\r\n"),
        (ReplyFormat::Float, modified(Some("0.3"), true), "$3\r\n0.3\r\n"),
        (ReplyFormat::Float, Err(Error::Overflow), "-ERR increment would produce NaN or Infinity\r\n"),
        (ReplyFormat::Float, Err(Error::NotANumber), "-ERR value is not a valid float\r\n"),
        (ReplyFormat::Changed, modified(Some("x"), true), ":1\r\n"),
        (ReplyFormat::Changed, modified(None, false), ":0\r\n"),
        (ReplyFormat::Type, got("x"), "+string\r\n"),
        (ReplyFormat::Type, missing(), "+none\r\n"),
        (ReplyFormat::Encoding, got("123"), "$3\r\nint\r\n"),
        (ReplyFormat::Encoding, got("0123"), "$6\r\nembstr\r\n"),
        (ReplyFormat::Encoding, got("a value of more than forty-four bytes, which is long"), "$3\r\nraw\r\n"),
        (ReplyFormat::Encoding, missing(), "$-1\r\n"),
        (ReplyFormat::Renamed, transferred(Transferred::Done), "+OK\r\n"),
        (ReplyFormat::Renamed, transferred(Transferred::NoSource), "-ERR no such key\r\n"),
        (ReplyFormat::Renamed, got("x"), "+OK\r\n"),
        (ReplyFormat::Renamed, missing(), "-ERR no such key\r\n"),
        (ReplyFormat::RenamedIfAbsent, transferred(Transferred::TargetExists), ":0\r\n"),
        (ReplyFormat::RenamedIfAbsent, got("x"), ":0\r\n"),
        (ReplyFormat::Copied, transferred(Transferred::Done), ":1\r\n"),
        (ReplyFormat::Copied, transferred(Transferred::NoSource), ":0\r\n"),
    ] {
        assert_eq!(encode_reply(format, vec![reply.clone()]), expected, "{format:?} {reply:?}");
    }
}

#[test]
fn previous_value_is_returned_even_if_the_condition_fails() {
    for (replies, expected) in [
        (vec![got("old"), set()], "$3\r\nold\r\n"),
        (vec![missing(), set()], "$-1\r\n"),
        (vec![got("old"), condition()], "$3\r\nold\r\n"),
        (vec![got("old"), Err(Error::NotAnInteger)], "-ERR value is not an integer or out of range\r\n"),
    ] {
        assert_eq!(encode_reply(ReplyFormat::Previous, replies), expected);
    }

    assert_eq!(encode_reply(ReplyFormat::Found { keys: 3 }, vec![got("a"), missing(), got("b")]), ":2\r\n");
}

#[test]
fn expiry_is_returned_in_the_requested_unit() {
    // The store's clock reads 1,000,000 ms.
    let until = |at| vec![Ok(Reply::Got { entry: Some(entry("x", Some(at))), revision: REVISION })];
    let expiry = |in_seconds, is_absolute| ReplyFormat::Expiry { in_seconds, is_absolute };

    for (format, replies, expected) in [
        (expiry(true, false), until(1_009_600), ":10\r\n"),
        (expiry(true, false), until(1_009_400), ":9\r\n"),
        (expiry(false, false), until(1_009_600), ":9600\r\n"),
        (expiry(false, false), until(999_999), ":0\r\n"),
        (expiry(true, true), until(1_009_600), ":1010\r\n"),
        (expiry(false, true), until(1_009_600), ":1009600\r\n"),
        (expiry(true, false), vec![got("x")], ":-1\r\n"),
        (expiry(true, true), vec![missing()], ":-2\r\n"),
    ] {
        assert_eq!(encode_reply(format, replies), expected, "{format:?}");
    }
}
