//! Priority for a job that is in conflict again and again: it takes the lane of the contested key, and new jobs on that key give
//! way. Lanes only help a job to finish. No result depends on them, and plain commands never wait for one.

use std::hash::{BuildHasher, RandomState};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use kvd_types::{Database, Key};
use kvd_wire::resp::commands::{Action, Plan};
use kvd_wire::resp::parse::Request;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{timeout, timeout_at};

use super::commands::plan;

/// So many that two busy keys seldom share one.
const LANES: usize = 1_024;

/// What a lease grants beyond twice the time of the run before.
const LEASE_SLACK: Duration = Duration::from_millis(10);

/// The lanes of a server.
#[derive(Default)]
pub(in crate::server) struct Lanes {
    /// Made at the first use: a node has this for each replica.
    lanes: OnceLock<Box<[Mutex<()>]>>,
    hasher: RandomState,
    /// Jobs that hold a lane or wait to take one. While it is 0, a job writes to nothing that workers share.
    takers: AtomicUsize,
}

/// A lane, until it is dropped.
pub(super) struct Lane<'s> {
    takers: &'s AtomicUsize,
    held: Option<MutexGuard<'s, ()>>,
    /// How long a run on a separate thread may keep it: a script that hangs must not keep others waiting.
    lease: Duration,
}

impl Lanes {
    fn of(&self, database: Database, key: &[u8]) -> &Mutex<()> {
        let lanes = self.lanes.get_or_init(|| (0..LANES).map(|_| Mutex::new(())).collect());
        &lanes[self.hasher.hash_one((database, key)) as usize % LANES]
    }

    pub(super) fn any_taken(&self) -> bool {
        self.takers.load(Ordering::Relaxed) > 0 // no partner: a hint
    }

    /// Waits for the jobs that have the lanes of the keys that these requests declare.
    pub(super) async fn give_way(&self, database: Database, requests: &[Request<'_>]) {
        for request in requests {
            match plan(request) {
                Ok((_, Plan::Action(Action::Eval(eval)))) if !eval.is_read_only => {
                    for key in eval.keys() {
                        drop(self.of(database, key).lock().await);
                    }
                }
                Ok((_, Plan::Action(Action::Bits(key, _) | Action::BitOp(_, key, _)))) => {
                    drop(self.of(database, key.as_bytes()).lock().await);
                }
                _ => {}
            }
        }
    }

    /// The lane of a key, for a job whose last run took so long. None if the job's time is over first.
    pub(super) async fn take(&self, key: &Key<'_>, took: Duration, end: Instant) -> Option<Lane<'_>> {
        self.takers.fetch_add(1, Ordering::Relaxed); // no partner: a hint
        let mut lane = Lane { takers: &self.takers, held: None, lease: 2 * took + LEASE_SLACK };
        lane.held = Some(timeout_at(end.into(), self.of(key.database(), key.as_bytes()).lock()).await.ok()?);
        Some(lane)
    }
}

impl Lane<'_> {
    /// Waits for a run, and keeps the lane until the run or the lease ends.
    pub(super) async fn keep<T>(lane: Option<Lane<'_>>, mut run: impl Future<Output = T> + Unpin) -> T {
        if let Some(lane) = lane
            && let Ok(ran) = timeout(lane.lease, &mut run).await
        {
            return ran;
        }
        run.await
    }
}

impl Drop for Lane<'_> {
    fn drop(&mut self) {
        self.takers.fetch_sub(1, Ordering::Relaxed); // no partner: a hint
    }
}
