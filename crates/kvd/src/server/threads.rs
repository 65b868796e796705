//! The threads of a store beside the workers: which of them it has, and the order in which they end.

use std::sync::Arc;

use anyhow::anyhow;
use tracing::{error, info};

use super::background::Background;
use super::flusher::Flusher;
use super::relay::Relay;
use super::shared::Shared;
use super::snapshots::Snapshots;
use crate::config::Durability;

/// What goes on beside the workers.
pub(super) struct Threads {
    background: Background,
    /// None in a server that keeps nothing on disk, as `snapshots`,
    flusher: Option<Flusher>,
    snapshots: Option<Snapshots>,
    /// which has this instead.
    relay: Option<Relay>,
}

impl Threads {
    pub(super) fn start(shared: &Arc<Shared>, durability: Option<Durability>) -> anyhow::Result<Threads> {
        let background = Background::start(shared)?;
        // A member's log is written as the cluster decides.
        let flushed = durability.filter(|_| shared.member().is_none());
        let flusher = flushed.map(|durability| Flusher::start(shared, durability)).transpose()?;
        let snapshots = durability.map(|durability| Snapshots::start(shared, durability)).transpose()?;
        let relay = if durability.is_none() { Some(Relay::start(shared)?) } else { None };
        Ok(Threads { background, flusher, snapshots, relay })
    }

    /// Closes the store and ends all of them, whatever comes of one. Returns the first of what went wrong, `served` before
    /// that; the others are logged.
    pub(super) fn end(self, shared: &Shared, served: anyhow::Result<()>) -> anyhow::Result<()> {
        let engine = &shared.inside.opened().engine;
        engine.close();
        let mut replicas = Ok(());
        if let Some(member) = shared.member() {
            let end = || {
                replicas = shared.node().map_or(Ok(()), |node| node.end());
                member.end();
            };
            // It has threads of its own to wait for, which this one must not.
            std::thread::scope(|scope| scope.spawn(end).join()).map_err(|_| anyhow!("the member panicked"))?;
        }
        let ends = [
            replicas,
            // While the flusher still works: what was answered goes to the disk meanwhile.
            self.snapshots.map_or(Ok(()), Snapshots::end),
            self.flusher.map_or(Ok(()), Flusher::end),
            self.relay.map_or(Ok(()), Relay::end),
            self.background.end(),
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
