//! The task that proposes the leader's commits to Raft, one batch at a time. `applier` builds the batches and tracks leadership.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use kvd_engine::Engine;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::metrics::RaftServerMetrics;
use openraft::raft::WriteOption;
use openraft::type_config::alias::WatchReceiverOf;
use tokio::task::JoinHandle;
use tokio::time::Sleep;
use tracing::{debug, warn};

use crate::protocol::types::{Outcome, Proposal, Types};
use crate::raft::applier::LogApplier;
use crate::raft::config::Settings;
use crate::raft::heartbeats::Heartbeats;
use crate::raft::machine::Raft;
use crate::runtime::load::Load;
use crate::runtime::offload::offload;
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

struct Proposer {
    applier: Arc<LogApplier>,
    engine: Engine,
    raft: Raft,
    heartbeats: Arc<Heartbeats>,
    load: Arc<Load>,
    on_commit: fn(Duration),
    election_timeout: Duration,
    /// When the leader last checked its quorum.
    checked: Instant,
    /// One timer serves all batches, because setting an earlier timer can cost a system call.
    timer: Pin<Box<Sleep>>,
    /// Reports elections. `None` once Raft has stopped.
    roles: Option<WatchReceiverOf<Types, RaftServerMetrics<Types>>>,
}

/// Spawns the task, which runs until it is aborted.
pub(crate) fn spawn(
    applier: &Arc<LogApplier>,
    engine: &Engine,
    raft: &Raft,
    heartbeats: &Arc<Heartbeats>,
    load: Arc<Load>,
    settings: Settings,
) -> JoinHandle<()> {
    let proposer = Proposer {
        applier: Arc::clone(applier),
        engine: engine.clone(),
        raft: raft.clone(),
        heartbeats: Arc::clone(heartbeats),
        load,
        on_commit: settings.on_commit,
        election_timeout: settings.election_timeout,
        checked: Instant::now(),
        timer: Box::pin(next_tick(POLL_INTERVAL)),
        roles: Some(raft.server_metrics()),
    };
    tokio::spawn(proposer.run())
}

impl Proposer {
    async fn run(mut self) {
        let engine = self.engine.clone();
        loop {
            if self.applier.current_leadership().is_some() {
                let interval = if self.heartbeats.is_quiescent() { IDLE_POLL_INTERVAL } else { self.poll_interval() };
                let is_woken = self.wait(engine.commits_queued(1), interval).await.is_some();
                self.applier.time.refresh();
                // Most ticks only advance the clock.
                let is_tick = !is_woken && self.timer.is_elapsed() && self.checked.elapsed() < QUORUM_POLL_INTERVAL / 2;
                if is_tick && !self.applier.time.needs_entry() {
                    continue;
                }

                wait_for_snapshots(&engine, self.election_timeout / 2).await;
                self.checked = Instant::now();
                let is_large = engine.last().0.saturating_sub(engine.revision().0) >= MANY_COMMITS;
                let batch = if is_large { offload(|| self.applier.next_batch()) } else { self.applier.next_batch() };
                let timeout = commit_timeout(batch.as_deref().unwrap_or_default());
                let is_decided = match batch {
                    Some(proposals) => self.replicate(proposals).await,
                    None => self.heartbeats.has_quorum(),
                };

                if !is_decided || self.applier.time.waited() > timeout {
                    offload(|| self.applier.step_down());
                }
                continue;
            }

            if self.may_open() {
                self.open().await;
            }
            if self.applier.current_leadership().is_none() {
                // Do not wake on commits: on a follower they come from the leader.
                let is_elected = self.raft.server_metrics().borrow_watched().state.is_leader();
                let interval = if is_elected { POLL_INTERVAL } else { IDLE_POLL_INTERVAL };
                self.wait(engine.commits_queued(u32::MAX), interval).await;
            }
        }
    }

    /// Returns the polling interval of a leader that is not quiescent.
    fn poll_interval(&self) -> Duration {
        if self.engine.has_expiries() { POLL_INTERVAL } else { QUORUM_POLL_INTERVAL }
    }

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

    fn may_open(&self) -> bool {
        let is_unused = Arc::strong_count(&self.applier.unfinished) == 1;
        self.heartbeats.has_quorum() && is_unused && !self.applier.is_ending() && self.applier.time.may_lead()
    }

    /// Proposes the entry that starts a leadership period. The leadership period begins when that entry is applied.
    async fn open(&mut self) {
        // If no randomness is available, the next iteration retries.
        let Ok(awaited) = getrandom::u64() else { return };
        let entry = self.applier.prepare_leadership(awaited);
        if !self.replicate(vec![Proposal::new(entry.entry([]), None)]).await {
            offload(|| self.applier.step_down());
        }
    }

    /// Proposes the entries and returns whether all of them committed and took effect.
    async fn replicate(&mut self, proposals: Vec<Proposal>) -> bool {
        let started = Instant::now();
        let timeout = commit_timeout(&proposals);
        let load = Arc::clone(&self.load);
        let _in_flight = load.begin();
        // Time grants must not count as use, or a group with expiring keys would never become quiescent.
        if self.applier.current_leadership().is_some() && !self.applier.has_invisible_commits() {
            self.heartbeats.renew_lease().await;
        } else {
            self.heartbeats.prepare_write().await;
        }

        let mut written = match self.raft.client_write_many(proposals, WriteOption::default()).await {
            Ok(written) => written,
            Err(error) => {
                debug!("a batch was rejected: {error}");
                return false;
            }
        };

        loop {
            match self.wait(written.next(), self.poll_interval()).await {
                Some(None) => {
                    (self.on_commit)(started.elapsed());
                    return true;
                }
                Some(Some(Ok(Ok(written)))) if written.response == Outcome::Done => {}
                Some(Some(Ok(Ok(_)))) => return false,
                Some(Some(Ok(Err(error)))) => {
                    debug!("a batch was rejected: {error}");
                    return false;
                }
                Some(Some(Err(error))) => {
                    debug!("the outcome of a batch is unknown: {error}");
                    return false;
                }
                None if started.elapsed() > timeout => {
                    warn!(parent: &self.applier.span, "no quorum has stored an entry within {timeout:?}");
                    return false;
                }
                None if !self.heartbeats.has_quorum() => return false,
                None => self.applier.time.tick(),
            }
        }
    }
}
