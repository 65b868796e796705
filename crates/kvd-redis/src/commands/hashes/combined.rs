//! HGETDEL, HGETEX and HSETEX of Redis 8, which read or set fields and also change when they expire.

use kvd_types::{Answer, Call, Error, Item, Kind, Operands};

use super::expiry::{
    BAD_FIELD_COUNT, MILLISECONDS, SECONDS, TimeFormat, UNIX_MILLISECONDS, UNIX_SECONDS, expire_field, expiry_event,
    field_list,
};
use super::read::{field, field_of_key};
use super::write::{overwrite, update};
use crate::arguments::{Arguments, at_least, invalid, is};
use crate::members::{charge_bytes, with_event};

const TIME_OPTIONS: [(&str, TimeFormat); 4] =
    [("ex", SECONDS), ("px", MILLISECONDS), ("exat", UNIX_SECONDS), ("pxat", UNIX_MILLISECONDS)];

#[derive(Clone, Copy, PartialEq)]
enum Expiry {
    At(u64),
    Keep,
    Persist,
}

/// The options of HGETEX or HSETEX, which may come in any order.
struct Options<'a, 'b> {
    expiry: Option<Expiry>,
    /// Whether all fields must exist (FXX), or all must be missing (FNX).
    must_exist: Option<bool>,
    /// Whether the key must exist (XX), or must be missing (NX).
    key_must_exist: Option<bool>,
    /// The names for HGETEX, or the alternating names and values for HSETEX.
    fields: Arguments<'a, 'b>,
}

impl<'a, 'b> Options<'a, 'b> {
    fn parse(arguments: Arguments<'a, 'b>, has_values: bool, now_ms: u64) -> Result<Self, Error> {
        let (flag, flag_expiry, conflict) = if has_values {
            ("keepttl", Expiry::Keep, "ERR Only one of EX, PX, EXAT, PXAT or KEEPTTL arguments can be specified")
        } else {
            ("persist", Expiry::Persist, "ERR Only one of EX, PX, EXAT, PXAT or PERSIST arguments can be specified")
        };

        let mut options = Options { expiry: None, must_exist: None, key_must_exist: None, fields: &[] };
        let mut rest = &arguments[2..];
        while let Some(word) = rest.split_off_first() {
            let format = TIME_OPTIONS.iter().find(|(option, _)| is(word, option));
            if is(word, "fields") {
                if !options.fields.is_empty() {
                    return Err(invalid("ERR FIELDS keyword specified multiple times"));
                }
                let too_few = || invalid("ERR wrong number of arguments");

                let count = rest.split_off_first().ok_or_else(too_few)?;
                if rest.is_empty() {
                    return Err(too_few());
                }
                let count = at_least(1, count, invalid("ERR invalid number of fields"))?;
                options.fields = rest.split_off(..count * (1 + usize::from(has_values))).ok_or_else(too_few)?;
            } else if format.is_some() || is(word, flag) {
                if options.expiry.is_some() {
                    return Err(invalid(conflict));
                }
                options.expiry = Some(match format {
                    Some((_, format)) => {
                        let time = rest.split_off_first().ok_or(invalid("ERR missing expire time"))?;
                        Expiry::At(format.parse(time, now_ms, &arguments[0])?)
                    }
                    None => flag_expiry,
                });
            } else if has_values && (is(word, "fxx") || is(word, "fnx")) {
                if options.must_exist.replace(is(word, "fxx")).is_some() {
                    return Err(invalid("ERR Only one of FXX or FNX arguments can be specified"));
                }
            } else if has_values && (is(word, "xx") || is(word, "nx")) {
                if options.key_must_exist.replace(is(word, "xx")).is_some() {
                    return Err(invalid("ERR Only one of XX or NX arguments can be specified"));
                }
            } else {
                let word = String::from_utf8_lossy(&word[..word.len().min(128)]).replace(['\r', '\n'], " ");
                return Err(Error::Invalid(format!("ERR unknown argument: {word}").into()));
            }
        }

        if options.fields.is_empty() { Err(invalid("ERR missing FIELDS argument")) } else { Ok(options) }
    }
}

pub(super) fn hgetdel(call: &mut Call) -> Result<(), Error> {
    call.keys.get(0, Kind::Hash)?;
    let names = field_list(&call.arguments[2..], BAD_FIELD_COUNT)?;
    read_and_expire(call.keys, names, Expiry::At(0), call.reply)
}

pub(super) fn hgetex(call: &mut Call) -> Result<(), Error> {
    call.keys.get(0, Kind::Hash)?;
    let options = Options::parse(call.arguments, false, call.keys.now_ms())?;
    read_and_expire(call.keys, options.fields, options.expiry.unwrap_or(Expiry::Keep), call.reply)
}

fn read_and_expire(
    operands: &mut Operands,
    names: Arguments,
    expiry: Expiry,
    answer: &mut Answer,
) -> Result<(), Error> {
    let now_ms = operands.now_ms();
    let bytes =
        names.iter().map(|name| Ok(field_of_key(operands, name)?.map_or(0, <[u8]>::len))).sum::<Result<_, Error>>()?;
    charge_bytes(operands, bytes)?;

    let event = if let Expiry::At(time_ms) = expiry { expiry_event(time_ms, now_ms) } else { "hpersist" };
    answer.push(Item::Array(names.len()));
    with_event(operands.edit(0, Kind::Hash)?, event, |hash| {
        for name in names {
            let value = field(hash, name, now_ms);
            answer.bytes_or_null(value);
            match (value, expiry) {
                (None, _) | (_, Expiry::Keep) => {}
                (_, Expiry::At(time_ms)) => expire_field(hash, name, time_ms, now_ms),
                (_, Expiry::Persist) => hash.set_field_expiry(name, None),
            }
        }
    });
    Ok(())
}

pub(super) fn hsetex(call: &mut Call) -> Result<(), Error> {
    let now_ms = call.keys.now_ms();
    let Options { expiry, must_exist, key_must_exist, fields } = Options::parse(call.arguments, true, now_ms)?;
    let (pairs, _) = fields.as_chunks();

    if let Some(wanted) = key_must_exist
        && call.keys.get(0, Kind::Hash)?.is_some() != wanted
    {
        call.reply.count(0);
        return Ok(());
    }

    let hash = call.keys.edit(0, Kind::Hash)?;
    if must_exist.is_some_and(|wanted| pairs.iter().any(|[name, _]| field(hash, name, now_ms).is_some() != wanted)) {
        call.reply.count(0);
        return Ok(());
    }

    with_event(hash, "hset", |hash| {
        for [name, value] in pairs {
            match expiry {
                Some(_) => update(hash, name, value, now_ms),
                None => _ = overwrite(hash, name, value, now_ms),
            }
        }
    });
    if let Some(Expiry::At(time_ms)) = expiry {
        with_event(hash, expiry_event(time_ms, now_ms), |hash| {
            for [name, _] in pairs {
                expire_field(hash, name, time_ms, now_ms);
            }
        });
    }

    call.reply.count(1);
    Ok(())
}
