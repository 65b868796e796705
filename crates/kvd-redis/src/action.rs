//! Parsed Redis commands that the connection or server handles, because they do not map directly to a store command.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use kvd_types::{Command, Database, Key, Kind};

use crate::lcs::Lcs;
use kvd_resp::encode::Protocol;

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
    ClientList(ClientFilter<'r>),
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
    /// CLIENT NO-EVICT, which has no effect because the memory bound exempts no client.
    ClientNoEvict,
    /// CLIENT NO-TOUCH, where `true` means ON.
    ClientNoTouch(bool),
    ClientReply(ReplyMode),
    /// CLIENT UNBLOCK, with the client ID.
    ClientUnblock(i64, Unblock),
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
    Diagnostics(Diagnostics<'r>),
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
    /// A command that waits if its keys have no members.
    Blocking(Box<BlockingCommand<'r>>),
    /// SORT or SORT_RO with a pattern that names other keys.
    Sort(Box<Sort<'r>>),
    /// EVAL, EVALSHA, FCALL and their read-only variants.
    Eval(Eval<'r>),
    Function(Function<'r>),
    /// SCRIPT LOAD, with the script's source.
    ScriptLoad(&'r [u8]),
    /// SCRIPT EXISTS, with the SHA-1 digests to look up.
    ScriptExists(Vec<&'r [u8]>),
    /// SCRIPT SHOW, with a SHA-1 digest.
    ScriptShow(&'r [u8]),
    ScriptFlush,
    /// SCRIPT KILL or FUNCTION KILL.
    ScriptKill,
    Multi,
    Exec,
    Discard,
    Watch(Vec<Key<'r>>),
    Unwatch,
}

/// A command that reads or resets the slow log or the statistics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Diagnostics<'r> {
    /// SLOWLOG GET, with the maximum number of entries.
    SlowLogGet(usize),
    SlowLogLen,
    SlowLogReset,
    LatencyDoctor,
    /// LATENCY HISTOGRAM, with the names of commands. An empty list selects all commands.
    LatencyHistogram(Vec<&'r [u8]>),
    /// LATENCY HISTORY, with the name of an event.
    LatencyHistory(&'r [u8]),
    LatencyLatest,
    /// LATENCY RESET, with the names of events. An empty list selects all events.
    LatencyReset(Vec<&'r [u8]>),
    /// CONFIG RESETSTAT.
    ResetStatistics,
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

/// The arguments of CLIENT KILL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kill<'r> {
    pub filter: ClientFilter<'r>,
    /// Set for the legacy form `CLIENT KILL addr`, which fails if no connection matches.
    pub is_named: bool,
}

/// Selects connections for CLIENT KILL or CLIENT LIST.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientFilter<'r> {
    /// A connection must meet all of these conditions.
    pub required: Vec<ClientCondition<'r>>,
    /// A connection must meet none of these conditions, which come from the options that start with `NOT-`.
    pub excluded: Vec<ClientCondition<'r>>,
    /// Whether the calling connection is left out (`SKIPME yes`).
    pub skips_caller: bool,
}

/// A condition on the fields that CLIENT LIST shows for a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientCondition<'r> {
    /// The connection has one of these IDs, which are sorted.
    Id(Vec<i64>),
    Type(ClientType),
    User(&'r [u8]),
    Address(&'r [u8]),
    LocalAddress(&'r [u8]),
    Ip(&'r [u8]),
    Name(&'r [u8]),
    LibName(&'r [u8]),
    LibVersion(&'r [u8]),
    Database(Database),
    /// The connection has all of these flags.
    Flags(&'r [u8]),
    /// The connection has been open for at least this long.
    Age(Duration),
    /// The connection has sent no command for at least this long.
    Idle(Duration),
}

/// The argument of the TYPE option of CLIENT KILL and CLIENT LIST.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientType {
    Normal,
    Subscriber,
    /// A primary or a replica. No connection to kvd has this type.
    Replication,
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
    /// The argument of the TYPE option.
    pub type_name: Option<&'r [u8]>,
}

/// The kind of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Naming {
    /// A single channel.
    Channel,
    /// All channels that match a glob.
    Pattern,
    /// A single shard channel. Shard channels have their own namespace, which patterns do not match.
    Shard,
}

/// A pub/sub command that changes or inspects subscriptions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Messages<'r> {
    /// SUBSCRIBE, PSUBSCRIBE, SSUBSCRIBE.
    Subscribe(Naming, Vec<&'r [u8]>),
    /// UNSUBSCRIBE, PUNSUBSCRIBE or SUNSUBSCRIBE. An empty list removes all subscriptions of that kind.
    Unsubscribe(Naming, Vec<&'r [u8]>),
    /// PUBSUB CHANNELS or SHARDCHANNELS, with a glob pattern.
    Channels(Naming, &'r [u8]),
    /// PUBSUB NUMSUB or SHARDNUMSUB.
    CountSubscribers(Naming, Vec<&'r [u8]>),
    /// PUBSUB NUMPAT.
    CountPatterns,
}

/// A client-side caching command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Tracking<'r> {
    On(TrackingOptions<'r>),
    Off,
    /// CLIENT CACHING, where `true` means YES.
    Caching(bool),
    GetRedirect,
    Info,
}

/// Selects the keys for which a client receives invalidation messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TrackingMode {
    /// Every key that the client reads.
    #[default]
    Reads,
    /// Only keys that the client reads directly after CLIENT CACHING YES.
    OptIn,
    /// Every key that the client reads, except directly after CLIENT CACHING NO.
    OptOut,
    /// Every key that matches one of the client's prefixes (BCAST).
    Broadcast,
}

/// The options of CLIENT TRACKING ON.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrackingOptions<'r> {
    pub mode: TrackingMode,
    /// The key prefixes to track in broadcast mode.
    pub prefixes: Vec<&'r [u8]>,
    /// The ID of the connection that gets the invalidations.
    pub redirect: Option<i64>,
    /// Suppresses invalidations for the connection's own writes.
    pub no_loop: bool,
}

/// A Redis Cluster command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cluster {
    Asking,
    Info,
    /// CLUSTER KEYSLOT, with the key's hash slot already computed.
    KeySlot(u16),
    MyId,
    Nodes,
    Shards,
    Slots,
}

/// A command such as BLPOP, or XREAD with BLOCK.
#[derive(Clone, Debug, PartialEq)]
pub struct BlockingCommand<'r> {
    /// The operation, which never waits itself. Its answer says whether the client should wait and then run it again.
    pub command: Command<'r>,
    /// The type of collection that the command waits for.
    pub kind: Kind,
    /// The consumer group of XREADGROUP.
    pub group: Option<Vec<u8>>,
    /// The command waits for this many of its first keys.
    pub awaited_keys: usize,
    pub timeout_argument: TimeoutArgument,
}

/// The unit and the index of a blocking command's timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeoutArgument {
    Seconds(usize),
    Milliseconds(usize),
}

impl BlockingCommand<'_> {
    /// Prepares the command for the attempts of a client that is already waiting. As in Redis, a key that gets another type ends
    /// the wait only for the consumer of a group.
    pub fn mark_waiting(&mut self) {
        if let (Command::Operation(operation), None) = (&mut self.command, &self.group) {
            operation.properties.awaited_kind = Some(self.kind);
        }
    }

    /// Returns the keys that the command waits for.
    pub fn keys(&self) -> Vec<Key<'static>> {
        let mut keys = Vec::new();
        self.command.each_key(&mut |key| keys.push(key.borrow().into_owned()));
        keys.truncate(self.awaited_keys);
        keys
    }
}

/// The reply with which CLIENT UNBLOCK ends a wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unblock {
    Timeout,
    Error,
}

/// A SORT that reads keys which it does not name.
#[derive(Clone, Debug, PartialEq)]
pub struct Sort<'r> {
    pub command: Command<'r>,
    /// Whether every pattern has the hash tag of the sorted key.
    pub stays_in_slot: bool,
}

/// A subcommand of FUNCTION.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Function<'r> {
    Load {
        source: &'r [u8],
        policy: Policy,
    },
    Restore {
        payload: &'r [u8],
        policy: Policy,
    },
    /// FUNCTION DELETE, with the name of a library.
    Delete(&'r [u8]),
    Flush,
    List {
        pattern: Option<&'r [u8]>,
        with_code: bool,
    },
    Dump,
    Stats,
}

impl Function<'_> {
    pub fn changes_libraries(self) -> bool {
        !matches!(self, Function::List { .. } | Function::Dump | Function::Stats)
    }
}

/// The policy of FUNCTION RESTORE for existing libraries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    Append,
    Replace,
    Flush,
}

/// How a request identifies its script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    Text,
    /// The SHA-1 digest of the text, in hexadecimal.
    Digest,
    /// The name of a function.
    Function,
}

/// A request to run a script.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Eval<'r> {
    /// The script, in the form that `source` names.
    pub script: &'r [u8],
    pub source: Source,
    pub is_read_only: bool,
    /// The keys, followed by the other arguments.
    pub(crate) words: Vec<&'r [u8]>,
    /// The number of keys at the start of `words`.
    pub(crate) keys: usize,
}

impl<'r> Eval<'r> {
    /// Returns the declared keys, which the script sees as KEYS.
    pub fn keys(&self) -> &[&'r [u8]] {
        &self.words[..self.keys]
    }

    /// Returns the non-key arguments, which the script sees as ARGV.
    pub fn arguments(&self) -> &[&'r [u8]] {
        &self.words[self.keys..]
    }
}
