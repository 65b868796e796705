//! The writes that compare a key's value. A condition that the engine has becomes part of a typed command, and any other
//! condition makes the command an operation.

use bytes::Bytes;
use kvd_resp::error;
use kvd_resp::parse::Request;
use kvd_types::{Call, Command, Condition, Delete, Error};

use super::set_options::{SetOptions, Test};
use super::{Built, CommandSpec, key, one};
use crate::operations::plan_operation;
use crate::reply::ReplyFormat;
use crate::spec::commands;

pub(super) const COMMANDS: &[CommandSpec] = commands! {
    "delex" -2 [WRITE FAST] ONE String "8.4.0" "O(N) where N is the length of the value"
        "key [IFEQ comparison-value|IFNE comparison-value|IFDEQ digest|IFDNE digest]"
        "Deletes a key if its value meets the given condition." Plan(delex);
    "delifeq" 3 [WRITE FAST] ONE String "9.0.0" "O(N) where N is the length of the value"
        "key value" "Deletes a key if it has the given value." Plan(delifeq);
    "digest" 2 [READ FAST] ONE String "8.4.0" "O(N) where N is the length of the value"
        "key" "Returns the XXH3 hash of a value, for use with IFDEQ and IFDNE." Plan(digest);
};

fn delete_if<'r>(request: &Request<'r>, condition: Condition) -> Built<'r> {
    one(Command::Delete(Delete { key: key(request, 1)?, condition }), ReplyFormat::Deleted)
}

fn delex<'r>(spec: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    match request.len() {
        2 => return delete_if(request, Condition::Always),
        4 => {}
        _ => return Err(error::arity(spec.name)),
    }

    match Test::named(request.get(2)) {
        Some(Test::ValueEquals) => delete_if(request, Condition::Value(request.value(3))),
        Some(Test::Compared(_)) => plan_operation(spec, delete_compared, request),
        _ => Err("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE".into()),
    }
}

fn delifeq<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    delete_if(request, Condition::Value(request.value(2)))
}

fn digest<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    one(Command::Get { key: key(request, 1)? }, ReplyFormat::Digest)
}

/// Runs DELEX with IFNE, IFDEQ or IFDNE.
fn delete_compared(call: &mut Call) -> Result<(), Error> {
    let Some(Test::Compared(comparison)) = Test::named(&call.arguments[2]) else {
        unreachable!("`delex` has checked the condition")
    };

    let value = call.keys.whole_string(0)?;
    let is_deleted = value.is_some() && comparison.holds(value.as_deref(), &call.arguments[3])?;
    if is_deleted {
        call.keys.delete(0);
    }
    call.reply.count(is_deleted.into());
    Ok(())
}

/// Runs SET with IFNE, IFDEQ or IFDNE.
pub(super) fn set_compared(call: &mut Call) -> Result<(), Error> {
    let options = SetOptions::parse(call.arguments[3..].iter().map(|word| &**word)).map_err(Error::Invalid)?;
    let Some(Test::Compared(comparison)) = options.test else { unreachable!("`set` has checked the condition") };

    let previous = call.keys.whole_string(0)?;
    let holds = comparison.holds(previous.as_deref(), options.operand)?;
    if holds {
        call.keys.overwrite(0, Bytes::copy_from_slice(&call.arguments[2]), options.ttl);
    }

    if options.returns_previous {
        call.reply.bytes_or_null(previous.as_deref());
    } else if holds {
        call.reply.ok();
    } else {
        call.reply.bytes_or_null(None);
    }
    Ok(())
}
