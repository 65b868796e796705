//! Loads a standalone store from its data directory, and reports the progress and the result.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kvd_config::Config;
use kvd_engine::{Engine, Loading, MemoryPolicy, tolerated_bytes};
use kvd_journal::{Disk, Error, Options, Report};
use tracing::{info, warn};

use super::storage::Storage;

/// The minimum interval between progress reports.
const PROGRESS_PERIOD: Duration = Duration::from_millis(200);

/// Recovers the engine from disk. If the data does not fit within the memory limit, recovers it without the older versions of
/// keys. If that is not enough, a cache is loaded above its limit, because only a commit can evict a key.
pub(crate) fn recover_engine(
    config: &Config,
    engine: &kvd_engine::Config,
    disk: &Arc<dyn Disk>,
    options: Options,
    now_ms: u64,
    progress: &Progress<'_>,
) -> Result<(Engine, Report), Error> {
    let recover = |history_loaded, loading_bytes_max| {
        let engine = kvd_engine::Config { history_loaded, loading_bytes_max, ..engine.clone() };
        Engine::recover(engine, Arc::clone(disk), options, now_ms, config.workers, &|loading| progress.report(loading))
    };

    let recovered = match recover(engine.history > 0, engine.loading_bytes_max) {
        Err(error @ Error::MemoryFull { .. }) if engine.history > 0 => {
            warn!("{error}. Retrying without older versions of keys, so the history starts empty");
            recover(false, engine.loading_bytes_max)
        }
        recovered => recovered,
    };

    match recovered {
        Err(Error::MemoryFull { .. }) if engine.memory_policy != MemoryPolicy::Reject => {
            recover(false, config.oversized_bytes_max())
        }
        recovered => recovered,
    }
}

/// Returns whether the store evicts keys, and exceeds its memory limit by more than recovery tolerates for a full store.
pub(crate) fn is_oversized_cache(engine: &Engine) -> bool {
    let Some((bytes_max, policy)) = engine.memory_limit() else { return false };
    policy != MemoryPolicy::Reject && engine.stats().totals.memory_bytes() > tolerated_bytes(bytes_max)
}

/// Logs the result of recovery, and returns the warnings for the user who starts the server.
pub(crate) fn log_recovery(report: &Report, storage: &Storage, took: Duration) -> Vec<String> {
    let took_ms = took.as_millis() as u64;
    let (keys, bytes) = storage.loaded;
    let revision = storage.engine.revision().0;
    let snapshot = report.snapshot.map(|revision| revision.0);
    let batches = report.batches;
    info!(keys, bytes, revision, snapshot, batches, took_ms, "loaded the data");

    let mut warnings = Vec::new();
    for (file, what) in &report.snapshots_damaged {
        warnings.push(format!("{file} is damaged, but no data is lost"));
        warn!(
            "{file} is damaged ({what}); no data is lost, because it was recovered from an older snapshot and the \
             journal"
        );
    }

    if let Some(cut) = &report.cut {
        let file = &cut.file;
        let offset = cut.offset;
        let bytes = cut.bytes;
        warnings.push(format!("the last {bytes} bytes of the journal were incomplete and were truncated"));
        warn!(
            file,
            offset,
            bytes,
            "truncated the end of the journal: it had not reached the disk when kvd stopped (see storage.fsync), or \
             was damaged later"
        );
    } else if !report.clean {
        info!("kvd was not shut down cleanly, but the journal is intact");
    }

    let has_lost_history = report.has_history && storage.engine.history_versions() == 0;
    let lost_history = "older versions of keys were not loaded because history.versions is 0, and the next snapshots will \
        delete them";
    let pause = storage.engine.durability().and_then(|durability| durability.pause);
    let others = [
        has_lost_history.then(|| lost_history.to_owned()),
        pause.map(|pause| format!("writes are waiting for free space: {}", pause.reason())),
        storage.clock_behind(),
    ];
    warnings.extend(others.into_iter().flatten().inspect(|warning| warn!("{warning}")));
    warnings
}

/// Passes the loading progress to a callback, at a limited rate.
pub(crate) struct Progress<'s> {
    /// The time of the last report. A thread that finds it locked skips its report.
    reported_at: Mutex<Option<Instant>>,
    show: &'s (dyn Fn(&str) + Sync),
}

impl<'s> Progress<'s> {
    pub(crate) fn new(show: &'s (dyn Fn(&str) + Sync)) -> Progress<'s> {
        Progress { reported_at: Mutex::new(None), show }
    }

    pub(crate) fn report(&self, loading: Loading) {
        let Ok(mut reported_at) = self.reported_at.try_lock() else { return };
        if reported_at.is_none_or(|at| at.elapsed() >= PROGRESS_PERIOD) {
            *reported_at = Some(Instant::now());
            (self.show)(&text(&loading));
        }
    }
}

/// Formats the progress as one line, without a newline.
fn text(loading: &Loading) -> String {
    let percent = |part: u64, all: u64| (u128::from(part) * 100).checked_div(u128::from(all)).unwrap_or(0);
    let Loading { entries, entries_total, batches, journal } = *loading;
    if batches == 0 {
        return format!("loading: {entries} keys of the snapshot ({}%)", percent(entries, entries_total));
    }
    let first = if entries > 0 { format!("{entries} keys, then ") } else { String::new() };
    format!("loading: {first}{batches} commits of the journal ({}%)", percent(journal.bytes, journal.bytes_total))
}
