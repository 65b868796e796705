//! Schedules automatic snapshots, to keep recovery short and to stop obsolete journal segments from filling the disk.

use std::time::Duration;

use kvd_journal::Error;

use crate::durability::snapshot::SnapshotResult;
use crate::durability::{disk_usage, watch_backlog};
use crate::store::{Engine, Worker};
use crate::sync::lock;

/// The delay before an automatic snapshot is retried after a failure.
const RETRY: Duration = Duration::from_secs(60);

/// The shorter retry delay used while the disk is full or the disk budget is exceeded.
const RETRY_FULL: Duration = Duration::from_secs(1);

/// The interval between checks that the files needed for recovery still exist.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The number of buckets scanned between checks for cancellation, about a few thousand keys.
const SLICE_BUCKETS: usize = 512;

/// Decides when to take automatic snapshots. Times are in milliseconds on the store's clock.
#[derive(Debug)]
pub struct Schedule {
    /// The journal growth in bytes that triggers a snapshot when disk space is plentiful.
    journal_bytes: u64,
    /// The time after which a snapshot is due if anything has changed.
    interval: Duration,
    /// When the last snapshot attempt started.
    started_ms: u64,
    /// When the last snapshot attempt ended.
    ended_ms: u64,
    /// Whether the last snapshot attempt failed.
    has_failed: bool,
    /// When the files needed for recovery were last checked.
    checked_ms: u64,
    /// The journal bytes that the newest snapshot covers. They are purged only after the next snapshot, because
    /// recovery from the second newest snapshot still needs them.
    replaced_bytes: u64,
    /// Whether the system clock was changed again while the last snapshot was being taken.
    was_outdated: bool,
    /// The sizes in bytes of the two newest snapshots taken by this process, older first.
    snapshots_bytes: [u64; 2],
}

impl Schedule {
    /// Creates a schedule that takes a snapshot after `journal_bytes` of commits, or `interval` after the last snapshot
    /// or startup.
    pub fn new(journal_bytes: u64, interval: Duration, now_ms: u64) -> Schedule {
        Schedule {
            journal_bytes,
            interval,
            started_ms: now_ms,
            ended_ms: now_ms,
            has_failed: false,
            checked_ms: now_ms,
            replaced_bytes: 0,
            was_outdated: false,
            snapshots_bytes: [0; 2],
        }
    }

    /// Returns whether a snapshot should be taken now.
    pub fn is_due(&mut self, engine: &Engine, now_ms: u64) -> bool {
        let Some(durability) = engine.durability() else { return false };
        let since = |then_ms: u64| Duration::from_millis(now_ms.saturating_sub(then_ms));
        let account = &engine.journal().account;
        disk_usage::update(engine.parts(), engine.journal());
        let is_exceeded = account.is_exceeded();

        // Retry sooner on a full disk: if only the snapshot's journal tail did not fit, the next attempt may succeed.
        let pause = if durability.is_full || is_exceeded { RETRY_FULL } else { RETRY };
        let is_check_due = since(self.checked_ms) >= FILE_CHECK_INTERVAL;
        if is_check_due {
            self.checked_ms = now_ms;
        }
        let needs_repair = is_check_due && engine.lost_file().is_some() || engine.has_outdated_times();
        if durability.failure.is_some() || self.has_failed && since(self.ended_ms) < pause {
            return false;
        }

        // A member needs a new log entry for a new snapshot, whereas a standalone store makes an empty commit. An idle member
        // proposes that entry after each snapshot, so its first snapshot cannot wait for one.
        let can_advance =
            durability.journal_bytes > 0 || !engine.journal().is_member() || !account.has_taken_snapshot();
        if needs_repair || is_exceeded && can_advance || account.has_long_journal() {
            return true;
        }

        let new_bytes = durability.journal_bytes;
        let data_bytes = engine.parts().snapshot_bytes();
        // On a full disk, keep the time spent on snapshots proportional to the disk space that they free. Start
        // immediately if a snapshot would free more than a quarter of the data size. Otherwise wait first: for example,
        // twice the duration of the last snapshot if it would free an eighth.
        let shrunk_bytes = self.snapshots_bytes.iter().map(|bytes| bytes.saturating_sub(data_bytes)).sum::<u64>();
        let freed_bytes = new_bytes + self.replaced_bytes + shrunk_bytes;
        if durability.is_full && freed_bytes > 0 {
            let duration_ms = u128::from(self.ended_ms - self.started_ms);
            let delay_ms = duration_ms * u128::from(data_bytes / 4) / u128::from(freed_bytes);
            if freed_bytes > data_bytes / 4 || since(self.ended_ms).as_millis() >= delay_ms {
                return true;
            }
        }

        // With enough disk space, a snapshot only serves to shorten recovery.
        let threshold_bytes = self.journal_bytes.min(engine.disk_free_bytes() / 4).max(data_bytes);
        new_bytes > 0 && (new_bytes >= threshold_bytes || since(self.started_ms) >= self.interval)
    }

    /// Takes a snapshot, calling `should_continue` between slices of the scan. Returns `None` if `should_continue` returns
    /// `false` or another snapshot is in progress.
    ///
    /// Fails on a full disk or an I/O error. Panics if the store has no journal.
    pub fn take_snapshot(
        &mut self,
        engine: &Engine,
        worker: &mut Worker,
        should_continue: &dyn Fn() -> bool,
        now_ms: &dyn Fn() -> u64,
    ) -> Result<Option<SnapshotResult>, Error> {
        self.started_ms = now_ms();
        let replaced_bytes = engine.durability().map_or(0, |durability| durability.journal_bytes);
        disk_usage::update(engine.parts(), engine.journal());

        engine.journal().account.begin_snapshot();
        let result = make(engine, worker, should_continue, now_ms);
        engine.journal().account.end_snapshot(matches!(result, Ok(Some(_))));
        self.ended_ms = now_ms();
        self.has_failed = result.is_err();

        let is_outdated = engine.has_outdated_times();
        let was_outdated = std::mem::replace(&mut self.was_outdated, is_outdated);
        if is_outdated && (result.is_err() || was_outdated) {
            // Stop holding writers back for a snapshot with corrected expiries: the disk may stay full, or the clock
            // may keep changing. The next flush reports any journal failure.
            engine.parts().sequencer.clocks.waive_correction();
            let _ = engine.journal().publish_again(engine.parts());
        }

        if matches!(result, Ok(Some(_))) {
            self.replaced_bytes = replaced_bytes;
            self.snapshots_bytes = [self.snapshots_bytes[1], engine.parts().snapshot_bytes()];
        }
        result
    }
}

/// Takes a snapshot, which also replaces any lost files. If the journal tail that it needs is damaged or missing,
/// retries once with a snapshot that needs only later commits.
fn make(
    engine: &Engine,
    worker: &mut Worker,
    should_continue: &dyn Fn() -> bool,
    now_ms: &dyn Fn() -> u64,
) -> Result<Option<SnapshotResult>, Error> {
    let mut lost = engine.lost_file();
    let damage = lock(&engine.journal().damage).clone();
    if damage.as_ref().is_some_and(|(file, _)| engine.journal().is_active_segment(file)) {
        // Recovery would read the damaged segment from its beginning.
        engine.journal().leave_segment(engine.parts())?;
    }

    // On a full disk, the writer rotates by itself, and may be waiting for the space that this snapshot frees.
    if engine.exceeds_disk_budget() && !engine.journal().space.is_full() {
        // The current segment cannot be purged, and it may be sized for data that has been deleted.
        engine.journal().space.request_rotation();
        engine.flush(now_ms())?;
    }

    let mut result = try_to_make(engine, worker, should_continue, now_ms);
    match &result {
        Err(Error::Damaged { file, what, .. }) if !engine.journal().is_member() => {
            lost = Some((file.clone(), what.clone()));
            engine.journal().leave_segment(engine.parts())?;
            result = try_to_make(engine, worker, should_continue, now_ms);
        }
        // Either the segment was removed and the journal continues in a new one, or the leader changed.
        Err(Error::Gone { .. } | Error::LeadershipChanged) => {
            result = try_to_make(engine, worker, should_continue, now_ms)
        }
        _ => {}
    }

    if let Ok(Some(snapshot)) = &mut result {
        // Damage that was found during the snapshot needs another one.
        lock(&engine.journal().damage).take_if(|found| damage.as_ref() == Some(found));
        let damaged = &mut snapshot.purged.damaged;
        damaged.extend(lost.filter(|(file, _)| damaged.iter().all(|(other_file, _)| other_file != file)));
        if !damaged.is_empty() {
            // Damaged files must be gone after the next snapshots, so they are not kept for watches.
            watch_backlog::move_to_memory(engine.parts(), engine.journal(), snapshot.revision);
        }
    }
    result
}

fn try_to_make(
    engine: &Engine,
    worker: &mut Worker,
    should_continue: &dyn Fn() -> bool,
    now_ms: &dyn Fn() -> u64,
) -> Result<Option<SnapshotResult>, Error> {
    // Check the free disk space first. A snapshot that does not fit would take the space that the journal needs, and
    // then fail.
    let needed = engine.parts().snapshot_bytes();
    if needed > engine.disk_free_bytes() || !engine.journal().has_begun() {
        // A member's log is purged only through Raft, which may still send its entries to followers.
        if !engine.journal().is_member() {
            engine.purge()?;
        }
        return Err(Error::DiskFull { file: "a snapshot".to_owned(), needed });
    }

    let Some(mut run) = engine.begin_snapshot(worker)? else { return Ok(None) };
    while run.advance(worker, SLICE_BUCKETS)? {
        if !should_continue() {
            return Ok(None);
        }
    }
    run.finish(now_ms()).map(Some)
}
