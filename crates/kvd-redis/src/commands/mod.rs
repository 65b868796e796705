//! Looks up Redis commands and parses their arguments into a [`Plan`]. Data commands become store commands. All other
//! commands become an [`Action`], which the server executes.
//!
//! | Module | Purpose |
//! |---|---|
//! | `table`, `group` | The command table, which drives dispatch, COMMAND and COMMAND DOCS |
//! | `strings`, `keys`, `expiry`, `bits`, `scripts`, `messages`, `cluster`, `diagnostics`, `others` | Argument parsing |
//! | `operations` | The commands on collections, which `kvd-operations` defines |
//! | `conditional` | The conditions of SET, DELEX and DELIFEQ |
//! | `action` | Commands that the server handles itself |
//! | `missing` | Errors for the Redis features that kvd leaves out |

mod action;
mod bits;
mod cluster;
mod conditional;
mod diagnostics;
mod expiry;
mod group;
mod keys;
mod messages;
mod missing;
mod operations;
mod others;
mod scripts;
mod strings;
mod table;

use crate::{Definition, KeyPositions};
use kvd_types::{Command, Database, Key};

use kvd_resp::error::{self, RespError};
use kvd_resp::parse::Request;
use super::reply::ReplyFormat;

pub use action::{
    Action, BlockingCommand, ClientAttribute, Cluster, CommandFilter, Conditional, Credentials, Diagnostics, Eval,
    Hello, Kill, Messages, Naming, ReplyMode, Scan, Sort, TimeoutArgument, Tracking, TrackingMode, TrackingOptions,
    Unblock, Wait,
};
pub use group::Group;
pub use table::RECORDS;

/// The metadata and parser of one command. A subcommand's name includes its parent, as in `client|id`.
#[derive(Clone, Copy, Debug)]
pub struct CommandSpec {
    /// The command's position in [`RECORDS`].
    pub index: u16,
    /// The command name in lower case.
    pub name: &'static str,
    /// The number of arguments, including the command name. A negative value -N means at least N.
    pub arity: i8,
    pub flags: Flags,
    pub keys: KeyArguments,
    pub group: Group,
    /// The Redis version that introduced the command.
    pub since: &'static str,
    /// The time complexity that COMMAND DOCS reports.
    pub complexity: &'static str,
    /// The argument synopsis, such as `key [NX|XX] [EX seconds]`.
    pub syntax: &'static str,
    /// The one-line description that COMMAND DOCS and HELP show.
    pub summary: &'static str,
    build: Build,
    /// The definition of a command on collections.
    definition: Option<&'static Definition>,
}

/// A function that parses a command's arguments into a plan.
type Build = for<'r> fn(&'static CommandSpec, &Request<'r>) -> Built<'r>;

/// The result of parsing a request's arguments.
pub type Built<'r> = Result<Plan<'r>, RespError>;

/// A set of command flags, most of which COMMAND INFO reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flags(u16);

impl Flags {
    /// The command may modify data.
    pub const WRITE: Flags = Flags(1);
    /// The command reads data and does not modify it.
    pub const READ: Flags = Flags(1 << 1);
    /// The command may increase memory usage.
    pub const DENYOOM: Flags = Flags(1 << 2);
    /// The command is administrative.
    pub const ADMIN: Flags = Flags(1 << 3);
    /// The command is not allowed in scripts.
    pub const NOSCRIPT: Flags = Flags(1 << 4);
    /// The command is allowed while the store is loading.
    pub const LOADING: Flags = Flags(1 << 5);
    /// The command is allowed on a replica that has lost contact with its leader.
    pub const STALE: Flags = Flags(1 << 6);
    /// The command runs in constant or logarithmic time.
    pub const FAST: Flags = Flags(1 << 7);
    /// The command is allowed before authentication.
    pub const NO_AUTH: Flags = Flags(1 << 8);
    /// The command cannot be queued in a MULTI block.
    pub const NO_MULTI: Flags = Flags(1 << 9);
    /// The command runs a script, and its second argument is the number of keys.
    pub const MOVABLE_KEYS: Flags = Flags(1 << 10);
    /// The command executes immediately, even inside a MULTI block.
    pub const NOW: Flags = Flags(1 << 11);
    /// The command has subcommands.
    pub const CONTAINER: Flags = Flags(1 << 12);
    /// The command can wait for members.
    pub const BLOCKING: Flags = Flags(1 << 13);
    /// Only the command's own parser can find all its keys.
    pub const COMPUTED_KEYS: Flags = Flags(1 << 14);

    const NAMES: [&'static str; 15] = [
        "write",
        "readonly",
        "denyoom",
        "admin",
        "noscript",
        "loading",
        "stale",
        "fast",
        "no_auth",
        "no_multi",
        "movablekeys",
        "",
        "",
        "blocking",
        "movablekeys",
    ];

    const fn with(self, other: Flags) -> Flags {
        Flags(self.0 | other.0)
    }

    /// Returns whether all of `flags` are set.
    pub fn has(self, flags: Flags) -> bool {
        self.0 & flags.0 == flags.0
    }

    /// Returns the Redis names of the flags that are set. [`Flags::NOW`] and [`Flags::CONTAINER`] are internal and have
    /// no name.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        let set = Flags::NAMES.into_iter().enumerate().filter(move |(bit, _)| self.0 >> bit & 1 == 1);
        set.map(|(_, name)| name).filter(|name| !name.is_empty())
    }
}

/// The positions of a command's key arguments. The command name is at position 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyArguments {
    /// The position of the first key, or 0 if the command has no keys.
    pub first: i8,
    /// The position of the last key, counted from the end if negative. It is 0 if the argument before the first key
    /// gives the number of keys.
    pub last: i8,
    /// The distance between consecutive keys.
    pub step: i8,
}

impl KeyArguments {
    /// Returns the key arguments of `request`.
    fn of<'r>(self, request: &Request<'r>) -> impl Iterator<Item = &'r [u8]> + use<'r> {
        let [first, last, step] = [self.first, self.last, self.step].map(|at| usize::from(at.unsigned_abs()));
        let last = if self.is_counted() {
            let count = request.from(first - 1).next().and_then(kvd_resp::number::integer);
            let count = count.and_then(|count| usize::try_from(count).ok()).unwrap_or(0).min(request.len());
            first + count * step - 1
        } else if self.last < 0 {
            request.len().saturating_sub(last)
        } else {
            last
        };
        request.from(first).take(if first == 0 { 0 } else { (last + 1).saturating_sub(first) }).step_by(step.max(1))
    }

    /// Returns whether the argument before the first key gives the number of keys.
    pub fn is_counted(self) -> bool {
        self.first != 0 && self.last == 0
    }

    const NONE: KeyArguments = KeyArguments { first: 0, last: 0, step: 0 };
    const ONE: KeyArguments = KeyArguments { first: 1, last: 1, step: 1 };
    const TWO: KeyArguments = KeyArguments { first: 1, last: 2, step: 1 };
    const ALL: KeyArguments = KeyArguments { first: 1, last: -1, step: 1 };
    const PAIRS: KeyArguments = KeyArguments { first: 1, last: -1, step: 2 };
    const COUNTED_PAIRS: KeyArguments = KeyArguments { first: 2, last: 0, step: 2 };
    const FROM_SECOND: KeyArguments = KeyArguments { first: 2, last: -1, step: 1 };
    /// A single key that follows a subcommand name.
    const SECOND: KeyArguments = KeyArguments { first: 2, last: 2, step: 1 };
}

/// A parsed request that is ready to execute.
#[derive(Clone, Debug, PartialEq)]
pub enum Plan<'r> {
    /// A plain GET. It has its own variant because it is the most frequent command.
    Get(Key<'r>),
    /// Store commands to execute, and the format of the reply.
    Data(Commands<'r>, ReplyFormat),
    /// A command that the server handles itself.
    Action(Action<'r>),
}

/// The store commands for one request, which take effect atomically.
#[derive(Clone, Debug, PartialEq)]
pub enum Commands<'r> {
    One(Command<'r>),
    /// Several commands. If one fails, the others are still executed.
    Several(Vec<Command<'r>>),
}

impl CommandSpec {
    /// Parses the arguments of `request`, which must be a request for this command.
    pub fn plan<'r>(&'static self, request: &Request<'r>) -> Built<'r> {
        (self.build)(self, request)
    }

    /// Returns whether requests for this command can name keys.
    #[inline]
    pub fn has_keys(&self) -> bool {
        self.keys.first != 0 || self.flags.0 & (Flags::MOVABLE_KEYS.0 | Flags::COMPUTED_KEYS.0) != 0
    }

    /// Calls `see` with each key argument of `request`, unless the command runs a script.
    pub fn each_key<'r>(&self, request: &Request<'r>, mut see: impl FnMut(&'r [u8])) {
        match self.definition.map(|definition| definition.keys) {
            Some(KeyPositions::Computed(positions)) => {
                // A request with invalid arguments uses no key.
                let positions = positions(&operations::arguments(request)).unwrap_or_default();
                positions.into_iter().for_each(|(at, _)| see(request.get(at)));
            }
            _ => self.keys.of(request).for_each(see),
        }
    }

    /// Returns whether the command is PUBLISH or SPUBLISH.
    pub fn publishes(&self) -> bool {
        matches!(self.name, "publish" | "spublish")
    }

    /// Returns whether the command subscribes or unsubscribes.
    pub fn changes_subscriptions(&self) -> bool {
        self.group == Group::PubSub && self.flags.has(Flags::NO_MULTI)
    }

    /// Returns the name of the parent command if this is a subcommand.
    pub fn container(&self) -> Option<&'static str> {
        self.name.split_once('|').map(|(container, _)| container)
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
        (b"EVAL" | b"eval", 3..) => Ok(const { named(b"eval") }),
        (b"EVALSHA" | b"evalsha", 3..) => Ok(const { named(b"evalsha") }),
        _ => find_other(request),
    }
}

pub const GET: &CommandSpec = named(b"get");

/// Looks up a command at compile time.
const fn named(name: &[u8]) -> &'static CommandSpec {
    let mut at = 0;
    while !RECORDS[at].name.as_bytes().eq_ignore_ascii_case(name) {
        at += 1;
    }
    &RECORDS[at]
}

fn find_other(request: &Request<'_>) -> Result<&'static CommandSpec, RespError> {
    let name = request.get(0);
    let mut record = lookup(name, None).ok_or_else(|| unknown(request))?;
    if request.len() > 1 && record.flags.has(Flags::CONTAINER) {
        let sub = request.get(1);
        let unknown = || missing::refusal(name).unwrap_or_else(|| error::unknown_subcommand(record.name, sub));
        record = lookup(name, Some(sub)).ok_or_else(unknown)?;
    }
    let wanted = usize::from(record.arity.unsigned_abs());
    if request.len() < wanted || record.arity > 0 && request.len() > wanted {
        return Err(error::arity(record.name));
    }
    Ok(record)
}

/// Returns the error for an unknown or unsupported command.
#[cold]
pub fn unknown(request: &Request<'_>) -> RespError {
    missing::refusal(request.get(0)).unwrap_or_else(|| error::unknown_command(request.get(0), request.from(1)))
}

/// An upper bound on the length of a command name, including its subcommand.
const NAME_BYTES_MAX: usize = 24;

/// The number of slots in the command hash table. It is large enough that most names do not collide.
const PLACES: usize = 1_024;

/// A hash table of command names with linear probing. Each slot holds an index into [`RECORDS`] plus 1, or 0 if it is
/// empty.
static INDEX: [u16; PLACES] = {
    let mut index = [0; PLACES];
    let mut at = 0;
    while at < RECORDS.len() {
        let mut place = place(RECORDS[at].name.as_bytes());
        while index[place] != 0 {
            place = (place + 1) % PLACES;
        }
        at += 1;
        assert!(at < PLACES / 2);
        index[place] = at as u16;
    }
    index
};

/// Returns the hash table slot for `name`, ignoring case.
const fn place(name: &[u8]) -> usize {
    let (mut hash, mut at) = (name.len(), 0);
    while at < name.len() {
        // Setting bit 0x20 converts an ASCII letter to lower case.
        hash = hash.wrapping_mul(31).wrapping_add((name[at] | 0x20) as usize);
        at += 1;
    }
    (hash ^ hash >> 8) % PLACES
}

/// Looks up a command, or its subcommand `sub`, ignoring case.
pub fn lookup(name: &[u8], sub: Option<&[u8]>) -> Option<&'static CommandSpec> {
    let Some(sub) = sub else {
        return if name.contains(&b'|') { None } else { indexed(name) };
    };
    let mut whole = [0; NAME_BYTES_MAX];
    let mut len = 0;
    for part in [name, b"|", sub] {
        whole.get_mut(len..len + part.len())?.copy_from_slice(part);
        len += part.len();
    }
    indexed(&whole[..len])
}

fn indexed(name: &[u8]) -> Option<&'static CommandSpec> {
    if name.len() > NAME_BYTES_MAX {
        return None;
    }
    let mut place = place(name);
    loop {
        let record = &RECORDS[usize::from(INDEX[place]).checked_sub(1)?];
        if record.name.as_bytes().eq_ignore_ascii_case(name) {
            return Some(record);
        }
        place = (place + 1) % PLACES;
    }
}

impl CommandSpec {
    /// Returns the command's subcommands, which directly follow it in the sorted table.
    pub fn subcommands(&self) -> impl Iterator<Item = &'static CommandSpec> {
        let begin = RECORDS.partition_point(|record| record.name <= self.name);
        let name = self.name;
        RECORDS[begin..].iter().take_while(move |record| record.container() == Some(name))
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
    kvd_resp::number::integer(request.get(index)).ok_or(error::NOT_AN_INTEGER.into())
}

/// Returns a plan with a single store command and the given reply format.
fn one<'r>(command: Command<'r>, shape: ReplyFormat) -> Built<'r> {
    Ok(Plan::Data(Commands::One(command), shape))
}

fn action(action: Action<'_>) -> Built<'_> {
    Ok(Plan::Action(action))
}

/// Returns whether `argument` equals `word`, ignoring ASCII case.
fn is(argument: &[u8], word: &str) -> bool {
    argument.eq_ignore_ascii_case(word.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_is_sorted_and_lookup_ignores_case() {
        assert!(RECORDS.is_sorted_by(|a, b| a.name < b.name), "sort the table by name");
        for record in RECORDS {
            assert_eq!(record.name, record.name.to_ascii_lowercase());
            let found = match record.name.split_once('|') {
                Some((container, sub)) => lookup(container.to_uppercase().as_bytes(), Some(sub.as_bytes())),
                None => lookup(record.name.to_uppercase().as_bytes(), None),
            };
            assert_eq!(found.map(|found| found.name), Some(record.name));
            assert_eq!(record.flags.has(Flags::CONTAINER), record.subcommands().next().is_some(), "{}", record.name);
        }
        assert!(lookup(b"nosuch", None).is_none());
        assert!(lookup(&[b'a'; 1000], None).is_none());
        assert!(lookup(b"get", Some(b"x")).is_none());
        assert!(lookup(b"client|id", None).is_none());
    }

    #[test]
    fn subcommands_follow_their_container() {
        let names = |name: &str| -> Vec<_> {
            lookup(name.as_bytes(), None).unwrap().subcommands().map(|record| record.name).collect()
        };
        assert_eq!(names("config"), ["config|get", "config|help", "config|resetstat", "config|set"]);
        assert_eq!(names("get"), [""; 0]);
    }
}
