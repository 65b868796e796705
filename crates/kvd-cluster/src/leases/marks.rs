//! The entries that a holder has acknowledged but may not have applied: the keys that they change, and how far they let the
//! leader's clock advance.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kvd_failpoints::failpoint;
use kvd_platform::time_since_boot;
use openraft::EntryPayload;
use rapidhash::v3::rapidhash_v3;

use super::Deadline;
use crate::clock::proposed_ms;
use crate::protocol::control::ControlEntry;
use crate::protocol::types::{Entry, Proposal};

/// The size of the table. Keys that share a slot only send each other's reads to the leader.
const SLOTS: usize = 1 << 14;

/// A larger entry marks all keys, because decoding it would delay its acknowledgement.
const DECODED_BYTES_MAX: usize = 256 << 10;

/// All atomics use `SeqCst`, so a read that arrives after an acknowledgement sees the marks that preceded it.
#[derive(Default)]
pub(crate) struct Marks {
    /// Until when a lease that this member has requested can last. No entry is marked afterwards.
    needed: Deadline,
    /// For each slot, the index of the last entry that changes one of its keys.
    slots: OnceLock<Box<[AtomicU64]>>,
    /// The index of the last entry that concerns all reads.
    all: AtomicU64,
    /// The index of the last visible entry.
    applied: AtomicU64,
    /// The time that the leader's clock cannot pass without a further entry, in ms since the Unix epoch.
    time_limit_ms: AtomicU64,
    /// The latest time that the leader's clock can have had when this machine booted, if it had always run.
    boot_ms: AtomicU64,
}

fn load(number: &AtomicU64) -> u64 {
    number.load(Ordering::SeqCst) // SeqCst: see `Marks`
}

fn raise(number: &AtomicU64, value: u64) {
    number.fetch_max(value, Ordering::SeqCst); // SeqCst: see `Marks`
}

impl Marks {
    /// Marks all entries that arrive from now on, and at least until `until`.
    pub(crate) fn keep_until(&self, until: Duration) {
        self.slots.get_or_init(|| (0..SLOTS).map(|_| AtomicU64::new(0)).collect());
        self.needed.extend(until);
    }

    #[inline]
    fn slot(&self, key: &[u8]) -> Option<&AtomicU64> {
        Some(&self.slots.get()?[rapidhash_v3(key) as usize % SLOTS])
    }

    /// Must precede the acknowledgement of these entries.
    pub(crate) fn mark(&self, entries: &[Entry]) {
        if !self.needed.is_ahead() {
            return;
        }

        for entry in entries {
            if let EntryPayload::Normal(proposal) = &entry.payload {
                self.mark_proposal(entry.log_id.index(), proposal);
            }
        }
    }

    fn mark_proposal(&self, index: u64, proposal: &Proposal) {
        let batch = match ControlEntry::of(&proposal.encoded) {
            Ok(ControlEntry::Round(batch) | ControlEntry::MarkedBatch(batch, _)) => batch,
            Ok(ControlEntry::Checkpoint | ControlEntry::AllocateId) => return,
            // A change of tokens, for example, decides who may read.
            _ => return raise(&self.all, index),
        };
        raise(&self.time_limit_ms, batch.until_ms);
        if proposal.encoded.size().bytes() > DECODED_BYTES_MAX {
            return raise(&self.all, index);
        }

        for effect in proposal.encoded.commits().iter().flat_map(|commit| &commit.effects) {
            let slot = effect.key().and_then(|key| self.slot(key.as_bytes()));
            raise(slot.unwrap_or(&self.all), index);
        }
    }

    pub(crate) fn note_applied(&self, index: u64) {
        raise(&self.applied, index);
    }

    /// Records that the leader's clock showed `leader_ms` after the time `sent`, and could advance to `limit_ms`.
    pub(crate) fn note_leader_time(&self, leader_ms: u64, sent: Duration, limit_ms: u64) {
        raise(&self.time_limit_ms, limit_ms);
        let boot_ms = (leader_ms + 1).saturating_sub(sent.as_millis() as u64);
        self.boot_ms.store(boot_ms, Ordering::SeqCst); // SeqCst: see `Marks`
    }

    /// Returns the index of the last visible entry, unless an entry that concerns all reads follows it.
    #[inline]
    pub(crate) fn applied(&self) -> Option<u64> {
        let applied = load(&self.applied);
        (load(&self.all) <= applied).then_some(applied)
    }

    /// Returns whether an entry after `applied` may change this key.
    #[inline]
    pub(crate) fn is_marked(&self, key: &[u8], applied: u64) -> bool {
        self.slot(key).is_some_and(|slot| load(slot) > applied) && !failpoint!(MarksIgnored)
    }

    #[inline]
    pub(crate) fn time_limit_ms(&self) -> u64 {
        if failpoint!(TimeLimitIgnored) { 0 } else { load(&self.time_limit_ms) }
    }

    /// Returns a time that is not earlier than the leader's while this member holds a lease, and never later than the limit.
    pub(crate) fn leader_time_ms(&self) -> u64 {
        let limit_ms = load(&self.time_limit_ms);
        if limit_ms == 0 {
            return 0;
        }

        let estimate_ms = load(&self.boot_ms) + time_since_boot().as_millis() as u64;
        proposed_ms(estimate_ms, limit_ms).min(limit_ms)
    }
}
