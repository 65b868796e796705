//! The slow path of the request loop. It decides whether a request runs here, on the leader or in partitions, and applies
//! what a session's unusual state requires: a paused clock, muted replies, subscriptions, key tracking, NO-TOUCH or MONITOR.

use kvd_engine::no_touch;
use kvd_redis::{Action, CommandSpec, Flags, Group, Hello, Plan, Tracking};
use kvd_resp::parse::Request;
use kvd_rest::reads::Reads;
use kvd_store::Store;
use kvd_store::blocking::MANY_ITEMS;
use kvd_types::Database;

use super::access::access_of;
use super::chunk::Chunk;
use super::commands::transaction;
use super::forward;
use super::forward::parts::Pending;
use super::session::Session;
use super::session::blocked::Blocked;
use super::session::pushes::Screened;
use super::stopwatch::Stopwatch;

/// The way in which the request loop handles a request.
pub(crate) enum Next<'s, 'r> {
    /// Execute it here, with this plan if it has been parsed.
    Execute(Option<Plan<'r>>),
    /// It has been answered or forwarded, or it is blocked.
    Handled(Option<Blocked<'s>>),
    /// Send the output, and then route the request again.
    Full,
    /// Resume the chunk, and then route the request again.
    Stalled,
    Proxy {
        is_late: bool,
    },
}

/// The member of a cluster that executes a request.
enum Executor {
    Here,
    /// `is_late` means that the wait for a leader has already timed out.
    Leader {
        is_late: bool,
    },
}

/// Routes the request at `index` of its pipeline. `chunk` and `pending` hold earlier requests that have not run yet.
pub(crate) async fn route<'s, 'r>(
    session: &mut Session<'s>,
    chunk: &mut Chunk<'r>,
    pending: &mut Pending<'r>,
    stopwatch: &mut Stopwatch,
    index: usize,
    request: Request<'r>,
) -> Next<'s, 'r> {
    if session.needs_review {
        return Next::Full;
    }

    let found = kvd_redis::find(&request).ok();
    let request = request.in_database(session.database);
    let spec = found.filter(|spec| !session.needs_auth(spec) && session.store.is_some());
    let is_queued = spec.is_some_and(|spec| session.queue.is_some() && !spec.flags.has(Flags::NOW));
    // A transaction that began on a former leader, or while this member was loading, continues on the leader.
    if is_queued && session.is_follower {
        return Next::Proxy { is_late: false };
    }

    // Without a plan, the request loop queues the request or reports its error.
    // It also plans a large request off this thread, if that request will run here in any case.
    let runs_here = !session.is_follower && !session.is_relaxed && session.store.is_some_and(Store::has_keys);
    let is_large = runs_here && request.len() > MANY_ITEMS;
    if let Some(store) = session.store.filter(|store| is_large && store.is_clock_paused()) {
        session.wait(async |_| store.wait_for_clock().await).await;
    }
    let plan = if is_queued || is_large { None } else { spec.and_then(|spec| Some((spec, spec.plan(&request).ok()?))) };

    if let Some((spec, plan)) = &plan {
        if (session.is_follower || session.is_relaxed) && !can_serve_locally(session, spec, plan) {
            if !chunk.run(session) {
                return Next::Stalled;
            }
            if let Executor::Leader { is_late } = choose_executor(session, spec, plan).await {
                return Next::Proxy { is_late };
            }
        }
        if let Some(store) = session.store.filter(|store| needs_clock(store, plan, session.database)) {
            session.wait(async |_| store.wait_for_clock().await).await;
        }
    }

    if let Some((_, plan)) = &plan
        && session.is_proxied()
        && !may_route(session, plan).await
    {
        session.should_close = true;
        return Next::Handled(None);
    }

    let destination = match &plan {
        Some((spec, plan)) if session.store.is_some_and(|store| !store.has_keys()) => {
            forward::destination(session, spec, plan)
        }
        _ => Ok(None),
    };

    let is_muted = session.replies.mutes(found);
    let keeps_state = is_muted == session.replies.muted_from.is_some();
    let may_join = keeps_state && session.listener.is_none();
    // MULTI and queuing change only the transaction, so they need not wait. A command without keys could change the database.
    let only_queues = match (spec, &plan) {
        (Some(spec), _) if is_queued => spec.has_keys() || spec.flags.has(Flags::PUBLISHES),
        (_, plan) => matches!(plan, Some((_, Plan::Action(Action::Multi)))),
    };
    let held = spec.filter(|_| may_join && only_queues && pending.can_hold_reply());
    let is_accepted = matches!((&destination, &plan), (Ok(Some(to)), Some((_, plan))) if pending.accepts(*to, plan));
    let joins = held.is_some() || may_join && is_accepted;
    if !joins && !pending.is_empty() {
        if !session.wait(async |session| pending.drain(session).await).await {
            return Next::Full;
        }
        stopwatch.lap(session, index);
    }

    // The earlier requests must run before a change of the reply mode or of NO-TOUCH, and before an intercepted request.
    let is_no_touch = session.is_no_touch && found.is_none_or(|spec| spec.name != "touch");
    if (!keeps_state || is_no_touch != no_touch::is_on() || session.may_intercept()) && !chunk.run(session) {
        return Next::Stalled;
    }

    no_touch::set(is_no_touch);
    session.replies.end_skip();
    if !keeps_state {
        session.wait(async |session| session.set_muted(is_muted).await).await;
    }

    let screened = session.screen(&request);
    if !matches!(screened, Screened::Run) {
        session.answer_screened(&screened);
        return Next::Handled(None);
    }

    if let Some(spec) = held {
        session.last_command = Some(spec);
        stopwatch.note(index, spec);
        pending.hold_reply(session, |session| {
            if is_queued { transaction::enqueue(session, spec, &request) } else { transaction::multi(session) }
        });
        return Next::Handled(None);
    }

    match (destination, plan) {
        (Err(error), _) => session.write_error(&error),
        (Ok(Some(to)), Some((spec, plan))) => {
            if pending.is_empty() {
                stopwatch.lap(session, index);
            }
            stopwatch.note(index, spec);
            pending.push(session, to, request, plan);
        }
        (_, Some((spec, Plan::Action(action)))) if session.store.is_some_and(|store| !store.has_keys()) => {
            stopwatch.lap(session, index);
            return match session.wait(async |session| forward::act(session, spec, &request, &action).await).await {
                forward::Acted::NotHere => Next::Execute(Some(Plan::Action(action))),
                forward::Acted::Proxy => Next::Proxy { is_late: false },
                forward::Acted::Done(blocked) => Next::Handled(blocked),
            };
        }
        // Waiting may have changed the client's permissions, and the request loop checks them only if it parses the request.
        (_, plan) => return Next::Execute(plan.filter(|(spec, _)| !session.needs_auth(spec)).map(|(_, plan)| plan)),
    }
    Next::Handled(None)
}

/// Returns whether a request of a proxied connection may go to the partitions. After a stall, the proxying node may have given up
/// the connection, and its client may have written again. Only a quorum of the node group can rule that out.
async fn may_route(session: &mut Session<'_>, plan: &Plan<'_>) -> bool {
    let Some(store) = session.store.filter(|store| !store.has_keys()) else { return true };
    let may_write = matches!(plan, Plan::Action(Action::Exec)) || access_of(plan, session.database).writes();
    if may_write && !session.has_read_index {
        session.has_read_index = session.wait(async |_| store.confirm_leadership().await).await;
    }
    !may_write || session.has_read_index
}

/// Returns whether a request must wait because it may depend on the TTL clock, which is currently stopped.
pub(crate) fn needs_clock(store: &Store, plan: &Plan<'_>, database: Database) -> bool {
    store.is_clock_paused()
        && (matches!(plan, Plan::Action(Action::Exec)) || store.uses_ttl(&access_of(plan, database)))
}

/// Returns whether this member can serve a request without contacting another member.
fn can_serve_locally(session: &Session<'_>, spec: &CommandSpec, plan: &Plan<'_>) -> bool {
    let reads_locally = !session.is_follower || session.receipt.reads.is_local();
    match plan {
        _ if session.needs_auth(spec) => true,
        Plan::Action(Action::Ping(_) | Action::Echo(_)) => true,
        // The leader keeps a connection while it watches keys, so the leader's session has nothing to forget.
        Plan::Action(Action::Unwatch) if !session.is_relaxed => true,
        _ if session.has_upstream => session.has_read_index && is_read_for_follower(session, spec, plan),
        // Forward unknown credentials, because the leader may have a token that is not replicated here yet.
        Plan::Action(Action::Auth(credentials) | Action::Hello(Hello { credentials: Some(credentials), .. })) => {
            session.knows(*credentials)
        }
        // Tracking runs on the leader, and REDIRECT refers to a connection by its ID on the leader.
        Plan::Action(Action::Tracking(Tracking::On(_))) => !session.is_follower,
        Plan::Action(Action::ClientId) => reads_locally,
        _ if spec.group == Group::Connection && !spec.flags.has(Flags::ADMIN) => true,
        _ => (reads_locally || session.has_read_index) && is_read_for_follower(session, spec, plan),
    }
}

/// Returns whether a request is a read that a follower can serve.
fn is_read_for_follower(session: &Session<'_>, spec: &CommandSpec, plan: &Plan<'_>) -> bool {
    // Only the leader's commits wake a waiting client, and only the leader evicts keys.
    let is_blocking = matches!(plan, Plan::Action(Action::Blocking(_)));
    let concerns_eviction = session.has_upstream && matches!(spec.name, "touch" | "object|freq");
    !is_blocking && !concerns_eviction && access_of(plan, session.database).is_key_read()
}

/// Handles a request that this member cannot serve yet. On a follower, a read waits for the read index unless a lease
/// covers it. On the leader, a session with `local` reads switches to linearizable ones.
async fn choose_executor(session: &mut Session<'_>, spec: &CommandSpec, plan: &Plan<'_>) -> Executor {
    let mut is_late = false;
    if session.is_follower && is_read_for_follower(session, spec, plan) {
        let Some(store) = session.store else { return Executor::Here };
        if session.receipt.reads == Reads::Lease && store.is_read_leased(&access_of(plan, session.database)) {
            // The client's token may have been revoked just before.
            session.resume();
            return Executor::Here;
        }

        let caught_up = session.wait(async |_| store.wait_read_index().await).await;
        session.has_read_index = matches!(caught_up, Ok(true));
        is_late = caught_up.is_err();
        if session.has_read_index {
            return Executor::Here;
        }
        session.refresh_store();
    }

    if !session.is_follower {
        session.wait(async |session| session.read_from_now_on(Reads::Linearizable).await).await;
    }
    // Leadership may have moved during the wait.
    let needs_leader = session.is_follower && !can_serve_locally(session, spec, plan);
    if needs_leader { Executor::Leader { is_late } } else { Executor::Here }
}
