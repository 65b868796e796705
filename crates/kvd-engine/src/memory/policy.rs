//! The policy for full memory, and the access statistics needed for eviction. `evict` chooses the keys.

use std::sync::atomic::{AtomicBool, AtomicU8};

use kvd_types::Database;

use crate::memory::access_log::{AccessLog, AccessLogReader};
use crate::memory::frequency_sketch::FrequencySketch;
use crate::sync::{AtomicU64, Mutex, MutexGuard, Ordering, lock};

/// The policy for a write that would exceed the memory limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MemoryPolicy {
    /// Reject the write.
    #[default]
    Reject,
    /// Evict the least frequently used keys.
    Evict,
    /// Evict the least frequently used keys among those with an expiry. If there are none, reject the write.
    Volatile,
}

/// Background eviction keeps the memory limit divided by this number free, so that writers rarely have to evict.
const SLACK_SHARE: u64 = 128;
const SLACK_BYTES_MAX: u64 = 64 << 20;

/// The eviction state of a store.
pub(crate) struct Eviction {
    /// The [`MemoryPolicy`]. It synchronizes no other data, so the model checkers need not see it.
    policy: AtomicU8,
    /// Whether background eviction is paused. A store that was loaded above its limit keeps all keys until a write needs memory.
    is_paused: AtomicBool,
    /// The state for choosing keys to evict. Its lock must be taken while no other lock is held.
    chooser: Mutex<Chooser>,
    /// The size of the frequency sketch in bytes, readable without the lock.
    bytes: AtomicU64,
}

/// The access frequencies and scan positions used to choose keys for eviction.
pub(crate) struct Chooser {
    /// The read end of each worker's access log.
    readers: Vec<AccessLogReader>,
    pub(crate) frequency: FrequencySketch,
    /// For each database, the hash at which sampling continues, or `None` if this pass has finished the database.
    pub(crate) from: [Option<u64>; Database::COUNT],
}

impl Eviction {
    pub(crate) fn new(policy: MemoryPolicy, is_paused: bool) -> Eviction {
        let chooser =
            Chooser { readers: Vec::new(), frequency: FrequencySketch::new(), from: [Some(0); Database::COUNT] };
        let policy = AtomicU8::new(policy as u8);
        Eviction { policy, is_paused: is_paused.into(), chooser: Mutex::new(chooser), bytes: AtomicU64::new(0) }
    }

    #[inline]
    pub(crate) fn policy(&self) -> MemoryPolicy {
        const REJECT: u8 = MemoryPolicy::Reject as u8;
        const EVICT: u8 = MemoryPolicy::Evict as u8;

        // Relaxed: the setting synchronizes no other data.
        match self.policy.load(Ordering::Relaxed) {
            REJECT => MemoryPolicy::Reject,
            EVICT => MemoryPolicy::Evict,
            _ => MemoryPolicy::Volatile,
        }
    }

    pub(crate) fn set_policy(&self, policy: MemoryPolicy) {
        self.policy.store(policy as u8, Ordering::Relaxed); // Relaxed: the setting synchronizes no other data
    }

    /// Returns whether the policy evicts at least some keys.
    #[inline]
    pub(crate) fn evicts(&self) -> bool {
        self.policy() != MemoryPolicy::Reject
    }

    #[inline]
    pub(crate) fn evicts_any_key(&self) -> bool {
        self.policy() == MemoryPolicy::Evict
    }

    pub(crate) fn is_volatile(&self) -> bool {
        self.policy() == MemoryPolicy::Volatile
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.is_paused.load(Ordering::Relaxed) // Relaxed: the flag synchronizes no other data
    }

    pub(crate) fn resume(&self) {
        if self.is_paused() {
            self.is_paused.store(false, Ordering::Relaxed); // Relaxed: the flag synchronizes no other data
        }
    }

    /// Returns the state for choosing keys to evict, or `None` if eviction is disabled.
    pub(crate) fn chooser(&self) -> Option<&Mutex<Chooser>> {
        self.evicts().then_some(&self.chooser)
    }

    /// Returns the headroom in bytes that background eviction keeps free.
    pub(crate) fn slack(&self, max: u64) -> u64 {
        if self.evicts() { (max / SLACK_SHARE).min(SLACK_BYTES_MAX) } else { 0 }
    }

    /// Registers a new worker and returns its access log.
    pub(crate) fn join(&self) -> AccessLog {
        let Some(chooser) = self.chooser() else { return AccessLog::disabled() };
        let (log, reader) = AccessLog::new();
        let mut chooser = lock(chooser);
        // Draining also removes the access logs of dropped workers, which would accumulate if nothing is evicted for a
        // long time.
        chooser.drain_logs();
        chooser.readers.push(reader);
        log
    }

    /// Locks the chooser, resizes its sketch for `keys` keys, and drains all access logs into it.
    pub(crate) fn refresh<'e>(&self, keys: u64, chooser: &'e Mutex<Chooser>) -> MutexGuard<'e, Chooser> {
        let mut chooser = lock(chooser);
        chooser.frequency.fit(keys);
        chooser.drain_logs();
        self.bytes.store(chooser.frequency.bytes(), Ordering::Relaxed); // Relaxed: the size publishes no other data
        chooser
    }

    /// Returns the memory used by the frequency sketch, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed) // Relaxed: the size publishes no other data
    }
}

impl Chooser {
    fn drain_logs(&mut self) {
        let Chooser { readers, frequency, .. } = self;
        readers.retain_mut(|reader| {
            // Check whether the worker is gone before draining its log, so that its final accesses are not lost.
            let is_closed = reader.is_closed();
            reader.take(|hash| frequency.count(hash));
            !is_closed
        });
    }
}
