//! MULTI, DISCARD and WATCH, and queuing requests. As in Redis, errors in their arguments are reported only at EXEC.

use kvd_redis::{Action, CommandSpec, Flags, Plan};
use kvd_resp::error::{self, RespError, never_fits, refusal};
use kvd_resp::parse::{Request, Requests};
use kvd_store::{CommandRef, Executed, Principal, Store, StoreError};
use kvd_types::{Check, Command, Condition, Database, Entry, Error, KEY_BYTES_CEILING, Key, LimitExceeded, Reply};

use crate::resp::access::{access_of, check_inside};
use crate::resp::session::Session;
use crate::resp::session::queue::{Queue, check_ops};
use crate::time_slice;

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

pub(crate) fn multi(session: &mut Session<'_>) {
    if session.queue.is_some() {
        return session.write_error(error::NESTED_MULTI);
    }

    open_queue(session);
    session.ok();
}

fn open_queue(session: &mut Session<'_>) {
    let requests = Requests::default();
    let specs = Vec::new();
    let database = session.database;
    session.queue = Some(Queue { requests, specs, bytes: 0, kept_bytes: 0, database, has_failed: false });
    session.client.info().queued = Some(0);
}

/// Queues the requests of a transaction that has begun on another member, which has sent their replies. A request that this
/// member rejects makes EXEC fail.
pub(crate) fn restore_queue(session: &mut Session<'_>, requests: &Requests) {
    open_queue(session);
    for request in requests.iter() {
        if kvd_redis::find(&request).and_then(|spec| add(session, spec, &request)).is_err() {
            session.fail_queue();
        }
    }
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
    session.queued();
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
pub(crate) async fn watch(session: &mut Session<'_>, keys: Vec<Key<'_>>) -> Result<(), RespError> {
    if session.queue.is_some() {
        return Err(error::WATCH_IN_MULTI.into());
    }

    check_room(session)?;
    let store = session.store()?;
    let mut position = session.receipt.position;
    for (index, key) in keys.into_iter().map(Key::into_owned).enumerate() {
        if time_slice::is_over_at(index) {
            session.wait(async |_| time_slice::end().await).await;
        }

        let peek = Command::Peek { key: key.borrow() };
        let executed = store.execute(&session.context(), CommandRef::Brief(&peek)).await;
        let Executed { result, receipt, .. } = executed.map_err(|error| session.error(error))?;
        position = position.and(receipt.position);
        drop(peek);

        let condition = match result.map_err(|error| refusal(&error))? {
            Reply::Got { entry: Some(entry), .. } => watch_condition(&entry),
            _ => Condition::Absent,
        };
        session.watched.add(Check { key, condition }, &session.server.config.resp_limits)?;
        session.note_unconfirmed_watch();
    }

    // A revision that is not visible yet can be discarded and assigned again, so the reply waits for it.
    session.begin_action_response(position);
    session.output.simple("OK");
    Ok(())
}

/// Returns the condition that a watched key has not changed. As in Redis, the work of a stream's consumers is not a change.
fn watch_condition(entry: &Entry) -> Condition {
    match entry.value_ref().stream_fingerprint(entry.expiry) {
        Some(fingerprint) => Condition::StreamUnchanged { revision: entry.revision, fingerprint },
        None => Condition::Revision(entry.revision),
    }
}

/// Ends the transaction, and returns its queue and preconditions. Fails if EXEC must not run them.
pub(crate) fn begin_exec(session: &mut Session<'_>) -> Result<(Queue, Vec<Check<'static>>), RespError> {
    // An EXEC without MULTI keeps the watched keys.
    session.queue.as_ref().ok_or(error::EXEC_WITHOUT_MULTI)?;
    let checks = session.watched.take();
    Ok((session.end_transaction().filter(|queue| !queue.has_failed).ok_or(error::EXEC_ABORT)?, checks))
}
