//! Forwards WATCH and EXEC. The node keeps the queue and the watched revisions, so a transaction survives a leader change. At
//! EXEC, the commands with keys run at their destination, and the node fills in the other responses.
//!
//! A transaction that one partition can answer completely travels in that partition's batch, with the rest of its pipeline. Any
//! other transaction waits for the earlier requests, and is sent alone.

use std::collections::BTreeMap;
use std::slice;

use futures_util::future::try_join_all;
use kvd_redis::{Action, CommandSpec, Plan};
use kvd_resp::answers;
use kvd_resp::error::RespError;
use kvd_resp::parse::{Request, Requests};
use kvd_store::{Access, Group, Route, TURN_BYTES_MAX};
use kvd_types::{Database, Key};

use super::parts::{self, Destination, Part, pass, store_of};
use super::{layout, messages};
use crate::resp::access::{access_of, check_inside};
use crate::resp::commands::server;
use crate::resp::commands::transaction::{begin_exec, check_room, plan_queued};
use crate::resp::session::Session;

/// How the node answers a queued command.
enum Step<'q> {
    Forwarded,
    /// A forwarded SELECT, which also applies to the session.
    Select(Database),
    /// A command that the node executes itself.
    Keyless(Box<Result<Plan<'q>, RespError>>),
}

pub(crate) async fn watch(
    session: &mut Session<'_>,
    spec: &CommandSpec,
    request: &Request<'_>,
    keys: &[Key<'_>],
) -> Result<(), RespError> {
    check_room(session)?;
    let store = store_of(session);
    let partitions = store.partitions().expect("only a partitioned store routes requests");
    let earlier = Access::Watch(session.watched.first().map_or(&[], slice::from_ref)).route(partitions);
    layout::destination_of(session, Access::Watch(keys).extend_route(earlier, partitions), spec, false)?;

    let mut shares = BTreeMap::<u16, Vec<Key<'_>>>::new();
    for key in keys {
        shares.entry(partitions.of(key.as_bytes())).or_default().push(key.borrow());
    }
    let part = |(partition, keys): (u16, Vec<Key<'_>>)| {
        let arguments: Vec<_> = [request.get(0)].into_iter().chain(keys.iter().map(Key::as_bytes)).collect();
        Part::of(session, Group::Partition(partition), &Requests::default().only(&arguments), &Access::Watch(&keys))
    };
    let mut parts: Vec<_> = shares.into_iter().map(part).collect();
    try_join_all(parts.iter_mut().map(|part| part.answer(session.service, store))).await?;

    let mut watched = parts.iter().flat_map(|part| &part.done.watched);
    watched.try_for_each(|key| session.watched.add(key.check(), &session.server.config.resp_limits))?;
    session.ok();
    Ok(())
}

/// Returns the destination of the session's transaction, if it can join a batch. Otherwise [`exec`] must run it, or report why it
/// cannot run.
pub(crate) fn destination(session: &mut Session<'_>, exec: &CommandSpec) -> Option<Destination> {
    let queue = session.queue.as_ref().filter(|queue| !queue.has_failed && !queue.specs.is_empty())?;
    if !session.has_small_transaction() {
        return None;
    }

    let partitions = store_of(session).partitions()?;
    let mut route =
        Access::Checks(&Vec::from_iter(session.watched.checks())).extend_route(Route::AnyPartition, partitions);
    let mut writes = false;
    let mut may_publish = false;
    for (spec, request) in queue.queued() {
        let plan = spec.plan(&request.in_database(session.database)).ok()?;
        let access = access_of(&plan, session.database);
        let command_route = access.route(partitions);
        if matches!(command_route, Route::Here | Route::Everywhere) {
            return None;
        }

        parts::cache_script(session, &plan).ok()?;
        route = access.extend_route(route, partitions);
        writes |= access.writes() && command_route != Route::NodeGroup;
        may_publish |= matches!(plan, Plan::Action(Action::Publish { .. } | Action::Eval(_)));
    }

    let destination = layout::destination_of(session, route, exec, false).ok()?;
    let Destination::Group(Group::Partition(number)) = destination else { return None };
    if writes {
        parts::note_write(session, route);
    }
    Some(if may_publish { Destination::PartitionInOrder(number) } else { destination })
}

/// Runs a transaction on its own.
pub(crate) async fn exec(session: &mut Session<'_>, exec: &CommandSpec) -> Result<(), RespError> {
    let (queue, checks) = begin_exec(session)?;
    let _charged = session.charge_queue(&queue);
    let store = store_of(session);
    let partitions = store.partitions().expect("only a partitioned store routes requests");

    let mut route = Access::Checks(&checks).extend_route(Route::AnyPartition, partitions);
    let mut part = Part::new(session, Destination::Several);
    let mut database = session.database;
    let mut steps = Vec::with_capacity(queue.specs.len());
    for (spec, request) in queue.queued() {
        let plan = plan_queued(spec, &request, &mut database);
        let access = plan.as_ref().map_or(Access::Connection, |plan| access_of(plan, database));
        // Check the command again, because it may have been queued while the node was still loading.
        check_inside(spec, &access, "MULTI")?;
        // Cache scripts before they run. An invalid script reports its error later, in its own response.
        let _ = plan.as_ref().map(|plan| parts::cache_script(session, plan));

        let command_route = access.route(partitions);
        if !matches!(command_route, Route::Here | Route::NodeGroup) {
            parts::note_writes(session, &access, command_route);
        }
        // SELECT affects later keys, and PUBLISH must stay in order.
        let is_forwarded = command_route != Route::Here || matches!(plan, Ok(Plan::Action(Action::Select(_))));
        if is_forwarded {
            route = access.extend_route(route, partitions);
            part.batch.push(&request, &access);
        }
        steps.push(match plan {
            Ok(Plan::Action(Action::Select(database))) => Step::Select(database),
            _ if is_forwarded => Step::Forwarded,
            plan => Step::Keyless(Box::new(plan)),
        });
    }

    part.destination = layout::destination_of(session, route, exec, false)?;
    part.batch.set_watched(checks);
    let mut rest = part.answer(session.service, store).await?;
    if answers::open(&mut rest).is_none() {
        session.output.null_array();
        return Ok(());
    }

    let counts = parts::publish_all(session, &part.done.messages).await;
    session.output.array(queue.specs.len());
    let mut action_bytes = 0;
    for ((spec, request), step) in queue.queued().zip(steps) {
        if let Step::Keyless(plan) = step {
            answer_keyless(session, *plan, &request, &mut action_bytes).await;
            continue;
        }

        let answer = answers::take(&mut rest);
        let has_run = answers::refusal(&answer).is_none();
        if has_run && let Step::Select(database) = step {
            session.select(database);
        }
        pass(session, counts.correct(spec, &request, answer));
    }
    Ok(())
}

/// Executes a queued command that has no keys. `action_bytes` accumulates the size of such responses.
async fn answer_keyless(
    session: &mut Session<'_>,
    plan: Result<Plan<'_>, RespError>,
    request: &Request<'_>,
    action_bytes: &mut usize,
) {
    match plan {
        Ok(Plan::Action(Action::Messages(_))) if *action_bytes < TURN_BYTES_MAX => {
            let before = session.output.len();
            messages::ask_nodes_leader(session, request).await.unwrap_or_else(|error| session.output.error(&error));
            *action_bytes += session.output.len() - before;
        }
        Ok(Plan::Action(action)) => Box::pin(server::answer_queued(session, &action, action_bytes)).await,
        Ok(_) => unreachable!("flushes are not queued, and all other store commands have keys"),
        Err(error) => session.output.error(&error),
    }
}
