//! The running server: the store, one worker thread per core, the listeners, and graceful shutdown. The caller loads
//! the configuration and handles daemonization.

mod authenticate;
mod authorize;
mod background;
mod blocking;
mod body;
mod certificate;
mod clock;
mod cluster_secret;
mod connection_info;
mod current;
mod delete_prefix;
mod departure;
mod execute;
mod export;
mod failures;
mod flusher;
mod group_commit;
mod health;
mod http_client;
mod import;
mod listener;
mod member;
mod member_store;
mod memory_settings;
mod network_wait;
mod outbound;
mod partitions;
mod peers;
mod rejoin;
mod relay;
mod reloading;
mod resources;
mod resp;
mod rest;
mod shutdown;
mod snapshots;
mod state;
mod status;
mod stopping;
mod store;
mod stream;
mod threads;
mod throttle;
mod timeouts;
mod tls;
mod tokens;
mod transactions;
mod unix_socket;
mod visibility_wait;
mod watch;
mod watch_guard;
mod worker;
mod write_output;

use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use futures_util::FutureExt as _;
use futures_util::future::select_all;
use kvd_cluster::Tokens as Agreed;
use tracing::{info, warn};

pub(crate) use self::authorize::AUDIT;
pub(crate) use self::cluster_secret::links_with_secret;
pub(crate) use self::listener::{BACKLOG, CannotListen};
pub(crate) use self::member::SECRET_FILE;
pub(crate) use self::member_store::{init_cluster, recover, secret_file};
pub(crate) use self::partitions::{
    PARTITIONS_DIR, init_first_node as found_partitions, replica_epoch, replica_is_whole,
};

use self::authenticate::Authenticator;
use self::departure::{Departure, REMOVED};
use self::listener::Listeners;
use self::shutdown::Signals;
use self::state::ServerState;
use self::threads::Threads;
use self::tls::Tls;
use self::worker::{Protocol, Workers};
use crate::daemon::Instance;
use crate::notify;
use crate::reload::Reload;
use kvd_config::{Address, Config};

/// The file descriptors reserved for everything except connections: listeners, the log and runtimes.
pub(crate) const OTHER_FILES: u64 = 64;

/// The connection limit of the private socket.
const PRIVATE_CONNECTIONS_MAX: usize = 16;

/// Information about a server that has become ready.
pub(crate) struct Started {
    /// The REST addresses, with their actual ports.
    pub(crate) listen: Vec<Address>,
    /// The RESP addresses, with their actual ports. Empty if RESP is off.
    pub(crate) resp: Vec<Address>,
    /// The name of the durability policy.
    pub(crate) policy: &'static str,
    /// The number of keys loaded.
    pub(crate) keys: u64,
    /// Warnings from loading, such as damage that recovery repaired.
    pub(crate) warnings: Vec<String>,
}

/// The action that the caller must take after the server has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// Exit.
    Stopped,
    /// Start the server again, to load the leader's snapshot or to rejoin the cluster.
    Restart,
}

/// A callback for loading progress messages. It may be called from any thread, and is dropped when loading is complete.
pub(crate) type Show = Box<dyn Fn(&str) + Send + Sync>;

/// Runs the server until it is asked to stop, then shuts it down gracefully.
///
/// `private` is the path of the owner's socket. `ready` is called inside the server's runtime once the store is loaded
/// and all addresses are bound. The configuration can be reloaded from then on.
pub(crate) fn run(
    config: &Config,
    private: &Path,
    reload: &Reload,
    show: Show,
    ready: impl FnOnce(&Started),
) -> anyhow::Result<End> {
    let Some(rejoining) = rejoin::resume(config)? else { return serve(config, private, reload, show, ready) };
    match serve(&rejoining, private, reload, show, ready) {
        Err(error) if rejoin::may_succeed_later(&error) => {
            warn!("{error:#}. Retrying");
            Ok(End::Restart)
        }
        ended => ended,
    }
}

fn serve(
    config: &Config,
    private: &Path,
    reload: &Reload,
    show: Show,
    ready: impl FnOnce(&Started),
) -> anyhow::Result<End> {
    // Huge pages must be disabled before the first thread starts. A joining server only learns later whether it is a
    // node, so assume that it is.
    let may_be_node = config.data_dir.join(PARTITIONS_DIR).exists()
        || !config.cluster.join.is_empty() && !Instance::new(&config.data_dir).has_data();
    if may_be_node {
        partitions::avoid_huge_pages(true);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context(
        "cannot start the \
         async runtime",
    )?;
    runtime.block_on(async {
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
        let (listen, resp) = (listeners.addresses(Protocol::Rest)?, listeners.addresses(Protocol::Resp)?);
        let (askers, asking) = tokio::sync::mpsc::unbounded_channel();
        let shared = Arc::new(ServerState::new(config, &listen, &resp, askers)?);
        let workers = Workers::start(config.workers, &shared)?;
        // The private socket has its own limit, so that clients cannot lock the owner out.
        let accepting = [
            listeners.accept(&workers, connections_max(config)).boxed_local(),
            private.accept(&workers, PRIVATE_CONNECTIONS_MAX).boxed_local(),
        ];
        let mut accepting = select_all(accepting);

        // Load the store while the workers already serve, so that probes can report the progress.
        let show: Arc<dyn Fn(&str) + Send + Sync> = show.into();
        let opened = tokio::select! {
            opened = detached({
                let (config, shared, show) = (config.clone(), Arc::clone(&shared), Arc::clone(&show));
                move || store::open(&config, &shared, &*show)
            })? => opened??,
            reason = stop_requested(&mut signals, &shared) => {
                info!(reason, "stopped while loading: nothing was changed");
                return Ok(End::Stopped);
            }
            (error, ..) = &mut accepting => return Err(error),
        };
        let (keys, warnings) = (opened.loaded.keys, opened.warnings.clone());
        if may_be_node != opened.node.is_some() {
            partitions::avoid_huge_pages(opened.node.is_some());
        }
        shared.resources.set_opened(opened);
        // Apply the memory settings to the store, because the cluster may have overridden them while the store was
        // loading.
        shared.change_memory(|_| {});
        let threads = Threads::start(&shared, config.durability)?;
        let peers = tokio::select! {
            peers = network_wait::bind_peers(config, &shared, &*show) => peers,
            reason = stop_requested(&mut signals, &shared) => {
                info!(reason, "stopped before listening for other members");
                return threads.stop(&shared, Ok(())).map(|()| End::Stopped);
            }
            (error, ..) = &mut accepting => Err(error),
        };
        let peers = match peers {
            Ok(peers) => peers,
            Err(error) => return threads.stop(&shared, Err(error)).map(|()| End::Stopped),
        };
        let mut meeting = peers.accept(&workers, connections_max(config)).boxed_local();
        let entered = tokio::select! {
            entered = enter_cluster(config, &shared, show) => entered,
            reason = stop_requested(&mut signals, &shared) => Err(anyhow!("stopped before joining the cluster \
                 ({reason})")),
            error = &mut meeting => Err(error),
            (error, ..) = &mut accepting => Err(error),
        };
        if let Some(next) = entered.transpose() {
            drop((accepting, meeting));
            let next = next.and_then(|departure| departure.prepare(config, &shared));
            return stop(next, workers, threads, config.stop_timeout, &shared, &mut signals).await;
        }
        shared.set_ready();
        // Count the keys again, because a cluster member may have received more data from the leader since loading.
        let keys = match shared.node() {
            Some(node) => node.stats(&shared).keys,
            None => shared.member().map_or(keys, |_| shared.resources.opened().engine.stats().totals.keys),
        };
        ready(&Started { listen, resp, policy: shared.policy(), keys, warnings });
        let stop_timeout = Cell::new(config.stop_timeout);
        let next = tokio::select! {
            reason = stop_requested(&mut signals, &shared) => {
                info!(reason, "stopping: refusing new connections and finishing requests in flight");
                Ok(End::Stopped)
            }
            (error, ..) = &mut accepting => Err(error),
            error = &mut meeting => Err(error),
            departure = Departure::of(&shared) => departure.prepare(config, &shared),
            never = reloading::serve(reload, hangup, asking, &shared, &stop_timeout) => match never {},
        };
        drop(accepting);
        if !matches!(next, Ok(End::Restart)) {
            notify::stopping();
        }
        // Keep accepting connections from other members during the leadership transfer, because the next leader may
        // need one to request this member's vote.
        tokio::select! {
            () = transfer_leadership(&shared) => {}
            error = meeting => warn!("{error:#}"),
        }
        stop(next, workers, threads, stop_timeout.get(), &shared, &mut signals).await
    })
}

async fn transfer_leadership(shared: &ServerState) {
    if let Some(node) = shared.node() {
        node.transfer_leadership().await;
    }
    if let Some(member) = shared.member() {
        member.transfer_leadership().await;
    }
}

/// Drains the workers and closes the store. Returns `next` unless that fails.
async fn stop(
    next: anyhow::Result<End>,
    workers: Workers,
    threads: Threads,
    timeout: Duration,
    shared: &ServerState,
    signals: &mut Signals,
) -> anyhow::Result<End> {
    let drained = drain(workers, timeout, shared, signals).await;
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
    threads.stop(shared, served).map(|()| end)
}

/// Completes startup in a cluster. A node opens its replicas, a joining member becomes a voter, and every member waits
/// for contact with the others. Returns the event that interrupted this, if any.
async fn enter_cluster(
    config: &Config,
    shared: &Arc<ServerState>,
    show: Arc<dyn Fn(&str) + Send + Sync>,
) -> anyhow::Result<Option<Departure>> {
    match shared.node() {
        Some(node) => {
            let (opening, beside) = (Arc::clone(node), Arc::clone(shared));
            detached(move || opening.open(&beside, &*show))?.await??;
            node.start(shared);
        }
        None => drop(show),
    }
    let Some(member) = shared.member() else { return Ok(None) };
    let entering = async {
        if !config.cluster.join.is_empty() {
            let entered = member.join_as_voter(&member.address(config)?, &config.cluster.join).await;
            entered.context("this server has the cluster's data, but is not a member yet")?;
            rejoin::finish(config)?;
        }
        member.wait_until_counted().await;
        if let Some(node) = shared.node() {
            node.become_ready().await;
        }
        Ok(None)
    };
    tokio::select! {
        biased;
        departure = Departure::of(shared) => match departure {
            Departure::Removed => bail!(REMOVED),
            departure => Ok(Some(departure)),
        },
        entered = entering => entered,
    }
}

/// Checks that the configured token file and TLS certificate are usable.
pub(crate) fn check_files(config: &Config) -> anyhow::Result<()> {
    let tls = Tls::new(config)?;
    Authenticator::new(&[], tls.as_ref(), config, &Agreed::default()).map(drop)
}

/// Returns the TLS certificate warnings that a server with this configuration would log at startup.
pub(crate) fn certificate_warnings(config: &Config) -> Vec<String> {
    // Ignore unusable TLS files here, because the server reports those errors when it starts.
    Tls::new(config).ok().flatten().map(|tls| tls.warnings).unwrap_or_default()
}

/// Waits for a stop signal or a SHUTDOWN command, and returns its name.
async fn stop_requested(signals: &mut Signals, shared: &ServerState) -> &'static str {
    tokio::select! {
        reason = signals.stop() => reason,
        () = shared.resources.stop_requested() => "SHUTDOWN",
    }
}

/// Waits for requests in flight to finish. A second stop signal ends the wait.
async fn drain(workers: Workers, timeout: Duration, shared: &ServerState, signals: &mut Signals) -> anyhow::Result<()> {
    shared.set_stopping();
    shared.resources.opened().engine.end_watches();
    if let Some(member) = shared.member() {
        member.end_watches();
    }
    shared.resources.snapshots.end_waiting();
    tokio::select! {
        drained = workers.drain(timeout) => drained,
        reason = signals.stop() => bail!("received a second stop signal ({reason}): aborted the requests in flight"),
    }
}

/// Runs `work` on a thread that shutdown does not wait for. The outer error means that the thread could not start, and
/// the inner error that it panicked.
fn detached<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> anyhow::Result<impl Future<Output = anyhow::Result<T>>> {
    let (done, result) = tokio::sync::oneshot::channel();
    let work = move || {
        // The receiver is gone if the server was stopped in the meantime.
        let _ = done.send(work());
    };
    std::thread::Builder::new().name("kvd-loading".into()).spawn(work).context("cannot start a thread")?;
    Ok(async move { result.await.context("a thread panicked") })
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
