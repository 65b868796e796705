//! Sends RESP requests to the partitions of a partitioned store, and merges their replies. The node handles connection commands
//! itself. Other requests travel in batches, which run in the ordinary request loop at their destination.
//!
//! | Module | Purpose |
//! |---|---|
//! | `parts` | Splitting a pipeline by destination, and ordering the replies |
//! | `keyspace` | Scans and counts over all partitions |
//! | `transaction` | Forwarding WATCH and EXEC |
//! | `messages` | Pub/sub, which the leader of the node group serves |
//! | `blocking`, `wait` | BLPOP and the other commands that wait for members; WAIT |
//! | `layout` | CLUSTER and MOVED |

mod blocking;
mod keyspace;
mod layout;
pub(crate) mod messages;
pub(crate) mod parts;
mod transaction;
mod wait;

use kvd_redis::{Action, CommandSpec, Messages, Plan, Tracking};
use kvd_resp::error::RespError;
use kvd_resp::parse::Request;
use kvd_store::{Access, Group, Route};

use self::parts::Destination;
use super::access::{NO_SWAP, access_of};
use super::session::Session;
use super::session::blocked::Blocked;

const NO_TRACKING: &str = "ERR CLIENT TRACKING is not available in a partitioned store; disable client-side caching";

/// The result of [`act`].
pub(crate) enum Acted<'s> {
    /// The command has its response, or it is blocked.
    Done(Option<Blocked<'s>>),
    /// The connection must be proxied to the leader of the node group.
    Proxy,
    /// The command runs as it does without partitions.
    NotHere,
}

/// Returns where a request can be executed unchanged, or `None` if this node must handle it. Fails if the request is rejected or
/// redirected.
pub(crate) fn destination(
    session: &mut Session<'_>,
    spec: &'static CommandSpec,
    plan: &Plan<'_>,
) -> Result<Option<Destination>, RespError> {
    session.last_command = Some(spec);
    if let Plan::Action(Action::Exec) = plan {
        return Ok(transaction::destination(session, spec));
    }

    let access = access_of(plan, session.database);
    if matches!(access, Access::Watch(_)) || matches!(plan, Plan::Action(Action::Blocking(_))) {
        return Ok(None);
    }

    let route = session.store()?.route(&session.context(), &access).map_err(|error| session.error(error))?;
    let destination = match (route, plan) {
        (Route::NodeGroup, _) => return Ok(Some(Destination::Group(Group::Nodes))),
        (Route::Here, _) | (Route::Everywhere, Plan::Action(_)) => return Ok(None),
        // Redis Cluster would reject these commands, but they are also served when redirects are on.
        (Route::Everywhere, _) => Destination::Several,
        (Route::Several, Plan::Data(..)) if !access.writes() => Destination::Several,
        _ => layout::destination_of(session, route, spec, access.is_key_read())?,
    };

    parts::note_writes(session, &access, route);
    parts::cache_script(session, plan)?;
    Ok(Some(destination))
}

/// Executes a command that needs special handling on a partitioned node.
pub(crate) async fn act<'s>(
    session: &mut Session<'s>,
    spec: &'static CommandSpec,
    request: &Request<'_>,
    action: &Action<'_>,
) -> Acted<'s> {
    let result = match action {
        Action::Watch(keys) if session.queue.is_none() => transaction::watch(session, spec, request, keys).await,
        Action::Exec => Box::pin(transaction::exec(session, spec)).await,
        Action::Keys(_) | Action::Scan(_) | Action::RandomKey | Action::DbSize => {
            Box::pin(keyspace::merge(session, request, action)).await
        }
        Action::SwapDb(..) => Err(NO_SWAP.into()),
        Action::Messages(Messages::Subscribe(naming, names)) => {
            match messages::subscribe(session, *naming, names).await {
                Ok(false) => return Acted::Proxy,
                subscribed => subscribed.map(drop),
            }
        }
        Action::Messages(Messages::Unsubscribe(..)) => return Acted::NotHere,
        Action::Messages(_) => messages::ask_nodes_leader(session, request).await,
        Action::ConfigSet(_) => {
            let result = messages::ask_nodes_leader(session, request).await;
            // Wait for the other nodes, so that CONFIG GET shows the new value everywhere.
            parts::store_of(session).let_nodes_catch_up().await;
            result
        }
        Action::Wait(wait) => return Acted::Done(Some(wait::wait(session, *wait))),
        Action::Blocking(command) => match Box::pin(blocking::start(session, spec, command)).await {
            Ok(blocked) => return Acted::Done(blocked),
            Err(error) => Err(error),
        },
        Action::Cluster(command) => layout::write_layout(session, *command),
        Action::Tracking(Tracking::On(_)) => Err(NO_TRACKING.into()),
        _ => return Acted::NotHere,
    };

    if let Err(error) = result {
        session.write_error(&error);
    }
    Acted::Done(None)
}
