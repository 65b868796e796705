//! Starts a store's helper threads and stops them in the right order.

use std::sync::Arc;

use anyhow::anyhow;
use tracing::{error, info};

use super::background::Background;
use super::flusher::Flusher;
use super::relay::Relay;
use super::snapshots::Snapshots;
use super::state::ServerState;
use kvd_config::Durability;

/// The threads that a store runs in addition to the workers.
pub(super) struct Threads {
    background: Background,
    /// The journal flusher thread. `None` on an in-memory server and on a cluster member.
    flusher: Option<Flusher>,
    snapshots: Option<Snapshots>,
    /// The thread that delivers commits to watches. Only an in-memory server has one.
    relay: Option<Relay>,
}

impl Threads {
    pub(super) fn start(shared: &Arc<ServerState>, durability: Option<Durability>) -> anyhow::Result<Threads> {
        let background = Background::start(shared)?;
        // A cluster member needs no flusher, because Raft writes its log.
        let flushed = durability.filter(|_| shared.member().is_none());
        let flusher = flushed.map(|durability| Flusher::start(shared, durability)).transpose()?;
        let snapshots = durability.map(|durability| Snapshots::start(shared, durability)).transpose()?;
        let relay = if durability.is_none() { Some(Relay::start(shared)?) } else { None };
        Ok(Threads { background, flusher, snapshots, relay })
    }

    /// Closes the store and stops all threads, even if one fails. Returns the first error, starting with `served`, and
    /// logs the others.
    pub(super) fn stop(self, shared: &ServerState, served: anyhow::Result<()>) -> anyhow::Result<()> {
        let engine = &shared.resources.opened().engine;
        engine.close();
        let mut replicas = Ok(());
        if let Some(member) = shared.member() {
            let end = || {
                replicas = shared.node().map_or(Ok(()), |node| node.shutdown());
                member.shutdown();
            };
            // Stopping the member blocks on its runtime, which is not allowed on this runtime thread.
            std::thread::scope(|scope| scope.spawn(end).join()).map_err(|_| anyhow!("the member panicked"))?;
        }
        let ends = [
            replicas,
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
