//! Blocking commands with partitions. The client's node alternates between two requests to the partition's leader: a batch that
//! runs the command once, and a long poll for the client's turn. The leader therefore takes members only when the node asks for
//! them, and holds no latch while the client waits.

use std::slice;

use kvd_redis::{BlockingCommand, CommandSpec};
use kvd_resp::error::RespError;
use kvd_resp::parse::Requests;
use kvd_store::{Access, Group, Route, StoreError, Ticket};
use kvd_types::{Command, Wait};

use super::layout;
use super::parts::{Part, note_writes, pass, store_of};
use crate::resp::commands::blocking::{Waiter, block};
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

    let ticket = store.ticket(number, blocking.keys(), blocking.kind, blocking.group.clone());
    let wait = ticket.attempt(session, &blocking.command).await?;
    Ok(wait.map(|wait| block(session, ticket, blocking.clone(), wait)))
}

impl Waiter for Ticket {
    async fn join(&mut self) -> Result<bool, StoreError> {
        Ticket::join(self).await
    }

    async fn wait_for_turn(&self) -> Result<(), StoreError> {
        self.turn().await
    }

    fn leave(&mut self) {
        *self = self.renewed();
    }

    async fn attempt(&self, session: &mut Session<'_>, command: &Command<'_>) -> Result<Option<Wait>, RespError> {
        let Command::Operation(operation) = command else { unreachable!("a blocking command is an operation") };
        let arguments: Vec<&[u8]> = operation.arguments.iter().map(|argument| &**argument).collect();
        let mut requests = Requests::default();
        let request = requests.only(&arguments).in_database(session.database);

        let access = Access::Commands(slice::from_ref(command));
        let mut part = Part::of(session, Group::Partition(self.partition), &request, &access);
        part.batch.set_ticket(self.id);
        let answer = part.answer(session.service, store_of(session)).await?;

        let wait = part.done.wait.map(Wait::from);
        if wait.is_none() {
            self.mark_served();
            pass(session, answer);
        }
        Ok(wait)
    }
}
