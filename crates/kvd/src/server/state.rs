//! The state shared by all threads: the store, limits, the process state, and the counters for /v1/stats and /v1/info.
//! Each replica of a partition has its own instance, which shares the `Arc` fields with its node.

use std::sync::atomic::{AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use kvd_cluster::Tokens as Agreed;
use kvd_engine::Buffers;
use kvd_resp::lcs::TABLE_BYTES_MAX;
use kvd_types::{Limits, Revision};
use kvd_wire::rest::reads::Reads;
use tokio::sync::Semaphore;
use tokio::sync::mpsc::UnboundedSender;

use super::authenticate::Authenticator;
use super::body::Budget;
use super::current::Current;
use super::failures::AuthFailures;
use super::member::Member;
use super::memory_settings::MemorySettings;
use super::outbound::Outbound;
use super::partitions::{Node, Partition};
use super::reloading::ReloadResponder;
use super::resources::Resources;
use super::resp::{Channels, Clients};
use super::resp::{ContentionQueue, Scripts, Threads};
use super::rest::routed::Bindings;
use super::throttle::PriorityLock;
use super::tls::Tls;
use super::transactions::Transactions;
use crate::daemon::CLUSTER;
use kvd_config::{Address, Config, ReadsDefault, Script};

/// The state shared by all threads of one server.
pub(super) struct ServerState {
    /// The store and the server's controls. Client requests must access them through `authorize`.
    pub(super) resources: Resources,
    /// The name of the durability policy.
    policy: &'static str,
    /// The connected RESP clients.
    pub(super) clients: Clients,
    /// The pub/sub subscriptions of RESP clients.
    pub(super) channels: Channels,
    /// The transactions opened through this node, and the partition of each.
    pub(super) bindings: Bindings,
    /// The limits of scripts.
    pub(super) script: Script,
    /// The script cache.
    pub(super) scripts: Arc<Scripts>,
    /// The thread pool for scripts and other slow jobs.
    pub(super) threads: Arc<Threads>,
    /// Gives priority to jobs that conflict repeatedly.
    pub(super) contention: ContentionQueue,
    /// The RESP listeners, with the ports that they are bound to.
    pub(super) resp: Vec<Address>,
    /// The limits on requests.
    pub(super) limits: Limits,
    /// The limits for RESP requests, which allow more keys by default.
    pub(super) resp_limits: Limits,
    /// The memory limit and policy. A replica does not use them, because its node assigns it a share.
    memory: Mutex<MemorySettings>,
    pub(super) authenticator: Arc<Current<Authenticator>>,
    /// The cluster's replicated token changes. The lock also serializes updates of `authenticator`.
    pub(super) replicated_tokens: Mutex<Agreed>,
    /// Counts failed authentications.
    pub(super) failures: AuthFailures,
    /// The TLS configuration, or `None` if no listener uses TLS.
    pub(super) tls: Current<Option<Tls>>,
    /// The REST listen addresses, which are always valid in a Host header.
    own_hosts: Vec<String>,
    /// The memory used by request and response bodies. It counts towards the store's memory limit.
    pub(super) buffers: Buffers,
    /// The memory budget for request bodies.
    pub(super) inbound: Arc<Budget>,
    /// The memory budget for large responses.
    pub(super) outbound: Arc<Outbound>,
    /// The memory budget for LCS comparisons, one permit per byte. A comparison waits if too little is free.
    pub(super) comparisons: Arc<Semaphore>,
    /// The TTL of keys that are set without one.
    pub(super) default_ttl_ms: Option<u64>,
    /// The default consistency level of reads.
    pub(super) reads: Reads,
    /// The longest delay between a key's expiry and its removal during the last sweep, in milliseconds.
    expiry_lag_ms: AtomicU64,
    /// The number of open connections per worker.
    pub(super) connections: Box<[Connections]>,
    pub(super) started: Instant,
    state: AtomicU8,
    /// Set if this state belongs to a replica.
    pub(super) partition: Option<Partition>,
    /// Held during a snapshot, so that the replicas of a node take snapshots one at a time.
    pub(super) snapshot_lock: Arc<PriorityLock>,
}

/// One worker's connection count, on its own cache line.
#[derive(Default)]
#[repr(align(64))]
pub(super) struct Connections(AtomicUsize);

const LOADING: u8 = 0;
const READY: u8 = 1;
const STOPPING: u8 = 2;

/// The server's state as reported to readiness probes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Loading,
    Ready,
    Stopping,
}

impl ServerState {
    pub(super) fn new(
        config: &Config,
        listen: &[Address],
        resp: &[Address],
        reload_askers: UnboundedSender<ReloadResponder>,
    ) -> anyhow::Result<ServerState> {
        let buffers = Buffers::default();
        let transactions = Transactions::new(&config.limits, config.memory.max, buffers.clone());
        let tls = Tls::new(config)?;
        tls.iter().for_each(Tls::log_warnings);
        let own_hosts: Vec<_> = listen.iter().filter_map(Address::tcp).map(|address| address.to_string()).collect();
        Ok(ServerState {
            resources: Resources::new(transactions, reload_askers),
            policy: config.policy(),
            clients: Clients::default(),
            channels: Channels::new(config),
            bindings: Bindings::default(),
            script: config.script,
            scripts: Arc::default(),
            threads: Arc::default(),
            contention: ContentionQueue::default(),
            resp: resp.to_vec(),
            limits: config.limits.clone(),
            resp_limits: config.resp_limits.clone(),
            memory: Mutex::new(MemorySettings::new(config)),
            authenticator: Arc::new(Current::new(Authenticator::new(
                &own_hosts,
                tls.as_ref(),
                config,
                &Agreed::default(),
            )?)),
            replicated_tokens: Mutex::default(),
            tls: Current::new(tls),
            failures: AuthFailures::default(),
            own_hosts,
            inbound: Arc::new(Budget::new(config.limits.inbound_bytes_max, config.workers, buffers.clone())),
            outbound: Outbound::new(config.memory.max, buffers.clone()),
            comparisons: Arc::new(Semaphore::new(TABLE_BYTES_MAX)),
            buffers,
            default_ttl_ms: config.default_ttl_ms,
            reads: match config.cluster.reads {
                ReadsDefault::Linearizable => Reads::Linearizable,
                ReadsDefault::Lease => Reads::Lease,
                ReadsDefault::Local => Reads::Local(Revision(0)),
            },
            expiry_lag_ms: AtomicU64::new(0),
            connections: (0..config.workers).map(|_| Connections::default()).collect(),
            started: Instant::now(),
            state: AtomicU8::new(LOADING),
            partition: None,
            snapshot_lock: Arc::default(),
        })
    }

    /// Creates the state for a replica on this node, before its store is opened. Clients never connect to a replica
    /// directly.
    pub(super) fn for_replica(&self, config: &Config, partition: Partition) -> ServerState {
        let buffers = Buffers::default();
        let share = config.memory.max.map(|max| max / usize::from(partition.of.count()));
        let transactions = Transactions::new(&self.limits, share, buffers.clone());
        ServerState {
            resources: Resources::new(transactions, self.resources.reload_requests.clone()),
            policy: self.policy,
            clients: Clients::default(),
            channels: Channels::new(config),
            bindings: Bindings::default(),
            script: self.script,
            scripts: Arc::clone(&self.scripts),
            threads: Arc::clone(&self.threads),
            contention: ContentionQueue::default(),
            resp: self.resp.clone(),
            limits: self.limits.clone(),
            resp_limits: self.resp_limits.clone(),
            memory: Mutex::new(MemorySettings::new(config)),
            authenticator: Arc::clone(&self.authenticator),
            replicated_tokens: Mutex::default(),
            tls: Current::new(None),
            failures: AuthFailures::default(),
            own_hosts: Vec::new(),
            inbound: Arc::clone(&self.inbound),
            outbound: Arc::clone(&self.outbound),
            comparisons: Arc::clone(&self.comparisons),
            buffers,
            default_ttl_ms: self.default_ttl_ms,
            reads: self.reads,
            expiry_lag_ms: AtomicU64::new(0),
            connections: Box::default(),
            started: self.started,
            state: AtomicU8::new(LOADING),
            partition: Some(partition),
            snapshot_lock: Arc::clone(&self.snapshot_lock),
        }
    }

    /// Applies the settings of a reloaded configuration that can change at runtime. Changes nothing if a host, the
    /// token file or the certificate is invalid.
    pub(super) fn adopt(&self, config: &Config) -> anyhow::Result<()> {
        let tls = Tls::new(config)?;
        if let (Some(new), Some(current)) = (&tls, &*self.tls.newest()) {
            new.check_replaces(current)?;
        }
        let agreed = self.replicated_tokens.lock().unwrap_or_else(PoisonError::into_inner);
        self.authenticator.set(Authenticator::new(&self.own_hosts, tls.as_ref(), config, &agreed)?);
        drop(agreed);
        tls.iter().for_each(Tls::log_warnings);
        self.tls.set(tls);
        self.change_memory(|settings| settings.reload(config, self.member().is_some()));
        if let Some(member) = self.member() {
            // Update only `memory.max`, because the other cluster-wide settings need a restart to change.
            let reloaded = config.shared_settings.clone().into_iter().filter(|(name, _)| name == "memory.max");
            member.cluster().set_shared_settings(reloaded);
        }
        Ok(())
    }

    /// Applies the settings in `entries` that were overridden with CONFIG SET.
    pub(super) fn override_settings(&self, entries: &Agreed) {
        self.channels.agree(entries);
        self.change_memory(|settings| settings.adopt(entries));
    }

    pub(super) fn memory_settings(&self) -> MutexGuard<'_, MemorySettings> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the memory settings, and applies them to the store and to all budgets that derive from them.
    pub(super) fn change_memory(&self, change: impl FnOnce(&mut MemorySettings)) {
        // Hold the lock until the function returns, so that concurrent changes are applied to all budgets in the same
        // order.
        let mut settings = self.memory_settings();
        change(&mut settings);
        let memory = settings.current();
        self.inbound.set_bytes_max(settings.inbound_bytes_max());
        self.outbound.set_memory_max(memory.max);
        self.channels.set_memory_bytes_max(memory.bytes_max());
        self.resources.transactions.set_memory_bytes_max(memory.max);
        let Some(engine) = self.resources.loaded() else { return };
        let before = engine.memory_limit().map_or(u64::MAX, |(max, _)| max);
        engine.set_memory_policy(super::memory_settings::engine_policy(memory.policy));
        engine.set_memory_limit(memory.bytes_max());
        if memory.bytes_max() < before {
            self.resources.snapshots.limit_is_lowered();
        }
    }

    /// Returns the name of the durability policy.
    pub(super) fn policy(&self) -> &'static str {
        if self.member().is_some() { CLUSTER } else { self.policy }
    }

    /// Returns this server's cluster member, or `None` while loading and on a standalone server.
    #[inline]
    pub(super) fn member(&self) -> Option<&Member> {
        self.resources.member()
    }

    /// Returns this server's node, or `None` while loading, without partitions, and for a replica.
    #[inline]
    pub(super) fn node(&self) -> Option<&Arc<Node>> {
        self.resources.node()
    }

    /// Records how late the last sweep removed expired keys.
    pub(super) fn set_expiry_lag_ms(&self, lag_ms: u64) {
        self.expiry_lag_ms.store(lag_ms, Ordering::Relaxed); // Relaxed: the metric publishes no other data.
    }

    /// Returns how late the last sweep removed expired keys.
    pub(super) fn expiry_lag_ms(&self) -> u64 {
        self.expiry_lag_ms.load(Ordering::Relaxed) // Relaxed: the metric publishes no other data.
    }

    /// Returns the RESP port, or 0 if there is none.
    pub(super) fn resp_port(&self) -> u16 {
        self.resp.iter().find_map(Address::tcp).map_or(0, |address| address.port())
    }

    /// Returns the store's epoch, which differs between stores and between runs of an in-memory server.
    pub(super) fn epoch(&self) -> String {
        self.resources.loaded().map_or_else(|| "loading".to_owned(), |engine| engine.epoch().to_string())
    }

    pub(super) fn set_ready(&self) {
        // Release: pairs with the load in `state`.
        self.state.store(READY, Ordering::Release);
    }

    pub(super) fn set_stopping(&self) {
        // Release: pairs with the load in `state`.
        self.state.store(STOPPING, Ordering::Release);
    }

    pub(super) fn state(&self) -> State {
        // Acquire: pairs with the atomic stores in `set_ready` and `set_stopping`.
        match self.state.load(Ordering::Acquire) {
            LOADING => State::Loading,
            READY => State::Ready,
            _ => State::Stopping,
        }
    }

    /// Returns the number of open connections across all workers.
    pub(super) fn connections_open(&self) -> usize {
        self.connections.iter().map(Connections::open).sum()
    }

    /// Returns the index of the worker with the fewest open connections.
    pub(super) fn least_loaded(&self) -> usize {
        let loads = self.connections.iter().map(Connections::open).enumerate();
        loads.min_by_key(|(_, open)| *open).map_or(0, |(worker, _)| worker)
    }
}

impl Connections {
    pub(super) fn opened(&self) {
        self.0.fetch_add(1, Ordering::Relaxed); // Relaxed: the count publishes no other data.
    }

    pub(super) fn closed(&self) {
        self.0.fetch_sub(1, Ordering::Relaxed); // Relaxed: the count publishes no other data.
    }

    pub(super) fn open(&self) -> usize {
        self.0.load(Ordering::Relaxed) // Relaxed: the count publishes no other data.
    }
}
