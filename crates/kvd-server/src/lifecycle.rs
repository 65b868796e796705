//! Starts the server, runs it until it is asked to stop, and shuts it down gracefully. The caller loads the configuration and
//! handles daemonization.

use std::cell::Cell;
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, select_all};
use kvd_cluster::OnEntries;
use kvd_config::MemoryPolicy;
use kvd_config::{Address, Config};
use kvd_store::heap::{self, HeapSettings};
use kvd_store::{
    Auth, Backend, Departure, End, FileChanges, OpenHooks, PARTITIONS_DIR, blocking, expects_cluster, has_data,
    may_succeed_later, resume_rejoin,
};
use tokio::runtime::Runtime;
use tracing::{info, warn};

use crate::net::listener::Listeners;
use crate::net::stream::Protocol;
use crate::net::tls::Tls;
use crate::network_wait;
use crate::reloading::{self, Supervisor};
use crate::shutdown::{self, Signals};
use crate::state::{ServerState, State};
use crate::worker::Workers;
use crate::{backup, status};

/// The file descriptors reserved for everything except connections: listeners, the log and runtimes.
pub const OTHER_FILES: u64 = 64;

/// The connection limit of the private socket.
const PRIVATE_CONNECTIONS_MAX: usize = 16;

/// Information about a server that has become ready.
pub struct Started {
    /// The REST addresses, with their actual ports.
    pub listen: Vec<Address>,
    /// The RESP addresses, with their actual ports. Empty if RESP is off.
    pub resp: Vec<Address>,
    /// The Sentinel addresses, with their actual ports. Empty if Sentinel discovery is off.
    pub sentinel: Vec<Address>,
    /// The name of the durability policy.
    pub policy: &'static str,
    /// The number of keys loaded.
    pub keys: u64,
    /// Warnings from loading, such as damage that recovery repaired.
    pub warnings: Vec<String>,
}

/// A callback for loading progress messages. It may be called from any thread, and is dropped when loading is complete.
pub type Show = Box<dyn Fn(&str) + Send + Sync>;

type SharedShow = Arc<dyn Fn(&str) + Send + Sync>;

/// Accepts connections while it is polled, and completes only if that fails.
type Accepting<'a> = LocalBoxFuture<'a, anyhow::Error>;

/// Runs the server until it is asked to stop, then shuts it down gracefully.
///
/// `private` is the path of the owner's socket. `ready` is called inside the server's runtime once the store is loaded
/// and all addresses are bound. The configuration can be reloaded from then on.
pub fn run(
    config: &Config,
    private: &Path,
    supervisor: &impl Supervisor,
    show: Show,
    ready: impl FnOnce(&Started),
) -> anyhow::Result<End> {
    backup::check_backup_location(config)?;
    let rejoining = resume_rejoin(config)?;
    let keeps_trying = rejoining.is_some() || !config.cluster.nodes.is_empty();

    let config = rejoining.as_ref().unwrap_or(config);
    start_heap(config)?;
    let ended = new_runtime()?.block_on(serve(config, private, supervisor, show, ready));
    match ended {
        Err(error) if keeps_trying && may_succeed_later(&error) => {
            warn!("{error:#}. Retrying");
            Ok(End::Restart)
        }
        ended => ended,
    }
}

fn start_heap(config: &Config) -> anyhow::Result<()> {
    // A joining server only learns later whether it is a node, so assume that it is.
    let may_join = !config.cluster.join.is_empty() || !config.cluster.nodes.is_empty();
    let may_be_node = config.data_dir.join(PARTITIONS_DIR).exists() || may_join && !has_data(&config.data_dir);
    heap::start(HeapSettings {
        memory_bytes_max: config.memory.bytes_max(),
        evicts: config.memory.policy != MemoryPolicy::Reject,
        workers: config.workers,
        is_member: expects_cluster(config),
        is_partitioned: may_be_node,
    })
}

fn new_runtime() -> anyhow::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().context("cannot start the async runtime")
}

async fn serve(
    config: &Config,
    private: &Path,
    supervisor: &impl Supervisor,
    show: Show,
    ready: impl FnOnce(&Started),
) -> anyhow::Result<End> {
    let mut signals = Signals::new()?;
    // Install the SIGHUP handler now, or the signal would kill a server that is still loading.
    let hangup = shutdown::hangup()?;

    let listeners = tokio::select! {
        listeners = network_wait::bind_clients(config, &*show) => listeners?,
        reason = signals.stop() => {
            info!(reason, "stopped before listening: nothing was changed");
            return Ok(End::Stopped);
        }
    };
    let private = Listeners::bind_private(private).await;
    let listen = listeners.addresses(Protocol::Rest)?;
    let resp = listeners.addresses(Protocol::Resp)?;
    let sentinel = listeners.addresses(Protocol::Sentinel)?;

    let (reload_requests, reloads) = tokio::sync::mpsc::unbounded_channel();
    let files = FileChanges::new(config);
    let credentials = FileChanges::new(config);
    let server = Arc::new(ServerState::new(config, &listen, &resp, &sentinel, reload_requests)?);
    let workers = Workers::start(config.workers, &server)?;
    let mut accepting = accept_clients(listeners, private, &workers, config);

    // Load the store while the workers already serve, so that probes can report the progress.
    let show = also_show_in_probes(show, Arc::clone(&server));
    let Some(backend) = load_store(&server, &show, &mut signals, &mut accepting).await? else {
        return Ok(End::Stopped);
    };
    let config = &backend.config;
    let peers = match bind_peers(config, &server, &show, &mut signals, &mut accepting).await {
        Ok(Some(peers)) => peers,
        ended => return backend.close(ended.map(drop)).map(|()| End::Stopped),
    };

    let accepting_peers = peers.accept(|connection| workers.assign(connection), connections_max(config)).boxed_local();
    let maintaining = backend.maintain(&server.client_addresses).boxed_local();
    let mut running = Running { server: &server, backend, accepting, accepting_peers, maintaining };
    if let Some(next) = running.enter_cluster(show, credentials, &mut signals).await.transpose() {
        drop(running);
        let next = next.and_then(|departure| departure.prepare(config, backend.member()));
        return stop(next, workers, backend, config.stop_timeout, &server, &mut signals).await;
    }

    server.set_state(State::Ready);
    server.became_ready.notify_one();
    let keys = backend.local_stats().keys;
    let warnings = backend.warnings.clone();
    ready(&Started { listen, resp, sentinel, policy: server.policy(), keys, warnings });

    let stop_timeout = Cell::new(config.stop_timeout);
    let reloading = reloading::serve(supervisor, hangup, reloads, &server, &stop_timeout, files);
    let next = running.until_stopped(supervisor, reloading, &mut signals).await;
    stop(next, workers, backend, stop_timeout.get(), &server, &mut signals).await
}

fn accept_clients<'a>(public: Listeners, private: Listeners, workers: &'a Workers, config: &Config) -> Accepting<'a> {
    let assign = |connection| workers.assign(connection);
    // The private socket has its own limit, so that clients cannot lock the owner out.
    let accepting = [
        public.accept(assign, connections_max(config)).boxed_local(),
        private.accept(assign, PRIVATE_CONNECTIONS_MAX).boxed_local(),
    ];
    select_all(accepting).map(|(error, ..)| error).boxed_local()
}

fn also_show_in_probes(show: Show, server: Arc<ServerState>) -> SharedShow {
    Arc::new(move |progress| {
        show(progress);
        server.set_progress(progress);
    })
}

/// Loads the store and starts its threads. Returns `None` if the server is asked to stop first.
async fn load_store<'s>(
    server: &'s Arc<ServerState>,
    show: &SharedShow,
    signals: &mut Signals,
    accepting: &mut Accepting<'_>,
) -> anyhow::Result<Option<&'s Backend>> {
    let backend = tokio::select! {
        opened = blocking::detached({
            let server = Arc::clone(server);
            let show = Arc::clone(show);
            move || open_store(&server, &*show)
        })? => opened??,
        reason = stop_requested(signals, server) => {
            info!(reason, "stopped while loading: nothing was changed");
            return Ok(None);
        }
        error = accepting => return Err(error),
    };

    heap::change(|heap| {
        heap.is_member = backend.member().is_some();
        heap.is_partitioned = backend.is_partitioned();
    });
    assert!(server.backend.set(backend).is_ok(), "the store is opened once");
    let backend = server.backend.wait().await;

    // Apply the memory settings to the store, because the cluster may have overridden them while the store was loading.
    server.change_settings(|_| {});
    server.save_overrides_or_warn();
    backend.start_threads(&backend.config)?;
    info!(prefix = %server.request_id_prefix, "chose the prefix of request IDs");
    Ok(Some(backend))
}

/// Binds the address for other members. Returns `None` if the server is asked to stop first.
async fn bind_peers(
    config: &Config,
    server: &ServerState,
    show: &SharedShow,
    signals: &mut Signals,
    accepting: &mut Accepting<'_>,
) -> anyhow::Result<Option<Listeners>> {
    tokio::select! {
        peers = network_wait::bind_peers(config, server, &**show) => peers.map(Some),
        reason = stop_requested(signals, server) => {
            info!(reason, "stopped before listening for other members");
            Ok(None)
        }
        error = accepting => Err(error),
    }
}

/// A server whose store is loaded, with the futures that its main thread must keep polling.
struct Running<'a> {
    server: &'a ServerState,
    backend: &'a Backend,
    accepting: Accepting<'a>,
    accepting_peers: Accepting<'a>,
    maintaining: LocalBoxFuture<'a, Infallible>,
}

impl Running<'_> {
    /// Waits until the server has entered its cluster, if it has one. Returns a departure if it must leave instead.
    async fn enter_cluster(
        &mut self,
        show: SharedShow,
        credentials: FileChanges,
        signals: &mut Signals,
    ) -> anyhow::Result<Option<Departure>> {
        tokio::select! {
            entered = self.backend.enter_cluster(&self.server.resp, show) => entered,
            never = &mut self.maintaining => match never {},
            never = reloading::while_starting(self.server, credentials) => match never {},
            reason = stop_requested(signals, self.server) => Err(anyhow!("stopped before joining the cluster ({reason})")),
            error = &mut self.accepting_peers => Err(error),
            error = &mut self.accepting => Err(error),
        }
    }

    /// Serves until the server must stop or restart. Then it closes the listeners and transfers any leadership.
    async fn until_stopped(
        self,
        supervisor: &impl Supervisor,
        reloading: impl Future<Output = Infallible>,
        signals: &mut Signals,
    ) -> anyhow::Result<End> {
        let Running { server, backend, mut accepting, mut accepting_peers, maintaining } = self;
        let next = tokio::select! {
            reason = stop_requested(signals, server) => {
                info!(reason, "stopping: refusing new connections and finishing requests in flight");
                Ok(End::Stopped)
            }
            error = &mut accepting => Err(error),
            error = &mut accepting_peers => Err(error),
            departure = backend.departure() => departure.prepare(&backend.config, backend.member()),
            never = reloading => match never {},
            never = maintaining => match never {},
            never = status::take_samples(server, backend) => match never {},
        };

        drop(accepting);
        if !matches!(next, Ok(End::Restart)) {
            supervisor.stopping();
        }
        // Keep accepting connections from other members during the leadership transfer, because the next leader may
        // need one to request this member's vote.
        tokio::select! {
            () = backend.transfer_leadership() => {}
            error = accepting_peers => warn!("{error:#}"),
        }
        next
    }
}

fn open_store(server: &Arc<ServerState>, show: &(dyn Fn(&str) + Sync)) -> anyhow::Result<Backend> {
    let config = &restore_overrides(server)?;
    let weak = Arc::downgrade(server);
    let on_entries: OnEntries = Box::new(move |entries| {
        // Upgrading the weak reference fails only after the server has stopped.
        if let Some(server) = weak.upgrade() {
            server.auth.apply_replicated(entries);
            server.override_settings(entries);
        }
    });

    let wait_for_network = &|runtime: &Runtime| runtime.block_on(network_wait::before_joining(config, show));
    Backend::open(config, OpenHooks { buffers: &kvd_store::BUFFERS, show, on_entries, wait_for_network })
}

/// Applies the stored settings from CONFIG SET, and returns the configuration with which to load the store.
fn restore_overrides(server: &ServerState) -> anyhow::Result<Config> {
    let mut config = server.config.clone();
    // A joining server takes its overrides from the cluster.
    if !config.cluster.join.is_empty() || !config.cluster.nodes.is_empty() {
        return Ok(config);
    }

    let entries = kvd_store::read_overrides(&config)?;
    server.override_settings(&entries);
    let settings = server.live_settings();
    for (name, value) in settings.overrides() {
        info!("{name} is {value:?}, because CONFIG SET overrides the configuration");
    }

    // CONFIG SET can also lower the limit below the size of the data.
    if kvd_store::overrides_memory(&entries) {
        config.memory = settings.current().memory.clone();
        config.loading_bytes_max = config.oversized_bytes_max().max(config.memory.bytes_max());
    }
    Ok(config)
}

/// Drains the workers and closes the store. Returns `next` unless that fails.
async fn stop(
    next: anyhow::Result<End>,
    workers: Workers,
    backend: &Backend,
    timeout: Duration,
    server: &ServerState,
    signals: &mut Signals,
) -> anyhow::Result<End> {
    server.set_state(State::Stopping);
    backend.begin_shutdown();
    let drained = drain(workers, timeout, signals).await;

    let (end, served) = match (next, drained) {
        (Ok(End::Stopped), drained) => (End::Stopped, drained),
        (next, drained) => {
            if let Err(error) = drained {
                warn!("{error:#}");
            }
            (End::Restart, next.map(drop))
        }
    };

    // Close the store even if serving failed, so that acknowledged writes reach the disk.
    backend.close(served).map(|()| end)
}

/// Checks that the configured token file and TLS certificate are usable.
pub fn check_files(config: &Config) -> anyhow::Result<()> {
    let hosts: Vec<_> = Tls::new(config)?.iter().flat_map(Tls::hosts).collect();
    Auth::new(&hosts, config).map(drop)
}

/// Checks that the configured client addresses, and the address `peers` for other members, can be bound.
pub fn check_addresses(config: &Config, peers: Option<&str>) -> anyhow::Result<()> {
    new_runtime()?.block_on(async {
        let _clients = Listeners::bind(config).await?;
        if let Some(peers) = peers {
            Listeners::bind_peers(peers).await?;
        }
        Ok(())
    })
}

/// Returns the TLS certificate warnings that a server with this configuration would log at startup.
pub fn certificate_warnings(config: &Config) -> Vec<String> {
    // Ignore unusable TLS files here, because the server reports those errors when it starts.
    Tls::new(config).ok().flatten().map(|tls| tls.warnings).unwrap_or_default()
}

/// Waits for a stop signal or a SHUTDOWN command, and returns its name.
async fn stop_requested(signals: &mut Signals, server: &ServerState) -> &'static str {
    tokio::select! {
        reason = signals.stop() => reason,
        () = server.stop_requests.notified() => "SHUTDOWN",
    }
}

/// Waits for requests in flight to finish. A second stop signal ends the wait.
async fn drain(workers: Workers, timeout: Duration, signals: &mut Signals) -> anyhow::Result<()> {
    tokio::select! {
        drained = workers.drain(timeout) => drained,
        reason = signals.stop() => bail!("received a second stop signal ({reason}): aborted the requests in flight"),
    }
}

/// Returns the configured connection limit, capped by the open file limit.
fn connections_max(config: &Config) -> usize {
    let configured = config.limits.connections_max;
    let allowed = match shutdown::raise_open_files_limit() {
        Ok(limit) => usize::try_from(limit.saturating_sub(OTHER_FILES)).unwrap_or(usize::MAX).max(1),
        Err(error) => {
            warn!(%error, "cannot determine the open file limit");
            return configured;
        }
    };
    if allowed < configured {
        warn!(allowed, configured, "the open file limit is too low for limits.connections_max");
    }
    configured.min(allowed)
}
