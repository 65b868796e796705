//! The per-connection side of CLIENT TRACKING: its options, which reads are tracked, and where invalidations go. The
//! `tracked` module explains why caches cannot stay stale.

use std::collections::BTreeSet;
use std::sync::Arc;

use kvd_engine::Position;
use kvd_resp::commands::{self, Action, CommandSpec, Flags, Plan, TrackingMode, TrackingOptions};
use kvd_resp::encode::Protocol;
use kvd_resp::error::{RespError, shown};
use kvd_resp::events::INVALIDATE_CHANNEL;
use kvd_resp::parse::Request;
use kvd_types::{Command, Database, Key, Reply, Revision, Transferred};

use super::connection::Connection;
use super::feed::Feed;
use super::mailbox::{Content, Mailbox, PushSender};
use super::pushes::Notification;
use super::subscriptions::NameMemory;
use super::tracked::{Broadcast, Cache, TrackedKeys};
use crate::server::authorize;

/// A handle for tracking a client's reads from any thread.
#[derive(Clone)]
pub(super) struct Tracker {
    feed: Arc<Feed>,
    cache: Arc<Cache>,
}

impl Tracker {
    /// Tracks a key that the client is about to read.
    pub(super) fn note(&self, key: &[u8]) {
        let Feed { shared, engine, keys, .. } = &*self.feed;
        if key.len() <= shared.limits.key_bytes_max {
            keys.note(&mut PushSender::new(shared), &self.cache, key, engine.revision());
        }
    }

    pub(super) fn note_request(&self, record: &CommandSpec, request: &Request<'_>) {
        if record.flags.has(Flags::READ) {
            record.keys.of(request).for_each(|key| self.note(key));
        }
    }
}

/// A connection's tracking state, from TRACKING ON until TRACKING OFF.
pub(super) struct Tracking {
    /// The connection's client ID.
    id: u64,
    tracker: Tracker,
    mode: TrackingMode,
    /// The client's cache record and its key prefixes. The prefix list is empty unless broadcast mode is on.
    broadcast: Arc<Broadcast>,
    memory: NameMemory,
    /// The ID and mailbox of the connection that receives the invalidations.
    redirect: Option<(i64, Arc<Mailbox>)>,
    /// Whether the redirect target was closed when an invalidation arrived.
    is_broken: bool,
    /// Whether CLIENT CACHING overrides the default for the next command.
    is_exception: bool,
    /// Whether the reads of the current request are tracked.
    is_noting: bool,
    /// This connection's own writes that the feed may still report, so that NOLOOP can suppress them.
    writes: BTreeSet<(Revision, Box<[u8]>)>,
}

impl Tracking {
    pub(super) fn keys(&self) -> &TrackedKeys {
        &self.tracker.feed.keys
    }

    /// Returns the tracking flags for CLIENT LIST.
    pub(super) fn flags(&self) -> &'static str {
        match (self.is_broken, self.mode == TrackingMode::Broadcast) {
            (false, false) => "t",
            (false, true) => "tB",
            (true, false) => "tR",
            (true, true) => "tRB",
        }
    }

    /// Returns the client ID of the redirect target, or 0 if there is none.
    pub(super) fn redirect_id(&self) -> i64 {
        self.redirect.as_ref().map_or(0, |(id, _)| *id)
    }

    /// Discards the NOLOOP records up to `told`, whose invalidations have all been handled.
    pub(super) fn forget_writes(&mut self, told: Revision) {
        while self.writes.first().is_some_and(|(revision, _)| *revision <= told) {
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
    fn takes_caching(&self, is_yes: bool) -> bool {
        self.mode == if is_yes { TrackingMode::OptIn } else { TrackingMode::OptOut }
    }

    /// Returns the flags for CLIENT TRACKINGINFO.
    fn words(&self) -> Vec<&'static str> {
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

fn check_switch(from: TrackingMode, to: TrackingMode) -> Result<(), RespError> {
    use TrackingMode::{Broadcast, OptIn, OptOut};
    let what = match (from, to) {
        (OptIn, OptOut) | (OptOut, OptIn) => "OPTIN/OPTOUT mode",
        _ if (from == Broadcast) != (to == Broadcast) => "BCAST mode on/off",
        _ => return Ok(()),
    };
    let advice = "before disabling tracking for this client, and then re-enabling it with a different mode.";
    Err(format!("ERR You can't switch {what} {advice}").into())
}

/// Merges and sorts two lists of prefixes. Fails if one prefix starts with another.
fn merge_prefixes(old: &[Box<[u8]>], new: &[&[u8]]) -> Result<Vec<Box<[u8]>>, RespError> {
    let mut all: Vec<_> = old.iter().map(|prefix| &**prefix).chain(new.iter().copied()).zip(0..).collect();
    all.sort_unstable();
    if let Some(&[one, other]) = all.windows(2).find(|pair| pair[1].0.starts_with(pair[0].0)) {
        let (earlier, later) = if one.1 < other.1 { (one, other) } else { (other, one) };
        let (first, which, second) =
            if earlier.1 < old.len() { (later, "an existing", earlier) } else { (earlier, "another provided", later) };
        let (first, second) = (shown(first.0), shown(second.0));
        let rule = "Prefixes for a single client must not overlap.";
        return Err(format!("ERR Prefix '{first}' overlaps with {which} prefix '{second}'. {rule}").into());
    }
    Ok(all.into_iter().map(|(prefix, _)| prefix.into()).collect())
}

impl Connection<'_> {
    #[inline]
    pub(super) fn tracking(&self) -> Option<&Tracking> {
        self.listener.as_ref()?.tracking.as_ref()
    }

    pub(super) fn tracking_mut(&mut self) -> Option<&mut Tracking> {
        self.listener.as_mut()?.tracking.as_mut()
    }

    /// Returns the tracker for the current request, if its reads are tracked.
    pub(super) fn tracker(&self) -> Option<Tracker> {
        self.tracking().filter(|tracking| tracking.is_noting).map(|tracking| tracking.tracker.clone())
    }

    /// Tracks the keys that a request is about to read. `record` is `None` for an unknown command.
    pub(super) fn note_reads(&mut self, record: Option<&CommandSpec>, request: &Request<'_>) {
        let Some(tracking) = self.listener.as_mut().and_then(|listener| listener.tracking.as_mut()) else { return };
        tracking.is_noting = tracking.notes_next();
        let name = record.map_or("", |record| record.name);
        match (&self.queue, record) {
            (Some(queue), _) if name == "exec" => {
                for (record, request) in queue.queued() {
                    if record.name == "client|caching"
                        && let Ok(Plan::Action(Action::Tracking(commands::Tracking::Caching(is_yes)))) =
                            record.plan(&request)
                    {
                        tracking.is_exception |= tracking.takes_caching(is_yes);
                    }
                    if tracking.notes_next() {
                        tracking.is_noting = true;
                        tracking.tracker.note_request(record, &request);
                    }
                }
            }
            // CLIENT CACHING applies to a whole transaction. An EXEC with arguments fails the command lookup, but still
            // ends the transaction.
            (Some(_), Some(_)) if name != "discard" => return,
            _ if name == "multi" || name.starts_with("client|") => return,
            (None, Some(record)) if tracking.is_noting => tracking.tracker.note_request(record, request),
            _ => {}
        }
        tracking.is_exception = false;
    }

    /// Records that this connection changed a key. The invalidations are sent with the response, without waiting for
    /// the feed, so a client never finds a cached value older than its own write.
    pub(super) fn wrote(&mut self, key: &Key<'_>, position: Position) {
        let Some(tracking) = self.tracking_mut() else { return };
        if tracking.tracker.cache.is_no_loop() {
            tracking.writes.insert((position.revision(), key.as_bytes().into()));
        }
        self.outbox.push((Notification::Changed(key.borrow().into_owned(), position.revision()), true));
    }

    /// Calls `wrote` for each key that a command changed.
    pub(super) fn note_writes(&mut self, command: &Command<'_>, reply: &Reply, position: Position) {
        if self.tracking().is_none() {
            return;
        }
        let cleared = |database| (Notification::Cleared(database, position.revision()), true);
        match (command, reply) {
            (Command::Set(set), _) => self.wrote(&set.key, position),
            (Command::MultiSet { sets }, _) => sets.iter().for_each(|set| self.wrote(&set.key, position)),
            (Command::Delete(delete), Reply::Deleted { found: true, .. }) => self.wrote(&delete.key, position),
            (Command::MultiDelete { deletes, .. }, Reply::MultiDeleted { deleted: 1.., .. }) => {
                deletes.iter().for_each(|delete| self.wrote(&delete.key, position));
            }
            (Command::Modify(modify), Reply::Modified { changed: true, .. }) => self.wrote(&modify.key, position),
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
                    reply.iter().for_each(|reply| self.note_writes(command, reply, position));
                }
            }
            (Command::Clear, _) => self.outbox.push(cleared(Database::ZERO)),
            (Command::ClearDatabases(databases), _) => self.outbox.extend(databases.iter().map(cleared)),
            _ => {}
        }
    }

    /// Handles an invalidation of this connection's cache.
    pub(super) fn invalidate(&mut self, post: &mut PushSender<'_>, key: Option<&[u8]>, revision: Option<Revision>) {
        let Some(tracking) = self.tracking_mut() else { return };
        if let Some(key) = key.filter(|_| tracking.tracker.cache.is_no_loop()) {
            if revision.is_some_and(|revision| tracking.writes.contains(&(revision, key.into()))) {
                return;
            }
            tracking.keys().forget(&tracking.tracker.cache, key);
        }
        match &tracking.redirect {
            None => self.write_invalidation(key, false),
            Some((_, target)) if !target.is_closed() => post.send(target, Content::Redirected(key.map(Box::from))),
            &Some((id, _)) => {
                tracking.is_broken = true;
                self.listener_changed();
                if self.output.protocol() == Protocol::Resp3 {
                    self.output.push(2);
                    self.output.bulk(b"tracking-redir-broken");
                    self.output.integer(id);
                }
            }
        }
    }

    /// Writes an invalidation message. RESP2 can carry one only on a subscribed connection.
    pub(super) fn write_invalidation(&mut self, key: Option<&[u8]>, is_redirected: bool) {
        let head: &[&[u8]] = match self.output.protocol() {
            _ if self.login.is_unauthenticated() => return,
            Protocol::Resp3 => &[b"invalidate"],
            Protocol::Resp2 if is_redirected && self.is_subscribed() => &[b"message", INVALIDATE_CHANNEL],
            Protocol::Resp2 => return,
        };
        self.output.push(head.len() + 1);
        head.iter().for_each(|word| self.output.bulk(word));
        let Some(key) = key else { return self.output.null() };
        self.output.array(1);
        self.output.bulk(key);
    }

    /// Executes a tracking command. The caller must have called `begin_response`.
    pub(super) fn track(&mut self, asked: &commands::Tracking<'_>) -> Result<(), RespError> {
        match asked {
            commands::Tracking::On(options) => self.track_on(options)?,
            commands::Tracking::Off => {
                self.listen().tracking = None;
                self.listener_changed();
            }
            commands::Tracking::Caching(is_yes) => self.caching(*is_yes)?,
            commands::Tracking::GetRedirect => {
                self.write_redirect();
                return Ok(());
            }
            commands::Tracking::Info => {
                self.write_tracking_info();
                return Ok(());
            }
        }
        self.output.simple("OK");
        Ok(())
    }

    fn track_on(&mut self, options: &TrackingOptions<'_>) -> Result<(), RespError> {
        let (session, id, mode) = (self.session, self.client.id, options.mode);
        let shared = &session.shared;
        let engine = &self.authorize(&authorize::Permission::Track)?.opened().engine;
        let find = |id| {
            let target = shared.clients.mailbox_of(id, self.login.principal.name());
            target.map(|target| (id, target)).ok_or("ERR The client ID you want redirect to does not exist")
        };
        let redirect = options.redirect.map(find).transpose()?;
        check_switch(self.tracking().map_or(mode, |tracking| tracking.mode), mode)?;
        NameMemory::check(shared, options.prefixes.iter().copied())?;
        let prefixes = if mode == TrackingMode::Broadcast && options.prefixes.is_empty() {
            vec![Box::default()]
        } else {
            merge_prefixes(self.tracking().map_or(&[], |tracking| &tracking.broadcast.prefixes), &options.prefixes)?
        };
        let listener = self.listen();
        let tracking = listener.tracking.get_or_insert_with(|| {
            let cache = Arc::new(Cache::new(Arc::clone(&listener.receiver), engine.revision()));
            Tracking {
                id,
                tracker: Tracker { feed: Feed::join(shared, engine), cache: Arc::clone(&cache) },
                mode,
                broadcast: Arc::new(Broadcast { cache, prefixes: Vec::new() }),
                memory: NameMemory::new(shared),
                redirect: None,
                is_broken: false,
                is_exception: false,
                is_noting: false,
                writes: BTreeSet::new(),
            }
        });
        (tracking.mode, tracking.redirect) = (mode, redirect);
        (tracking.is_broken, tracking.is_exception) = (false, false);
        if !options.no_loop {
            tracking.writes.clear();
        }
        tracking.tracker.cache.set_no_loop(options.no_loop);
        options.prefixes.iter().for_each(|prefix| tracking.memory.add(prefix));
        tracking.broadcast = Arc::new(Broadcast { cache: Arc::clone(&tracking.tracker.cache), prefixes });
        tracking.keys().add(id, &tracking.broadcast);
        self.listener_changed();
        Ok(())
    }

    fn caching(&mut self, is_yes: bool) -> Result<(), RespError> {
        // Inside EXEC, `note_reads` has already applied this command.
        let is_in_exec = self.newest.is_some_and(|record| record.name == "exec");
        let tracking = self.tracking_mut().ok_or(
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
        )?;
        if !tracking.takes_caching(is_yes) {
            let (word, mode) = if is_yes { ("YES", "OPTIN") } else { ("NO", "OPTOUT") };
            return Err(
                format!("ERR CLIENT CACHING {word} is only valid when tracking is enabled in {mode} mode.").into()
            );
        }
        tracking.is_exception = !is_in_exec;
        Ok(())
    }

    fn write_redirect(&mut self) {
        let id = self.tracking().map_or(-1, Tracking::redirect_id);
        self.output.integer(id);
    }

    fn write_tracking_info(&mut self) {
        let words = self.tracking().map_or(vec!["off"], Tracking::words);
        let prefixes = self.tracking().map_or(Vec::new(), |tracking| tracking.broadcast.prefixes.clone());
        self.output.map(3);
        self.output.bulk(b"flags");
        self.output.set(words.len());
        words.iter().for_each(|word| self.output.bulk(word.as_bytes()));
        self.output.bulk(b"redirect");
        self.write_redirect();
        self.output.bulk(b"prefixes");
        self.output.array(prefixes.len());
        prefixes.iter().for_each(|prefix| self.output.bulk(prefix));
    }
}
