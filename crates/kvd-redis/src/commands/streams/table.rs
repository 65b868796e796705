//! The definitions of the commands on streams. In a complexity, N is the number of entries and pending entries.

use kvd_types::collections::Direction::{Backward, Forward};

use super::{claims, groups, info, pending, ranges, reads, writes};
use crate::Effect::{Adds, Reads, Removes};
use crate::KeyPositions::Computed;
use crate::{Definition, KeyPositions};

pub(crate) const COMMANDS: &[Definition] = &[
    Definition::new(
        "xack",
        -4,
        Removes,
        pending::xack,
        [
            "5.0.0",
            "O(M log N) for M entries",
            "key group id [id ...]",
            "Acknowledges entries, which removes them from a group's pending entries.",
        ],
    ),
    Definition::new(
        "xadd",
        -5,
        Adds,
        writes::xadd,
        [
            "5.0.0",
            "O(log N)",
            "key [NOMKSTREAM] [<MAXLEN|MINID> [=|~] threshold [LIMIT count]] <*|id> field value [field value ...]",
            "Appends an entry to a stream.",
        ],
    ),
    Definition::new(
        "xautoclaim",
        -6,
        Removes,
        claims::xautoclaim,
        [
            "6.2.0",
            "O(M log N) for M entries",
            "key group consumer min-idle-time start [COUNT count] [JUSTID]",
            "Finds idle pending entries, and transfers them to a consumer.",
        ],
    ),
    Definition::new(
        "xclaim",
        -6,
        Removes,
        claims::xclaim,
        [
            "5.0.0",
            "O(M log N) for M entries",
            "key group consumer min-idle-time id [id ...] [IDLE ms] [TIME unix-time-milliseconds] [RETRYCOUNT count] \
             [FORCE] [JUSTID] [LASTID lastid]",
            "Transfers pending entries to a consumer.",
        ],
    ),
    Definition::new(
        "xdel",
        -3,
        Removes,
        writes::xdel,
        ["5.0.0", "O(M log N) for M entries", "key id [id ...]", "Removes entries from a stream."],
    ),
    Definition::new(
        "xgroup|create",
        -5,
        Adds,
        groups::create,
        ["5.0.0", "O(log N)", "key group <id|$> [MKSTREAM] [ENTRIESREAD entries-read]", "Creates a consumer group."],
    )
    .with_keys(KeyPositions::SECOND),
    Definition::new(
        "xgroup|createconsumer",
        5,
        Adds,
        groups::create_consumer,
        ["6.2.0", "O(log N)", "key group consumer", "Adds a consumer to a group."],
    )
    .with_keys(KeyPositions::SECOND),
    Definition::new(
        "xgroup|delconsumer",
        5,
        Removes,
        groups::delete_consumer,
        [
            "5.0.0",
            "O(M log N) for M pending entries",
            "key group consumer",
            "Removes a consumer and its pending entries from a group.",
        ],
    )
    .with_keys(KeyPositions::SECOND),
    Definition::new(
        "xgroup|destroy",
        4,
        Removes,
        groups::destroy,
        ["5.0.0", "O(M log N) for M consumers and pending entries", "key group", "Removes a consumer group."],
    )
    .with_keys(KeyPositions::SECOND),
    Definition::new(
        "xgroup|setid",
        -5,
        Removes,
        groups::set_id,
        [
            "5.0.0",
            "O(log N)",
            "key group <id|$> [ENTRIESREAD entries-read]",
            "Sets the ID after which a group continues to read.",
        ],
    )
    .with_keys(KeyPositions::SECOND),
    Definition::new(
        "xinfo|consumers",
        4,
        Reads,
        info::consumers,
        ["5.0.0", "O(M log N) for M consumers", "key group", "Describes a group's consumers."],
    )
    .with_keys(KeyPositions::SECOND),
    Definition::new(
        "xinfo|groups",
        3,
        Reads,
        info::groups,
        ["5.0.0", "O(M log N) for M groups", "key", "Describes a stream's consumer groups."],
    )
    .with_keys(KeyPositions::SECOND),
    Definition::new(
        "xinfo|stream",
        -3,
        Reads,
        info::stream,
        ["5.0.0", "O(M log N) for M returned items", "key [FULL [COUNT count]]", "Describes a stream."],
    )
    .with_keys(KeyPositions::SECOND),
    Definition::new("xlen", 2, Reads, ranges::xlen, ["5.0.0", "O(1)", "key", "Counts a stream's entries."]),
    Definition::new(
        "xpending",
        -3,
        Reads,
        pending::xpending,
        [
            "5.0.0",
            "O(M log N) for M visited entries or consumers",
            "key group [[IDLE min-idle-time] start end count [consumer]]",
            "Summarizes or lists a group's pending entries.",
        ],
    ),
    Definition::new(
        "xrange",
        -4,
        Reads,
        |operands, arguments, answer| ranges::read(operands, arguments, answer, Forward),
        [
            "5.0.0",
            "O(log N + M) for M returned entries",
            "key start end [COUNT count]",
            "Returns the entries in an interval of IDs.",
        ],
    ),
    Definition::new(
        "xread",
        -4,
        Reads,
        reads::xread,
        [
            "5.0.0",
            "O(log N + M) for M returned entries",
            "[COUNT count] [BLOCK milliseconds] STREAMS key [key ...] id [id ...]",
            "Returns the entries that follow an ID in each stream, and can wait for them.",
        ],
    )
    .with_keys(Computed(|arguments| reads::key_positions(arguments, false)))
    .blocking(),
    Definition::new(
        "xreadgroup",
        -7,
        Removes,
        reads::xreadgroup,
        [
            "5.0.0",
            "O(M log N) for M entries",
            "GROUP group consumer [COUNT count] [BLOCK milliseconds] [NOACK] STREAMS key [key ...] id [id ...]",
            "Delivers new or pending entries to a consumer, and can wait for new entries.",
        ],
    )
    .with_keys(Computed(|arguments| reads::key_positions(arguments, true)))
    .blocking(),
    Definition::new(
        "xrevrange",
        -4,
        Reads,
        |operands, arguments, answer| ranges::read(operands, arguments, answer, Backward),
        [
            "5.0.0",
            "O(log N + M) for M returned entries",
            "key end start [COUNT count]",
            "Returns the entries in an interval of IDs, newest first.",
        ],
    ),
    Definition::new(
        "xsetid",
        -3,
        Adds,
        writes::xsetid,
        [
            "5.0.0",
            "O(log N)",
            "key last-id [ENTRIESADDED entries-added] [MAXDELETEDID max-deleted-id]",
            "Sets a stream's last ID and counters.",
        ],
    ),
    Definition::new(
        "xtrim",
        -4,
        Removes,
        writes::xtrim,
        ["5.0.0", "O(log N)", "key <MAXLEN|MINID> [=|~] threshold [LIMIT count]", "Removes a stream's oldest entries."],
    ),
];
