//! The thread that proposes the leader's commits to Raft, one batch at a time. `helm` builds the batches and tracks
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

use crate::helm::Helm;
use crate::types::{Outcome, Proposal, Raft};

/// How often the leader advances the store's clock and checks that it still has a quorum.
const LOOK: Duration = Duration::from_millis(10);

/// The polling interval while the store's clock is stopped. A commit, or a command that needs the clock, wakes the
/// thread earlier.
const LOOK_IDLE: Duration = Duration::from_millis(200);

/// The polling interval on a follower. An election wakes the thread earlier.
const REST: Duration = Duration::from_secs(1);

/// How long a batch may take to commit, and a command may wait for a time grant. Followers can respond to heartbeats
/// without accepting entries, so only this limit guarantees that every write gets a response.
pub(crate) const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The handle of the proposer thread.
pub(crate) struct Rounds {
    is_ending: Arc<AtomicBool>,
    engine: Engine,
    thread: JoinHandle<()>,
}

struct Leader {
    helm: Arc<Helm>,
    engine: Engine,
    raft: Raft,
    runtime: Handle,
    /// The leader steps down if a quorum has not responded for this long.
    patience: Duration,
    is_ending: Arc<AtomicBool>,
}

impl Rounds {
    /// Spawns the proposer thread.
    pub(crate) fn start(helm: &Arc<Helm>, engine: &Engine, raft: &Raft, patience: Duration) -> std::io::Result<Rounds> {
        let is_ending = Arc::new(AtomicBool::new(false));
        tokio::spawn(wake_at_elections(raft.clone(), engine.clone()));
        let (helm, engine, raft) = (Arc::clone(helm), engine.clone(), raft.clone());
        let leader = Leader {
            helm,
            engine: engine.clone(),
            raft,
            runtime: Handle::current(),
            patience,
            is_ending: Arc::clone(&is_ending),
        };
        let thread = std::thread::Builder::new().name("kvd-rounds".into()).spawn(move || leader.run())?;
        Ok(Rounds { is_ending, engine, thread })
    }

    /// Stops the thread and waits for it to exit.
    pub(crate) fn end(self) {
        self.is_ending.store(true, Ordering::Release); // pairs with the load in `is_ending`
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
            if self.helm.own_reign().is_some() {
                let time = &self.helm.time;
                let is_idle = time.is_held() && !self.engine.has_expiries();
                self.engine.sleep_until_commits(if is_idle { LOOK_IDLE } else { LOOK });
                time.tick();
                let is_decided = match self.helm.next_round() {
                    Some(proposals) => self.runtime.block_on(self.decide(proposals)),
                    None => self.hears_others(),
                };
                if !is_decided || time.waited() > COMMIT_TIMEOUT {
                    self.helm.give_up();
                }
            } else if self.may_open() {
                self.runtime.block_on(self.open());
            } else {
                // Do not wake on commits: on a follower they come from the leader, and this thread would spin until
                // they are applied.
                self.engine.sleep_until_many_commits(u32::MAX as usize, if self.is_elected() { LOOK } else { REST });
            }
        }
    }

    fn is_ending(&self) -> bool {
        self.is_ending.load(Ordering::Acquire) // pairs with the store in `end`
    }

    fn may_open(&self) -> bool {
        let is_unused = Arc::strong_count(&self.helm.unfinished) == 1;
        self.hears_others() && is_unused && !self.helm.is_ending() && self.helm.time.may_lead()
    }

    fn is_elected(&self) -> bool {
        self.raft.server_metrics().borrow_watched().state.is_leader()
    }

    /// Returns whether this member is the leader and a quorum has recently responded.
    fn hears_others(&self) -> bool {
        let Ok(leader) = self.raft.as_leader() else { return false };
        let has_heard = leader.last_quorum_acked().is_some_and(|at| at.elapsed() < self.patience);
        // A sole voter is its own quorum.
        has_heard || self.helm.voters_count() == 1
    }

    /// Proposes the entry that starts a leadership. The leadership begins when that entry is applied.
    async fn open(&self) {
        let mut awaited = [0; 8];
        if getrandom::fill(&mut awaited).is_err() {
            return; // no randomness is available; the next iteration retries
        }
        let awaited = u64::from_le_bytes(awaited);
        let note = self.helm.await_reign(awaited);
        if !self.decide(vec![Proposal::new(note.entry([]), None)]).await {
            self.helm.give_up();
        }
    }

    /// Proposes the entries and returns whether all of them committed and took effect.
    async fn decide(&self, proposals: Vec<Proposal>) -> bool {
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
                    None => return true,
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
                () = tokio::time::sleep(LOOK) => {
                    self.helm.time.tick();
                    if begun.elapsed() > COMMIT_TIMEOUT {
                        warn!(parent: &self.helm.span, "no quorum has stored an entry within {COMMIT_TIMEOUT:?}");
                        return false;
                    }
                    if self.is_ending() || !self.hears_others() {
                        return false;
                    }
                }
            }
        }
    }
}
