//! The table of the commands on sorted sets. In a complexity, N is the size of the sorted set.

use kvd_types::Error;
use kvd_types::collections::Direction::{Backward, Forward};

use super::algebra::Operator::{Difference, Intersection, Union};
use super::algebra::Output::{Count, Reply, Store};
use super::algebra::{combine, source_positions};
use super::interval::By;
use super::{members, pops, ranges, samples};
use crate::arguments::Arguments;
use crate::key_positions::{KeyPositions, NONE, ONE};
use crate::spec::{CommandSpec, commands};

const SOURCES: KeyPositions =
    NONE.found_by(|arguments| Ok(source_positions(arguments, 1)?.map(|at| (at, false)).collect()));

const DESTINATION_AND_SOURCES: KeyPositions = ONE.found_by(|arguments| {
    let sources = source_positions(arguments, 2)?.map(|at| (at, false));
    Ok([(1, true)].into_iter().chain(sources).collect())
});

fn popped(arguments: Arguments<'_, '_>, count_at: usize) -> Result<Vec<(usize, bool)>, Error> {
    Ok(pops::key_positions(arguments, count_at)?.map(|at| (at, true)).collect())
}

pub(in crate::commands) const COMMANDS: &[CommandSpec] = commands! {
    "bzmpop" -5 [WRITE BLOCKING MOVABLE_KEYS] (NONE.found_by(|arguments| popped(arguments, 2))) SortedSet "7.0.0"
        "O(M log N) for M members"
        "timeout numkeys key [key ...] <MIN|MAX> [COUNT count]"
        "Removes and returns members of the first sorted set that has any, and waits if none has."
        Blocking(|call| pops::multi_pop(call, true), First);
    "bzpopmax" -3 [WRITE BLOCKING FAST] ALL_BUT_LAST SortedSet "5.0.0" "O(log N)"
        "key [key ...] timeout" "Removes and returns the member with the highest score, and waits if there is none."
        Blocking(|call| pops::blocking_pop(call, Backward), Last);
    "bzpopmin" -3 [WRITE BLOCKING FAST] ALL_BUT_LAST SortedSet "5.0.0" "O(log N)"
        "key [key ...] timeout" "Removes and returns the member with the lowest score, and waits if there is none."
        Blocking(|call| pops::blocking_pop(call, Forward), Last);
    "zadd" -4 [WRITE DENYOOM FAST] ONE SortedSet "1.2.0" "O(M log N) for M members"
        "key [NX|XX] [GT|LT] [CH] [INCR] score member [score member ...]"
        "Sets the scores of sorted set members, and adds any that are missing." Operation(members::zadd);
    "zcard" 2 [READ FAST] ONE SortedSet "1.2.0" "O(1)"
        "key" "Returns the size of a sorted set." Operation(members::zcard);
    "zcount" 4 [READ FAST] ONE SortedSet "2.0.0" "O(log N)"
        "key min max" "Counts the members in an interval of scores." Operation(|call| ranges::count(call, By::Score));
    "zdiff" -3 [READ MOVABLE_KEYS] SOURCES SortedSet "6.2.0" "O(K N log N) for K sources, the first of which has N members"
        "numkeys key [key ...] [WITHSCORES]" "Returns the members of the first sorted set that no other has."
        Operation(|call| combine(call, Difference, Reply));
    "zdiffstore" -4 [WRITE DENYOOM MOVABLE_KEYS] DESTINATION_AND_SOURCES SortedSet "6.2.0"
        "O(K N log N) for K sources, the first of which has N members"
        "destination numkeys key [key ...]" "Stores the members of the first sorted set that no other has."
        Operation(|call| combine(call, Difference, Store));
    "zincrby" 4 [WRITE DENYOOM FAST] ONE SortedSet "1.2.0" "O(log N)"
        "key increment member" "Adds a number to a member's score." Operation(members::zincrby);
    "zinter" -3 [READ MOVABLE_KEYS] SOURCES SortedSet "6.2.0" "O(K N log N) for K sources, the smallest of which has N members"
        "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM|MIN|MAX] [WITHSCORES]"
        "Returns the members that all sorted sets have." Operation(|call| combine(call, Intersection, Reply));
    "zintercard" -3 [READ MOVABLE_KEYS] SOURCES SortedSet "7.0.0"
        "O(K N log N) for K sources, the smallest of which has N members"
        "numkeys key [key ...] [LIMIT limit]" "Counts the members that all sorted sets have."
        Operation(|call| combine(call, Intersection, Count));
    "zinterstore" -4 [WRITE DENYOOM MOVABLE_KEYS] DESTINATION_AND_SOURCES SortedSet "2.0.0"
        "O(K N log N) for K sources, the smallest of which has N members"
        "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM|MIN|MAX]"
        "Stores the members that all sorted sets have." Operation(|call| combine(call, Intersection, Store));
    "zlexcount" 4 [READ FAST] ONE SortedSet "2.8.9" "O(log N)"
        "key min max" "Counts the members in an interval of names." Operation(|call| ranges::count(call, By::Name));
    "zmpop" -4 [WRITE MOVABLE_KEYS] (NONE.found_by(|arguments| popped(arguments, 1))) SortedSet "7.0.0"
        "O(M log N) for M members"
        "numkeys key [key ...] <MIN|MAX> [COUNT count]" "Removes and returns members of the first sorted set that has any."
        Operation(|call| pops::multi_pop(call, false));
    "zmscore" -3 [READ FAST] ONE SortedSet "6.2.0" "O(M log N) for M members"
        "key member [member ...]" "Returns the scores of several members." Operation(members::zmscore);
    "zpopmax" -2 [WRITE FAST] ONE SortedSet "5.0.0" "O(M log N) for M members"
        "key [count]" "Removes and returns the members with the highest scores." Operation(|call| pops::pop(call, Backward));
    "zpopmin" -2 [WRITE FAST] ONE SortedSet "5.0.0" "O(M log N) for M members"
        "key [count]" "Removes and returns the members with the lowest scores." Operation(|call| pops::pop(call, Forward));
    "zrandmember" -2 [READ] ONE SortedSet "6.2.0" "O(M log N) for M members"
        "key [count [WITHSCORES]]" "Picks members of a sorted set at random." Operation(samples::zrandmember);
    "zrange" -4 [READ] ONE SortedSet "1.2.0" "O(log N + M) for M returned members"
        "key start stop [BYSCORE|BYLEX] [REV] [LIMIT offset count] [WITHSCORES]"
        "Returns the members in an interval of ranks, scores or names." Operation(|call| ranges::read(call, None));
    "zrangebylex" -4 [READ] ONE SortedSet "2.8.9" "O(log N + M) for M returned members"
        "key min max [LIMIT offset count]" "Returns the members in an interval of names."
        Operation(|call| ranges::read(call, Some((By::Name, Forward))));
    "zrangebyscore" -4 [READ] ONE SortedSet "1.0.5" "O(log N + M) for M returned members"
        "key min max [WITHSCORES] [LIMIT offset count]" "Returns the members in an interval of scores."
        Operation(|call| ranges::read(call, Some((By::Score, Forward))));
    "zrangestore" -5 [WRITE DENYOOM] DESTINATION_AND_SOURCE SortedSet "6.2.0" "O(M log N) for M members"
        "destination source min max [BYSCORE|BYLEX] [REV] [LIMIT offset count]"
        "Stores the members in an interval of ranks, scores or names." Operation(ranges::zrangestore);
    "zrank" -3 [READ FAST] ONE SortedSet "2.0.0" "O(log N)"
        "key member [WITHSCORE]" "Returns a member's rank, counted from the lowest score." Operation(members::zrank);
    "zrem" -3 [WRITE FAST] ONE SortedSet "1.2.0" "O(M log N) for M members"
        "key member [member ...]" "Removes members from a sorted set." Operation(members::zrem);
    "zremrangebylex" 4 [WRITE] ONE SortedSet "2.8.9" "O(M log N) for M members"
        "key min max" "Removes the members in an interval of names." Operation(|call| ranges::remove(call, By::Name));
    "zremrangebyrank" 4 [WRITE] ONE SortedSet "2.0.0" "O(M log N) for M members"
        "key start stop" "Removes the members in an interval of ranks." Operation(|call| ranges::remove(call, By::Rank));
    "zremrangebyscore" 4 [WRITE] ONE SortedSet "1.2.0" "O(M log N) for M members"
        "key min max" "Removes the members in an interval of scores." Operation(|call| ranges::remove(call, By::Score));
    "zrevrange" -4 [READ] ONE SortedSet "1.2.0" "O(log N + M) for M returned members"
        "key start stop [WITHSCORES]" "Returns the members in an interval of ranks, highest score first."
        Operation(|call| ranges::read(call, Some((By::Rank, Backward))));
    "zrevrangebylex" -4 [READ] ONE SortedSet "2.8.9" "O(log N + M) for M returned members"
        "key max min [LIMIT offset count]" "Returns the members in an interval of names, in descending order."
        Operation(|call| ranges::read(call, Some((By::Name, Backward))));
    "zrevrangebyscore" -4 [READ] ONE SortedSet "2.2.0" "O(log N + M) for M returned members"
        "key max min [WITHSCORES] [LIMIT offset count]" "Returns the members in an interval of scores, highest score first."
        Operation(|call| ranges::read(call, Some((By::Score, Backward))));
    "zrevrank" -3 [READ FAST] ONE SortedSet "2.0.0" "O(log N)"
        "key member [WITHSCORE]" "Returns a member's rank, counted from the highest score." Operation(members::zrevrank);
    "zscan" -3 [READ] ONE SortedSet "2.8.0" "O(log N + M) for M returned members"
        "key cursor [MATCH pattern] [COUNT count] [NOSCORES]" "Returns a page of a sorted set's members and scores."
        Operation(samples::zscan);
    "zscore" 3 [READ FAST] ONE SortedSet "1.2.0" "O(log N)"
        "key member" "Returns a member's score." Operation(members::zscore);
    "zunion" -3 [READ MOVABLE_KEYS] SOURCES SortedSet "6.2.0" "O(N log N) for N members in all sources"
        "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM|MIN|MAX] [WITHSCORES]"
        "Returns the members that any of the sorted sets has." Operation(|call| combine(call, Union, Reply));
    "zunionstore" -4 [WRITE DENYOOM MOVABLE_KEYS] DESTINATION_AND_SOURCES SortedSet "2.0.0"
        "O(N log N) for N members in all sources"
        "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM|MIN|MAX]"
        "Stores the members that any of the sorted sets has." Operation(|call| combine(call, Union, Store));
};
