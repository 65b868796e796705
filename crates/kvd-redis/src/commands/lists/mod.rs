//! The commands on lists.

mod ends;
mod ranks;
mod search;

use crate::spec::{CommandSpec, commands};

pub(super) const COMMANDS: &[CommandSpec] = commands! {
    "blmove" 6 [WRITE DENYOOM BLOCKING MOVES] TWO List "6.2.0" "O(log N)"
        "source destination <LEFT | RIGHT> <LEFT | RIGHT> timeout" "Wait for an element, and move it to another list."
        Blocking(ends::lmove, Last);
    "blmpop" -5 [WRITE BLOCKING MOVABLE_KEYS] (NONE.found_by(ends::counted_keys::<2>)) List "7.0.0"
        "O(log N + M) for M elements"
        "timeout numkeys key [key ...] <LEFT | RIGHT> [COUNT count]" "Wait until one of the lists has elements, and pop them."
        Blocking(ends::blmpop, First);
    "blpop" -3 [WRITE BLOCKING] ALL_BUT_LAST List "2.0.0" "O(log N)"
        "key [key ...] timeout" "Wait until one of the lists has elements, and pop its first element."
        Blocking(ends::blpop, Last);
    "brpop" -3 [WRITE BLOCKING] ALL_BUT_LAST List "2.0.0" "O(log N)"
        "key [key ...] timeout" "Wait until one of the lists has elements, and pop its last element."
        Blocking(ends::brpop, Last);
    "brpoplpush" 4 [WRITE DENYOOM BLOCKING MOVES] TWO List "2.2.0" "O(log N)"
        "source destination timeout" "Wait for a list's last element, and move it to the start of another list."
        Blocking(ends::rpoplpush, Last);
    "lindex" 3 [READ] ONE List "1.0.0" "O(log N)"
        "key index" "Get the element at an index." Operation(ranks::lindex);
    "linsert" 5 [WRITE DENYOOM] ONE List "2.2.0" "O(N)"
        "key <BEFORE | AFTER> pivot element" "Insert an element next to another element." Operation(search::linsert);
    "llen" 2 [READ FAST] ONE List "1.0.0" "O(1)"
        "key" "Count the elements of a list." Operation(ranks::llen);
    "lmove" 5 [WRITE DENYOOM MOVES] TWO List "6.2.0" "O(log N)"
        "source destination <LEFT | RIGHT> <LEFT | RIGHT>" "Move an element from an end of one list to an end of another."
        Operation(ends::lmove);
    "lmpop" -4 [WRITE MOVABLE_KEYS] (NONE.found_by(ends::counted_keys::<1>)) List "7.0.0" "O(log N + M) for M elements"
        "numkeys key [key ...] <LEFT | RIGHT> [COUNT count]" "Pop elements from the first list that has any."
        Operation(ends::lmpop);
    "lpop" -2 [WRITE FAST] ONE List "1.0.0" "O(log N + M) for M elements"
        "key [count]" "Pop elements from the start of a list." Operation(ends::lpop);
    "lpos" -3 [READ] ONE List "6.0.6" "O(N)"
        "key element [RANK rank] [COUNT num-matches] [MAXLEN len]" "Find the indexes of an element." Operation(search::lpos);
    "lpush" -3 [WRITE DENYOOM FAST] ONE List "1.0.0" "O(M log N) for M elements"
        "key element [element ...]" "Add elements to the start of a list." Operation(ends::lpush);
    "lpushx" -3 [WRITE DENYOOM FAST] ONE List "2.2.0" "O(M log N) for M elements"
        "key element [element ...]" "Add elements to the start of a list, if the list exists." Operation(ends::lpushx);
    "lrange" 4 [READ] ONE List "1.0.0" "O(log N + M) for M elements"
        "key start stop" "Get the elements between two indexes." Operation(ranks::lrange);
    "lrem" 4 [WRITE] ONE List "1.0.0" "O(N + M log N) for M removed elements"
        "key count element" "Remove occurrences of an element." Operation(search::lrem);
    "lset" 4 [WRITE DENYOOM] ONE List "1.0.0" "O(log N)"
        "key index element" "Replace the element at an index." Operation(ranks::lset);
    "ltrim" 4 [WRITE] ONE List "1.0.0" "O(log N)"
        "key start stop" "Keep only the elements between two indexes." Operation(ranks::ltrim);
    "rpop" -2 [WRITE FAST] ONE List "1.0.0" "O(log N + M) for M elements"
        "key [count]" "Pop elements from the end of a list." Operation(ends::rpop);
    "rpoplpush" 3 [WRITE DENYOOM MOVES] TWO List "1.2.0" "O(log N)"
        "source destination" "Move a list's last element to the start of another list." Operation(ends::rpoplpush);
    "rpush" -3 [WRITE DENYOOM FAST] ONE List "1.0.0" "O(M log N) for M elements"
        "key element [element ...]" "Add elements to the end of a list." Operation(ends::rpush);
    "rpushx" -3 [WRITE DENYOOM FAST] ONE List "2.2.0" "O(M log N) for M elements"
        "key element [element ...]" "Add elements to the end of a list, if the list exists." Operation(ends::rpushx);
};
