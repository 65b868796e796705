//! Engine configuration.

use std::time::Duration;

use kvd_types::{Epoch, Limits};

use crate::commit::sequencer::Visibility;
use crate::memory::buffers::Buffers;
use crate::memory::heap::Heap;
use crate::memory::policy::MemoryPolicy;
use crate::memory::pool::MemoryPool;

/// The settings for opening a store. The engine generates no random numbers, so the same configuration and commands
/// always produce the same store.
#[derive(Clone, Debug)]
pub struct Config {
    /// A random ID, chosen when the store is created, that identifies it in entity tags.
    pub epoch: Epoch,
    /// The key of the hash function. It must be random and secret, or clients can craft colliding keys.
    pub hash_key: [u64; 2],
    /// The limits enforced on every client command.
    pub limits: Limits,
    /// The maximum number of keys in an interactive transaction, capped by [`Limits::batch_items_max`].
    pub update_keys_max: usize,
    pub visibility: Visibility,
    /// Whether commits are queued for a caller of [`Engine::seal`](crate::Engine::seal).
    /// [`Engine::recover`](crate::Engine::recover) sets up its own journal.
    pub journal: bool,
    /// The number of bytes of recent commits retained for watches, once there is a journal or a watch. It can be
    /// exceeded by one commit, or by one chunk of the journal, and is capped at one eighth of the memory limit.
    ///
    /// In a [`MemoryPool`], the pool's budget applies to the commits, and this is the least that the store retains of the strings
    /// that partial writes produce.
    pub watch_bytes: u64,
    /// The TTL of values that are set without one, in milliseconds. With `None`, they never expire.
    pub default_ttl_ms: Option<u64>,
    /// The number of older versions kept per key. With 0, only versions that readers still need are kept.
    pub history: usize,
    /// Whether recovery restores older versions from disk. Turn it off if the data fits in memory but its history does
    /// not.
    pub history_loaded: bool,
    /// The number of most recent deletions for which the key's history is kept.
    pub history_deleted_max: usize,
    /// The limit on [`Totals::memory_bytes`](crate::Totals::memory_bytes), in bytes. Recovery refuses data that exceeds
    /// it by an eighth, not counting the allocator's rounding.
    ///
    /// Usage can exceed the limit through index growth, concurrent writes, and each worker's pending garbage (up to 256
    /// KiB plus the data that one commit replaces).
    pub memory_bytes_max: u64,
    /// The memory limit during recovery, if it is higher than `memory_bytes_max`.
    pub loading_bytes_max: u64,
    /// The policy for writes at the memory limit. A write that frees more memory than it uses is never rejected.
    pub memory_policy: MemoryPolicy,
    /// The memory that the store shares with others. `memory_bytes_max` is then the store's equal share, which sizes its caches.
    pub memory_pool: Option<MemoryPool>,
    /// The heap whose defragmentation includes this store.
    pub heap: Heap,
    /// A monotonic clock, with which writers limit how often they interrupt other cores to free memory. It must be finer than
    /// the store's time, and affects nothing else. With `None`, there is no such limit.
    pub reclamation_clock: Option<fn() -> Duration>,
    pub ordered_index: OrderedIndexPolicy,
    /// Buffers outside the store that count toward its memory limit.
    pub buffers: Buffers,
    /// The maximum number of open transactions. Pins held for a single call do not count.
    pub transactions_max: usize,
    /// The maximum number of buckets per index segment, from 1 to 63. Tests use small values to trigger splits early.
    pub segment_buckets_max: usize,
    /// Whether a database with only a few keys gets a full-sized segment, so that the keys rarely share a bucket's lock.
    /// Tests turn this off to trigger resizes early.
    pub spreads_few_keys: bool,
}

/// When a database has an ordered index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OrderedIndexPolicy {
    /// The first listing starts the build. The index is dropped when it is unused, or when writes need its memory.
    #[default]
    Auto,
    /// The index is built without a listing, and keeps its memory even if keys must be evicted.
    Always,
    Never,
}

impl Default for Config {
    /// Returns a configuration for tests and examples, with a fixed epoch and hash key.
    fn default() -> Self {
        Config {
            epoch: Epoch(0),
            hash_key: [0; 2],
            limits: Limits::DEFAULT,
            update_keys_max: usize::MAX,
            visibility: Visibility::Immediate,
            journal: false,
            watch_bytes: 64 << 20,
            default_ttl_ms: None,
            history: 0,
            history_loaded: true,
            history_deleted_max: 100_000,
            memory_bytes_max: u64::MAX,
            loading_bytes_max: 0,
            memory_policy: MemoryPolicy::Reject,
            memory_pool: None,
            heap: Heap::default(),
            reclamation_clock: None,
            ordered_index: OrderedIndexPolicy::Auto,
            buffers: Buffers::default(),
            transactions_max: 1_024,
            segment_buckets_max: 63,
            spreads_few_keys: false,
        }
    }
}
