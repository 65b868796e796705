//! The commands on hashes. An expired field stays in its hash until the engine removes it, so every command treats it as missing.

mod combined;
mod expiry;
mod read;
mod write;

pub(crate) use self::read::field;
use crate::spec::{CommandSpec, commands};

pub(super) const COMMANDS: &[CommandSpec] = commands! {
    "hdel" -3 [WRITE FAST] ONE Hash "2.0.0" "O(M log N) for M fields"
        "key field [field ...]" "Remove fields from a hash." Operation(write::hdel);
    "hexists" 3 [READ FAST] ONE Hash "2.0.0" "O(log N)"
        "key field" "Check whether a hash has a field." Operation(read::hexists);
    "hexpire" -6 [WRITE FAST ADDS_DATA] ONE Hash "7.4.0" "O(M log N) for M fields"
        "key seconds [NX | XX | GT | LT] FIELDS numfields field [field ...]" "Make fields expire after a number of seconds."
        Operation(expiry::hexpire);
    "hexpireat" -6 [WRITE FAST ADDS_DATA] ONE Hash "7.4.0" "O(M log N) for M fields"
        "key unix-time-seconds [NX | XX | GT | LT] FIELDS numfields field [field ...]"
        "Make fields expire at a Unix time in seconds." Operation(expiry::hexpireat);
    "hexpiretime" -5 [READ FAST] ONE Hash "7.4.0" "O(M log N) for M fields"
        "key FIELDS numfields field [field ...]" "Get the Unix time in seconds at which fields expire."
        Operation(expiry::hexpiretime);
    "hget" 3 [READ FAST] ONE Hash "2.0.0" "O(log N)"
        "key field" "Get the value of a field." Operation(read::hget);
    "hgetall" 2 [READ] ONE Hash "2.0.0" "O(N)"
        "key" "Get all fields of a hash with their values." Operation(read::hgetall);
    "hgetdel" -5 [WRITE FAST] ONE Hash "8.0.0" "O(M log N) for M fields"
        "key FIELDS numfields field [field ...]" "Get the values of fields and remove the fields." Operation(combined::hgetdel);
    "hgetex" -5 [WRITE FAST ADDS_DATA] ONE Hash "8.0.0" "O(M log N) for M fields"
        "key [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST] \
         FIELDS numfields field [field ...]"
        "Get the values of fields and change their expiry." Operation(combined::hgetex);
    "hincrby" 4 [WRITE DENYOOM FAST] ONE Hash "2.0.0" "O(log N)"
        "key field increment" "Add an integer to the value of a field." Operation(write::hincrby);
    "hincrbyfloat" 4 [WRITE DENYOOM FAST] ONE Hash "2.6.0" "O(log N)"
        "key field increment" "Add a decimal number to the value of a field." Operation(write::hincrbyfloat);
    "hkeys" 2 [READ] ONE Hash "2.0.0" "O(N)"
        "key" "List the fields of a hash." Operation(read::hkeys);
    "hlen" 2 [READ FAST] ONE Hash "2.0.0" "O(1), or O(log N) if fields expire"
        "key" "Count the fields of a hash." Operation(read::hlen);
    "hmget" -3 [READ FAST] ONE Hash "2.0.0" "O(M log N) for M fields"
        "key field [field ...]" "Get the values of several fields." Operation(read::hmget);
    "hmset" -4 [WRITE DENYOOM FAST] ONE Hash "2.0.0" "O(M log N) for M fields"
        "key field value [field value ...]" "Set fields of a hash, and reply with OK." Operation(write::hmset);
    "hpersist" -5 [WRITE FAST] ONE Hash "7.4.0" "O(M log N) for M fields"
        "key FIELDS numfields field [field ...]" "Remove the expiry of fields." Operation(expiry::hpersist);
    "hpexpire" -6 [WRITE FAST ADDS_DATA] ONE Hash "7.4.0" "O(M log N) for M fields"
        "key milliseconds [NX | XX | GT | LT] FIELDS numfields field [field ...]"
        "Make fields expire after a number of milliseconds." Operation(expiry::hpexpire);
    "hpexpireat" -6 [WRITE FAST ADDS_DATA] ONE Hash "7.4.0" "O(M log N) for M fields"
        "key unix-time-milliseconds [NX | XX | GT | LT] FIELDS numfields field [field ...]"
        "Make fields expire at a Unix time in milliseconds." Operation(expiry::hpexpireat);
    "hpexpiretime" -5 [READ FAST] ONE Hash "7.4.0" "O(M log N) for M fields"
        "key FIELDS numfields field [field ...]" "Get the Unix time in milliseconds at which fields expire."
        Operation(expiry::hpexpiretime);
    "hpttl" -5 [READ FAST USES_CLOCK] ONE Hash "7.4.0" "O(M log N) for M fields"
        "key FIELDS numfields field [field ...]" "Get the milliseconds until fields expire." Operation(expiry::hpttl);
    "hrandfield" -2 [READ] ONE Hash "6.2.0" "O(M log N) for M fields"
        "key [count [WITHVALUES]]" "Get random fields of a hash." Operation(read::hrandfield);
    "hscan" -3 [READ] ONE Hash "2.8.0" "O(log N + M) for a page of M fields"
        "key cursor [MATCH pattern] [COUNT count] [NOVALUES]" "Get a page of a hash's fields." Operation(read::hscan);
    "hset" -4 [WRITE DENYOOM FAST] ONE Hash "2.0.0" "O(M log N) for M fields"
        "key field value [field value ...]" "Set fields of a hash, and count the new fields." Operation(write::hset);
    "hsetex" -6 [WRITE DENYOOM FAST] ONE Hash "8.0.0" "O(M log N) for M fields"
        "key [NX | XX] [FNX | FXX] \
         [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL] \
         FIELDS numfields field value [field value ...]"
        "Set fields of a hash together with their expiry." Operation(combined::hsetex);
    "hsetnx" 4 [WRITE DENYOOM FAST] ONE Hash "2.0.0" "O(log N)"
        "key field value" "Set a field unless it exists." Operation(write::hsetnx);
    "hstrlen" 3 [READ FAST] ONE Hash "3.2.0" "O(log N)"
        "key field" "Get the length of a field's value." Operation(read::hstrlen);
    "httl" -5 [READ FAST USES_CLOCK] ONE Hash "7.4.0" "O(M log N) for M fields"
        "key FIELDS numfields field [field ...]" "Get the seconds until fields expire." Operation(expiry::httl);
    "hvals" 2 [READ] ONE Hash "2.0.0" "O(N)"
        "key" "List the values of a hash." Operation(read::hvals);
};
