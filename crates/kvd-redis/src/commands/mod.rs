//! The command table. Each module has the rows and functions of one group, and this module merges them at compile time.

mod bits;
mod client_filter;
mod cluster;
mod conditional;
mod connection;
mod diagnostics;
mod dump;
mod expiry;
mod geo;
mod hashes;
mod hyperloglog;
mod keys;
mod lists;
mod messages;
mod missing;
mod scripts;
mod server;
mod set_options;
mod sets;
mod sort;
mod sorted_sets;
mod streams;
mod strings;

use kvd_resp::error::{self, RespError};
use kvd_resp::number;
use kvd_resp::parse::Request;
use kvd_types::{Database, Key};

use crate::action::Action;
use crate::arguments::is;
use crate::flags::Flags;
use crate::plan::{Built, Commands, Plan, action, one};
use crate::spec::CommandSpec;

const TABLES: &[&[CommandSpec]] = &[
    bits::COMMANDS,
    cluster::COMMANDS,
    conditional::COMMANDS,
    connection::COMMANDS,
    diagnostics::COMMANDS,
    dump::COMMANDS,
    expiry::COMMANDS,
    geo::COMMANDS,
    hashes::COMMANDS,
    hyperloglog::COMMANDS,
    keys::COMMANDS,
    lists::COMMANDS,
    messages::COMMANDS,
    scripts::COMMANDS,
    server::COMMANDS,
    sets::COMMANDS,
    sort::COMMANDS,
    sorted_sets::COMMANDS,
    streams::COMMANDS,
    strings::COMMANDS,
];

const COUNT: usize = {
    let mut count = 0;
    let mut table = 0;
    while table < TABLES.len() {
        count += TABLES[table].len();
        table += 1;
    }
    count
};

/// All commands, sorted by name.
pub static COMMANDS: &[CommandSpec] = &{
    let mut sorted = [TABLES[0][0]; COUNT];
    let mut len = 0;
    let mut table = 0;
    let mut row = 0;

    while len < COUNT {
        let spec = TABLES[table][row];
        let mut index = len;
        while index > 0 && precedes(spec.name.as_bytes(), sorted[index - 1].name.as_bytes()) {
            sorted[index] = CommandSpec { index: index as u16, ..sorted[index - 1] };
            index -= 1;
        }
        sorted[index] = CommandSpec { index: index as u16, ..spec };

        len += 1;
        row += 1;
        if row == TABLES[table].len() {
            table += 1;
            row = 0;
        }
    }
    sorted
};

const fn precedes(left: &[u8], right: &[u8]) -> bool {
    match (left, right) {
        ([a, left @ ..], [b, right @ ..]) if *a == *b => precedes(left, right),
        ([a, ..], [b, ..]) => *a < *b,
        _ => !right.is_empty(),
    }
}

/// Looks up the command that `request` names. Fails if the command is unknown or has the wrong number of arguments.
#[inline]
pub fn find(request: &Request<'_>) -> Result<&'static CommandSpec, RespError> {
    // The most frequent commands skip the hash lookup.
    match (request.get(0), request.len()) {
        (b"GET" | b"get", 2) => Ok(GET),
        (b"SET" | b"set", 3..) => Ok(const { named(b"set") }),
        (b"INCR" | b"incr", 2) => Ok(const { named(b"incr") }),
        (b"EXPIRE" | b"expire", 3..) => Ok(const { named(b"expire") }),
        (b"HGET" | b"hget", 3) => Ok(const { named(b"hget") }),
        (b"HSET" | b"hset", 4..) => Ok(const { named(b"hset") }),
        (b"LPUSH" | b"lpush", 3..) => Ok(const { named(b"lpush") }),
        (b"EVAL" | b"eval", 3..) => Ok(const { named(b"eval") }),
        (b"EVALSHA" | b"evalsha", 3..) => Ok(const { named(b"evalsha") }),
        (b"FCALL" | b"fcall", 3..) => Ok(const { named(b"fcall") }),
        _ => find_other(request),
    }
}

pub const GET: &CommandSpec = named(b"get");

/// Looks up a command at compile time.
const fn named(name: &[u8]) -> &'static CommandSpec {
    let mut at = 0;
    while !COMMANDS[at].name.as_bytes().eq_ignore_ascii_case(name) {
        at += 1;
    }
    &COMMANDS[at]
}

fn find_other(request: &Request<'_>) -> Result<&'static CommandSpec, RespError> {
    let name = request.get(0);
    let mut spec = lookup(name, None).ok_or_else(|| unknown(request))?;
    if request.len() > 1 && spec.flags.has(Flags::CONTAINER) {
        let sub = request.get(1);
        let unknown = || missing::refusal(name).unwrap_or_else(|| error::unknown_subcommand(spec.name, sub));
        spec = lookup(name, Some(sub)).ok_or_else(unknown)?;
    }

    let arity = usize::from(spec.arity.unsigned_abs());
    if request.len() < arity || spec.arity > 0 && request.len() > arity {
        return Err(error::arity(spec.name));
    }
    Ok(spec)
}

/// Returns the error for an unknown or unsupported command.
#[cold]
fn unknown(request: &Request<'_>) -> RespError {
    missing::refusal(request.get(0)).unwrap_or_else(|| error::unknown_command(request.get(0), request.from(1)))
}

/// An upper bound on the length of a command name, including its subcommand.
const NAME_BYTES_MAX: usize = 24;

/// A name that is padded with zeros. Its fixed size lets the CPU convert and hash many bytes at once.
type PaddedName = [u8; 32];

/// The number of slots in the command hash table. It is large enough that most names do not collide.
const SLOTS: usize = 1_024;

/// A hash table of command names with linear probing. Each slot holds an index into [`COMMANDS`] plus 1, or 0 if it is
/// empty.
static INDEX: [u16; SLOTS] = {
    let mut index = [0; SLOTS];
    let mut at = 0;
    while at < COMMANDS.len() {
        let mut slot = first_slot(&padded(COMMANDS[at].name.as_bytes()));
        while index[slot] != 0 {
            slot = (slot + 1) % SLOTS;
        }
        at += 1;
        assert!(at < SLOTS / 2);
        index[slot] = at as u16;
    }
    index
};

#[inline]
const fn padded(name: &[u8]) -> PaddedName {
    let mut padded = [0; size_of::<PaddedName>()];
    padded.split_at_mut(name.len()).0.copy_from_slice(name);
    padded
}

/// Returns the hash table slot for a name in lower case. Its first 16 bytes tell nearly all names apart.
#[inline]
const fn first_slot(name: &PaddedName) -> usize {
    const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
    let start = u128::from_le_bytes(*name.first_chunk().expect("a padded name has 32 bytes"));
    let folded = start as u64 ^ ((start >> u64::BITS) as u64).rotate_left(3);
    (folded.wrapping_mul(MULTIPLIER) >> (u64::BITS - SLOTS.ilog2())) as usize
}

/// Looks up a command, or its subcommand `sub`, ignoring case.
pub fn lookup(name: &[u8], sub: Option<&[u8]>) -> Option<&'static CommandSpec> {
    if name.len() > NAME_BYTES_MAX {
        return None;
    }

    let mut full_name = padded(name);
    let mut len = name.len();
    if let Some(sub) = sub {
        full_name[len] = b'|';
        full_name.get_mut(len + 1..len + 1 + sub.len())?.copy_from_slice(sub);
        len += 1 + sub.len();
    } else if full_name.iter().fold(false, |has_separator, byte| has_separator | (*byte == b'|')) {
        return None;
    }
    full_name.make_ascii_lowercase();

    let mut slot = first_slot(&full_name);
    loop {
        let spec = &COMMANDS[usize::from(INDEX[slot]).checked_sub(1)?];
        if spec.name.as_bytes() == &full_name[..len] {
            return Some(spec);
        }
        slot = (slot + 1) % SLOTS;
    }
}

impl CommandSpec {
    /// Returns the command's subcommands, which directly follow it in the sorted table.
    pub fn subcommands(&self) -> impl Iterator<Item = &'static CommandSpec> {
        let begin = COMMANDS.partition_point(|spec| spec.name <= self.name);
        let name = self.name;
        COMMANDS[begin..].iter().take_while(move |spec| spec.container() == Some(name))
    }
}

/// Returns argument `index` as a key in the request's database.
#[inline]
fn key<'r>(request: &Request<'r>, index: usize) -> Result<Key<'r>, RespError> {
    let key = Key::new(request.get(index)).map_err(|error| format!("ERR {error}"))?;
    Ok(key.in_database(request.database()))
}

fn database(number: i64) -> Result<Database, RespError> {
    u8::try_from(number).ok().and_then(Database::new).ok_or(error::DB_OUT_OF_RANGE.into())
}

/// Returns all arguments from position `index` onward as keys.
fn keys_from<'r>(request: &Request<'r>, index: usize) -> Result<Vec<Key<'r>>, RespError> {
    (index..request.len()).map(|index| key(request, index)).collect()
}

fn integer(request: &Request<'_>, index: usize) -> Result<i64, RespError> {
    number::integer(request.get(index)).ok_or(error::NOT_AN_INTEGER.into())
}

/// Rejects a container command that was sent without a subcommand.
fn container<'r>(spec: &'static CommandSpec, _: &Request<'r>) -> Built<'r> {
    Err(error::arity(spec.name))
}

fn help<'r>(spec: &'static CommandSpec, _: &Request<'r>) -> Built<'r> {
    action(Action::Help(spec.container().unwrap_or(spec.name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_is_sorted_and_lookup_ignores_case() {
        assert!(COMMANDS.is_sorted_by(|a, b| a.name < b.name), "two commands have the same name");
        for spec in COMMANDS {
            assert_eq!(spec.name, spec.name.to_ascii_lowercase());
            let found = match spec.name.split_once('|') {
                Some((container, sub)) => lookup(container.to_uppercase().as_bytes(), Some(sub.as_bytes())),
                None => lookup(spec.name.to_uppercase().as_bytes(), None),
            };
            assert_eq!(found.map(|found| found.name), Some(spec.name));
            assert_eq!(spec.flags.has(Flags::CONTAINER), spec.subcommands().next().is_some(), "{}", spec.name);
        }

        assert!(lookup(b"nosuch", None).is_none());
        assert!(lookup(&[b'a'; 1000], None).is_none());
        assert!(lookup(b"get", Some(b"x")).is_none());
        assert!(lookup(b"client|id", None).is_none());
    }

    #[test]
    fn subcommands_follow_their_container() {
        let names = |name: &str| -> Vec<_> {
            lookup(name.as_bytes(), None).unwrap().subcommands().map(|spec| spec.name).collect()
        };
        assert_eq!(names("config"), ["config|get", "config|help", "config|resetstat", "config|set"]);
        assert_eq!(names("get"), [""; 0]);
    }
}
