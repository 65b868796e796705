//! Gives priority to a job that conflicts repeatedly. The job takes the lanes of its keys, which are striped locks, and new jobs
//! and writes of those keys wait. Lanes only avoid a last attempt, for which all writes would wait. Correctness and progress do
//! not depend on them, so reads and commands with very many keys ignore them.
//!
//! A long command on collections also takes lanes. Commands for strings wait for it only while some job has priority.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::pin::Pin;
use std::slice;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use kvd_store::blocking::MANY_ITEMS;
use kvd_store::{Access, CommandRef};
use kvd_types::{Command, Database, Key, Modify, Rule};
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{timeout, timeout_at};

/// The number of lock stripes, large enough that a job with a hundred keys rarely delays a write to another key.
const LANES: usize = 8_192;

/// A job with more keys than this takes only the lanes of those that have conflicted.
pub(crate) const FEW_LANES: usize = 128;

/// A lease lasts twice as long as the job's previous run, plus this margin.
const LEASE_SLACK: Duration = Duration::from_millis(10);

/// The number of consecutive runs for which a job keeps its lanes. Writes that were in flight can still abort the first run.
const RUNS_PER_TURN: u32 = 2;

/// The numbers of some lanes. They are acquired in ascending order, which prevents deadlocks.
pub(crate) type Lanes = BTreeSet<usize>;

#[derive(Default)]
pub(crate) struct ContentionQueue {
    /// The striped locks. They are allocated on first use.
    lanes: OnceLock<Box<[Mutex<()>]>>,
    hasher: RandomState,
    /// The jobs that hold or await lanes.
    jobs: Takers,
    /// The long commands that hold or await lanes.
    long_commands: Takers,
}

/// A count of requests that hold or await lanes. While it is 0, other requests skip the lanes entirely.
#[derive(Default)]
struct Takers(AtomicUsize);

/// A guard that holds lanes until it is dropped.
pub(crate) struct ContentionGuard<'s> {
    takers: &'s Takers,
    held: Vec<MutexGuard<'s, ()>>,
}

/// The lanes of one job, across its runs.
#[derive(Default)]
pub(crate) struct Priority<'s> {
    lanes: Lanes,
    guard: Option<ContentionGuard<'s>>,
    /// The number of runs since the lanes were acquired.
    runs: u32,
    /// How long a run on a blocking thread may hold the lanes, so that a hung script cannot block other requests.
    lease: Duration,
}

impl Takers {
    #[inline]
    fn any(&self) -> bool {
        self.0.load(Ordering::Relaxed) > 0 // Relaxed: a stale count affects only fairness
    }
}

impl ContentionQueue {
    fn number(&self, database: Database, key: &[u8]) -> usize {
        self.hasher.hash_one((database, key)) as usize % LANES
    }

    pub(crate) fn lane_of(&self, key: &Key<'_>) -> usize {
        self.number(key.database(), key.as_bytes())
    }

    fn mutex(&self, lane: usize) -> &Mutex<()> {
        &self.lanes.get_or_init(|| (0..LANES).map(|_| Mutex::new(())).collect())[lane]
    }

    #[inline]
    pub(crate) fn any_taken(&self) -> bool {
        self.jobs.any() || self.long_commands.any()
    }

    /// Waits until no other job holds the lane of any key that these parts of a job may write.
    pub(crate) async fn wait_for_holders(&self, parts: &[Access<'_>]) {
        let mut lanes = Lanes::new();
        for part in parts.iter().filter(|part| part.writes()) {
            part.each_key(&mut |database, key, _| {
                lanes.insert(self.number(database, key));
            });
        }
        for lane in lanes {
            drop(self.mutex(lane).lock().await);
        }
    }

    /// Returns whether any of the commands writes a key whose lane is taken.
    #[inline]
    pub(crate) fn must_wait(&self, commands: &[Command<'_>]) -> bool {
        self.any_taken() && !self.taken_lanes(commands).is_empty()
    }

    /// Returns a future that waits for the commands' turn, or `None` if they may start now. The future is boxed, so that it does
    /// not add to the size of every request.
    #[inline]
    pub(crate) fn delay(&self, commands: &[Command<'_>]) -> Option<Pin<Box<impl Future<Output = ()>>>> {
        self.must_wait(commands).then(|| Box::pin(async move { drop(self.turn(commands).await) }))
    }

    /// Waits for the taken lanes of the keys that the commands write, and holds them until the result is dropped.
    pub(crate) async fn turn(&self, commands: &[Command<'_>]) -> Vec<MutexGuard<'_, ()>> {
        self.lock(&self.taken_lanes(commands)).await
    }

    fn taken_lanes(&self, commands: &[Command<'_>]) -> Lanes {
        let mut lanes = Lanes::new();
        if self.any_taken() {
            self.each_yielding_key(commands, &mut |key| {
                let lane = self.lane_of(key);
                if self.mutex(lane).try_lock().is_err() {
                    lanes.insert(lane);
                }
            });
        }
        lanes
    }

    /// Calls `visit` with each key that the commands should not write while its lane is taken.
    fn each_yielding_key(&self, commands: &[Command<'_>], visit: &mut impl FnMut(&Key<'_>)) {
        for command in commands.iter().filter(|command| !CommandRef::Brief(command).has_many_items()) {
            match command {
                Command::Operation(operation) => {
                    for operand in operation.keys.iter().filter(|operand| operand.is_written) {
                        visit(&operand.key);
                    }
                }
                Command::Transaction(transaction) => {
                    self.each_yielding_key(&transaction.commands, visit);
                    self.each_yielding_key(transaction.otherwise.as_deref().unwrap_or_default(), visit);
                }
                Command::Delete(_)
                | Command::MultiDelete { .. }
                | Command::Transfer(_)
                | Command::Modify(Modify { rule: Rule::Expire { .. }, .. }) => command.each_key(visit),
                _ if self.jobs.any() && Access::Commands(slice::from_ref(command)).writes() => command.each_key(visit),
                _ => {}
            }
        }
    }

    /// Acquires the lanes of all keys of a long command that writes a collection. Other writers of these keys then wait here
    /// instead of making the command conflict.
    pub(crate) async fn take_all(&self, command: &Command<'_>) -> Option<ContentionGuard<'_>> {
        let has_many_keys = match command {
            Command::Operation(operation) => operation.keys.len() > MANY_ITEMS,
            other => CommandRef::Brief(other).has_many_items(),
        };
        if has_many_keys || !may_write_collection(command) {
            return None;
        }

        let mut lanes = Lanes::new();
        command.each_key(&mut |key| {
            lanes.insert(self.lane_of(key));
        });
        Some(self.take(&self.long_commands, &lanes).await)
    }

    async fn take<'s>(&'s self, takers: &'s Takers, lanes: &Lanes) -> ContentionGuard<'s> {
        takers.0.fetch_add(1, Ordering::Relaxed); // Relaxed: a stale count affects only fairness
        let mut guard = ContentionGuard { takers, held: Vec::new() };
        guard.held = self.lock(lanes).await;
        guard
    }

    async fn lock(&self, lanes: &Lanes) -> Vec<MutexGuard<'_, ()>> {
        let mut held = Vec::with_capacity(lanes.len());
        for lane in lanes {
            held.push(self.mutex(*lane).lock().await);
        }
        held
    }
}

fn may_write_collection(command: &Command<'_>) -> bool {
    match command {
        Command::Operation(operation) => operation.writes(),
        Command::Transfer(_) => true,
        Command::Transaction(transaction) => transaction.commands.iter().any(may_write_collection),
        _ => false,
    }
}

impl<'s> Priority<'s> {
    /// Acquires `lanes` and the job's earlier lanes, after a run that lasted `duration`. Gives up at the deadline.
    pub(crate) async fn raise(
        &mut self,
        queue: &'s ContentionQueue,
        lanes: Lanes,
        duration: Duration,
        deadline: Instant,
    ) {
        self.lease = 2 * duration + LEASE_SLACK;
        self.runs += 1;
        if self.guard.is_some() && self.runs < RUNS_PER_TURN && lanes.is_subset(&self.lanes) {
            return;
        }

        self.release();
        self.lanes.extend(lanes);
        self.guard = timeout_at(deadline.into(), queue.take(&queue.jobs, &self.lanes)).await.ok();
    }

    /// Lets the waiting requests proceed.
    pub(crate) fn release(&mut self) {
        self.guard = None;
        self.runs = 0;
    }

    /// Awaits a job's run, and releases the lanes if the lease expires first.
    pub(crate) async fn keep<T>(&mut self, mut run: impl Future<Output = T> + Unpin) -> T {
        if self.guard.is_some()
            && let Ok(result) = timeout(self.lease, &mut run).await
        {
            return result;
        }

        self.release();
        run.await
    }
}

impl Drop for ContentionGuard<'_> {
    fn drop(&mut self) {
        self.takers.0.fetch_sub(1, Ordering::Relaxed); // Relaxed: a stale count affects only fairness
    }
}
