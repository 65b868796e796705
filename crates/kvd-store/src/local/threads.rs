//! Starts a store's helper threads and stops them in the right order.

use std::sync::Arc;

use kvd_config::Durability;
use tracing::{error, info};

use super::background::Background;
use super::flusher::Flusher;
use super::relay::Relay;
use super::snapshots::{OnSnapshot, Snapshots};
use super::storage::Storage;

/// The threads that a store runs in addition to the workers.
pub(crate) struct Threads {
    storage: Arc<Storage>,
    background: Background,
    /// The journal flusher thread. `None` on an in-memory server and on a cluster member.
    flusher: Option<Flusher>,
    snapshots: Option<Snapshots>,
    /// The thread that delivers commits to watches. Only an in-memory server has one.
    relay: Option<Relay>,
}

impl Threads {
    pub(crate) fn start(
        storage: &Arc<Storage>,
        durability: Option<Durability>,
        on_snapshot: Option<OnSnapshot>,
    ) -> anyhow::Result<Threads> {
        let background = Background::start(storage)?;
        // A cluster member needs no flusher, because Raft writes its log.
        let flushed = durability.filter(|_| !storage.clock.is_shared());
        let flusher = flushed.map(|durability| Flusher::start(storage, durability)).transpose()?;
        let snapshots = durability.map(|durability| Snapshots::start(storage, durability, on_snapshot)).transpose()?;
        let relay = if durability.is_none() { Some(Relay::start(storage)?) } else { None };
        Ok(Threads { storage: Arc::clone(storage), background, flusher, snapshots, relay })
    }

    /// Closes the store, calls `stop_replication`, and stops all threads, even if one fails. Returns the first error, starting
    /// with `served`, and logs the others.
    pub(crate) fn stop(
        self,
        served: anyhow::Result<()>,
        stop_replication: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let engine = &self.storage.engine;
        engine.close();
        let ends = [
            stop_replication(),
            // Stop the snapshot thread before the flusher, so that acknowledged writes keep reaching the disk in the
            // meantime.
            self.snapshots.map_or(Ok(()), Snapshots::stop),
            self.flusher.map_or(Ok(()), Flusher::stop),
            self.relay.map_or(Ok(()), Relay::stop),
            self.background.stop(),
        ];
        let stats = engine.stats();
        info!(keys = stats.totals.keys, revision = stats.revision.0, "stopped");
        ends.into_iter().fold(served, |before, end| match (before, end) {
            (Err(before), Err(error)) => {
                error!("{error:#}");
                Err(before)
            }
            (before, end) => before.and(end),
        })
    }
}
