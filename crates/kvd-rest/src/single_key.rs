//! Parses the options of single-key requests: the TTL, the increment, and whether to return the previous or new value.

use kvd_types::{Check, Command, Condition, ExpiryCondition, Key, Modify, Rule, Set, Transaction, Ttl};

use super::code::{BAD_HEADER, BAD_QUERY};
use super::headers::FieldValue;
use super::problem::Problem;
use super::query::Query;
use super::response::Returning;
use super::ttl;

/// Returns the TTL from the `Kvd-TTL` header or the query, if either has one.
pub(super) fn ttl(header: Option<FieldValue<'_>>, query: &mut Query<'_>) -> Result<Option<Ttl>, Problem> {
    let read = |bytes: &[u8]| ttl::parse(str::from_utf8(bytes).unwrap_or_default());
    match (header, query.take("ttl")) {
        (None, None) => Ok(None),
        (Some(value), None) => {
            read(value.as_bytes()).map(Some).map_err(|why| Problem::new(BAD_HEADER, format!("Kvd-TTL: {why}")))
        }
        (None, Some(text)) => read(&text).map(Some).map_err(|why| Problem::new(BAD_QUERY, format!("`ttl`: {why}"))),
        (Some(_), Some(_)) => Err(Problem::new(
            BAD_HEADER,
            "the Kvd-TTL header and the query parameter `ttl` cannot \
             be used together",
        )),
    }
}

/// Returns whether the response to a write should contain the previous value, the new value or neither.
pub(super) fn returning(wants_new: bool, query: &mut Query<'_>) -> Result<Option<Returning>, Problem> {
    let wants_previous = match query.take("return").as_deref() {
        None => false,
        Some(b"previous") => true,
        Some(_) => return Err(Problem::new(BAD_QUERY, "`return` must be `previous`")),
    };

    match (wants_previous, wants_new) {
        (false, false) => Ok(None),
        // `return=previous` overrides the `Prefer` header.
        (true, _) => Ok(Some(Returning::Previous)),
        (false, true) => Ok(Some(Returning::New)),
    }
}

/// Wraps a write in a transaction that also reads the previous or new value for the response.
pub(super) fn with_read<'a>(write: Command<'a>, key: Key<'a>, returning: Option<Returning>) -> Command<'a> {
    let commands = match returning {
        None => return write,
        Some(Returning::Previous) => vec![Command::Get { key }, write],
        // Use a peek, because reading back the new value must not count as a client read.
        Some(Returning::New) => vec![write, Command::Peek { key }],
    };
    Command::Transaction(Transaction {
        checks: vec![],
        commands,
        otherwise: None,
        on_failure: Default::default(),
        encoder: None,
    })
}

/// Builds the command for a set, including the read that `returning` requires.
#[inline]
pub(super) fn set_of(set: Set<'_>, returning: Option<Returning>) -> Command<'_> {
    if returning.is_none() {
        return Command::Set(set);
    }
    let key = set.key.clone();
    with_read(Command::Set(set), key, returning)
}

/// Builds the command that changes a key's expiry from the request's TTL.
pub(super) fn expire<'a>(
    key: Key<'a>,
    header: Option<FieldValue<'_>>,
    query: &mut Query<'_>,
    condition: Condition,
) -> Result<Command<'a>, Problem> {
    match ttl(header, query)? {
        Some(ttl @ (Ttl::Ms(_) | Ttl::None)) => Ok(with_expiry(key, ttl, condition)),
        Some(_) => Err(Problem::new(BAD_QUERY, "`keep` is not valid on this route: specify a time to live or `none`")),
        None => Err(Problem::new(
            BAD_QUERY,
            "missing time to live: add `ttl=30s` to the query, or send the Kvd-TTL \
             header",
        )),
    }
}

/// Builds a command that sets the expiry of an existing key.
pub(super) fn with_expiry(key: Key<'_>, ttl: Ttl, condition: Condition) -> Command<'_> {
    Command::Modify(Modify { key, rule: Rule::Expire { ttl, only: ExpiryCondition::Always }, condition })
}

/// Builds an increment command from the `by` parameter, which defaults to 1, and the request's TTL.
///
/// A duration applies only to a new key or one that does not expire, so that later increments do not extend a time window.
pub(super) fn increment<'a>(
    key: Key<'a>,
    header: Option<FieldValue<'_>>,
    query: &mut Query<'_>,
    condition: Condition,
) -> Result<Command<'a>, Problem> {
    let by = match query.take("by") {
        None => 1,
        Some(text) => std::str::from_utf8(&text).ok().and_then(|text| text.parse().ok()).ok_or_else(|| {
            Problem::new(BAD_QUERY, format!("`by` must be an integer from {} to {}", i64::MIN, i64::MAX))
        })?,
    };

    let increment = Command::Modify(Modify { key: key.clone(), rule: Rule::Increment { by }, condition });
    match ttl(header, query)? {
        None | Some(Ttl::Keep) => Ok(increment),
        Some(ttl) => Ok(with_first_expiry(key, vec![increment], ttl)),
    }
}

/// Builds a transaction that runs `commands`, and then gives `ttl` to the key if it is new or does not expire. `Ttl::None`
/// always applies.
pub(super) fn with_first_expiry<'a>(key: Key<'a>, commands: Vec<Command<'a>>, ttl: Ttl) -> Command<'a> {
    let then_expire = |mut commands: Vec<Command<'a>>, only| {
        let rule = Rule::Expire { ttl, only };
        commands.push(Command::Modify(Modify { key: key.clone(), rule, condition: Condition::Always }));
        commands
    };

    let if_existing = if ttl == Ttl::None { ExpiryCondition::Always } else { ExpiryCondition::Absent };
    Command::Transaction(Transaction {
        commands: then_expire(commands.clone(), ExpiryCondition::Always),
        otherwise: Some(then_expire(commands, if_existing)),
        checks: vec![Check { key, condition: Condition::Absent }],
        on_failure: Default::default(),
        encoder: None,
    })
}
