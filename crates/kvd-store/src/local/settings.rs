//! Derives the settings of the engine and the journal from the configuration.

use anyhow::Context;
use kvd_config::{Config, Durability, Fsync, MemoryPolicy, OrderedIndex};
use kvd_engine::{Buffers, OrderedIndexPolicy};
use kvd_journal::{Options, Policy};
use kvd_types::Epoch;

/// The size of a journal segment in a small store. Segments grow with the data, and shrink when disk space is scarce.
const SEGMENT_BYTES: u64 = 16 << 20;

const NO_RANDOM: &str = "cannot get random numbers from the operating system";

/// Derives the engine's configuration from the server's.
pub(crate) fn engine_config(config: &Config, buffers: &Buffers) -> anyhow::Result<kvd_engine::Config> {
    Ok(kvd_engine::Config {
        epoch: Epoch(getrandom::u32().context(NO_RANDOM)?),
        hash_key: [random()?, random()?],
        // The engine enforces the RESP limits, which are never lower than the REST limits. `Local::execute` checks the REST
        // limits first.
        limits: config.resp_limits.clone(),
        update_keys_max: config.limits.batch_items_max,
        history: config.history.versions,
        history_deleted_max: config.history.deleted_keys,
        memory_bytes_max: config.memory.bytes_max(),
        loading_bytes_max: config.loading_bytes_max,
        memory_policy: engine_policy(config.memory.policy),
        heap: crate::heap::HEAP.clone(),
        reclamation_clock: Some(kvd_platform::time_since_boot),
        ordered_index: match config.ordered_index {
            OrderedIndex::Auto => OrderedIndexPolicy::Auto,
            OrderedIndex::Always => OrderedIndexPolicy::Always,
            OrderedIndex::Never => OrderedIndexPolicy::Never,
        },
        buffers: buffers.clone(),
        watch_bytes: config.watch_bytes,
        transactions_max: config.limits.transactions_max,
        default_ttl_ms: config.default_ttl_ms,
        spreads_few_keys: true,
        ..kvd_engine::Config::default()
    })
}

/// Derives the engine's configuration for a cluster member or a replica, which loads its snapshot even above `memory.max`.
///
/// The cluster may override the limit and the policy, which the member learns only after loading. Like any follower, it also
/// applies the log after the snapshot regardless of its limit.
pub(crate) fn member_engine_config(config: &Config, buffers: &Buffers) -> anyhow::Result<kvd_engine::Config> {
    Ok(kvd_engine::Config { loading_bytes_max: config.oversized_bytes_max(), ..engine_config(config, buffers)? })
}

/// Derives the journal's options from the server's configuration.
pub(crate) fn options(engine: &kvd_engine::Config, durability: Durability) -> anyhow::Result<Options> {
    Ok(Options { epoch: engine.epoch, entropy: random()?, segment_bytes: SEGMENT_BYTES, policy: policy(&durability) })
}

fn random() -> anyhow::Result<u64> {
    getrandom::u64().context(NO_RANDOM)
}

fn policy(durability: &Durability) -> Policy {
    match durability.fsync {
        Fsync::Always => Policy::Always,
        Fsync::Interval => Policy::Interval(u64::try_from(durability.interval.as_millis()).unwrap_or(u64::MAX)),
        Fsync::Off => Policy::Off,
    }
}

/// Converts the configured policy to the engine's.
pub(crate) fn engine_policy(policy: MemoryPolicy) -> kvd_engine::MemoryPolicy {
    match policy {
        MemoryPolicy::Reject => kvd_engine::MemoryPolicy::Reject,
        MemoryPolicy::Evict => kvd_engine::MemoryPolicy::Evict,
        MemoryPolicy::Volatile => kvd_engine::MemoryPolicy::Volatile,
    }
}
