//! What happens when memory is full, and what is known of the use of keys where some are evicted then. Which keys go is decided
//! by `evict`.

use std::sync::atomic::AtomicBool;

use kvd_types::Database;

use crate::memory::access_log::{AccessLog, Taker};
use crate::memory::frequency_sketch::Frequency;
use crate::sync::{AtomicU64, Mutex, MutexGuard, Ordering, lock};

/// What happens to a write that finds memory full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MemoryPolicy {
    /// It is refused.
    #[default]
    Reject,
    /// The keys of least use make room for it.
    Evict,
}

/// Of the memory limit, the part that is kept free by threads that serve no one, so that writers find room.
const SLACK_SHARE: u64 = 128;
const SLACK_BYTES_MAX: u64 = 64 << 20;

/// What a store needs to evict.
pub(crate) struct Eviction {
    /// Whether the policy is [`MemoryPolicy::Evict`]. It orders nothing, so the model checkers need not see it.
    evicts: AtomicBool,
    /// Its lock is taken while no other is held.
    chooser: Mutex<Chooser>,
    /// Memory of the frequencies, for callers without the lock.
    bytes: AtomicU64,
}

/// What is known of how often keys are used.
pub(crate) struct Chooser {
    /// One for each worker.
    takers: Vec<Taker>,
    pub(crate) frequency: Frequency,
    /// For each database the hash at which the next step begins; none when this round has come to its end.
    pub(crate) from: [Option<u64>; Database::COUNT],
}

impl Eviction {
    pub(crate) fn new(policy: MemoryPolicy) -> Eviction {
        let chooser = Chooser { takers: Vec::new(), frequency: Frequency::new(), from: [Some(0); Database::COUNT] };
        let evicts = AtomicBool::new(policy == MemoryPolicy::Evict);
        Eviction { evicts, chooser: Mutex::new(chooser), bytes: AtomicU64::new(0) }
    }

    pub(crate) fn policy(&self) -> MemoryPolicy {
        if self.evicts() { MemoryPolicy::Evict } else { MemoryPolicy::Reject }
    }

    pub(crate) fn set_policy(&self, policy: MemoryPolicy) {
        self.evicts.store(policy == MemoryPolicy::Evict, Ordering::Relaxed); // no partner: an independent setting
    }

    #[inline]
    pub(crate) fn evicts(&self) -> bool {
        self.evicts.load(Ordering::Relaxed) // no partner: an independent setting
    }

    /// Returns `None` while the policy is to reject writes.
    pub(crate) fn chooser(&self) -> Option<&Mutex<Chooser>> {
        self.evicts().then_some(&self.chooser)
    }

    /// Memory that is kept free by evicting ahead.
    pub(crate) fn slack(&self, max: u64) -> u64 {
        if self.evicts() { (max / SLACK_SHARE).min(SLACK_BYTES_MAX) } else { 0 }
    }

    /// For a new worker: where it notes what it uses.
    pub(crate) fn join(&self) -> AccessLog {
        let Some(chooser) = self.chooser() else { return AccessLog::unnoted() };
        let (uses, taker) = AccessLog::new();
        let mut chooser = lock(chooser);
        // Or those of workers that are gone would gather where nothing is evicted for long.
        chooser.take_uses();
        chooser.takers.push(taker);
        uses
    }

    /// What is known of `keys` keys, with all that was used up to now.
    pub(crate) fn learn<'e>(&self, keys: u64, chooser: &'e Mutex<Chooser>) -> MutexGuard<'e, Chooser> {
        let mut chooser = lock(chooser);
        chooser.frequency.fit(keys);
        chooser.take_uses();
        self.bytes.store(chooser.frequency.bytes(), Ordering::Relaxed); // as in `bytes`
        chooser
    }

    /// Memory that the choice takes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed) // a figure that stands for nothing else
    }
}

impl Chooser {
    fn take_uses(&mut self) {
        let Chooser { takers, frequency, .. } = self;
        takers.retain_mut(|taker| {
            // Before what it noted last is taken: then nothing can come any more.
            let is_over = taker.is_over();
            taker.take(|hash| frequency.count(hash));
            !is_over
        });
    }
}
