//! Translates string commands into store commands. The allowed option combinations and the order of errors follow
//! Redis 7.

use std::collections::HashSet;
use std::ops::Range;

use bytes::Bytes;
use kvd_types::{ANY_COLLECTION, ANY_STRING, Command, Condition, Delete, ExpiryCondition, Key, Modify, Rule, Set, Ttl};
use twox_hash::XxHash3_64;

use super::conditional::set_compared;
use super::expiry::{self, TimeFormat};
use super::set_options::{Expiry, SetOptions, Test};
use super::{Built, CommandSpec, Commands, Plan, action, integer, is, key, keys_from, one};
use crate::action::Action;
use crate::lcs::Lcs;
use crate::operations::plan_operation;
use crate::reply::ReplyFormat;
use crate::spec::commands;
use kvd_resp::error::{self, RespError};
use kvd_resp::number;
use kvd_resp::parse::Request;

pub(super) const COMMANDS: &[CommandSpec] = commands! {
    "append" 3 [WRITE DENYOOM FAST] ONE String "2.0.0" "O(N) with N being the length of the value"
        "key value" "Adds bytes to the end of a string. A missing key counts as empty." Plan(append);
    "decr" 2 [WRITE DENYOOM FAST] ONE String "1.0.0" "O(1)"
        "key" "Subtracts 1 from an integer value. A missing key counts as 0." Plan(decr);
    "decrby" 3 [WRITE DENYOOM FAST] ONE String "1.0.0" "O(1)"
        "key decrement" "Subtracts the given amount from an integer value. A missing key counts as 0." Plan(decrby);
    "get" 2 [READ FAST] ONE String "1.0.0" "O(1)"
        "key" "Reads a key's string value, or returns null for a missing key." Plan(get);
    "getdel" 2 [WRITE FAST] ONE String "6.2.0" "O(1)"
        "key" "Deletes a key and returns the string that it held." Plan(getdel);
    "getex" -2 [WRITE FAST] ONE String "6.2.0" "O(1)"
        "key [EX seconds|PX milliseconds|EXAT unix-time-seconds|PXAT unix-time-milliseconds|PERSIST]"
        "Reads a key's string value, and optionally changes or removes its expiry." Plan(getex);
    "getrange" 4 [READ] ONE String "2.4.0" "O(N) where N is the length of the returned string"
        "key start end" "Returns a string's bytes between two offsets, inclusive." Plan(getrange);
    "getset" 3 [WRITE DENYOOM FAST SHARES_VALUES] ONE String "1.0.0" "O(1)"
        "key value" "Replaces a key's string value and returns the old value." Plan(getset);
    "incr" 2 [WRITE DENYOOM FAST] ONE String "1.0.0" "O(1)"
        "key" "Adds 1 to an integer value. A missing key counts as 0." Plan(incr);
    "incrby" 3 [WRITE DENYOOM FAST] ONE String "1.0.0" "O(1)"
        "key increment" "Adds the given amount to an integer value. A missing key counts as 0." Plan(incrby);
    "incrbyfloat" 3 [WRITE DENYOOM FAST] ONE String "2.6.0" "O(1)"
        "key increment" "Adds a decimal number to a numeric value. A missing key counts as 0." Plan(incrbyfloat);
    "lcs" -3 [READ NOT_QUEUED] TWO String "7.0.0" "O(N*M) where N and M are the lengths of the values"
        "key1 key2 [LEN] [IDX] [MINMATCHLEN min-match-len] [WITHMATCHLEN]"
        "Returns the longest common subsequence of two keys' strings."
        Plan(lcs);
    "mget" -2 [READ FAST] ALL String "1.0.0" "O(N) where N is the number of keys"
        "key..." "Returns the string values of one or more keys, read at a single revision." Plan(mget);
    "mset" -3 [WRITE DENYOOM SHARES_VALUES] PAIRS String "1.0.1" "O(N) where N is the number of keys"
        "key value [key value...]" "Sets the string values of one or more keys atomically." Plan(mset);
    "msetex" -4 [WRITE DENYOOM MOVABLE_KEYS SHARES_VALUES] COUNTED_PAIRS String "8.4.0" "O(N) where N is the number of keys"
        "numkeys key value [key value...] [NX|XX] \
         [EX seconds|PX milliseconds|EXAT unix-time-seconds|PXAT unix-time-milliseconds|KEEPTTL]"
        "Sets several keys atomically, with a shared expiration time." Plan(msetex);
    "msetnx" -3 [WRITE DENYOOM SHARES_VALUES] PAIRS String "1.0.1" "O(N) where N is the number of keys"
        "key value [key value...]" "Sets the string values of one or more keys, only when none of them exists." Plan(msetnx);
    "psetex" 4 [WRITE DENYOOM SHARES_VALUES] ONE String "2.6.0" "O(1)"
        "key milliseconds value" "Stores a string that expires after a number of milliseconds." Plan(psetex);
    "set" -3 [WRITE DENYOOM SHARES_VALUES] ONE String "1.0.0" "O(1)"
        "key value [NX|XX|IFEQ comparison-value|IFNE comparison-value|IFDEQ digest|IFDNE digest] [GET] \
         [EX seconds|PX milliseconds|EXAT unix-time-seconds|PXAT unix-time-milliseconds|KEEPTTL]"
        "Sets the string value of a key, replacing any existing value." Plan(set);
    "setex" 4 [WRITE DENYOOM SHARES_VALUES] ONE String "2.0.0" "O(1)"
        "key seconds value" "Stores a string that expires after a number of seconds." Plan(setex);
    "setnx" 3 [WRITE DENYOOM FAST SHARES_VALUES] ONE String "1.0.0" "O(1)"
        "key value" "Stores a string, unless the key already exists." Plan(setnx);
    "setrange" 4 [WRITE DENYOOM] ONE String "2.2.0" "O(N) with N being the length of the value"
        "key offset value" "Writes bytes into a string at an offset, padding any gap with zero bytes." Plan(setrange);
    "strlen" 2 [READ FAST] ONE String "2.2.0" "O(1)"
        "key" "Counts the bytes in a key's string value." Plan(strlen);
    "substr" 4 [READ] ONE String "1.0.0" "O(N) where N is the length of the returned string"
        "key start end" "Returns a string's bytes between two offsets, exactly as GETRANGE does." Plan(getrange);
};

/// Returns a plan that atomically reads `key` and then executes `then`. The reply is the key's previous value.
///
/// These commands are not operations, because an operation copies values into its arguments and its answer. Typed commands share
/// a large value instead, which keeps the server within its memory bound.
fn with_previous<'r>(key: &Key<'r>, mut then: Command<'r>) -> Built<'r> {
    // The reply for a collection is an error, so the write must leave the collection alone.
    if let Command::Set(Set { condition, .. })
    | Command::Delete(Delete { condition, .. })
    | Command::Modify(Modify { condition, .. }) = &mut then
    {
        match condition {
            Condition::Always => *condition = Condition::NoneOf(vec![ANY_COLLECTION]),
            Condition::Exists => *condition = Condition::AnyOf(vec![ANY_STRING]),
            _ => {}
        }
    }

    let get = Command::Get { key: key.clone() };
    Ok(Plan::Data(Commands::Several(vec![get, then]), ReplyFormat::Previous))
}

fn modify<'r>(request: &Request<'r>, rule: Rule, format: ReplyFormat) -> Built<'r> {
    let modify = Modify { key: key(request, 1)?, rule, condition: Condition::Always };
    one(Command::Modify(modify), format)
}

fn get<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    Ok(Plan::Get(key(request, 1)?))
}

fn strlen<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    one(Command::Get { key: key(request, 1)? }, ReplyFormat::Length)
}

fn getrange<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let start = integer(request, 2)?;
    let end = integer(request, 3)?;
    one(Command::Get { key: key(request, 1)? }, ReplyFormat::Range { start, end })
}

fn mget<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    one(Command::MultiGet { keys: keys_from(request, 1)?, require_all: false }, ReplyFormat::Values)
}

fn set<'r>(spec: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let mut set = Set::new(key(request, 1)?, request.value(2));
    if request.len() == 3 {
        return one(Command::Set(set), ReplyFormat::Set);
    }

    let options = SetOptions::parse(request.from(3))?;
    set.ttl = options.ttl;
    set.condition = match options.test {
        None => Condition::Always,
        Some(Test::Absent) => Condition::Absent,
        Some(Test::Exists) => Condition::Exists,
        Some(Test::ValueEquals) => Condition::Value(Bytes::copy_from_slice(options.operand)),
        Some(Test::Compared(_)) => return plan_operation(spec, set_compared, request),
    };

    if options.returns_previous {
        let key = set.key.clone();
        return with_previous(&key, Command::Set(set));
    }
    one(Command::Set(set), ReplyFormat::Set)
}

fn setnx<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let set = Set { condition: Condition::Absent, ..Set::new(key(request, 1)?, request.value(2)) };
    one(Command::Set(set), ReplyFormat::SetIfAbsent)
}

fn set_with_expiry<'r>(spec: &'static CommandSpec, request: &Request<'r>, format: TimeFormat) -> Built<'r> {
    let ttl = format.ttl(spec.name, request.get(2))?;
    one(Command::Set(Set { ttl, ..Set::new(key(request, 1)?, request.value(3)) }), ReplyFormat::Set)
}

fn setex<'r>(spec: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    set_with_expiry(spec, request, expiry::IN_SECONDS)
}

fn psetex<'r>(spec: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    set_with_expiry(spec, request, expiry::IN_MILLISECONDS)
}

fn getset<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let key = key(request, 1)?;
    with_previous(&key, Command::Set(Set::new(key.clone(), request.value(2))))
}

fn getdel<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let key = key(request, 1)?;
    with_previous(&key, Command::Delete(Delete::new(key.clone())))
}

fn getex<'r>(spec: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let key = key(request, 1)?;
    let mut words = request.from(2);
    let mut expiry = None;
    while let Some(word) = words.next() {
        expiry = Some(Expiry::parse(word, &mut words, expiry, ("persist", Ttl::None))?);
    }

    let Some(expiry) = expiry else { return Ok(Plan::Get(key)) };
    let rule = Rule::Expire { ttl: expiry.ttl(spec.name)?, only: ExpiryCondition::Always };
    with_previous(&key, Command::Modify(Modify { key: key.clone(), rule, condition: Condition::Always }))
}

/// Parses key-value pairs. If a key occurs more than once, its last value is used.
fn pairs<'r>(
    spec: &'static CommandSpec,
    request: &Request<'r>,
    condition: &Condition,
) -> Result<Vec<Set<'r>>, RespError> {
    if request.len().is_multiple_of(2) {
        return Err(error::arity(spec.name));
    }
    pairs_in(request, 1..request.len(), condition)
}

/// Parses the key-value pairs at the positions in `range`, whose length is even.
fn pairs_in<'r>(request: &Request<'r>, range: Range<usize>, condition: &Condition) -> Result<Vec<Set<'r>>, RespError> {
    let mut sets = Vec::with_capacity(range.len() / 2);
    let mut hashes = Vec::with_capacity(range.len() / 2);
    for at in range.clone().step_by(2) {
        sets.push(Set { condition: condition.clone(), ..Set::new(key(request, at)?, request.value(at + 1)) });
        hashes.push(XxHash3_64::oneshot(request.get(at)));
    }

    // Sorting the hashes usually shows that no key is repeated, several times faster than a set of the keys.
    hashes.sort_unstable();
    if hashes.windows(2).any(|pair| pair[0] == pair[1]) {
        let mut seen_keys = HashSet::with_capacity(sets.len());
        let mut keys = range.step_by(2).rev().map(|at| request.get(at));
        sets.reverse();
        sets.retain(|_| seen_keys.insert(keys.next()));
        sets.reverse();
    }
    Ok(sets)
}

fn mset<'r>(spec: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    one(Command::MultiSet { sets: pairs(spec, request, &Condition::Always)? }, ReplyFormat::Ok)
}

fn msetnx<'r>(spec: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    one(Command::MultiSet { sets: pairs(spec, request, &Condition::Absent)? }, ReplyFormat::SetIfAbsent)
}

fn msetex<'r>(spec: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let count = number::integer(request.get(1)).filter(|count| (1..=i64::from(i32::MAX)).contains(count));
    let end = 2 + 2 * count.ok_or("ERR invalid numkeys value")? as usize;
    if end > request.len() {
        return Err("ERR wrong number of key-value pairs".into());
    }

    let mut words = request.from(end);
    let mut expiry = None;
    let mut test = None;
    while let Some(word) = words.next() {
        match Test::named(word) {
            Some(named) if !named.has_operand() && test.is_none_or(|earlier| earlier == named) => test = Some(named),
            _ => expiry = Some(Expiry::parse(word, &mut words, expiry, ("keepttl", Ttl::Keep))?),
        }
    }
    let condition = match test {
        None => Condition::Always,
        Some(Test::Absent) => Condition::Absent,
        Some(_) => Condition::Exists,
    };

    let ttl = expiry.map_or(Ok(Ttl::Default), |expiry| expiry.ttl(spec.name))?;
    let mut sets = pairs_in(request, 2..end, &condition)?;
    for set in &mut sets {
        set.ttl = ttl;
    }
    one(Command::MultiSet { sets }, ReplyFormat::SetIfAbsent)
}

fn append<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    modify(request, Rule::Append { bytes: request.value(2) }, ReplyFormat::Length)
}

fn setrange<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let offset = usize::try_from(integer(request, 2)?).map_err(|_| error::OFFSET_OUT_OF_RANGE)?;
    if request.get(3).is_empty() {
        // An empty SETRANGE writes nothing at any offset, so only return the current length.
        return one(Command::Peek { key: key(request, 1)? }, ReplyFormat::Length);
    }
    modify(request, Rule::SetRange { offset, bytes: request.value(3) }, ReplyFormat::Length)
}

fn increment<'r>(request: &Request<'r>, by: i64) -> Built<'r> {
    modify(request, Rule::Increment { by }, ReplyFormat::Integer)
}

fn incr<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    increment(request, 1)
}

fn decr<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    increment(request, -1)
}

fn incrby<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    increment(request, integer(request, 2)?)
}

fn decrby<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    increment(request, integer(request, 2)?.checked_neg().ok_or(error::DECREMENT_OVERFLOW)?)
}

fn incrbyfloat<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let by = number::decimal(request.get(2)).ok_or(error::NOT_A_FLOAT)?;
    modify(request, Rule::IncrementDecimal { by: by.into() }, ReplyFormat::Float)
}

fn lcs<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let mut options = Lcs::default();
    let mut at = 3;
    while at < request.len() {
        let word = request.get(at);
        if is(word, "len") {
            options.length = true;
        } else if is(word, "idx") {
            options.with_indexes = true;
        } else if is(word, "withmatchlen") {
            options.piece_lengths = true;
        } else if is(word, "minmatchlen") && at + 1 < request.len() {
            at += 1;
            options.piece_bytes_min = usize::try_from(integer(request, at)?).unwrap_or(0);
        } else {
            return Err(error::SYNTAX.into());
        }
        at += 1;
    }

    if options.length && options.with_indexes {
        return Err("ERR If you want both the length and indexes, please just use IDX.".into());
    }
    action(Action::Lcs([key(request, 1)?, key(request, 2)?], options))
}
