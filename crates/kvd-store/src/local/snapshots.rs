//! The thread that takes snapshots, on the engine's schedule or on request. It works in slices and yields to other
//! threads between them.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::anyhow;
use kvd_cluster::Throttle;
use kvd_config::Durability;
use kvd_engine::{Engine, Schedule};
use kvd_journal::{Error, Retention};
use tracing::{info, warn};

use super::helper::Stop;
use super::storage::Storage;
use crate::timing::{SNAPSHOTS, micros};

/// The interval between checks for a due snapshot.
const PERIOD: Duration = Duration::from_millis(200);

/// The check interval while the journal is growing fast, because it can fill a disk within seconds.
const PERIOD_IN_USE: Duration = Duration::from_millis(10);

/// The growth between two checks that counts as fast.
const FAST_GROWTH_BYTES: u64 = 256 << 10;

/// A snapshot stops being throttled once the journal has grown by this much.
const PACED_GROWTH_BYTES: u64 = 4 << 20;

/// Files are kept for `storage.keep_for` only while the free disk space is at least `FREE_BYTES_MIN` plus this many times
/// the size of the data. That leaves room for the next snapshots and the journal between them.
const FREE_SPACE_FACTOR: u64 = 4;
const FREE_BYTES_MIN: u64 = 1 << 30;

/// The start of log messages about stale TTLs after a system clock jump.
const OUTDATED: &str = "the TTLs on disk predate a change of the system clock";

/// A function that purges a cluster member's log after a snapshot.
pub(crate) type OnSnapshot = Box<dyn Fn() -> io::Result<()> + Send>;

/// Takes snapshots until the thread is stopped, which discards any snapshot in progress. Fails if data files are missing and a
/// final snapshot could not replace them.
pub(super) fn run(storage: &Storage, mut snapshotter: Snapshotter, stop: &Stop) -> anyhow::Result<()> {
    loop {
        let ticket = storage.snapshots.wait(snapshotter.check_interval(storage));
        if stop.is_set() {
            return snapshotter.finish(storage, ticket);
        }
        if snapshotter.is_due(storage) || ticket.is_some() {
            snapshotter.take(storage, ticket, Some(stop));
        }
    }
}

/// Takes the snapshots of one store.
pub(super) struct Snapshotter {
    schedule: Schedule,
    on_snapshot: Option<OnSnapshot>,
    /// The size of the journal at the last check.
    seen_bytes: u64,
    last_failure: Option<String>,
    keep_for: Option<Duration>,
    /// The last error from removing retained files, which is logged only once.
    retention_failure: Option<String>,
}

impl Snapshotter {
    pub(super) fn new(storage: &Storage, durability: Durability, on_snapshot: Option<OnSnapshot>) -> Snapshotter {
        let schedule =
            Schedule::new(durability.snapshot_journal_bytes, durability.snapshot_interval, storage.clock.elapsed_ms());
        let keep_for = durability.keep_for;
        let mut snapshotter =
            Snapshotter { schedule, on_snapshot, seen_bytes: 0, last_failure: None, keep_for, retention_failure: None };

        // Apply the retention first, because the files that it keeps do not count against the budget.
        snapshotter.update_retention(storage);
        storage.engine.join_disk_budget(Arc::clone(&storage.disk_budget));
        if let Err(error) = storage.engine.measure_files() {
            warn!("cannot measure the data files: {error}");
        }
        snapshotter
    }

    /// Applies `storage.keep_for` to the current time and data size.
    fn update_retention(&mut self, storage: &Storage) {
        let Some(keep_for) = self.keep_for else { return };
        let since_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(keep_for).as_millis() as u64;
        // The replicas of a node share its disk, and are assumed to have about the same size.
        let stores = storage.partition.as_ref().map_or(1, |partition| u64::from(partition.of.count()));
        let free_bytes_min = FREE_BYTES_MIN + FREE_SPACE_FACTOR * stores * storage.engine.snapshot_bytes();

        let purged = storage.engine.retain_files(Retention { since_ms, free_bytes_min });
        let failure = purged.as_ref().err().map(Error::to_string);
        match purged {
            Ok(purged) if !purged.removed.is_empty() => {
                info!(files = purged.removed.len(), "removed old files that were kept for storage.keep_for");
            }
            Err(error) if failure != self.retention_failure => warn!("cannot remove old files: {error}"),
            _ => {}
        }
        self.retention_failure = failure;
    }

    fn check_interval(&mut self, storage: &Storage) -> Duration {
        let bytes = journal_bytes(&storage.engine);
        let growth_bytes = std::mem::replace(&mut self.seen_bytes, bytes).abs_diff(bytes);
        if growth_bytes < FAST_GROWTH_BYTES { PERIOD } else { PERIOD_IN_USE }
    }

    /// Returns whether a snapshot is due without a request. If so, the caller must take it. Also removes the retained
    /// files that are too old or take too much space.
    pub(super) fn is_due(&mut self, storage: &Storage) -> bool {
        self.update_retention(storage);
        storage.snapshots.take_outgrown(&storage.engine)
            || self.schedule.is_due(&storage.engine, storage.clock.elapsed_ms())
    }

    /// Purges the log of a cluster member, and measures the remaining files. A standalone store has purged its own journal.
    fn finish_purge(&self, engine: &Engine) {
        let purged = match &self.on_snapshot {
            Some(compact_log) => compact_log(),
            None => engine.measure_files().map_err(io::Error::other),
        };
        if let Err(error) = purged {
            warn!("cannot finish purging old files, retrying after the next snapshot: {error}");
        }
    }

    /// Takes a final snapshot if the next start needs one.
    pub(super) fn finish(&mut self, storage: &Storage, ticket: Option<u64>) -> anyhow::Result<()> {
        storage.engine.leave_disk_budget();
        // Data from a lost file now exists only in memory.
        let lost = storage.engine.lost_file();
        match &lost {
            Some((file, what)) => warn!("{file}: {what}; taking a snapshot before exiting to preserve the data"),
            None if storage.engine.has_outdated_times() => {
                info!("{OUTDATED}; taking a snapshot before exiting to correct them")
            }
            None => return Ok(()),
        }

        self.take(storage, ticket, None);
        match self.last_failure.as_ref() {
            Some(failure) if lost.is_some() => Err(anyhow!(
                "files needed for the next start are missing, and the snapshot to replace them failed, so data can be lost: \
                 {failure}"
            )),
            _ => Ok(()),
        }
    }

    /// Takes a snapshot, for the request `ticket` if there is one. Without `stop`, it runs at full speed and to its
    /// end.
    pub(super) fn take(&mut self, storage: &Storage, ticket: Option<u64>, stop: Option<&Stop>) {
        let engine = &storage.engine;
        let due_bytes = journal_bytes(&storage.engine);

        // Throttle the snapshots of replicas, because those on one node become due at about the same time.
        let is_paced = storage.partition.is_some() && ticket.is_none_or(|ticket| storage.snapshots.is_paced(ticket));
        let turn = storage.snapshot_lock.take(!is_paced || stop.is_none() || !may_throttle(storage, due_bytes));
        let pace = is_paced.then(Throttle::begin);
        let started = Instant::now();

        let may_continue = || {
            stop.is_none_or(|stop| {
                match &pace {
                    Some(pace) if may_throttle(storage, due_bytes) && !storage.snapshot_lock.is_urgent() => {
                        pace.pause()
                    }
                    _ => std::thread::yield_now(),
                }
                !stop.is_set()
            })
        };

        let make = || {
            let result = self
                .schedule
                .take_snapshot(engine, &mut engine.worker(), &may_continue, &|| storage.clock.elapsed_ms());
            drop(turn);
            if let Ok(Some(_)) = result {
                SNAPSHOTS.record(micros(started.elapsed()), 1);
            }
            // On a full disk, a purge may free the space for the next attempt.
            if matches!(result, Ok(Some(_)) | Err(Error::DiskFull { .. })) {
                self.finish_purge(engine);
            }
            result
        };

        let result = storage.snapshots.while_made(ticket, make);
        kvd_alloc::flush_thread_cache();

        let failure = result.as_ref().err().map(Error::to_string);
        let is_repeated = failure == self.last_failure;
        self.last_failure = failure;
        match result {
            Ok(Some(snapshot)) => {
                let took_ms = started.elapsed().as_millis() as u64;
                let removed = snapshot.purged.removed.len();
                info!(revision = snapshot.revision.0, took_ms, removed, "took a snapshot");
                for (file, what) in snapshot.purged.damaged {
                    warn!("{file}: {what}; no data is lost, and two newer snapshots will replace the file");
                }
            }
            Ok(None) => {}
            Err(_) if is_repeated && ticket.is_none() => {}
            // This member lost leadership and discarded uncommitted changes that the snapshot included.
            Err(Error::LeadershipChanged) => info!("cannot take a snapshot: the leader has changed"),
            Err(error) => warn!("cannot take a snapshot: {error}"),
        }

        if self.last_failure.is_some() && engine.has_outdated_times() {
            warn!("{OUTDATED}: until a snapshot succeeds, keys can expire too early or too late after a restart");
        }
    }
}

fn journal_bytes(engine: &Engine) -> u64 {
    engine.durability().map_or(0, |durability| durability.journal_bytes)
}

/// Returns whether a snapshot may remain throttled. `journal_bytes` is the journal's size when the snapshot became due.
fn may_throttle(storage: &Storage, journal_bytes: u64) -> bool {
    let Some(durability) = storage.engine.durability() else { return false };
    let is_short_of_space = durability.pause.is_some() || storage.disk_budget.is_under_pressure();
    !is_short_of_space && durability.journal_bytes < journal_bytes + PACED_GROWTH_BYTES
}
