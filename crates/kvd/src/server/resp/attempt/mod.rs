//! Schedules and retries requests whose writes depend on what they read: scripts, bit writes, SWAPDB, and MULTI blocks
//! that contain such commands or scans.
//!
//! They run as jobs in optimistic transactions, so a run that does not commit has no effect and can be repeated. A job
//! starts on the worker thread, and moves to a blocking thread if it takes too long.

mod commands;
mod contention;
mod job;
mod threads;

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Buf as _, Bytes};
use kvd_engine::{Abort, Engine, Scope, SuppliedKeys, WriteSet};
use kvd_resp::commands::Plan;
use kvd_resp::error::{RespError, refusal};
use kvd_resp::parse::Request;
use kvd_script::{Digest, Failure, Script};
use kvd_types::{Check, Error};
use tokio::time::timeout;

pub(in crate::server) use self::contention::ContentionQueue;
use self::job::{ClientContext, Job, JobResult, Runner, Stop};
pub(in crate::server) use self::threads::Threads;
use super::connection::Connection;
use super::routed::Message;
use crate::server::authorize;
use crate::server::outbound::{self, Claims};

/// How long a job may block a worker thread.
const BRIEF: Duration = Duration::from_millis(1);

/// How often a job is tried on the worker thread while all blocking threads are busy. An earlier try may have timed out
/// only because it was preempted.
const BRIEF_RUNS_MAX: u32 = 3;

/// The number of conflicts after which a job locks the contended key's lane (a striped lock), which gives it priority
/// over new jobs.
const CONFLICTS_BEFORE_LANE: u32 = 16;

/// The number of conflicts after which a job reads from a pinned snapshot, so that it can conflict only if it writes.
const CONFLICTS_BEFORE_LONG: u32 = 64;

/// The number of arguments for which a job without a script gets one additional `script.time_max` of running time.
const ARGUMENTS_PER_TIME_MAX: usize = 25_000;

/// The job state shared by the connections of one worker.
#[derive(Default)]
pub(super) struct Jobs {
    /// This worker's job runner, which is created when the first job runs.
    runner: RefCell<Option<Runner>>,
    /// The time spent in jobs since the last yield to other connections.
    busy: Cell<Duration>,
}

/// The responses of a cross-partition job that has not committed yet.
pub(super) struct UncommittedResponses {
    /// Whether the preconditions held. If not, no request was executed.
    pub(super) checks_hold: bool,
    pub(super) answers: Bytes,
    /// The messages to publish after the commit.
    pub(super) messages: Vec<Message>,
}

impl Connection<'_> {
    /// Runs a cross-partition job if its preconditions hold. Returns its responses and write set without sending or
    /// committing them.
    pub(super) async fn draft(
        &mut self,
        requests: &[Request<'_>],
        checks: &[Check<'static>],
        given: Arc<SuppliedKeys>,
    ) -> Result<(UncommittedResponses, WriteSet), RespError> {
        let JobResult { draft, checks_hold, mut output, left, messages, .. } =
            self.finish(requests, checks, Some(given)).await?;
        assert!(left.is_empty(), "every command with keys runs in the transaction");
        let len = output.len();
        let answers = output.copy_to_bytes(len);
        Ok((
            UncommittedResponses { checks_hold, answers, messages },
            draft.expect(
                "a job with prefetched keys produces a write \
             set",
            ),
        ))
    }

    /// Runs one request in an optimistic transaction, and writes its response.
    pub(super) async fn attempt(&mut self, request: Request<'_>) {
        self.answer_job(&[request], &[], false).await;
    }

    /// Runs the requests queued for EXEC in an optimistic transaction, if the preconditions hold.
    pub(super) async fn attempt_all(&mut self, requests: &[Request<'_>], checks: &[Check<'static>]) {
        self.answer_job(requests, checks, true).await;
    }

    async fn answer_job(&mut self, requests: &[Request<'_>], checks: &[Check<'static>], is_exec: bool) {
        let (finished, _claims) = if self.socket.is_some() {
            let account = self.account();
            let run = async || {
                // The client's permissions may have changed while it waited for memory.
                self.refresh_auth();
                self.finish(requests, checks, None).await
            };
            let (finished, claims) = account.bounded(run).await;
            (finished, Some(claims))
        } else {
            (self.finish(requests, checks, None).await, None)
        };
        let mut done = match finished {
            Ok(done) => done,
            // The response budget rejected this routed request. Write no error, because the client's node waits for
            // memory and then resends the request.
            Err(_) if outbound::is_refused() => return,
            Err(refusal) => return self.write_error(&refusal),
        };
        self.begin_response(done.position);
        done.written.iter().for_each(|key| self.wrote(key, done.position));
        if !done.checks_hold {
            return self.output.null_array();
        }
        if is_exec {
            self.output.array(requests.len());
        }
        let (mut taken, mut told_bytes) = (0, 0);
        for (place, index) in done.left {
            self.output.take_from(&mut done.output, place - taken);
            taken = place;
            let Ok((_, Plan::Action(action))) = commands::plan(&requests[index]) else {
                unreachable!("only actions are left to the connection")
            };
            self.execute_queued_action(&action, &mut told_bytes);
        }
        let rest = done.output.len();
        self.output.take_from(&mut done.output, rest);
        self.select(done.database);
        for message in done.messages {
            self.publish_later(message);
        }
        if let Some(runner) = &mut *self.session.jobs.runner.borrow_mut() {
            runner.reuse(done.output);
        }
    }

    /// Retries a job until it commits, fails or times out.
    async fn finish(
        &mut self,
        requests: &[Request<'_>],
        checks: &[Check<'static>],
        given: Option<Arc<SuppliedKeys>>,
    ) -> Result<JobResult, RespError> {
        let engine = &self.authorize(&authorize::Permission::Transaction)?.opened().engine;
        let (shared, jobs) = (&self.session.shared, &self.session.jobs);
        let time_max = time_limit(shared.script.time_max, requests);
        let (mut end, mut lane) = (None, None);
        if shared.contention.any_taken() {
            end = Some(Instant::now() + time_max);
            // Stop waiting for other jobs after half of the time limit.
            Box::pin(timeout(time_max / 2, shared.contention.wait_for_holders(self.database, requests)))
                .await
                .unwrap_or(());
        }
        let (mut scope, mut conflicts, mut brief_runs) = (Scope::Brief, 0, 0);
        loop {
            if jobs.busy.get() >= BRIEF {
                jobs.busy.take();
                tokio::task::yield_now().await;
            }
            let begun = Instant::now();
            let end = *end.get_or_insert(begun + time_max);
            let (principal, protocol) = ((*self.login.principal).clone(), self.output.protocol());
            let asker = ClientContext {
                principal,
                protocol,
                database: self.database,
                is_tracking: self.tracking().is_some(),
                tracker: self.tracker(),
                claims: Claims::current(),
            };
            let ran = match scope {
                _ if begun >= end => Err(Stop::Time),
                Scope::Brief => self.run_here(
                    engine,
                    &Job { requests, checks, deadline: begun + BRIEF, given: given.clone() },
                    asker,
                ),
                Scope::Long => {
                    let job = Job { requests, checks, deadline: end, given: given.clone() };
                    Box::pin(threads::run(shared, engine, &job, asker, lane.take())).await
                }
            };
            let took = begun.elapsed();
            jobs.busy.set(jobs.busy.get() + took);
            match ran {
                Ok(done) => return Ok(done),
                Err(Stop::Abort(Abort::Conflict(key))) => {
                    conflicts += 1;
                    if conflicts >= CONFLICTS_BEFORE_LONG {
                        scope = Scope::Long;
                    }
                    let is_due = scope == Scope::Long || conflicts >= CONFLICTS_BEFORE_LANE;
                    if let Some(key) = key.filter(|_| is_due && lane.is_none()) {
                        lane = Box::pin(shared.contention.take(&key, took, end)).await;
                    }
                }
                Err(Stop::Time) if scope == Scope::Brief => {
                    brief_runs += 1;
                    if brief_runs >= BRIEF_RUNS_MAX || shared.threads.has_capacity() {
                        scope = Scope::Long;
                    }
                }
                Err(Stop::Abort(Abort::NotBrief)) => scope = Scope::Long,
                Err(Stop::Time) => return Err(timeout_error(requests, time_max, conflicts)),
                Err(Stop::Abort(Abort::Rejected(Error::LimitExceeded(over)))) => {
                    return Err(
                        format!("ERR {over}; nothing has changed. Use smaller requests, or raise that limit").into()
                    );
                }
                Err(Stop::Abort(Abort::Rejected(error))) => return Err(refusal(&error)),
                Err(Stop::Refused(refusal)) => return Err(refusal),
                Err(Stop::Budget(bytes)) => {
                    // Record the response budget's rejection here rather than on the job's thread, which can outlive a
                    // request that has timed out.
                    outbound::refuse(bytes);
                    return Err("TRYAGAIN not enough memory for the response; nothing has changed".into());
                }
            }
        }
    }

    /// Adds a script to this server's cache without running it. `is_loaded` is true for SCRIPT LOAD. Fails if the
    /// client is not authorized or the script is invalid.
    pub(super) fn cache_script(&self, text: &[u8], is_loaded: bool) -> Result<Digest, RespError> {
        let (shared, engine) =
            (&self.session.shared, &self.authorize(&authorize::Permission::Transaction)?.opened().engine);
        let mut runner = self.session.jobs.runner.borrow_mut();
        match runner.get_or_insert_with(|| Runner::new(shared, engine, None)).load(text, is_loaded) {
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

    fn run_here(&self, engine: &Engine, job: &Job<'_>, asker: ClientContext) -> Result<JobResult, Stop> {
        let mut runner = self.session.jobs.runner.borrow_mut();
        let runner = runner.get_or_insert_with(|| Runner::new(&self.session.shared, engine, None));
        runner.run(job, asker, || true)
    }
}

/// Returns how long a job may run. Without a script, the work is proportional to the size of the requests, and so is the limit.
fn time_limit(time_max: Duration, requests: &[Request<'_>]) -> Duration {
    let extra = requests.iter().map(Request::len).sum::<usize>() / ARGUMENTS_PER_TIME_MAX;
    if extra == 0 || job::has_script(requests) { time_max } else { time_max.saturating_mul(1 + extra as u32) }
}

/// Returns the error for a job that exceeded its time limit.
fn timeout_error(requests: &[Request<'_>], time_max: Duration, conflicts: u32) -> RespError {
    let what = if job::has_script(requests) { "script" } else { "request" };
    let ended =
        format!("ERR the {what} ran for more than {} s and was stopped; nothing has changed", time_max.as_secs_f64());
    match conflicts {
        0 => format!("{ended}. Process less data per call, or raise script.time_max").into(),
        _ => format!(
            "{ended}. Other clients changed its keys {conflicts} times while it ran: retry when there is \
                 less contention"
        )
        .into(),
    }
}
