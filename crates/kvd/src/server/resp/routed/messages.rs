//! Pub/sub in a partitioned store. The leader of the node group serves all subscribers. Other nodes proxy subscriber
//! connections to it, and forward PUBLISH as an RPC.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use kvd_cluster::Leader;
use kvd_resp::answers;
use kvd_resp::commands::{self, CommandSpec, Naming};
use kvd_resp::error::RespError;
use kvd_resp::parse::{Request, Requests};
use tokio::task::JoinSet;
use tracing::warn;

use super::events::Relay;
use super::resp_batch::Message;
use crate::server::authorize;
use crate::server::partitions::Group;
use crate::server::resp::channels::receives_keyspace_events;
use crate::server::resp::connection::Connection;

/// Subscribing may proxy the connection to another node, which would lose its WATCH state.
const WATCHES: &str = "ERR cannot subscribe while watching keys in a partitioned store; send UNWATCH first";

/// A subscriber's state on the leader of the node group.
#[derive(Default)]
pub(in crate::server::resp) struct OnNode {
    /// A task that closes the connection when leadership moves, because messages then go to the new leader.
    ending: JoinSet<()>,
    /// Keeps the relay running, starting with the first subscription that can receive keyspace notifications.
    relay: Option<Arc<Relay>>,
}

impl Connection<'_> {
    /// Forwards a request to the leader of the node group, and writes its response.
    pub(super) async fn ask_nodes_leader(
        &mut self,
        record: &CommandSpec,
        request: &Request<'_>,
    ) -> Result<(), RespError> {
        let answer = self.part(Group::Nodes, record, request).answer(self.session).await?;
        self.pass(answer);
        Ok(())
    }

    /// Publishes the messages of a commit. Returns the reply for each command name and channel.
    pub(super) async fn publish_all(&self, messages: &[Message]) -> HashMap<(&'static str, Bytes), Bytes> {
        let (mut part, mut published) = (self.empty_part(Group::Nodes), HashMap::new());
        let command = |message: &Message| if message.naming() == Naming::Shard { "spublish" } else { "publish" };
        for message in messages {
            let name = command(message).as_bytes();
            let record = commands::lookup(name, None).expect("PUBLISH and SPUBLISH are in the command table");
            part.unit.push(record, &Requests::default().only(&[name, &message.channel, &message.text]));
        }
        for message in messages {
            part.ask(self.session).await;
            published.insert((command(message), message.channel.clone()), answers::take(&mut part.done.answers));
        }
        // Only log the failure, because a script's response cannot report it.
        if let Some(why) = published.values().find_map(|answer| answers::refusal(answer)) {
            warn!("a transaction committed, but its messages may not have been published: {why}");
        }
        published
    }

    pub(super) async fn subscribe_routed(
        &mut self,
        naming: Naming,
        names: &[&[u8]],
        request: &Request<'_>,
    ) -> Result<(), RespError> {
        let shared = &self.session.shared;
        self.authorize(&authorize::Permission::Subscribe(naming, names))?;
        if self.watched.first().is_some() {
            return Err(WATCHES.into());
        }
        if shared.member().is_some_and(|member| member.leader() != Leader::Local) {
            self.proxy_state.push(request);
            return Ok(());
        }
        let is_needed = names.iter().any(|name| receives_keyspace_events(naming, name));
        let relay = if is_needed { Some(Relay::join(shared, &self.session.executor).await?) } else { None };
        self.subscribe(naming, names).await;
        let Some(own) = self.listener.as_mut().map(|listener| &mut listener.on_node) else { return Ok(()) };
        own.relay = own.relay.take().or(relay);
        if own.ending.is_empty() {
            let (shared, ending) = (Arc::clone(shared), self.timer.ending());
            own.ending.spawn_local(async move {
                if let (Some(member), Some(ending)) = (shared.member(), ending) {
                    member.wait_leader_change(None).await;
                    ending.abort();
                }
            });
        }
        Ok(())
    }
}
