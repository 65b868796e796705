//! Blocking commands with partitions. The client's node alternates between two requests to the partition's leader: a batch that
//! runs the command once, and a long poll for the client's turn. The leader therefore takes members only when the node asks for
//! them, and holds no latch while the client waits.

use std::slice;

use kvd_redis::{BlockingCommand, CommandSpec};
use kvd_resp::error::RespError;
use kvd_resp::parse::{Request, Requests};
use kvd_store::{Access, Group, Route, Ticket};
use kvd_types::{Command, Wait};

use super::layout;
use super::parts::{Part, note_writes, pass, store_of};
use crate::resp::commands::blocking::{NOW_READ_ONLY, Patience, give_up};
use crate::resp::session::Session;
use crate::resp::session::blocked::Blocked;

pub(crate) async fn start<'s>(
    session: &mut Session<'s>,
    spec: &CommandSpec,
    request: &Request<'_>,
    blocking: &BlockingCommand<'_>,
) -> Result<Option<Blocked<'s>>, RespError> {
    let (store, access) = (store_of(session), Access::Commands(slice::from_ref(&blocking.command)));
    let route = store.route(&session.context(), &access).map_err(|error| session.error(error))?;
    let Route::Partition { number, .. } = route else {
        return Err(format!(
            "CROSSSLOT Keys in request don't hash to the same slot: {} needs all its keys in one partition, and nothing was \
             done. Give the keys the same {{tag}}, as in {{jobs}}:high and {{jobs}}:low",
            spec.name.to_ascii_uppercase()
        )
        .into());
    };
    layout::destination_of(session, route, spec, false)?;
    note_writes(session, &access, route);
    let ticket = store.ticket(number, blocking.keys(), blocking.kind);
    let Some(wait) = attempt(session, &ticket, request, &blocking.command).await? else { return Ok(None) };
    let mut command = blocking.command.clone().into_owned();
    let patience = Patience::new(session, &wait);
    if let Command::Operation(operation) = &mut command {
        for (at, argument) in wait.replaced_arguments {
            operation.arguments.get_mut(at).into_iter().for_each(|replaced| *replaced = argument.clone().into());
        }
    }
    Ok(Some(queue_up(command, patience, ticket)))
}

/// Runs the command once. Writes its reply, unless it has found nothing and should wait.
async fn attempt(
    session: &mut Session<'_>,
    ticket: &Ticket,
    request: &Request<'_>,
    command: &Command<'_>,
) -> Result<Option<Wait>, RespError> {
    let mut part =
        Part::of(session, Group::Partition(ticket.partition), request, &Access::Commands(slice::from_ref(command)));
    part.batch.set_ticket(ticket.id);
    let answer = part.answer(session.service, store_of(session)).await?;
    let wait = part.done.wait.map(Wait::from);
    if wait.is_none() {
        ticket.mark_served();
        pass(session, answer);
    }
    Ok(wait)
}

/// Waits for the client's turn, and then runs the command again.
fn queue_up<'s>(command: Command<'static>, mut patience: Patience, ticket: Ticket) -> Blocked<'s> {
    let waiting = async move {
        let mut turn = patience.wait(ticket.join()).await;
        patience.announce();
        if matches!(turn, Ok(Ok(false))) {
            turn = patience.wait(ticket.turn()).await;
        }
        (turn, patience, ticket)
    };
    Blocked::idle(waiting, async move |session, (turn, patience, ticket)| {
        let turn = turn.inspect_err(|reply| give_up(session, *reply)).ok()?;
        turn.inspect_err(|error| session.write_error(&error.to_resp(""))).ok()?;
        // The client's permissions may have changed while it waited.
        session.refresh_auth();
        let Command::Operation(operation) = &command else { unreachable!("a blocking command is an operation") };
        let (arguments, mut requests) =
            (Vec::from_iter(operation.arguments.iter().map(|own| &own[..])), Requests::default());
        let attempted = attempt(session, &ticket, &requests.only(&arguments), &command).await;
        match attempted {
            Ok(Some(_)) => return Some(queue_up(command, patience, ticket)),
            Ok(None) => {}
            Err(error) if error.starts_with("READONLY") => session.write_error(NOW_READ_ONLY),
            Err(error) => session.write_error(&error),
        }
        None
    })
}
