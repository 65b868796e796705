//! Serves REST requests for keys and transactions, in every mode. A command is parsed, routed, executed and encoded. If its
//! route leads to a partition, the last two steps run on that partition's leader.

use std::rc::Rc;
use std::slice;
use std::sync::Arc;

use bytes::Bytes;
use http::Version;
use kvd_rest::body::{BeginAnswer, DeletePrefixAnswer};
use kvd_rest::partitions::{CrossPartitionContext, ListCursor};
use kvd_rest::problem::Problem;
use kvd_rest::reads::Reads;
use kvd_rest::request::{Batch, Request, RequestHead, RequestKind};
use kvd_rest::response::{Response, ResponseBuilder, StoreContext};
use kvd_rest::transaction::TransactionId;
use kvd_store::blocking::{self, LONG_WORK_BYTES};
use kvd_store::claims::{self, encoded_bytes};
use kvd_store::{
    Access, CLIENTS, CommandRef, Context, Executed, Forwarded, ForwardedResponse, Group, Principal, Route, SMALL_BYTES,
    Store, StoreError, StoreRevision,
};
use kvd_types::{Command, Entry, Error, List, ListSorted, ListValues, Reply, Revision, scratch};
use tracing::error;

use super::increment::increment_member;
use super::lists;
use super::socket::Socket;
use super::timing::Timing;
use crate::net::timeouts::ConnectionTimer;
use crate::state::WorkerState;

/// Where a request came from.
#[derive(Clone, Copy)]
pub(super) struct Origin<'a> {
    pub(super) worker: &'a WorkerState,
    pub(super) head: &'a RequestHead<'a>,
    /// `None` if another node has forwarded the request.
    pub(super) connection: Option<Connection<'a>>,
}

/// A client's connection.
#[derive(Clone, Copy)]
pub(super) struct Connection<'a> {
    pub(super) socket: &'a Socket,
    pub(super) timer: &'a Rc<ConnectionTimer>,
    /// The timing of the current request.
    pub(super) timing: &'a Timing<'a>,
}

/// The typical size of an item in a response, without its key and value.
const ITEM_BYTES: usize = 100;

/// JSON can escape each byte of a value as six.
const ENCODED_FACTOR_MAX: usize = 6;

pub(super) type Answer = Result<Response, Problem>;

/// Serves a request whose body has been read.
pub(super) async fn serve(
    origin: Origin<'_>,
    store: &Store,
    principal: &Principal,
    request: Request<'_>,
    body: Bytes,
) -> Answer {
    let server = &origin.worker.server;
    let Request { operation, response_builder: mut builder, transaction, writer, .. } = request;
    let mut cx = Context {
        reads: builder.reads(server.reads),
        transaction,
        writer,
        ..Context::new(principal, &server.config.limits)
    };

    // Only a request that may be forwarded needs its body after parsing.
    let forwarded_body = if store.has_keys() { Bytes::new() } else { body.clone() };

    let (brief, long);
    let command = match operation {
        RequestKind::Run(Command::List(list)) if transaction.is_none() && store.is_cheaper_sorted(&list) => {
            let List { prefix, limit, values, .. } = list;
            let sorted = ListSorted { prefix, delimiter: None, limit, after: None, rest: None, values };
            long = Arc::new(Command::ListSorted(sorted).into_owned());
            CommandRef::Long(&long)
        }
        RequestKind::Run(list @ Command::ListSorted(_)) => {
            // A sorted listing may have to scan every key, or to wait for an update of the ordered index.
            long = Arc::new(list.into_owned());
            CommandRef::Long(&long)
        }
        RequestKind::Batch(batch) if body.len() >= LONG_WORK_BYTES => {
            cx.request_bytes = body.len();
            let parsing = blocking::run(move |_| {
                let command = parse_batch(&batch, &body, &mut builder, transaction)?.into_owned();
                Ok::<_, Problem>((Arc::new(command), builder))
            });
            (long, builder) = Box::pin(parsing).await??;
            CommandRef::Long(&long)
        }
        RequestKind::ChangeMembers(change) if change.may_be_long() || body.len() >= LONG_WORK_BYTES => {
            cx.request_bytes = body.len();
            let parsing = blocking::run_if_long(body.len(), move || change.command(&body, increment_member));
            long = Arc::new(Box::pin(parsing).await??);
            CommandRef::Long(&long)
        }
        RequestKind::Acknowledge(acknowledgement) if body.len() >= LONG_WORK_BYTES => {
            cx.request_bytes = body.len();
            let parsing = blocking::run(move |_| lists::acknowledge_command(acknowledgement, &body));
            long = Arc::new(Box::pin(parsing).await??);
            CommandRef::Long(&long)
        }
        operation => {
            brief = match operation {
                RequestKind::Run(command) => command,
                RequestKind::Put(put) => put.command(body),
                RequestKind::Rollback(rollback) => rollback.command(&body)?,
                RequestKind::ChangeMembers(change) => change.command(&body, increment_member)?,
                RequestKind::ListPop(pop) => lists::pop_command(&pop),
                RequestKind::Acknowledge(acknowledgement) => lists::acknowledge_command(acknowledgement, &body)?,
                RequestKind::Batch(batch) => parse_batch(&batch, &body, &mut builder, transaction)?,
                other => return Box::pin(serve_other(store, &cx, other, body, &builder)).await,
            };
            CommandRef::Brief(&brief)
        }
    };

    let _timed = origin.connection.map(|connection| connection.timing.of_command(&command));
    if transaction.is_none()
        && let Some(delay) = server.contention.delay(slice::from_ref(&command))
    {
        delay.await;
    }

    let is_list = matches!(*command, Command::List(_) | Command::ListSorted(_));
    let is_small =
        store.has_keys() && matches!(*command, Command::Set(_) | Command::Delete(_)) && transaction.is_none();
    let Some(Connection { socket, timer, .. }) = origin.connection.filter(|_| !is_small) else {
        return execute(store, &cx, command, &builder).await;
    };

    // The request may need a large copy of stored data, so it runs within the client's budget. It may be rerun if it has changed
    // nothing.
    let bounded = Box::pin(async {
        let attended = transaction.and_then(|id| store.attend(principal, id));
        let account = attended.as_ref().map_or(&timer.account, |attended| attended.account());
        let (response, _claims) =
            account.bounded(async || route(origin, store, &cx, command, &builder, &forwarded_body).await).await?;
        Ok(response?.map(|body| timer.account.track(body)))
    });
    if is_list { socket.while_connected(origin.head.version == Version::HTTP_11, bounded).await } else { bounded.await }
}

/// Parses a batch. Values are copied for an open transaction, because it retains them and would otherwise keep the whole body
/// in memory.
fn parse_batch<'b>(
    batch: &Batch,
    body: &'b Bytes,
    builder: &mut ResponseBuilder,
    transaction: Option<TransactionId>,
) -> Result<Command<'b>, Problem> {
    if transaction.is_some() { batch.command(body, builder) } else { batch.command_in(body, builder, increment_member) }
}

/// Executes a command where its keys are.
async fn route(
    origin: Origin<'_>,
    store: &Store,
    cx: &Context<'_>,
    command: CommandRef<'_>,
    builder: &ResponseBuilder,
    body: &Bytes,
) -> Answer {
    let access = Access::Commands(slice::from_ref(&command));
    let partition = match store.route(cx, &access).map_err(|error| problem(error, &command, builder))? {
        Route::Partition { number, .. } => number,
        Route::AnyPartition => 0,
        Route::Everywhere if !access.writes() => {
            return Box::pin(list(origin.head, store, cx, &command, builder)).await;
        }
        _ => return execute(store, cx, command, builder).await,
    };

    let forwarding = async {
        if let Command::Get { key } = &*command
            && cx.transaction.is_none()
            && !builder.returns_members()
            && let Some((reply, epoch, now)) = store.get_in_partition(cx.principal, key, cx.reads).await
        {
            return builder.respond(StoreContext { epoch, now }, &command, reply);
        }

        let (partition, subtransaction) = match cx.transaction {
            Some(id) => store
                .subtransaction(cx.principal, id, &access)
                .await?
                .map_or((0, None), |(partition, id)| (partition, Some(id))),
            None => (partition, None),
        };

        // A subtransaction belongs to the coordinating node, and this node has already authorized the command.
        let principal = if cx.transaction.is_some() { &Principal::Anyone } else { cx.principal };
        let inner = Context { principal, transaction: subtransaction, ..*cx };
        let request = Forwarded::new(origin.head, body.clone(), cx, &access, subtransaction);
        let local = async |replica: &Store| {
            forwarded_response(origin.worker, replica, execute(replica, &inner, command, builder).await)
        };
        Ok(store.forward(Group::Partition(partition), &request, local).await?.into())
    };
    Box::pin(forwarding).await
}

/// Converts the result of a request on a replica. Returns `None` if the request should go to another replica.
pub(super) fn forwarded_response(worker: &WorkerState, replica: &Store, answer: Answer) -> Option<ForwardedResponse> {
    match answer {
        Ok(response) => Some(response.into()),
        Err(problem) if replica.has_moved(&problem.clone().into()) => None,
        Err(problem) => Some(problem.to_response(&worker.next_problem_id()).into()),
    }
}

/// Executes a command, waits until its result may be sent, and encodes the response.
pub(super) async fn execute(
    store: &Store,
    cx: &Context<'_>,
    command: CommandRef<'_>,
    builder: &ResponseBuilder,
) -> Answer {
    if cx.reads == Reads::Lease && store.is_follower() && store.partition().is_none() && cx.transaction.is_none() {
        return Box::pin(read_on_follower(store, cx, command, builder)).await;
    }
    let mut executed = store.execute(cx, command).await.map_err(|error| problem(error, &command, builder))?;

    // An open transaction reads the revision that was confirmed when it began. Only a token can have become stale since then.
    if cx.transaction.is_some() && matches!(cx.principal, Principal::Anyone) {
        executed.receipt.reads = Reads::Local(Revision(0));
    }
    respond(store, command, executed, builder).await
}

/// Serves a `lease` read on a follower, after a read index unless the lease covers its keys. Fails if it needs the leader.
async fn read_on_follower(
    store: &Store,
    cx: &Context<'_>,
    command: CommandRef<'_>,
    builder: &ResponseBuilder,
) -> Answer {
    let access = Access::Commands(slice::from_ref(&command));
    let is_current = access.is_key_read() && (store.is_read_leased(&access) || store.wait_read_index().await?);
    if !is_current {
        return Err(Problem::no_leader());
    }

    let cx = Context { reads: Reads::Local(Revision(0)), ..*cx };
    let executed = store.execute(&cx, command).await.map_err(|error| problem(error, &command, builder))?;
    respond(store, command, executed, builder).await
}

/// Waits until a command's result may be sent, and encodes the response.
pub(super) async fn respond(
    store: &Store,
    command: CommandRef<'_>,
    executed: Executed,
    builder: &ResponseBuilder,
) -> Answer {
    let bytes = match (&*command, &executed.result) {
        // Such a page shares the large values with the store, and has already claimed its copies of the small ones.
        (Command::ListSorted(list), Ok(Reply::SortedPage(page))) if list.values != ListValues::Full => {
            page.items.iter().map(|item| ITEM_BYTES + item.key.len()).sum()
        }
        (_, result) => result_bytes(result, builder),
    };
    let access = Access::Commands(slice::from_ref(&command));

    // A read's result stays in memory while it waits.
    if bytes > SMALL_BYTES && !access.writes() {
        let is_claimed =
            if store.is_replica() { claims::claim(bytes) } else { claims::claim_working(bytes.min(LONG_WORK_BYTES)) };
        if !is_claimed {
            return Err(Problem::busy());
        }
    }
    store.barrier(executed.receipt).await?;

    let context = store_context(store, &command, executed.result.as_ref().ok());
    if is_brief(bytes) && matches!(command, CommandRef::Brief(_)) {
        return encode(context, &command, executed, builder);
    }

    let encoding = async {
        let writes = access.writes();
        let command = command.to_shared();
        let builder = builder.clone();
        if !writes {
            return blocking::run_metered(move |_| {
                // A paged string is joined without a reservation of its own.
                scratch::reserve(bytes).map_err(|_| Problem::busy())?;
                encode(context, &command, executed, &builder)
            })
            .await?;
        }

        // A write on a replica holds latches, so it has claimed its response before it committed.
        let _charge = if store.is_replica() { None } else { claims::insist(ENCODED_FACTOR_MAX * bytes).await };
        blocking::run(move |_| encode(context, &command, executed, &builder)).await?
    };
    Box::pin(encoding).await
}

/// Estimates how many bytes of a result are encoded into its response.
#[inline]
pub(super) fn result_bytes(result: &Result<Reply, Error>, builder: &ResponseBuilder) -> usize {
    match result {
        Ok(reply) if builder.returns_members() => builder.member_bytes(reply),
        result => result.as_ref().map_or(0, copied_bytes),
    }
}

/// Returns whether the worker thread may encode a result of this size, without a reservation.
#[inline]
pub(super) fn is_brief(result_bytes: usize) -> bool {
    result_bytes < LONG_WORK_BYTES.min(CLIENTS.turn_bytes())
}

/// Returns the epoch and the time for a response.
#[inline]
pub(super) fn store_context(store: &Store, command: &Command<'_>, reply: Option<&Reply>) -> StoreContext {
    let shows_no_expiry = matches!(
        reply,
        Some(
            Reply::Set { .. }
                | Reply::Deleted { .. }
                | Reply::Got { entry: None | Some(Entry { expiry: None, collection: None, .. }), .. }
        )
    );

    // Report a TTL that was just set exactly as given, without subtracting the time since the write.
    let reads_clock = !shows_no_expiry && !store.uses_ttl(&Access::Commands(slice::from_ref(command)));
    let mut now = if reads_clock { store.now() } else { store.command_time() };

    // A follower's time for TTLs can be ahead of the leader's, and must not hide a field. No lease covers such a field.
    if let Some(Reply::Got { entry: Some(Entry { collection: Some(collection), .. }), .. }) = reply
        && store.is_follower()
        && collection.fields_expired_by(now.wall_ms()) > 0
    {
        now = store.command_time();
    }
    StoreContext { epoch: store.epoch(), now }
}

fn encode(
    store: StoreContext,
    command: &Command<'_>,
    Executed { result, partitions, .. }: Executed,
    builder: &ResponseBuilder,
) -> Answer {
    match (partitions, result) {
        (None, Ok(reply)) => builder.respond(store, command, reply),
        (None, Err(error)) => Err(builder.command_error(command, error)),
        (Some(versions), Ok(Reply::Cleared { revision, deleted })) => {
            Ok(builder.merged(&versions.revisions, &DeletePrefixAnswer { deleted, revision }))
        }
        (Some(versions), result) => {
            let context = CrossPartitionContext {
                now: versions.now,
                revisions: &versions.revisions,
                locate: &|key| versions.of(key),
            };
            builder.respond_cross_partition(&context, command, result)
        }
    }
}

/// Converts a store error, and points at the part of the command that caused it.
pub(super) fn problem(error: StoreError, command: &Command<'_>, builder: &ResponseBuilder) -> Problem {
    match error {
        StoreError::Engine(error) => builder.command_error(command, error),
        StoreError::Denied(denied) => builder.forbid(command, denied.part(), denied.detail()),
        other => other.into(),
    }
}

/// Returns the number of bytes to encode into a response. A single plain string is sent without copying.
fn copied_bytes(reply: &Reply) -> usize {
    let value_bytes = |reply: &Reply| match reply {
        Reply::Got { entry: Some(entry), .. } => entry.string_len().unwrap_or(0),
        Reply::Answered { answer, .. } => answer.size(),
        _ => 0,
    };
    match reply {
        Reply::Got { entry: Some(entry), .. } if entry.collection.is_some() => value_bytes(reply),
        Reply::MultiGot { entries, .. } => {
            entries.iter().map(|entry| ITEM_BYTES + entry.as_ref().map_or(0, |entry| entry.value.len())).sum()
        }
        Reply::Page(page) => page.items.iter().map(|item| ITEM_BYTES + item.key.len() + item.entry.value.len()).sum(),
        Reply::SortedPage(page) => {
            page.items.iter().map(|item| ITEM_BYTES + item.key.len() + item.entry.value.len()).sum()
        }
        Reply::Transaction { replies, .. } => replies.iter().flatten().map(value_bytes).sum(),
        _ => 0,
    }
}

/// Lists one page of keys from several partitions.
async fn list(
    head: &RequestHead<'_>,
    store: &Store,
    cx: &Context<'_>,
    command: &Command<'_>,
    builder: &ResponseBuilder,
) -> Answer {
    let partitions = store.partitions().ok_or_else(Problem::internal)?;
    let is_sorted = matches!(command, Command::ListSorted(_));
    let cursor = ListCursor::of_request(head.query_text()?, partitions, is_sorted)?.unwrap_or_default();
    let merged = store.list(cx, command, cursor).await.map_err(|error| problem(error, command, builder))?;

    if !claims::claim(encoded_bytes(merged.bytes)) {
        return Err(Problem::busy());
    }
    let builder = builder.clone();
    Ok(blocking::run_if_long(merged.bytes, move || builder.merged(&merged.revisions, &merged.page)).await?)
}

/// Serves an operation that is not a single command.
async fn serve_other(
    store: &Store,
    cx: &Context<'_>,
    operation: RequestKind<'_>,
    body: Bytes,
    builder: &ResponseBuilder,
) -> Answer {
    Ok(match operation {
        RequestKind::DeletePrefix(prefix) => match store.delete_prefix(cx, prefix.into_owned()).await? {
            (deleted, StoreRevision::Whole(revision)) => builder.deleted_all(revision, deleted),
            (deleted, StoreRevision::Partitions(revisions)) => {
                builder.merged(&revisions, &DeletePrefixAnswer { deleted, revision: revisions.highest() })
            }
        },
        RequestKind::Begin(begin) => {
            cx.principal.check_permission(&Access::Transaction)?;
            let database = begin.database;
            let mode = blocking::run_if_long(body.len(), move || begin.mode(&body)).await??;
            let (id, revision) = store.begin(cx.principal, mode, database).await?;
            let idle_timeout_ms = cx.limits.transaction_idle_timeout.as_millis() as u64;
            builder.begun(&BeginAnswer { id: id.to_string(), mode, revision, idle_timeout_ms })
        }
        RequestKind::Commit(id) => builder.committed(store.commit(cx.principal, id).await?),
        RequestKind::RollBack(id) => store.roll_back(cx.principal, id).await.map(|()| builder.done())?,
        other => {
            error!("another node forwarded a request that a partition cannot serve: {other:?}");
            return Err(Problem::internal());
        }
    })
}
