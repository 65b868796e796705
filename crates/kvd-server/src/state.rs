//! The state that all threads of a server share, and each worker thread's view of it.

use std::cell::{Cell, OnceCell};
use std::rc::Rc;
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use anyhow::Context as _;
use arc_swap::ArcSwapOption;
use kvd_backup::Schedule;
use kvd_cluster::ReplicatedEntries;
use kvd_config::{Address, Config, MemoryPolicy, ReadsDefault};
use kvd_rest::problem;
use kvd_rest::reads::Reads;
use kvd_rest::settings::SettingEntry;
use kvd_store::{
    Allowance, Auth, AuthCache, BUFFERS, Backend, CLIENTS, ClientAddresses, Connections, Member, Store, StoreError,
    expects_cluster, locked,
};
use kvd_types::Revision;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{Notify, SetOnce, oneshot};
use tokio::time::Instant;
use tracing::warn;

use crate::activity::{Activity, Recorder};
use crate::contention::ContentionQueue;
use crate::live_settings::{LiveSettings, Values};
use crate::net::holders::Holders;
use crate::net::inquiries::Inquiries;
use crate::net::tls::Tls;
use crate::pubsub::channels::Channels;

/// The channel for a reload's result: the settings that need a restart, or the error that prevented the reload.
pub(crate) type ReloadResponder = oneshot::Sender<Result<Vec<String>, String>>;

/// The state shared by all threads of one server.
pub(crate) struct ServerState {
    /// The store. It is unset while it is loading.
    pub(crate) backend: SetOnce<Backend>,
    /// A human-readable description of the loading progress.
    progress: Mutex<String>,
    /// Whether the server has a cluster secret. Only its data can show that it really is a member.
    expects_cluster: bool,
    /// The configuration at startup. Reloads do not change it.
    pub(crate) config: Config,
    /// The settings as `GET /v1/admin/settings` lists them. Reloads update them.
    pub(crate) listed_settings: Mutex<Vec<SettingEntry>>,
    live_settings: Mutex<LiveSettings>,
    /// Orders the writes of the overrides to the data directory.
    saving_overrides: Mutex<()>,
    /// The REST listen addresses, which are always valid in a Host header.
    listen_hosts: Vec<String>,
    /// The RESP listeners, with the ports that they are bound to.
    pub(crate) resp: Vec<Address>,
    /// The addresses of this server that Sentinel discovery reports.
    pub(crate) client_addresses: ClientAddresses,
    /// The default consistency level of reads.
    pub(crate) reads: Reads,
    pub(crate) auth: Auth,
    /// The TLS configuration, if any listener uses TLS.
    pub(crate) tls: ArcSwapOption<Tls>,
    /// The pub/sub subscriptions of RESP clients.
    pub(crate) channels: Arc<Channels>,
    /// Gives priority to jobs that conflict repeatedly.
    pub(crate) contention: ContentionQueue,
    /// The size of the largest request, which follows the memory settings.
    request_bytes_max: AtomicUsize,
    /// The number of open connections per worker.
    pub(crate) connections: Box<[Arc<Connections>]>,
    /// The connections that hold the most memory.
    pub(crate) holders: Holders,
    pub(crate) inquiries: Inquiries,
    /// The number of REST connections whose pop is waiting for an element.
    pub(crate) waiting_pops: Connections,
    pub(crate) activity: Arc<Activity>,
    pub(crate) started: Instant,
    /// The first part of all request IDs, which is chosen at random at each start.
    pub(crate) request_id_prefix: String,
    state: AtomicU8,
    pub(crate) reload_requests: UnboundedSender<ReloadResponder>,
    /// Notified when a client requests a shutdown.
    pub(crate) stop_requests: Notify,
    /// The schedule of backups, if `backup.to` is set.
    pub(crate) backups: Option<Arc<Schedule>>,
    /// Notified once, when the server starts to serve requests.
    pub(crate) became_ready: Notify,
}

/// The state that both protocols share on one worker thread.
pub(crate) struct WorkerState {
    pub(crate) index: usize,
    pub(crate) server: Arc<ServerState>,
    pub(crate) auth: Rc<AuthCache>,
    /// A coarse clock, which advances at least once a second.
    pub(crate) clock: Rc<Cell<Instant>>,
    pub(crate) recorder: Recorder,
    /// This worker's allowance in the clients' budget.
    pub(crate) allowance: Arc<Allowance>,
    store: OnceCell<Store>,
    /// The number of error responses so far, used to generate their IDs.
    problems: Cell<u64>,
    /// The part of those IDs that precedes the number.
    request_id_prefix: String,
}

/// The server's state as reported to readiness probes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    Loading,
    Ready,
    Stopping,
}

impl ServerState {
    pub(crate) fn new(
        config: &Config,
        listen: &[Address],
        resp: &[Address],
        sentinel: &[Address],
        reload_requests: UnboundedSender<ReloadResponder>,
    ) -> anyhow::Result<ServerState> {
        CLIENTS.set_shared_bytes_max(config.limits.inbound_bytes_max);
        let tls = Tls::new(config)?;
        if let Some(tls) = &tls {
            tls.log_warnings();
        }

        let random = getrandom::u64().context("cannot get random numbers from the operating system")?;
        let listen_hosts: Vec<_> = listen.iter().filter_map(Address::tcp).map(|address| address.to_string()).collect();
        Ok(ServerState {
            backend: SetOnce::new(),
            progress: Mutex::new("the store is still loading".to_owned()),
            expects_cluster: expects_cluster(config),
            config: config.clone(),
            listed_settings: Mutex::new(config.listed_settings.clone()),
            live_settings: Mutex::new(LiveSettings::new(config)),
            saving_overrides: Mutex::default(),
            auth: Auth::new(&hosts(&listen_hosts, tls.as_ref()), config)?,
            listen_hosts,
            contention: ContentionQueue::default(),
            resp: resp.to_vec(),
            client_addresses: ClientAddresses::new(config, resp, sentinel),
            reads: match config.cluster.reads {
                ReadsDefault::Linearizable => Reads::Linearizable,
                ReadsDefault::Lease => Reads::Lease,
                ReadsDefault::Local => Reads::Local(Revision(0)),
            },
            tls: ArcSwapOption::from_pointee(tls),
            channels: Arc::new(Channels::new(config, &BUFFERS)),
            request_bytes_max: config.limits.inbound_bytes_max.into(),
            connections: (0..config.workers).map(|_| Arc::default()).collect(),
            holders: Holders::new(config.workers),
            inquiries: Inquiries::default(),
            waiting_pops: Connections::default(),
            activity: Arc::new(Activity::new(config)),
            started: Instant::now(),
            request_id_prefix: format!("{random:016x}"),
            state: AtomicU8::new(State::Loading as u8),
            reload_requests,
            stop_requests: Notify::new(),
            backups: backup_schedule(config),
            became_ready: Notify::new(),
        })
    }

    /// Returns the store, or an error with the progress while it is loading.
    pub(crate) fn backend(&self) -> Result<&Backend, StoreError> {
        self.backend.get().ok_or_else(|| self.loading())
    }

    /// Returns this server's member of the cluster or of the node group. Returns `None` while loading and on a standalone
    /// server.
    #[inline]
    pub(crate) fn member(&self) -> Option<&Arc<Member>> {
        self.backend.get()?.member()
    }

    /// Returns whether this server is loading the store of a cluster member.
    pub(crate) fn is_loading_member(&self) -> bool {
        self.expects_cluster && self.backend.get().is_none()
    }

    /// Returns the error for a request that arrives while the server is loading.
    pub(crate) fn loading(&self) -> StoreError {
        StoreError::Loading(locked(&self.progress).clone())
    }

    pub(crate) fn set_progress(&self, progress: &str) {
        progress.clone_into(&mut locked(&self.progress));
    }

    /// Applies the settings of a reloaded configuration that can change at runtime. Changes nothing if a host, the token file
    /// or the certificate is invalid.
    pub(crate) fn adopt(&self, config: &Config) -> anyhow::Result<()> {
        let tls = Tls::new(config)?;
        if let Some(new) = &tls
            && let Some(current) = &*self.tls.load()
        {
            new.check_replaces(current)?;
        }
        self.auth.reload(&hosts(&self.listen_hosts, tls.as_ref()), config)?;

        if let Some(tls) = &tls {
            tls.log_warnings();
        }
        self.tls.store(tls.map(Arc::new));
        locked(&self.listed_settings).clone_from(&config.listed_settings);
        self.change_settings(|settings| settings.reload(config, self.member().is_some()));
        self.save_overrides_or_warn();
        if let Some(backend) = self.backend.get() {
            backend.adopt(config);
        }
        if let Some(member) = self.member() {
            // Update only `[memory]`, because the other cluster-wide settings need a restart to change.
            let reloaded = config.shared_settings.clone().into_iter().filter(|(name, _)| name.starts_with("memory."));
            member.cluster().set_shared_settings(reloaded);
        }
        Ok(())
    }

    /// Applies the settings in `entries` that were overridden with CONFIG SET.
    pub(crate) fn override_settings(&self, entries: &ReplicatedEntries) {
        self.change_settings(|settings| settings.adopt(entries));
    }

    /// Stores the overrides of a loaded standalone server in its data directory. Blocks while it writes any changes.
    pub(crate) fn save_overrides(&self) -> anyhow::Result<()> {
        let is_standalone = self.backend.get().is_some_and(|backend| backend.member().is_none());
        if !is_standalone || self.config.durability.is_none() {
            return Ok(());
        }

        let _saving = locked(&self.saving_overrides);
        let overrides = self.live_settings().overrides().clone();
        let settings = locked(&self.listed_settings).clone();
        kvd_store::write_overrides(&self.config.data_dir, &overrides, &settings)
    }

    /// Stores the overrides after the configuration has replaced some of them. A full disk must not fail a start or a reload.
    pub(crate) fn save_overrides_or_warn(&self) {
        if let Err(error) = self.save_overrides() {
            warn!("an earlier value from CONFIG SET can return at the next start: {error:#}");
        }
    }

    pub(crate) fn live_settings(&self) -> MutexGuard<'_, LiveSettings> {
        locked(&self.live_settings)
    }

    /// Changes the live settings, and applies them to notifications, the slow log, the store and the memory budgets.
    pub(crate) fn change_settings(&self, change: impl FnOnce(&mut LiveSettings)) {
        // Hold the lock until the function returns, so that concurrent changes are applied everywhere in the same order.
        let mut settings = self.live_settings();
        change(&mut settings);

        let Values { memory, events, slow_log } = settings.current();
        *locked(&self.channels.events) = *events;
        self.activity.slow_log.set_settings(*slow_log);

        self.request_bytes_max.store(settings.inbound_bytes_max(), Ordering::Relaxed); // Relaxed: only a size
        CLIENTS.set_shared_bytes_max(settings.inbound_bytes_max());
        kvd_store::heap::change(|heap| {
            heap.memory_bytes_max = memory.bytes_max();
            heap.evicts = memory.policy != MemoryPolicy::Reject;
        });
        self.channels.mailboxes.set_memory_bytes_max(memory.bytes_max());
        if let Some(backend) = self.backend.get() {
            backend.set_memory(memory);
        }

        // Authentication changes only with a reload or a replicated entry, and this function runs after both.
        if let Some(member) = self.member() {
            let authentication = if self.auth.current().requires_auth() { "required" } else { "off" };
            member.cluster().set_shared_settings([("authentication".to_owned(), authentication.to_owned())]);
        }
    }

    /// Returns the size of the largest request that the limits allow.
    #[inline]
    pub(crate) fn request_bytes_max(&self) -> usize {
        self.request_bytes_max.load(Ordering::Relaxed) // Relaxed: the limit publishes no other data.
    }

    /// Returns the name of the durability policy.
    pub(crate) fn policy(&self) -> &'static str {
        self.backend.get().map_or(self.config.policy(), |backend| backend.info().durability_policy)
    }

    /// Returns the RESP port, or 0 if there is none.
    pub(crate) fn resp_port(&self) -> u16 {
        self.resp.iter().find_map(Address::tcp).map_or(0, |address| address.port())
    }

    pub(crate) fn set_state(&self, state: State) {
        self.state.store(state as u8, Ordering::Release); // Release: pairs with the load in `state`
    }

    pub(crate) fn state(&self) -> State {
        let state = self.state.load(Ordering::Acquire); // Acquire: pairs with the store in `set_state`
        [State::Loading, State::Ready]
            .into_iter()
            .find(|candidate| *candidate as u8 == state)
            .unwrap_or(State::Stopping)
    }

    /// Returns the number of open connections across all workers.
    pub(crate) fn connections_open(&self) -> usize {
        self.connections.iter().map(|connections| connections.open()).sum()
    }
}

/// Returns the configured schedule of backups, if any.
pub(crate) fn backup_schedule(config: &Config) -> Option<Arc<Schedule>> {
    config.backup.to.clone().map(|location| Schedule::new(location, config.backup.every, config.backup.keep))
}

/// Returns the host names by which clients may address the server without further configuration.
fn hosts(listen_hosts: &[String], tls: Option<&Tls>) -> Vec<String> {
    listen_hosts.iter().cloned().chain(tls.into_iter().flat_map(Tls::hosts)).collect()
}

impl WorkerState {
    pub(crate) fn new(index: usize, server: &Arc<ServerState>) -> WorkerState {
        let auth = Rc::new(server.auth.cache());
        let clock = Rc::new(Cell::new(Instant::now()));
        let recorder = Recorder::new(&server.activity, index);
        WorkerState {
            index,
            server: Arc::clone(server),
            auth,
            clock,
            recorder,
            allowance: Arc::default(),
            store: OnceCell::new(),
            problems: Cell::new(0),
            request_id_prefix: format!("{}-{index}-", server.request_id_prefix),
        }
    }

    /// Returns this thread's handle to the store, or `None` while the store is loading. A node's store exists before its
    /// replicas are loaded.
    #[inline]
    pub(crate) fn store(&self) -> Option<&Store> {
        self.store.get().or_else(|| self.create_store())
    }

    #[cold]
    fn create_store(&self) -> Option<&Store> {
        let backend = self.server.backend.get()?;
        let connections = &self.server.connections[self.index];
        Some(self.store.get_or_init(|| Store::new(self.index, connections, backend, &self.auth)))
    }

    /// Returns an ID for an error response that is unique across servers and restarts.
    pub(crate) fn next_problem_id(&self) -> String {
        self.problems.update(|number| number + 1);
        problem::request_id(&self.request_id_prefix, self.problems.get())
    }
}
