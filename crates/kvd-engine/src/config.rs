//! What a store is opened with. Knows nothing of what is made of it.

use kvd_types::{Epoch, Limits};

use crate::commit::sequencer::Visibility;
use crate::memory::buffers::Buffers;
use crate::memory::policy::MemoryPolicy;

/// What a store is opened with. The engine draws no random numbers of its own, so the same configuration and the same
/// commands give the same store.
#[derive(Clone, Debug)]
pub struct Config {
    /// Names this store in entity tags; random, drawn when the store is created.
    pub epoch: Epoch,
    /// Key of the hash function; random and secret, or strangers can choose keys that collide.
    pub hash_key: [u64; 2],
    /// Enforced on every command of a client.
    pub limits: Limits,
    /// Most keys of an interactive transaction, if that is lower than [`Limits::batch_items_max`].
    pub update_keys_max: usize,
    /// When readers see a commit.
    pub visibility: Visibility,
    /// Whether commits are queued for someone who takes them by [`Engine::seal`](crate::Engine::seal).
    /// [`Engine::recover`](crate::Engine::recover) brings a journal itself.
    pub journal: bool,
    /// Bytes of the newest commits that are kept for watches, once there is a journal or a watch: at least so many, and
    /// at most one commit more; under a memory limit an eighth of that at most.
    pub watch_bytes: u64,
    /// How long a value stays whose set says nothing of that, in milliseconds; none for ever.
    pub default_ttl_ms: Option<u64>,
    /// Older versions kept of each key; 0 for those alone that someone reads.
    pub history: usize,
    /// Whether a start brings older versions back, as far as they are on disk. Without, history begins with it: for data that
    /// fits into memory, and not with its past.
    pub history_loaded: bool,
    /// The history of a deleted key is kept until so many keys were deleted after it.
    pub history_deleted_max: usize,
    /// Most bytes of memory, for everything that [`Totals::memory_bytes`](crate::Totals::memory_bytes) counts. What a write adds
    /// to the index, what others bring at the same moment, and what a worker has retired and not handed over yet (256 KiB at
    /// most, and what one commit replaces) may exceed it. Data that takes an eighth more is not loaded.
    pub memory_bytes_max: u64,
    /// What happens to a write that does not fit. One that frees more than it takes is never refused.
    pub memory_policy: MemoryPolicy,
    /// What surrounds the store and is inside its limit.
    pub buffers: Buffers,
    /// Most transactions at one time; what commands read at a revision for the length of one call is not counted.
    pub transactions_max: usize,
    /// Most buckets of a segment of the index, 1 to 63; few make tests meet splits earlier.
    pub segment_buckets_max: usize,
}

impl Default for Config {
    /// For tests and examples: a fixed epoch and hash key.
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
            memory_policy: MemoryPolicy::Reject,
            buffers: Buffers::default(),
            transactions_max: 1_024,
            segment_buckets_max: 63,
        }
    }
}
