//! Parses the expiry commands and their time arguments. Errors are reported in the same order as in Redis 7.

use kvd_types::{Command, Condition, ExpiryCondition, Modify, Rule, Ttl};

use super::{Built, CommandSpec, is, key, one};
use crate::reply::ReplyFormat;
use crate::spec::commands;
use kvd_resp::error::{self, RespError};
use kvd_resp::number;
use kvd_resp::parse::Request;

pub(super) const COMMANDS: &[CommandSpec] = commands! {
    "expire" -3 [WRITE FAST] ONE Generic "1.0.0" "O(1)"
        "key seconds [NX|XX|GT|LT]" "Makes a key expire after a number of seconds." Plan(expire);
    "expireat" -3 [WRITE FAST] ONE Generic "1.2.0" "O(1)"
        "key unix-time-seconds [NX|XX|GT|LT]" "Makes a key expire at a Unix time in seconds." Plan(expireat);
    "expiretime" 2 [READ FAST] ONE Generic "7.0.0" "O(1)"
        "key" "Returns the Unix time in seconds at which a key expires." Plan(expiretime);
    "persist" 2 [WRITE FAST] ONE Generic "2.2.0" "O(1)"
        "key" "Keeps a key from expiring." Plan(persist);
    "pexpire" -3 [WRITE FAST] ONE Generic "2.6.0" "O(1)"
        "key milliseconds [NX|XX|GT|LT]" "Makes a key expire after a number of milliseconds." Plan(pexpire);
    "pexpireat" -3 [WRITE FAST] ONE Generic "2.6.0" "O(1)"
        "key unix-time-milliseconds [NX|XX|GT|LT]" "Makes a key expire at a Unix time in milliseconds."
        Plan(pexpireat);
    "pexpiretime" 2 [READ FAST] ONE Generic "7.0.0" "O(1)"
        "key" "Returns the Unix time in milliseconds at which a key expires." Plan(pexpiretime);
    "pttl" 2 [READ FAST] ONE Generic "2.6.0" "O(1)"
        "key" "Returns the milliseconds left until a key expires." Plan(pttl);
    "ttl" 2 [READ FAST] ONE Generic "1.0.0" "O(1)"
        "key" "Returns the seconds left until a key expires." Plan(ttl);
};

/// The unit and reference point of an expiry argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TimeFormat {
    /// The unit, in milliseconds.
    unit_ms: i64,
    /// Whether the argument is a Unix timestamp rather than a duration.
    is_absolute: bool,
}

pub(super) const IN_SECONDS: TimeFormat = TimeFormat { unit_ms: 1_000, is_absolute: false };
pub(super) const IN_MILLISECONDS: TimeFormat = TimeFormat { unit_ms: 1, is_absolute: false };
const AT_SECONDS: TimeFormat = TimeFormat { unit_ms: 1_000, is_absolute: true };
const AT_MILLISECONDS: TimeFormat = TimeFormat { unit_ms: 1, is_absolute: true };

/// The largest accepted TTL. Adding it to any Unix time in this century does not overflow an `i64`.
pub(super) const TTL_MS_MAX: i64 = i64::MAX - (1 << 42);

impl TimeFormat {
    /// Returns the time format for the option EX, PX, EXAT or PXAT.
    pub(super) fn named(word: &[u8]) -> Option<TimeFormat> {
        let names = [("ex", IN_SECONDS), ("px", IN_MILLISECONDS), ("exat", AT_SECONDS), ("pxat", AT_MILLISECONDS)];
        names.into_iter().find(|(name, _)| is(word, name)).map(|(_, format)| format)
    }

    fn milliseconds(self, command: &str, text: &[u8]) -> Result<i64, RespError> {
        let value = number::integer(text).ok_or(error::NOT_AN_INTEGER)?;
        let ms = value.checked_mul(self.unit_ms).filter(|ms| self.is_absolute || *ms <= TTL_MS_MAX);
        ms.ok_or_else(|| error::expire_time(command))
    }

    /// Parses the expiry option of a command such as SET. The number must be positive.
    pub(super) fn ttl(self, command: &str, text: &[u8]) -> Result<Ttl, RespError> {
        let ms = self.milliseconds(command, text)?;
        let ms = u64::try_from(ms).ok().filter(|ms| *ms > 0).ok_or_else(|| error::expire_time(command))?;
        Ok(if self.is_absolute { Ttl::At(ms) } else { Ttl::Ms(ms) })
    }

    /// Parses the time argument of a command such as EXPIRE. A time in the past is allowed and deletes the key.
    fn any(self, command: &str, text: &[u8]) -> Result<Ttl, RespError> {
        let ms = self.milliseconds(command, text)?;
        Ok(match u64::try_from(ms) {
            Ok(ms) if self.is_absolute => Ttl::At(ms),
            Ok(ms) if ms > 0 => Ttl::Ms(ms),
            _ => Ttl::At(0),
        })
    }
}

fn set_expiry<'r>(spec: &'static CommandSpec, request: &Request<'r>, format: TimeFormat) -> Built<'r> {
    let mut nx = false;
    let mut xx = false;
    let mut gt = false;
    let mut lt = false;
    for word in request.from(3) {
        let flags = [("nx", &mut nx), ("xx", &mut xx), ("gt", &mut gt), ("lt", &mut lt)];
        let Some((_, flag)) = flags.into_iter().find(|(name, _)| is(word, name)) else {
            return Err(format!("ERR Unsupported option {}", error::shown(word)).into());
        };
        *flag = true;
    }

    if nx && (xx || gt || lt) {
        return Err("ERR NX and XX, GT or LT options at the same time are not compatible".into());
    }
    if gt && lt {
        return Err("ERR GT and LT options at the same time are not compatible".into());
    }

    let only = match (nx, xx, gt, lt) {
        (true, ..) => ExpiryCondition::Absent,
        // GT never matches a key without an expiry, so adding XX makes no difference.
        (_, _, true, _) => ExpiryCondition::Later,
        (_, true, _, true) => ExpiryCondition::PresentAndEarlier,
        (_, false, _, true) => ExpiryCondition::Earlier,
        (_, true, ..) => ExpiryCondition::Present,
        _ => ExpiryCondition::Always,
    };

    let rule = Rule::Expire { ttl: format.any(spec.name, request.get(2))?, only };
    modify(request, rule)
}

fn modify<'r>(request: &Request<'r>, rule: Rule) -> Built<'r> {
    let modify = Modify { key: key(request, 1)?, rule, condition: Condition::Always };
    one(Command::Modify(modify), ReplyFormat::Changed)
}

fn expire<'r>(spec: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    set_expiry(spec, request, IN_SECONDS)
}

fn pexpire<'r>(spec: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    set_expiry(spec, request, IN_MILLISECONDS)
}

fn expireat<'r>(spec: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    set_expiry(spec, request, AT_SECONDS)
}

fn pexpireat<'r>(spec: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    set_expiry(spec, request, AT_MILLISECONDS)
}

fn persist<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    modify(request, Rule::Expire { ttl: Ttl::None, only: ExpiryCondition::Present })
}

fn peek<'r>(request: &Request<'r>, format: ReplyFormat) -> Built<'r> {
    one(Command::Peek { key: key(request, 1)? }, format)
}

fn ttl<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    peek(request, ReplyFormat::Expiry { in_seconds: true, is_absolute: false })
}

fn pttl<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    peek(request, ReplyFormat::Expiry { in_seconds: false, is_absolute: false })
}

fn expiretime<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    peek(request, ReplyFormat::Expiry { in_seconds: true, is_absolute: true })
}

fn pexpiretime<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    peek(request, ReplyFormat::Expiry { in_seconds: false, is_absolute: true })
}
