//! The registry of open connections, used by CLIENT LIST and CLIENT KILL. Each connection updates its own entry, so
//! ordinary commands do not lock the registry.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Poll, Waker};

use kvd_resp::commands::{CommandSpec, Kill};
use kvd_resp::encode::Protocol;
use kvd_types::Database;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::mailbox::Mailbox;
use super::monitor::Monitors;
use super::traffic::Traffic;
use crate::server::state::ServerState;
use crate::server::timeouts::ConnectionTimer;

/// The size of each cluster member's client ID range. Ranges are disjoint so that a REDIRECT to an ID from another
/// member cannot reach an unrelated client.
const IDS_OF_MEMBER: u64 = 1_000_000_000_000;

/// The number of ID ranges that fit in JavaScript's safe integers.
const ID_RANGES: u64 = 9_000;

/// All RESP connections of a server.
#[derive(Default)]
pub(in crate::server) struct Clients {
    /// The open connections, by client ID.
    open: Mutex<BTreeMap<u64, Arc<Client>>>,
    /// The total number of connections accepted, which is also the source of client IDs.
    count: AtomicU64,
    /// The start of this member's client ID range.
    first_id: OnceLock<u64>,
    pub(super) traffic: Traffic,
    pub(super) monitors: Monitors,
}

/// The part of a connection's state that other connections can see.
pub(super) struct Client {
    /// The client's address, or `None` for a Unix socket.
    address: Option<SocketAddr>,
    /// The server's address, or `None` for a Unix socket.
    local: Option<SocketAddr>,
    since: Instant,
    /// Aborts the connection's task from any thread.
    ending: Option<AbortHandle>,
    about: Mutex<ClientInfo>,
    /// Wakes the connection's task.
    waker: Waker,
    /// The connection's queue of push messages, which is created on first use.
    mailbox: OnceLock<Arc<Mailbox>>,
}

/// A summary of a connection's subscriptions and key tracking.
#[derive(Clone, Copy, Default)]
pub(super) struct Listening {
    pub(super) channels: usize,
    pub(super) patterns: usize,
    pub(super) shard_channels: usize,
    /// The tracking flags shown by CLIENT LIST, or an empty string if key tracking is off.
    pub(super) tracking_flags: &'static str,
    /// The ID of the connection that receives this connection's invalidations, or 0.
    pub(super) redirect: i64,
}

impl Listening {
    pub(super) fn is_subscriber(self) -> bool {
        self.channels + self.patterns + self.shard_channels > 0
    }

    pub(super) fn is_tracking(self) -> bool {
        !self.tracking_flags.is_empty()
    }
}

/// The mutable details of a connection that CLIENT LIST shows.
pub(super) struct ClientInfo {
    pub(super) user: String,
    /// The name set by CLIENT SETNAME, or an empty string.
    pub(super) name: String,
    pub(super) lib_name: String,
    pub(super) lib_version: String,
    pub(super) protocol: Protocol,
    pub(super) listening: Listening,
    pub(super) database: Database,
    /// The most recent command.
    pub(super) command: Option<&'static CommandSpec>,
    /// The time of the most recent command, on the coarse connection clock.
    pub(super) active: Instant,
    /// The number of commands queued since MULTI.
    pub(super) queued: Option<usize>,
}

/// A connection's entry in the registry. Dropping it removes the entry.
pub(super) struct Registered {
    /// `None` if the connection is not in the registry.
    shared: Option<Arc<ServerState>>,
    client: Arc<Client>,
    pub(super) id: u64,
}

impl Client {
    pub(super) fn new(
        address: Option<SocketAddr>,
        local: Option<SocketAddr>,
        timer: &ConnectionTimer,
        waker: Waker,
    ) -> Client {
        let now = timer.now();
        let about = ClientInfo {
            user: "default".to_owned(),
            name: String::new(),
            lib_name: String::new(),
            lib_version: String::new(),
            protocol: Protocol::default(),
            listening: Listening::default(),
            database: Database::ZERO,
            command: None,
            active: now,
            queued: None,
        };
        Client {
            address,
            local,
            since: now,
            ending: timer.ending(),
            about: Mutex::new(about),
            waker,
            mailbox: OnceLock::new(),
        }
    }

    fn mailbox(&self, id: u64) -> Arc<Mailbox> {
        Arc::clone(self.mailbox.get_or_init(|| Arc::new(Mailbox::new(id, self.waker.clone(), self.ending.clone()))))
    }

    /// Formats the connection's line for CLIENT LIST.
    fn line(&self, id: u64, now: Instant) -> String {
        let about = locked(&self.about);
        let seconds = |since: Instant| now.saturating_duration_since(since).as_secs();
        let db = about.database;
        let multi = about.queued.map_or(-1, |queued| i64::try_from(queued).unwrap_or(i64::MAX));
        let Listening { channels, patterns, shard_channels, tracking_flags, redirect } = about.listening;
        let flag = |is_true, flag| if is_true { flag } else { "" };
        let flags =
            [flag(about.listening.is_subscriber(), "P"), flag(about.queued.is_some(), "x"), tracking_flags].concat();
        let flags = if flags.is_empty() { "N" } else { &flags };
        let redirect = if about.listening.is_tracking() { redirect } else { -1 };
        format!(
            "id={id} addr={} laddr={} name={} age={} idle={} flags={flags} db={db} sub={channels} psub={patterns} \
             ssub={shard_channels} multi={multi} cmd={} user={} redir={redirect} resp={} lib-name={} lib-ver={}",
            shown(self.address),
            shown(self.local),
            about.name,
            seconds(self.since),
            seconds(about.active),
            about.command.map_or("NULL", |record| record.name),
            about.user,
            about.protocol.number(),
            about.lib_name,
            about.lib_version,
        )
    }
}

/// Formats an address for CLIENT LIST.
pub(super) fn shown(address: Option<SocketAddr>) -> String {
    address.map_or("unix:0".to_owned(), |address| address.to_string())
}

impl Clients {
    /// Aborts the connections that match the filter, and returns their IDs. The connection `own` is not aborted,
    /// because it closes itself.
    pub(super) fn kill(&self, kill: &Kill<'_>, own: u64) -> Vec<u64> {
        let is = |wanted: Option<&[u8]>, address| wanted.is_none_or(|wanted| shown(address).as_bytes() == wanted);
        let is_meant = |id: &u64, client: &mut Arc<Client>| {
            !kill.is_of_other_type
                && kill.is_subscriber.is_none_or(|wanted| locked(&client.about).listening.is_subscriber() == wanted)
                && (kill.with_self || *id != own)
                && kill.id.is_none_or(|wanted| u64::try_from(wanted) == Ok(*id))
                && is(kill.address, client.address)
                && is(kill.local, client.local)
                && kill.user.is_none_or(|user| locked(&client.about).user.as_bytes() == user)
        };
        // Remove the entries now, so that a second CLIENT KILL does not count connections that are still closing.
        let meant: Vec<_> = locked(&self.open).extract_if(.., is_meant).collect();
        // Abort after releasing the registry lock, because a closing connection takes that lock too.
        for (_, client) in meant.iter().filter(|(id, _)| *id != own) {
            client.ending.iter().for_each(AbortHandle::abort);
        }
        meant.into_iter().map(|(id, _)| id).collect()
    }

    /// Returns the IDs of the connections that pass the filter.
    pub(super) fn ids(&self, is_wanted: impl Fn(Listening) -> bool) -> Vec<i64> {
        let open = locked(&self.open);
        open.iter().filter(|(_, client)| is_wanted(locked(&client.about).listening)).map(|(id, _)| *id as i64).collect()
    }

    /// Returns a connection's mailbox, provided that the connection belongs to `user`.
    pub(super) fn mailbox_of(&self, id: i64, user: &str) -> Option<Arc<Mailbox>> {
        let id = u64::try_from(id).ok()?;
        locked(&self.open).get(&id).filter(|client| locked(&client.about).user == user).map(|client| client.mailbox(id))
    }

    pub(super) fn mailboxes(&self) -> Vec<Arc<Mailbox>> {
        locked(&self.open).values().filter_map(|client| client.mailbox.get().cloned()).collect()
    }

    /// Returns the total number of connections accepted.
    pub(super) fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed) // Relaxed: the counter guards no other data
    }

    /// Returns the number of open connections.
    pub(super) fn open(&self) -> usize {
        locked(&self.open).len()
    }

    /// Returns the CLIENT LIST text for all connections, or only for `ids`, in ID order.
    pub(super) fn list(&self, ids: Option<&[i64]>, now: Instant) -> String {
        let mut list = String::new();
        for (id, client) in locked(&self.open).iter() {
            if ids.is_none_or(|ids| ids.iter().any(|wanted| u64::try_from(*wanted) == Ok(*id))) {
                writeln!(list, "{}", client.line(*id, now)).expect("writing to a String cannot fail");
            }
        }
        list
    }
}

impl ServerState {
    /// Adds a connection to the registry and assigns its ID.
    pub(super) fn register(self: Arc<Self>, client: Client) -> Registered {
        let client = Arc::new(client);
        let first_id = self.member().map_or(0, |member| {
            *self
                .clients
                .first_id
                .get_or_init(|| member.members().member.map_or(0, |id| id % ID_RANGES * IDS_OF_MEMBER))
        });
        let id = first_id + self.clients.count.fetch_add(1, Ordering::Relaxed) + 1; // Relaxed: IDs only need to be unique
        locked(&self.clients.open).insert(id, Arc::clone(&client));
        Registered { shared: Some(self), client, id }
    }
}

impl Registered {
    /// Creates a handle for a connection that is not in the registry.
    pub(super) fn unlisted(client: &Arc<Client>) -> Registered {
        Registered { shared: None, client: Arc::clone(client), id: 0 }
    }

    /// Returns the client's address, or `None` for a Unix socket.
    pub(super) fn address(&self) -> Option<SocketAddr> {
        self.client.address
    }

    /// Returns the server's address, or `None` for a Unix socket.
    pub(super) fn local_address(&self) -> Option<SocketAddr> {
        self.client.local
    }

    pub(super) fn info(&self) -> MutexGuard<'_, ClientInfo> {
        locked(&self.client.about)
    }

    pub(super) fn mailbox(&self) -> Arc<Mailbox> {
        self.client.mailbox(self.id)
    }

    #[inline]
    pub(super) fn has_messages(&self) -> bool {
        self.client.mailbox.get().is_some_and(|mailbox| mailbox.has_messages())
    }

    /// Waits for a push message. Only the connection's own task may await this, because the mailbox wakes only that
    /// task.
    pub(super) fn wait_for_message(&self) -> impl Future<Output = ()> {
        poll_fn(|_| if self.has_messages() { Poll::Ready(()) } else { Poll::Pending })
    }

    /// Formats the connection's line for CLIENT INFO.
    pub(super) fn line(&self, now: Instant) -> String {
        self.client.line(self.id, now)
    }
}

impl Drop for Registered {
    fn drop(&mut self) {
        let Some(shared) = &self.shared else { return };
        // Hold the lock until the mailbox is closed, so that an unregistered connection never accepts messages.
        let mut open = locked(&shared.clients.open);
        open.remove(&self.id);
        if let Some(mailbox) = self.client.mailbox.get() {
            mailbox.close();
        }
    }
}

/// Locks a mutex and ignores poisoning. The guarded data must be consistent between any two statements.
pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
