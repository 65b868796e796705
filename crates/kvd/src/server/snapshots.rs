//! The thread that takes snapshots, on the engine's schedule or on request. It works in slices and yields to other
//! threads between them. This module also tracks snapshot requests and reports their results.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, anyhow};
use kvd_engine::{Engine, Schedule, SnapshotResult};
use kvd_journal::Error;
use tokio::sync::watch;
use tracing::{Span, info, warn};

use super::state::ServerState;
use super::throttle::Throttle;
use kvd_config::Durability;

/// The interval between checks for a due snapshot.
const PERIOD: Duration = Duration::from_secs(1);

/// The check interval while the journal is growing, because it can fill a disk within seconds.
const PERIOD_IN_USE: Duration = Duration::from_millis(100);

/// A snapshot stops being throttled once the journal has grown by this much.
const PACED_GROWTH_BYTES: u64 = 4 << 20;

/// The error for a snapshot that was interrupted by shutdown.
const STOPPED: &str = "the server is being stopped";

/// The start of log messages about stale TTLs after a system clock jump.
const OUTDATED: &str = "the TTLs on disk predate a change of the system clock";

/// A handle to the snapshot thread. Stopping the thread discards any snapshot in progress.
pub(super) struct Snapshots {
    shared: Arc<ServerState>,
    is_ending: Arc<AtomicBool>,
    thread: JoinHandle<anyhow::Result<()>>,
}

impl Snapshots {
    pub(super) fn start(shared: &Arc<ServerState>, durability: Durability) -> anyhow::Result<Snapshots> {
        let is_ending = Arc::new(AtomicBool::new(false));
        let (beside, ending) = (Arc::clone(shared), Arc::clone(&is_ending));
        let span = Span::current();
        let work = move || span.in_scope(|| run(&beside, durability, &ending));
        let thread = std::thread::Builder::new().name("kvd-snapshots".into()).spawn(work);
        Ok(Snapshots { shared: Arc::clone(shared), is_ending, thread: thread.context("cannot start a thread")? })
    }

    /// Stops the thread. Fails if data files are missing and a final snapshot could not replace them.
    pub(super) fn stop(self) -> anyhow::Result<()> {
        self.is_ending.store(true, Ordering::Release); // Release: pairs with the load in `run`
        self.shared.resources.snapshots.request();
        self.thread.join().map_err(|_| anyhow!("the snapshot thread panicked")).flatten()
    }
}

fn run(shared: &ServerState, durability: Durability, is_ending: &AtomicBool) -> anyhow::Result<()> {
    let (engine, clock) = (&shared.resources.opened().engine, &shared.resources.opened().clock);
    let mut schedule =
        Schedule::new(durability.snapshot_journal_bytes, durability.snapshot_interval, clock.elapsed_ms());
    let (mut seen_bytes, mut last_failure) = (0, None);
    // Acquire: pairs with the atomic store in `stop`.
    let is_ending = || is_ending.load(Ordering::Acquire);
    let goes_on = |pace: Option<&Throttle>| {
        pace.map_or_else(std::thread::yield_now, Throttle::pause);
        !is_ending()
    };
    loop {
        let journal_bytes = engine.durability().map_or(0, |durability| durability.journal_bytes);
        let has_grown = std::mem::replace(&mut seen_bytes, journal_bytes) != journal_bytes;
        let asked = shared.resources.snapshots.wait(if has_grown { PERIOD_IN_USE } else { PERIOD });
        let is_last = is_ending();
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
        let is_outgrown = shared.resources.snapshots.take_outgrown(engine);
        if !is_last && asked.is_none() && !is_outgrown && !schedule.is_due(engine, clock.elapsed_ms()) {
            continue;
        }
        // Throttle the snapshots of replicas, because those on one node become due at about the same time.
        let is_paced =
            shared.partition.is_some() && asked.is_none_or(|ticket| shared.resources.snapshots.is_paced(ticket));
        let turn = shared.snapshot_lock.take(!is_paced || is_last || !may_throttle(engine, journal_bytes));
        let pace = is_paced.then(Throttle::begin);
        let pace =
            || pace.as_ref().filter(|_| may_throttle(engine, journal_bytes) && !shared.snapshot_lock.is_urgent());
        let begun = Instant::now();
        let make = || {
            schedule.take_snapshot(engine, &mut engine.worker(), &|| is_last || goes_on(pace()), &|| clock.elapsed_ms())
        };
        let made = shared.resources.snapshots.while_made(asked, make);
        drop(turn);
        let failure = made.as_ref().err().map(Error::to_string);
        let is_known = failure == last_failure;
        last_failure = failure;
        match made {
            Ok(Some(made)) => {
                let took_ms = begun.elapsed().as_millis() as u64;
                let removed = made.purged.removed.len();
                info!(revision = made.revision.0, took_ms, removed, "took a snapshot");
                if let Some(member) = shared.member() {
                    member.snapshot_made();
                }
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

/// Returns whether the current data fits within the memory limit, so that a restart could load it.
fn fits(engine: &Engine) -> bool {
    engine.memory_limit().is_none_or(|(max, _)| engine.stats().totals.memory_bytes() <= max)
}

/// Snapshot requests and the latest result, shared between requesters and the snapshot thread.
pub(super) struct SnapshotRequests {
    /// The latest request, and the latest request that the thread has started.
    tickets: Mutex<Tickets>,
    is_asked: Condvar,
    outcome: watch::Sender<Outcome>,
    /// Set if the memory limit was lowered after the latest snapshot, which may now be too large to load. A new
    /// snapshot is due as soon as the data fits.
    is_outgrown: AtomicBool,
}

/// Sequence numbers of snapshot requests, starting at 1.
#[derive(Default)]
struct Tickets {
    asked: u64,
    begun: u64,
    /// The latest request for a throttled snapshot.
    paced: u64,
}

/// The status of the latest snapshot.
#[derive(Clone, Debug)]
pub(super) struct Outcome {
    /// All requests up to this number have completed.
    ticket: u64,
    /// Whether a snapshot is in progress.
    is_in_progress: bool,
    /// Set at shutdown to release all waiters.
    is_ending: bool,
    /// The time of the last successful snapshot, in milliseconds since 1970. Initially the start time of the process.
    pub(super) made_ms: u64,
    /// The error of the latest attempt, if it failed.
    pub(super) failure: Option<String>,
}

impl SnapshotRequests {
    pub(super) fn new() -> SnapshotRequests {
        let outcome = Outcome { ticket: 0, is_in_progress: false, is_ending: false, made_ms: wall_ms(), failure: None };
        let (is_asked, is_outgrown) = (Condvar::new(), AtomicBool::new(false));
        SnapshotRequests { tickets: Mutex::default(), is_asked, outcome: watch::Sender::new(outcome), is_outgrown }
    }

    /// Requests a snapshot that starts after this call. Returns the request number to wait for.
    pub(super) fn request(&self) -> u64 {
        self.next_ticket(false)
    }

    /// Requests a throttled snapshot, which interferes less with clients.
    pub(super) fn request_throttled(&self) -> u64 {
        self.next_ticket(true)
    }

    fn is_paced(&self, ticket: u64) -> bool {
        self.tickets().paced == ticket
    }

    fn next_ticket(&self, is_paced: bool) -> u64 {
        let mut tickets = self.tickets();
        tickets.asked += 1;
        let ticket = tickets.asked;
        if is_paced {
            tickets.paced = ticket;
        }
        drop(tickets);
        self.is_asked.notify_all();
        ticket
    }

    /// Records that the memory limit was lowered, so the latest snapshot may be too large to load.
    pub(super) fn limit_is_lowered(&self) {
        self.is_outgrown.store(true, Ordering::Release); // Release: pairs with the swap in `take_outgrown`
    }

    /// Returns whether a snapshot is due because the memory limit was lowered. It returns `true` only once, so a failed
    /// snapshot is retried on the normal schedule.
    fn take_outgrown(&self, engine: &Engine) -> bool {
        // Acquire: pairs with `limit_is_lowered`. Clear the flag before checking the data, so that a concurrent change
        // is not missed.
        let is_outgrown = self.is_outgrown.swap(false, Ordering::Acquire);
        let fits = !is_outgrown || fits(engine);
        if !fits {
            self.limit_is_lowered();
        }
        is_outgrown && fits
    }

    /// Waits for the result of a snapshot request.
    pub(super) async fn wait_for_result(&self, ticket: u64) -> Result<(), String> {
        let mut outcomes = self.outcome.subscribe();
        let outcome = outcomes.wait_for(|outcome| outcome.ticket >= ticket || outcome.is_ending).await;
        let failure = match outcome {
            Ok(outcome) if outcome.ticket >= ticket => outcome.failure.clone(),
            _ => Some(STOPPED.to_owned()),
        };
        failure.map_or(Ok(()), Err)
    }

    /// Fails all pending waits at shutdown.
    pub(super) fn end_waiting(&self) {
        self.outcome.send_modify(|outcome| outcome.is_ending = true);
    }

    /// Returns the status of the latest snapshot.
    pub(super) fn last(&self) -> Outcome {
        self.outcome.borrow().clone()
    }

    pub(super) fn is_in_progress(&self) -> bool {
        self.outcome.borrow().is_in_progress
    }

    /// Waits up to `timeout` for a new request, and returns the latest request number.
    fn wait(&self, timeout: Duration) -> Option<u64> {
        let waited =
            self.is_asked.wait_timeout_while(self.tickets(), timeout, |tickets| tickets.asked == tickets.begun);
        let mut tickets = waited.unwrap_or_else(PoisonError::into_inner).0;
        let is_new = tickets.asked > tickets.begun;
        tickets.begun = tickets.asked;
        is_new.then_some(tickets.begun)
    }

    /// Runs `make`, and publishes its progress and result to waiters.
    fn while_made(
        &self,
        asked: Option<u64>,
        make: impl FnOnce() -> Result<Option<SnapshotResult>, Error>,
    ) -> Result<Option<SnapshotResult>, Error> {
        self.outcome.send_modify(|outcome| outcome.is_in_progress = true);
        let made = make();
        self.outcome.send_modify(|outcome| {
            outcome.is_in_progress = false;
            outcome.ticket = asked.unwrap_or(outcome.ticket);
            match &made {
                Ok(Some(_)) => (outcome.made_ms, outcome.failure) = (wall_ms(), None),
                Ok(None) => outcome.failure = Some(STOPPED.to_owned()),
                Err(error) => outcome.failure = Some(error.to_string()),
            }
        });
        made
    }

    /// Locks the counters. Poisoning is ignored because they are always consistent.
    fn tickets(&self) -> MutexGuard<'_, Tickets> {
        self.tickets.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the system time in milliseconds since 1970. It is only displayed, never used for ordering.
fn wall_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |wall| wall.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn shutdown_releases_snapshot_waiters() {
        let asked = SnapshotRequests::new();
        let (before, after) = (asked.request(), asked.request());
        asked.while_made(Some(before), || Err(Error::Closed)).unwrap_err();
        asked.end_waiting();
        assert_eq!(
            asked.wait_for_result(before).await,
            Err(Error::Closed.to_string()),
            "a completed request keeps its result"
        );
        assert_eq!(asked.wait_for_result(after).await, Err(STOPPED.to_owned()));
    }
}
