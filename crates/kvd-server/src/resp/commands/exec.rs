//! EXEC, which runs the queued requests as one store transaction.

use std::convert::identity;
use std::slice;
use std::sync::Arc;
use std::time::Instant;

use kvd_redis::reply::{self, ReplyFormat};
use kvd_redis::{Action, CommandSpec, Commands, Plan, TransactionEncoder};
use kvd_resp::error::{NO_LEADER, RespError, refusal};
use kvd_resp::parse::{Request, Requests};
use kvd_store::blocking::{self, LONG_WORK_BYTES, MANY_ITEMS};
use kvd_store::{Access, Store};
use kvd_types::{Check, Command, Database, Error, OnFailure, Reply, Transaction};

use super::transaction::{begin_exec, plan_queued, restore_queue};
use super::{procedure, server};
use crate::resp::access::access_of_action;
use crate::resp::execute::{self, Runnable};
use crate::resp::session::Session;
use crate::resp::session::queue::{Queue, Watched};
use crate::resp::{chunk, info, planning};
use crate::time_slice;

/// The plans of a transaction's requests.
struct Planned<'q, 'c> {
    commands: Vec<Command<'c>>,
    /// For each command, whether its reply depends on no value.
    ignores_values: Vec<bool>,
    /// The reply format of each request that has commands.
    formats: Vec<ReplyFormat>,
    /// The remaining requests, each with the number of `formats` that precede it.
    others: Vec<(usize, Other<'q>)>,
    /// Whether a result contains a value of which the client gets only a part or a property.
    discards_values: bool,
}

/// A queued request that has no store commands.
enum Other<'q> {
    /// A command that runs when its response is written, and its database.
    Action(Action<'q>, Database),
    Refused(RespError),
}

impl Planned<'_, 'static> {
    /// Chooses the thread of a large transaction. Large values are cheap, unless they are copied into a collection.
    fn runnable(&self, requests: &Requests, checks: &[Check<'_>]) -> fn(Command<'static>) -> Runnable<'static> {
        if requests.arguments() + checks.len() > MANY_ITEMS {
            return Runnable::Long;
        }

        let copies_arguments = self.commands.iter().any(|command| matches!(command, Command::Operation(_)));
        let copied_bytes =
            |request: Request<'_>| if copies_arguments { request.bytes() } else { request.short_bytes() };
        if requests.iter().map(copied_bytes).sum::<usize>() >= LONG_WORK_BYTES {
            Runnable::Long
        } else {
            Runnable::Brief
        }
    }
}

impl<'q, 'c> Planned<'q, 'c> {
    fn with_capacity(requests: usize) -> Planned<'q, 'c> {
        Planned {
            commands: Vec::with_capacity(requests),
            ignores_values: Vec::with_capacity(requests),
            formats: Vec::with_capacity(requests),
            others: Vec::new(),
            discards_values: false,
        }
    }

    /// Adds the plan of a request in `database`. `keep` converts each of its commands. Fails if one of them exceeds a limit.
    #[inline]
    fn add(
        &mut self,
        session: &Session<'_>,
        plan: Result<Plan<'q>, RespError>,
        database: Database,
        keep: impl Fn(Command<'q>) -> Command<'c>,
    ) -> Result<(), RespError> {
        let (commands, format) = match plan {
            Ok(Plan::Get(key)) => (Commands::One(Command::Get { key }), ReplyFormat::Value),
            Ok(Plan::Data(commands, format)) => (commands, format),
            Ok(Plan::Action(Action::Blocking(blocking))) => (Commands::One(blocking.command), ReplyFormat::Answer),
            Ok(Plan::Action(action)) => {
                self.others.push((self.formats.len(), Other::Action(action, database)));
                return Ok(());
            }
            Err(error) => {
                self.others.push((self.formats.len(), Other::Refused(error)));
                return Ok(());
            }
        };
        self.add_commands(session, commands, format, keep)
    }

    #[inline]
    fn add_commands<'r>(
        &mut self,
        session: &Session<'_>,
        commands: Commands<'r>,
        format: ReplyFormat,
        keep: impl Fn(Command<'r>) -> Command<'c>,
    ) -> Result<(), RespError> {
        let format = session.with_frequency(&commands, format);
        match commands {
            Commands::One(command) => self.commands.push(keep(command)),
            Commands::Several(several) => self.commands.extend(several.into_iter().map(keep)),
        }

        for command in &self.commands[self.ignores_values.len()..] {
            session.server.config.resp_limits.check(command).map_err(|error| refusal(&Error::LimitExceeded(error)))?;
            self.ignores_values.push(format.ignores_values());
            self.discards_values |= match format {
                ReplyFormat::Value | ReplyFormat::Values | ReplyFormat::Previous => false,
                ReplyFormat::Length => true,
                _ => matches!(command, Command::Get { .. } | Command::Peek { .. } | Command::MultiGet { .. }),
            };
        }
        self.formats.push(format);
        Ok(())
    }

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

pub(crate) async fn exec(session: &mut Session<'_>) -> Result<(), RespError> {
    // A withdrawn EXEC takes its transaction to the next leader.
    let can_move = session.store.is_some_and(Store::confirms_reads) && session.has_small_transaction();
    let watched = can_move.then(|| session.watched.clone());
    let (queue, checks) = begin_exec(session)?;
    session.store()?;

    let _charged = session.charge_queue(&queue);
    let Queue { requests, specs, bytes, .. } = queue;
    if is_large(session, &requests, &checks, bytes) {
        let requests = Arc::new(requests);
        let kept_requests = can_move.then(|| Arc::clone(&requests));
        Box::pin(exec_large(session, requests, specs, checks)).await?;
        reopen_if_withdrawn(session, kept_requests.as_deref(), watched)
    } else {
        let planned = plan_all(session, &specs, &requests)?;
        run_planned(session, planned, &requests, checks, Runnable::Brief).await;
        reopen_if_withdrawn(session, Some(&requests), watched)
    }
}

/// Opens the transaction again if its EXEC has been withdrawn. Fails if the transaction was too large to be kept.
#[inline]
fn reopen_if_withdrawn(
    session: &mut Session<'_>,
    requests: Option<&Requests>,
    watched: Option<Watched>,
) -> Result<(), RespError> {
    // An HTTP request starts again as a whole.
    if !session.is_withdrawn || session.origin.is_some_and(|origin| origin.is_http) {
        return Ok(());
    }
    let (Some(requests), Some(watched)) = (requests, watched) else {
        session.is_withdrawn = false;
        return Err(NO_LEADER.into());
    };

    restore_queue(session, requests);
    session.watched = watched;
    Ok(())
}

async fn exec_large(
    session: &mut Session<'_>,
    requests: Arc<Requests>,
    specs: Vec<&'static CommandSpec>,
    checks: Vec<Check<'static>>,
) -> Result<(), RespError> {
    // A long DEL on its own runs as an ordinary command, which needs much less memory than a transaction.
    if let ([spec], []) = (&specs[..], &checks[..])
        && planning::is_long_delete(spec, &requests.get(0))
        && requests.arguments() <= session.server.config.resp_limits.transaction_ops_max
    {
        let plan = async |session: &mut Session<'_>| planning::plan_delete(spec, &requests, 0, session.database).await;
        let (commands, format) = session.wait(plan).await?;
        drop(requests);

        let mut planned = Planned::with_capacity(1);
        planned.add_commands(session, commands, format, identity)?;
        commit(session, planned, checks, Runnable::Long).await;
        return Ok(());
    }

    let planned =
        session.wait(async |session| plan_in_pieces(session, &specs, &requests, Some(&requests)).await).await?;
    let runnable = planned.runnable(&requests, &checks);
    if !planned.others.is_empty() || planned.clears() {
        run_planned(session, planned, &requests, checks, runnable).await;
        blocking::free(requests).await;
        return Ok(());
    }

    // The commands have copies of their keys, so the queue can be freed before the commit needs memory.
    let Planned { commands, ignores_values, formats, others, discards_values } = planned;
    drop(others);
    blocking::free((requests, specs)).await;

    let planned = Planned { commands, ignores_values, formats, others: Vec::new(), discards_values };
    commit(session, planned, checks, runnable).await;
    Ok(())
}

/// Runs these requests as a transaction and writes the EXEC response.
pub(crate) async fn run_queued(
    session: &mut Session<'_>,
    specs: &[&'static CommandSpec],
    requests: &Requests,
    checks: Vec<Check<'static>>,
) -> Result<(), RespError> {
    if is_large(session, requests, &checks, requests.iter().map(|request| request.bytes()).sum()) {
        let planning = session.wait(async |session| plan_in_pieces(session, specs, requests, None).await);
        let planned = Box::pin(planning).await?;
        let runnable = planned.runnable(requests, &checks);
        run_planned(session, planned, requests, checks, runnable).await;
    } else {
        let planned = plan_all(session, specs, requests)?;
        run_planned(session, planned, requests, checks, Runnable::Brief).await;
    }
    Ok(())
}

/// Returns whether a transaction with `bytes` of arguments must be prepared for a blocking thread.
fn is_large(session: &Session<'_>, requests: &Requests, checks: &[Check<'_>], bytes: usize) -> bool {
    (requests.arguments() + checks.len() > MANY_ITEMS || bytes >= LONG_WORK_BYTES)
        && session.store.is_some_and(Store::has_keys)
}

/// Parses the queued requests. Fails if one of them exceeds a limit.
fn plan_all<'q>(
    session: &Session<'_>,
    specs: &[&'static CommandSpec],
    requests: &'q Requests,
) -> Result<Planned<'q, 'q>, RespError> {
    let mut planned = Planned::with_capacity(specs.len());
    let mut database = session.database;
    for (spec, request) in specs.iter().zip(requests.iter()) {
        let plan = plan_queued(spec, &request, &mut database);
        planned.add(session, plan, database, identity)?;
    }
    Ok(planned)
}

/// Works like [`plan_all`], but copies the keys, and lets other connections run meanwhile. `shared` holds the same requests.
async fn plan_in_pieces<'q>(
    session: &Session<'_>,
    specs: &[&'static CommandSpec],
    requests: &'q Requests,
    shared: Option<&Arc<Requests>>,
) -> Result<Planned<'q, 'static>, RespError> {
    let mut planned = Planned::with_capacity(specs.len());
    let mut database = session.database;
    for (index, (spec, request)) in specs.iter().zip(requests.iter()).enumerate() {
        if let Some(shared) = shared.filter(|_| planning::is_large(spec, &request, usize::MAX))
            && let Ok(Some((commands, format))) = planning::plan_large(spec, shared, index, database).await
        {
            planned.add_commands(session, commands, format, identity)?;
            continue;
        }

        let plan = plan_queued(spec, &request, &mut database);
        planned.add(session, plan, database, Command::into_owned)?;
        if time_slice::is_over_at(index) || request.len() > chunk::CHUNK && time_slice::is_over(Instant::now()) {
            time_slice::end().await;
        }
    }
    Ok(planned)
}

/// Runs a transaction as a job if it needs one, and otherwise as one store command.
async fn run_planned<'c>(
    session: &mut Session<'_>,
    planned: Planned<'_, 'c>,
    requests: &Requests,
    checks: Vec<Check<'static>>,
    runnable: fn(Command<'c>) -> Runnable<'c>,
) {
    // A flush on its own runs as an ordinary clear, which cannot conflict and has no size limit.
    let needs_job = planned.clears() && planned.commands.len() + checks.len() > 1
        || planned.actions().any(|(action, _)| procedure::is_procedure(action, session.store));
    if !needs_job {
        return commit(session, planned, checks, runnable).await;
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
async fn commit<'c>(
    session: &mut Session<'_>,
    mut planned: Planned<'_, 'c>,
    checks: Vec<Check<'static>>,
    runnable: fn(Command<'c>) -> Runnable<'c>,
) {
    let request_count = planned.formats.len() + planned.others.len();
    let encoder = planned.take_encoder(session);
    let command = if let [Command::ClearDatabases(_) | Command::DeleteList(_)] = planned.commands[..] {
        planned.commands.remove(0)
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

    // A TIME before a store command must not be later than the stream IDs that the command generates.
    let is_early_time = |(position, other): &(usize, Other<'_>)| {
        *position < planned.formats.len() && matches!(other, Other::Action(Action::Time, _))
    };
    let start_time = session.store.filter(|_| planned.others.iter().any(is_early_time)).map(Store::system_time);

    let publishes = planned.actions().any(|(action, _)| matches!(action, Action::Publish { .. }));
    let long_run = session.long_run(publishes);
    let needs_values = |index| planned.ignores_values.get(index) != Some(&true);
    let executed = execute::execute_with(session, &long_run, runnable(command), &needs_values).await;
    let Some((result, position, now)) = executed else { return };
    let turn = long_run.finish();

    session.begin_response(position);
    let mut replies = match result {
        Ok(Reply::Transaction { replies, .. }) => replies.into_iter(),
        Ok(reply) => vec![Ok(reply)].into_iter(),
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
                        Ok(Reply::Answered { answer, .. }) => execute::write_answer(session, answer).await,
                        Ok(_) => unreachable!("an operation returns an answer"),
                        Err(error) => session.output.error(&refusal(&error)),
                    },
                    _ => reply::write(&mut session.output, *format, now, &mut next_reply),
                }
            }
            start = end;
        }

        if let Some(time) = start_time.filter(|_| other.is_some_and(is_early_time)) {
            info::write_time(&mut session.output, time);
            continue;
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
