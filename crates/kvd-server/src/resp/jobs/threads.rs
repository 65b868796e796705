//! Runs long jobs on blocking threads. The connection enforces the deadline, so the client gets a timely response even
//! if the thread hangs.
//!
//! An atomic flag resolves the race between commit and timeout. The thread sets it before committing, the connection
//! sets it before returning an error, and only the first to set it proceeds. An error therefore guarantees that nothing
//! was committed.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use futures_util::future::OptionFuture;
use kvd_engine::LastAttempt;
use kvd_resp::error::NO_LEADER;
use kvd_resp::parse::Requests;
use kvd_store::{Member, Store, blocking, locked};
use kvd_types::scratch;
use tokio::time::timeout_at;

use super::deadline::Deadline;
use super::memory::LuaMemory;
use super::permits::Permit;
use super::runner::Runner;
use super::types::{ClientContext, Job, JobResult, Stop, has_script};
use crate::contention::Priority;
use crate::resp::shared::{RUNS_MAX, Shared};

const KILLED: &str = "ERR Script killed by user with SCRIPT KILL...";

/// The most jobs that can share one core: those with scripts, and those without.
const JOBS_PER_CORE_MAX: u32 = 2 * RUNS_MAX as u32;

/// A handle to the commit-or-cancel flag. Dropping it sets the flag, which stops the script of a closed connection.
struct CommitFlag(Arc<AtomicBool>);

impl CommitFlag {
    /// Sets the commit-or-cancel flag, and returns whether this caller was the first to set it.
    fn claim(&self) -> bool {
        !self.0.swap(true, Ordering::Relaxed) // Relaxed: only the order of the two swaps matters
    }

    /// Clears the flag after this caller's commit has failed.
    fn withdraw(&self) {
        self.0.store(false, Ordering::Relaxed); // Relaxed: see `claim`
    }
}

impl Drop for CommitFlag {
    fn drop(&mut self) {
        self.claim();
    }
}

/// A handle to a job's last attempt. Dropping either handle ends the attempt, so a thread that hangs cannot hold back writes.
#[derive(Clone, Default)]
struct SharedAttempt(Arc<Mutex<Option<LastAttempt>>>);

impl SharedAttempt {
    fn is_running(&self) -> bool {
        locked(&self.0).as_ref().is_some_and(LastAttempt::is_running)
    }
}

impl Drop for SharedAttempt {
    fn drop(&mut self) {
        locked(&self.0).take();
    }
}

/// Runs a job once on a blocking thread. The job loses its priority if the run takes much longer than the previous one.
/// Its deadline is postponed by the time that other jobs take from it.
pub(crate) async fn run(
    shared: &Arc<Shared>,
    store: &Store,
    job: &mut Job<'_>,
    client: ClientContext,
    lua_memory: LuaMemory,
    is_last: bool,
    priority: &mut Priority<'_>,
) -> Result<JobResult, Stop> {
    let threads = &shared.long_jobs;
    let has_script = has_script(job.requests);
    let mut deadline = job.deadline.earliest();
    // The connection stops the thread at the real deadline, which cannot be later than this one.
    let now = Instant::now();
    let thread_deadline = now + deadline.saturating_duration_since(now) * if is_last { 1 } else { JOBS_PER_CORE_MAX };
    let mut kills = has_script.then(|| threads.kills.subscribe());
    let verdict = CommitFlag(Arc::default());
    let on_thread = CommitFlag(Arc::clone(&verdict.0));

    let last_attempt = is_last.then(SharedAttempt::default);
    let connection_handle = last_attempt.clone();

    let shared = Arc::clone(shared);
    let transaction = store.optimistic_for_thread();
    let checks = job.checks.to_vec();
    let supplied = job.supplied.clone();
    let borrowed_requests = job.requests;
    let mut running = pin!(async {
        let permit = Permit::acquire(&shared, has_script.then_some(lua_memory)).await;
        // Copy the requests only after acquiring a permit, so that the permits bound the memory used.
        let mut requests = Requests::default();
        for request in borrowed_requests {
            requests.push(request);
        }

        let running = blocking::run_metered(move |_| {
            // Keep the permit until the job ends, even if the client disconnects.
            let _permit = permit;
            if has_script && shared.server.config.script_bytes_max.is_none() {
                // Lua's limit omits the rounding of its blocks, and the script's reply.
                scratch::reserve(lua_memory.bytes() / 2 * 3)?;
            }
            let deadline = Deadline::at(thread_deadline);
            let job = Job {
                requests: &requests.iter().collect::<Vec<_>>(),
                planned: None,
                checks: &checks,
                deadline,
                supplied,
            };
            let mut transaction = transaction();
            if let Some(handle) = &last_attempt {
                let attempt = transaction.begin_last_attempt();
                *locked(&handle.0) = attempt;
            }

            let mut runner = Runner::for_long_job(&shared, Arc::clone(&on_thread.0), lua_memory);
            loop {
                let mut has_claimed = false;
                let may_commit = |_| {
                    has_claimed = on_thread.claim();
                    has_claimed
                };
                let result;
                (transaction, result) = runner.run(transaction, &job, client.clone(), may_commit);

                // A cache can evict one of the job's keys for the job's own commit. The next run then finds that memory free.
                let has_conflicted = has_claimed && result.as_ref().is_err_and(Stop::is_conflict);
                if !has_conflicted || !last_attempt.as_ref().is_some_and(SharedAttempt::is_running) {
                    return result;
                }
                on_thread.withdraw();
            }
        });
        running.await.unwrap_or_else(|failed| Err(Stop::Refused(failed.to_resp(""))))
    });

    let in_time = async {
        let run = pin!(priority.keep(&mut running));
        // All writes wait for a last attempt, so its limit is in elapsed time.
        if is_last {
            return timeout_at(deadline.into(), run).await.ok();
        }
        let result = threads.cores.timeout(&mut deadline, run).await;
        job.deadline = Deadline::at(deadline);
        result
    };

    let stop = tokio::select! {
        biased;
        result = in_time => match result {
            Some(result) => return result,
            None => Stop::Time,
        },
        Some(_) = async { Some(kills.as_mut()?.changed().await) } => Stop::Refused(KILLED.into()),
        Some(()) = OptionFuture::from(store.member().map(Member::wait_for_refusal)) => Stop::Refused(NO_LEADER.into()),
    };

    drop(connection_handle);
    if verdict.claim() {
        return Err(stop);
    }
    running.await.map_err(|failure| if is_last && failure.is_conflict() { stop } else { failure })
}
