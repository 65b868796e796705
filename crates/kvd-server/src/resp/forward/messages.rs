//! Pub/sub in a partitioned store. The leader of the node group serves all subscribers. Other nodes proxy subscriber
//! connections to it, and forward PUBLISH as an RPC.

use std::sync::Arc;

use kvd_cluster::Leader;
use kvd_redis::Naming;
use kvd_resp::error::RespError;
use kvd_resp::parse::Request;
use kvd_store::{Access, Group};

use super::parts::{Part, pass, store_of};
use crate::pubsub::channels::receives_keyspace_events;
use crate::pubsub::relay::Relay;
use crate::resp::access::subscribing;
use crate::resp::commands::pubsub;
use crate::resp::session::Session;

/// Subscribing may proxy the connection to another node, which would lose its WATCH state.
const WATCHES: &str = "ERR cannot subscribe while watching keys in a partitioned store; send UNWATCH first";

/// Forwards a request to the leader of the node group, and writes its response.
pub(crate) async fn ask_nodes_leader(session: &mut Session<'_>, request: &Request<'_>) -> Result<(), RespError> {
    let answer =
        Part::of(session, Group::Nodes, request, &Access::Settings).answer(session.service, store_of(session)).await?;
    pass(session, answer);
    Ok(())
}

/// Subscribes if this node leads the node group. Returns `false` if the connection must be proxied to the leader instead.
pub(crate) async fn subscribe(session: &mut Session<'_>, naming: Naming, names: &[&[u8]]) -> Result<bool, RespError> {
    names.iter().try_for_each(|name| session.authorize(&subscribing(naming, name)))?;
    if session.watched.first().is_some() {
        return Err(WATCHES.into());
    }
    let Some(member) = session.server.member().filter(|member| member.leader() == Leader::Local) else {
        return Ok(false);
    };

    let service = session.service;
    let mut relay = None;
    if names.iter().any(|name| receives_keyspace_events(naming, name)) {
        let joining =
            Relay::join(&service.shared.relay, &session.server.channels, store_of(session), &service.worker.auth);
        relay = Some(joining.await.map_err(|error| session.error(error))?);
    }
    pubsub::subscribe(session, naming, names).await;

    let member = Arc::clone(member);
    let abort_handle = session.client.entry.abort_handle.clone();
    if let Some(on_node) = session.listener.as_mut().map(|listener| &mut listener.on_node) {
        on_node.relay = on_node.relay.take().or(relay);
        if on_node.leader_watch.is_empty() {
            on_node.leader_watch.spawn_local(async move {
                member.wait_leader_change(None).await;
                if let Some(task) = &abort_handle {
                    task.abort();
                }
            });
        }
    }
    Ok(true)
}
