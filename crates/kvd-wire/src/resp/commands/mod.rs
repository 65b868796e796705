//! Commands: the record of each, how a request finds its record, and what it means. A command of data becomes commands for the
//! store; any other becomes an [`Action`], which a server carries out.
//!
//! | file | what it owns |
//! |---|---|
//! | `table` | one record for each command: COMMAND, its documentation and the dispatch come from it |
//! | `strings`, `keys`, `expiry`, `bits`, `scripts`, `messages`, `cluster`, `others` | how arguments become a [`Plan`] |
//! | `conditional` | the conditions of SET, DELEX and DELIFEQ |
//! | `action` | what only a server can do |
//! | `missing` | commands on types that kvd doesn't have |

mod action;
mod bits;
mod cluster;
mod conditional;
mod expiry;
mod keys;
mod messages;
mod missing;
mod others;
mod scripts;
mod strings;
mod table;

use kvd_types::{Command, Database, Key};

use super::error::{self, RespError};
use super::parse::Request;
use super::reply::ReplyFormat;

pub use action::{Action, ClientAttribute, CommandFilter, Credentials, Hello, Kill, ReplyMode, Scan, Wait};
pub use cluster::Cluster;
pub use conditional::Conditional;
pub use messages::{Messages, Naming, Tracking, TrackingMode, TrackingOptions};
pub use scripts::Eval;
pub use table::RECORDS;

/// Everything that is known of a command. One that belongs to another is named after it: `client|id`.
#[derive(Debug)]
pub struct CommandSpec {
    /// In lower case.
    pub name: &'static str,
    /// Arguments, those of the name included; at least so many, if negative.
    pub arity: i8,
    /// What kind of command it is.
    pub flags: Flags,
    /// Which arguments are keys.
    pub keys: KeyArguments,
    /// To whom it belongs.
    pub group: Group,
    /// The version of Redis that had it first.
    pub since: &'static str,
    /// Of what its time depends on.
    pub complexity: &'static str,
    /// Its arguments as people write them down: `key [NX|XX] [EX seconds]`.
    pub syntax: &'static str,
    /// What it does, in a line.
    pub summary: &'static str,
    build: Build,
}

/// How a command's arguments become what it means.
type Build = for<'r> fn(&'static CommandSpec, &Request<'r>) -> Built<'r>;

/// What a request means, or why it means nothing.
pub type Built<'r> = Result<Plan<'r>, RespError>;

/// What is true of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flags(u16);

impl Flags {
    /// It may change data.
    pub const WRITE: Flags = Flags(1);
    /// It looks at data and changes none.
    pub const READ: Flags = Flags(1 << 1);
    /// It may need memory.
    pub const DENYOOM: Flags = Flags(1 << 2);
    /// It is about the server.
    pub const ADMIN: Flags = Flags(1 << 3);
    /// It is not for scripts.
    pub const NOSCRIPT: Flags = Flags(1 << 4);
    /// It is answered while the store is loading.
    pub const LOADING: Flags = Flags(1 << 5);
    /// It is answered by a replica that has lost its source.
    pub const STALE: Flags = Flags(1 << 6);
    /// It takes constant or logarithmic time.
    pub const FAST: Flags = Flags(1 << 7);
    /// Clients that have not said who they are may use it, too.
    pub const NO_AUTH: Flags = Flags(1 << 8);
    /// It can't be queued.
    pub const NO_MULTI: Flags = Flags(1 << 9);
    /// It runs a script. Its second argument says how many keys follow.
    pub const MOVABLE_KEYS: Flags = Flags(1 << 10);
    /// It is carried out at once after MULTI, too.
    pub const NOW: Flags = Flags(1 << 11);
    /// It has subcommands.
    pub const CONTAINER: Flags = Flags(1 << 12);

    const NAMES: [&'static str; 11] = [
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
    ];

    const fn with(self, other: Flags) -> Flags {
        Flags(self.0 | other.0)
    }

    /// Whether all of `flags` are true.
    pub fn has(self, flags: Flags) -> bool {
        self.0 & flags.0 == flags.0
    }

    /// As Redis names them. [`Flags::NOW`] and [`Flags::CONTAINER`] have no name.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        Flags::NAMES.into_iter().enumerate().filter(move |(bit, _)| self.0 >> bit & 1 == 1).map(|(_, name)| name)
    }
}

/// Which arguments are keys, counted from the name on, which is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyArguments {
    /// The first one; 0 if there is none.
    pub first: i8,
    /// The last one; from the end, if negative. It is 0 if the argument before the first key gives the number of keys.
    pub last: i8,
    /// From one to the next.
    pub step: i8,
}

impl KeyArguments {
    /// The keys of a request.
    pub fn of<'r>(self, request: &Request<'r>) -> impl Iterator<Item = &'r [u8]> + use<'r> {
        let [first, last, step] = [self.first, self.last, self.step].map(|at| usize::from(at.unsigned_abs()));
        let last = if self.is_counted() {
            let count = request.from(first - 1).next().and_then(super::number::integer);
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
    /// Behind a subcommand.
    const SECOND: KeyArguments = KeyArguments { first: 2, last: 2, step: 1 };
}

/// To whom a command belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    /// Values.
    String,
    /// Keys, whatever they hold.
    Generic,
    /// Channels.
    PubSub,
    /// The connection.
    Connection,
    /// The server.
    Server,
    /// Many commands as one.
    Transactions,
    /// The bits of values.
    Bitmap,
    /// Lua scripts.
    Scripting,
    /// Which node serves which keys.
    Cluster,
}

impl Group {
    /// As COMMAND DOCS has it.
    pub fn name(self) -> &'static str {
        match self {
            Group::String => "string",
            Group::Generic => "generic",
            Group::PubSub => "pubsub",
            Group::Connection => "connection",
            Group::Server => "server",
            Group::Transactions => "transactions",
            Group::Bitmap => "bitmap",
            Group::Scripting => "scripting",
            Group::Cluster => "cluster",
        }
    }
}

/// What a request means.
#[derive(Clone, Debug, PartialEq)]
pub enum Plan<'r> {
    /// GET, and nothing around it: there is none that is asked for more often.
    Get(Key<'r>),
    /// Something to be asked of the store, and what is told of its replies.
    Data(Commands<'r>, ReplyFormat),
    /// Something that the server does.
    Action(Action<'r>),
}

/// Commands for the store that take effect together.
#[derive(Clone, Debug, PartialEq)]
pub enum Commands<'r> {
    /// One alone.
    One(Command<'r>),
    /// Some, of which one that fails doesn't keep the others from being carried out.
    Several(Vec<Command<'r>>),
}

impl CommandSpec {
    /// What `request`, which found this record, means.
    ///
    /// # Errors
    /// [`RespError`].
    pub fn plan<'r>(&'static self, request: &Request<'r>) -> Built<'r> {
        (self.build)(self, request)
    }

    /// Returns whether it is PUBLISH or SPUBLISH.
    pub fn publishes(&self) -> bool {
        matches!(self.name, "publish" | "spublish")
    }

    /// Returns whether it subscribes or unsubscribes.
    pub fn changes_subscriptions(&self) -> bool {
        self.group == Group::PubSub && self.flags.has(Flags::NO_MULTI)
    }

    /// The command it belongs to, if it is a subcommand.
    pub fn container(&self) -> Option<&'static str> {
        self.name.split_once('|').map(|(container, _)| container)
    }
}

/// The record of what `request` asks for.
///
/// # Errors
/// There is none, or it wants another number of arguments.
#[inline]
pub fn find(request: &Request<'_>) -> Result<&'static CommandSpec, RespError> {
    // Most requests are these, and are spared the index.
    match (request.get(0), request.len()) {
        (b"GET" | b"get", 2) => Ok(GET),
        (b"SET" | b"set", 3..) => Ok(const { named(b"set") }),
        _ => find_other(request),
    }
}

/// The record of GET.
pub const GET: &CommandSpec = named(b"get");

/// The record with this name of three letters, for the compiler.
const fn named(name: &[u8; 3]) -> &'static CommandSpec {
    let mut at = 0;
    while !matches!(RECORDS[at].name.as_bytes(), [a, b, c] if *a == name[0] && *b == name[1] && *c == name[2]) {
        at += 1;
    }
    &RECORDS[at]
}

fn find_other(request: &Request<'_>) -> Result<&'static CommandSpec, RespError> {
    let name = request.get(0);
    let mut record = lookup(name, None).ok_or_else(|| unknown(request))?;
    if request.len() > 1 && record.flags.has(Flags::CONTAINER) {
        let sub = request.get(1);
        record = lookup(name, Some(sub)).ok_or_else(|| error::unknown_subcommand(record.name, sub))?;
    }
    let wanted = usize::from(record.arity.unsigned_abs());
    if request.len() < wanted || record.arity > 0 && request.len() > wanted {
        return Err(error::arity(record.name));
    }
    Ok(record)
}

/// The refusal of a command that the server does not have.
#[cold]
pub fn unknown(request: &Request<'_>) -> RespError {
    missing::refusal(request.get(0)).unwrap_or_else(|| error::unknown_command(request.get(0), request.from(1)))
}

/// Longer than all names, in bytes.
const NAME_BYTES_MAX: usize = 24;

/// Places of the index: so many that most names have one to themselves.
const PLACES: usize = 512;

/// The position in [`RECORDS`] of the name that belongs in each place, plus 1; 0 where there is none. A name whose place is taken
/// has the next free one.
static INDEX: [u8; PLACES] = {
    let mut index = [0; PLACES];
    let mut at = 0;
    while at < RECORDS.len() {
        let mut place = place(RECORDS[at].name.as_bytes());
        while index[place] != 0 {
            place = (place + 1) % PLACES;
        }
        at += 1;
        assert!(at < PLACES / 2);
        index[place] = at as u8;
    }
    index
};

/// Where a name belongs in the index, however it is capitalised.
const fn place(name: &[u8]) -> usize {
    let (mut hash, mut at) = (name.len(), 0);
    while at < name.len() {
        // The bit by which small letters differ from capitals.
        hash = hash.wrapping_mul(31).wrapping_add((name[at] | 0x20) as usize);
        at += 1;
    }
    (hash ^ hash >> 8) % PLACES
}

/// The record with this name, however it is capitalised; that of a subcommand has `sub` as well.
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
    /// The records of its subcommands, which follow it.
    pub fn subcommands(&self) -> impl Iterator<Item = &'static CommandSpec> {
        let begin = RECORDS.partition_point(|record| record.name <= self.name);
        let name = self.name;
        RECORDS[begin..].iter().take_while(move |record| record.container() == Some(name))
    }
}

/// The argument as a key.
#[inline]
fn key<'r>(request: &Request<'r>, index: usize) -> Result<Key<'r>, RespError> {
    let key = Key::new(request.get(index)).map_err(|error| format!("ERR {error}"))?;
    Ok(key.in_database(request.database()))
}

/// The database with this number.
fn database(number: i64) -> Result<Database, RespError> {
    u8::try_from(number).ok().and_then(Database::new).ok_or(error::DB_OUT_OF_RANGE.into())
}

/// All arguments from `index` on as keys.
fn keys_from<'r>(request: &Request<'r>, index: usize) -> Result<Vec<Key<'r>>, RespError> {
    (index..request.len()).map(|index| key(request, index)).collect()
}

/// The argument as an integer.
fn integer(request: &Request<'_>, index: usize) -> Result<i64, RespError> {
    super::number::integer(request.get(index)).ok_or(error::NOT_AN_INTEGER.into())
}

/// One command, and what is told of its reply.
fn one<'r>(command: Command<'r>, shape: ReplyFormat) -> Built<'r> {
    Ok(Plan::Data(Commands::One(command), shape))
}

fn action(action: Action<'_>) -> Built<'_> {
    Ok(Plan::Action(action))
}

/// Whether an argument is this word, which is given in lower case.
fn is(argument: &[u8], word: &str) -> bool {
    argument.eq_ignore_ascii_case(word.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_in_order_and_names_are_found_however_they_are_written() {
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
        assert_eq!(names("config"), ["config|get", "config|help", "config|set"]);
        assert_eq!(names("get"), [""; 0]);
    }
}
