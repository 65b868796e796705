//! MULTI, EXEC, DISCARD and WATCH. Queued requests run as one store transaction at EXEC. As in Redis, errors in their arguments
//! are reported only then.

use kvd_engine::Position;
use kvd_redis::reply::{self, ReplyFormat};
use kvd_redis::{Action, CommandSpec, Commands, Flags, Plan, TransactionEncoder};
use kvd_resp::error::{self, RespError, never_fits, refusal};
use kvd_resp::parse::{Request, Requests};
use kvd_store::blocking::LONG_WORK_BYTES;
use kvd_store::{Access, Principal, Store, StoreError};
use kvd_types::{
    Check, Command, Condition, Database, Error, KEY_BYTES_CEILING, Key, LimitExceeded, OnFailure, Reply, Transaction,
};
use std::slice;
use std::sync::Arc;

use super::{procedure, server};
use crate::resp::access::{access_of, access_of_action, check_inside};
use crate::resp::chunk;
use crate::resp::session::Session;
use crate::resp::session::queue::{Queue, check_ops};

/// The plans of a transaction's requests.
struct Planned<'q> {
    commands: Vec<Command<'q>>,
    /// For each command, whether its reply depends on no value.
    ignores_values: Vec<bool>,
    /// The reply format of each request that has commands.
    formats: Vec<ReplyFormat>,
    /// The remaining requests, each with the number of `formats` that precede it.
    others: Vec<(usize, Other<'q>)>,
    /// Whether a result contains a value of which the client gets only a part or a property.
    discards_values: bool,
    is_long: bool,
}

/// A queued request that has no store commands.
enum Other<'q> {
    /// A command that runs when its response is written, and its database.
    Action(Action<'q>, Database),
    Refused(RespError),
}

impl<'q> Planned<'q> {
    fn actions(&self) -> impl Iterator<Item = (&Action<'q>, Database)> {
        self.others.iter().filter_map(|(_, other)| match other {
            Other::Action(action, database) => Some((action, *database)),
            Other::Refused(_) => None,
        })
    }

    fn clears(&self) -> bool {
        self.commands.iter().any(|command| matches!(command, Command::ClearDatabases(_)))
    }

    /// Returns an encoder that takes over the formats, unless it is cheaper to keep the results until the commit.
    fn take_encoder(&mut self, session: &Session<'_>) -> Option<Arc<TransactionEncoder>> {
        let saves_memory = self.discards_values || self.commands.len() > chunk::CHUNK;
        // HELLO runs after the commit, and determines the protocol of the later replies.
        if !saves_memory || self.actions().any(|(action, _)| matches!(action, Action::Hello(_))) {
            return None;
        }

        let formats = std::mem::take(&mut self.formats);
        let gaps = self.others.iter().map(|(position, _)| *position).collect();
        Some(Arc::new(TransactionEncoder::new(formats, gaps, session.output.protocol(), session.tracking().is_some())))
    }
}

/// Parses a queued request for `database`. A SELECT updates `database` for the requests that follow.
pub(crate) fn plan_queued<'r>(
    spec: &'static CommandSpec,
    request: &Request<'r>,
    database: &mut Database,
) -> Result<Plan<'r>, RespError> {
    let plan = spec.plan(&request.in_database(*database))?;
    if let Plan::Action(Action::Select(selected)) = plan {
        *database = selected;
    }
    Ok(plan)
}

/// Checks a command when it is queued: the client's permissions, as Redis does, and that a partitioned store can run it. EXEC
/// checks both again.
fn check_queued(
    principal: &Principal,
    store: Option<&Store>,
    spec: &'static CommandSpec,
    request: &Request<'_>,
    database: &mut Database,
) -> Result<(), RespError> {
    let is_partitioned = store.is_some_and(|store| !store.has_keys());
    if matches!(principal, Principal::Anyone) && !is_partitioned && spec.name != "select" {
        return Ok(());
    }

    // Invalid arguments are reported at EXEC.
    let Ok(plan) = plan_queued(spec, request, database) else { return Ok(()) };
    let access = access_of(&plan, *database);
    if is_partitioned {
        check_inside(spec, &access, "MULTI")?;
    }
    principal.check_permission(&access).map_err(|denied| StoreError::from(denied).to_resp(spec.name))
}

pub(crate) fn multi(session: &mut Session<'_>) -> Result<(), RespError> {
    if session.queue.is_some() {
        return Err(error::NESTED_MULTI.into());
    }

    let requests = Requests::default();
    let specs = Vec::new();
    let database = session.database;
    session.queue = Some(Queue { requests, specs, bytes: 0, kept_bytes: 0, database, has_failed: false });
    session.client.info().queued = Some(0);
    session.ok();
    Ok(())
}

pub(crate) fn enqueue(session: &mut Session<'_>, spec: &'static CommandSpec, request: &Request<'_>) {
    let added = if spec.flags.allow_queuing() {
        add(session, spec, request)
    } else {
        Err(error::not_in_multi(spec.name, spec.flags.has(Flags::READ) || spec.flags.has(Flags::WRITE)))
    };
    if let Err(error) = added {
        return reject(session, request, &error);
    }
    session.begin_response(Position::NONE);
    session.output.simple("QUEUED");
}

/// Fails if a key is too long to exist. Unlike an error in the other arguments, a limit must stop the whole transaction.
fn check_key_lengths(spec: &CommandSpec, request: &Request<'_>) -> Result<(), RespError> {
    let mut result = Ok(());
    if request.bytes() > KEY_BYTES_CEILING {
        spec.each_key(request, |key| {
            if let Err(error) = Key::new(key) {
                result = Err(format!("ERR {error}").into());
            }
        });
    }
    result
}

/// Fails if the connection has found no memory for more transaction state.
pub(crate) fn check_room(session: &mut Session<'_>) -> Result<(), RespError> {
    let no_room = session.memory.as_mut().and_then(|memory| memory.no_room.take());
    no_room.map_or(Ok(()), |no_room| Err(session.error(no_room)))
}

fn add(session: &mut Session<'_>, spec: &'static CommandSpec, request: &Request<'_>) -> Result<(), RespError> {
    check_room(session)?;
    let limits = &session.server.config.resp_limits;
    let over = |error: LimitExceeded| refusal(&Error::LimitExceeded(error));
    let Some(queue) = &mut session.queue else { unreachable!("only called between MULTI and EXEC") };
    if queue.has_failed {
        // The transaction will never run, so do not store the request.
        return Ok(());
    }

    check_ops(limits, queue.specs.len() + 1).map_err(over)?;
    check_key_lengths(spec, request)?;
    check_queued(&session.login.principal, session.store, spec, request, &mut queue.database)?;
    let bytes = queue.bytes + request.bytes();
    limits.check_batch_bytes(bytes).map_err(over)?;

    let kept_bytes = queue.kept_bytes + request.kept_bytes();
    let bytes_max = session.server.request_bytes_max();
    if kept_bytes > bytes_max {
        return Err(never_fits(request.bytes(), bytes_max.saturating_sub(queue.kept_bytes)));
    }

    queue.bytes = bytes;
    queue.kept_bytes = kept_bytes;
    queue.requests.push(request);
    queue.specs.push(spec);
    session.client.info().queued = Some(queue.specs.len());
    Ok(())
}

/// Rejects a request before it runs, which makes an open transaction fail. An invalid EXEC still ends the transaction.
pub(crate) fn reject(session: &mut Session<'_>, request: &Request<'_>, error: &str) {
    if request.get(0).eq_ignore_ascii_case(b"exec") {
        session.end_transaction();
        return session.write_error(&error::exec_abort(error));
    }
    session.fail_queue();
    session.write_error(error);
}

pub(crate) fn discard(session: &mut Session<'_>) -> Result<(), RespError> {
    session.queue.as_ref().ok_or(error::DISCARD_WITHOUT_MULTI)?;
    session.end_transaction();
    session.ok();
    Ok(())
}

/// Records the current revision of each key. A key that is already watched keeps its earlier revision.
pub(crate) fn watch(session: &mut Session<'_>, keys: Vec<Key<'_>>) -> Result<(), RespError> {
    if session.queue.is_some() {
        return Err(error::WATCH_IN_MULTI.into());
    }

    check_room(session)?;
    let store = session.store()?;
    let mut position = session.receipt.position;
    for key in keys.into_iter().map(Key::into_owned) {
        let mut peeked = None;
        let executed = store.execute_each(
            &session.login.principal,
            &[Command::Peek { key: key.borrow() }],
            position,
            |result, waits_for| {
                position = position.and(waits_for);
                peeked = Some(result);
            },
        );
        executed.map_err(|denied| session.error(denied))?;

        let condition = match peeked.expect("every command has a result").map_err(|error| refusal(&error))? {
            Reply::Got { entry: Some(entry), .. } => Condition::Revision(entry.revision),
            _ => Condition::Absent,
        };
        session.watched.add(Check { key, condition }, &session.server.config.resp_limits)?;
    }

    session.begin_response(position);
    session.output.simple("OK");
    Ok(())
}

/// Ends the transaction, and returns its queue and preconditions. Fails if EXEC must not run them.
pub(crate) fn begin_exec(session: &mut Session<'_>) -> Result<(Queue, Vec<Check<'static>>), RespError> {
    // An EXEC without MULTI keeps the watched keys.
    session.queue.as_ref().ok_or(error::EXEC_WITHOUT_MULTI)?;
    let checks = session.watched.take();
    Ok((session.end_transaction().filter(|queue| !queue.has_failed).ok_or(error::EXEC_ABORT)?, checks))
}

pub(crate) async fn exec(session: &mut Session<'_>) -> Result<(), RespError> {
    let (queue, checks) = begin_exec(session)?;
    session.store()?;

    let _charged = session.charge_queue(&queue);
    let planned = plan_all(session, &queue.specs, &queue.requests)?;
    if planned.is_long && planned.others.is_empty() && !planned.clears() {
        // A long transaction copies its keys in any case, so the queue can be freed before the commit needs memory.
        let Planned { ignores_values, formats, discards_values, is_long, commands, others } = planned;
        let commands = commands.into_iter().map(Command::into_owned).collect();
        drop(others);
        drop(queue);

        let planned = Planned { commands, ignores_values, formats, others: Vec::new(), discards_values, is_long };
        commit(session, planned, checks).await;
    } else {
        run_planned(session, planned, &queue.requests, checks).await;
    }
    Ok(())
}

/// Runs these requests as a transaction and writes the EXEC response.
pub(crate) async fn run_queued(
    session: &mut Session<'_>,
    specs: &[&'static CommandSpec],
    requests: &Requests,
    checks: Vec<Check<'static>>,
) {
    match plan_all(session, specs, requests) {
        Ok(planned) => run_planned(session, planned, requests, checks).await,
        Err(error) => session.write_error(&error),
    }
}

/// Parses the queued requests. Fails if one of them exceeds a limit.
fn plan_all<'q>(
    session: &Session<'_>,
    specs: &[&'static CommandSpec],
    requests: &'q Requests,
) -> Result<Planned<'q>, RespError> {
    let mut commands = Vec::with_capacity(specs.len());
    let mut ignores_values = Vec::with_capacity(specs.len());
    let mut formats = Vec::with_capacity(specs.len());
    let mut others = Vec::new();
    let mut discards_values = false;
    let mut database = session.database;
    for (spec, request) in specs.iter().zip(requests.iter()) {
        let format = match plan_queued(spec, &request, &mut database) {
            Ok(Plan::Get(key)) => {
                commands.push(Command::Get { key });
                ReplyFormat::Value
            }
            Ok(Plan::Data(planned, format)) => {
                let format = session.with_frequency(&planned, format);
                match planned {
                    Commands::One(command) => commands.push(command),
                    Commands::Several(several) => commands.extend(several),
                }
                format
            }
            Ok(Plan::Action(Action::Blocking(blocking))) => {
                commands.push(blocking.command);
                ReplyFormat::Answer
            }
            Ok(Plan::Action(action)) => {
                others.push((formats.len(), Other::Action(action, database)));
                continue;
            }
            Err(error) => {
                others.push((formats.len(), Other::Refused(error)));
                continue;
            }
        };

        for command in &commands[ignores_values.len()..] {
            session.server.config.resp_limits.check(command).map_err(|error| refusal(&Error::LimitExceeded(error)))?;
            ignores_values.push(format.ignores_values());
            discards_values |= match format {
                ReplyFormat::Value | ReplyFormat::Values | ReplyFormat::Previous => false,
                ReplyFormat::Length => true,
                _ => matches!(command, Command::Get { .. } | Command::Peek { .. } | Command::MultiGet { .. }),
            };
        }
        formats.push(format);
    }

    let copies_arguments = commands.iter().any(|command| matches!(command, Command::Operation(_)));
    let copied_bytes = |request: Request<'_>| if copies_arguments { request.bytes() } else { request.short_bytes() };
    let is_long = requests.iter().map(copied_bytes).sum::<usize>() >= LONG_WORK_BYTES;
    Ok(Planned { commands, ignores_values, formats, others, discards_values, is_long })
}

/// Runs a transaction as a job if it needs one, and otherwise as one store command.
async fn run_planned(
    session: &mut Session<'_>,
    planned: Planned<'_>,
    requests: &Requests,
    checks: Vec<Check<'static>>,
) {
    // A flush on its own runs as an ordinary clear, which cannot conflict and has no size limit.
    let needs_job = planned.clears() && planned.commands.len() + checks.len() > 1
        || planned.actions().any(|(action, _)| procedure::is_procedure(action, session.store));
    if !needs_job {
        return commit(session, planned, checks).await;
    }

    let parts = planned.commands.iter().zip(&planned.ignores_values).map(|(command, &ignores_values)| match command {
        Command::MultiGet { keys, .. } if ignores_values => Access::Watch(keys),
        Command::Get { key } | Command::Peek { key } if ignores_values => Access::Watch(slice::from_ref(key)),
        command => Access::Commands(slice::from_ref(command)),
    });
    let parts = parts.chain([Access::Checks(&checks)]);
    let parts: Vec<_> =
        parts.chain(planned.actions().map(|(action, database)| access_of_action(action, database))).collect();
    if let Err(error) = Box::pin(procedure::run(session, &Vec::from_iter(requests.iter()), &parts, Some(&checks))).await
    {
        session.write_error(&error);
    }
}

/// Runs a transaction as one store command, and writes the EXEC response.
async fn commit(session: &mut Session<'_>, mut planned: Planned<'_>, checks: Vec<Check<'static>>) {
    let request_count = planned.formats.len() + planned.others.len();
    let encoder = planned.take_encoder(session);
    let command = if let [Command::ClearDatabases(databases)] = planned.commands[..] {
        Command::ClearDatabases(databases)
    } else {
        let commands = std::mem::take(&mut planned.commands);
        let encoder = encoder.clone().map(|encoder| encoder as _);
        Command::Transaction(Transaction {
            checks,
            commands,
            otherwise: None,
            on_failure: OnFailure::Continue,
            encoder,
        })
    };

    let publishes = planned.actions().any(|(action, _)| matches!(action, Action::Publish { .. }));
    let long_run = session.long_run(publishes);
    let needs_values = |index| planned.ignores_values.get(index) != Some(&true);
    let executed = chunk::execute_with(session, &long_run, command, planned.is_long, &needs_values).await;
    let Some((result, position, now)) = executed else { return };
    let turn = long_run.finish();

    session.begin_response(position);
    let mut replies = match result {
        Ok(Reply::Transaction { replies, .. }) => replies.into_iter(),
        Ok(cleared) => vec![Ok(cleared)].into_iter(),
        Err(Error::PreconditionFailed { .. }) => return session.output.null_array(),
        Err(error) => return session.output.error(&refusal(&error)),
    };
    let mut next_reply = || replies.next().expect("a transaction has a reply to each of its commands");

    // Alternate between the replies of store commands and the reply of one other request.
    session.output.array(request_count);
    let mut action_bytes = 0;
    let mut start = 0;
    for gap in 0..=planned.others.len() {
        let other = planned.others.get(gap);
        if let Some(encoder) = &encoder {
            encoder.write_until(gap, &mut session.output);
        } else {
            let end = other.map_or(planned.formats.len(), |(position, _)| *position);
            for format in &planned.formats[start..end] {
                match format {
                    ReplyFormat::Answer => match next_reply() {
                        Ok(Reply::Answered { answer, .. }) => chunk::write_answer(session, answer).await,
                        Ok(_) => unreachable!("an operation returns an answer"),
                        Err(error) => session.output.error(&refusal(&error)),
                    },
                    _ => reply::write(&mut session.output, *format, now, &mut next_reply),
                }
            }
            start = end;
        }

        match other {
            Some((_, Other::Action(action, _))) => {
                Box::pin(server::answer_queued(session, action, &mut action_bytes)).await
            }
            Some((_, Other::Refused(error))) => session.output.error(error),
            None => {}
        }
    }
    if let Some(turn) = turn {
        session.publish_in_turn(turn);
    }
}
