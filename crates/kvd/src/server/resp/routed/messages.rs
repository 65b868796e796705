//! Messages in a store with partitions. All subscribers are with the leader of the nodes' own group: another node hands their
//! connections on, and sends PUBLISH there as work.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use kvd_cluster::Leader;
use kvd_wire::resp::answers;
use kvd_wire::resp::commands::{self, Naming, Record};
use kvd_wire::resp::error::Refusal;
use kvd_wire::resp::parse::{Request, Requests};
use tokio::task::JoinSet;
use tracing::warn;

use super::events::Relay;
use super::unit::Message;
use crate::server::door;
use crate::server::partitions::Group;
use crate::server::resp::channels::hears_events;
use crate::server::resp::connection::Connection;

/// Another node would not know what is watched.
const WATCHES: &str =
    "ERR a connection that watches keys can't subscribe in a store with partitions; send UNWATCH first";

/// What a subscriber holds on the node that leads.
#[derive(Default)]
pub(in crate::server::resp) struct OnNode {
    /// Ends the connection when another node leads: messages go there.
    ending: JoinSet<()>,
    /// Held from the first subscription on that can get keyspace notifications.
    relay: Option<Arc<Relay>>,
}

impl Connection<'_> {
    /// Has the leader of the nodes answer a request.
    pub(super) async fn ask_nodes_leader(&mut self, record: &Record, request: &Request<'_>) -> Result<(), Refusal> {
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
            let record = commands::lookup(name, None).expect("the table has it");
            part.unit.push(record, &Requests::default().only(&[name, &message.channel, &message.text]));
        }
        for message in messages {
            part.ask(self.session).await;
            published.insert((command(message), message.channel.clone()), answers::take(&mut part.done.answers));
        }
        // The answer of a script has no place for it.
        if let Some(why) = published.values().find_map(|answer| answers::refusal(answer)) {
            warn!("a commit stands, but its messages may not have been published: {why}");
        }
        published
    }

    pub(super) async fn subscribe_routed(
        &mut self,
        naming: Naming,
        names: &[&[u8]],
        request: &Request<'_>,
    ) -> Result<(), Refusal> {
        let shared = &self.session.shared;
        self.enter(&door::Request::Subscribe(naming, names))?;
        if self.watched.first().is_some() {
            return Err(WATCHES.into());
        }
        if shared.member().is_some_and(|member| member.leader() != Leader::Here) {
            self.left.push(request);
            return Ok(());
        }
        let is_needed = names.iter().any(|name| hears_events(naming, name));
        let relay = if is_needed { Some(Relay::join(shared, &self.session.executor).await?) } else { None };
        self.subscribe(naming, names).await;
        let Some(own) = self.listener.as_mut().map(|listener| &mut listener.on_node) else { return Ok(()) };
        own.relay = own.relay.take().or(relay);
        if own.ending.is_empty() {
            let (shared, ending) = (Arc::clone(shared), self.timer.ending());
            own.ending.spawn_local(async move {
                if let (Some(member), Some(ending)) = (shared.member(), ending) {
                    member.is_over(None).await;
                    ending.abort();
                }
            });
        }
        Ok(())
    }
}
