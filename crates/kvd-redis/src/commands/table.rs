//! The table of supported commands, sorted by name. Each entry has the form `name arity [flags] keys group since
//! complexity`, followed by the argument syntax, a summary and the parser function. The commands on collections are
//! merged in at compile time.

use super::{
    CommandSpec, Flags, Group, KeyArguments, bits, cluster, conditional, diagnostics, expiry, keys, messages,
    operations, others, scripts, strings,
};

macro_rules! records {
    ($($name:literal $arity:literal [$($flag:ident)*] $keys:ident $group:ident $since:literal $complexity:literal
        $syntax:literal $summary:literal $module:ident::$build:ident;)*) => {
        &[$(CommandSpec {
            index: 0,
            name: $name,
            arity: $arity,
            flags: Flags(0)$(.with(Flags::$flag))*,
            keys: KeyArguments::$keys,
            group: Group::$group,
            since: $since,
            complexity: $complexity,
            syntax: $syntax,
            summary: $summary,
            build: $module::$build,
            definition: None,
        }),*]
    };
}

/// All commands, sorted by name.
pub static RECORDS: &[CommandSpec] = &merged::<{ OWN.len() + operations::COUNT }>();

/// Inserts the commands on collections at their sorted positions, and gives each command its index.
const fn merged<const N: usize>() -> [CommandSpec; N] {
    let mut records = [OWN[0]; N];
    let mut len = 0;
    while len < N {
        let record = if len < OWN.len() { OWN[len] } else { operations::spec(len - OWN.len()) };
        let mut at = len;
        while at > 0 && precedes(record.name.as_bytes(), records[at - 1].name.as_bytes()) {
            records[at] = records[at - 1];
            records[at].index = at as u16;
            at -= 1;
        }
        records[at] = CommandSpec { index: at as u16, ..record };
        len += 1;
    }
    records
}

const fn precedes(one: &[u8], other: &[u8]) -> bool {
    match (one, other) {
        ([a, one @ ..], [b, other @ ..]) if *a == *b => precedes(one, other),
        ([a, ..], [b, ..]) => *a < *b,
        _ => !other.is_empty(),
    }
}

const OWN: &[CommandSpec] = records! {
    "acl" -2 [CONTAINER] NONE Server "6.0.0" "Depends on subcommand."
        "" "A container for Access List Control commands." others::container;
    "acl|help" 2 [LOADING STALE] NONE Server "6.0.0" "O(1)"
        "" "Returns helpful text about the different subcommands." others::help;
    "acl|whoami" 2 [NOSCRIPT LOADING STALE] NONE Server "6.0.0" "O(1)"
        "" "Returns the authenticated username of the current connection." others::acl_whoami;
    "append" 3 [WRITE DENYOOM FAST] ONE String "2.0.0" "O(N) with N being the length of the value"
        "key value" "Appends to the value of a key. Creates the key if it doesn't exist." strings::append;
    "asking" 1 [NOSCRIPT FAST NO_MULTI] NONE Cluster "3.0.0" "O(1)"
        "" "Has no effect, because kvd never sends ASK redirections." cluster::asking;
    "auth" -2 [NOSCRIPT LOADING STALE FAST NO_AUTH] NONE Connection "1.0.0" "O(1)"
        "[username] password" "Authenticates the connection." others::auth;
    "bgsave" -1 [ADMIN NOSCRIPT] NONE Server "1.0.0" "O(1)"
        "[SCHEDULE]" "Starts a snapshot in the background." others::bgsave;
    "bitcount" -2 [READ] ONE Bitmap "2.6.0" "O(N)"
        "key [start end [BYTE|BIT]]" "Counts the set bits in a value." bits::bitcount;
    "bitfield" -2 [WRITE DENYOOM] ONE Bitmap "3.2.0" "O(N) with N being the length of the value"
        "key [GET encoding offset] [OVERFLOW WRAP|SAT|FAIL] [SET encoding offset value] [INCRBY encoding offset increment]"
        "Reads, sets and increments integers inside a value." bits::bitfield;
    "bitfield_ro" -2 [READ FAST] ONE Bitmap "6.0.0" "O(1) for each field"
        "key [GET encoding offset]" "Reads integers inside a value." bits::bitfield;
    "bitop" -4 [WRITE DENYOOM] FROM_SECOND Bitmap "2.6.0" "O(N)"
        "operation destkey key..." "Combines values with bitwise AND, OR, XOR or NOT, and stores the result." bits::bitop;
    "bitpos" -3 [READ] ONE Bitmap "2.8.7" "O(N)"
        "key bit [start [end [BYTE|BIT]]]" "Finds the first set or clear bit in a value." bits::bitpos;
    "client" -2 [CONTAINER] NONE Connection "2.4.0" "Depends on subcommand."
        "" "A container for client connection commands." others::container;
    "client|caching" 3 [NOSCRIPT LOADING STALE] NONE Connection "6.0.0" "O(1)"
        "YES|NO" "Controls whether the keys of the next command are tracked." messages::caching;
    "client|getname" 2 [NOSCRIPT LOADING STALE] NONE Connection "2.6.9" "O(1)"
        "" "Returns the name of the connection." others::client_getname;
    "client|getredir" 2 [NOSCRIPT LOADING STALE] NONE Connection "6.0.0" "O(1)"
        "" "Returns the ID of the connection that gets the invalidations." messages::getredir;
    "client|help" 2 [LOADING STALE] NONE Connection "5.0.0" "O(1)"
        "" "Returns helpful text about the different subcommands." others::help;
    "client|id" 2 [NOSCRIPT LOADING STALE] NONE Connection "5.0.0" "O(1)"
        "" "Returns the unique client ID of the connection." others::client_id;
    "client|info" 2 [NOSCRIPT LOADING STALE] NONE Connection "6.2.0" "O(1)"
        "" "Returns information about the connection." others::client_info;
    "client|kill" -3 [ADMIN NOSCRIPT LOADING STALE] NONE Connection "2.4.0" "O(N) where N is the number of client connections"
        "[old-address] [ID client-id] [TYPE type] [USER username] [ADDR address] [LADDR address] [SKIPME YES|NO]"
        "Terminates open connections." others::client_kill;
    "client|list" -2 [ADMIN NOSCRIPT LOADING STALE] NONE Connection "2.4.0" "O(N) where N is the number of client connections"
        "[TYPE NORMAL|MASTER|REPLICA|PUBSUB] [ID client-id...]" "Lists open connections." others::client_list;
    "client|no-evict" 3 [ADMIN NOSCRIPT LOADING STALE] NONE Connection "7.0.0" "O(1)"
        "ON|OFF" "Has no effect, because kvd never evicts connections." others::client_no_evict;
    "client|reply" 3 [NOSCRIPT LOADING STALE NO_MULTI] NONE Connection "3.2.0" "O(1)"
        "ON|OFF|SKIP" "Turns replies on or off, or skips the next reply." others::client_reply;
    "client|setinfo" 4 [NOSCRIPT LOADING STALE] NONE Connection "7.2.0" "O(1)"
        "LIB-NAME libname|LIB-VER libver" "Sets information specific to the client or connection." others::client_setinfo;
    "client|setname" 3 [NOSCRIPT LOADING STALE] NONE Connection "2.6.9" "O(1)"
        "connection-name" "Sets the connection name." others::client_setname;
    "client|tracking" -3 [NOSCRIPT STALE NO_MULTI] NONE Connection "6.0.0" "O(1)"
        "ON|OFF [REDIRECT client-id] [PREFIX prefix...] [BCAST] [OPTIN] [OPTOUT] [NOLOOP]"
        "Turns invalidations for a client-side cache on or off." messages::tracking;
    "client|trackinginfo" 2 [NOSCRIPT LOADING STALE] NONE Connection "6.2.0" "O(1)"
        "" "Returns the tracking options of the connection." messages::trackinginfo;
    "client|unblock" -3 [ADMIN NOSCRIPT LOADING STALE] NONE Connection "5.0.0" "O(log N) where N is the number of connections"
        "client-id [TIMEOUT|ERROR]" "Ends the wait of a connection in a blocking command." others::client_unblock;
    "cluster" -2 [CONTAINER] NONE Cluster "3.0.0" "Depends on subcommand."
        "" "A container for commands that describe a partitioned store." others::container;
    "cluster|help" 2 [LOADING STALE] NONE Cluster "5.0.0" "O(1)"
        "" "Returns helpful text about the different subcommands." others::help;
    "cluster|info" 2 [NOSCRIPT STALE NO_MULTI] NONE Cluster "3.0.0" "O(N) where N is the number of partitions"
        "" "Returns the state of a partitioned store." cluster::info;
    "cluster|keyslot" 3 [NOSCRIPT STALE NO_MULTI] NONE Cluster "3.0.0" "O(N) where N is the length of the name"
        "name" "Returns the hash slot of a key." cluster::keyslot;
    "cluster|myid" 2 [NOSCRIPT STALE NO_MULTI] NONE Cluster "3.0.0" "O(1)"
        "" "Returns the ID of this node." cluster::myid;
    "cluster|nodes" 2 [NOSCRIPT STALE NO_MULTI] NONE Cluster "3.0.0" "O(N) where N is the number of partitions"
        "" "Returns the nodes and the slots for which each node is the leader." cluster::nodes;
    "cluster|shards" 2 [NOSCRIPT STALE NO_MULTI] NONE Cluster "7.0.0" "O(N) where N is the number of partitions"
        "" "Returns the slots for which each node is the leader." cluster::shards;
    "cluster|slots" 2 [NOSCRIPT STALE NO_MULTI] NONE Cluster "3.0.0" "O(N) where N is the number of partitions"
        "" "Returns the slots of each partition, and its leader." cluster::slots;
    "command" -1 [LOADING STALE CONTAINER] NONE Server "2.8.13" "O(N) where N is the total number of commands"
        "" "Returns detailed information about all commands." others::command;
    "command|count" 2 [LOADING STALE] NONE Server "2.8.13" "O(1)"
        "" "Returns a count of commands." others::command_count;
    "command|docs" -2 [LOADING STALE] NONE Server "7.0.0" "O(N) where N is the number of commands to look up"
        "[command-name...]" "Returns documentary information about one, multiple or all commands." others::command_docs;
    "command|getkeys" -3 [LOADING STALE] NONE Server "2.8.13" "O(N) where N is the number of arguments"
        "command [arg...]" "Returns the names of the keys in a command." others::command_getkeys;
    "command|help" 2 [LOADING STALE] NONE Server "5.0.0" "O(1)"
        "" "Returns helpful text about the different subcommands." others::help;
    "command|info" -2 [LOADING STALE] NONE Server "2.8.13" "O(N) where N is the number of commands to look up"
        "[command-name...]" "Returns information about one, multiple or all commands." others::command_info;
    "command|list" -2 [LOADING STALE] NONE Server "7.0.0" "O(N) where N is the total number of commands"
        "[FILTERBY filter value]" "Lists command names, filtered by MODULE, ACLCAT or PATTERN." others::command_list;
    "config" -2 [CONTAINER] NONE Server "2.0.0" "Depends on subcommand."
        "" "A container for server configuration commands." others::container;
    "config|get" -3 [ADMIN NOSCRIPT LOADING STALE] NONE Server "2.0.0" "O(N) where N is the number of settings"
        "parameter..." "Returns the effective values of configuration parameters." others::config_get;
    "config|help" 2 [LOADING STALE] NONE Server "5.0.0" "O(1)"
        "" "Returns helpful text about the different subcommands." others::help;
    "config|resetstat" 2 [ADMIN NOSCRIPT LOADING STALE] NONE Server "2.0.0" "O(1)"
        "" "Resets the statistics that INFO reports." diagnostics::config_resetstat;
    "config|set" -4 [ADMIN NOSCRIPT LOADING STALE] NONE Server "2.0.0" "O(N) where N is the number of settings"
        "parameter value [parameter value...]" "Sets configuration parameters in-flight." others::config_set;
    "copy" -3 [WRITE DENYOOM] TWO Generic "6.2.0" "O(1)"
        "source destination [DB destination-db] [REPLACE]" "Copies the value of a key to a new key." keys::copy;
    "dbsize" 1 [READ FAST] NONE Server "1.0.0" "O(1)"
        "" "Returns the number of keys in the database." others::dbsize;
    "decr" 2 [WRITE DENYOOM FAST] ONE String "1.0.0" "O(1)"
        "key" "Decrements the integer value of a key by one. Uses 0 as initial value if the key doesn't exist." strings::decr;
    "decrby" 3 [WRITE DENYOOM FAST] ONE String "1.0.0" "O(1)"
        "key decrement" "Decrements a number from the integer value of a key." strings::decrby;
    "del" -2 [WRITE] ALL Generic "1.0.0" "O(N) where N is the number of keys"
        "key..." "Deletes one or more keys atomically." keys::del;
    "delex" -2 [WRITE FAST] ONE String "8.4.0" "O(N) where N is the length of the value"
        "key [IFEQ comparison-value|IFNE comparison-value|IFDEQ digest|IFDNE digest]"
        "Deletes a key if its value meets the given condition." conditional::delex;
    "delifeq" 3 [WRITE FAST] ONE String "9.0.0" "O(N) where N is the length of the value"
        "key value" "Deletes a key if it has the given value." conditional::delifeq;
    "digest" 2 [READ FAST] ONE String "8.4.0" "O(N) where N is the length of the value"
        "key" "Returns the XXH3 hash of a value, for use with IFDEQ and IFDNE." conditional::digest;
    "discard" 1 [NOSCRIPT LOADING STALE FAST NOW] NONE Transactions "2.0.0" "O(N) where N is the number of queued commands"
        "" "Discards a transaction." others::discard;
    "echo" 2 [LOADING STALE FAST] NONE Connection "1.0.0" "O(1)"
        "message" "Returns the given string." others::echo;
    "eval" -3 [NOSCRIPT STALE MOVABLE_KEYS] NONE Scripting "2.6.0" "Depends on the script."
        "script numkeys [key...] [arg...]" "Runs a Lua script as one transaction." scripts::eval;
    "eval_ro" -3 [READ NOSCRIPT STALE MOVABLE_KEYS] NONE Scripting "7.0.0" "Depends on the script."
        "script numkeys [key...] [arg...]" "Runs a read-only Lua script." scripts::eval;
    "evalsha" -3 [NOSCRIPT STALE MOVABLE_KEYS] NONE Scripting "2.6.0" "Depends on the script."
        "sha1 numkeys [key...] [arg...]" "Runs a cached Lua script as one transaction." scripts::eval;
    "evalsha_ro" -3 [READ NOSCRIPT STALE MOVABLE_KEYS] NONE Scripting "7.0.0" "Depends on the script."
        "sha1 numkeys [key...] [arg...]" "Runs a cached read-only Lua script." scripts::eval;
    "exec" 1 [NOSCRIPT LOADING STALE NOW] NONE Transactions "1.2.0" "Depends on commands in the transaction"
        "" "Executes all commands in a transaction." others::exec;
    "exists" -2 [READ FAST] ALL Generic "1.0.0" "O(N) where N is the number of keys"
        "key..." "Determines whether one or more keys exist." keys::exists;
    "expire" -3 [WRITE FAST] ONE Generic "1.0.0" "O(1)"
        "key seconds [NX|XX|GT|LT]" "Sets the expiration time of a key in seconds." expiry::expire;
    "expireat" -3 [WRITE FAST] ONE Generic "1.2.0" "O(1)"
        "key unix-time-seconds [NX|XX|GT|LT]" "Sets the expiration time of a key to a Unix timestamp." expiry::expireat;
    "expiretime" 2 [READ FAST] ONE Generic "7.0.0" "O(1)"
        "key" "Returns the expiration time of a key as a Unix timestamp." expiry::expiretime;
    "flushall" -1 [WRITE] NONE Server "1.0.0" "O(1), memory is freed in the background"
        "[ASYNC|SYNC]" "Removes all keys of all databases." keys::flushall;
    "flushdb" -1 [WRITE] NONE Server "1.0.0" "O(1), memory is freed in the background"
        "[ASYNC|SYNC]" "Removes all keys of the selected database." keys::flushdb;
    "get" 2 [READ FAST] ONE String "1.0.0" "O(1)"
        "key" "Returns the string value of a key." strings::get;
    "getbit" 3 [READ FAST] ONE Bitmap "2.2.0" "O(1)"
        "key offset" "Returns one bit of a value." bits::bit;
    "getdel" 2 [WRITE FAST] ONE String "6.2.0" "O(1)"
        "key" "Returns the string value of a key after deleting the key." strings::getdel;
    "getex" -2 [WRITE FAST] ONE String "6.2.0" "O(1)"
        "key [EX seconds|PX milliseconds|EXAT unix-time-seconds|PXAT unix-time-milliseconds|PERSIST]"
        "Returns the string value of a key after setting its expiration time." strings::getex;
    "getrange" 4 [READ] ONE String "2.4.0" "O(N) where N is the length of the returned string"
        "key start end" "Returns a substring of the string stored at a key." strings::getrange;
    "getset" 3 [WRITE DENYOOM FAST] ONE String "1.0.0" "O(1)"
        "key value" "Returns the previous string value of a key after setting it to a new value." strings::getset;
    "hello" -1 [NOSCRIPT LOADING STALE FAST NO_AUTH] NONE Connection "6.0.0" "O(1)"
        "[protover [AUTH username password] [SETNAME clientname]]" "Handshakes with the server." others::hello;
    "incr" 2 [WRITE DENYOOM FAST] ONE String "1.0.0" "O(1)"
        "key" "Increments the integer value of a key by one. Uses 0 as initial value if the key doesn't exist." strings::incr;
    "incrby" 3 [WRITE DENYOOM FAST] ONE String "1.0.0" "O(1)"
        "key increment" "Increments the integer value of a key by a number." strings::incrby;
    "incrbyfloat" 3 [WRITE DENYOOM FAST] ONE String "2.6.0" "O(1)"
        "key increment" "Increments the floating point value of a key by a number." strings::incrbyfloat;
    "info" -1 [LOADING STALE] NONE Server "1.0.0" "O(1)"
        "[section...]" "Returns information and statistics about the server." others::info;
    "keys" 2 [READ] NONE Generic "1.0.0" "O(N) with N being the number of keys in the database"
        "pattern" "Returns all key names that match a pattern." others::keys;
    "lastsave" 1 [LOADING STALE FAST] NONE Server "1.0.0" "O(1)"
        "" "Returns the Unix timestamp of the last snapshot." others::lastsave;
    "latency" -2 [CONTAINER] NONE Server "2.8.13" "Depends on subcommand."
        "" "A container for latency diagnostics commands." others::container;
    "latency|doctor" 2 [ADMIN NOSCRIPT LOADING STALE] NONE Server "2.8.13" "O(1)"
        "" "Returns a summary of the latency spikes." diagnostics::latency_doctor;
    "latency|help" 2 [LOADING STALE] NONE Server "2.8.13" "O(1)"
        "" "Returns helpful text about the different subcommands." others::help;
    "latency|histogram" -2 [ADMIN NOSCRIPT LOADING STALE] NONE Server "7.0.0" "O(N) where N is the number of commands"
        "[command...]" "Returns the cumulative distribution of the latencies of commands." diagnostics::latency_histogram;
    "latency|history" 3 [ADMIN NOSCRIPT LOADING STALE] NONE Server "2.8.13" "O(1)"
        "event" "Returns the time and latency of an event's recent spikes." diagnostics::latency_history;
    "latency|latest" 2 [ADMIN NOSCRIPT LOADING STALE] NONE Server "2.8.13" "O(1)"
        "" "Returns the latest and the longest latency spike." diagnostics::latency_latest;
    "latency|reset" -2 [ADMIN NOSCRIPT LOADING STALE] NONE Server "2.8.13" "O(1)"
        "[event...]" "Forgets the latency spikes." diagnostics::latency_reset;
    "lcs" -3 [READ NO_MULTI] TWO String "7.0.0" "O(N*M) where N and M are the lengths of the values"
        "key1 key2 [LEN] [IDX] [MINMATCHLEN min-match-len] [WITHMATCHLEN]" "Finds the longest common substring." strings::lcs;
    "memory" -2 [CONTAINER] NONE Server "4.0.0" "Depends on subcommand."
        "" "A container for memory diagnostics commands." others::container;
    "memory|help" 2 [LOADING STALE] NONE Server "4.0.0" "O(1)"
        "" "Returns helpful text about the different subcommands." others::help;
    "memory|usage" -3 [READ] SECOND Server "4.0.0" "O(1)"
        "key [SAMPLES count]" "Estimates the memory usage of a key." keys::memory_usage;
    "mget" -2 [READ FAST] ALL String "1.0.0" "O(N) where N is the number of keys"
        "key..." "Returns the string values of one or more keys, read at a single revision." strings::mget;
    "module" -2 [CONTAINER] NONE Server "4.0.0" "Depends on subcommand."
        "" "A container for module commands." others::container;
    "module|help" 2 [LOADING STALE] NONE Server "5.0.0" "O(1)"
        "" "Returns helpful text about the different subcommands." others::help;
    "module|list" 2 [ADMIN NOSCRIPT LOADING STALE] NONE Server "4.0.0" "O(1)"
        "" "Returns an empty list, because kvd has no modules." others::module_list;
    "monitor" 1 [ADMIN NOSCRIPT LOADING STALE NO_MULTI] NONE Server "1.0.0" "O(1)"
        "" "Shows the requests of all clients as they arrive." others::monitor;
    "move" 3 [WRITE FAST] ONE Generic "1.0.0" "O(1)"
        "key db" "Moves a key to another database, unless the key already exists there." keys::move_;
    "mset" -3 [WRITE DENYOOM] PAIRS String "1.0.1" "O(N) where N is the number of keys"
        "key value [key value...]" "Sets the string values of one or more keys atomically." strings::mset;
    "msetex" -4 [WRITE DENYOOM] COUNTED_PAIRS String "8.4.0" "O(N) where N is the number of keys"
        "numkeys key value [key value...] [NX|XX] \
         [EX seconds|PX milliseconds|EXAT unix-time-seconds|PXAT unix-time-milliseconds|KEEPTTL]"
        "Sets several keys atomically, with a shared expiration time." strings::msetex;
    "msetnx" -3 [WRITE DENYOOM] PAIRS String "1.0.1" "O(N) where N is the number of keys"
        "key value [key value...]" "Sets the string values of one or more keys, only when none of them exists." strings::msetnx;
    "multi" 1 [NOSCRIPT LOADING STALE FAST NOW] NONE Transactions "1.2.0" "O(1)"
        "" "Starts a transaction." others::multi;
    "object" -2 [CONTAINER] NONE Generic "2.2.3" "Depends on subcommand."
        "" "A container for object introspection commands." others::container;
    "object|encoding" 3 [READ] SECOND Generic "2.2.3" "O(1)"
        "key" "Returns the internal encoding that Redis would use for a value." keys::object_encoding;
    "object|freq" 3 [READ] SECOND Generic "4.0.0" "O(1)"
        "key" "Returns an error for an existing key, because kvd does not track access frequency." keys::object_freq;
    "object|help" 2 [LOADING STALE] NONE Generic "6.2.0" "O(1)"
        "" "Returns helpful text about the different subcommands." others::help;
    "object|idletime" 3 [READ] SECOND Generic "2.2.3" "O(1)"
        "key" "Returns 0 for an existing key, because kvd does not track idle time." keys::object_idletime;
    "object|refcount" 3 [READ] SECOND Generic "2.2.3" "O(1)"
        "key" "Returns the reference count of a value, which is always 1." keys::object_refcount;
    "persist" 2 [WRITE FAST] ONE Generic "2.2.0" "O(1)"
        "key" "Removes the expiration time of a key." expiry::persist;
    "pexpire" -3 [WRITE FAST] ONE Generic "2.6.0" "O(1)"
        "key milliseconds [NX|XX|GT|LT]" "Sets the expiration time of a key in milliseconds." expiry::pexpire;
    "pexpireat" -3 [WRITE FAST] ONE Generic "2.6.0" "O(1)"
        "key unix-time-milliseconds [NX|XX|GT|LT]" "Sets the expiration time of a key to a Unix milliseconds timestamp."
        expiry::pexpireat;
    "pexpiretime" 2 [READ FAST] ONE Generic "7.0.0" "O(1)"
        "key" "Returns the expiration time of a key as a Unix milliseconds timestamp." expiry::pexpiretime;
    "ping" -1 [FAST] NONE Connection "1.0.0" "O(1)"
        "[message]" "Returns the server's liveliness response." others::ping;
    "psetex" 4 [WRITE DENYOOM] ONE String "2.6.0" "O(1)"
        "key milliseconds value" "Sets both string value and expiration time in milliseconds of a key." strings::psetex;
    "psubscribe" -2 [NOSCRIPT STALE NO_MULTI] NONE PubSub "2.0.0" "O(N) where N is the number of patterns"
        "pattern..." "Subscribes to all channels that match a pattern." messages::psubscribe;
    "pttl" 2 [READ FAST] ONE Generic "2.6.0" "O(1)"
        "key" "Returns the expiration time in milliseconds of a key." expiry::pttl;
    "publish" 3 [STALE FAST] NONE PubSub "2.0.0" "O(N) where N is the number of receivers and of all patterns"
        "channel message" "Sends a message to the subscribers of a channel." messages::publish;
    "pubsub" -2 [CONTAINER] NONE PubSub "2.8.0" "Depends on subcommand."
        "" "A container for commands that inspect subscriptions." others::container;
    "pubsub|channels" -2 [LOADING STALE] NONE PubSub "2.8.0" "O(N) where N is the number of all channels"
        "[pattern]" "Returns the channels that have subscribers." messages::channels;
    "pubsub|help" 2 [LOADING STALE] NONE PubSub "6.2.0" "O(1)"
        "" "Returns helpful text about the different subcommands." others::help;
    "pubsub|numpat" 2 [LOADING STALE] NONE PubSub "2.8.0" "O(1)"
        "" "Returns how many patterns have subscribers." messages::numpat;
    "pubsub|numsub" -2 [LOADING STALE] NONE PubSub "2.8.0" "O(N) where N is the number of channels"
        "[channel...]" "Returns how many subscribers each channel has." messages::numsub;
    "pubsub|shardchannels" -2 [LOADING STALE] NONE PubSub "7.0.0" "O(N) where N is the number of all shard channels"
        "[pattern]" "Returns the shard channels that have subscribers." messages::channels;
    "pubsub|shardnumsub" -2 [LOADING STALE] NONE PubSub "7.0.0" "O(N) where N is the number of shard channels"
        "[shardchannel...]" "Returns how many subscribers each shard channel has." messages::numsub;
    "punsubscribe" -1 [NOSCRIPT LOADING STALE NO_MULTI] NONE PubSub "2.0.0" "O(N) where N is the number of patterns"
        "[pattern...]" "Unsubscribes from the given patterns, or from all patterns." messages::punsubscribe;
    "quit" -1 [NOSCRIPT LOADING STALE FAST NO_AUTH NOW] NONE Connection "1.0.0" "O(1)"
        "" "Closes the connection." others::quit;
    "randomkey" 1 [READ] NONE Generic "1.0.0" "O(1)"
        "" "Returns a random key name from the database." others::randomkey;
    "readonly" 1 [LOADING STALE FAST NO_MULTI] NONE Connection "3.0.0" "O(1)"
        "" "Allows stale reads from a cluster member on this connection." others::read_only;
    "readwrite" 1 [LOADING STALE FAST NO_MULTI] NONE Connection "3.0.0" "O(1)"
        "" "Restores up-to-date reads from a cluster member on this connection." others::read_write;
    "rename" 3 [WRITE] TWO Generic "1.0.0" "O(1)"
        "key newkey" "Renames a key and overwrites the destination." keys::rename;
    "renamenx" 3 [WRITE FAST] TWO Generic "1.0.0" "O(1)"
        "key newkey" "Renames a key only when the target key name doesn't exist." keys::renamenx;
    "reset" 1 [NOSCRIPT LOADING STALE FAST NO_AUTH NOW] NONE Connection "6.2.0" "O(1)"
        "" "Resets the connection." others::reset;
    "role" 1 [NOSCRIPT LOADING STALE FAST] NONE Server "2.8.12" "O(1)"
        "" "Returns the replication role, which is always master with no replicas." others::role;
    "save" 1 [ADMIN NOSCRIPT NO_MULTI] NONE Server "1.0.0" "O(N) where N is the total number of keys"
        "" "Takes a snapshot and waits for it to finish." others::save;
    "scan" -2 [READ] NONE Generic "2.8.0" "O(1) for every call. O(N) for a complete iteration"
        "cursor [MATCH pattern] [COUNT count] [TYPE type]" "Iterates over the key names in the database." others::scan;
    "script" -2 [CONTAINER] NONE Scripting "2.6.0" "Depends on subcommand."
        "" "A container for script cache commands." others::container;
    "script|exists" -3 [NOSCRIPT] NONE Scripting "2.6.0" "O(N) where N is the number of scripts"
        "sha1..." "Determines whether scripts are in the script cache." scripts::exists;
    "script|flush" -2 [NOSCRIPT] NONE Scripting "2.6.0" "O(N) where N is the number of cached scripts"
        "[ASYNC|SYNC]" "Removes all scripts from the script cache." scripts::flush;
    "script|help" 2 [LOADING STALE] NONE Scripting "5.0.0" "O(1)"
        "" "Returns helpful text about the different subcommands." others::help;
    "script|kill" 2 [NOSCRIPT] NONE Scripting "2.6.0" "O(1)"
        "" "Stops all long-running scripts and discards their writes." scripts::kill;
    "script|load" 3 [NOSCRIPT STALE] NONE Scripting "2.6.0" "O(N) with N being the length of the script"
        "script" "Adds a script to the script cache and returns its SHA-1 digest." scripts::load;
    "select" 2 [LOADING STALE FAST] NONE Connection "1.0.0" "O(1)"
        "index" "Selects a database by its number, from 0 to 15." others::select;
    "set" -3 [WRITE DENYOOM] ONE String "1.0.0" "O(1)"
        "key value [NX|XX|IFEQ comparison-value|IFNE comparison-value|IFDEQ digest|IFDNE digest] [GET] \
         [EX seconds|PX milliseconds|EXAT unix-time-seconds|PXAT unix-time-milliseconds|KEEPTTL]"
        "Sets the string value of a key, replacing any existing value." strings::set;
    "setbit" 4 [WRITE DENYOOM] ONE Bitmap "2.2.0" "O(N) with N being the length of the value"
        "key offset value" "Sets one bit of a value and returns the previous bit." bits::bit;
    "setex" 4 [WRITE DENYOOM] ONE String "2.0.0" "O(1)"
        "key seconds value" "Sets the string value and expiration time of a key." strings::setex;
    "setnx" 3 [WRITE DENYOOM FAST] ONE String "1.0.0" "O(1)"
        "key value" "Sets the string value of a key only when the key doesn't exist." strings::setnx;
    "setrange" 4 [WRITE DENYOOM] ONE String "2.2.0" "O(N) with N being the length of the value"
        "key offset value" "Overwrites a part of a string value with another by an offset." strings::setrange;
    "shutdown" -1 [ADMIN NOSCRIPT LOADING STALE NO_MULTI] NONE Server "1.0.0" "O(N) when saving, where N is the number of keys"
        "[NOSAVE|SAVE] [NOW] [FORCE]" "Shuts down the server gracefully." others::shutdown;
    "slowlog" -2 [CONTAINER] NONE Server "2.2.12" "Depends on subcommand."
        "" "A container for slow log commands." others::container;
    "slowlog|get" -2 [ADMIN LOADING STALE] NONE Server "2.2.12" "O(N) where N is the number of entries returned"
        "[count]" "Returns the newest entries of the slow log." diagnostics::slowlog_get;
    "slowlog|help" 2 [LOADING STALE] NONE Server "6.2.0" "O(1)"
        "" "Returns helpful text about the different subcommands." others::help;
    "slowlog|len" 2 [ADMIN LOADING STALE] NONE Server "2.2.12" "O(1)"
        "" "Returns the number of entries in the slow log." diagnostics::slowlog_len;
    "slowlog|reset" 2 [ADMIN LOADING STALE] NONE Server "2.2.12" "O(1)"
        "" "Clears all entries from the slow log." diagnostics::slowlog_reset;
    "spublish" 3 [STALE FAST] NONE PubSub "7.0.0" "O(N) where N is the number of receivers"
        "shardchannel message" "Sends a message to the subscribers of a shard channel." messages::publish;
    "ssubscribe" -2 [NOSCRIPT STALE NO_MULTI] NONE PubSub "7.0.0" "O(N) where N is the number of shard channels"
        "shardchannel..." "Subscribes to shard channels." messages::subscribe;
    "strlen" 2 [READ FAST] ONE String "2.2.0" "O(1)"
        "key" "Returns the length of a string value." strings::strlen;
    "subscribe" -2 [NOSCRIPT STALE NO_MULTI] NONE PubSub "2.0.0" "O(N) where N is the number of channels"
        "channel..." "Subscribes to channels." messages::subscribe;
    "substr" 4 [READ] ONE String "1.0.0" "O(N) where N is the length of the returned string"
        "key start end" "Returns a substring from a string value." strings::getrange;
    "sunsubscribe" -1 [NOSCRIPT LOADING STALE NO_MULTI] NONE PubSub "7.0.0" "O(N) where N is the number of shard channels"
        "[shardchannel...]" "Unsubscribes from the given shard channels, or from all shard channels." messages::unsubscribe;
    "swapdb" 3 [WRITE] NONE Server "4.0.0" "O(N) where N is the number of keys in both databases"
        "index1 index2" "Swaps the contents of two databases." others::swapdb;
    "time" 1 [LOADING STALE FAST] NONE Server "2.6.0" "O(1)"
        "" "Returns the server time." others::time;
    "touch" -2 [READ FAST] ALL Generic "3.2.1" "O(N) where N is the number of keys"
        "key..." "Returns how many of the given keys exist." keys::touch;
    "ttl" 2 [READ FAST] ONE Generic "1.0.0" "O(1)"
        "key" "Returns the expiration time in seconds of a key." expiry::ttl;
    "type" 2 [READ FAST] ONE Generic "1.0.0" "O(1)"
        "key" "Determines the type of value stored at a key." keys::type_;
    "unlink" -2 [WRITE FAST] ALL Generic "4.0.0" "O(N) where N is the number of keys"
        "key..." "Deletes one or more keys atomically." keys::del;
    "unsubscribe" -1 [NOSCRIPT LOADING STALE NO_MULTI] NONE PubSub "2.0.0" "O(N) where N is the number of channels"
        "[channel...]" "Unsubscribes from the given channels, or from all channels." messages::unsubscribe;
    "unwatch" 1 [NOSCRIPT LOADING STALE FAST] NONE Transactions "2.2.0" "O(1)"
        "" "Forgets about watched keys of a transaction." others::unwatch;
    "wait" 3 [] NONE Generic "3.0.0" "O(1)"
        "numreplicas timeout" "Waits until followers have stored the connection's earlier writes." others::wait;
    "watch" -2 [NOSCRIPT LOADING STALE FAST NOW] ALL Transactions "2.2.0" "O(1) for every key"
        "key..." "Monitors changes to keys to determine the execution of a transaction." others::watch;
    "xgroup" -2 [CONTAINER] NONE Stream "5.0.0" "Depends on subcommand."
        "" "A container for commands that change consumer groups." others::container;
    "xgroup|help" 2 [LOADING STALE] NONE Stream "5.0.0" "O(1)"
        "" "Returns helpful text about the different subcommands." others::help;
    "xinfo" -2 [CONTAINER] NONE Stream "5.0.0" "Depends on subcommand."
        "" "A container for commands that inspect streams." others::container;
    "xinfo|help" 2 [LOADING STALE] NONE Stream "5.0.0" "O(1)"
        "" "Returns helpful text about the different subcommands." others::help;
};
