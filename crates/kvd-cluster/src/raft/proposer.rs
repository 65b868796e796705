//! The task that proposes the leader's commits to Raft in batches. `applier` builds the batches and tracks leadership.
//!
//! Between distant members, several batches are in flight (see `rounds`). Each continues the revisions of the previous one, so
//! the log must never have a batch without its predecessor:
//!
//! - A batch is proposed only after Raft has appended the previous one, and only in the term of the leadership.
//! - If a batch fails or misses its deadline, the leader steps down, which discards all later batches too.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use kvd_engine::Engine;
use kvd_failpoints::failpoint;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::Fatal;
use openraft::raft::{WriteOption, WriteResult};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Sleep;
use tracing::{debug, warn};

use crate::protocol::types::{LogId, Outcome, Proposal, Types};
use crate::raft::applier::LogApplier;
use crate::raft::config::Settings;
use crate::raft::heartbeats::Heartbeats;
use crate::raft::leader::Role;
use crate::raft::machine::Raft;
use crate::runtime::load::Load;
use crate::runtime::offload::offload;
use crate::runtime::rounds::{Finished, Rounds};
use crate::runtime::throttle::wait_for_snapshots;
use crate::runtime::ticks::{next_tick, next_tick_at};

/// How often the leader advances the store's clock while keys can expire and the group is not quiescent.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How often the leader otherwise checks that it still has a quorum.
const QUORUM_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The polling interval on a follower and in a quiescent group. Every event that matters there wakes the task earlier.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Collecting this many commits into a batch takes long enough to delay the runtime's other tasks.
const MANY_COMMITS: u64 = 4_096;

/// How long a small batch may take to commit, and a command may wait for a time grant. Followers can respond to heartbeats
/// without accepting entries, so only this limit guarantees that every write gets a response.
pub(crate) const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The number of bytes for which a batch gets another second to commit.
const COMMIT_BYTES_PER_SECOND: u64 = 4 << 20;

/// Returns the time limit of a batch. It grows with the batch, so that a large value does not depose a healthy leader.
fn commit_timeout(proposals: &[Proposal]) -> Duration {
    let bytes: u64 = proposals.iter().map(|proposal| proposal.encoded.size().bytes() as u64).sum();
    COMMIT_TIMEOUT + Duration::from_secs(bytes / COMMIT_BYTES_PER_SECOND)
}

/// The decision of the leader after a step of the proposer.
#[derive(Clone, Copy, PartialEq, Eq)]
#[must_use]
enum Verdict {
    Continue,
    StepDown,
}

/// The event that ends a wait while batches are in flight.
enum Event {
    /// The oldest batch has ended.
    Finished(Finished),
    /// More commits are queued, or the queued ones may now be proposed.
    Commits,
    /// The polling interval has passed, or this member's role in Raft has changed.
    Poll,
}

struct Proposer {
    applier: Arc<LogApplier>,
    engine: Engine,
    raft: Raft,
    heartbeats: Arc<Heartbeats>,
    load: Arc<Load>,
    settings: Settings,
    /// When the leader last checked its quorum.
    checked: Instant,
    batches: Rounds<BoxFuture<'static, bool>>,
    /// The applier's generation in which `batches` has measured the round trip.
    generation: u64,
    /// The last entry of the newest batch in flight.
    newest: Option<Proposal>,
    wakeups: Wakeups,
}

/// The events that end every wait of the proposer.
struct Wakeups {
    /// One timer serves all batches, because setting an earlier timer can cost a system call.
    timer: Pin<Box<Sleep>>,
    /// Reports elections. `None` once Raft has stopped.
    roles: Option<watch::Receiver<Role>>,
}

/// Spawns the task, which runs until it is aborted.
pub(crate) fn spawn(
    applier: &Arc<LogApplier>,
    engine: &Engine,
    raft: &Raft,
    heartbeats: &Arc<Heartbeats>,
    roles: watch::Receiver<Role>,
    load: Arc<Load>,
    settings: Settings,
) -> JoinHandle<()> {
    let proposer = Proposer {
        applier: Arc::clone(applier),
        engine: engine.clone(),
        raft: raft.clone(),
        heartbeats: Arc::clone(heartbeats),
        load,
        settings,
        checked: Instant::now(),
        batches: Rounds::default(),
        generation: 0,
        newest: None,
        wakeups: Wakeups { timer: Box::pin(next_tick(POLL_INTERVAL)), roles: Some(roles) },
    };
    tokio::spawn(proposer.run())
}

impl Proposer {
    async fn run(mut self) {
        loop {
            if self.applier.current_leadership().is_none() {
                self.follow().await;
            } else if self.lead().await == Verdict::StepDown {
                self.applier.step_down();
            }
        }
    }

    /// Waits for commits, and replicates batches until none is in flight.
    async fn lead(&mut self) -> Verdict {
        let interval = if self.heartbeats.is_quiescent() { IDLE_POLL_INTERVAL } else { self.poll_interval() };
        let is_woken = self.applier.time.needs_entry()
            || self.wakeups.wait(self.engine.commits_queued(1), interval).await.is_some();
        self.applier.time.refresh();

        // Most ticks only advance the clock.
        let is_tick = !is_woken && self.wakeups.timer.is_elapsed() && self.checked.elapsed() < QUORUM_POLL_INTERVAL / 2;
        if is_tick && !self.applier.time.needs_entry() {
            return Verdict::Continue;
        }

        self.checked = Instant::now();
        match self.next_batch().await {
            Some(proposals) => self.replicate(proposals).await,
            None if self.heartbeats.has_quorum() && self.applier.time.waited() <= COMMIT_TIMEOUT => Verdict::Continue,
            None => Verdict::StepDown,
        }
    }

    /// Starts a leadership period if this member may, and otherwise waits.
    async fn follow(&mut self) {
        // If no randomness is available, the next iteration retries.
        if self.may_open()
            && let Ok(awaited) = getrandom::u64()
        {
            // The leadership period begins when this entry is applied.
            let entry = self.applier.prepare_leadership(awaited);
            if self.replicate(vec![Proposal::new(entry.entry([]), None)]).await == Verdict::StepDown {
                self.applier.step_down();
            }
        }

        if self.applier.current_leadership().is_none() {
            // Do not wake on commits: on a follower they come from the leader.
            let is_elected = self.raft.server_metrics().borrow_watched().state.is_leader();
            let interval = if is_elected { POLL_INTERVAL } else { IDLE_POLL_INTERVAL };
            self.wakeups.wait(self.engine.commits_queued(u32::MAX), interval).await;
        }
    }

    /// Returns the polling interval of a leader that is not quiescent.
    fn poll_interval(&self) -> Duration {
        if self.engine.has_expiries() { POLL_INTERVAL } else { QUORUM_POLL_INTERVAL }
    }

    fn may_open(&self) -> bool {
        let is_unused = Arc::strong_count(&self.applier.unfinished) == 1;
        self.heartbeats.has_quorum() && is_unused && !self.applier.is_ending() && self.applier.time.may_lead()
    }

    async fn next_batch(&mut self) -> Option<Vec<Proposal>> {
        wait_for_snapshots(&self.engine, self.settings.election_timeout / 2).await;

        let collect = || self.applier.next_batch(self.batches.count() == 0);
        if self.engine.unsealed_commits() >= MANY_COMMITS { offload(collect) } else { collect() }
    }

    /// Proposes a batch, and further ones that overlap it, until none is in flight. The leader continues only if all of them
    /// commit and take effect.
    async fn replicate(&mut self, proposals: Vec<Proposal>) -> Verdict {
        // The distance to a quorum depends on the members.
        let generation = self.applier.generation();
        if std::mem::replace(&mut self.generation, generation) != generation {
            self.batches = Rounds::default();
        }

        let load = Arc::clone(&self.load);
        let _in_flight = load.begin();

        let mut verdict = self.propose(proposals).await;
        while verdict == Verdict::Continue && self.batches.count() > 0 {
            verdict = self.advance().await;
        }

        self.batches.clear();
        self.newest = None;
        verdict
    }

    /// Passes a batch to Raft.
    async fn propose(&mut self, proposals: Vec<Proposal>) -> Verdict {
        let leadership = self.applier.current_leadership();
        // Time grants must not count as use, or a group with expiring keys would never become quiescent.
        if leadership.is_some() && !self.applier.has_invisible_commits() {
            self.heartbeats.renew_lease().await;
        } else {
            self.heartbeats.prepare_write().await;
        }

        if let Some(round_trip) = self.heartbeats.quorum_round_trip() {
            self.batches.note_round_trip(round_trip);
        }

        let is_overlapping = self.batches.count() > 0;
        let option = match leadership {
            Some(_) if self.batches.count() == 1 && failpoint!(SecondBatchRejected | ProposedAfterRejection) => {
                in_term(0)
            }
            Some(leadership) => in_term(leadership.term),
            None if is_overlapping => return Verdict::StepDown,
            None => WriteOption::default(),
        };

        let timeout = commit_timeout(&proposals);
        self.newest = proposals.last().cloned();
        match self.raft.client_write_many(proposals, option).await {
            Ok(written) => self.batches.start_with_timeout(Box::pin(wait_committed(written)), timeout),
            Err(error) => {
                debug!("a batch was rejected: {error}");
                return Verdict::StepDown;
            }
        }

        if is_overlapping {
            (self.settings.on_overlap)();
        }
        Verdict::Continue
    }

    /// Proposes the next batch if it is due, and otherwise waits for an event.
    async fn advance(&mut self) -> Verdict {
        let may_overlap = self.batches.can_overlap() && self.applier.may_overlap();
        let queued = if may_overlap { self.engine.unsealed_commits() } else { 0 };
        let is_due = queued > 0 && self.batches.may_start();

        let is_accepted = self.newest.as_ref().is_some_and(Proposal::is_appended) || failpoint!(ProposedAfterRejection);
        if is_due && is_accepted {
            self.applier.time.refresh();
            if let Some(proposals) = self.next_batch().await {
                return self.propose(proposals).await;
            }
        }

        // Waking for every commit would cost too much under load.
        let awaited = u32::try_from(queued + 1 + queued / 4).unwrap_or(u32::MAX);
        let interval = self.poll_interval();
        let event = async {
            tokio::select! {
                biased;
                finished = self.batches.next(queued > 0 && !is_due) => finished.map_or(Event::Commits, Event::Finished),
                () = self.engine.commits_queued(awaited), if may_overlap => Event::Commits,
            }
        };

        match self.wakeups.wait(event, interval).await.unwrap_or(Event::Poll) {
            Event::Finished(finished) => self.finish(&finished),
            Event::Commits => Verdict::Continue,
            Event::Poll => self.check_progress(),
        }
    }

    /// Records the end of the oldest batch.
    fn finish(&self, finished: &Finished) -> Verdict {
        if !finished.has_succeeded {
            return Verdict::StepDown;
        }

        (self.settings.on_commit)(finished.took);
        if self.applier.time.waited() <= finished.timeout { Verdict::Continue } else { Verdict::StepDown }
    }

    /// Checks that the oldest batch can still commit in time. No later batch is due earlier, because none follows a large one.
    fn check_progress(&self) -> Verdict {
        if let Some(timeout) = self.batches.exceeded_timeout() {
            warn!(parent: &self.applier.span, "no quorum has stored an entry within {timeout:?}");
            return Verdict::StepDown;
        }
        if !self.heartbeats.has_quorum() {
            return Verdict::StepDown;
        }

        self.applier.time.tick();
        Verdict::Continue
    }
}

impl Wakeups {
    /// Waits for `event`. Returns `None` after at most `interval`, or when this member's role in Raft changes.
    async fn wait<T>(&mut self, event: impl Future<Output = T>, interval: Duration) -> Option<T> {
        let deadline = next_tick_at(interval);
        if self.timer.is_elapsed() || deadline < self.timer.deadline() {
            self.timer.as_mut().reset(deadline);
        }

        let role_changed = async { Some(self.roles.as_mut()?.changed().await.is_ok()) };
        tokio::select! {
            biased;
            value = event => return Some(value),
            () = &mut self.timer => {}
            Some(is_running) = role_changed => drop(self.roles.take_if(|_| !is_running)),
        }
        None
    }
}

/// Returns the option with which Raft accepts a write only from the leader of `term`.
pub(crate) fn in_term(term: u64) -> WriteOption<Types> {
    WriteOption::expect_leader(*LogId::new_term_index(term, 0).committed_leader_id())
}

/// Returns whether all entries of a batch have committed and taken effect.
async fn wait_committed(mut written: BoxStream<'static, Result<WriteResult<Types>, Fatal<Types>>>) -> bool {
    while let Some(result) = written.next().await {
        match result {
            Ok(Ok(written)) if written.response == Outcome::Done => continue,
            Ok(Ok(_)) => {}
            Ok(Err(error)) => debug!("a batch was rejected: {error}"),
            Err(error) => debug!("the outcome of a batch is unknown: {error}"),
        }
        return false;
    }
    true
}
