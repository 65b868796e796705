//! The registry of open connections, used by CLIENT LIST and CLIENT KILL. Each connection updates its own entry, so
//! ordinary commands do not lock the registry.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::task::{Poll, Waker};

use kvd_redis::{ClientCondition, ClientFilter, ClientType, CommandSpec, Unblock};
use kvd_resp::encode::Protocol;
use kvd_rest::clients::ClientEntry;
use kvd_store::{Account, locked};
use kvd_types::Database;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::traffic::Traffic;
use crate::net::connection_info::ConnectionInfo;
use crate::net::inquiries::{first_client_id, shown};
use crate::pubsub::channels::Channels;
use crate::pubsub::mailbox::Mailbox;

/// The number of characters of a client's name that `/v1/clients` shows.
const NAME_CHARS_MAX: usize = 64;

/// A client counts as active for this long after a command. It covers one step of the workers' coarse clocks.
const ACTIVE_MS_MAX: u64 = 1_500;

/// All RESP connections of a server.
pub(crate) struct Clients {
    channels: Arc<Channels>,
    /// The open connections, by client ID.
    open: Mutex<BTreeMap<u64, Arc<Client>>>,
    /// The total number of connections accepted, which is also the source of client IDs.
    count: AtomicU64,
    pub(crate) traffic: Traffic,
}

/// The part of a connection's state that other connections can see.
pub(crate) struct Client {
    /// The client's address, or `None` for a Unix socket.
    pub(crate) address: Option<SocketAddr>,
    /// The server's address, or `None` for a Unix socket.
    pub(crate) local: Option<SocketAddr>,
    since: Instant,
    /// The connection's account in the clients' budget.
    account: Option<Arc<Account>>,
    /// Whether the connection is sending push messages while its blocking command waits.
    is_delivering: AtomicBool,
    /// Aborts the connection's task from any thread.
    pub(crate) abort_handle: Option<Arc<AbortHandle>>,
    info: Mutex<ClientInfo>,
    /// Wakes the connection's task.
    waker: Waker,
    /// The connection's queue of push messages, which is created on first use.
    mailbox: OnceLock<Arc<Mailbox>>,
}

/// A summary of a connection's subscriptions and key tracking.
#[derive(Clone, Copy, Default)]
pub(crate) struct Listening {
    pub(crate) channels: usize,
    pub(crate) patterns: usize,
    pub(crate) shard_channels: usize,
    /// The memory of the subscriptions.
    pub(crate) name_bytes: usize,
    /// The tracking flags shown by CLIENT LIST, or an empty string if key tracking is off.
    pub(crate) tracking_flags: &'static str,
    /// The ID of the connection that receives this connection's invalidations, or 0.
    pub(crate) redirect: i64,
}

impl Listening {
    pub(crate) fn is_subscriber(self) -> bool {
        self.channels + self.patterns + self.shard_channels > 0
    }

    pub(crate) fn is_tracking(self) -> bool {
        !self.tracking_flags.is_empty()
    }
}

/// The mutable details of a connection that CLIENT LIST shows.
pub(crate) struct ClientInfo {
    pub(crate) user: String,
    /// The name set by CLIENT SETNAME, or an empty string.
    pub(crate) name: String,
    pub(crate) lib_name: String,
    pub(crate) lib_version: String,
    pub(crate) protocol: Protocol,
    pub(crate) listening: Listening,
    pub(crate) database: Database,
    /// The most recent command.
    pub(crate) command: Option<&'static CommandSpec>,
    /// The time of the most recent command, on the coarse connection clock.
    pub(crate) active: Instant,
    /// The number of commands queued since MULTI.
    pub(crate) queued: Option<usize>,
    /// Whether this member only relays the connection to the leader, which then has its own entry for it.
    pub(crate) is_proxied: bool,
    /// Whether CLIENT NO-TOUCH is on.
    pub(crate) is_no_touch: bool,
    /// Ends the wait of a blocking command. It is closed once the command has finished.
    pub(crate) unblock: Option<oneshot::Sender<Unblock>>,
}

impl ClientInfo {
    fn is_blocked(&self) -> bool {
        self.unblock.as_ref().is_some_and(|unblock| !unblock.is_closed())
    }

    /// Returns the flags that CLIENT LIST shows.
    fn flags(&self) -> String {
        let flag = |is_true, flag| if is_true { flag } else { "" };
        let flags = [
            flag(self.listening.is_subscriber(), "P"),
            flag(self.queued.is_some(), "x"),
            flag(self.is_blocked(), "b"),
            self.listening.tracking_flags,
            flag(self.is_no_touch, "T"),
        ]
        .concat();
        if flags.is_empty() { "N".to_owned() } else { flags }
    }
}

/// A connection's entry in the registry. Dropping it removes the entry.
pub(crate) struct Registered<'s> {
    clients: &'s Clients,
    pub(crate) entry: Arc<Client>,
    /// The client ID, or 0 for a session that is not in the registry.
    pub(crate) id: u64,
}

impl Client {
    pub(crate) fn new(
        connection: Option<(&ConnectionInfo, &Arc<Account>)>,
        now: Instant,
        abort_handle: Option<Arc<AbortHandle>>,
        waker: Waker,
    ) -> Client {
        let (address, local) = connection.map_or((None, None), |(info, _)| (info.address, info.local));
        let info = ClientInfo {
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
            is_proxied: false,
            is_no_touch: false,
            unblock: None,
        };

        Client {
            address,
            local,
            since: now,
            account: connection.map(|(_, account)| Arc::clone(account)),
            is_delivering: AtomicBool::new(false),
            abort_handle,
            info: Mutex::new(info),
            waker,
            mailbox: OnceLock::new(),
        }
    }

    pub(crate) fn is_delivering(&self) -> bool {
        self.is_delivering.load(Ordering::Relaxed) // Relaxed: only the connection's own task uses the flag
    }

    pub(crate) fn set_delivering(&self, is_delivering: bool) {
        self.is_delivering.store(is_delivering, Ordering::Relaxed); // Relaxed: only the connection's own task uses the flag
    }

    /// Marks the connection as waiting in a blocking command, until the returned receiver of CLIENT UNBLOCK is dropped.
    pub(crate) fn block(&self) -> oneshot::Receiver<Unblock> {
        let (unblock, unblocked) = oneshot::channel();
        locked(&self.info).unblock = Some(unblock);
        unblocked
    }

    fn mailbox(&self, channels: &Channels) -> Arc<Mailbox> {
        Arc::clone(
            self.mailbox
                .get_or_init(|| channels.mailboxes.create(self.address, self.waker.clone(), self.abort_handle.clone())),
        )
    }

    fn held_bytes(&self, listening: Listening) -> usize {
        let message_bytes = self.mailbox.get().map_or(0, |mailbox| mailbox.bytes());
        self.unshared_bytes(listening) + message_bytes
    }

    /// Returns the connection's memory without its push messages, which other connections can share.
    fn unshared_bytes(&self, listening: Listening) -> usize {
        self.account.as_ref().map_or(0, |account| account.held_bytes()) + listening.name_bytes
    }

    /// Describes the connection for `/v1/clients`, unless the leader does that.
    fn entry(&self, id: u64, now: Instant) -> Option<ClientEntry> {
        let info = locked(&self.info);
        if info.is_proxied {
            return None;
        }

        let millis = |since: Instant| now.saturating_duration_since(since).as_millis() as u64;
        let state = match () {
            () if info.is_blocked() => "blocked",
            () if info.listening.is_subscriber() => "subscribed",
            () if info.queued.is_some() => "transaction",
            () if info.command.is_some() && millis(info.active) <= ACTIVE_MS_MAX => "active",
            () => "idle",
        };

        let mut entry = ClientEntry::default();
        entry.id = id;
        entry.protocol = "resp".to_owned();
        entry.address = shown(self.address);
        entry.user.clone_from(&info.user);
        entry.name = info.name.chars().take(NAME_CHARS_MAX).collect();
        entry.state = state.to_owned();
        entry.command = info.command.map_or("", |spec| spec.name).to_owned();
        entry.age_ms = millis(self.since);
        entry.idle_ms = millis(info.active);
        entry.memory_bytes = self.held_bytes(info.listening) as u64;
        Some(entry)
    }

    /// Returns whether the connection passes a filter that the connection `caller_id` has sent.
    fn matches(&self, id: u64, filter: &ClientFilter<'_>, caller_id: u64, now: Instant) -> bool {
        let info = locked(&self.info);
        let holds = |condition: &ClientCondition<'_>| match *condition {
            ClientCondition::Id(ref ids) => ids.binary_search(&(id as i64)).is_ok(),
            ClientCondition::Type(ClientType::Normal) => !info.listening.is_subscriber(),
            ClientCondition::Type(ClientType::Subscriber) => info.listening.is_subscriber(),
            ClientCondition::Type(ClientType::Replication) => false,
            ClientCondition::User(user) => info.user.as_bytes() == user,
            ClientCondition::Address(address) => shown(self.address).as_bytes() == address,
            ClientCondition::LocalAddress(address) => shown(self.local).as_bytes() == address,
            ClientCondition::Ip(ip) => self.address.is_some_and(|address| address.ip().to_string().as_bytes() == ip),
            // As in Valkey, an empty argument does not match an attribute that the client has not set.
            ClientCondition::Name(b"") | ClientCondition::LibName(b"") | ClientCondition::LibVersion(b"") => false,
            ClientCondition::Name(name) => info.name.as_bytes() == name,
            ClientCondition::LibName(name) => info.lib_name.as_bytes() == name,
            ClientCondition::LibVersion(version) => info.lib_version.as_bytes() == version,
            ClientCondition::Database(database) => info.database == database,
            ClientCondition::Flags(flags) => flags.iter().all(|flag| info.flags().as_bytes().contains(flag)),
            ClientCondition::Age(age) => now.saturating_duration_since(self.since) >= age,
            ClientCondition::Idle(idle) => now.saturating_duration_since(info.active) >= idle,
        };

        let is_skipped = filter.skips_caller && id == caller_id;
        !is_skipped && filter.required.iter().all(holds) && !filter.excluded.iter().any(holds)
    }

    /// Formats the connection's line for CLIENT LIST.
    fn line(&self, id: u64, now: Instant) -> String {
        let info = locked(&self.info);
        let seconds = |since: Instant| now.saturating_duration_since(since).as_secs();
        let db = info.database;
        let multi = info.queued.map_or(-1, |queued| i64::try_from(queued).unwrap_or(i64::MAX));
        let Listening { channels, patterns, shard_channels, redirect, .. } = info.listening;

        let flags = info.flags();
        let redirect = if info.listening.is_tracking() { redirect } else { -1 };
        let held_bytes = self.held_bytes(info.listening);

        format!(
            "id={id} addr={} laddr={} name={} age={} idle={} flags={flags} db={db} sub={channels} psub={patterns} \
             ssub={shard_channels} multi={multi} cmd={} user={} redir={redirect} resp={} lib-name={} lib-ver={} \
             tot-mem={held_bytes}",
            shown(self.address),
            shown(self.local),
            info.name,
            seconds(self.since),
            seconds(info.active),
            info.command.map_or("NULL", |spec| spec.name),
            info.user,
            info.protocol.number(),
            info.lib_name,
            info.lib_version,
        )
    }
}

impl Clients {
    pub(crate) fn new(channels: &Arc<Channels>) -> Clients {
        Clients {
            channels: Arc::clone(channels),
            open: Mutex::default(),
            count: AtomicU64::new(0),
            traffic: Traffic::default(),
        }
    }

    /// Adds a connection to the registry and assigns its ID. `member` is this server's ID in its cluster, or 0.
    pub(crate) fn register(&self, client: Client, member: u64) -> Registered<'_> {
        let client = Arc::new(client);
        let first_id = first_client_id(member);
        let id = first_id + self.count.fetch_add(1, Ordering::Relaxed) + 1; // Relaxed: IDs only need to be unique
        locked(&self.open).insert(id, Arc::clone(&client));
        Registered { clients: self, entry: client, id }
    }

    /// Creates an entry that other connections cannot see.
    pub(crate) fn unlisted(
        &self,
        connection: Option<(&ConnectionInfo, &Arc<Account>)>,
        now: Instant,
    ) -> Registered<'_> {
        Registered { clients: self, entry: Arc::new(Client::new(connection, now, None, Waker::noop().clone())), id: 0 }
    }

    /// Aborts the connections that match the filter, and returns their IDs. The connection `caller_id` is not aborted,
    /// because it closes itself.
    pub(crate) fn kill(&self, filter: &ClientFilter<'_>, caller_id: u64, now: Instant) -> Vec<u64> {
        let matches_filter = |id: &u64, client: &mut Arc<Client>| client.matches(*id, filter, caller_id, now);

        // Remove the entries now, so that a second CLIENT KILL does not count connections that are still closing.
        let killed: Vec<_> = locked(&self.open).extract_if(.., matches_filter).collect();
        // Abort after releasing the registry lock, because a closing connection takes that lock too.
        for (_, client) in killed.iter().filter(|(id, _)| *id != caller_id) {
            if let Some(task) = &client.abort_handle {
                task.abort();
            }
        }
        killed.into_iter().map(|(id, _)| id).collect()
    }

    /// Aborts a connection, and returns whether it was open.
    pub(crate) fn close(&self, id: u64) -> bool {
        let client = locked(&self.open).remove(&id);
        client.and_then(|client| client.abort_handle.clone()).inspect(|task| task.abort()).is_some()
    }

    /// Describes the connections for `/v1/clients`.
    pub(crate) fn entries(&self, now: Instant) -> Vec<ClientEntry> {
        locked(&self.open).iter().filter_map(|(id, client)| client.entry(*id, now)).collect()
    }

    /// Returns the IDs of the connections that pass the filter.
    pub(crate) fn ids(&self, is_wanted: impl Fn(Listening) -> bool) -> Vec<i64> {
        let open = locked(&self.open);
        open.iter().filter(|(_, client)| is_wanted(locked(&client.info).listening)).map(|(id, _)| *id as i64).collect()
    }

    /// Returns the memory of all connections. A message that is queued for several of them counts once.
    pub(crate) fn memory_bytes(&self) -> u64 {
        let open = locked(&self.open);
        let bytes: usize = open.values().map(|client| client.unshared_bytes(locked(&client.info).listening)).sum();
        bytes as u64 + self.channels.mailboxes.message_bytes.bytes()
    }

    /// Returns the number of connections that wait in a blocking command.
    pub(crate) fn blocked(&self) -> usize {
        locked(&self.open).values().filter(|client| locked(&client.info).is_blocked()).count()
    }

    /// Ends a connection's wait in a blocking command. Returns whether it was waiting.
    pub(crate) fn unblock(&self, id: i64, reply: Unblock) -> bool {
        let client = u64::try_from(id).ok().and_then(|id| locked(&self.open).get(&id).cloned());
        client.and_then(|client| locked(&client.info).unblock.take()).is_some_and(|unblock| unblock.send(reply).is_ok())
    }

    /// Returns a connection's mailbox, provided that the connection belongs to `user`.
    pub(crate) fn mailbox_of(&self, id: i64, user: &str) -> Option<Arc<Mailbox>> {
        let id = u64::try_from(id).ok()?;
        locked(&self.open)
            .get(&id)
            .filter(|client| locked(&client.info).user == user)
            .map(|client| client.mailbox(&self.channels))
    }

    /// Returns the total number of connections accepted.
    pub(crate) fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed) // Relaxed: the counter guards no other data
    }

    /// Returns the number of open connections.
    pub(crate) fn open(&self) -> usize {
        locked(&self.open).len()
    }

    /// Returns the CLIENT LIST text for the connections that match the filter, in ID order.
    pub(crate) fn list(&self, filter: &ClientFilter<'_>, caller_id: u64, now: Instant) -> String {
        let mut list = String::new();
        for (id, client) in locked(&self.open).iter() {
            if client.matches(*id, filter, caller_id, now) {
                writeln!(list, "{}", client.line(*id, now)).expect("writing to a String cannot fail");
            }
        }
        list
    }
}

impl Registered<'_> {
    pub(crate) fn info(&self) -> MutexGuard<'_, ClientInfo> {
        locked(&self.entry.info)
    }

    pub(crate) fn mailbox(&self) -> Arc<Mailbox> {
        self.entry.mailbox(&self.clients.channels)
    }

    #[inline]
    pub(crate) fn has_messages(&self) -> bool {
        self.entry.mailbox.get().is_some_and(|mailbox| mailbox.has_messages())
    }

    /// Waits for a push message. Only the connection's own task may await this, because the mailbox wakes only that
    /// task.
    pub(crate) fn wait_for_message(&self) -> impl Future<Output = ()> {
        poll_fn(|_| if self.has_messages() { Poll::Ready(()) } else { Poll::Pending })
    }

    /// Formats the connection's line for CLIENT INFO.
    pub(crate) fn line(&self, now: Instant) -> String {
        self.entry.line(self.id, now)
    }
}

impl Drop for Registered<'_> {
    fn drop(&mut self) {
        if self.id == 0 {
            return;
        }
        // Hold the lock until the mailbox is closed, so that an unregistered connection never accepts messages.
        let mut open = locked(&self.clients.open);
        open.remove(&self.id);
        if let Some(mailbox) = self.entry.mailbox.get() {
            mailbox.close();
        }
    }
}
