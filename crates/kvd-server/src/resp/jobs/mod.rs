//! Schedules and retries requests whose writes depend on what they read: scripts, SORT with patterns, SWAPDB, and MULTI blocks
//! that contain such commands or scans.
//!
//! They run as jobs in optimistic transactions, so a run that does not commit has no effect and can be repeated. A job
//! starts on the worker thread, and moves to a blocking thread if it takes too long, or if the recent calls of its script did. If
//! it keeps conflicting, it first takes the lanes of its keys, and then makes a [last attempt](kvd_engine::LastAttempt). Each
//! conflict restarts its time limit.

pub(super) mod commands;
mod deadline;
mod history;
mod memory;
mod permits;
pub(super) mod runner;
mod threads;
pub(crate) mod types;

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvd_engine::{Abort, Scope, SuppliedKeys};
use kvd_resp::encode::Output;
use kvd_resp::error::{RespError, refusal};
use kvd_resp::parse::Request;
use kvd_script::{Digest, Failure, Script};
use kvd_store::{Access, CLIENTS, Refusal, Store, claims};
use kvd_types::{Check, Deferral, Error};
use tokio::time::timeout;

pub(crate) use self::commands::plan;
use self::deadline::Deadline;
use self::memory::LuaMemory;
use self::runner::Runner;
use self::types::{ClientContext, Job, JobResult, Planned, Stop, has_script};
use super::shared::Shared;
use crate::contention::{Lanes, Priority};
use crate::time_slice;

/// The CPU time for which a job may block a worker thread.
const BRIEF: Duration = Duration::from_millis(1);

/// How often a job is tried on the worker thread while all blocking threads are busy. An earlier try may have timed out
/// only because it had to compile its script.
const BRIEF_RUNS_MAX: u32 = 3;

/// The number of conflicts after which a job locks the contended key's lane (a striped lock), which gives it priority
/// over new jobs and writes.
const CONFLICTS_BEFORE_LANE: u32 = 16;

/// The number of conflicts after which a job reads from a pinned snapshot, so that it can conflict only if it writes.
const CONFLICTS_BEFORE_LONG: u32 = 64;

/// The number of long runs that conflict before a job makes its last attempt. The first run has no lanes, and writes that were in
/// flight can abort the second.
const LONG_CONFLICTS_MAX: u32 = 3;

/// The number of arguments for which a job without a script gets one additional `script.time_max` of running time.
const ARGUMENTS_PER_TIME_MAX: usize = 25_000;

const NO_MEMORY: &str = "TRYAGAIN not enough memory for the request; nothing has changed";

/// The job state shared by the connections of one worker.
#[derive(Default)]
pub(crate) struct Jobs {
    /// This worker's job runner, which is created when the first job runs.
    runner: RefCell<Option<Runner>>,
    /// The time spent in jobs since the last yield to other connections.
    busy: Cell<Duration>,
}

impl Jobs {
    /// Runs a request once on this thread, unless other work should go first. If that does not complete the request, it has had
    /// no effect, and the error is the scope with which [`Jobs::finish`] should start.
    pub(crate) fn try_at_once(
        &self,
        (shared, store): (&Arc<Shared>, &Store),
        client: ClientContext,
        request: Request<'_>,
        planned: Planned<'_>,
    ) -> Result<JobResult, Scope> {
        if self.busy.get() >= BRIEF || shared.server.contention.any_taken() {
            return Err(Scope::Brief);
        }

        let started = Instant::now();
        let job = Job {
            requests: &[request],
            planned: Some(planned),
            checks: &[],
            deadline: Deadline::after_cpu_time(started, BRIEF),
            supplied: None,
        };
        let mut runner = self.runner.borrow_mut();
        let runner = runner.get_or_insert_with(|| Runner::new(shared));
        // A large response must wait for the clients' budget.
        let is_small = |output_bytes| output_bytes < CLIENTS.turn_bytes();
        let result = store.with_optimistic(|transaction| runner.run(transaction, &job, client, is_small));
        self.busy.set(self.busy.get() + started.elapsed());

        result.map_err(|stop| match stop {
            Stop::Abort(Abort::Deferred(Deferral::Wait)) => Scope::Brief,
            Stop::Abort(Abort::Deferred(Deferral::Work | Deferral::Memory | Deferral::UndeclaredKey)) => Scope::Long,
            Stop::Time if shared.long_jobs.has_capacity() => Scope::Long,
            _ => Scope::Brief,
        })
    }

    /// Retries a job until it commits, fails or times out. `parts` describe the keys that its requests declare, and
    /// `scope` is that of the first run.
    pub(crate) async fn finish(
        &self,
        (shared, store): (&Arc<Shared>, &Store),
        client: impl Fn() -> ClientContext,
        (requests, parts): (&[Request<'_>], &[Access<'_>]),
        (checks, mut scope): (&[Check<'static>], Scope),
        supplied: Option<Arc<SuppliedKeys>>,
    ) -> Result<JobResult, RespError> {
        let time_max = time_limit(shared.server.config.script.time_max, requests);
        let mut deadline = None;
        let mut priority = Priority::default();
        let contention = &shared.server.contention;
        if contention.any_taken() {
            // Stop waiting for other jobs after half of the time limit.
            Box::pin(timeout(time_max / 2, contention.wait_for_holders(parts))).await.unwrap_or(());
        }

        let mut conflicts = 0;
        let mut long_conflicts = 0;
        let mut brief_runs = 0;
        let mut queued = None;
        let mut wait_permit = None;
        let mut lua_memory = None;
        loop {
            if self.busy.get() >= BRIEF {
                self.busy.take();
                time_slice::end().await;
            }

            // A job must leave the queue before it waits for the requests in it.
            queued.take_if(|_| scope == Scope::Long);
            let is_last = long_conflicts >= LONG_CONFLICTS_MAX;
            let _turn = if is_last { Some(Box::pin(store.wait_queue().turn_for_last_attempt()).await) } else { None };

            let started = Instant::now();
            let mut end = *deadline.get_or_insert(started + time_max);
            let result = match scope {
                _ if started >= end => Err(Stop::Time),
                Scope::Brief => {
                    let deadline = Deadline::after_cpu_time(started, BRIEF);
                    let job = Job { requests, planned: None, checks, deadline, supplied: supplied.clone() };
                    let mut runner = self.runner.borrow_mut();
                    let runner = runner.get_or_insert_with(|| Runner::new(shared));
                    store.with_optimistic(|transaction| runner.run(transaction, &job, client(), |_| true))
                }
                Scope::Long => {
                    let mut job = Job {
                        requests,
                        planned: None,
                        checks,
                        deadline: Deadline::at(end),
                        supplied: supplied.clone(),
                    };
                    let memory = *lua_memory.get_or_insert_with(|| LuaMemory::first(&shared.server));
                    let result = Box::pin(claims::repeatable(threads::run(
                        shared,
                        store,
                        &mut job,
                        client(),
                        memory,
                        is_last,
                        &mut priority,
                    )))
                    .await;
                    end = job.deadline.earliest();
                    deadline = Some(end);
                    result
                }
            };
            let duration = started.elapsed();
            self.busy.set(self.busy.get() + duration);

            drop(wait_permit.take());
            if !is_last && result.as_ref().is_err_and(Stop::is_conflict) {
                long_conflicts += u32::from(scope == Scope::Long);
                deadline = None;
                queued = None;
            }

            match result {
                Ok(done) => return Ok(done),
                Err(_) if claims::is_refused() => return Err(NO_MEMORY.into()),
                Err(stop) if stop.is_conflict() && long_conflicts >= LONG_CONFLICTS_MAX => priority.release(),
                Err(Stop::Abort(Abort::Conflict(key))) => {
                    conflicts += 1;
                    if conflicts >= CONFLICTS_BEFORE_LONG {
                        scope = Scope::Long;
                    }
                    let is_due = scope == Scope::Long || conflicts >= CONFLICTS_BEFORE_LANE;
                    match key {
                        Some(key) if is_due => {
                            let lanes = Lanes::from([contention.lane_of(&key)]);
                            Box::pin(priority.raise(contention, lanes, duration, end)).await;
                        }
                        _ => priority.release(),
                    }
                }
                Err(Stop::ScanOutdated) => {
                    long_conflicts = LONG_CONFLICTS_MAX;
                    priority.release();
                }
                Err(Stop::Contended(lanes)) => Box::pin(priority.raise(contention, lanes, duration, end)).await,
                Err(Stop::Abort(Abort::Deferred(Deferral::Wait))) if scope == Scope::Brief => {
                    deadline = None;
                    let queued = queued.get_or_insert_with(|| store.wait_queue().join());
                    if shared.long_jobs.has_capacity() {
                        wait_permit = Box::pin(queued.next_attempt()).await;
                    } else {
                        Box::pin(queued.back_off(store.wait_queue())).await;
                    }
                    if wait_permit.is_some() {
                        scope = Scope::Long;
                    }
                }
                Err(Stop::Time) if scope == Scope::Brief => {
                    brief_runs += 1;
                    if brief_runs >= BRIEF_RUNS_MAX || shared.long_jobs.has_capacity() {
                        scope = Scope::Long;
                    }
                }
                Err(Stop::Abort(Abort::Deferred(_))) => scope = Scope::Long,
                Err(Stop::Memory(grown)) => lua_memory = Some(grown),
                Err(Stop::Time) => return Err(timeout_error(requests, time_max)),
                Err(Stop::Abort(Abort::Rejected(Error::LimitExceeded(over)))) => {
                    return Err(
                        format!("ERR {over}; nothing has changed. Use smaller requests, or raise that limit").into()
                    );
                }
                Err(Stop::Abort(Abort::Rejected(error))) => return Err(refusal(&error)),
                Err(Stop::Refused(refusal)) => return Err(refusal),
                Err(Stop::Budget(bytes)) => {
                    // Record the refusal here rather than on the job's thread, which can outlive a request that has timed out.
                    claims::admit(bytes);
                    claims::refuse(Refusal::Budget(bytes));
                    return Err(NO_MEMORY.into());
                }
            }
        }
    }

    /// Keeps a job's empty output buffer for the next job.
    pub(crate) fn reuse(&self, output: Output) {
        if let Some(runner) = &mut *self.runner.borrow_mut() {
            runner.reuse(output);
        }
    }

    /// Adds a script to this server's cache without running it. `is_loaded` is true for SCRIPT LOAD. Fails if the
    /// script is invalid.
    pub(crate) fn cache_script(&self, shared: &Arc<Shared>, text: &[u8], is_loaded: bool) -> Result<Digest, RespError> {
        let mut runner = self.runner.borrow_mut();
        match runner.get_or_insert_with(|| Runner::new(shared)).load(text, is_loaded) {
            Ok(script) => Ok(script.digest()),
            Err(Failure::Error(text)) => Err(text.into()),
            // The script is too large to compile on a worker thread, so it is compiled when it runs.
            Err(_) => {
                let script = Arc::new(Script::new(text)?);
                shared.scripts.add(&script, is_loaded)?;
                Ok(script.digest())
            }
        }
    }
}

/// Returns how long a job may run. Without a script, the work is proportional to the size of the requests, and so is the limit.
fn time_limit(time_max: Duration, requests: &[Request<'_>]) -> Duration {
    let extra = requests.iter().map(Request::len).sum::<usize>() / ARGUMENTS_PER_TIME_MAX;
    if extra == 0 || has_script(requests) { time_max } else { time_max.saturating_mul(1 + extra as u32) }
}

/// Returns the error for a job that exceeded its time limit.
fn timeout_error(requests: &[Request<'_>], time_max: Duration) -> RespError {
    let what = if has_script(requests) { "script" } else { "request" };
    format!(
        "ERR the {what} ran for more than {} s and was stopped; nothing has changed. Process less data per call, or raise \
         script.time_max",
        time_max.as_secs_f64()
    )
    .into()
}
