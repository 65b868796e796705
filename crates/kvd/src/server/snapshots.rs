//! The thread that makes snapshots: when one is due, which the engine's schedule knows, and when someone asks. In slices, with
//! other threads' turns between them. Owns who asks, and what they are told.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, anyhow};
use kvd_engine::{Engine, Schedule, Snapshotted};
use kvd_journal::Error;
use tokio::sync::watch;
use tracing::{Span, info, warn};

use super::pace::Pace;
use super::shared::Shared;
use crate::config::Durability;

/// How often it is looked whether one is due.
const PERIOD: Duration = Duration::from_secs(1);

/// The same while the journal grows: it can fill a disk within seconds.
const PERIOD_IN_USE: Duration = Duration::from_millis(100);

/// A snapshot is paced until the journal has grown by so much.
const PACED_GROWTH_BYTES: u64 = 4 << 20;

/// Why there is no snapshot when the server ends meanwhile.
const STOPPED: &str = "the server is being stopped";

/// What is wrong on disk after the system clock was set.
const OUTDATED: &str = "the disk has times to live of before the system clock was set";

/// The thread. It ends when it is told to, if need be in the middle of a snapshot, which is gone then.
pub(super) struct Snapshots {
    shared: Arc<Shared>,
    is_ending: Arc<AtomicBool>,
    thread: JoinHandle<anyhow::Result<()>>,
}

impl Snapshots {
    /// Starts the thread.
    ///
    /// # Errors
    /// The system gives no thread.
    pub(super) fn start(shared: &Arc<Shared>, durability: Durability) -> anyhow::Result<Snapshots> {
        let is_ending = Arc::new(AtomicBool::new(false));
        let (beside, ending) = (Arc::clone(shared), Arc::clone(&is_ending));
        let span = Span::current();
        let work = move || span.in_scope(|| run(&beside, durability, &ending));
        let thread = std::thread::Builder::new().name("kvd-snapshots".into()).spawn(work);
        Ok(Snapshots { shared: Arc::clone(shared), is_ending, thread: thread.context("starting a thread")? })
    }

    /// Ends the thread.
    ///
    /// # Errors
    /// It panicked, or the disk lacks what could not be put back.
    pub(super) fn end(self) -> anyhow::Result<()> {
        self.is_ending.store(true, Ordering::Release); // pairs with the load in `run`
        self.shared.inside.snapshots.ask();
        self.thread.join().map_err(|_| anyhow!("the snapshots' thread panicked")).flatten()
    }
}

fn run(shared: &Shared, durability: Durability, is_ending: &AtomicBool) -> anyhow::Result<()> {
    let (engine, clock) = (&shared.inside.opened().engine, &shared.inside.opened().clock);
    let mut schedule =
        Schedule::new(durability.snapshot_journal_bytes, durability.snapshot_interval, clock.elapsed_ms());
    let (mut seen_bytes, mut last_failure) = (0, None);
    // Acquire: pairs with the store in `end`.
    let is_ending = || is_ending.load(Ordering::Acquire);
    let goes_on = |pace: Option<&Pace>| {
        pace.map_or_else(std::thread::yield_now, Pace::rest);
        !is_ending()
    };
    loop {
        let journal_bytes = engine.durability().map_or(0, |durability| durability.journal_bytes);
        let has_grown = std::mem::replace(&mut seen_bytes, journal_bytes) != journal_bytes;
        let asked = shared.inside.snapshots.wait(if has_grown { PERIOD_IN_USE } else { PERIOD });
        let is_last = is_ending();
        let mut has_lost = false;
        if is_last {
            // What the disk has lost is only here, and soon nowhere.
            match engine.lost_file() {
                Some((file, what)) => {
                    has_lost = true;
                    warn!("{file}: {what}; the server ends when a snapshot has that");
                }
                None if engine.has_outdated_times() => {
                    info!("{OUTDATED}; the server ends when a snapshot has them right")
                }
                None => return Ok(()),
            }
        }
        let is_outgrown = shared.inside.snapshots.take_outgrown(engine);
        if !is_last && asked.is_none() && !is_outgrown && !schedule.is_due(engine, clock.elapsed_ms()) {
            continue;
        }
        // The replicas of a node are due at about one time.
        let is_paced =
            shared.partition.is_some() && asked.is_none_or(|ticket| shared.inside.snapshots.is_paced(ticket));
        let turn = shared.snapshot_turn.take(!is_paced || is_last || !has_time(engine, journal_bytes));
        let pace = is_paced.then(Pace::begin);
        let pace = || pace.as_ref().filter(|_| has_time(engine, journal_bytes) && !shared.snapshot_turn.is_urgent());
        let begun = Instant::now();
        let make =
            || schedule.make(engine, &mut engine.worker(), &|| is_last || goes_on(pace()), &|| clock.elapsed_ms());
        let made = shared.inside.snapshots.while_made(asked, make);
        drop(turn);
        let failure = made.as_ref().err().map(Error::to_string);
        let is_known = failure == last_failure;
        last_failure = failure;
        match made {
            Ok(Some(made)) => {
                let took_ms = begun.elapsed().as_millis() as u64;
                let removed = made.purged.removed.len();
                info!(revision = made.revision.0, took_ms, removed, "a snapshot is made");
                if let Some(member) = shared.member() {
                    member.snapshot_made();
                }
                for (file, what) in made.purged.damaged {
                    warn!("{file}: {what}; the store has it all, and two newer snapshots take its place");
                }
            }
            Ok(None) => {}
            Err(_) if is_known && asked.is_none() => {}
            // Of a member that no longer leads: the next one has it.
            Err(Error::TakenBack) => info!("no snapshot: another member leads now"),
            Err(error) => warn!("no snapshot: {error}"),
        }
        if last_failure.is_some() && engine.has_outdated_times() {
            warn!("{OUTDATED}: until there is a snapshot, a start lets keys go too early or too late");
        }
        if is_last {
            return match last_failure {
                Some(failure) if has_lost => {
                    Err(anyhow!("the disk lacks files that a start needs, and can't take a snapshot: {failure}"))
                }
                _ => Ok(()),
            };
        }
    }
}

/// Whether a snapshot may stay slow that became due when the journal had so many bytes.
fn has_time(engine: &Engine, journal_bytes: u64) -> bool {
    engine.durability().is_some_and(|now| now.pause.is_none() && now.journal_bytes < journal_bytes + PACED_GROWTH_BYTES)
}

/// Whether a start could load what there is.
fn fits(engine: &Engine) -> bool {
    engine.memory_limit().is_none_or(|(max, _)| engine.stats().totals.memory_bytes() <= max)
}

/// Who asks for a snapshot, and the newest one: between those who ask and the thread.
pub(super) struct Asked {
    /// The newest request, and the newest that the thread has taken up.
    tickets: Mutex<Tickets>,
    is_asked: Condvar,
    outcome: watch::Sender<Outcome>,
    /// The limit on memory was lowered since the newest snapshot, which may have more than a start may load: another is due as
    /// soon as the data fits.
    is_outgrown: AtomicBool,
}

/// Requests for snapshots, numbered from 1.
#[derive(Default)]
struct Tickets {
    asked: u64,
    begun: u64,
    /// The newest one that is in no hurry.
    paced: u64,
}

/// What became of the newest snapshot.
#[derive(Clone, Debug)]
pub(super) struct Outcome {
    /// All requests up to this one have got theirs.
    ticket: u64,
    /// Whether one is being made now.
    is_under_way: bool,
    /// The server is being stopped: nobody waits any more.
    is_ending: bool,
    /// When the last one that was made was, by the wall clock in ms since 1970; the start of the process before the first.
    pub(super) made_ms: u64,
    /// Why the newest attempt made none.
    pub(super) failure: Option<String>,
}

impl Asked {
    pub(super) fn new() -> Asked {
        let outcome = Outcome { ticket: 0, is_under_way: false, is_ending: false, made_ms: wall_ms(), failure: None };
        let (is_asked, is_outgrown) = (Condvar::new(), AtomicBool::new(false));
        Asked { tickets: Mutex::default(), is_asked, outcome: watch::Sender::new(outcome), is_outgrown }
    }

    /// Has one made that begins after now. Returns what to wait for.
    pub(super) fn ask(&self) -> u64 {
        self.next_ticket(false)
    }

    /// The same for one that is made slowly, beside clients.
    pub(super) fn ask_paced(&self) -> u64 {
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

    /// A start may load less from now on.
    pub(super) fn limit_is_lowered(&self) {
        self.is_outgrown.store(true, Ordering::Release); // pairs with the swap in `take_outgrown`
    }

    /// Whether a snapshot is due for that. Said once: one that fails is tried again as late as any other.
    fn take_outgrown(&self, engine: &Engine) -> bool {
        // Before the look at the data: a limit that is lowered meanwhile counts again. Acquire: pairs with `limit_is_lowered`.
        let is_outgrown = self.is_outgrown.swap(false, Ordering::Acquire);
        let fits = !is_outgrown || fits(engine);
        if !fits {
            self.limit_is_lowered();
        }
        is_outgrown && fits
    }

    /// Waits for the outcome of what was asked for.
    ///
    /// # Errors
    /// Why there is none.
    pub(super) async fn made(&self, ticket: u64) -> Result<(), String> {
        let mut outcomes = self.outcome.subscribe();
        let outcome = outcomes.wait_for(|outcome| outcome.ticket >= ticket || outcome.is_ending).await;
        let failure = match outcome {
            Ok(outcome) if outcome.ticket >= ticket => outcome.failure.clone(),
            _ => Some(STOPPED.to_owned()),
        };
        failure.map_or(Ok(()), Err)
    }

    /// The server is being stopped: who waits is told so.
    pub(super) fn end_waiting(&self) {
        self.outcome.send_modify(|outcome| outcome.is_ending = true);
    }

    /// What became of the newest one.
    pub(super) fn last(&self) -> Outcome {
        self.outcome.borrow().clone()
    }

    /// Whether one is being made now.
    pub(super) fn is_under_way(&self) -> bool {
        self.outcome.borrow().is_under_way
    }

    /// Waits until someone asks, for `timeout` at most. Returns the newest request.
    fn wait(&self, timeout: Duration) -> Option<u64> {
        let waited =
            self.is_asked.wait_timeout_while(self.tickets(), timeout, |tickets| tickets.asked == tickets.begun);
        let mut tickets = waited.unwrap_or_else(PoisonError::into_inner).0;
        let is_new = tickets.asked > tickets.begun;
        tickets.begun = tickets.asked;
        is_new.then_some(tickets.begun)
    }

    /// Tells what becomes of a snapshot, and to whom.
    fn while_made(
        &self,
        asked: Option<u64>,
        make: impl FnOnce() -> Result<Option<Snapshotted>, Error>,
    ) -> Result<Option<Snapshotted>, Error> {
        self.outcome.send_modify(|outcome| outcome.is_under_way = true);
        let made = make();
        self.outcome.send_modify(|outcome| {
            outcome.is_under_way = false;
            outcome.ticket = asked.unwrap_or(outcome.ticket);
            match &made {
                Ok(Some(_)) => (outcome.made_ms, outcome.failure) = (wall_ms(), None),
                Ok(None) => outcome.failure = Some(STOPPED.to_owned()),
                Err(error) => outcome.failure = Some(error.to_string()),
            }
        });
        made
    }

    /// They are whole between any two statements.
    fn tickets(&self) -> MutexGuard<'_, Tickets> {
        self.tickets.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// For people: no order depends on it.
fn wall_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |wall| wall.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn who_waits_for_a_snapshot_is_told_when_the_server_stops() {
        let asked = Asked::new();
        let (before, after) = (asked.ask(), asked.ask());
        asked.while_made(Some(before), || Err(Error::Closed)).unwrap_err();
        asked.end_waiting();
        assert_eq!(asked.made(before).await, Err(Error::Closed.to_string()), "what has become of it");
        assert_eq!(asked.made(after).await, Err(STOPPED.to_owned()));
    }
}
