//! The commands on hashes. An expired field stays in its hash until the engine removes it, so every command treats it as missing.

mod combined;
mod expiry;
mod read;
mod write;

pub(crate) use self::read::field;
use crate::Definition;
use crate::Effect::{Adds, Reads, Removes};

pub(crate) const COMMANDS: &[Definition] = &[
    Definition::new(
        "hdel",
        -3,
        Removes,
        write::hdel,
        ["2.0.0", "O(M log N) for M fields", "key field [field ...]", "Remove fields from a hash."],
    ),
    Definition::new(
        "hexists",
        3,
        Reads,
        read::hexists,
        ["2.0.0", "O(log N)", "key field", "Check whether a hash has a field."],
    ),
    Definition::new(
        "hexpire",
        -6,
        Adds,
        expiry::hexpire,
        [
            "7.4.0",
            "O(M log N) for M fields",
            "key seconds [NX | XX | GT | LT] FIELDS numfields field [field ...]",
            "Make fields expire after a number of seconds.",
        ],
    ),
    Definition::new(
        "hexpireat",
        -6,
        Adds,
        expiry::hexpireat,
        [
            "7.4.0",
            "O(M log N) for M fields",
            "key unix-time-seconds [NX | XX | GT | LT] FIELDS numfields field [field ...]",
            "Make fields expire at a Unix time in seconds.",
        ],
    ),
    Definition::new(
        "hexpiretime",
        -5,
        Reads,
        expiry::hexpiretime,
        [
            "7.4.0",
            "O(M log N) for M fields",
            "key FIELDS numfields field [field ...]",
            "Get the Unix time in seconds at which fields expire.",
        ],
    ),
    Definition::new("hget", 3, Reads, read::hget, ["2.0.0", "O(log N)", "key field", "Get the value of a field."]),
    Definition::new(
        "hgetall",
        2,
        Reads,
        read::hgetall,
        ["2.0.0", "O(N)", "key", "Get all fields of a hash with their values."],
    ),
    Definition::new(
        "hgetdel",
        -5,
        Removes,
        combined::hgetdel,
        [
            "8.0.0",
            "O(M log N) for M fields",
            "key FIELDS numfields field [field ...]",
            "Get the values of fields and remove the fields.",
        ],
    ),
    Definition::new(
        "hgetex",
        -5,
        Adds,
        combined::hgetex,
        [
            "8.0.0",
            "O(M log N) for M fields",
            "key [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST] \
         FIELDS numfields field [field ...]",
            "Get the values of fields and change their expiry.",
        ],
    ),
    Definition::new(
        "hincrby",
        4,
        Adds,
        write::hincrby,
        ["2.0.0", "O(log N)", "key field increment", "Add an integer to the value of a field."],
    ),
    Definition::new(
        "hincrbyfloat",
        4,
        Adds,
        write::hincrbyfloat,
        ["2.6.0", "O(log N)", "key field increment", "Add a decimal number to the value of a field."],
    ),
    Definition::new("hkeys", 2, Reads, read::hkeys, ["2.0.0", "O(N)", "key", "List the fields of a hash."]),
    Definition::new(
        "hlen",
        2,
        Reads,
        read::hlen,
        ["2.0.0", "O(1), or O(log N) if fields expire", "key", "Count the fields of a hash."],
    ),
    Definition::new(
        "hmget",
        -3,
        Reads,
        read::hmget,
        ["2.0.0", "O(M log N) for M fields", "key field [field ...]", "Get the values of several fields."],
    ),
    Definition::new(
        "hmset",
        -4,
        Adds,
        write::hmset,
        [
            "2.0.0",
            "O(M log N) for M fields",
            "key field value [field value ...]",
            "Set fields of a hash, and reply with OK.",
        ],
    ),
    Definition::new(
        "hpersist",
        -5,
        Removes,
        expiry::hpersist,
        ["7.4.0", "O(M log N) for M fields", "key FIELDS numfields field [field ...]", "Remove the expiry of fields."],
    ),
    Definition::new(
        "hpexpire",
        -6,
        Adds,
        expiry::hpexpire,
        [
            "7.4.0",
            "O(M log N) for M fields",
            "key milliseconds [NX | XX | GT | LT] FIELDS numfields field [field ...]",
            "Make fields expire after a number of milliseconds.",
        ],
    ),
    Definition::new(
        "hpexpireat",
        -6,
        Adds,
        expiry::hpexpireat,
        [
            "7.4.0",
            "O(M log N) for M fields",
            "key unix-time-milliseconds [NX | XX | GT | LT] FIELDS numfields field [field ...]",
            "Make fields expire at a Unix time in milliseconds.",
        ],
    ),
    Definition::new(
        "hpexpiretime",
        -5,
        Reads,
        expiry::hpexpiretime,
        [
            "7.4.0",
            "O(M log N) for M fields",
            "key FIELDS numfields field [field ...]",
            "Get the Unix time in milliseconds at which fields expire.",
        ],
    ),
    Definition::new(
        "hpttl",
        -5,
        Reads,
        expiry::hpttl,
        [
            "7.4.0",
            "O(M log N) for M fields",
            "key FIELDS numfields field [field ...]",
            "Get the milliseconds until fields expire.",
        ],
    ),
    Definition::new(
        "hrandfield",
        -2,
        Reads,
        read::hrandfield,
        ["6.2.0", "O(M log N) for M fields", "key [count [WITHVALUES]]", "Get random fields of a hash."],
    ),
    Definition::new(
        "hscan",
        -3,
        Reads,
        read::hscan,
        [
            "2.8.0",
            "O(log N + M) for a page of M fields",
            "key cursor [MATCH pattern] [COUNT count] [NOVALUES]",
            "Get a page of a hash's fields.",
        ],
    ),
    Definition::new(
        "hset",
        -4,
        Adds,
        write::hset,
        [
            "2.0.0",
            "O(M log N) for M fields",
            "key field value [field value ...]",
            "Set fields of a hash, and count the new fields.",
        ],
    ),
    Definition::new(
        "hsetex",
        -6,
        Adds,
        combined::hsetex,
        [
            "8.0.0",
            "O(M log N) for M fields",
            "key [FNX | FXX] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL] \
         FIELDS numfields field value [field value ...]",
            "Set fields of a hash together with their expiry.",
        ],
    ),
    Definition::new(
        "hsetnx",
        4,
        Adds,
        write::hsetnx,
        ["2.0.0", "O(log N)", "key field value", "Set a field unless it exists."],
    ),
    Definition::new(
        "hstrlen",
        3,
        Reads,
        read::hstrlen,
        ["3.2.0", "O(log N)", "key field", "Get the length of a field's value."],
    ),
    Definition::new(
        "httl",
        -5,
        Reads,
        expiry::httl,
        [
            "7.4.0",
            "O(M log N) for M fields",
            "key FIELDS numfields field [field ...]",
            "Get the seconds until fields expire.",
        ],
    ),
    Definition::new("hvals", 2, Reads, read::hvals, ["2.0.0", "O(N)", "key", "List the values of a hash."]),
];
