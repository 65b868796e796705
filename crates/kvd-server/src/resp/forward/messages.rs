//! Pub/sub in a partitioned store. The leader of the node group serves all subscribers. Other nodes proxy subscriber
//! connections to it, and forward PUBLISH as an RPC. The leader of a partition forwards the messages of its commits in order.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;

use kvd_cluster::Leader;
use kvd_redis::Naming;
use kvd_resp::error::RespError;
use kvd_resp::parse::Request;
use kvd_store::{Access, Group};

use super::parts::{Part, SubscriberCounts, pass, publish_all, store_of};
use crate::pubsub::channels::receives_keyspace_events;
use crate::pubsub::relay::Relay;
use crate::resp::access::subscribing;
use crate::resp::commands::pubsub;
use crate::resp::session::{Notification, Session};

/// Subscribing may proxy the connection to another node, which would lose its WATCH state.
const WATCHES: &str = "ERR cannot subscribe while watching keys in a partitioned store; send UNWATCH first";

/// Forwards a request to the leader of the node group, and writes its response.
pub(crate) async fn ask_nodes_leader(session: &mut Session<'_>, request: &Request<'_>) -> Result<(), RespError> {
    let answer =
        Part::of(session, Group::Nodes, request, &Access::Settings).answer(session.service, store_of(session)).await?;
    pass(session, answer);
    Ok(())
}

/// Forwards the messages of a batch that has run on a replica, each after those of the partition's earlier commits. Returns the
/// latest subscriber count of each channel.
///
/// While the node group has no leader, there are no subscribers. The messages then stay in the outbox, so that the clients' nodes
/// wait for the next leader concurrently.
pub(crate) async fn publish_in_order(session: &mut Session<'_>) -> SubscriberCounts {
    let mut commits = VecDeque::new();
    let mut messages = Vec::new();
    for (notification, _) in std::mem::take(&mut session.outbox) {
        match notification {
            Notification::Message(message) => messages.push(message),
            Notification::Turn(turn, _) => commits.push_back((turn, std::mem::take(&mut messages))),
            Notification::Changed(..) | Notification::Cleared(..) => {}
        }
    }

    let mut counts = SubscriberCounts::default();
    while let Some((turn, mut messages)) = commits.pop_front() {
        poll_fn(|context| turn.poll_first(context)).await;
        while let Some((_, later_messages)) = commits.pop_front_if(|(later, _)| turn.is_only_before(later)) {
            messages.extend(later_messages);
        }

        let has_leader = session.server.member().is_some_and(|member| member.leader() != Leader::Unknown);
        if has_leader && session.outbox.is_empty() {
            counts.extend(publish_all(session, &messages).await);
        } else {
            session.outbox.extend(messages.into_iter().map(|message| (Notification::Message(message), false)));
        }
    }
    counts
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
