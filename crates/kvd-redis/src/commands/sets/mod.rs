//! The commands on sets.

mod algebra;
mod single;

use crate::spec::{CommandSpec, commands};

pub(super) const COMMANDS: &[CommandSpec] = commands! {
    "sadd" -3 [WRITE DENYOOM FAST] ONE Set "1.0.0" "O(M log N) for M members"
        "key member [member ...]" "Add members to a set." Operation(single::sadd);
    "scard" 2 [READ FAST] ONE Set "1.0.0" "O(1)"
        "key" "Count the members of a set." Operation(single::scard);
    "sdiff" -2 [READ] ALL Set "1.0.0" "O(N log N) for N members in all sets"
        "key [key ...]" "Get the members of the first set that no other set has." Operation(algebra::sdiff);
    "sdiffstore" -3 [WRITE DENYOOM] DESTINATION_FIRST Set "1.0.0" "O(N log N) for N members in all sets"
        "destination key [key ...]" "Store the members of the first set that no other set has." Operation(algebra::sdiffstore);
    "sinter" -2 [READ] ALL Set "1.0.0" "O(K M log N) for K sets, of which the smallest has M members"
        "key [key ...]" "Get the members that all sets have." Operation(algebra::sinter);
    "sintercard" -3 [READ MOVABLE_KEYS] (NONE.found_by(algebra::sintercard_keys)) Set "7.0.0"
        "O(K M log N) for K sets, of which the smallest has M members"
        "numkeys key [key ...] [LIMIT limit]" "Count the members that all sets have." Operation(algebra::sintercard);
    "sinterstore" -3 [WRITE DENYOOM] DESTINATION_FIRST Set "1.0.0"
        "O(K M log N) for K sets, of which the smallest has M members"
        "destination key [key ...]" "Store the members that all sets have." Operation(algebra::sinterstore);
    "sismember" 3 [READ FAST] ONE Set "1.0.0" "O(log N)"
        "key member" "Check whether a set has a member." Operation(single::sismember);
    "smembers" 2 [READ] ONE Set "1.0.0" "O(N)"
        "key" "List the members of a set." Operation(single::smembers);
    "smismember" -3 [READ FAST] ONE Set "6.2.0" "O(M log N) for M members"
        "key member [member ...]" "Check which of several members a set has." Operation(single::smismember);
    "smove" 4 [WRITE FAST MOVES] TWO Set "1.0.0" "O(log N)"
        "source destination member" "Move a member to another set." Operation(single::smove);
    "spop" -2 [WRITE FAST] ONE Set "1.0.0" "O(M log N) for M members"
        "key [count]" "Remove and return random members of a set." Operation(single::spop);
    "srandmember" -2 [READ] ONE Set "1.0.0" "O(M log N) for M members"
        "key [count]" "Get random members of a set." Operation(single::srandmember);
    "srem" -3 [WRITE FAST] ONE Set "1.0.0" "O(M log N) for M members"
        "key member [member ...]" "Remove members from a set." Operation(single::srem);
    "sscan" -3 [READ] ONE Set "2.8.0" "O(log N + M) for a page of M members"
        "key cursor [MATCH pattern] [COUNT count]" "Get a page of a set's members." Operation(single::sscan);
    "sunion" -2 [READ] ALL Set "1.0.0" "O(N log N) for N members in all sets"
        "key [key ...]" "Get the members that any of the sets has." Operation(algebra::sunion);
    "sunionstore" -3 [WRITE DENYOOM] DESTINATION_FIRST Set "1.0.0" "O(N log N) for N members in all sets"
        "destination key [key ...]" "Store the members that any of the sets has." Operation(algebra::sunionstore);
};
