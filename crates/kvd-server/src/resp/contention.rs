//! Gives priority to a job that conflicts repeatedly. The job takes a lane, which is a striped lock for the contended
//! key, and new jobs and writes of that collection wait. Lanes only prevent starvation: correctness does not depend on them, and
//! commands on strings ignore them.

use std::hash::{BuildHasher, RandomState};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use kvd_store::Access;
use kvd_types::{Command, Database, Key};
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{timeout, timeout_at};

/// The number of lock stripes, large enough that two hot keys rarely share one.
const LANES: usize = 1_024;

/// A lease lasts twice as long as the job's previous run, plus this margin.
const LEASE_SLACK: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(crate) struct ContentionQueue {
    /// The striped locks. They are allocated on first use.
    lanes: OnceLock<Box<[Mutex<()>]>>,
    hasher: RandomState,
    /// The number of jobs that hold or await a lane (a striped lock for contended keys). While it is 0, jobs skip the
    /// shared locks entirely.
    takers: AtomicUsize,
}

/// A guard that holds a lane (a striped lock for contended keys) until it is dropped.
pub(crate) struct ContentionGuard<'s> {
    takers: &'s AtomicUsize,
    held: Option<MutexGuard<'s, ()>>,
    /// How long a run on a blocking thread may hold the lane, so that a hung script cannot block other jobs.
    lease: Duration,
}

impl ContentionQueue {
    fn of(&self, database: Database, key: &[u8]) -> &Mutex<()> {
        let lanes = self.lanes.get_or_init(|| (0..LANES).map(|_| Mutex::new(())).collect());
        &lanes[self.hasher.hash_one((database, key)) as usize % LANES]
    }

    pub(crate) fn any_taken(&self) -> bool {
        self.takers.load(Ordering::Relaxed) > 0 // Relaxed: a stale count affects only fairness
    }

    /// Waits until no other job holds the lane (the striped lock) of any key that these procedures may write.
    pub(crate) async fn wait_for_holders(&self, parts: &[Access<'_>]) {
        let mut lanes = Vec::new();
        for part in parts.iter().filter(|part| matches!(part, Access::Script { writes: true, .. })) {
            part.each_key(&mut |database, key, _| lanes.push(self.of(database, key)));
        }
        for lane in lanes {
            drop(lane.lock().await);
        }
    }

    /// Returns a lane that is taken, if the command writes a collection in such a lane.
    pub(crate) fn taken_lane(&self, command: &Command<'_>) -> Option<&Mutex<()>> {
        match command {
            _ if !self.any_taken() => None,
            Command::Operation(operation) => {
                let written = operation.keys.iter().filter(|operand| operand.is_written);
                written
                    .map(|operand| self.of(operand.key.database(), operand.key.as_bytes()))
                    .find(|lane| lane.try_lock().is_err())
            }
            Command::Transaction(transaction) => {
                transaction.commands.iter().find_map(|command| self.taken_lane(command))
            }
            _ => None,
        }
    }

    /// Acquires the lanes of all keys of a long command that writes a collection. Other writers of these keys then wait here
    /// instead of at a bucket lock, where they would block their worker thread.
    pub(crate) async fn take_all(&self, command: &Command<'_>) -> Vec<ContentionGuard<'_>> {
        let mut lanes = Vec::new();
        if may_write_collection(command) {
            command.each_key(&mut |key| lanes.push(self.of(key.database(), key.as_bytes())));
        }
        // A common order prevents a deadlock between two long commands.
        lanes.sort_unstable_by_key(|lane| std::ptr::from_ref(*lane));
        lanes.dedup_by_key(|lane| std::ptr::from_ref(*lane));

        let mut guards = Vec::with_capacity(lanes.len());
        for lane in lanes {
            self.takers.fetch_add(1, Ordering::Relaxed); // Relaxed: a stale count affects only fairness
            let mut guard = ContentionGuard { takers: &self.takers, held: None, lease: Duration::MAX };
            guard.held = Some(lane.lock().await);
            guards.push(guard);
        }
        guards
    }

    /// Acquires a key's lane (its striped lock) for a job whose previous run lasted `duration`. Returns `None` if the
    /// deadline passes first.
    pub(crate) async fn take(
        &self,
        key: &Key<'_>,
        duration: Duration,
        deadline: Instant,
    ) -> Option<ContentionGuard<'_>> {
        self.takers.fetch_add(1, Ordering::Relaxed); // Relaxed: a stale count affects only fairness
        let mut lane = ContentionGuard { takers: &self.takers, held: None, lease: 2 * duration + LEASE_SLACK };
        lane.held = Some(timeout_at(deadline.into(), self.of(key.database(), key.as_bytes()).lock()).await.ok()?);
        Some(lane)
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

impl ContentionGuard<'_> {
    /// Awaits a job's run, and holds the job's lane (its striped lock) until the run finishes or the lease expires.
    pub(crate) async fn keep<T>(lane: Option<ContentionGuard<'_>>, mut run: impl Future<Output = T> + Unpin) -> T {
        if let Some(lane) = lane
            && let Ok(result) = timeout(lane.lease, &mut run).await
        {
            return result;
        }
        run.await
    }
}

impl Drop for ContentionGuard<'_> {
    fn drop(&mut self) {
        self.takers.fetch_sub(1, Ordering::Relaxed); // Relaxed: a stale count affects only fairness
    }
}
