//! Which partition holds a key. Slots are those of Redis Cluster, so its clients compute the same.
//!
//! # Source
//! The Redis Cluster specification, "Key distribution model" and "Hash tags".

use std::ops::RangeInclusive;

use crate::{Command, Key, Transaction, Transfer};

/// Slots of a store.
pub const SLOTS: u16 = 16_384;

/// How many partitions a store has. Each holds a range of slots, and they are numbered from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Partitions(u16);

/// CRC-16/XMODEM of each byte.
const CRC: [u16; 256] = {
    let (mut table, mut byte) = ([0; 256], 0);
    while byte < table.len() {
        let (mut crc, mut bit) = ((byte as u16) << 8, 0);
        while bit < 8 {
            crc = if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ 0x1021 };
            bit += 1;
        }
        table[byte] = crc;
        byte += 1;
    }
    table
};

/// The slot of a key, in any database. If the key has a `{tag}`, only the tag counts.
pub fn slot(key: &[u8]) -> u16 {
    let add = |crc: u16, byte: &u8| (crc << 8) ^ CRC[usize::from((crc >> 8) as u8 ^ byte)];
    tag(key).unwrap_or(key).iter().fold(0, add) % SLOTS
}

/// What stands between the first `{` and the next `}`, unless that is empty.
pub fn tag(key: &[u8]) -> Option<&[u8]> {
    let rest = &key[key.iter().position(|byte| *byte == b'{')? + 1..];
    Some(&rest[..rest.iter().position(|byte| *byte == b'}')?]).filter(|tag| !tag.is_empty())
}

impl Partitions {
    /// The most that a store may have. Each costs a node four threads and some open files.
    pub const MAX: u16 = 256;

    /// None unless `count` is 2 to [`MAX`](Partitions::MAX).
    pub fn new(count: u16) -> Option<Partitions> {
        (2..=Partitions::MAX).contains(&count).then_some(Partitions(count))
    }

    /// How many there are.
    pub fn count(self) -> u16 {
        self.0
    }

    /// The partition of a key.
    pub fn of(self, key: &[u8]) -> u16 {
        self.of_slot(slot(key))
    }

    /// The partition of a slot.
    pub fn of_slot(self, slot: u16) -> u16 {
        (u32::from(slot) * u32::from(self.0) / u32::from(SLOTS)) as u16
    }

    /// The slots of a partition.
    pub fn slots(self, partition: u16) -> RangeInclusive<u16> {
        let first = |partition: u16| (u32::from(partition) * u32::from(SLOTS)).div_ceil(self.0.into()) as u16;
        first(partition)..=first(partition + 1) - 1
    }
}

impl<'a> Command<'a> {
    /// Shows each key that the command names. A list and a clear name none.
    pub fn each_key<'c>(&'c self, see: &mut impl FnMut(&'c Key<'a>)) {
        match self {
            Command::Get { key } | Command::Peek { key } | Command::GetAt { key, .. } | Command::History { key } => {
                see(key);
            }
            Command::Set(set) => see(&set.key),
            Command::Delete(delete) => see(&delete.key),
            Command::Modify(modify) => see(&modify.key),
            Command::Rollback(rollback) => see(&rollback.key),
            Command::MultiGet { keys, .. } => keys.iter().for_each(see),
            Command::MultiSet { sets } => sets.iter().for_each(|set| see(&set.key)),
            Command::MultiDelete { deletes, .. } => deletes.iter().for_each(|delete| see(&delete.key)),
            Command::Transfer(Transfer { from, to, .. }) => [from, to].into_iter().for_each(see),
            Command::Transaction(Transaction { checks, commands, otherwise, .. }) => {
                checks.iter().for_each(|check| see(&check.key));
                commands.iter().chain(otherwise.iter().flatten()).for_each(|command| command.each_key(see));
            }
            Command::List(_) | Command::ListSorted(_) | Command::Clear | Command::ClearDatabases(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_those_of_redis_cluster() {
        assert_eq!(
            [&b"123456789"[..], b"foo", b"", b"{foo}bar", b"a{foo}{b}"].map(slot),
            [0x31c3, 12_182, 0, 12_182, 12_182]
        );
        assert_eq!([&b"a{}{b}"[..], b"a{b", b"a{{b}}"].map(tag), [None, None, Some(&b"{b"[..])]);
    }

    #[test]
    fn each_slot_is_in_the_range_of_its_partition_and_in_no_other() {
        for partitions in [2, 3, 12, 64, 255].map(|count| Partitions::new(count).unwrap()) {
            let ranges = (0..partitions.count()).flat_map(|one| partitions.slots(one).map(move |slot| (slot, one)));
            assert!(ranges.eq((0..SLOTS).map(|slot| (slot, partitions.of_slot(slot)))));
        }
    }
}
