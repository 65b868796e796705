//! The encoding of SCAN cursors. A cursor has 46 bits, and so at most 14 decimal digits. It therefore loses no
//! precision as a double in JavaScript or Lua, or in Lua's `tostring` and `cjson.encode`.
//!
//! Every process orders its keys by a hash with a random seed, so a position is meaningless after a restart or a change
//! of leader. A cursor therefore carries a tag that identifies the key order, and a scan whose tag does not match
//! restarts instead of skipping keys.
//!
//! | Store | 27 bits | 1 bit | 18 bits |
//! |---|---|---|---|
//! | standalone or cluster | high bits of the next hash | hash function selector | low bits of the database's random epoch |
//! | partitioned | high bits of the next hash | hash function selector | leader's term (10 bits), partition (8 bits) |

use kvd_store::Store;
use kvd_types::{Cursor, Partitions};

const PARTITIONS: u64 = Partitions::MAX as u64;

/// The number of distinct cursor tags on a partition's replica, where the tag is derived from the Raft term.
const TERMS: u64 = 1 << 10;

/// The number of distinct cursor tags on an unpartitioned store, where the tag is derived from the database's random
/// epoch.
const EPOCHS: u64 = TERMS * PARTITIONS;

/// The number of low bits of a hash that a cursor omits.
const SHIFT: u32 = 37;

/// The number of distinct scan positions that a cursor can encode, counting both hash functions.
const POSITIONS: u64 = 2 << (u64::BITS - SHIFT);

const _: () = assert!(POSITIONS * EPOCHS <= 10_u64.pow(14));

/// A converter between the storage engine's cursors and the numeric cursors that SCAN returns to clients.
#[derive(Clone, Copy, Default)]
pub(crate) struct Cursors {
    /// The Raft term, if the store is a replica of a partition.
    term: Option<u64>,
}

impl Cursors {
    pub(crate) fn of(store: &Store) -> Cursors {
        let member = if store.is_replica() { store.member() } else { None };
        Cursors { term: member.map(|member| member.cluster().term()) }
    }

    /// Returns the tag that identifies the cursor's key order, and the number of distinct tags.
    fn tag(self, cursor: Cursor) -> (u64, u64) {
        match self.term {
            Some(term) => (term % TERMS, TERMS),
            None => (u64::from(cursor.epoch.0) % EPOCHS, EPOCHS),
        }
    }

    /// Decodes a client's SCAN cursor. Returns `start`, which restarts the scan, unless this store issued `number` for
    /// its current key order.
    pub(crate) fn decode(self, number: u64, start: Cursor) -> Cursor {
        let (_, tags) = self.tag(start);
        let cursor = Cursor { next_hash: (number / tags / 2) << SHIFT, ..start };
        if self.encode(cursor) == number { cursor } else { start }
    }

    /// Encodes a cursor, rounded down as by [`round_down`].
    pub(crate) fn encode(self, cursor: Cursor) -> u64 {
        let (tag, tags) = self.tag(cursor);
        ((cursor.next_hash >> SHIFT) * 2 + u64::from(cursor.is_keyed)) * tags + tag
    }
}

/// Moves a cursor back to the nearest position that can be encoded.
pub(crate) fn round_down(cursor: Cursor) -> Cursor {
    Cursor { next_hash: cursor.next_hash >> SHIFT << SHIFT, ..cursor }
}

/// Splits a client's cursor into the partition and the cursor for that partition's leader.
pub(crate) fn split(cursor: u64) -> (u16, u64) {
    ((cursor % PARTITIONS) as u16, cursor / PARTITIONS)
}

/// Combines a partition number and that partition's cursor into a client's cursor. This is the inverse of [`split`].
pub(crate) fn join(partition: u16, cursor: u64) -> u64 {
    cursor * PARTITIONS + u64::from(partition)
}

#[cfg(test)]
mod tests {
    use kvd_types::Epoch;

    use super::*;

    #[test]
    fn cursors_round_trip_in_14_digits_and_foreign_cursors_restart() {
        for step in 0..1_000_u64 {
            let next_hash = !step.wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let start = Cursor { epoch: Epoch(next_hash as u32), next_hash: 0, is_keyed: step % 2 == 0 };
            let cursor = Cursor { next_hash, ..start };
            let standalone = Cursors::default();
            let replica = Cursors { term: Some(step) };

            let plain = standalone.encode(cursor);
            let partial = replica.encode(cursor);
            assert!(plain.max(join(255, partial)) < 10_u64.pow(14));
            assert_eq!(split(join(255, partial)), (255, partial));
            assert_eq!(standalone.decode(plain, start), round_down(cursor));
            assert_eq!(replica.decode(partial, start), round_down(cursor));

            let restarted = Cursor { epoch: Epoch(start.epoch.0 ^ 1), ..start };
            let rekeyed = Cursor { is_keyed: !start.is_keyed, ..start };
            assert_eq!(standalone.decode(plain, restarted), restarted);
            assert_eq!(standalone.decode(plain, rekeyed), rekeyed);
            assert_eq!(Cursors { term: Some(step + 1) }.decode(partial, start), start);
            for foreign in [0, plain | 1 << 46, plain | 1 << 63] {
                assert_eq!(standalone.decode(foreign, start), start);
            }
        }
    }
}
