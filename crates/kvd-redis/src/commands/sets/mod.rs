//! The commands on sets.

mod algebra;
mod single;

use crate::Effect::{Adds, Reads, Removes};
use crate::{Definition, KeyPositions};

/// Every argument is a key. A command that stores its result writes the first key.
const ALL_KEYS: KeyPositions = KeyPositions::Fixed { first: 1, last: -1, written: 1 };

pub(crate) const COMMANDS: &[Definition] = &[
    Definition::new(
        "sadd",
        -3,
        Adds,
        single::sadd,
        ["1.0.0", "O(M log N) for M members", "key member [member ...]", "Add members to a set."],
    ),
    Definition::new("scard", 2, Reads, single::scard, ["1.0.0", "O(1)", "key", "Count the members of a set."]),
    Definition::new(
        "sdiff",
        -2,
        Reads,
        algebra::sdiff,
        [
            "1.0.0",
            "O(N log N) for N members in all sets",
            "key [key ...]",
            "Get the members of the first set that no other set has.",
        ],
    )
    .with_keys(ALL_KEYS),
    Definition::new(
        "sdiffstore",
        -3,
        Adds,
        algebra::sdiffstore,
        [
            "1.0.0",
            "O(N log N) for N members in all sets",
            "destination key [key ...]",
            "Store the members of the first set that no other set has.",
        ],
    )
    .with_keys(ALL_KEYS),
    Definition::new(
        "sinter",
        -2,
        Reads,
        algebra::sinter,
        [
            "1.0.0",
            "O(K M log N) for K sets, of which the smallest has M members",
            "key [key ...]",
            "Get the members that all sets have.",
        ],
    )
    .with_keys(ALL_KEYS),
    Definition::new(
        "sintercard",
        -3,
        Reads,
        algebra::sintercard,
        [
            "7.0.0",
            "O(K M log N) for K sets, of which the smallest has M members",
            "numkeys key [key ...] [LIMIT limit]",
            "Count the members that all sets have.",
        ],
    )
    .with_keys(KeyPositions::Computed(algebra::sintercard_keys)),
    Definition::new(
        "sinterstore",
        -3,
        Adds,
        algebra::sinterstore,
        [
            "1.0.0",
            "O(K M log N) for K sets, of which the smallest has M members",
            "destination key [key ...]",
            "Store the members that all sets have.",
        ],
    )
    .with_keys(ALL_KEYS),
    Definition::new(
        "sismember",
        3,
        Reads,
        single::sismember,
        ["1.0.0", "O(log N)", "key member", "Check whether a set has a member."],
    ),
    Definition::new("smembers", 2, Reads, single::smembers, ["1.0.0", "O(N)", "key", "List the members of a set."]),
    Definition::new(
        "smismember",
        -3,
        Reads,
        single::smismember,
        ["6.2.0", "O(M log N) for M members", "key member [member ...]", "Check which of several members a set has."],
    ),
    Definition::new(
        "smove",
        4,
        Removes,
        single::smove,
        ["1.0.0", "O(log N)", "source destination member", "Move a member to another set."],
    )
    .with_keys(KeyPositions::Fixed { first: 1, last: 2, written: 2 }),
    Definition::new(
        "spop",
        -2,
        Removes,
        single::spop,
        ["1.0.0", "O(M log N) for M members", "key [count]", "Remove and return random members of a set."],
    ),
    Definition::new(
        "srandmember",
        -2,
        Reads,
        single::srandmember,
        ["1.0.0", "O(M log N) for M members", "key [count]", "Get random members of a set."],
    ),
    Definition::new(
        "srem",
        -3,
        Removes,
        single::srem,
        ["1.0.0", "O(M log N) for M members", "key member [member ...]", "Remove members from a set."],
    ),
    Definition::new(
        "sscan",
        -3,
        Reads,
        single::sscan,
        [
            "2.8.0",
            "O(log N + M) for a page of M members",
            "key cursor [MATCH pattern] [COUNT count]",
            "Get a page of a set's members.",
        ],
    ),
    Definition::new(
        "sunion",
        -2,
        Reads,
        algebra::sunion,
        ["1.0.0", "O(N log N) for N members in all sets", "key [key ...]", "Get the members that any of the sets has."],
    )
    .with_keys(ALL_KEYS),
    Definition::new(
        "sunionstore",
        -3,
        Adds,
        algebra::sunionstore,
        [
            "1.0.0",
            "O(N log N) for N members in all sets",
            "destination key [key ...]",
            "Store the members that any of the sets has.",
        ],
    )
    .with_keys(ALL_KEYS),
];
