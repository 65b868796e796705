//! The thread that proposes the leader's commits to Raft, one batch at a time. `applier` builds the batches and tracks
//! leadership.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use kvd_engine::Engine;
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::runtime::Handle;
use tracing::{debug, error, warn};

use crate::applier::LogApplier;
use crate::machine::Raft;
use crate::raft_config::Settings;
use crate::types::{Outcome, Proposal};

/// How often the leader advances the store's clock and checks that it still has a quorum.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The polling interval while the store's clock is stopped. A commit, or a command that needs the clock, wakes the
/// thread earlier.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The polling interval on a follower. An election wakes the thread earlier.
const FOLLOWER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long a batch may take to commit, and a command may wait for a time grant. Followers can respond to heartbeats
/// without accepting entries, so only this limit guarantees that every write gets a response.
pub(crate) const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The handle of the proposer thread.
pub(crate) struct Proposer {
    is_ending: Arc<AtomicBool>,
    engine: Engine,
    thread: JoinHandle<()>,
}

struct Leader {
    applier: Arc<LogApplier>,
    engine: Engine,
    raft: Raft,
    runtime: Handle,
    /// The leader steps down if a quorum has not responded for this long.
    quorum_timeout: Duration,
    on_commit: fn(Duration),
    is_ending: Arc<AtomicBool>,
}

impl Proposer {
    /// Spawns the proposer thread.
    pub(crate) fn start(
        applier: &Arc<LogApplier>,
        engine: &Engine,
        raft: &Raft,
        settings: Settings,
    ) -> std::io::Result<Proposer> {
        let is_ending = Arc::new(AtomicBool::new(false));
        tokio::spawn(wake_at_elections(raft.clone(), engine.clone()));
        let (applier, engine, raft) = (Arc::clone(applier), engine.clone(), raft.clone());
        let leader = Leader {
            applier,
            engine: engine.clone(),
            raft,
            runtime: Handle::current(),
            quorum_timeout: settings.election_timeout,
            on_commit: settings.on_commit,
            is_ending: Arc::clone(&is_ending),
        };
        let thread = std::thread::Builder::new().name("kvd-rounds".into()).spawn(move || leader.run())?;
        Ok(Proposer { is_ending, engine, thread })
    }

    /// Stops the thread and waits for it to exit.
    pub(crate) fn end(self) {
        self.is_ending.store(true, Ordering::Release); // Release: pairs with the atomic load in `is_ending`
        self.engine.wake_flusher();
        if self.thread.join().is_err() {
            error!("the proposer thread panicked");
        }
    }
}

/// Wakes the proposer thread whenever the Raft state changes. Runs until Raft stops.
async fn wake_at_elections(raft: Raft, engine: Engine) {
    let mut metrics = raft.server_metrics();
    drop(raft);
    while metrics.changed().await.is_ok() {
        engine.wake_flusher();
    }
}

impl Leader {
    fn run(&self) {
        while !self.is_ending() {
            if self.applier.current_leadership().is_some() {
                let time = &self.applier.time;
                let is_idle = time.is_held() && !self.engine.has_expiries();
                self.engine.sleep_until_commits(if is_idle { IDLE_POLL_INTERVAL } else { POLL_INTERVAL });
                time.tick();
                let is_decided = match self.applier.next_batch() {
                    Some(proposals) => self.runtime.block_on(self.replicate(proposals)),
                    None => self.has_quorum(),
                };
                if !is_decided || time.waited() > COMMIT_TIMEOUT {
                    self.applier.step_down();
                }
            } else if self.may_open() {
                self.runtime.block_on(self.open());
            } else {
                // Do not wake on commits: on a follower they come from the leader, and this thread would spin until
                // they are applied.
                self.engine.sleep_until_many_commits(
                    u32::MAX as usize,
                    if self.is_elected() { POLL_INTERVAL } else { FOLLOWER_POLL_INTERVAL },
                );
            }
        }
    }

    fn is_ending(&self) -> bool {
        self.is_ending.load(Ordering::Acquire) // Acquire: pairs with the atomic store in `end`
    }

    fn may_open(&self) -> bool {
        let is_unused = Arc::strong_count(&self.applier.unfinished) == 1;
        self.has_quorum() && is_unused && !self.applier.is_ending() && self.applier.time.may_lead()
    }

    fn is_elected(&self) -> bool {
        self.raft.server_metrics().borrow_watched().state.is_leader()
    }

    /// Returns whether this member is the leader and a quorum has recently responded.
    fn has_quorum(&self) -> bool {
        let Ok(leader) = self.raft.as_leader() else { return false };
        let has_heard = leader.last_quorum_acked().is_some_and(|at| at.elapsed() < self.quorum_timeout);
        // A sole voter is its own quorum.
        has_heard || self.applier.voters_count() == 1
    }

    /// Proposes the entry that starts a leadership period. The leadership period begins when that entry is applied.
    async fn open(&self) {
        let mut awaited = [0; 8];
        if getrandom::fill(&mut awaited).is_err() {
            return; // no randomness is available; the next iteration retries
        }
        let awaited = u64::from_le_bytes(awaited);
        let note = self.applier.prepare_leadership(awaited);
        if !self.replicate(vec![Proposal::new(note.entry([]), None)]).await {
            self.applier.step_down();
        }
    }

    /// Proposes the entries and returns whether all of them committed and took effect.
    async fn replicate(&self, proposals: Vec<Proposal>) -> bool {
        let begun = Instant::now();
        let mut written = match self.raft.client_write_many(proposals).await {
            Ok(written) => written,
            Err(error) => {
                debug!("a batch was rejected: {error}");
                return false;
            }
        };
        loop {
            tokio::select! {
                next = written.next() => match next {
                    None => {
                        (self.on_commit)(begun.elapsed());
                        return true;
                    }
                    Some(Ok(Ok(written))) if written.response == Outcome::Done => {}
                    Some(Ok(Ok(_))) => return false,
                    Some(Ok(Err(error))) => {
                        debug!("a batch was rejected: {error}");
                        return false;
                    }
                    Some(Err(error)) => {
                        debug!("the outcome of a batch is unknown: {error}");
                        return false;
                    }
                },
                () = tokio::time::sleep(POLL_INTERVAL) => {
                    self.applier.time.tick();
                    if begun.elapsed() > COMMIT_TIMEOUT {
                        warn!(parent: &self.applier.span, "no quorum has stored an entry within {COMMIT_TIMEOUT:?}");
                        return false;
                    }
                    if self.is_ending() || !self.has_quorum() {
                        return false;
                    }
                }
            }
        }
    }
}
