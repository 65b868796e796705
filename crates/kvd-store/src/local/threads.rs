//! Starts a store's helper threads and stops them in the right order.

use std::sync::Arc;

use anyhow::Context as _;
use kvd_config::Durability;
use tracing::{error, info};

use super::helper::Helper;
use super::snapshots::{self, OnSnapshot, Snapshotter};
use super::storage::Storage;
use super::{appender, background, flusher, watch_loader};

/// The threads that a store runs in addition to the workers.
pub(crate) struct Threads {
    storage: Arc<Storage>,
    background: Helper,
    /// `None` on a cluster member, whose log is written by Raft.
    flusher: Option<Helper>,
    /// Only if responses wait for the journal, but not for an fsync.
    appender: Option<Helper>,
    /// `None` on an in-memory server.
    snapshots: Option<Helper>,
    /// Only on a standalone server with a journal.
    watch_loader: Option<Helper>,
}

impl Threads {
    pub(crate) fn start(
        storage: &Arc<Storage>,
        durability: Option<Durability>,
        on_snapshot: Option<OnSnapshot>,
    ) -> anyhow::Result<Threads> {
        // Update the clock before the first request, because TTLs count from the store's current time.
        storage.tick();

        let background = Helper::start("background", storage, background::run)?;
        let flusher = match durability {
            Some(_) if storage.clock.is_shared => None,
            Some(durability) => {
                Some(Helper::start("flusher", storage, move |storage, stop| flusher::run(storage, durability, stop))?)
            }
            None => Some(Helper::start("flusher", storage, |storage, stop| flusher::run_in_memory(storage, stop))?),
        };
        let appender = storage
            .engine
            .is_ahead_of_journal()
            .then(|| Helper::start("appender", storage, |storage, stop| appender::run(storage, stop)))
            .transpose()?;
        let snapshots = durability.map(|durability| {
            let snapshotter = Snapshotter::new(storage, durability, on_snapshot);
            Helper::start("snapshots", storage, move |storage, stop| snapshots::run(storage, snapshotter, stop))
        });
        let has_journal = durability.is_some() && flusher.is_some();
        let watch_loader = has_journal
            .then(|| Helper::start("watches", storage, |storage, stop| watch_loader::run(storage, stop)))
            .transpose()?;

        Ok(Threads {
            storage: Arc::clone(storage),
            background,
            flusher,
            appender,
            snapshots: snapshots.transpose()?,
            watch_loader,
        })
    }

    /// Closes the store, calls `stop_replication`, and stops all threads, even if one fails. Returns the first error, starting
    /// with `served`, and logs the others.
    pub(crate) fn stop(
        self,
        served: anyhow::Result<()>,
        stop_replication: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let Storage { engine, clock, snapshots, .. } = &*self.storage;
        engine.close();

        let stop_flusher = |flusher: Helper| {
            flusher.stop(|| engine.wake_flusher())?;
            if engine.durability().is_none() {
                return Ok(());
            }
            clock.tick(engine);
            engine.finish(clock.elapsed_ms()).context("cannot close the journal cleanly")
        };
        let ends = [
            stop_replication(),
            // Stop the snapshot thread before the flusher, so that acknowledged writes keep reaching the disk in the
            // meantime.
            self.snapshots.map_or(Ok(()), |thread| thread.stop(|| _ = snapshots.request())),
            self.appender.map_or(Ok(()), |thread| thread.stop(|| engine.wake_appender())),
            self.flusher.map_or(Ok(()), stop_flusher),
            self.watch_loader.map_or(Ok(()), |thread| thread.stop(|| {})),
            self.background.stop(|| {}),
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
