//! Orders push messages relative to responses. Messages that a connection publishes wait for the same commit as its
//! response, and messages that it receives are sent after its pending responses.

use std::io;
use std::sync::Arc;

use kvd_engine::Position;
use kvd_resp::commands::{self, Naming};
use kvd_resp::encode::Protocol;
use kvd_resp::error::NO_AUTH;
use kvd_resp::parse::Request;
use kvd_types::{Database, Key, Revision};

use super::channels::Receiver;
use super::clients::Listening;
use super::connection::Connection;
use super::mailbox::{Content, PushSender};
use super::monitor::Monitor;
use super::routed::{Message, OnNode};
use super::subscriptions::Subscriptions;
use super::tracking::Tracking;

/// The amount of push messages copied to the output for one write, in bytes.
const WRITE_BYTES: usize = 64 << 10;

const RIGHTS_CHANGED: &str =
    "ERR this connection's permissions changed while it was subscribed or tracking keys; reconnect";

/// The state of a connection that subscribes, tracks keys or runs MONITOR.
pub(super) struct Listener<'s> {
    pub(super) receiver: Arc<Receiver>,
    pub(super) subscriptions: Subscriptions<'s>,
    pub(super) tracking: Option<Tracking>,
    pub(super) monitor: Option<Monitor<'s>>,
    /// Extra state for a subscriber on a partitioned node.
    pub(super) on_node: OnNode,
}

/// A message or cache invalidation to deliver to other connections.
pub(super) enum Notification {
    Message(Message),
    Changed(Key<'static>, Revision),
    Cleared(Database, Revision),
}

/// Outgoing notifications, each with a flag that says whether to drop it if the pending commit fails.
pub(super) type Outbox = Vec<(Notification, bool)>;

/// How to handle a request from a subscribed or tracking connection.
pub(super) enum Screened<'r> {
    Run,
    /// PING in subscribed mode.
    Pong(&'r [u8]),
    /// The named command is not allowed in subscribed mode.
    NotNow(&'static str),
    RightsChanged,
}

impl<'s> Connection<'s> {
    /// Returns the listener state, creating it if necessary. Call `listener_changed` afterwards.
    pub(super) fn listen(&mut self) -> &mut Listener<'s> {
        let shared = &*self.session.shared;
        self.listener.get_or_insert_with(|| {
            let receiver =
                Arc::new(Receiver { mailbox: self.client.mailbox(), principal: (*self.login.principal).clone() });
            Box::new(Listener {
                subscriptions: Subscriptions::new(shared, &receiver),
                receiver,
                tracking: None,
                monitor: None,
                on_node: OnNode::default(),
            })
        })
    }

    /// Updates the connection's CLIENT LIST entry, and drops the listener state if it is no longer used.
    pub(super) fn listener_changed(&mut self) {
        self.listener.take_if(|listener| {
            listener.subscriptions.total() == 0 && listener.tracking.is_none() && listener.monitor.is_none()
        });
        self.client.info().listening = self.listener.as_ref().map_or_else(Listening::default, |listener| Listening {
            channels: listener.subscriptions.count(Naming::Channel),
            patterns: listener.subscriptions.count(Naming::Pattern),
            shard_channels: listener.subscriptions.count(Naming::Shard),
            tracking_flags: listener.tracking.as_ref().map_or("", Tracking::flags),
            redirect: listener.tracking.as_ref().map_or(0, Tracking::redirect_id),
        });
        self.update_slow_path();
    }

    /// Ends all subscriptions and tracking for RESET, without sending confirmations.
    pub(super) fn stop_listening(&mut self) {
        if let Some(listener) = self.listener.take() {
            // Unsubscribe before clearing the mailbox, so that no new message can arrive.
            drop(listener);
            self.client.mailbox().clear();
            self.listener_changed();
        }
    }

    pub(super) fn is_subscribed(&self) -> bool {
        self.listener.as_ref().is_some_and(|listener| listener.subscriptions.total() > 0)
    }

    fn has_other_rights(&self) -> bool {
        self.listener.as_ref().is_some_and(|listener| {
            self.login.is_unauthenticated() || listener.receiver.principal.owner() != self.login.principal.owner()
        })
    }

    /// Inspects a request before it runs: sends it to monitors, tracks the keys that it reads, and enforces subscribed
    /// mode.
    pub(super) fn screen<'r>(&mut self, request: &Request<'r>) -> Screened<'r> {
        if self.session.shared.clients.monitors.any() {
            self.show_to_monitors(request);
        }
        if self.listener.is_none() {
            return Screened::Run;
        }
        if self.has_other_rights() {
            return Screened::RightsChanged;
        }
        let record = commands::find(request).ok();
        self.note_reads(record, request);
        let Some(record) = record.filter(|_| self.output.protocol() == Protocol::Resp2 && self.is_subscribed()) else {
            return Screened::Run;
        };
        match record.name {
            "ping" if request.len() <= 2 => Screened::Pong(request.from(1).next().unwrap_or_default()),
            "ping" | "quit" | "reset" => Screened::Run,
            _ if record.changes_subscriptions() => Screened::Run,
            name => Screened::NotNow(name),
        }
    }

    /// Writes the response to a request that `screen` intercepted.
    pub(super) fn answer_screened(&mut self, screened: &Screened<'_>) {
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
    pub(super) fn publish_later(&mut self, message: Message) {
        self.outbox.push((Notification::Message(message), self.is_waiting()));
    }

    /// Delivers the outbox to other connections. `is_reached` says whether the pending commits became visible.
    pub(super) async fn release(&mut self, is_reached: bool) {
        let outbox = std::mem::take(&mut self.outbox);
        let (mut post, keys) = (PushSender::new(&self.session.shared), self.tracking().map(Tracking::keys));
        for (news, _) in outbox.into_iter().filter(|(_, has_waited)| is_reached || !has_waited) {
            match (news, keys) {
                (Notification::Message(message), _) => {
                    let Message { channel, text, .. } = &message;
                    post.publish(message.naming(), channel, text, |principal| principal.sees_channel(channel));
                }
                (Notification::Changed(key, revision), Some(keys)) => keys.changed(&mut post, &key, revision),
                (Notification::Cleared(database, revision), Some(keys)) => {
                    keys.flush(&mut post, Some(database), revision)
                }
                // This connection no longer tracks keys. The feed thread sends the invalidations to the other tracking
                // connections.
                (_, None) => {}
            }
            // Yield, so that a subscriber is not disconnected as slow only because it could not run.
            if std::mem::take(&mut post.backlog_bytes) > WRITE_BYTES {
                post.wake();
                tokio::task::yield_now().await;
            }
        }
    }

    /// Sends all responses, then the push messages queued so far. Every tracked read must already have its response in
    /// the output.
    pub(super) async fn deliver(&mut self) -> io::Result<()> {
        self.wait_visible().await;
        self.discard_muted();
        // CLIENT REPLY does not mute pushes.
        let was_muted = std::mem::take(&mut self.replies.is_muted);
        // Read this revision before counting the messages, so that the count includes all invalidations up to it.
        let told = self.tracking().map(|tracking| tracking.keys().notified_revision());
        let mailbox = self.client.mailbox();
        let mut left = mailbox.count();
        loop {
            let letters = mailbox.take(WRITE_BYTES);
            // Check the client's token after dequeuing, so that the check sees every revocation that precedes the
            // dequeued messages.
            self.refresh_auth();
            self.should_close |= self.has_other_rights() || mailbox.is_closed();
            let session = self.session;
            let mut post = PushSender::new(&session.shared);
            for letter in if self.should_close { &[][..] } else { &letters } {
                match &letter.content {
                    Content::Message(push) => self.output.pushed(push),
                    Content::Line(line) => self.output.simple(line),
                    Content::Invalidation(key, revision) => self.invalidate(&mut post, key.as_deref(), *revision),
                    Content::Redirected(key) => self.write_invalidation(key.as_deref(), true),
                }
            }
            drop(post);
            self.send().await?;
            mailbox.sent(&letters);
            left = left.saturating_sub(letters.len());
            if left == 0 || self.should_close {
                break;
            }
        }
        self.replies.is_muted = was_muted;
        if let (Some(tracking), Some(told)) = (self.tracking_mut(), told) {
            tracking.forget_writes(told);
        }
        if mailbox.has_messages() {
            // Let other connections run.
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}
