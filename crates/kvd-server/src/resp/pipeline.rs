//! The request loop. It executes pipelined requests in order, in every mode, for a connection or for a forwarded batch. It
//! does no I/O, and instead pauses when its caller has something to do.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use kvd_redis::reply::ReplyFormat;
use kvd_redis::{Action, CommandSpec, Commands, Flags, Plan};
use kvd_resp::error::{CLUSTER_DISABLED, LOADING, NO_AUTH};
use kvd_resp::parse::{Request, Requests};
use kvd_store::{Store, sizes};

use super::chunk::{self, CHUNK, Chunk};
use super::commands::{actions, procedure, transaction};
use super::execute::{self, Runnable};
use super::forward::parts::Pending;
use super::jobs::types::Planned;
use super::planning;
use super::route::{self, Next};
use super::session::Session;
use super::session::blocked::Blocked;
use super::stopwatch::Stopwatch;
use crate::boxed::boxed;
use crate::time_slice;

/// Requests that are being executed.
pub(crate) struct Pipeline<'r> {
    requests: &'r Requests,
    /// A handle to `requests`, if a blocking thread can plan them.
    shared: Option<&'r Arc<Requests>>,
    /// The indexes of the requests that have not been started.
    pub(crate) rest: Range<usize>,
    /// The plan of the next request, if it has already been parsed.
    pub(crate) planned: Option<Plan<'r>>,
    /// The latest request that has reserved memory for a copy of its large arguments.
    admitted: Option<usize>,
    /// The requests that wait to run together in this store.
    chunk: Chunk<'r>,
    /// The requests that wait to run together in partitions. Only the slow path creates this, so that other pipelines need not
    /// drop it.
    pending: Option<Box<Pending<'r>>>,
    pub(crate) stopwatch: Stopwatch,
}

/// The reason why the request loop has returned.
pub(crate) enum Pause<'s> {
    /// Every request has its response in the output, or the connection must close.
    Done,
    /// The output must be sent before the loop continues.
    Full,
    /// A request must wait before the loop continues.
    Blocked(Blocked<'s>),
    /// The remaining requests must go to the leader. `is_late` means that the wait for a leader has already timed out.
    Proxy { is_late: bool },
}

/// The work that remains for a request after `step`.
enum Rest<'r> {
    Nothing,
    /// The chunk has stalled. The request has either joined it, or is the next request again.
    Stalled,
    Work(Work<'r>),
}

/// The part of a request that may wait.
enum Work<'r> {
    Commands(Box<Commands<'r>>, ReplyFormat),
    Action(Action<'r>),
    /// The request is too large to be planned on this thread.
    Large(&'static CommandSpec, &'r Arc<Requests>),
}

/// The outcome of reserving the memory for a request's large arguments.
enum LargeRequest {
    Admitted,
    /// The request has been answered with an error.
    Rejected,
    /// The output must be sent before the request tries again.
    OutputFull,
}

impl<'r> Pipeline<'r> {
    /// Creates the pipeline of a client. Its requests are timed from `start`.
    pub(crate) fn new(requests: &'r Arc<Requests>, start: Instant) -> Pipeline<'r> {
        Pipeline::with(requests, Some(requests), Some(start))
    }

    /// Creates the pipeline of a forwarded batch, which its sender times.
    pub(crate) fn forwarded(requests: &'r Requests) -> Pipeline<'r> {
        Pipeline::with(requests, None, None)
    }

    #[inline]
    fn with(requests: &'r Requests, shared: Option<&'r Arc<Requests>>, start: Option<Instant>) -> Pipeline<'r> {
        Pipeline {
            requests,
            shared,
            rest: 0..requests.len(),
            planned: None,
            admitted: None,
            chunk: Chunk::new(requests.len()),
            pending: None,
            stopwatch: Stopwatch::new(start),
        }
    }

    /// Executes the remaining requests, until they are done or the caller must act.
    pub(crate) async fn run<'s>(&mut self, session: &mut Session<'s>) -> Pause<'s> {
        session.resume();

        'stalled: loop {
            if self.chunk.is_stalled {
                let is_done = Box::pin(self.chunk.resume(session)).await;
                self.lap(session);
                if !is_done {
                    return Pause::Full;
                }
            }

            while !self.rest.is_empty() && !session.should_close && !session.is_withdrawn {
                if session.is_output_full() {
                    return Pause::Full;
                }
                let request = self.requests.get(self.rest.start);
                if self.requests.large_bytes() > session.turn_bytes && self.admitted != Some(self.rest.start) {
                    if !self.chunk.run(session) {
                        continue 'stalled;
                    }
                    match Box::pin(self.admit_large(session, &request)).await {
                        LargeRequest::Admitted => self.admitted = Some(self.rest.start),
                        LargeRequest::Rejected => {
                            self.rest.start += 1;
                            continue;
                        }
                        LargeRequest::OutputFull => return Pause::Full,
                    }
                }

                // The rare futures are boxed so that they do not add to the size of every connection.
                if session.needs_slow_path {
                    let Pipeline { chunk, pending, stopwatch, rest, .. } = self;
                    let pending = pending.get_or_insert_default();
                    match Box::pin(route::route(session, chunk, pending, stopwatch, rest.start, request)).await {
                        Next::Execute(plan) => self.planned = plan,
                        Next::Full => return Pause::Full,
                        Next::Stalled => continue 'stalled,
                        Next::Proxy { is_late } => {
                            self.lap(session);
                            return Pause::Proxy { is_late };
                        }
                        Next::Handled(blocked) => {
                            self.rest.start += 1;
                            match blocked {
                                Some(blocked) => return Pause::Blocked(blocked),
                                None if pending.is_empty() => self.lap(session),
                                None => {}
                            }
                            continue;
                        }
                    }
                }

                self.rest.start += 1;
                match self.step(session, request) {
                    Rest::Nothing if self.stopwatch.lap_len(self.rest.start - self.chunk.len()) < CHUNK => continue,
                    Rest::Nothing => {}
                    Rest::Stalled => continue 'stalled,
                    Rest::Work(work) => {
                        let finish = async |session: &mut Session<'s>| self.finish(session, work, request).await;
                        if let Some(blocked) = boxed(|| session.wait(finish)).await {
                            return Pause::Blocked(blocked);
                        }
                    }
                }
                self.lap(session);

                if !self.rest.is_empty() && self.stopwatch.lap_start().is_some_and(time_slice::is_over) {
                    Box::pin(self.end_time_slice(session)).await;
                }
            }

            if session.is_withdrawn {
                return self.withdraw(session);
            }
            if self.chunk.run(session) {
                break;
            }
        }

        if let Some(pending) = self.pending.as_mut().filter(|pending| !pending.is_empty())
            && !Box::pin(pending.drain(session)).await
        {
            return Pause::Full;
        }
        self.lap(session);
        session.record_activity();
        Pause::Done
    }

    /// Makes a withdrawn request the next one again, together with those that waited behind it in the chunk.
    #[cold]
    fn withdraw<'s>(&mut self, session: &mut Session<'s>) -> Pause<'s> {
        self.rest.start = self.unexecuted().start - 1;
        self.chunk = Chunk::new(self.requests.len());
        session.is_withdrawn = false;
        session.replies.restore_skip();
        Pause::Proxy { is_late: false }
    }

    /// Returns the indexes of the requests that have not run. No request may be pending in a partition.
    pub(crate) fn unexecuted(&self) -> Range<usize> {
        self.rest.start - self.chunk.len()..self.rest.end
    }

    /// Removes the requests that have not started, and returns their number. Those that have started still get their replies,
    /// which is `error` if they have not reached their partition.
    pub(crate) fn cancel(&mut self, error: &'static str) -> usize {
        self.pending.get_or_insert_default().refusal = Some(error);
        std::mem::replace(&mut self.rest.end, self.rest.start) - self.rest.start
    }

    /// Ends the stopwatch's lap after the last request that has run. No request may be pending in a partition.
    pub(crate) fn lap(&mut self, session: &Session<'_>) {
        self.stopwatch.lap(session, self.rest.start - self.chunk.len());
    }

    /// Performs the synchronous part of a request, and returns the remaining work.
    fn step(&mut self, session: &mut Session<'_>, request: Request<'r>) -> Rest<'r> {
        let spec = match kvd_redis::find(&request) {
            Ok(spec) => spec,
            Err(_) if !self.chunk.run(session) => return self.postpone(),
            Err(error) => {
                let error = if needs_redis_cluster(session, &request) { CLUSTER_DISABLED } else { &error };
                transaction::reject(session, &request, error);
                return Rest::Nothing;
            }
        };
        session.last_command = Some(spec);
        let index = self.rest.start - 1;
        self.stopwatch.note(index, spec);

        let plan = if let Some(plan) = self.planned.take() {
            Ok(plan)
        } else if session.needs_auth(spec) {
            Err(NO_AUTH.into())
        } else if session.queue.is_some() && !spec.flags.has(Flags::NOW) {
            if !self.chunk.run(session) {
                return self.postpone();
            }
            if spec.name == "select" {
                // All keys of a lap must be in the same database.
                self.stopwatch.lap(session, index);
            }
            transaction::enqueue(session, spec, &request);
            return Rest::Nothing;
        } else if session.store.is_none() && !spec.flags.allow_loading() {
            Err(LOADING.into())
        } else if planning::is_large(spec, &request, self.requests.large_bytes())
            && let Some(requests) = self.shared
        {
            return if self.chunk.run(session) { Rest::Work(Work::Large(spec, requests)) } else { self.postpone() };
        } else {
            spec.plan(&request.in_database(session.database))
        };

        match plan {
            Ok(Plan::Get(key)) => {
                if !self.chunk.push_get(session, key) {
                    return Rest::Stalled;
                }
            }
            Ok(Plan::Data(commands, format))
                if !chunk::is_long(&request, &commands, self.requests.large_bytes())
                    && session.store.is_some_and(Store::has_keys) =>
            {
                let format = session.with_frequency(&commands, format);
                if !self.chunk.push(session, commands, format) {
                    return Rest::Stalled;
                }
            }
            _ if !self.chunk.run(session) => return self.postpone(),
            other => {
                self.stopwatch.lap(session, index);
                match other {
                    Ok(Plan::Data(commands, format)) => return Rest::Work(Work::Commands(Box::new(commands), format)),
                    Ok(Plan::Action(Action::Multi)) => transaction::multi(session),
                    Ok(plan) if procedure::try_run_at_once(session, request, Planned { spec, plan: &plan }) => {
                        self.lap(session)
                    }
                    Ok(Plan::Action(action)) => return Rest::Work(Work::Action(action)),
                    Ok(Plan::Get(_)) => unreachable!("handled above"),
                    Err(error) => session.write_error(&error),
                }
            }
        }
        Rest::Nothing
    }

    /// Performs the asynchronous part of the current request.
    async fn finish<'s>(
        &mut self,
        session: &mut Session<'s>,
        work: Work<'r>,
        request: Request<'r>,
    ) -> Option<Blocked<'s>> {
        let action = match work {
            Work::Commands(commands, format) => {
                Box::pin(execute::run_alone(session, *commands, format)).await;
                return None;
            }
            Work::Action(action) => action,
            Work::Large(spec, requests) => Box::pin(self.run_large(session, spec, requests)).await?,
        };
        actions::act(session, action, request).await
    }

    /// Plans and executes the current request on blocking threads. An action is only returned.
    async fn run_large(
        &mut self,
        session: &mut Session<'_>,
        spec: &'static CommandSpec,
        requests: &Arc<Requests>,
    ) -> Option<Action<'r>> {
        let index = self.rest.start - 1;
        self.stopwatch.lap(session, index);
        session.settle();

        let is_long_delete = planning::is_long_delete(spec, &requests.get(index));
        let planned = if is_long_delete && session.store.is_some_and(Store::has_keys) {
            planning::plan_delete(spec, requests, index, session.database).await.map(Some)
        } else {
            planning::plan_large(spec, requests, index, session.database).await
        };
        self.stopwatch.planned_large = planned.is_ok().then_some(index);
        match planned {
            Ok(Some((commands, format))) => {
                let (command, kind) = execute::as_one(commands, format);
                execute::run(session, Runnable::Long(command), kind).await;
            }
            Ok(None) => match spec.plan(&self.requests.get(index).in_database(session.database)) {
                Ok(Plan::Action(action)) => return Some(action),
                _ => unreachable!("planning a request always gives the same result"),
            },
            Err(error) => session.write_error(&error),
        }
        None
    }

    async fn end_time_slice(&mut self, session: &mut Session<'_>) {
        let start = Instant::now();
        session.settle();
        session.wait(async |_| time_slice::end().await).await;

        self.stopwatch.exclude_since(start);
    }

    /// Makes the current request the next one again, because the commands before it have not finished.
    fn postpone(&mut self) -> Rest<'r> {
        self.rest.start -= 1;
        Rest::Stalled
    }

    /// Waits for the memory to copy a request's large arguments, unless the store will only share them.
    async fn admit_large(&mut self, session: &mut Session<'_>, request: &Request<'_>) -> LargeRequest {
        let is_local = session.store.is_some_and(Store::has_keys) && !session.is_follower;
        let spec = kvd_redis::find(request).ok();
        let is_shared =
            session.queue.is_some() || is_local && spec.is_some_and(|spec| spec.flags.has(Flags::SHARES_VALUES));
        let may_commit = !session.is_follower && spec.is_some_and(|spec| spec.flags.has(Flags::WRITE));
        let Some(memory) = session.memory.as_ref().filter(|_| !is_shared) else { return LargeRequest::Admitted };

        let large_bytes = request.bytes() - request.short_bytes();
        let bytes = memory.values.bytes() + large_bytes;
        let held_bytes = bytes + memory.buffers.bytes();
        let commit_bytes = if may_commit { sizes::redis_commit_bytes(large_bytes, held_bytes) } else { 0 };

        let Err(no_room) = session.reserve_values(bytes + commit_bytes).await else { return LargeRequest::Admitted };

        if let Some(pending) = &mut self.pending
            && !pending.drain(session).await
        {
            return LargeRequest::OutputFull;
        }
        transaction::reject(session, request, &session.error(no_room));
        LargeRequest::Rejected
    }
}

/// Returns whether a request is a subcommand of CLUSTER that kvd lacks, and the store is known to have no partitions.
#[cold]
fn needs_redis_cluster(session: &Session<'_>, request: &Request<'_>) -> bool {
    let name = request.get(0);
    let is_subcommand = name.eq_ignore_ascii_case(b"cluster") && request.len() > 1;
    let is_missing = is_subcommand && kvd_redis::lookup(name, Some(request.get(1))).is_none();
    is_missing && session.server.backend.get().is_some_and(|backend| !backend.is_partitioned())
}
