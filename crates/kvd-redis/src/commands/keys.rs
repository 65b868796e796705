//! Translates generic key commands, such as DEL, EXISTS and RENAME, into store commands.

use kvd_types::{Command, Databases, Delete, Transfer};

use super::{Built, CommandSpec, Commands, Plan, container, database, help, integer, is, key, keys_from, one};
use crate::reply::ReplyFormat;
use crate::spec::commands;
use kvd_resp::error;
use kvd_resp::parse::Request;

pub(super) const COMMANDS: &[CommandSpec] = commands! {
    "copy" -3 [WRITE DENYOOM] TWO Generic "6.2.0" "O(1)"
        "source destination [DB destination-db] [REPLACE]" "Duplicates a key under another name or in another database."
        Plan(copy);
    "del" -2 [WRITE] ALL Generic "1.0.0" "O(N) where N is the number of keys"
        "key..." "Removes the given keys atomically, and counts the keys removed." Plan(del);
    "exists" -2 [READ FAST] ALL Generic "1.0.0" "O(N) where N is the number of keys"
        "key..." "Counts how many of the given keys exist." Plan(exists);
    "flushall" -1 [WRITE] NONE Server "1.0.0" "O(1), memory is freed in the background"
        "[ASYNC|SYNC]" "Empties every database, and frees the memory in the background." Plan(flushall);
    "flushdb" -1 [WRITE] NONE Server "1.0.0" "O(1), memory is freed in the background"
        "[ASYNC|SYNC]" "Empties the selected database, and frees the memory in the background." Plan(flushdb);
    "memory" -2 [CONTAINER] NONE Server "4.0.0" "Depends on subcommand."
        "" "A container for commands that report memory use." Plan(container);
    "memory|help" 2 [LOADING STALE] NONE Server "4.0.0" "O(1)"
        "" "Lists the subcommands of MEMORY and their arguments." Plan(help);
    "memory|usage" -3 [READ] SECOND Server "4.0.0" "O(1)"
        "key [SAMPLES count]" "Returns the approximate size of a key and its value, in bytes." Plan(memory_usage);
    "move" 3 [WRITE FAST] ONE Generic "1.0.0" "O(1)"
        "key db" "Moves a key to another database, unless the key already exists there." Plan(move_);
    "object" -2 [CONTAINER] NONE Generic "2.2.3" "Depends on subcommand."
        "" "A container for commands that describe how a key is stored." Plan(container);
    "object|encoding" 3 [READ] SECOND Generic "2.2.3" "O(1)"
        "key" "Returns the internal encoding that Redis would use for a value." Plan(object_encoding);
    "object|freq" 3 [READ] SECOND Generic "4.0.0" "O(1)"
        "key" "Estimates from 0 to 15 how often a key was used recently, if the memory policy evicts keys." Plan(object_freq);
    "object|help" 2 [LOADING STALE] NONE Generic "6.2.0" "O(1)"
        "" "Lists the subcommands of OBJECT and their arguments." Plan(help);
    "object|idletime" 3 [READ] SECOND Generic "2.2.3" "O(1)"
        "key" "Fails for an existing key, because kvd does not track idle time." Plan(object_idletime);
    "object|refcount" 3 [READ] SECOND Generic "2.2.3" "O(1)"
        "key" "Returns the reference count of a value, which is always 1." Plan(object_refcount);
    "rename" 3 [WRITE] TWO Generic "1.0.0" "O(1)"
        "key newkey" "Moves a value to a new key name, replacing any value already there." Plan(rename);
    "renamenx" 3 [WRITE FAST] TWO Generic "1.0.0" "O(1)"
        "key newkey" "Moves a value to a new key name, unless that name is in use." Plan(renamenx);
    "touch" -2 [READ FAST] ALL Generic "3.2.1" "O(N) where N is the number of keys"
        "key..." "Returns how many of the given keys exist." Plan(touch);
    "type" 2 [READ FAST] ONE Generic "1.0.0" "O(1)"
        "key" "Returns a key's data type, or none for a missing key." Plan(type_);
    "unlink" -2 [WRITE FAST] ALL Generic "4.0.0" "O(N) where N is the number of keys"
        "key..." "Removes the given keys atomically, exactly as DEL does." Plan(del);
};

fn del<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    if request.len() == 2 {
        return one(Command::Delete(Delete::new(key(request, 1)?)), ReplyFormat::Count);
    }

    let mut deletes = Vec::with_capacity(request.len() - 1);
    for index in 1..request.len() {
        deletes.push(Delete::new(key(request, index)?));
    }
    one(Command::MultiDelete { deletes, require_all: false }, ReplyFormat::Count)
}

fn exists<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    if request.len() == 2 {
        return one(Command::Get { key: key(request, 1)? }, ReplyFormat::Count);
    }
    one(Command::MultiGet { keys: keys_from(request, 1)?, require_all: false }, ReplyFormat::Count)
}

/// Implements TOUCH as one get per key, which marks each key as recently used.
fn touch<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    if request.len() == 2 {
        return one(Command::Get { key: key(request, 1)? }, ReplyFormat::Count);
    }
    let keys = keys_from(request, 1)?;
    let format = ReplyFormat::Found { keys: keys.len() };
    Ok(Plan::Data(Commands::Several(keys.into_iter().map(|key| Command::Get { key }).collect()), format))
}

fn peek<'r>(request: &Request<'r>, index: usize, format: ReplyFormat) -> Built<'r> {
    one(Command::Peek { key: key(request, index)? }, format)
}

fn type_<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    peek(request, 1, ReplyFormat::Type)
}

fn object_encoding<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    peek(request, 2, ReplyFormat::Encoding)
}

fn object_idletime<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    peek(request, 2, ReplyFormat::IdleTime)
}

fn object_refcount<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    peek(request, 2, ReplyFormat::ReferenceCount)
}

fn object_freq<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    peek(request, 2, ReplyFormat::Frequency)
}

fn memory_usage<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    match request.len() {
        3 => {}
        // SAMPLES is validated but ignored, because the size of every value is known exactly.
        5 if is(request.get(3), "samples") && integer(request, 4)? >= 0 => {}
        _ => return Err(error::SYNTAX.into()),
    }
    peek(request, 2, ReplyFormat::Memory { key_bytes: request.get(2).len() })
}

fn rename<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    transfer(request, true, ReplyFormat::Renamed)
}

fn renamenx<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    transfer(request, false, ReplyFormat::RenamedIfAbsent)
}

fn transfer<'r>(request: &Request<'r>, replace: bool, format: ReplyFormat) -> Built<'r> {
    let from = key(request, 1)?;
    let to = key(request, 2)?;
    if from == to {
        // Renaming a key to itself only needs to check that the key exists.
        return one(Command::Peek { key: from }, format);
    }
    one(Command::Transfer(Transfer { from, to, replace, keep: false }), format)
}

fn copy<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let mut replace = false;
    let mut target = request.database();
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

    let from = key(request, 1)?;
    let to = key(request, 2)?.in_database(target);
    copy_or_move(Transfer { from, to, replace, keep: true })
}

fn move_<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let to = key(request, 1)?.in_database(database(integer(request, 2)?)?);
    copy_or_move(Transfer { from: key(request, 1)?, to, replace: false, keep: false })
}

fn copy_or_move(transfer: Transfer<'_>) -> Built<'_> {
    if transfer.from == transfer.to {
        return Err(error::SAME_OBJECTS.into());
    }
    one(Command::Transfer(transfer), ReplyFormat::Copied)
}

fn flushall<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    flush(request, Databases::ALL)
}

fn flushdb<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    flush(request, request.database().into())
}

/// Parses FLUSHDB or FLUSHALL. SYNC and ASYNC are equivalent, because memory is always freed in the background.
fn flush<'r>(request: &Request<'r>, databases: Databases) -> Built<'r> {
    if request.len() > 2 || !request.from(1).all(|word| is(word, "async") || is(word, "sync")) {
        return Err(error::SYNTAX.into());
    }
    one(Command::ClearDatabases(databases), ReplyFormat::Ok)
}
