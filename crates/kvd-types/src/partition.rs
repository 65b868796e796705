//! Maps keys to hash slots and slots to partitions. Slots match Redis Cluster's, so its clients compute the same slot
//! for a key. See "Key distribution model" and "Hash tags" in the Redis Cluster specification.

use std::ops::RangeInclusive;

use crate::{Command, Key, Transaction, Transfer};

/// The number of hash slots.
pub const SLOTS: u16 = 16_384;

/// The number of partitions in a store. Partitions are numbered from 0, and each holds a contiguous range of slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Partitions(u16);

/// The lookup table for CRC-16/XMODEM.
const CRC: [u16; 256] = {
    let mut table = [0; 256];
    let mut byte = 0;
    while byte < table.len() {
        let mut crc = (byte as u16) << 8;
        let mut bit = 0;
        while bit < 8 {
            crc = if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ 0x1021 };
            bit += 1;
        }
        table[byte] = crc;
        byte += 1;
    }
    table
};

/// Returns a key's hash slot, which is the same in every database. If the key contains a `{tag}`, only the tag is
/// hashed.
pub fn slot(key: &[u8]) -> u16 {
    let add = |crc: u16, byte: &u8| (crc << 8) ^ CRC[usize::from((crc >> 8) as u8 ^ byte)];
    tag(key).unwrap_or(key).iter().fold(0, add) % SLOTS
}

/// Returns a key's hash tag: the bytes between the first `{` and the next `}`, unless they are empty.
pub fn tag(key: &[u8]) -> Option<&[u8]> {
    let rest = &key[key.iter().position(|byte| *byte == b'{')? + 1..];
    Some(&rest[..rest.iter().position(|byte| *byte == b'}')?]).filter(|tag| !tag.is_empty())
}

impl Partitions {
    /// The maximum number of partitions. Each partition uses four threads and several file descriptors on a node.
    pub const MAX: u16 = 256;

    /// Returns `None` unless `count` is between 2 and [`MAX`](Partitions::MAX).
    pub fn new(count: u16) -> Option<Partitions> {
        (2..=Partitions::MAX).contains(&count).then_some(Partitions(count))
    }

    /// Returns the number of partitions.
    pub fn count(self) -> u16 {
        self.0
    }

    /// Returns the partition that holds `key`.
    pub fn of(self, key: &[u8]) -> u16 {
        self.of_slot(slot(key))
    }

    /// Returns the partition that holds `slot`.
    pub fn of_slot(self, slot: u16) -> u16 {
        (u32::from(slot) * u32::from(self.0) / u32::from(SLOTS)) as u16
    }

    /// Returns the slot range of `partition`.
    pub fn slots(self, partition: u16) -> RangeInclusive<u16> {
        let first = |partition: u16| (u32::from(partition) * u32::from(SLOTS)).div_ceil(self.0.into()) as u16;
        first(partition)..=first(partition + 1) - 1
    }
}

impl<'a> Command<'a> {
    /// Calls `visit` for each key that the command names. Lists and clears name no keys.
    pub fn each_key(&self, visit: &mut impl FnMut(&Key<'_>)) {
        let Command::DeleteList(keys) = self else { return self.each_key_ref(visit) };
        for key in keys.iter() {
            visit(&key);
        }
    }

    /// Works like [`each_key`](Command::each_key), but lets `visit` keep the references.
    ///
    /// # Panics
    /// Panics for a [`Command::DeleteList`], which contains no [`Key`].
    pub fn each_key_ref<'c>(&'c self, visit: &mut impl FnMut(&'c Key<'a>)) {
        match self {
            Command::Get { key } | Command::Peek { key } | Command::GetAt { key, .. } | Command::History { key } => {
                visit(key);
            }
            Command::Set(set) => visit(&set.key),
            Command::Delete(delete) => visit(&delete.key),
            Command::Modify(modify) => visit(&modify.key),
            Command::Rollback(rollback) => visit(&rollback.key),
            Command::MultiGet { keys, .. } => {
                for key in keys {
                    visit(key);
                }
            }
            Command::MultiSet { sets } => {
                for set in sets {
                    visit(&set.key);
                }
            }
            Command::MultiDelete { deletes, .. } => {
                for delete in deletes {
                    visit(&delete.key);
                }
            }
            Command::Transfer(Transfer { from, to, .. }) => {
                visit(from);
                visit(to);
            }
            Command::Transaction(Transaction { checks, commands, otherwise, .. }) => {
                for check in checks {
                    visit(&check.key);
                }
                for command in commands.iter().chain(otherwise.iter().flatten()) {
                    command.each_key_ref(visit);
                }
            }
            Command::Operation(operation) => {
                for operand in &operation.keys {
                    visit(&operand.key);
                }
            }
            Command::DeleteList(_) => unreachable!("a transaction cannot contain a list of keys"),
            Command::List(_) | Command::ListSorted(_) | Command::Clear | Command::ClearDatabases(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_match_redis_cluster() {
        assert_eq!(
            [&b"123456789"[..], b"foo", b"", b"{foo}bar", b"a{foo}{b}"].map(slot),
            [0x31c3, 12_182, 0, 12_182, 12_182]
        );
        assert_eq!([&b"a{}{b}"[..], b"a{b", b"a{{b}}"].map(tag), [None, None, Some(&b"{b"[..])]);
    }

    #[test]
    fn each_slot_belongs_to_exactly_one_partition() {
        for partitions in [2, 3, 12, 64, 255].map(|count| Partitions::new(count).unwrap()) {
            let ranges = (0..partitions.count())
                .flat_map(|partition| partitions.slots(partition).map(move |slot| (slot, partition)));
            assert!(ranges.eq((0..SLOTS).map(|slot| (slot, partitions.of_slot(slot)))));
        }
    }
}
