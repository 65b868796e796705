//! Commands that wait for members, such as BLPOP and XREAD with BLOCK.
//!
//! The operation itself never waits. If it finds nothing, the client joins the queue of each key with a [`Waiter`], and runs the
//! operation again in each turn.

use std::future::pending;
use std::slice;
use std::sync::Arc;

use kvd_engine::Position;
use kvd_redis::{Action, BlockingCommand, Plan, Unblock};
use kvd_resp::error::{RespError, refusal};
use kvd_resp::parse::Request;
use kvd_store::{Access, AttemptSite, CommandRef, SMALL_BYTES, Store, StoreError, Turn, Waiter, claims};
use kvd_types::{Answer, Command, Error, OnFailure, ReadOnly, Reply, Transaction, Wait};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use crate::resp::clients::Client;
use crate::resp::execute::{self, Runnable};
use crate::resp::jobs;
use crate::resp::session::Session;
use crate::resp::session::blocked::{Blocked, MovableRequest};

/// The error for a client that was waiting when the store became read-only.
const NOW_READ_ONLY: &str = "UNBLOCKED force unblock from blocking operation, the store has become read-only";

/// The memory of a waiting client for each of its keys, and the number of copies of the key's name. They cover the queues and
/// an attempt that runs while the client is in them.
const QUEUED_KEY_BYTES: usize = 1_100;
const QUEUED_KEY_COPIES: usize = 5;

/// The number of keys that are a part of the cost of a connection. Workers typically share their few queues, which costs less.
const UNCHARGED_KEYS: usize = 8;

/// The timeout of a blocking command, and its link to CLIENT UNBLOCK.
struct Timeout {
    deadline: Option<Instant>,
    client: Arc<Client>,
    /// It is set once the client is in the queues of its keys.
    unblocked: Option<oneshot::Receiver<Unblock>>,
}

impl Timeout {
    fn new(session: &mut Session<'_>, wait: &Wait) -> Timeout {
        session.record_activity();
        let deadline = wait.timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        Timeout { deadline, client: Arc::clone(&session.client.entry), unblocked: None }
    }

    /// Shows the client as blocked in INFO and CLIENT LIST, until this value is dropped.
    fn announce(&mut self) {
        self.unblocked.get_or_insert_with(|| self.client.block());
    }

    /// Awaits `turn`. Fails if the command times out or is unblocked first.
    async fn wait<T>(&mut self, turn: impl Future<Output = T>) -> Result<T, Unblock> {
        let unblocked = async {
            match &mut self.unblocked {
                Some(unblocked) => unblocked.await.unwrap_or(Unblock::Timeout),
                None => pending().await,
            }
        };
        let waiting = async {
            tokio::select! {
                biased;
                reply = unblocked => Err(reply),
                turn = turn => Ok(turn),
            }
        };

        match self.deadline {
            Some(deadline) if deadline <= Instant::now() => Err(Unblock::Timeout),
            Some(deadline) => timeout_at(deadline, waiting).await.unwrap_or(Err(Unblock::Timeout)),
            None => waiting.await,
        }
    }
}

/// Writes the reply of a command whose wait has ended without members.
fn give_up(session: &mut Session<'_>, reply: Unblock) {
    session.begin_response(Position::NONE);
    match reply {
        Unblock::Timeout => session.output.null_array(),
        Unblock::Error => session.output.error("UNBLOCKED client unblocked via CLIENT UNBLOCK"),
    }
}

/// The result of running a blocking command once.
enum Attempt {
    /// The command has found nothing, and has written no reply.
    Empty(Wait),
    /// The command has its result, and the caller must write it.
    Served(Answer),
    /// The command would write, but the store is read-only. The caller must write an error.
    ReadOnly(Error),
    /// The command has written an error.
    Failed,
}

async fn attempt(session: &mut Session<'_>, command: &Command<'_>) -> Attempt {
    // A read runs as a transaction, which locks its keys and sees the commits that are not visible yet. Such a commit may have
    // looked for waiting clients before this client joined the queues.
    let writes = matches!(command, Command::Operation(operation) if operation.writes());
    let command = if writes {
        command.clone()
    } else {
        let commands = vec![command.clone()];
        Command::Transaction(Transaction {
            checks: Vec::new(),
            commands,
            otherwise: None,
            on_failure: OnFailure::Continue,
            encoder: None,
        })
    };

    // A brief command with many keys would be copied once more when it moves to a blocking thread.
    let is_long = CommandRef::Brief(&command).has_many_items();
    let runnable = if is_long { Runnable::Long(command.into_owned()) } else { Runnable::Brief(command) };

    let Some((mut result, position, _)) = execute::execute(session, runnable, &|_| true).await else {
        return Attempt::Failed;
    };
    if let Ok(Reply::Transaction { mut replies, .. }) = result {
        result = replies.remove(0);
    }

    match result {
        Ok(Reply::Answered { answer, .. }) => {
            if let Some(wait) = answer.wait() {
                // The reply after a timeout depends on what this attempt has seen.
                session.receipt.position = session.receipt.position.and(position);
                // A command that finds nothing commits nothing, so the engine has not checked the access mode.
                let mode = if writes { session.store.and_then(Store::local_access_mode) } else { None };
                return match mode {
                    Some(mode) => Attempt::ReadOnly(ReadOnly::refusal(Some(&mode))),
                    None => Attempt::Empty(wait.clone()),
                };
            }
            session.begin_response(position);
            Attempt::Served(answer)
        }
        Ok(_) => unreachable!("an operation returns an answer"),
        Err(error @ Error::ReadOnly(_)) => Attempt::ReadOnly(error),
        Err(error) => {
            session.begin_response(position);
            session.output.error(&refusal(&error));
            Attempt::Failed
        }
    }
}

/// Returns how a new client must wait if the members of its keys belong to clients that were already waiting. Returns `None` if
/// the command should run, which includes a command with invalid arguments.
fn wait_behind_others(
    session: &Session<'_>,
    turn: &Turn<'_>,
    blocking: &BlockingCommand<'_>,
) -> Result<Option<Wait>, RespError> {
    let Command::Operation(operation) = &blocking.command else { unreachable!("a blocking command is an operation") };
    let keys = operation.keys.iter().take(blocking.awaited_keys).map(|operand| &operand.key);
    if !turn.is_behind_others(keys, blocking.kind) {
        return Ok(None);
    }

    let engine = session.engine(&Access::Commands(slice::from_ref(&blocking.command)))?;
    Ok(engine.wait_of(operation))
}

/// Runs the attempts of a blocking command where its keys are.
pub(crate) trait Executor {
    /// Runs the command once. Writes its reply, unless it has found nothing and should wait.
    async fn attempt(
        &self,
        session: &mut Session<'_>,
        waiter: &Waiter<'_>,
        command: &Command<'_>,
    ) -> Result<Option<Wait>, RespError>;
}

/// The executor of a standalone server or of the leader of a cluster.
struct LocalExecutor;

impl Executor for LocalExecutor {
    async fn attempt(
        &self,
        session: &mut Session<'_>,
        waiter: &Waiter<'_>,
        command: &Command<'_>,
    ) -> Result<Option<Wait>, RespError> {
        let attempted = attempt(session, command).await;
        end_turn(session, &local_turn(waiter), attempted).await
    }
}

fn local_turn<'w>(waiter: &'w Waiter<'_>) -> Turn<'w> {
    let AttemptSite::Local(turn) = waiter.site() else { unreachable!("the waiter has no partition") };
    turn
}

/// Ends the turn of an attempt, and writes the result if there is one. Returns how to wait if the attempt has found nothing.
async fn end_turn(session: &mut Session<'_>, turn: &Turn<'_>, attempted: Attempt) -> Result<Option<Wait>, RespError> {
    match attempted {
        Attempt::Empty(wait) => {
            turn.found_nothing();
            return Ok(Some(wait));
        }
        Attempt::Served(answer) => {
            turn.leave(true);
            execute::write_answer(session, answer).await;
        }
        Attempt::ReadOnly(error) => {
            turn.leave(false);
            return Err(refusal(&error));
        }
        // The client's node repeats the attempt with more memory, and the client must keep its turn for that.
        Attempt::Failed if claims::is_refused() => {}
        Attempt::Failed => turn.leave(false),
    }
    Ok(None)
}

/// Runs a command that may be new to the queues, unless it must wait behind other clients.
async fn attempt_in_order(
    session: &mut Session<'_>,
    turn: &Turn<'_>,
    blocking: &BlockingCommand<'_>,
) -> Result<Option<Wait>, RespError> {
    if let Some(wait) = wait_behind_others(session, turn, blocking)? {
        return Ok(Some(wait));
    }

    let attempted = attempt(session, &blocking.command).await;
    end_turn(session, turn, attempted).await
}

/// Waits for the memory that the command needs in the queues of its keys. The charge lasts as long as the request.
async fn reserve_queues(session: &mut Session<'_>, blocking: &BlockingCommand<'_>) -> Result<(), RespError> {
    let Command::Operation(operation) = &blocking.command else { unreachable!("a blocking command is an operation") };
    let charged_keys = operation.keys.iter().skip(UNCHARGED_KEYS);
    // Each queue has a copy of the name of its consumer group.
    let queue_bytes = QUEUED_KEY_BYTES + blocking.group.as_ref().map_or(0, Vec::len);
    let bytes: usize = charged_keys.map(|operand| queue_bytes + QUEUED_KEY_COPIES * operand.key.len()).sum();
    let Some(memory) = session.memory.as_ref().filter(|_| bytes > SMALL_BYTES) else { return Ok(()) };

    let reserved = session.reserve_values(memory.values.bytes().max(bytes)).await;
    if let Some(memory) = &mut session.memory {
        memory.values.end_growth();
    }
    reserved.map_err(|no_room| session.error(no_room))
}

/// Runs a blocking command on a standalone server or on the leader of a cluster.
pub(crate) async fn start<'s>(
    session: &mut Session<'s>,
    blocking: BlockingCommand<'_>,
) -> Result<Option<Blocked<'s>>, RespError> {
    let waiter = Waiter::new(session.store()?, None, blocking.keys(), blocking.kind, blocking.group.clone());
    let wait = attempt_in_order(session, &local_turn(&waiter), &blocking).await?;
    let Some(wait) = wait else { return Ok(None) };
    block(session, waiter, LocalExecutor, blocking, wait).await.map(Some)
}

/// Blocks a client whose command has found nothing.
pub(crate) async fn block<'s>(
    session: &mut Session<'s>,
    waiter: Waiter<'s>,
    executor: impl Executor + 's,
    mut blocking: BlockingCommand<'_>,
    wait: Wait,
) -> Result<Blocked<'s>, RespError> {
    let timeout = Timeout::new(session, &wait);
    reserve_queues(session, &blocking).await?;

    blocking.mark_waiting();
    let mut command = blocking.command.into_owned();
    let Command::Operation(operation) = &mut command else { unreachable!("a blocking command is an operation") };
    for (position, replacement) in wait.replaced_arguments {
        if let Some(argument) = operation.arguments.get_mut(position) {
            *argument = replacement.into();
        }
    }

    // A waiter of a partitioned store follows its partition's leader by itself.
    let can_move = session.server.member().is_some() && session.store.is_some_and(Store::has_keys);
    let movable = can_move.then(|| {
        let arguments = operation.arguments.iter().map(|argument| argument.to_vec()).collect();
        Box::new(MovableRequest { arguments, timeout_argument: blocking.timeout_argument, deadline: timeout.deadline })
    });

    Ok(Blocked { movable, ..queue_up(waiter, executor, command, timeout) })
}

/// The end of a wait for the client's turn.
enum WaitEnd {
    Turn,
    /// The client was not reading its push messages, so it has passed its turn on.
    Passed,
    GiveUp(Unblock),
    Failed(StoreError),
}

async fn await_turn(waiter: &mut Waiter<'_>, timeout: &mut Timeout) -> WaitEnd {
    let mut result = timeout.wait(waiter.join()).await;
    timeout.announce();
    if matches!(result, Ok(Ok(false))) {
        result = timeout.wait(async { waiter.wait_for_turn().await.map(|()| true) }).await;
    }

    let end = match result {
        Ok(Ok(_)) if !timeout.client.is_delivering() => return WaitEnd::Turn,
        Ok(Ok(_)) => WaitEnd::Passed,
        Ok(Err(error)) => WaitEnd::Failed(error),
        Err(reply) => WaitEnd::GiveUp(reply),
    };
    waiter.leave();
    end
}

/// Waits for the client's turn, and then runs the command again. The client joins the queues only after the connection has sent
/// the earlier responses, so a client that reads them slowly does not hold up the others.
fn queue_up<'s>(
    mut waiter: Waiter<'s>,
    executor: impl Executor + 's,
    command: Command<'static>,
    mut timeout: Timeout,
) -> Blocked<'s> {
    let waiting = async move { (await_turn(&mut waiter, &mut timeout).await, waiter, timeout) };

    Blocked::idle(waiting, async move |session, (end, waiter, timeout)| {
        match end {
            WaitEnd::Turn => match executor.attempt(session, &waiter, &command).await {
                Ok(Some(_)) => return Some(queue_up(waiter, executor, command, timeout)),
                Ok(None) => {}
                Err(error) if error.starts_with("READONLY") => session.write_error(NOW_READ_ONLY),
                Err(error) => session.write_error(&error),
            },
            WaitEnd::Passed => return Some(queue_up(waiter, executor, command, timeout)),
            WaitEnd::GiveUp(reply) => give_up(session, reply),
            WaitEnd::Failed(error) => session.write_error(&error.to_resp("")),
        }
        None
    })
}

/// Runs a blocking command once, on the leader of a partition. `ticket` identifies the client's place in the queues, if it has
/// one. If the command finds nothing, this writes the reply for a timeout and returns how to wait.
pub(crate) async fn attempt_for_node(session: &mut Session<'_>, request: &Request<'_>, ticket: u64) -> Option<Wait> {
    let planned = jobs::plan(request).and_then(|(spec, plan)| match plan {
        Plan::Action(Action::Blocking(blocking)) => Ok(blocking),
        _ => Err(format!("ERR expected a blocking command, found '{}'", spec.name).into()),
    });
    let mut blocking = planned.inspect_err(|error| session.write_error(error)).ok()?;

    let turn = Turn::of_ticket(session.store?, ticket);
    if turn.is_queued() {
        blocking.mark_waiting();
    }
    let attempted = attempt_in_order(session, &turn, &blocking).await;
    let wait = attempted.inspect_err(|error| session.write_error(error)).ok()??;
    give_up(session, Unblock::Timeout);
    Some(wait)
}
