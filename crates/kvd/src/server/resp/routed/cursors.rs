//! The cursors of SCAN in a store with partitions. Each replica has its keys in another order, so a cursor names the term of the
//! leader that gave it, and any other leader begins the partition again. A cursor fits the numbers of JavaScript.
//!
//! | bits | 35 | 10 | 8 |
//! |---|---|---|---|
//! | they say | the place, as `pages` writes it | the term | the partition |

use kvd_types::Partitions;

use crate::server::resp::pages::CURSOR_SHIFT;
use crate::server::shared::Shared;

const PARTITIONS: u64 = Partitions::MAX as u64;

/// Terms that a cursor tells apart.
const TERMS: u64 = 1 << 10;

/// Bits of a hash that a cursor has not.
const SHIFT: u32 = 30;

const _: () = assert!(PARTITIONS * TERMS * (2 << (u64::BITS - SHIFT)) <= 1 << f64::MANTISSA_DIGITS);

/// How one store writes its cursors.
#[derive(Clone, Copy)]
pub(in crate::server::resp) struct Cursors {
    /// Of a replica.
    term: Option<u64>,
}

impl Cursors {
    pub(in crate::server::resp) fn of(shared: &Shared) -> Cursors {
        Cursors { term: shared.partition.and(shared.member()).map(|member| member.cluster().term() % TERMS) }
    }

    /// Bits of a hash that a place has not.
    pub(in crate::server::resp) fn shift(self) -> u32 {
        if self.term.is_some() { SHIFT } else { CURSOR_SHIFT }
    }

    /// The place in this store at which a cursor goes on.
    pub(in crate::server::resp) fn read(self, cursor: u64) -> u64 {
        self.term.map_or(cursor, |term| if cursor % TERMS == term { cursor / TERMS } else { 0 })
    }

    /// The cursor of a place; 0 at the end.
    pub(in crate::server::resp) fn write(self, place: u64) -> u64 {
        self.term.filter(|_| place != 0).map_or(place, |term| place * TERMS + term)
    }
}

/// The partition that a client's cursor names, and the cursor for its leader.
pub(super) fn split(cursor: u64) -> (u16, u64) {
    ((cursor % PARTITIONS) as u16, cursor / PARTITIONS)
}

/// The other way round.
pub(super) fn join(partition: u16, cursor: u64) -> u64 {
    cursor * PARTITIONS + u64::from(partition)
}
