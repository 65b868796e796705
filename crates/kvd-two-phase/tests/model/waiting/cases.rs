//! The cases for the liveness model: small cases, large cases, and one case per injected bug.

use super::case::{Bug, Case, Request};
use crate::PARTITIONS;
use crate::violation::Flaw;

/// The keys and the primary partition of a request.
type Row = ([u8; PARTITIONS], usize);

const SAME_KEYS: [Row; 3] = [([1, 1, 0], 0), ([1, 1, 0], 1), ([1, 1, 0], 0)];
const ONE_HOLDS_ALL: [Row; 3] = [([3, 1, 0], 1), ([1, 0, 1], 0), ([2, 0, 0], 0)];

/// A single-partition request for two keys. `LEFT` and `RIGHT` each need one of these keys, and conflict with each
/// other in another partition.
const PLAIN: Row = ([3, 0, 0], 0);
const LEFT: Row = ([1, 1, 0], 0);
const RIGHT: Row = ([2, 1, 0], 1);

fn case(name: &'static str, rows: &[Row]) -> Case {
    Case { name, bug: Bug::None, requests: rows.iter().map(|&(keys, primary)| Request { keys, primary }).collect() }
}

pub(crate) fn small() -> Vec<Case> {
    vec![
        case("three writes of the same keys", &SAME_KEYS),
        case("a cycle: x y, y z, z x", &[([1, 1, 0], 0), ([0, 1, 1], 1), ([1, 0, 1], 2)]),
        case("a lock on all keys among small requests", &ONE_HOLDS_ALL),
        case("a plain request of two keys between two writes", &[PLAIN, LEFT, RIGHT]),
        case("a plain request of two keys between two writes, a put", &[PLAIN, LEFT, RIGHT, ([1, 0, 0], 0)]),
    ]
}

pub(crate) fn large() -> Vec<Case> {
    vec![
        case("writes over three and two partitions, a put", &[([1, 1, 1], 0), ([0, 1, 1], 2), ([0, 1, 0], 1)]),
        case("three writes, and a plain request of two keys", &[PLAIN, LEFT, RIGHT, ([1, 1, 0], 1)]),
    ]
}

/// Returns one case per injected bug, with the violation that the bug must cause.
pub(crate) fn injected_bugs() -> Vec<(Case, Flaw)> {
    vec![
        (Case { bug: Bug::NewAge, ..case("NewAge", &SAME_KEYS) }, Flaw::Starvation),
        (Case { bug: Bug::QueueOvertaken, ..case("QueueOvertaken", &ONE_HOLDS_ALL) }, Flaw::Starvation),
        (Case { bug: Bug::WaiterBlocksAll, ..case("WaiterBlocksAll", &[PLAIN, LEFT, RIGHT]) }, Flaw::Deadlock),
    ]
}
