//! The per-connection side of CLIENT TRACKING: its options, which reads are tracked, and where invalidations go. The
//! `tracked` module explains why caches cannot stay stale.

use std::collections::BTreeSet;
use std::sync::Arc;

use kvd_engine::Position;
use kvd_redis::{Action, CommandSpec, Plan, TrackingMode};
use kvd_resp::encode::Protocol;
use kvd_resp::events::INVALIDATE_CHANNEL;
use kvd_resp::parse::Request;
use kvd_types::{Command, Database, Key, Reply, Revision, Transferred};

use super::subscriptions::NameMemory;
use super::{Notification, Session};
use crate::pubsub::feed::Tracker;
use crate::pubsub::mailbox::{Content, Mailbox, PushSender};
use crate::pubsub::tracked::{Broadcast, TrackedKeys};

/// A connection's tracking state, from TRACKING ON until TRACKING OFF.
pub(crate) struct Tracking {
    /// The connection's client ID.
    pub(crate) id: u64,
    pub(crate) tracker: Tracker,
    pub(crate) mode: TrackingMode,
    /// The client's cache record and its key prefixes. The prefix list is empty unless broadcast mode is on.
    pub(crate) broadcast: Arc<Broadcast>,
    pub(crate) memory: NameMemory,
    /// The ID and mailbox of the connection that receives the invalidations.
    pub(crate) redirect: Option<(i64, Arc<Mailbox>)>,
    /// Whether the redirect target was closed when an invalidation arrived.
    pub(crate) is_broken: bool,
    /// Whether CLIENT CACHING overrides the default for the next command.
    pub(crate) is_exception: bool,
    /// Whether the reads of the current request are tracked.
    pub(crate) is_noting: bool,
    /// This connection's own writes that the feed may still report, so that NOLOOP can suppress them.
    pub(crate) writes: BTreeSet<(Revision, Box<[u8]>)>,
}

impl Tracking {
    pub(crate) fn keys(&self) -> &TrackedKeys {
        &self.tracker.feed.keys
    }

    /// Returns the tracking flags for CLIENT LIST.
    pub(crate) fn flags(&self) -> &'static str {
        match (self.is_broken, self.mode == TrackingMode::Broadcast) {
            (false, false) => "t",
            (false, true) => "tB",
            (true, false) => "tR",
            (true, true) => "tRB",
        }
    }

    /// Returns the client ID of the redirect target, or 0 if there is none.
    pub(crate) fn redirect_id(&self) -> i64 {
        self.redirect.as_ref().map_or(0, |(id, _)| *id)
    }

    /// Discards the NOLOOP records up to `notified`, whose invalidations have all been handled.
    pub(crate) fn forget_writes(&mut self, notified: Revision) {
        while self.writes.first().is_some_and(|(revision, _)| *revision <= notified) {
            self.writes.pop_first();
        }
    }

    fn notes_next(&self) -> bool {
        match self.mode {
            TrackingMode::Reads => true,
            TrackingMode::OptIn => self.is_exception,
            TrackingMode::OptOut => !self.is_exception,
            TrackingMode::Broadcast => false,
        }
    }

    /// Returns whether CLIENT CACHING YES (or NO) is valid in the current mode.
    pub(crate) fn takes_caching(&self, is_yes: bool) -> bool {
        self.mode == if is_yes { TrackingMode::OptIn } else { TrackingMode::OptOut }
    }

    /// Returns the flags for CLIENT TRACKINGINFO.
    pub(crate) fn words(&self) -> Vec<&'static str> {
        let words = [
            (true, "on"),
            (self.mode == TrackingMode::Broadcast, "bcast"),
            (self.mode == TrackingMode::OptIn, "optin"),
            (self.mode == TrackingMode::OptIn && self.is_exception, "caching-yes"),
            (self.mode == TrackingMode::OptOut, "optout"),
            (self.mode == TrackingMode::OptOut && self.is_exception, "caching-no"),
            (self.tracker.cache.is_no_loop(), "noloop"),
            (self.is_broken, "broken_redirect"),
        ];
        words.into_iter().filter_map(|(is_true, word)| is_true.then_some(word)).collect()
    }
}

impl Drop for Tracking {
    fn drop(&mut self) {
        self.keys().remove(self.id);
    }
}

impl Session<'_> {
    #[inline]
    pub(crate) fn tracking(&self) -> Option<&Tracking> {
        self.listener.as_ref()?.tracking.as_ref()
    }

    pub(crate) fn tracking_mut(&mut self) -> Option<&mut Tracking> {
        self.listener.as_mut()?.tracking.as_mut()
    }

    /// Returns the tracker for the current request, if its reads are tracked.
    pub(crate) fn tracker(&self) -> Option<Tracker> {
        self.tracking().filter(|tracking| tracking.is_noting).map(|tracking| tracking.tracker.clone())
    }

    /// Tracks the keys that a request is about to read. `spec` is `None` for an unknown command.
    pub(crate) fn note_reads(&mut self, spec: Option<&CommandSpec>, request: &Request<'_>) {
        let Some(tracking) = self.listener.as_mut().and_then(|listener| listener.tracking.as_mut()) else { return };
        tracking.is_noting = tracking.notes_next();

        let name = spec.map_or("", |spec| spec.name);
        match (&self.queue, spec) {
            (Some(queue), _) if name == "exec" => {
                for (spec, request) in queue.queued() {
                    if spec.name == "client|caching"
                        && let Ok(Plan::Action(Action::Tracking(kvd_redis::Tracking::Caching(is_yes)))) =
                            spec.plan(&request)
                    {
                        tracking.is_exception |= tracking.takes_caching(is_yes);
                    }
                    if tracking.notes_next() {
                        tracking.is_noting = true;
                        tracking.tracker.note_request(spec, &request);
                    }
                }
            }
            // CLIENT CACHING applies to a whole transaction. An EXEC with arguments fails the command lookup, but still
            // ends the transaction.
            (Some(_), Some(_)) if name != "discard" => return,
            _ if name == "multi" || name.starts_with("client|") => return,
            (None, Some(spec)) if tracking.is_noting => tracking.tracker.note_request(spec, request),
            _ => {}
        }

        tracking.is_exception = false;
    }

    /// Records that this connection changed a key. The invalidations are sent with the response, without waiting for
    /// the feed, so a client never finds a cached value older than its own write.
    pub(crate) fn wrote(&mut self, key: &Key<'_>, position: Position) {
        let Some(tracking) = self.tracking_mut() else { return };
        if tracking.tracker.cache.is_no_loop() {
            tracking.writes.insert((position.revision(), key.as_bytes().into()));
        }
        self.outbox.push((Notification::Changed(key.borrow().into_owned(), position.revision()), true));
    }

    /// Calls `wrote` for each key that a command changed.
    pub(crate) fn note_writes(&mut self, command: &Command<'_>, reply: &Reply, position: Position) {
        if self.tracking().is_none() {
            return;
        }

        let cleared = |database| (Notification::Cleared(database, position.revision()), true);
        match (command, reply) {
            (Command::Set(set), _) => self.wrote(&set.key, position),
            (Command::MultiSet { sets }, _) => {
                for set in sets {
                    self.wrote(&set.key, position);
                }
            }
            (Command::Delete(delete), Reply::Deleted { found: true, .. }) => self.wrote(&delete.key, position),
            (Command::MultiDelete { deletes, .. }, Reply::MultiDeleted { deleted: 1.., .. }) => {
                for delete in deletes {
                    self.wrote(&delete.key, position);
                }
            }
            (Command::DeleteList(keys), Reply::MultiDeleted { deleted: 1.., .. }) => {
                for key in keys.iter() {
                    self.wrote(&key, position);
                }
            }
            (Command::Modify(modify), Reply::Modified { changed: true, .. }) => self.wrote(&modify.key, position),
            (Command::Operation(operation), Reply::Answered { changed: true, .. }) => {
                for operand in operation.keys.iter().filter(|operand| operand.is_written) {
                    self.wrote(&operand.key, position);
                }
            }
            (Command::Transfer(transfer), Reply::Transferred { outcome: Transferred::Done, .. })
                if transfer.from != transfer.to =>
            {
                if !transfer.keep {
                    self.wrote(&transfer.from, position);
                }
                self.wrote(&transfer.to, position);
            }
            (Command::Transaction(transaction), Reply::Transaction { replies, failed_checks, .. })
                if failed_checks.is_empty() =>
            {
                for (command, reply) in transaction.commands.iter().zip(replies) {
                    if let Ok(reply) = reply {
                        self.note_writes(command, reply, position);
                    }
                }
            }
            (Command::Clear, _) => self.outbox.push(cleared(Database::ZERO)),
            (Command::ClearDatabases(databases), _) => self.outbox.extend(databases.iter().map(cleared)),
            _ => {}
        }
    }

    /// Handles an invalidation of this connection's cache.
    pub(crate) fn invalidate(&mut self, sender: &mut PushSender<'_>, key: Option<&[u8]>, revision: Option<Revision>) {
        let Some(tracking) = self.tracking_mut() else { return };
        if let Some(key) = key
            && tracking.tracker.cache.is_no_loop()
        {
            if revision.is_some_and(|revision| tracking.writes.contains(&(revision, key.into()))) {
                return;
            }
            tracking.keys().forget(&tracking.tracker.cache, key);
        }

        match &tracking.redirect {
            None => self.write_invalidation(key, false),
            Some((_, target)) if !target.is_closed() => sender.send(target, Content::Redirected(key.map(Box::from))),
            &Some((id, _)) => {
                tracking.is_broken = true;
                let flags = tracking.flags();
                self.client.info().listening.tracking_flags = flags;
                if self.output.protocol() == Protocol::Resp3 {
                    self.output.push(2);
                    self.output.bulk(b"tracking-redir-broken");
                    self.output.integer(id);
                }
            }
        }
    }

    /// Writes an invalidation message. RESP2 can carry one only on a subscribed connection.
    pub(crate) fn write_invalidation(&mut self, key: Option<&[u8]>, is_redirected: bool) {
        let head: &[&[u8]] = match self.output.protocol() {
            _ if self.login.is_unauthenticated() => return,
            Protocol::Resp3 => &[b"invalidate"],
            Protocol::Resp2 if is_redirected && self.is_subscribed() => &[b"message", INVALIDATE_CHANNEL],
            Protocol::Resp2 => return,
        };

        self.output.push(head.len() + 1);
        for word in head {
            self.output.bulk(word);
        }
        let Some(key) = key else { return self.output.null() };
        self.output.array(1);
        self.output.bulk(key);
    }
}
