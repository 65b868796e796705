//! Orders push messages relative to responses. Messages that a connection publishes wait for the same commit as its
//! response, and messages that it receives are sent after its pending responses.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;

use kvd_engine::Position;
use kvd_redis::{Flags, Naming};
use kvd_resp::encode::Protocol;
use kvd_resp::error::NO_AUTH;
use kvd_resp::parse::Request;
use kvd_store::Published;
use tokio::task::JoinSet;

use super::subscriptions::Subscriptions;
use super::tracking::Tracking;
use super::{Notification, Session};
use crate::pubsub::channels::{Channels, Receiver};
use crate::pubsub::mailbox::{Content, Mailbox, PushMessage, PushSender};
use crate::pubsub::order::Turn;
use crate::pubsub::relay::Relay;
use crate::resp::clients::Listening;
use crate::resp::monitor::Monitor;
use crate::time_slice;

/// The amount of push messages copied to the output for one write, in bytes.
pub(crate) const WRITE_BYTES: usize = 64 << 10;

const RIGHTS_CHANGED: &str =
    "ERR this connection's permissions changed while it was subscribed or tracking keys; reconnect";

/// The state of a connection that subscribes, tracks keys or runs MONITOR.
pub(crate) struct Listener<'s> {
    pub(crate) receiver: Arc<Receiver>,
    pub(crate) subscriptions: Subscriptions<'s>,
    pub(crate) tracking: Option<Tracking>,
    pub(crate) monitor: Option<Monitor<'s>>,
    /// Extra state for a subscriber on a partitioned node.
    pub(crate) on_node: OnNode,
}

/// A subscriber's state on the leader of the node group.
#[derive(Default)]
pub(crate) struct OnNode {
    /// A task that closes the connection when leadership moves, because messages then go to the new leader.
    pub(crate) leader_watch: JoinSet<()>,
    /// Keeps the relay running, starting with the first subscription that can receive keyspace notifications.
    pub(crate) relay: Option<Arc<Relay>>,
}

/// How to handle a request from a subscribed or tracking connection.
pub(crate) enum Screened<'r> {
    Run,
    /// PING in subscribed mode.
    Pong(&'r [u8]),
    /// The named command is not allowed in subscribed mode.
    NotNow(&'static str),
    RightsChanged,
}

impl<'s> Session<'s> {
    /// Returns the listener state, creating it if necessary. Call `listener_changed` afterwards.
    pub(crate) fn listen(&mut self) -> &mut Listener<'s> {
        let channels = &*self.server.channels;
        self.listener.get_or_insert_with(|| {
            let receiver =
                Arc::new(Receiver { mailbox: self.client.mailbox(), principal: (*self.login.principal).clone() });
            Box::new(Listener {
                subscriptions: Subscriptions::new(channels, &receiver),
                receiver,
                tracking: None,
                monitor: None,
                on_node: OnNode::default(),
            })
        })
    }

    /// Updates the connection's CLIENT LIST entry, and drops the listener state if it is no longer used.
    pub(crate) fn listener_changed(&mut self) {
        self.listener.take_if(|listener| {
            listener.subscriptions.total() == 0 && listener.tracking.is_none() && listener.monitor.is_none()
        });
        self.client.info().listening = self.listener.as_ref().map_or_else(Listening::default, |listener| Listening {
            channels: listener.subscriptions.count(Naming::Channel),
            patterns: listener.subscriptions.count(Naming::Pattern),
            shard_channels: listener.subscriptions.count(Naming::Shard),
            name_bytes: listener.subscriptions.bytes(),
            tracking_flags: listener.tracking.as_ref().map_or("", Tracking::flags),
            redirect: listener.tracking.as_ref().map_or(0, Tracking::redirect_id),
        });
        self.update_slow_path();
    }

    /// Ends all subscriptions and tracking for RESET, without sending confirmations.
    pub(crate) fn stop_listening(&mut self) {
        if let Some(listener) = self.listener.take() {
            // Unsubscribe before clearing the mailbox, so that no new message can arrive.
            drop(listener);
            self.client.mailbox().clear();
            self.listener_changed();
        }
    }

    pub(crate) fn is_subscribed(&self) -> bool {
        self.listener.as_ref().is_some_and(|listener| listener.subscriptions.total() > 0)
    }

    fn has_other_rights(&self) -> bool {
        self.listener.as_ref().is_some_and(|listener| {
            self.login.is_unauthenticated() || listener.receiver.principal.owner() != self.login.principal.owner()
        })
    }

    /// Inspects a request before it runs: sends it to monitors, tracks the keys that it reads, and enforces subscribed
    /// mode.
    pub(crate) fn screen<'r>(&mut self, request: &Request<'r>) -> Screened<'r> {
        if self.service.shared.monitors.any() {
            self.service.shared.monitors.show(
                &self.server.channels,
                &request.in_database(self.database),
                self.client.entry.address,
            );
        }

        if self.listener.is_none() {
            return Screened::Run;
        }
        if self.has_other_rights() {
            return Screened::RightsChanged;
        }

        let spec = kvd_redis::find(request).ok();
        self.note_reads(spec, request);
        let Some(spec) = spec else { return Screened::Run };
        if self.output.protocol() != Protocol::Resp2 || !self.is_subscribed() {
            return Screened::Run;
        }

        match spec.name {
            "ping" if request.len() <= 2 => Screened::Pong(request.from(1).next().unwrap_or_default()),
            _ if spec.flags.has(Flags::SUBSCRIBES) || spec.flags.has(Flags::WHILE_SUBSCRIBED) => Screened::Run,
            name => Screened::NotNow(name),
        }
    }

    /// Returns whether `screen` can intercept a request.
    pub(crate) fn may_intercept(&self) -> bool {
        self.listener.is_some() && (self.has_other_rights() || self.is_subscribed())
    }

    /// Writes the response to a request that `screen` intercepted.
    pub(crate) fn answer_screened(&mut self, screened: &Screened<'_>) {
        match screened {
            Screened::Run => {}
            Screened::Pong(text) => {
                self.begin_response(Position::NONE);
                self.output.array(2);
                self.output.bulk(b"pong");
                self.output.bulk(text);
            }
            Screened::NotNow(name) => self.write_error(&format!(
                "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this \
                 context"
            )),
            Screened::RightsChanged => {
                self.write_error(if self.login.is_unauthenticated() { NO_AUTH } else { RIGHTS_CHANGED });
                self.should_close = true;
            }
        }
    }

    /// Queues a message to be published once the current response may be sent. It is dropped if that response's commit
    /// fails.
    pub(crate) fn publish_later(&mut self, message: Published) {
        self.outbox.push((Notification::Message(message), self.is_waiting()));
    }

    /// Orders the queued messages with those of other connections, by the commit of the latest response. The client's earlier
    /// messages join the turn, so that they cannot be overtaken.
    pub(crate) fn publish_in_turn(&mut self, mut turn: Turn) {
        let mut messages = None;
        let mut unconditional = 0;
        if self.store.is_some_and(|store| !store.is_replica()) {
            let is_turn = |(notification, _): &(Notification, bool)| matches!(notification, Notification::Turn(..));
            let start = self.outbox.iter().rposition(is_turn).unwrap_or(0);
            let messages = messages.insert(VecDeque::new());
            for (notification, has_waited) in self.outbox.split_off(start) {
                if let Notification::Message(message) = notification {
                    unconditional += usize::from(!has_waited);
                    messages.push_back(message);
                } else {
                    self.outbox.push((notification, has_waited));
                }
            }
        }

        turn.commit(self.receipt.position, messages);
        self.outbox.push((Notification::Turn(turn, unconditional), self.is_waiting()));
    }

    /// Writes push messages that were taken from the mailbox. Every tracked read must already have its response in the output.
    pub(crate) fn write_pushes(&mut self, mailbox: &Mailbox, messages: &[Arc<PushMessage>]) {
        // Check the client's token after dequeuing, so that the check sees every revocation that precedes the messages.
        self.refresh_auth();
        self.should_close |= self.has_other_rights() || mailbox.is_closed();

        let mut sender = self.server.channels.sender();
        for message in if self.should_close { &[] } else { messages } {
            match &message.content {
                Content::Message(push) => self.output.pushed(push),
                Content::Line(line) => self.output.simple(line),
                Content::Invalidation(key, revision) => self.invalidate(&mut sender, key.as_deref(), *revision),
                Content::Redirected(key) => self.write_invalidation(key.as_deref(), true),
            }
        }
    }

    /// Delivers the outbox to other connections. `is_reached` says whether the pending commits became visible.
    pub(crate) async fn release(&mut self, is_reached: bool) {
        let outbox = std::mem::take(&mut self.outbox);
        let channels = &self.server.channels;
        let mut sender = channels.sender();
        let keys = self.tracking().map(Tracking::keys);

        for (notification, has_waited) in outbox {
            let has_failed = has_waited && !is_reached;
            match (notification, keys) {
                (Notification::Turn(turn, unconditional), _) if has_failed => {
                    for message in turn.withdraw().iter().take(unconditional) {
                        publish(channels, &mut sender, message);
                    }
                }
                _ if has_failed => {}
                (Notification::Turn(turn, _), _) => {
                    let is_visible = |position| self.store.is_some_and(|store| store.is_visible(position));
                    Box::pin(publish_turn(channels, &mut sender, turn, is_visible)).await;
                }
                (Notification::Message(message), _) => publish(channels, &mut sender, &message),
                (Notification::Changed(key, revision), Some(keys)) => keys.changed(&mut sender, &key, revision),
                (Notification::Cleared(database, revision), Some(keys)) => {
                    keys.flush(&mut sender, Some(database), revision)
                }
                // This connection no longer tracks keys. The feed thread sends the invalidations to the other tracking
                // connections.
                (_, None) => {}
            }
            let_subscribers_run(&mut sender).await;
        }
    }
}

fn publish(channels: &Channels, sender: &mut PushSender<'_>, message: &Published) {
    let Published { channel, text, .. } = message;
    channels.publish(sender, message.naming(), channel, text, |principal| principal.sees_channel(channel));
}

/// Publishes the messages of `turn`, and those of earlier turns that have not been published yet.
async fn publish_turn(
    channels: &Channels,
    sender: &mut PushSender<'_>,
    turn: Turn,
    is_visible: impl Fn(Position) -> bool,
) {
    loop {
        let next = poll_fn(|context| {
            let polled = turn.poll_publish(context, &is_visible, |message| publish(channels, sender, message));
            if polled.is_pending() {
                sender.wake();
            }
            polled
        });
        if !next.await {
            return;
        }
        let_subscribers_run(sender).await;
    }
}

/// Yields after many messages, so that a subscriber is not disconnected as slow only because it could not run.
async fn let_subscribers_run(sender: &mut PushSender<'_>) {
    if std::mem::take(&mut sender.backlog_bytes) > WRITE_BYTES {
        sender.wake();
        time_slice::end().await;
    }
}
