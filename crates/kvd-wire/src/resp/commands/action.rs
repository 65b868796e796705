//! What a request asks of the connection or the server, where it is no command for the store. Knows nothing of how it is done.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use kvd_types::{Database, Key};

use super::messages::{Messages, Naming, Tracking};
use super::{Cluster, Conditional, Eval};
use crate::resp::bits::{Bits, Operator};
use crate::resp::encode::Protocol;
use crate::resp::lcs::Lcs;

/// What only the server can do or answer.
#[derive(Clone, Debug, PartialEq)]
pub enum Action<'r> {
    /// PING, with what is to come back.
    Ping(Option<&'r [u8]>),
    /// ECHO.
    Echo(&'r [u8]),
    /// HELLO.
    Hello(Hello<'r>),
    /// AUTH: the password, and of whom.
    Auth(Credentials<'r>),
    /// SELECT.
    Select(Database),
    /// SWAPDB.
    SwapDb(Database, Database),
    /// READONLY: reads need not be the newest.
    ReadOnly,
    /// READWRITE.
    ReadWrite,
    /// QUIT.
    Quit,
    /// RESET.
    Reset,
    /// ACL WHOAMI.
    AclWhoami,
    /// CLIENT ID.
    ClientId,
    /// CLIENT GETNAME.
    ClientGetName,
    /// CLIENT SETNAME.
    ClientSetName(&'r [u8]),
    /// CLIENT SETINFO.
    ClientSetInfo(ClientAttribute, &'r [u8]),
    /// CLIENT INFO.
    ClientInfo,
    /// CLIENT KILL.
    ClientKill(Kill<'r>),
    /// CLIENT LIST: all, or those with these numbers.
    ClientList(Option<Vec<i64>>),
    /// CLIENT LIST TYPE: the subscribers, or all others.
    ClientListOfType {
        /// Which of the two.
        is_subscriber: bool,
    },
    /// CLIENT TRACKING, CACHING, GETREDIR, TRACKINGINFO.
    Tracking(Tracking<'r>),
    /// The subscribe and unsubscribe commands, PUBSUB.
    Messages(Messages<'r>),
    /// PUBLISH or SPUBLISH.
    Publish {
        /// [`Naming::Channel`] or [`Naming::Shard`].
        naming: Naming,
        /// Where to.
        channel: &'r [u8],
        /// What.
        message: Bytes,
    },
    /// CLIENT NO-EVICT: nothing to do, connections are not evicted.
    ClientNoEvict,
    /// CLIENT REPLY.
    ClientReply(ReplyMode),
    /// CLUSTER, and ASKING.
    Cluster(Cluster),
    /// COMMAND, or COMMAND INFO of these names.
    CommandInfo(Option<Vec<&'r [u8]>>),
    /// COMMAND COUNT.
    CommandCount,
    /// COMMAND DOCS, of all or of these names.
    CommandDocs(Option<Vec<&'r [u8]>>),
    /// COMMAND GETKEYS of a command with these keys.
    CommandKeys(Vec<&'r [u8]>),
    /// COMMAND LIST.
    CommandList(CommandFilter<'r>),
    /// MODULE LIST.
    ModuleList,
    /// WAIT.
    Wait(Wait),
    /// HELP of this command.
    Help(&'static str),
    /// INFO, of these sections or of the default ones.
    Info(Vec<&'r [u8]>),
    /// CONFIG GET of these patterns.
    ConfigGet(Vec<&'r [u8]>),
    /// CONFIG SET of these pairs.
    ConfigSet(Vec<(&'r [u8], &'r [u8])>),
    /// DBSIZE.
    DbSize,
    /// MONITOR.
    Monitor,
    /// ROLE.
    Role,
    /// SLOWLOG GET.
    SlowLogGet,
    /// SLOWLOG LEN.
    SlowLogLen,
    /// SLOWLOG RESET.
    SlowLogReset,
    /// TIME.
    Time,
    /// LASTSAVE.
    LastSave,
    /// SAVE.
    Save,
    /// BGSAVE.
    BgSave,
    /// SHUTDOWN.
    Shutdown,
    /// KEYS of a pattern.
    Keys(&'r [u8]),
    /// SCAN.
    Scan(Scan<'r>),
    /// RANDOMKEY.
    RandomKey,
    /// LCS of two values.
    Lcs([Key<'r>; 2], Lcs),
    /// A command on the bits of one value.
    Bits(Key<'r>, Bits),
    /// BITOP: the key that gets the result, and the keys that it is made of.
    BitOp(Operator, Key<'r>, Vec<Key<'r>>),
    /// SET or DELEX with IFNE, IFDEQ or IFDNE.
    Conditional(Box<Conditional<'r>>),
    /// EVAL and its kin.
    Eval(Eval<'r>),
    /// SCRIPT LOAD of this text.
    ScriptLoad(&'r [u8]),
    /// SCRIPT EXISTS of these SHA-1 sums.
    ScriptExists(Vec<&'r [u8]>),
    /// SCRIPT FLUSH.
    ScriptFlush,
    /// SCRIPT KILL.
    ScriptKill,
    /// MULTI.
    Multi,
    /// EXEC.
    Exec,
    /// DISCARD.
    Discard,
    /// WATCH of these keys.
    Watch(Vec<Key<'r>>),
    /// UNWATCH.
    Unwatch,
}

/// Which replies a client receives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReplyMode {
    /// All replies.
    #[default]
    On,
    /// No replies.
    Off,
    /// All replies except the next.
    Skip,
}

/// Selects the commands that COMMAND LIST returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandFilter<'r> {
    /// All commands.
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
    /// `None` waits without a time limit.
    pub timeout: Option<Duration>,
}

/// What HELLO asks for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hello<'r> {
    /// Another protocol.
    pub protocol: Option<Protocol>,
    /// Who it is.
    pub credentials: Option<Credentials<'r>>,
    /// The connection's name.
    pub name: Option<&'r [u8]>,
}

/// Who someone claims to be.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Credentials<'r> {
    /// None for the default user.
    pub user: Option<&'r [u8]>,
    /// Not looked at where there are no tokens.
    pub password: &'r [u8],
}

/// Without what no log shows.
impl fmt::Debug for Credentials<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("user", &self.user).finish_non_exhaustive()
    }
}

/// Which connections are to end: those of which all is true that is said.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Kill<'r> {
    /// The client's address, as CLIENT LIST has it.
    pub address: Option<&'r [u8]>,
    /// Ours.
    pub local: Option<&'r [u8]>,
    /// Its number.
    pub id: Option<i64>,
    /// The name by which the client is known.
    pub user: Option<&'r [u8]>,
    /// A type is wanted that no connection has.
    pub is_of_other_type: bool,
    /// Whether it has subscriptions.
    pub is_subscriber: Option<bool>,
    /// The one that asks may be among them.
    pub with_self: bool,
    /// One was named by its address alone: that it is not there is an error.
    pub is_named: bool,
}

/// What a client library says of itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAttribute {
    /// Its name.
    LibName,
    /// Its version.
    LibVersion,
}

/// Part of a walk over the keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scan<'r> {
    /// Where to go on; 0 at the begin.
    pub cursor: u64,
    /// Which keys are wanted.
    pub pattern: Option<&'r [u8]>,
    /// About how many are to be looked at.
    pub count: usize,
    /// Whether only keys of a type are wanted that no key has.
    pub is_of_other_type: bool,
}
