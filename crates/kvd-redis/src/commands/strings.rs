//! Translates string commands into store commands. The allowed option combinations and the order of errors follow
//! Redis 7.

use std::collections::HashSet;
use std::ops::Range;

use kvd_types::{ANY_COLLECTION, ANY_STRING, Command, Condition, Delete, ExpiryCondition, Key, Modify, Rule, Set, Ttl};

use super::Conditional;
use super::conditional::Test;
use super::expiry::{self, TimeFormat};
use super::{Action, Built, CommandSpec, Commands, Plan, action, integer, is, key, keys_from, one};
use kvd_resp::error::{self, RespError};
use crate::lcs::Lcs;
use kvd_resp::number;
use kvd_resp::parse::Request;
use crate::reply::ReplyFormat;

/// Returns a plan that atomically reads `key` and then executes `then`. The reply is the key's previous value.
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

fn modify<'r>(request: &Request<'r>, rule: Rule, shape: ReplyFormat) -> Built<'r> {
    let modify = Modify { key: key(request, 1)?, rule, condition: Condition::Always };
    one(Command::Modify(modify), shape)
}

pub(super) fn get<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    Ok(Plan::Get(key(request, 1)?))
}

pub(super) fn strlen<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    one(Command::Get { key: key(request, 1)? }, ReplyFormat::Length)
}

pub(super) fn getrange<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let (start, end) = (integer(request, 2)?, integer(request, 3)?);
    one(Command::Get { key: key(request, 1)? }, ReplyFormat::Range { start, end })
}

pub(super) fn mget<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    one(Command::MultiGet { keys: keys_from(request, 1)?, require_all: false }, ReplyFormat::Values)
}

pub(super) fn set<'r>(record: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let mut set = Set::new(key(request, 1)?, request.value(2));
    if request.len() == 3 {
        return one(Command::Set(set), ReplyFormat::Set);
    }
    let (mut expiry, mut test, mut wants_previous) = (None, None, false);
    // A condition may be repeated, but not combined with another condition.
    let mut test_word: Option<&[u8]> = None;
    let mut at = 3;
    while at < request.len() {
        let word = request.get(at);
        let existence = Test::existence(word).map(|condition| (Test::Native(condition), 0));
        if let Some((parsed, operands)) = existence.or_else(|| Some((Test::parse(request, at)?, 1))) {
            if test_word.replace(word).is_some_and(|before| !before.eq_ignore_ascii_case(word)) {
                return Err(error::SYNTAX.into());
            }
            test = Some(parsed);
            at += operands;
        } else if is(word, "get") {
            wants_previous = true;
        } else if let Some(said) = Expiry::said(request, at, &expiry, ("keepttl", Ttl::Keep)) {
            at += said.values();
            expiry = Some(said);
        } else {
            return Err(error::SYNTAX.into());
        }
        at += 1;
    }
    set.ttl = expiry.map_or(Ok(Ttl::Default), |expiry| expiry.ttl(record, request))?;
    match test {
        None => {}
        Some(Test::Native(condition)) => set.condition = condition,
        Some(Test::Compared(comparison)) => {
            let (key, shape) = (set.key.clone(), if wants_previous { ReplyFormat::Previous } else { ReplyFormat::Set });
            return action(Action::Conditional(Box::new(Conditional {
                key,
                comparison,
                write: Command::Set(set),
                shape,
            })));
        }
    }
    if wants_previous {
        let key = set.key.clone();
        return with_previous(&key, Command::Set(set));
    }
    one(Command::Set(set), ReplyFormat::Set)
}

/// An expiry option of SET or GETEX.
enum Expiry {
    /// An option without an argument: KEEPTTL or PERSIST.
    Plain(Ttl),
    /// A time format and the position of its argument.
    Moment(TimeFormat, usize),
}

impl Expiry {
    /// Parses the expiry option at position `at`. Returns `None` if there is no such option or it conflicts with the
    /// earlier option `before`. `plain` is the command's argument-less option and its meaning.
    fn said(request: &Request<'_>, at: usize, before: &Option<Expiry>, plain: (&str, Ttl)) -> Option<Expiry> {
        let word = request.get(at);
        if is(word, plain.0) {
            return matches!(before, None | Some(Expiry::Plain(_))).then_some(Expiry::Plain(plain.1));
        }
        let moment = TimeFormat::named(word).filter(|_| at + 1 < request.len())?;
        let fits = match before {
            None => true,
            Some(Expiry::Plain(_)) => false,
            Some(Expiry::Moment(before, _)) => *before == moment,
        };
        fits.then_some(Expiry::Moment(moment, at + 1))
    }

    /// Returns the number of arguments that follow the option name.
    fn values(&self) -> usize {
        usize::from(matches!(self, Expiry::Moment(..)))
    }

    fn ttl(self, record: &'static CommandSpec, request: &Request<'_>) -> Result<Ttl, RespError> {
        match self {
            Expiry::Plain(ttl) => Ok(ttl),
            Expiry::Moment(moment, at) => moment.ttl(record, request.get(at)),
        }
    }
}

pub(super) fn setnx<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let set = Set { condition: Condition::Absent, ..Set::new(key(request, 1)?, request.value(2)) };
    one(Command::Set(set), ReplyFormat::SetIfAbsent)
}

fn set_with_expiry<'r>(record: &'static CommandSpec, request: &Request<'r>, moment: TimeFormat) -> Built<'r> {
    let ttl = moment.ttl(record, request.get(2))?;
    one(Command::Set(Set { ttl, ..Set::new(key(request, 1)?, request.value(3)) }), ReplyFormat::Set)
}

pub(super) fn setex<'r>(record: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    set_with_expiry(record, request, expiry::IN_SECONDS)
}

pub(super) fn psetex<'r>(record: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    set_with_expiry(record, request, expiry::IN_MILLISECONDS)
}

pub(super) fn getset<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let key = key(request, 1)?;
    with_previous(&key, Command::Set(Set::new(key.clone(), request.value(2))))
}

pub(super) fn getdel<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let key = key(request, 1)?;
    with_previous(&key, Command::Delete(Delete::new(key.clone())))
}

pub(super) fn getex<'r>(record: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let key = key(request, 1)?;
    let (mut expiry, mut at) = (None, 2);
    while at < request.len() {
        let said = Expiry::said(request, at, &expiry, ("persist", Ttl::None)).ok_or(error::SYNTAX)?;
        at += 1 + said.values();
        expiry = Some(said);
    }
    let Some(expiry) = expiry else { return Ok(Plan::Get(key)) };
    let rule = Rule::Expire { ttl: expiry.ttl(record, request)?, only: ExpiryCondition::Always };
    with_previous(&key, Command::Modify(Modify { key: key.clone(), rule, condition: Condition::Always }))
}

/// Parses key-value pairs. If a key occurs more than once, its last value is used.
fn pairs<'r>(
    record: &'static CommandSpec,
    request: &Request<'r>,
    condition: &Condition,
) -> Result<Vec<Set<'r>>, RespError> {
    if request.len().is_multiple_of(2) {
        return Err(error::arity(record.name));
    }
    pairs_in(request, 1..request.len(), condition)
}

/// Parses the key-value pairs at the positions in `range`, whose length is even.
fn pairs_in<'r>(request: &Request<'r>, range: Range<usize>, condition: &Condition) -> Result<Vec<Set<'r>>, RespError> {
    let mut named = HashSet::with_capacity(range.len() / 2);
    let mut sets = Vec::with_capacity(range.len() / 2);
    for at in range.step_by(2).rev() {
        if named.insert(request.get(at)) {
            sets.push(Set { condition: condition.clone(), ..Set::new(key(request, at)?, request.value(at + 1)) });
        }
    }
    sets.reverse();
    Ok(sets)
}

pub(super) fn mset<'r>(record: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    one(Command::MultiSet { sets: pairs(record, request, &Condition::Always)? }, ReplyFormat::Ok)
}

pub(super) fn msetnx<'r>(record: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    one(Command::MultiSet { sets: pairs(record, request, &Condition::Absent)? }, ReplyFormat::SetIfAbsent)
}

pub(super) fn msetex<'r>(record: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let count = number::integer(request.get(1)).filter(|count| (1..=i64::from(i32::MAX)).contains(count));
    let end = 2 + 2 * count.ok_or("ERR invalid numkeys value")? as usize;
    if end > request.len() {
        return Err("ERR wrong number of key-value pairs".into());
    }
    let (mut expiry, mut condition, mut at) = (None, None, end);
    while at < request.len() {
        match Test::existence(request.get(at)) {
            Some(parsed) if condition.as_ref().is_none_or(|before| *before == parsed) => condition = Some(parsed),
            _ => {
                let said = Expiry::said(request, at, &expiry, ("keepttl", Ttl::Keep)).ok_or(error::SYNTAX)?;
                at += said.values();
                expiry = Some(said);
            }
        }
        at += 1;
    }
    let ttl = expiry.map_or(Ok(Ttl::Default), |expiry| expiry.ttl(record, request))?;
    let mut sets = pairs_in(request, 2..end, &condition.unwrap_or_default())?;
    sets.iter_mut().for_each(|set| set.ttl = ttl);
    one(Command::MultiSet { sets }, ReplyFormat::SetIfAbsent)
}

pub(super) fn append<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    modify(request, Rule::Append { bytes: request.value(2) }, ReplyFormat::Length)
}

pub(super) fn setrange<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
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

pub(super) fn incr<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    increment(request, 1)
}

pub(super) fn decr<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    increment(request, -1)
}

pub(super) fn incrby<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    increment(request, integer(request, 2)?)
}

pub(super) fn decrby<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    increment(request, integer(request, 2)?.checked_neg().ok_or(error::DECREMENT_OVERFLOW)?)
}

pub(super) fn incrbyfloat<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let by = number::decimal(request.get(2)).ok_or(error::NOT_A_FLOAT)?;
    modify(request, Rule::IncrementDecimal { by: by.into() }, ReplyFormat::Float)
}

pub(super) fn lcs<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let mut asked = Lcs::default();
    let mut at = 3;
    while at < request.len() {
        let word = request.get(at);
        if is(word, "len") {
            asked.length = true;
        } else if is(word, "idx") {
            asked.places = true;
        } else if is(word, "withmatchlen") {
            asked.piece_lengths = true;
        } else if is(word, "minmatchlen") && at + 1 < request.len() {
            at += 1;
            asked.piece_bytes_min = usize::try_from(integer(request, at)?).unwrap_or(0);
        } else {
            return Err(error::SYNTAX.into());
        }
        at += 1;
    }
    if asked.length && asked.places {
        return Err("ERR If you want both the length and indexes, please just use IDX.".into());
    }
    action(Action::Lcs([key(request, 1)?, key(request, 2)?], asked))
}
