//! Serves a pop with `wait`. Like BLPOP and BLMOVE, it queues up with a [`Waiter`], and runs its command again in each turn.
//!
//! - **A standalone server or a cluster's leader** queues the request in its engine. If the leadership ends, the request fails
//!   with `no-leader`, and `proxy` sends it to the next leader.
//! - **With partitions,** the client's node has a [`Ticket`], and forwards one attempt for each turn. The partition's leader
//!   therefore takes elements only when that node asks for them.
//!
//! A waiting request holds no latch, no admission and no response memory.

use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::task::Poll;
use std::{iter, slice};

use bytes::Bytes;
use http::{HeaderName, HeaderValue};
use kvd_cluster::Leader;
use kvd_rest::headers::Header;
use kvd_rest::problem::Problem;
use kvd_rest::queue::ListPop;
use kvd_rest::response::{Response, ResponseBuilder};
use kvd_store::{
    Access, AttemptSite, CommandRef, Connections, Context, Forwarded, Group, Principal, Route, Store, Ticket, Turn,
    Waiter,
};
use kvd_types::{Command, Kind, ReadOnly, Reply};
use tokio::time::{Instant, timeout_at};

use super::interruption::Interruption;
use super::keys::{self, Connection, Origin};
use super::lists;

/// The header of a forwarded attempt that has the ID of its ticket.
const TICKET_HEADER: HeaderName = HeaderName::from_static("kvd-ticket");

/// The header with which a partition's leader reports that an attempt has found nothing. Clients never receive it.
const EMPTY_HEADER: HeaderName = HeaderName::from_static("kvd-found-nothing");

/// A pop with `wait`, on the server that has the client's connection or on the leader of a partition.
pub(super) struct WaitingPop<'a> {
    pub(super) origin: Origin<'a>,
    pub(super) store: &'a Store,
    pub(super) pop: &'a ListPop,
    pub(super) builder: &'a ResponseBuilder,
    pub(super) writer: Option<&'a str>,
}

/// The result of running the command once.
struct Attempt {
    response: Response,
    is_empty: bool,
}

/// A guard that counts a connection as waiting.
struct Counted<'a>(&'a Connections);

impl Counted<'_> {
    fn new(waiting: &Connections) -> Counted<'_> {
        waiting.opened();
        Counted(waiting)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.closed();
    }
}

impl WaitingPop<'_> {
    /// Responds once the request has taken elements, or its time is up. Fails without taking anything if it is interrupted.
    pub(super) async fn serve(
        &self,
        connection: Connection<'_>,
        principal: &Principal,
        is_proxied: bool,
    ) -> Result<Response, Problem> {
        let worker = self.origin.worker;
        let server = &*worker.server;
        let deadline = Instant::now() + self.pop.wait.unwrap_or_default();
        let interruption = Interruption { server, socket: connection.socket, is_proxied };
        let account = &connection.timer.account;

        let command = lists::pop_command(self.pop);
        let _timed = connection.timing.of_command(&command);
        let mut waiter = self.waiter(principal, &command)?;

        loop {
            let attempt = async || self.attempt(principal, &command, &waiter, interruption).await;
            let (attempt, claims) = account.bounded(attempt).await?;
            let Attempt { response, is_empty } = attempt?;
            if !is_empty || Instant::now() >= deadline {
                return Ok(response.map(|body| account.track(body)));
            }
            drop(claims);

            let start = std::time::Instant::now();
            let queueing = async {
                if !waiter.join().await? {
                    let _counted = Counted::new(&server.waiting_pops);
                    waiter.wait_for_turn().await?;
                }
                Ok(())
            };
            let turn = tokio::select! {
                biased;
                problem = interruption.wait() => Ok(Err(problem)),
                () = self.leadership_ends() => Ok(Err(Problem::no_leader())),
                turn = timeout_at(deadline, queueing) => turn,
            };
            connection.timing.exclude_since(start);

            match turn {
                Ok(turn) => turn?,
                Err(_elapsed) => return Ok(response),
            }
        }
    }

    /// Runs one attempt that another node has forwarded to this replica.
    pub(super) async fn serve_forwarded(&self, principal: &Principal) -> Result<Response, Problem> {
        let ticket = self.origin.head.headers.get(Header::KvdTicket);
        let ticket = ticket.and_then(|ticket| ticket.to_str()?.parse().ok()).ok_or_else(Problem::internal)?;
        self.attempt_on_replica(self.store, &self.context(principal), &lists::pop_command(self.pop), ticket).await
    }

    fn context<'c>(&'c self, principal: &'c Principal) -> Context<'c> {
        Context { writer: self.writer, ..Context::new(principal, &self.origin.worker.server.config.limits) }
    }

    /// Decides where the request waits, without joining a queue yet.
    fn waiter(&self, principal: &Principal, command: &Command<'_>) -> Result<Waiter<'_>, Problem> {
        let route = self.store.route(&self.context(principal), &Access::Commands(slice::from_ref(command)));
        let partition = match route.map_err(|error| keys::problem(error, command, self.builder))? {
            Route::Partition { number, .. } => Some(number),
            // If the keys are in several partitions, the store refuses the first attempt.
            _ => None,
        };
        Ok(Waiter::new(self.store, partition, vec![self.pop.key.clone()], Kind::List, None))
    }

    /// Waits until this server, if it leads a cluster, loses the leadership. The commits of another leader wake nobody here.
    async fn leadership_ends(&self) {
        match self.store.member() {
            Some(member) => member.wait_leader_change(None).await,
            None => pending().await,
        }
    }

    /// Runs the command once, where its keys are.
    async fn attempt(
        &self,
        principal: &Principal,
        command: &Command<'_>,
        waiter: &Waiter<'_>,
        interruption: Interruption<'_>,
    ) -> Result<Attempt, Problem> {
        let worker = self.origin.worker;
        if let Some(delay) = worker.server.contention.delay(slice::from_ref(command)) {
            delay.await;
        }
        let _admission = match self.store.member() {
            Some(member) => Some(member.admit().await),
            None => None,
        };

        if self.store.member().is_some_and(|member| member.leader() != Leader::Local) {
            return Err(Problem::no_leader());
        }

        // The client may have gone, or lost its permissions, while it waited.
        interruption.check()?;
        let principal = worker.auth.refresh(principal).ok_or_else(Problem::wrong_token)?;
        let cx = self.context(&principal);

        match waiter.site() {
            AttemptSite::Local(turn) => self.execute(self.store, &cx, command, &turn).await,
            AttemptSite::Partition(ticket) => self.forward(&cx, command, ticket, interruption).await,
        }
    }

    /// Runs the command once on the leader of the ticket's partition.
    async fn forward(
        &self,
        cx: &Context<'_>,
        command: &Command<'_>,
        ticket: &Ticket,
        interruption: Interruption<'_>,
    ) -> Result<Attempt, Problem> {
        let access = Access::Commands(slice::from_ref(command));
        let mut request = Forwarded::new(self.origin.head, Bytes::new(), cx, &access, None);
        request.headers.0.insert(TICKET_HEADER, HeaderValue::from(ticket.id));

        let is_running_here = Cell::new(false);
        let local = async |replica: &Store| {
            is_running_here.set(true);
            let answer = self.attempt_on_replica(replica, cx, command, ticket.id).await;
            is_running_here.set(false);
            keys::forwarded_response(self.origin.worker, replica, answer)
        };
        // An attempt can wait for an election, and must not outlast its client. An attempt that runs on this node is finished,
        // because it must keep its latch until its commit is visible.
        let is_abandoned = async {
            interruption.socket.read_closed().await;
            poll_fn(|_| if is_running_here.get() { Poll::Pending } else { Poll::Ready(()) }).await;
        };
        let forwarded = tokio::select! {
            biased;
            forwarded = self.store.forward(Group::Partition(ticket.partition), &request, local) => forwarded?,
            () = is_abandoned => return Err(Problem::outcome_unknown()),
        };

        let mut response = Response::from(forwarded);
        let is_empty = response.headers.remove(&EMPTY_HEADER);
        if response.status.is_success() && !is_empty {
            ticket.mark_served();
        }
        Ok(Attempt { response, is_empty })
    }

    async fn attempt_on_replica(
        &self,
        replica: &Store,
        cx: &Context<'_>,
        command: &Command<'_>,
        ticket: u64,
    ) -> Result<Response, Problem> {
        let turn = Turn::of_ticket(replica, ticket);
        let Attempt { mut response, is_empty } = self.execute(replica, cx, command, &turn).await?;
        if is_empty {
            response.headers.append(&EMPTY_HEADER, &HeaderValue::from_static("true"));
        }
        Ok(response)
    }

    /// Executes the command in `store`, unless the elements belong to clients that were already waiting. Ends the turn before the
    /// barrier, so that the next client does not wait for the disk.
    async fn execute(
        &self,
        store: &Store,
        cx: &Context<'_>,
        command: &Command<'_>,
        turn: &Turn<'_>,
    ) -> Result<Attempt, Problem> {
        // A request that is behind others still needs the response for its timeout, and the errors of its command.
        let is_behind = store.has_keys() && turn.is_behind_others(iter::once(&self.pop.key), Kind::List);
        let empty_pop = is_behind.then(|| lists::empty_pop_command(self.pop));
        let command = CommandRef::Brief(empty_pop.as_ref().unwrap_or(command));

        let executed =
            store.execute(cx, command).await.map_err(|error| keys::problem(error, &command, self.builder))?;
        let is_empty = matches!(executed.result, Ok(Reply::Answered { changed: false, .. }));
        if is_empty {
            turn.found_nothing();
        } else if executed.result.is_ok() {
            turn.leave(true);
        }

        if is_empty {
            // A command that finds nothing commits nothing, so the engine has not checked the access mode.
            let mode = store.local_access_mode();
            if !ReadOnly::admits(mode.as_deref(), cx.writer) {
                return Err(self.builder.command_error(&command, ReadOnly::refusal(mode.as_deref())));
            }
        }

        match keys::respond(store, command, executed, self.builder).await {
            // The leader could not confirm what it has read, but has certainly taken nothing.
            Err(problem) if is_empty && problem.code() == Problem::outcome_unknown().code() => {
                Err(Problem::no_leader())
            }
            response => Ok(Attempt { response: response?, is_empty }),
        }
    }
}
