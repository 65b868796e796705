//! The thread that takes snapshots, on the engine's schedule or on request. It works in slices and yields to other
//! threads between them.

use std::time::{Duration, Instant};

use anyhow::anyhow;
use kvd_config::Durability;
use kvd_engine::{Engine, Schedule};
use kvd_journal::Error;
use tracing::{info, warn};

use super::helper::Stop;
use super::storage::Storage;
use super::throttle::Throttle;
use crate::timing::{SNAPSHOTS, micros};

/// The interval between checks for a due snapshot.
const PERIOD: Duration = Duration::from_secs(1);

/// The check interval while the journal is growing, because it can fill a disk within seconds.
const PERIOD_IN_USE: Duration = Duration::from_millis(100);

/// A snapshot stops being throttled once the journal has grown by this much.
const PACED_GROWTH_BYTES: u64 = 4 << 20;

/// The start of log messages about stale TTLs after a system clock jump.
const OUTDATED: &str = "the TTLs on disk predate a change of the system clock";

/// A function that is called after each snapshot.
pub(crate) type OnSnapshot = Box<dyn Fn() + Send>;

/// Takes snapshots until the thread is stopped, which discards any snapshot in progress. Fails if data files are missing and a
/// final snapshot could not replace them.
pub(super) fn run(
    storage: &Storage,
    durability: Durability,
    on_snapshot: Option<OnSnapshot>,
    stop: &Stop,
) -> anyhow::Result<()> {
    let (engine, clock) = (&storage.engine, &storage.clock);
    let mut schedule =
        Schedule::new(durability.snapshot_journal_bytes, durability.snapshot_interval, clock.elapsed_ms());
    let (mut seen_bytes, mut last_failure) = (0, None);
    let continues = |pace: Option<&Throttle>| {
        pace.map_or_else(std::thread::yield_now, Throttle::pause);
        !stop.is_set()
    };
    loop {
        let journal_bytes = engine.durability().map_or(0, |durability| durability.journal_bytes);
        let has_grown = std::mem::replace(&mut seen_bytes, journal_bytes) != journal_bytes;
        let asked = storage.snapshots.wait(if has_grown { PERIOD_IN_USE } else { PERIOD });
        let is_last = stop.is_set();
        let mut has_lost = false;
        if is_last {
            // Data from a lost file now exists only in memory, so take a final snapshot before exiting.
            match engine.lost_file() {
                Some((file, what)) => {
                    has_lost = true;
                    warn!("{file}: {what}; taking a snapshot before exiting to preserve the data");
                }
                None if engine.has_outdated_times() => {
                    info!("{OUTDATED}; taking a snapshot before exiting to correct them")
                }
                None => return Ok(()),
            }
        }
        let is_outgrown = storage.snapshots.take_outgrown(engine);
        if !is_last && asked.is_none() && !is_outgrown && !schedule.is_due(engine, clock.elapsed_ms()) {
            continue;
        }
        // Throttle the snapshots of replicas, because those on one node become due at about the same time.
        let is_paced = storage.partition.is_some() && asked.is_none_or(|ticket| storage.snapshots.is_paced(ticket));
        let turn = storage.snapshot_lock.take(!is_paced || is_last || !may_throttle(engine, journal_bytes));
        let pace = is_paced.then(Throttle::begin);
        let pace =
            || pace.as_ref().filter(|_| may_throttle(engine, journal_bytes) && !storage.snapshot_lock.is_urgent());
        let begun = Instant::now();
        let make = || {
            let (may_continue, now_ms) = (|| is_last || continues(pace()), || clock.elapsed_ms());
            let made = schedule.take_snapshot(engine, &mut engine.worker(), &may_continue, &now_ms);
            if let Ok(Some(_)) = made {
                SNAPSHOTS.record(micros(begun.elapsed()), 1);
            }
            made
        };
        let made = storage.snapshots.while_made(asked, make);
        drop(turn);
        kvd_alloc::release_unused(false);
        let failure = made.as_ref().err().map(Error::to_string);
        let is_known = failure == last_failure;
        last_failure = failure;
        match made {
            Ok(Some(made)) => {
                let took_ms = begun.elapsed().as_millis() as u64;
                let removed = made.purged.removed.len();
                info!(revision = made.revision.0, took_ms, removed, "took a snapshot");
                on_snapshot.iter().for_each(|on_snapshot| on_snapshot());
                for (file, what) in made.purged.damaged {
                    warn!("{file}: {what}; no data is lost, and two newer snapshots will replace the file");
                }
            }
            Ok(None) => {}
            Err(_) if is_known && asked.is_none() => {}
            // This member lost leadership and discarded uncommitted changes that the snapshot included.
            Err(Error::LeadershipChanged) => info!("cannot take a snapshot: the leader has changed"),
            Err(error) => warn!("cannot take a snapshot: {error}"),
        }
        if last_failure.is_some() && engine.has_outdated_times() {
            warn!("{OUTDATED}: until a snapshot succeeds, keys can expire too early or too late after a restart");
        }
        if is_last {
            return match last_failure {
                Some(failure) if has_lost => Err(anyhow!(
                    "files needed for the next start are missing, and the snapshot to replace them \
                         failed, so data can be lost: {failure}"
                )),
                _ => Ok(()),
            };
        }
    }
}

/// Returns whether a snapshot may remain throttled. `journal_bytes` is the journal's size when the snapshot became due.
fn may_throttle(engine: &Engine, journal_bytes: u64) -> bool {
    engine.durability().is_some_and(|now| now.pause.is_none() && now.journal_bytes < journal_bytes + PACED_GROWTH_BYTES)
}
