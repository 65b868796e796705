//! Runs the Redis commands of an HTTP request. The request gets a session of its own, and uses the same request loop as a
//! connection. The replies are converted to JSON whenever a connection would send them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvd_engine::Position;
use kvd_redis::{CommandSpec, Flags, Group};
use kvd_resp::encode::Output;
use kvd_resp::error::{NO_LEADER, RespError, exec_abort, is_unknown_outcome};
use kvd_resp::parse::{Request, Requests};
use kvd_rest::problem::Problem;
use kvd_rest::redis::{InvalidCommand, Outcome, RedisRequest, ReplyEncoder, Shape};
use kvd_store::blocking::{self, LONG_WORK_BYTES};
use kvd_store::{Account, Charge, Principal};

use super::pipeline::{Pause, Pipeline};
use super::service::{SHORT_READ_BYTES, Service};
use super::session::blocked::Blocked;
use super::session::login::Login;
use super::session::{Origin, Session};
use crate::net::connection_info::ConnectionInfo;
use crate::time_slice;

/// The maximum number of commands that run before other connections get a turn.
const COMMANDS_PER_TURN: usize = 1_024;

const RESPONSE_FULL: &str = "ERR the command was not executed, because the response has reached limits.batch_bytes_max; \
     send it again in another request";

const NO_ROOM: &str = "OOM the command was not executed, because the response has used up the free memory; send it again in \
     another request";

const AFTER_UNKNOWN_OUTCOME: &str =
    "ERR the command was not executed, because the outcome of an earlier one is unknown";

/// The sender of an HTTP request.
pub(crate) struct HttpClient<'a> {
    pub(crate) info: &'a ConnectionInfo,
    /// The connection's account in the clients' budget.
    pub(crate) account: &'a Arc<Account>,
    pub(crate) principal: &'a Principal,
    /// The version of the authenticator in which `principal` is valid.
    pub(crate) auth_version: u64,
}

/// A request that is being executed.
struct Execution<'s, 'r> {
    session: Session<'s>,
    requests: &'r Requests,
    invalid: &'r [InvalidCommand],
    is_transaction: bool,
    pipeline: Pipeline<'r>,
    /// `None` only while a blocking thread uses the encoder.
    encoder: Option<ReplyEncoder>,
    /// The charge for the response so far.
    charge: Charge,
    /// The error for the commands that have not started, if they must not run.
    stopped: Option<&'static str>,
}

/// Executes `requests`, and returns the JSON of the response. The requests in `invalid` only get their errors.
pub(crate) async fn run(
    service: &Service,
    client: HttpClient<'_>,
    request: RedisRequest,
    requests: &Arc<Requests>,
    invalid: &[InvalidCommand],
) -> Result<Bytes, Problem> {
    let now = service.worker.clock.get();
    let origin = Origin { info: client.info, account: client.account, is_http: true };
    let login = Login::of(client.principal.clone(), client.auth_version, now);
    let mut session = Session::new(
        service,
        Some(origin),
        login,
        service.shared.clients.unlisted(Some((client.info, client.account)), now),
    );
    session.database = request.database;
    // WAIT must not wait for its timeout.
    session.is_ending = true;

    session.refresh_store();
    if session.is_follower {
        return Err(Problem::no_leader());
    }
    let buffers = session.acquire_buffers(SHORT_READ_BYTES);
    service.traffic.requests.add(requests.len());

    let encoder = ReplyEncoder::new(request, requests.len(), &session.server.config.limits);
    let mut execution = Execution {
        session,
        requests,
        invalid,
        is_transaction: request.shape == Shape::Transaction,
        pipeline: Pipeline::new(requests, Instant::now()),
        encoder: Some(encoder),
        charge: client.account.charge(),
        stopped: None,
    };
    let outcome = execution.run().await?;
    execution.session.release_buffers(buffers);

    // A script can return any error. Without partitions, this problem makes the request run again, so no text may cause it.
    let is_partitioned = execution.session.store.is_some_and(|store| !store.has_keys());
    match outcome {
        Outcome::Done(json) => Ok(client.account.track(json)),
        Outcome::Failed(error) | Outcome::Aborted(error) if is_partitioned && error == NO_LEADER => {
            Err(Problem::no_leader())
        }
        Outcome::Failed(error) if is_unknown_outcome(error.as_bytes()) => Err(Problem::outcome_unknown()),
        Outcome::Failed(error) => Err(Problem::command_failed(error)),
        Outcome::Aborted(error) => Err(Problem::command_failed(exec_abort(&error).into_owned())),
    }
}

fn is_read(request: Request<'_>) -> bool {
    kvd_redis::find(&request).is_ok_and(|spec| spec.flags.has(Flags::READ))
}

/// Returns whether a command changes the state of a connection, or has no single reply.
fn needs_connection(spec: &CommandSpec) -> bool {
    match spec.group {
        Group::Transactions => true,
        Group::Connection => !matches!(spec.name, "ping" | "echo"),
        Group::PubSub => spec.flags.has(Flags::SUBSCRIBES),
        Group::Server | Group::Cluster => matches!(spec.name, "monitor" | "shutdown" | "asking"),
        _ => false,
    }
}

/// Returns the error for a command that is not available over HTTP.
fn refusal(request: &Request<'_>) -> Option<RespError> {
    // Also look at invalid commands. An EXEC with arguments would end the transaction, and the later commands would run.
    let spec = kvd_redis::find(request).ok().or_else(|| kvd_redis::lookup(request.get(0), None))?;
    if !needs_connection(spec) {
        return None;
    }

    let name = spec.container().unwrap_or(spec.name);
    let advice = match name {
        "select" => "add ?db=N to the URL",
        "auth" => "send the token in the Authorization header",
        "multi" | "exec" | "discard" => "send the commands of a transaction to /v1/redis/multi-exec",
        "watch" | "unwatch" => "use a script, or a transaction of /v1/tx",
        "shutdown" => "run `kvd stop`",
        _ => "use a Redis client",
    };
    Some(
        format!("ERR {} needs a Redis connection, and is not available over HTTP; {advice}", name.to_ascii_uppercase())
            .into(),
    )
}

impl<'s> Execution<'s, '_> {
    async fn run(&mut self) -> Result<Outcome, Problem> {
        let count = self.requests.len();
        let mut next = 0;
        while next < count && self.stopped.is_none() {
            let end = count.min(next + COMMANDS_PER_TURN);
            let refused = (next..end).find_map(|index| Some((index, self.refusal_at(index)?)));

            self.pipeline.rest = next..refused.as_ref().map_or(end, |(index, _)| *index);
            self.run_pipeline().await?;
            next = self.pipeline.rest.start;

            if let Some((_, error)) = refused
                && self.stopped.is_none()
            {
                self.session.fail_queue();
                self.session.write_error(&error);
                self.flush().await?;
                next += 1;
            }
            if next < count {
                time_slice::end().await;
            }
        }

        let mut encoder = self.encoder.take().expect("no conversion is in progress");
        if let Some(error) = self.stopped {
            let mut errors = Output::default();
            for _ in next..count {
                errors.error(error);
            }
            encoder.append(&mut errors);
        }
        Ok(encoder.finish())
    }

    fn refusal_at(&self, index: usize) -> Option<RespError> {
        if let Ok(position) = self.invalid.binary_search_by_key(&index, |command| command.index) {
            return Some(self.invalid[position].error().into());
        }

        // The MULTI and EXEC around a transaction do not come from the client.
        let is_own = self.is_transaction && (index == 0 || index + 1 == self.requests.len());
        if is_own { None } else { refusal(&self.requests.get(index)) }
    }

    /// Executes the pipeline's remaining commands, unless it has to stop before them.
    async fn run_pipeline(&mut self) -> Result<(), Problem> {
        loop {
            let pause = self.pipeline.run(&mut self.session).await;
            self.flush().await?;

            match pause {
                Pause::Done => return Ok(()),
                Pause::Full => {}
                Pause::Blocked(blocked) => self.wait(blocked).await,
                Pause::Proxy { .. } if self.can_start_again() => return Err(Problem::no_leader()),
                Pause::Proxy { .. } => self.stopped = Some(NO_LEADER),
            }
            if let Some(error) = self.stopped {
                self.pipeline.cancel(error);
            }
        }
    }

    /// Returns whether the commands before the pipeline's next one have had no effect. A transaction has none before its EXEC.
    fn can_start_again(&self) -> bool {
        self.is_transaction || self.requests.iter().take(self.pipeline.rest.start).all(is_read)
    }

    /// Waits for a command's work. A command that would wait for other clients times out at once instead.
    async fn wait(&mut self, blocked: Blocked<'s>) {
        let mut next = Some(blocked);
        while let Some(Blocked { waiting, is_idle, .. }) = next.take() {
            if is_idle {
                self.session.begin_response(Position::NONE);
                self.session.output.null_array();
            } else {
                next = waiting.await(&mut self.session).await;
            }
        }
        self.pipeline.lap(&self.session);
    }

    /// Waits until the buffered replies may be sent, and adds them to the response.
    async fn flush(&mut self) -> Result<(), Problem> {
        let mut waited = Duration::ZERO;
        if self.session.must_wait() {
            let start = Instant::now();
            self.session.settle();
            self.session.wait_visible().await;
            waited = start.elapsed();
        }
        self.pipeline.stopwatch.record(&self.session, self.requests, waited);

        // This member has lost the leadership, and the session has dropped its replies.
        if self.session.should_close {
            return Err(if self.requests.iter().all(is_read) {
                Problem::no_leader()
            } else {
                Problem::outcome_unknown()
            });
        }

        if self.session.review_errors().is_some() {
            self.stopped.get_or_insert(AFTER_UNKNOWN_OUTCOME);
        }

        let mut encoder = self.encoder.take().expect("no conversion is in progress");
        self.session.refresh_turn();
        if encoder.bytes() + self.session.output.len() < self.session.turn_bytes.min(LONG_WORK_BYTES) {
            encoder.append(&mut self.session.output);
        } else {
            encoder = Box::pin(self.append_large(encoder)).await?;
        }

        self.charge.set(encoder.bytes());
        self.session.settle();

        if encoder.is_full() {
            self.stopped.get_or_insert(RESPONSE_FULL);
        }
        self.encoder = Some(encoder);
        Ok(())
    }

    /// Adds the buffered replies to the response, once the budget has the memory. If the process has no free memory, errors
    /// replace the large results.
    async fn append_large(&mut self, mut encoder: ReplyEncoder) -> Result<ReplyEncoder, Problem> {
        let mut replies = std::mem::take(&mut *self.session.output);
        let mut reply_charge = self.charge.account().charge();
        reply_charge.set(replies.held_bytes());
        self.session.settle();

        let bytes = replies.len();
        let measuring = blocking::run_if_long(bytes, move || (encoder.appended_bytes_max(&replies), encoder, replies));
        let json_bytes;
        (json_bytes, encoder, replies) = measuring.await?;

        // A response that has to grow is copied.
        let needed_bytes = encoder.bytes() + encoder.reallocated_bytes(json_bytes);
        match self.charge.reserve(needed_bytes).await {
            Ok(()) => encoder.reserve(json_bytes),
            Err(_) => {
                encoder.drop_large_results();
                self.stopped.get_or_insert(NO_ROOM);
            }
        }

        let converting = blocking::run_if_long(bytes, move || {
            encoder.append(&mut replies);
            encoder
        });
        Ok(converting.await?)
    }
}
