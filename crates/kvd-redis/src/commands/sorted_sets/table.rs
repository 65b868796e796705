//! The definitions of the commands on sorted sets. In a complexity, N is the size of the sorted set.

use kvd_types::Error;
use kvd_types::collections::Direction::{Backward, Forward};

use super::algebra::Operator::{Difference, Intersection, Union};
use super::algebra::Output::{Count, Reply, Store};
use super::algebra::{combine, source_positions};
use super::interval::By;
use super::{members, pops, ranges, samples};
use crate::Effect::{Adds, Reads, Removes};
use crate::KeyPositions::{Computed, Fixed};
use crate::arguments::Arguments;
use crate::{Definition, KeyPositions};

const ALL_BUT_LAST: KeyPositions = Fixed { first: 1, last: -2, written: usize::MAX };
const SOURCES: KeyPositions = Computed(|arguments| Ok(source_positions(arguments, 1)?.map(|at| (at, false)).collect()));
const DESTINATION_AND_SOURCES: KeyPositions = Computed(|arguments| {
    Ok([(1, true)].into_iter().chain(source_positions(arguments, 2)?.map(|at| (at, false))).collect())
});

fn popped(arguments: Arguments<'_, '_>, count_at: usize) -> Result<Vec<(usize, bool)>, Error> {
    Ok(pops::key_positions(arguments, count_at)?.map(|at| (at, true)).collect())
}

pub(crate) const COMMANDS: &[Definition] = &[
    Definition::new(
        "bzmpop",
        -5,
        Removes,
        |operands, arguments, answer| pops::multi_pop(operands, arguments, answer, true),
        [
            "7.0.0",
            "O(M log N) for M members",
            "timeout numkeys key [key ...] <MIN|MAX> [COUNT count]",
            "Removes and returns members of the first sorted set that has any, and waits if none has.",
        ],
    )
    .with_keys(Computed(|arguments| popped(arguments, 2)))
    .blocking(),
    Definition::new(
        "bzpopmax",
        -3,
        Removes,
        |operands, arguments, answer| pops::blocking_pop(operands, arguments, answer, Backward),
        [
            "5.0.0",
            "O(log N)",
            "key [key ...] timeout",
            "Removes and returns the member with the highest score, and waits if there is none.",
        ],
    )
    .with_keys(ALL_BUT_LAST)
    .blocking(),
    Definition::new(
        "bzpopmin",
        -3,
        Removes,
        |operands, arguments, answer| pops::blocking_pop(operands, arguments, answer, Forward),
        [
            "5.0.0",
            "O(log N)",
            "key [key ...] timeout",
            "Removes and returns the member with the lowest score, and waits if there is none.",
        ],
    )
    .with_keys(ALL_BUT_LAST)
    .blocking(),
    Definition::new(
        "zadd",
        -4,
        Adds,
        members::zadd,
        [
            "1.2.0",
            "O(M log N) for M members",
            "key [NX|XX] [GT|LT] [CH] [INCR] score member [score member ...]",
            "Adds members to a sorted set, or changes their scores.",
        ],
    ),
    Definition::new("zcard", 2, Reads, members::zcard, ["1.2.0", "O(1)", "key", "Returns the size of a sorted set."]),
    Definition::new(
        "zcount",
        4,
        Reads,
        |operands, arguments, answer| ranges::count(operands, arguments, answer, By::Score),
        ["2.0.0", "O(log N)", "key min max", "Counts the members in an interval of scores."],
    ),
    Definition::new(
        "zdiff",
        -3,
        Reads,
        |operands, arguments, answer| combine(operands, arguments, answer, Difference, Reply),
        [
            "6.2.0",
            "O(K N log N) for K sources, the first of which has N members",
            "numkeys key [key ...] [WITHSCORES]",
            "Returns the members of the first sorted set that no other has.",
        ],
    )
    .with_keys(SOURCES),
    Definition::new(
        "zdiffstore",
        -4,
        Adds,
        |operands, arguments, answer| combine(operands, arguments, answer, Difference, Store),
        [
            "6.2.0",
            "O(K N log N) for K sources, the first of which has N members",
            "destination numkeys key [key ...]",
            "Stores the members of the first sorted set that no other has.",
        ],
    )
    .with_keys(DESTINATION_AND_SOURCES),
    Definition::new(
        "zincrby",
        4,
        Adds,
        members::zincrby,
        ["1.2.0", "O(log N)", "key increment member", "Adds a number to a member's score."],
    ),
    Definition::new(
        "zinter",
        -3,
        Reads,
        |operands, arguments, answer| combine(operands, arguments, answer, Intersection, Reply),
        [
            "6.2.0",
            "O(K N log N) for K sources, the smallest of which has N members",
            "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM|MIN|MAX] [WITHSCORES]",
            "Returns the members that all sorted sets have.",
        ],
    )
    .with_keys(SOURCES),
    Definition::new(
        "zintercard",
        -3,
        Reads,
        |operands, arguments, answer| combine(operands, arguments, answer, Intersection, Count),
        [
            "7.0.0",
            "O(K N log N) for K sources, the smallest of which has N members",
            "numkeys key [key ...] [LIMIT limit]",
            "Counts the members that all sorted sets have.",
        ],
    )
    .with_keys(SOURCES),
    Definition::new(
        "zinterstore",
        -4,
        Adds,
        |operands, arguments, answer| combine(operands, arguments, answer, Intersection, Store),
        [
            "2.0.0",
            "O(K N log N) for K sources, the smallest of which has N members",
            "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM|MIN|MAX]",
            "Stores the members that all sorted sets have.",
        ],
    )
    .with_keys(DESTINATION_AND_SOURCES),
    Definition::new(
        "zlexcount",
        4,
        Reads,
        |operands, arguments, answer| ranges::count(operands, arguments, answer, By::Name),
        ["2.8.9", "O(log N)", "key min max", "Counts the members in an interval of names."],
    ),
    Definition::new(
        "zmpop",
        -4,
        Removes,
        |operands, arguments, answer| pops::multi_pop(operands, arguments, answer, false),
        [
            "7.0.0",
            "O(M log N) for M members",
            "numkeys key [key ...] <MIN|MAX> [COUNT count]",
            "Removes and returns members of the first sorted set that has any.",
        ],
    )
    .with_keys(Computed(|arguments| popped(arguments, 1))),
    Definition::new(
        "zmscore",
        -3,
        Reads,
        members::zmscore,
        ["6.2.0", "O(M log N) for M members", "key member [member ...]", "Returns the scores of several members."],
    ),
    Definition::new(
        "zpopmax",
        -2,
        Removes,
        |operands, arguments, answer| pops::pop(operands, arguments, answer, Backward),
        [
            "5.0.0",
            "O(M log N) for M members",
            "key [count]",
            "Removes and returns the members with the highest scores.",
        ],
    ),
    Definition::new(
        "zpopmin",
        -2,
        Removes,
        |operands, arguments, answer| pops::pop(operands, arguments, answer, Forward),
        ["5.0.0", "O(M log N) for M members", "key [count]", "Removes and returns the members with the lowest scores."],
    ),
    Definition::new(
        "zrandmember",
        -2,
        Reads,
        samples::zrandmember,
        ["6.2.0", "O(M log N) for M members", "key [count [WITHSCORES]]", "Returns random members of a sorted set."],
    ),
    Definition::new(
        "zrange",
        -4,
        Reads,
        |operands, arguments, answer| ranges::read(operands, arguments, answer, None),
        [
            "1.2.0",
            "O(log N + M) for M returned members",
            "key start stop [BYSCORE|BYLEX] [REV] [LIMIT offset count] [WITHSCORES]",
            "Returns the members in an interval of ranks, scores or names.",
        ],
    ),
    Definition::new(
        "zrangebylex",
        -4,
        Reads,
        |operands, arguments, answer| ranges::read(operands, arguments, answer, Some((By::Name, Forward))),
        [
            "2.8.9",
            "O(log N + M) for M returned members",
            "key min max [LIMIT offset count]",
            "Returns the members in an interval of names.",
        ],
    ),
    Definition::new(
        "zrangebyscore",
        -4,
        Reads,
        |operands, arguments, answer| ranges::read(operands, arguments, answer, Some((By::Score, Forward))),
        [
            "1.0.5",
            "O(log N + M) for M returned members",
            "key min max [WITHSCORES] [LIMIT offset count]",
            "Returns the members in an interval of scores.",
        ],
    ),
    Definition::new(
        "zrangestore",
        -5,
        Adds,
        ranges::zrangestore,
        [
            "6.2.0",
            "O(M log N) for M members",
            "destination source min max [BYSCORE|BYLEX] [REV] [LIMIT offset count]",
            "Stores the members in an interval of ranks, scores or names.",
        ],
    )
    .with_keys(Fixed { first: 1, last: 2, written: 1 }),
    Definition::new(
        "zrank",
        -3,
        Reads,
        members::zrank,
        ["2.0.0", "O(log N)", "key member [WITHSCORE]", "Returns a member's rank, counted from the lowest score."],
    ),
    Definition::new(
        "zrem",
        -3,
        Removes,
        members::zrem,
        ["1.2.0", "O(M log N) for M members", "key member [member ...]", "Removes members from a sorted set."],
    ),
    Definition::new(
        "zremrangebylex",
        4,
        Removes,
        |operands, arguments, answer| ranges::remove(operands, arguments, answer, By::Name),
        ["2.8.9", "O(M log N) for M members", "key min max", "Removes the members in an interval of names."],
    ),
    Definition::new(
        "zremrangebyrank",
        4,
        Removes,
        |operands, arguments, answer| ranges::remove(operands, arguments, answer, By::Rank),
        ["2.0.0", "O(M log N) for M members", "key start stop", "Removes the members in an interval of ranks."],
    ),
    Definition::new(
        "zremrangebyscore",
        4,
        Removes,
        |operands, arguments, answer| ranges::remove(operands, arguments, answer, By::Score),
        ["1.2.0", "O(M log N) for M members", "key min max", "Removes the members in an interval of scores."],
    ),
    Definition::new(
        "zrevrange",
        -4,
        Reads,
        |operands, arguments, answer| ranges::read(operands, arguments, answer, Some((By::Rank, Backward))),
        [
            "1.2.0",
            "O(log N + M) for M returned members",
            "key start stop [WITHSCORES]",
            "Returns the members in an interval of ranks, highest score first.",
        ],
    ),
    Definition::new(
        "zrevrangebylex",
        -4,
        Reads,
        |operands, arguments, answer| ranges::read(operands, arguments, answer, Some((By::Name, Backward))),
        [
            "2.8.9",
            "O(log N + M) for M returned members",
            "key max min [LIMIT offset count]",
            "Returns the members in an interval of names, in descending order.",
        ],
    ),
    Definition::new(
        "zrevrangebyscore",
        -4,
        Reads,
        |operands, arguments, answer| ranges::read(operands, arguments, answer, Some((By::Score, Backward))),
        [
            "2.2.0",
            "O(log N + M) for M returned members",
            "key max min [WITHSCORES] [LIMIT offset count]",
            "Returns the members in an interval of scores, highest score first.",
        ],
    ),
    Definition::new(
        "zrevrank",
        -3,
        Reads,
        members::zrevrank,
        ["2.0.0", "O(log N)", "key member [WITHSCORE]", "Returns a member's rank, counted from the highest score."],
    ),
    Definition::new(
        "zscan",
        -3,
        Reads,
        samples::zscan,
        [
            "2.8.0",
            "O(log N + M) for M returned members",
            "key cursor [MATCH pattern] [COUNT count]",
            "Returns a page of a sorted set's members and scores.",
        ],
    ),
    Definition::new(
        "zscore",
        3,
        Reads,
        members::zscore,
        ["1.2.0", "O(log N)", "key member", "Returns a member's score."],
    ),
    Definition::new(
        "zunion",
        -3,
        Reads,
        |operands, arguments, answer| combine(operands, arguments, answer, Union, Reply),
        [
            "6.2.0",
            "O(N log N) for N members in all sources",
            "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM|MIN|MAX] [WITHSCORES]",
            "Returns the members that any of the sorted sets has.",
        ],
    )
    .with_keys(SOURCES),
    Definition::new(
        "zunionstore",
        -4,
        Adds,
        |operands, arguments, answer| combine(operands, arguments, answer, Union, Store),
        [
            "2.0.0",
            "O(N log N) for N members in all sources",
            "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM|MIN|MAX]",
            "Stores the members that any of the sorted sets has.",
        ],
    )
    .with_keys(DESTINATION_AND_SOURCES),
];
