//! Parsed Redis commands that the connection or server handles, because they do not map directly to a store command.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use kvd_types::{Database, Key};

use super::messages::{Messages, Naming, Tracking};
use super::{Cluster, Conditional, Eval};
use crate::bits::{Bits, Operator};
use crate::encode::Protocol;
use crate::lcs::Lcs;

/// A parsed Redis command that the connection or server handles.
#[derive(Clone, Debug, PartialEq)]
pub enum Action<'r> {
    /// PING, with the optional message to echo.
    Ping(Option<&'r [u8]>),
    Echo(&'r [u8]),
    Hello(Hello<'r>),
    Auth(Credentials<'r>),
    Select(Database),
    SwapDb(Database, Database),
    /// READONLY, which allows the connection to read stale data.
    ReadOnly,
    ReadWrite,
    Quit,
    Reset,
    AclWhoami,
    ClientId,
    ClientGetName,
    ClientSetName(&'r [u8]),
    ClientSetInfo(ClientAttribute, &'r [u8]),
    ClientInfo,
    ClientKill(Kill<'r>),
    /// CLIENT LIST, optionally restricted to the given client IDs.
    ClientList(Option<Vec<i64>>),
    /// CLIENT LIST TYPE, which lists either the subscribers or all other clients.
    ClientListOfType {
        is_subscriber: bool,
    },
    /// CLIENT TRACKING, CACHING, GETREDIR, TRACKINGINFO.
    Tracking(Tracking<'r>),
    /// A subscribe, unsubscribe or PUBSUB command.
    Messages(Messages<'r>),
    Publish {
        /// The kind of channel to publish to: [`Naming::Channel`] or [`Naming::Shard`].
        naming: Naming,
        channel: &'r [u8],
        message: Bytes,
    },
    /// CLIENT NO-EVICT, which has no effect because kvd never evicts connections.
    ClientNoEvict,
    ClientReply(ReplyMode),
    /// A CLUSTER subcommand or the ASKING command.
    Cluster(Cluster),
    /// COMMAND, or COMMAND INFO with the given command names.
    CommandInfo(Option<Vec<&'r [u8]>>),
    CommandCount,
    /// COMMAND DOCS, optionally restricted to the given command names.
    CommandDocs(Option<Vec<&'r [u8]>>),
    /// COMMAND GETKEYS, with the keys already extracted.
    CommandKeys(Vec<&'r [u8]>),
    /// COMMAND LIST.
    CommandList(CommandFilter<'r>),
    ModuleList,
    Wait(Wait),
    /// The HELP subcommand of the named command.
    Help(&'static str),
    /// INFO, with the requested sections. An empty list selects the default sections.
    Info(Vec<&'r [u8]>),
    /// CONFIG GET, with glob patterns for the setting names.
    ConfigGet(Vec<&'r [u8]>),
    /// CONFIG SET, with name-value pairs.
    ConfigSet(Vec<(&'r [u8], &'r [u8])>),
    DbSize,
    Monitor,
    Role,
    SlowLogGet,
    SlowLogLen,
    SlowLogReset,
    Time,
    LastSave,
    Save,
    BgSave,
    Shutdown,
    /// KEYS, with a glob pattern.
    Keys(&'r [u8]),
    Scan(Scan<'r>),
    RandomKey,
    Lcs([Key<'r>; 2], Lcs),
    /// A bitmap command on one key.
    Bits(Key<'r>, Bits),
    /// BITOP, with the operator, the destination key and the source keys.
    BitOp(Operator, Key<'r>, Vec<Key<'r>>),
    /// SET or DELEX with IFNE, IFDEQ or IFDNE.
    Conditional(Box<Conditional<'r>>),
    /// EVAL, EVALSHA and their read-only variants.
    Eval(Eval<'r>),
    /// SCRIPT LOAD, with the script's source.
    ScriptLoad(&'r [u8]),
    /// SCRIPT EXISTS, with the SHA-1 digests to look up.
    ScriptExists(Vec<&'r [u8]>),
    ScriptFlush,
    ScriptKill,
    Multi,
    Exec,
    Discard,
    Watch(Vec<Key<'r>>),
    Unwatch,
}

/// The CLIENT REPLY mode, which controls the replies that a client receives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReplyMode {
    #[default]
    On,
    Off,
    /// Suppresses only the next reply.
    Skip,
}

/// Selects the commands that COMMAND LIST returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandFilter<'r> {
    All,
    /// The commands of a module. kvd has no modules.
    Module,
    /// The commands in an ACL category, which is given without `@`.
    Category(&'r [u8]),
    /// The commands whose names match a glob.
    Pattern(&'r [u8]),
}

/// The arguments of WAIT.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wait {
    /// The number of replicas to wait for.
    pub replicas: usize,
    /// The maximum time to wait, or `None` to wait indefinitely.
    pub timeout: Option<Duration>,
}

/// The arguments of HELLO.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hello<'r> {
    pub protocol: Option<Protocol>,
    pub credentials: Option<Credentials<'r>>,
    pub name: Option<&'r [u8]>,
}

/// The user name and password from AUTH or HELLO.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Credentials<'r> {
    /// The user name, or `None` for the default user.
    pub user: Option<&'r [u8]>,
    /// The password, which is ignored if the server has no authentication tokens.
    pub password: &'r [u8],
}

/// Omits the password so that it cannot appear in logs.
impl fmt::Debug for Credentials<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("user", &self.user).finish_non_exhaustive()
    }
}

/// The filters of CLIENT KILL. A connection is closed only if it matches all of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Kill<'r> {
    /// The client's address, as CLIENT LIST shows it.
    pub address: Option<&'r [u8]>,
    /// The server-side address of the connection.
    pub local: Option<&'r [u8]>,
    pub id: Option<i64>,
    /// The name of the authenticated user.
    pub user: Option<&'r [u8]>,
    /// Set if the TYPE filter names a client type that kvd does not have, so nothing matches.
    pub is_of_other_type: bool,
    /// Matches only subscribers if true, and only other clients if false.
    pub is_subscriber: Option<bool>,
    /// Whether the calling connection can be closed too (`SKIPME no`).
    pub with_self: bool,
    /// Set for the legacy form `CLIENT KILL addr`, which fails if no connection matches.
    pub is_named: bool,
}

/// An attribute that a client library sets with CLIENT SETINFO.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAttribute {
    LibName,
    LibVersion,
}

/// The arguments of SCAN.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scan<'r> {
    /// The position to resume from. 0 starts a new scan.
    pub cursor: u64,
    /// The glob pattern of the MATCH option.
    pub pattern: Option<&'r [u8]>,
    /// The approximate number of keys to examine.
    pub count: usize,
    /// Set if the TYPE option names a type other than string, so no key matches.
    pub is_of_other_type: bool,
}
