//! Parses CLIENT KILL and CLIENT LIST, which select connections with the same options.

use std::mem::discriminant;
use std::time::Duration;

use kvd_resp::error::{self, RespError};
use kvd_resp::number;
use kvd_resp::parse::Request;

use super::{Built, CommandSpec, action, database, is, missing};
use crate::action::{Action, ClientCondition, ClientFilter, ClientType, Kill};

/// The flags that CLIENT LIST can show.
const FLAGS: &str = "NPxbtRBT";

pub(super) fn client_kill<'r>(spec: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let is_named = request.len() == 3;
    let filter = if is_named {
        ClientFilter { required: vec![ClientCondition::Address(request.get(2))], ..ClientFilter::default() }
    } else {
        let id =
            |word: &[u8]| number::integer(word).filter(|id| *id > 0).ok_or("ERR client-id should be greater than 0");
        parse(spec, request, true, id)?
    };
    action(Action::ClientKill(Kill { filter, is_named }))
}

pub(super) fn client_list<'r>(spec: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let id = |word: &[u8]| number::integer(word).ok_or("ERR Invalid client ID");
    action(Action::ClientList(parse(spec, request, false, id)?))
}

/// Parses the options. If an option is repeated, the last one counts. `skips_caller` is the default of SKIPME.
fn parse<'r>(
    spec: &CommandSpec,
    request: &Request<'r>,
    skips_caller: bool,
    parse_id: fn(&[u8]) -> Result<i64, &'static str>,
) -> Result<ClientFilter<'r>, RespError> {
    let mut filter = ClientFilter { skips_caller, ..ClientFilter::default() };

    let mut words = request.from(2).peekable();
    while let Some(word) = words.next() {
        let value = words.next().ok_or(error::SYNTAX)?;
        if is(word, "skipme") && (is(value, "yes") || is(value, "no")) {
            filter.skips_caller = is(value, "yes");
            continue;
        }

        let (option, conditions) = match word.split_at_checked(4) {
            Some((prefix, option)) if is(prefix, "not-") => (option, &mut filter.excluded),
            _ => (word, &mut filter.required),
        };
        let condition = match option {
            _ if is(option, "id") => {
                let mut ids = vec![parse_id(value)?];
                while let Some(id) = words.next_if(|word| number::integer(word).is_some()) {
                    ids.push(parse_id(id)?);
                }
                ids.sort_unstable();
                ClientCondition::Id(ids)
            }
            _ if is(option, "type") => ClientCondition::Type(client_type(value)?),
            _ if is(option, "user") => ClientCondition::User(value),
            _ if is(option, "addr") => ClientCondition::Address(value),
            _ if is(option, "laddr") => ClientCondition::LocalAddress(value),
            _ if is(option, "ip") => ClientCondition::Ip(value),
            _ if is(option, "name") => ClientCondition::Name(value),
            _ if is(option, "lib-name") => ClientCondition::LibName(value),
            _ if is(option, "lib-ver") => ClientCondition::LibVersion(value),
            _ if is(option, "db") => ClientCondition::Database(database(integer("DB", value)?)?),
            _ if is(option, "flags") => ClientCondition::Flags(flags(value)?),
            _ if is(option, "capa") => return Err(missing::option(spec, word)),
            // These two options have no negated form.
            _ if is(word, "maxage") => ClientCondition::Age(seconds("maxage", value)?),
            _ if is(word, "idle") => ClientCondition::Idle(seconds("idle", value)?),
            _ => return Err(error::SYNTAX.into()),
        };

        conditions.retain(|earlier| discriminant(earlier) != discriminant(&condition));
        conditions.push(condition);
    }

    Ok(filter)
}

fn client_type(name: &[u8]) -> Result<ClientType, RespError> {
    match name {
        _ if is(name, "normal") => Ok(ClientType::Normal),
        _ if is(name, "pubsub") => Ok(ClientType::Subscriber),
        _ if ["master", "primary", "slave", "replica"].iter().any(|role| is(name, role)) => Ok(ClientType::Replication),
        _ => Err(format!("ERR Unknown client type '{}'", error::shown(name)).into()),
    }
}

/// Rejects the flags that kvd does not track, because NOT-FLAGS would otherwise select every connection.
fn flags(flags: &[u8]) -> Result<&[u8], RespError> {
    if (1..=FLAGS.len()).contains(&flags.len()) && flags.iter().all(|flag| FLAGS.as_bytes().contains(flag)) {
        return Ok(flags);
    }
    Err(format!("ERR expected some of the client flags {FLAGS}, found '{}'", error::shown(flags)).into())
}

fn integer(option: &str, value: &[u8]) -> Result<i64, RespError> {
    number::integer(value).ok_or_else(|| format!("ERR {option} is not an integer or out of range").into())
}

fn seconds(option: &str, value: &[u8]) -> Result<Duration, RespError> {
    match u64::try_from(integer(option, value)?) {
        Ok(seconds @ 1..) => Ok(Duration::from_secs(seconds)),
        _ => Err(format!("ERR {option} should be greater than 0").into()),
    }
}
