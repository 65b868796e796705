//! Estimates the memory that a backup needs in a store, so that a restore can refuse before it deletes anything.

use std::time::SystemTime;

use kvd_rest::import::collection_bytes;
use kvd_types::collections::{MemoryAccount, allocated_bytes};
use kvd_types::{Command, Key, Partitions, SLOTS, Set, Ttl, slot};

/// The index's memory for each key, at its usual load.
const INDEX_BYTES: usize = 15;

/// The header of a key's record, and its optional expiry.
const HEADER_BYTES: usize = 10;
const EXPIRY_BYTES: usize = 6;

/// The part of a record that refers to a collection.
const REFERENCE_BYTES: usize = 24;

/// The memory of a backup's keys, by hash slot.
pub struct MemoryEstimate {
    slot_bytes: Vec<u64>,
    account: MemoryAccount,
    now_ms: u64,
}

impl Default for MemoryEstimate {
    fn default() -> MemoryEstimate {
        MemoryEstimate {
            slot_bytes: vec![0; usize::from(SLOTS)],
            account: MemoryAccount::default(),
            now_ms: SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64,
        }
    }
}

impl MemoryEstimate {
    /// Returns the memory of all keys.
    pub fn bytes(&self) -> u64 {
        self.slot_bytes.iter().sum()
    }

    /// Returns the memory of the keys in one partition.
    pub fn partition_bytes(&self, partitions: Partitions, partition: u16) -> u64 {
        partitions.slots(partition).map(|slot| self.slot_bytes[usize::from(slot)]).sum()
    }

    /// Counts one command of an import.
    pub fn add(&mut self, command: &Command<'_>) {
        if let Command::Set(set) = command {
            return self.add_string(set);
        }
        let Some((line, member_bytes, is_inline)) = collection_bytes(command, &self.account) else { return };
        while self.account.free_some() {}

        if !self.has_expired(line.ttl) {
            let bytes = match line.part {
                0 if is_inline => record_bytes(&line.key, line.ttl, member_bytes),
                0 => record_bytes(&line.key, line.ttl, REFERENCE_BYTES) + member_bytes,
                _ => member_bytes,
            };
            self.add_bytes(&line.key, bytes);
        }
    }

    /// Counts a stored key from its `size` in a listing. That omits the overhead of a collection's members.
    pub fn add_listed(&mut self, key: &Key<'_>, size: u64) {
        self.add_bytes(key, record_bytes(key, Ttl::None, size as usize));
    }

    fn add_string(&mut self, set: &Set<'_>) {
        if !self.has_expired(set.ttl) {
            let type_bytes = set.content_type.as_ref().map_or(0, |content_type| 1 + content_type.as_str().len());
            self.add_bytes(&set.key, record_bytes(&set.key, set.ttl, type_bytes + set.value.len()));
        }
    }

    fn add_bytes(&mut self, key: &Key<'_>, bytes: usize) {
        self.slot_bytes[usize::from(slot(key.as_bytes()))] += bytes as u64;
    }

    fn has_expired(&self, ttl: Ttl) -> bool {
        matches!(ttl, Ttl::At(unix_ms) if unix_ms <= self.now_ms)
    }
}

fn record_bytes(key: &Key<'_>, ttl: Ttl, value_bytes: usize) -> usize {
    let expiry_bytes = if matches!(ttl, Ttl::At(_)) { EXPIRY_BYTES } else { 0 };
    INDEX_BYTES + allocated_bytes(HEADER_BYTES + expiry_bytes + key.len() + value_bytes)
}
