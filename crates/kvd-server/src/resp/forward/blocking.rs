//! Blocking commands with partitions. The client's node alternates between two requests to the partition's leader: a batch that
//! runs the command once, and a long poll for the client's turn. The leader therefore takes members only when the node asks for
//! them, and holds no latch while the client waits.

use std::slice;

use kvd_redis::{BlockingCommand, CommandSpec};
use kvd_resp::error::RespError;
use kvd_resp::parse::Requests;
use kvd_store::{Access, AttemptSite, Group, Route, Waiter};
use kvd_types::{Command, Wait};

use super::layout;
use super::parts::{Part, note_writes, pass, store_of};
use crate::resp::commands::blocking::{Executor, block};
use crate::resp::session::Session;
use crate::resp::session::blocked::Blocked;

pub(crate) async fn start<'s>(
    session: &mut Session<'s>,
    spec: &CommandSpec,
    blocking: &BlockingCommand<'_>,
) -> Result<Option<Blocked<'s>>, RespError> {
    let store = store_of(session);
    let access = Access::Commands(slice::from_ref(&blocking.command));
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

    let waiter = Waiter::new(store, Some(number), blocking.keys(), blocking.kind, blocking.group.clone());
    let wait = PartitionExecutor.attempt(session, &waiter, &blocking.command).await?;
    let Some(wait) = wait else { return Ok(None) };
    block(session, waiter, PartitionExecutor, blocking.clone(), wait).await.map(Some)
}

/// Forwards each attempt to the leader of the keys' partition.
struct PartitionExecutor;

impl Executor for PartitionExecutor {
    async fn attempt(
        &self,
        session: &mut Session<'_>,
        waiter: &Waiter<'_>,
        command: &Command<'_>,
    ) -> Result<Option<Wait>, RespError> {
        let AttemptSite::Partition(ticket) = waiter.site() else { unreachable!("the waiter has a partition") };
        let Command::Operation(operation) = command else { unreachable!("a blocking command is an operation") };
        let arguments: Vec<&[u8]> = operation.arguments.iter().map(|argument| &**argument).collect();
        let mut requests = Requests::default();
        let request = requests.only(&arguments).in_database(session.database);

        let access = Access::Commands(slice::from_ref(command));
        let mut part = Part::of(session, Group::Partition(ticket.partition), &request, &access);
        part.batch.set_ticket(ticket.id);
        let answer = part.answer(session.service, store_of(session)).await?;

        let wait = part.done.wait.map(Wait::from);
        if wait.is_none() {
            ticket.mark_served();
            pass(session, answer);
        }
        Ok(wait)
    }
}
