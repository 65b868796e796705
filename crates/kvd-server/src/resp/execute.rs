//! Executes one store command that may have to wait or to run on a blocking thread, and writes its reply.

use std::slice;
use std::sync::Arc;

use kvd_engine::Position;
use kvd_redis::reply::{self, ReplyFormat};
use kvd_redis::{Commands, TransactionEncoder};
use kvd_resp::encode::Output;
use kvd_resp::error::refusal;
use kvd_store::blocking;
use kvd_store::{BeforeLongRun as _, CommandRef, Executed, Receipt, Store, claims};
use kvd_types::{Answer, BRIEF_ANSWER_BYTES_MAX, Command, Error, Key, Now, OnFailure, Reply, Transaction};

use super::long_run::LongRun;
use super::session::Session;

/// A command, and the thread on which it starts.
pub(crate) enum Runnable<'c> {
    Brief(Command<'c>),
    Long(Command<'static>),
}

/// How to format a command's reply.
#[derive(Clone, Copy)]
pub(super) enum ReplyKind {
    /// Format a single reply.
    One(ReplyFormat),
    /// Format the replies of a transaction's commands as one response.
    Several(ReplyFormat),
}

/// Executes a request that cannot join a chunk, because it is long or its keys are in several partitions.
pub(crate) async fn run_alone(session: &mut Session<'_>, commands: Commands<'_>, format: ReplyFormat) {
    let (command, kind) = as_one(commands, format);
    let has_keys = session.store.is_some_and(Store::has_keys);
    let command = if has_keys { Runnable::Long(command.into_owned()) } else { Runnable::Brief(command) };
    run(session, command, kind).await;
}

/// Executes a command and writes its reply.
pub(super) async fn run(session: &mut Session<'_>, command: Runnable<'_>, kind: ReplyKind) {
    let limits = &session.server.config.resp_limits;
    let keys_max = limits.batch_items_max.min(limits.transaction_ops_max);
    let command = match (command, kind) {
        (Runnable::Long(Command::MultiGet { keys, .. }), ReplyKind::One(ReplyFormat::Count))
            if keys.len() <= keys_max =>
        {
            return Box::pin(count_existing(session, keys)).await;
        }
        (Runnable::Long(Command::Transaction(gets)), ReplyKind::Several(ReplyFormat::Found { keys }))
            if keys <= keys_max =>
        {
            let owned = |command: Command<'_>| command.single_key().map(|key| key.borrow().into_owned());
            return match blocking::run(move |_| gets.commands.into_iter().filter_map(owned).collect()).await {
                Ok(keys) => Box::pin(count_existing(session, keys)).await,
                Err(error) => session.write_error(&session.error(error)),
            };
        }
        (command, _) => command,
    };

    let (ReplyKind::One(format) | ReplyKind::Several(format)) = kind;
    let is_long = matches!(command, Runnable::Long(_));
    let Some((result, position, now)) = execute(session, command, &|_| !format.ignores_values()).await else { return };

    session.begin_response(position);
    match result {
        Ok(Reply::Answered { answer, .. }) => write_answer(session, answer).await,
        Ok(Reply::MultiGot { .. } | Reply::Transaction { .. }) if is_long => {
            write_large(session, move |output| write_reply(output, kind, now, result)).await;
        }
        _ => write_reply(&mut session.output, kind, now, result),
    }
}

/// Executes a long EXISTS or TOUCH with an encoder, so that the values count against no limit.
async fn count_existing(session: &mut Session<'_>, keys: Vec<Key<'static>>) {
    let encoder =
        Arc::new(TransactionEncoder::new(vec![ReplyFormat::Count], Vec::new(), session.output.protocol(), false));
    let transaction = Transaction {
        checks: Vec::new(),
        commands: vec![Command::MultiGet { keys, require_all: false }],
        otherwise: None,
        on_failure: OnFailure::Continue,
        encoder: Some(Arc::clone(&encoder) as _),
    };

    let Some((result, position, _)) =
        execute(session, Runnable::Long(Command::Transaction(transaction)), &|_| false).await
    else {
        return;
    };
    session.begin_response(position);
    match result {
        Ok(_) => encoder.write_until(0, &mut session.output),
        Err(error) => session.output.error(&refusal(&error)),
    }
}

/// Writes the result of an operation. A large result is encoded on a blocking thread, piece by piece.
pub(crate) async fn write_answer(session: &mut Session<'_>, answer: Answer) {
    if answer.size() <= BRIEF_ANSWER_BYTES_MAX {
        return session.output.answer(&answer);
    }

    write_large(session, move |output| output.large_answer(answer)).await;
}

/// Encodes a reply on a blocking thread.
async fn write_large(session: &mut Session<'_>, write: impl FnOnce(&mut Output) + Send + 'static) {
    let mut output = Output::new(session.output.protocol());
    let encoding = blocking::run(move |_| {
        write(&mut output);
        output
    });
    match Box::pin(encoding).await {
        Ok(mut encoded) => {
            let len = encoded.len();
            session.output.take_from(&mut encoded, len);
        }
        Err(error) => session.output.error(&session.error(error)),
    }
}

/// Executes one command. Returns its result, its position and the time for its reply, or `None` if it has
/// written an error or has withdrawn the request.
pub(crate) async fn execute(
    session: &mut Session<'_>,
    command: Runnable<'_>,
    needs_values: &dyn Fn(usize) -> bool,
) -> Option<(Result<Reply, Error>, Position, Now)> {
    let long_run = session.long_run(false);
    execute_with(session, &long_run, command, needs_values).await
}

/// Works like [`execute`], for a caller that needs the [`LongRun`] afterwards.
pub(crate) async fn execute_with(
    session: &mut Session<'_>,
    long_run: &LongRun<'_>,
    command: Runnable<'_>,
    needs_values: &dyn Fn(usize) -> bool,
) -> Option<(Result<Reply, Error>, Position, Now)> {
    match command {
        Runnable::Brief(command) => {
            execute_within_budget(session, long_run, CommandRef::Brief(&command), needs_values).await
        }
        Runnable::Long(command) => {
            let command = Arc::new(command);
            let executed =
                Box::pin(execute_within_budget(session, long_run, CommandRef::Long(&command), needs_values)).await;
            if CommandRef::Long(&command).has_many_items() {
                blocking::free(command).await;
            }
            executed
        }
    }
}

/// Frees what a refused transaction has encoded so far, because that memory has no charge while the request waits.
#[cold]
fn discard_encoded_replies(command: &Command<'_>) {
    if let Command::Transaction(Transaction { encoder: Some(encoder), .. }) = command {
        encoder.restart();
    }
}

async fn execute_within_budget(
    session: &mut Session<'_>,
    long_run: &LongRun<'_>,
    command: CommandRef<'_>,
    needs_values: &dyn Fn(usize) -> bool,
) -> Option<(Result<Reply, Error>, Position, Now)> {
    if let Some(delay) = session.server.contention.delay(slice::from_ref(&command)) {
        session.wait(async |_| delay.await).await;
    }

    let is_long = matches!(command, CommandRef::Long(_));
    let attempt = async |session: &mut Session<'_>| {
        if is_long {
            session.wait(async |_| long_run.prepare(&command).await).await;
        } else {
            long_run.take_turn();
        }

        let executed = session.execute(command, needs_values, long_run).await;
        if claims::is_refused() {
            long_run.release();
            discard_encoded_replies(&command);
        }
        executed
    };
    let executed = session.bounded(attempt).await;

    match executed.unwrap_or_else(|no_room| Err(session.error(no_room))) {
        Ok(Executed { result, receipt: Receipt { position, .. }, partitions, .. }) => {
            if let Ok(reply) = &result {
                session.note_writes(&command, reply, position);
            }
            Some((result, position, partitions.map(|versions| versions.now).or(session.store.map(Store::now))?))
        }
        // The sender of a forwarded batch waits for memory and then sends the request again.
        Err(_) if claims::is_refused() => None,
        Err(error) if session.withdraw_after(&error) => None,
        Err(error) => {
            session.write_error(&error);
            None
        }
    }
}

/// Returns a request's commands as one command. Several commands become a transaction with a separate reply for each.
#[inline]
pub(super) fn as_one(commands: Commands<'_>, format: ReplyFormat) -> (Command<'_>, ReplyKind) {
    match commands {
        Commands::One(command) => (command, ReplyKind::One(format)),
        Commands::Several(commands) => {
            let transaction = Transaction {
                checks: Vec::new(),
                commands,
                otherwise: None,
                on_failure: OnFailure::Continue,
                encoder: None,
            };
            (Command::Transaction(transaction), ReplyKind::Several(format))
        }
    }
}

#[inline]
pub(super) fn write_reply(output: &mut Output, kind: ReplyKind, now: Now, result: Result<Reply, Error>) {
    match kind {
        // The most common reply skips the general code.
        ReplyKind::One(ReplyFormat::Set) if matches!(result, Ok(Reply::Set { .. })) => output.ok(),
        ReplyKind::One(format) => {
            let mut result = Some(result);
            reply::write(output, format, now, || result.take().expect("there is one reply"));
        }
        ReplyKind::Several(format) => match result {
            Ok(Reply::Transaction { replies, .. }) => {
                let mut replies = replies.into_iter();
                let next = || replies.next().expect("a transaction has a reply to each of its commands");
                reply::write(output, format, now, next);
            }
            Ok(_) => unreachable!("a transaction returns Reply::Transaction"),
            Err(error) => output.error(&refusal(&error)),
        },
    }
}
