//! Runs that take long, on threads that serve no connections. The connection keeps the time, so its client is answered on time
//! whatever the thread does.
//!
//! One flag decides between a commit and a refusal: the thread sets it before it commits, the connection before it refuses, and
//! only the first of the two goes on. So a client that is told that nothing has happened is told the truth.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kvd_engine::Engine;
use kvd_wire::resp::parse::Requests;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout_at;

use super::job::{self, Asker, Done, Job, Runner, Stop};
use super::lanes::Lane;
use crate::server::blocking;
use crate::server::shared::Shared;

/// Long runs at one time of jobs with scripts, and as many of others. It bounds their memory.
const RUNS_MAX: usize = 16;

const KILLED: &str = "ERR Script killed by user with SCRIPT KILL...";

/// The long runs of a server.
pub(in crate::server) struct Threads {
    with_scripts: Arc<Semaphore>,
    /// Apart, so that endless scripts keep no other request waiting.
    others: Arc<Semaphore>,
    /// Each connection that waits for a long script listens.
    kills: watch::Sender<()>,
}

impl Default for Threads {
    fn default() -> Threads {
        let room = || Arc::new(Semaphore::new(RUNS_MAX));
        Threads { with_scripts: room(), others: room(), kills: watch::Sender::new(()) }
    }
}

impl Threads {
    /// Whether a long script would begin at once.
    pub(super) fn has_room(&self) -> bool {
        self.with_scripts.available_permits() > 0
    }

    /// Ends all long scripts. Returns whether there was one.
    pub(in crate::server::resp) fn kill(&self) -> bool {
        self.kills.send(()).is_ok()
    }
}

/// One side's hold on the flag. A side that goes away sets it, so the script of a connection that was cut off ends.
struct Verdict(Arc<AtomicBool>);

impl Verdict {
    /// Whether this side is the first.
    fn claim(&self) -> bool {
        !self.0.swap(true, Ordering::Relaxed) // no partner: of two swaps one is the first, and nothing else depends on it
    }
}

impl Drop for Verdict {
    fn drop(&mut self) {
        self.claim();
    }
}

/// Runs a job once, and keeps its lane meanwhile.
pub(super) async fn run(
    shared: &Arc<Shared>,
    engine: &Engine,
    job: &Job<'_>,
    asker: Asker,
    lane: Option<Lane<'_>>,
) -> Result<Done, Stop> {
    let (threads, has_script, deadline) = (&shared.threads, job::has_script(job.requests), job.deadline);
    let room = Arc::clone(if has_script { &threads.with_scripts } else { &threads.others });
    let mut kills = has_script.then(|| threads.kills.subscribe());
    let verdict = Verdict(Arc::default());
    let on_thread = Verdict(Arc::clone(&verdict.0));
    let (shared, engine, checks) = (Arc::clone(shared), engine.clone(), job.checks.to_vec());
    let given = job.given.clone();
    let mut ran = pin!(async {
        let permit = room.acquire_owned().await;
        // Only now: the permits bound the copies.
        let mut requests = Requests::default();
        job.requests.iter().for_each(|request| requests.push(request));
        let ran = blocking::run(move |_| {
            // Until the end, whether or not a client still waits.
            let _permit = permit;
            let job = Job { requests: &requests.iter().collect::<Vec<_>>(), checks: &checks, deadline, given };
            Runner::new(&shared, &engine, Some(Arc::clone(&on_thread.0))).run(&job, asker, || on_thread.claim())
        });
        ran.await.unwrap_or_else(|failed| Err(Stop::Refused(failed.into())))
    });
    let stop = tokio::select! {
        biased;
        ran = timeout_at(deadline.into(), Lane::keep(lane, &mut ran)) => match ran {
            Ok(ran) => return ran,
            Err(_) => Stop::Time,
        },
        Some(_) = async { Some(kills.as_mut()?.changed().await) } => Stop::Refused(KILLED.into()),
    };
    if verdict.claim() { Err(stop) } else { ran.await }
}
