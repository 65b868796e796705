//! Runs a batch of requests that a node has routed to a store: a replica of a partition, the node group, or the node's own store
//! if the keys are in several partitions. The batch gets a session of its own, and uses the same request loop as a connection.

use std::time::Instant;

use bytes::Bytes;
use kvd_redis::Plan;
use kvd_resp::answers;
use kvd_resp::encode::Protocol;
use kvd_resp::parse::{Request, Requests};
use kvd_store::{BatchEntry, BatchResponse, RespBatch, Rpc as _, RpcTarget, SMALL_BYTES, Store, WatchedKey, claims};
use kvd_types::Wait;

use super::chunk::CHUNK;
use super::commands::sizes::Sizes;
use super::commands::{blocking, exec};
use super::forward::messages::publish_in_order;
use super::forward::parts::SubscriberCounts;
use super::jobs::commands::plan;
use super::pipeline::{Pause, Pipeline};
use super::route::needs_clock;
use super::scripts;
use super::service::{SHORT_READ_BYTES, Service};
use super::session::blocked::Blocked;
use super::session::login::Login;
use super::session::{Notification, Session};
use crate::time_slice;

/// Executes a batch, and waits until its responses may be sent. `plans` has a plan for each entry, or is empty if the batch
/// comes from another node. Returns `None` if nothing was done, and the batch must be sent again.
pub(crate) async fn run(
    service: &Service,
    store: &Store,
    batch: &RespBatch,
    plans: &[Plan<'_>],
) -> Option<BatchResponse> {
    let receipt = store.receipt(batch.reads());
    let auth = &service.worker.auth;
    let now = service.worker.clock.get();
    if store.confirms_reads()
        && batch.needs() != RpcTarget::Any
        && (receipt.leadership.is_none() || store.is_follower())
    {
        return None;
    }
    if let Err(error) = service.shared.scripts.adopt(batch.scripts.iter().flatten().map(|text| &text[..])) {
        return Some(batch.all_refused(&error));
    }

    let login = Login::of(batch.principal.resolve(auth), auth.version(), now);
    let mut session = Session::new(service, None, login, service.shared.clients.unlisted(None, now));
    session.store = Some(store);
    session.database = batch.database;
    session.receipt = receipt;
    session.output.set_protocol(if batch.is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 });
    let buffers = session.acquire_buffers(SHORT_READ_BYTES);

    let mut wait = None;
    let count = execute(&mut session, store, batch, plans, &mut wait).await;
    let len = session.output.len();
    if session.is_withdrawn {
        return None;
    }
    if claims::is_refused() || !batch.may_write && (count == 1 || batch.watched.is_some()) && !claims::claim(len) {
        return None;
    }

    let mut answers = session.output.take_all();
    session.release_buffers(buffers);
    match store.barrier(session.receipt).await {
        Ok(()) => {}
        // A blocking command that has found nothing has had no effect.
        Err(_) if wait.is_some() => return None,
        Err(error) if !error.is_no_leader() && batch.may_write && !answers.is_empty() => {
            return Some(batch.refused(count, &session.error(error)));
        }
        Err(_) => return None,
    }

    if !session.outbox.is_empty() && store.has_keys() && store.is_replica() {
        let counts = Box::pin(publish_in_order(&mut session)).await;
        answers = with_subscriber_counts(batch, count, answers, &counts);
    } else if store.has_keys() && !store.is_replica() {
        // Deliver the published messages here, because this server leads the node group and so serves all subscribers.
        Box::pin(session.release(true)).await;
    }

    let messages = session.outbox.drain(..).filter_map(|(notification, _)| match notification {
        Notification::Message(message) => Some(message),
        Notification::Turn(..) | Notification::Changed(..) | Notification::Cleared(..) => None,
    });
    let messages = messages.collect();
    Some(BatchResponse {
        count,
        answers,
        watched: session.watched.take().into_iter().map(WatchedKey::of).collect(),
        messages,
        wait: wait.map(Into::into),
    })
}

/// Returns the responses to the first `count` entries, with the right counts in the transactions' replies to PUBLISH.
fn with_subscriber_counts(batch: &RespBatch, count: usize, mut responses: Bytes, counts: &SubscriberCounts) -> Bytes {
    let whole = whole_transaction(batch);
    let entries = if whole.is_some() { Vec::from_iter(whole) } else { Vec::from_iter(batch.entries().take(count)) };
    if entries.iter().all(|entry| entry.watched.is_none()) {
        return responses;
    }

    let mut corrected = Vec::with_capacity(responses.len());
    for entry in entries {
        let response = answers::take(&mut responses);
        let mut rest = response.clone();
        if entry.watched.is_none() || answers::open(&mut rest).is_none() {
            corrected.extend_from_slice(&response);
            continue;
        }

        corrected.extend_from_slice(&response[..response.len() - rest.len()]);
        for request in entry.requests.map(|index| batch.requests.get(index)) {
            let spec = kvd_redis::find(&request).expect("the transaction has run");
            corrected.extend_from_slice(&counts.correct(spec, &request, answers::take(&mut rest)));
        }
    }
    corrected.into()
}

/// Returns the whole batch as one entry, if it is a transaction.
fn whole_transaction(batch: &RespBatch) -> Option<BatchEntry<'_>> {
    Some(BatchEntry { requests: 0..batch.requests.len(), watched: Some(batch.watched.as_ref()?) })
}

/// Executes requests as a transaction, and writes the EXEC response.
async fn run_transaction(session: &mut Session<'_>, requests: &Requests, watched: &[WatchedKey]) {
    let result = match requests.iter().map(|request| kvd_redis::find(&request)).collect::<Result<Vec<_>, _>>() {
        Ok(specs) => exec::run_queued(session, &specs, requests, watched.iter().map(WatchedKey::check).collect()).await,
        // The sender runs a newer version, with a command that this version does not know.
        Err(error) => Err(kvd_resp::error::exec_abort(&error)),
    };

    if let Err(error) = result {
        session.write_error(&error);
    }
}

/// Executes the next request of a pipeline. Returns whether it has been withdrawn instead, because the leadership is moving.
async fn run_request(session: &mut Session<'_>, pipeline: &mut Pipeline<'_>) -> bool {
    // Only WAIT blocks here. It names no key, so the batch holds no latch.
    let mut blocked = match pipeline.run(session).await {
        Pause::Blocked(blocked) => Some(blocked),
        Pause::Proxy { .. } => return true,
        Pause::Done | Pause::Full => None,
    };

    while let Some(Blocked { waiting, .. }) = blocked {
        blocked = waiting.await(session).await;
    }
    false
}

/// Executes the entries, and returns how many ran. Stops when the output is full, when the budget refuses a request, after an
/// unknown outcome, or before a script that this server has not cached. Also stops when the leadership moves, and withdraws the
/// batch if nothing has run.
///
/// Sets `wait` if a blocking command has found nothing.
async fn execute(
    session: &mut Session<'_>,
    store: &Store,
    batch: &RespBatch,
    plans: &[Plan<'_>],
    wait: &mut Option<Wait>,
) -> usize {
    let requests = &batch.requests;
    let database = batch.database;
    if store.is_clock_paused()
        && requests.iter().any(|request| plan(&request).is_ok_and(|(_, plan)| needs_clock(store, &plan, database)))
    {
        session.wait(async |_| store.wait_for_clock().await).await;
    }

    let cached_scripts = &session.service.shared.scripts;
    let may_run = |request: Request<'_>| {
        batch.scripts.is_some() || scripts::digest(&request).is_none_or(|digest| cached_scripts.has(digest))
    };
    // Only writes need an estimate. Reads reserve their exact response size afterwards.
    let mut sizes = if batch.may_write { Sizes::new(session) } else { None };
    let mut estimate = |request: Request<'_>, plan| sizes.as_mut().map_or(0, |sizes| sizes.of(&request, plan));

    if let Some(watched) = &batch.watched {
        if !requests.iter().all(may_run) || !claims::admit(requests.iter().map(|request| estimate(request, None)).sum())
        {
            return 0;
        }
        Box::pin(run_transaction(session, requests, watched)).await;
        return requests.len();
    }

    let mut pipeline = Pipeline::forwarded(requests);
    let mut count = 0;
    // Run the requests one at a time. These responses are copied, so a chunk of large values would use a lot of memory.
    for entry in batch.entries() {
        let plan = plans.get(count).filter(|_| entry.watched.is_none());
        let entry_requests = || entry.requests.clone().map(|index| requests.get(index));
        if session.is_output_full()
            || !entry_requests().all(may_run)
            || !claims::admit(entry_requests().map(|request| estimate(request, plan)).sum())
        {
            break;
        }
        if let Some(ticket) = batch.ticket {
            *wait = Box::pin(blocking::attempt_for_node(session, &requests.get(0).in_database(database), ticket)).await;
            return usize::from(!claims::is_refused());
        }

        let start = session.output.len();
        let is_withdrawn = if let Some(watched) = entry.watched {
            let mut queued = Requests::default();
            for request in entry_requests() {
                queued.share(&request);
            }
            session.resume();
            // An error must not name the command before the transaction.
            session.last_command = None;
            Box::pin(run_transaction(session, &queued, watched)).await;
            session.is_withdrawn
        } else {
            pipeline.rest = entry.requests;
            pipeline.planned = plan.cloned();
            run_request(session, &mut pipeline).await
        };
        if is_withdrawn {
            session.is_withdrawn = count == 0;
            break;
        }
        if claims::is_refused() {
            break;
        }

        // A large reply that finds no memory starts the next batch, so that a refusal concerns only its own request.
        let len = session.output.len();
        let is_covered = claims::covers(len);
        if !is_covered && !batch.may_write && count > 0 && len - start > SMALL_BYTES {
            session.output.truncate(start);
            break;
        }
        count += 1;
        if !is_covered || session.needs_review {
            break;
        }
        // A pause divides the writes among more log entries.
        if count % CHUNK == 0 && count < requests.len() && time_slice::is_over(Instant::now()) {
            time_slice::end().await;
        }
    }

    if count > 0 {
        // The requests that ran must not be retried, so clear the refusal and report success. The next
        // RPC resumes at the rejected request.
        claims::take_refusal();
    }
    count
}
