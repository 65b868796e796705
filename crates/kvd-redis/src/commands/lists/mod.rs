//! The commands on lists.

mod ends;
mod ranks;
mod search;

use crate::Effect::{Adds, Reads, Removes};
use crate::{Definition, KeyPositions};

const TWO_KEYS: KeyPositions = KeyPositions::Fixed { first: 1, last: 2, written: 2 };
const KEYS_BEFORE_TIMEOUT: KeyPositions = KeyPositions::Fixed { first: 1, last: -2, written: usize::MAX };

pub(crate) const COMMANDS: &[Definition] = &[
    Definition::new(
        "blmove",
        6,
        Removes,
        ends::lmove,
        [
            "6.2.0",
            "O(log N)",
            "source destination <LEFT | RIGHT> <LEFT | RIGHT> timeout",
            "Wait for an element, and move it to another list.",
        ],
    )
    .with_keys(TWO_KEYS)
    .blocking(),
    Definition::new(
        "blmpop",
        -5,
        Removes,
        ends::blmpop,
        [
            "7.0.0",
            "O(log N + M) for M elements",
            "timeout numkeys key [key ...] <LEFT | RIGHT> [COUNT count]",
            "Wait until one of the lists has elements, and pop them.",
        ],
    )
    .with_keys(KeyPositions::Computed(ends::counted_keys::<2>))
    .blocking(),
    Definition::new(
        "blpop",
        -3,
        Removes,
        ends::blpop,
        [
            "2.0.0",
            "O(log N)",
            "key [key ...] timeout",
            "Wait until one of the lists has elements, and pop its first element.",
        ],
    )
    .with_keys(KEYS_BEFORE_TIMEOUT)
    .blocking(),
    Definition::new(
        "brpop",
        -3,
        Removes,
        ends::brpop,
        [
            "2.0.0",
            "O(log N)",
            "key [key ...] timeout",
            "Wait until one of the lists has elements, and pop its last element.",
        ],
    )
    .with_keys(KEYS_BEFORE_TIMEOUT)
    .blocking(),
    Definition::new(
        "brpoplpush",
        4,
        Removes,
        ends::rpoplpush,
        [
            "2.2.0",
            "O(log N)",
            "source destination timeout",
            "Wait for a list's last element, and move it to the start of another list.",
        ],
    )
    .with_keys(TWO_KEYS)
    .blocking(),
    Definition::new(
        "lindex",
        3,
        Reads,
        ranks::lindex,
        ["1.0.0", "O(log N)", "key index", "Get the element at an index."],
    ),
    Definition::new(
        "linsert",
        5,
        Adds,
        search::linsert,
        ["2.2.0", "O(N)", "key <BEFORE | AFTER> pivot element", "Insert an element next to another element."],
    ),
    Definition::new("llen", 2, Reads, ranks::llen, ["1.0.0", "O(1)", "key", "Count the elements of a list."]),
    Definition::new(
        "lmove",
        5,
        Removes,
        ends::lmove,
        [
            "6.2.0",
            "O(log N)",
            "source destination <LEFT | RIGHT> <LEFT | RIGHT>",
            "Move an element from an end of one list to an end of another.",
        ],
    )
    .with_keys(TWO_KEYS),
    Definition::new(
        "lmpop",
        -4,
        Removes,
        ends::lmpop,
        [
            "7.0.0",
            "O(log N + M) for M elements",
            "numkeys key [key ...] <LEFT | RIGHT> [COUNT count]",
            "Pop elements from the first list that has any.",
        ],
    )
    .with_keys(KeyPositions::Computed(ends::counted_keys::<1>)),
    Definition::new(
        "lpop",
        -2,
        Removes,
        ends::lpop,
        ["1.0.0", "O(log N + M) for M elements", "key [count]", "Remove and return the first elements of a list."],
    ),
    Definition::new(
        "lpos",
        -3,
        Reads,
        search::lpos,
        [
            "6.0.6",
            "O(N)",
            "key element [RANK rank] [COUNT num-matches] [MAXLEN len]",
            "Find the indexes of an element.",
        ],
    ),
    Definition::new(
        "lpush",
        -3,
        Adds,
        ends::lpush,
        ["1.0.0", "O(M log N) for M elements", "key element [element ...]", "Add elements to the start of a list."],
    ),
    Definition::new(
        "lpushx",
        -3,
        Adds,
        ends::lpushx,
        [
            "2.2.0",
            "O(M log N) for M elements",
            "key element [element ...]",
            "Add elements to the start of a list, if the list exists.",
        ],
    ),
    Definition::new(
        "lrange",
        4,
        Reads,
        ranks::lrange,
        ["1.0.0", "O(log N + M) for M elements", "key start stop", "Get the elements between two indexes."],
    ),
    Definition::new(
        "lrem",
        4,
        Removes,
        search::lrem,
        ["1.0.0", "O(N + M log N) for M removed elements", "key count element", "Remove occurrences of an element."],
    ),
    Definition::new(
        "lset",
        4,
        Adds,
        ranks::lset,
        ["1.0.0", "O(log N)", "key index element", "Replace the element at an index."],
    ),
    Definition::new(
        "ltrim",
        4,
        Removes,
        ranks::ltrim,
        ["1.0.0", "O(log N)", "key start stop", "Keep only the elements between two indexes."],
    ),
    Definition::new(
        "rpop",
        -2,
        Removes,
        ends::rpop,
        ["1.0.0", "O(log N + M) for M elements", "key [count]", "Remove and return the last elements of a list."],
    ),
    Definition::new(
        "rpoplpush",
        3,
        Removes,
        ends::rpoplpush,
        ["1.2.0", "O(log N)", "source destination", "Move a list's last element to the start of another list."],
    )
    .with_keys(TWO_KEYS),
    Definition::new(
        "rpush",
        -3,
        Adds,
        ends::rpush,
        ["1.0.0", "O(M log N) for M elements", "key element [element ...]", "Add elements to the end of a list."],
    ),
    Definition::new(
        "rpushx",
        -3,
        Adds,
        ends::rpushx,
        [
            "2.2.0",
            "O(M log N) for M elements",
            "key element [element ...]",
            "Add elements to the end of a list, if the list exists.",
        ],
    ),
];
