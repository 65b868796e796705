//! Translates generic key commands, such as DEL, EXISTS and RENAME, into store commands.

use kvd_types::{Command, Databases, Delete, Transfer};

use super::{Built, CommandSpec, Commands, Plan, database, integer, is, key, keys_from, one};
use kvd_resp::error;
use kvd_resp::parse::Request;
use crate::reply::ReplyFormat;

pub(super) fn del<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    if request.len() == 2 {
        return one(Command::Delete(Delete::new(key(request, 1)?)), ReplyFormat::Count);
    }
    let deletes = keys_from(request, 1)?.into_iter().map(Delete::new).collect();
    one(Command::MultiDelete { deletes, require_all: false }, ReplyFormat::Count)
}

pub(super) fn exists<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    if request.len() == 2 {
        return one(Command::Get { key: key(request, 1)? }, ReplyFormat::Count);
    }
    one(Command::MultiGet { keys: keys_from(request, 1)?, require_all: false }, ReplyFormat::Count)
}

/// Implements TOUCH as one get per key, which marks each key as recently used.
pub(super) fn touch<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    if request.len() == 2 {
        return one(Command::Get { key: key(request, 1)? }, ReplyFormat::Count);
    }
    let keys = keys_from(request, 1)?;
    let shape = ReplyFormat::Found { keys: keys.len() };
    Ok(Plan::Data(Commands::Several(keys.into_iter().map(|key| Command::Get { key }).collect()), shape))
}

fn ask<'r>(request: &Request<'r>, index: usize, shape: ReplyFormat) -> Built<'r> {
    one(Command::Peek { key: key(request, index)? }, shape)
}

pub(super) fn type_<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    ask(request, 1, ReplyFormat::Type)
}

pub(super) fn object_encoding<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    ask(request, 2, ReplyFormat::Encoding)
}

pub(super) fn object_idletime<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    ask(request, 2, ReplyFormat::IdleTime)
}

pub(super) fn object_refcount<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    ask(request, 2, ReplyFormat::ReferenceCount)
}

pub(super) fn object_freq<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    ask(request, 2, ReplyFormat::Frequency)
}

pub(super) fn memory_usage<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    match request.len() {
        3 => {}
        // SAMPLES is validated but ignored, because the size of every value is known exactly.
        5 if is(request.get(3), "samples") && integer(request, 4)? >= 0 => {}
        _ => return Err(error::SYNTAX.into()),
    }
    ask(request, 2, ReplyFormat::Memory { key_bytes: request.get(2).len() })
}

pub(super) fn rename<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    transfer(request, true, ReplyFormat::Renamed)
}

pub(super) fn renamenx<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    transfer(request, false, ReplyFormat::RenamedIfAbsent)
}

fn transfer<'r>(request: &Request<'r>, replace: bool, shape: ReplyFormat) -> Built<'r> {
    let (from, to) = (key(request, 1)?, key(request, 2)?);
    if from == to {
        // Renaming a key to itself only needs to check that the key exists.
        return one(Command::Peek { key: from }, shape);
    }
    one(Command::Transfer(Transfer { from, to, replace, keep: false }), shape)
}

pub(super) fn copy<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let (mut replace, mut target) = (false, request.database());
    let mut at = 3;
    while at < request.len() {
        if is(request.get(at), "replace") {
            replace = true;
        } else if is(request.get(at), "db") && at + 1 < request.len() {
            at += 1;
            target = database(integer(request, at)?)?;
        } else {
            return Err(error::SYNTAX.into());
        }
        at += 1;
    }
    to_another(Transfer { from: key(request, 1)?, to: key(request, 2)?.in_database(target), replace, keep: true })
}

pub(super) fn move_<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let to = key(request, 1)?.in_database(database(integer(request, 2)?)?);
    to_another(Transfer { from: key(request, 1)?, to, replace: false, keep: false })
}

fn to_another(transfer: Transfer<'_>) -> Built<'_> {
    if transfer.from == transfer.to {
        return Err(error::SAME_OBJECTS.into());
    }
    one(Command::Transfer(transfer), ReplyFormat::Copied)
}

pub(super) fn flushall<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    flush(request, Databases::ALL)
}

pub(super) fn flushdb<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    flush(request, request.database().into())
}

/// Parses FLUSHDB or FLUSHALL. SYNC and ASYNC are equivalent, because memory is always freed in the background.
fn flush<'r>(request: &Request<'r>, databases: Databases) -> Built<'r> {
    if request.len() > 2 || !request.from(1).all(|word| is(word, "async") || is(word, "sync")) {
        return Err(error::SYNTAX.into());
    }
    one(Command::ClearDatabases(databases), ReplyFormat::Ok)
}
