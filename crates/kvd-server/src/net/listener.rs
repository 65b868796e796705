//! Accepts connections and assigns each to a worker that has the fewest. A single acceptor balances connections
//! evenly, whereas `SO_REUSEPORT` would distribute them by a hash of the client's port.

use std::future::pending;
use std::io::{self, ErrorKind};
use std::iter::repeat;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use futures_util::future::select_all;
use kvd_config::{Address, Config};
use kvd_store::RepeatedFailure;
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::{debug, warn};

use super::liveness;
use super::socket_path::SocketPath;
use super::stream::{Accepted, Protocol};
use super::unix_socket;

/// The length of the kernel's queue of pending connections.
pub const BACKLOG: u32 = 1024;

/// The limit on unsent data that the kernel buffers per connection (`TCP_NOTSENT_LOWAT`). Without it, each client that
/// stops reading can hold up to 4 MiB that no kvd limit counts. Data in flight is not limited, so throughput is
/// unaffected.
const UNSENT_BYTES_MAX: u32 = 128 << 10;

/// The pause before accepting again when the process is out of file descriptors.
const OUT_OF_FILES_PAUSE: Duration = Duration::from_millis(100);

/// Only the server's user and root may open the private socket.
const PRIVATE_MODE: u32 = 0o600;

/// The number of acceptors that have reached their limit on connections.
static FULL_ACCEPTORS: AtomicUsize = AtomicUsize::new(0);

/// Returns whether new clients must wait until a connection closes.
pub(crate) fn are_connections_short() -> bool {
    FULL_ACCEPTORS.load(Ordering::Relaxed) > 0 // Relaxed: only a count
}

/// A guard that counts an acceptor as full.
struct FullAcceptor;

impl FullAcceptor {
    fn new() -> FullAcceptor {
        FULL_ACCEPTORS.fetch_add(1, Ordering::Relaxed); // Relaxed: only a count
        FullAcceptor
    }
}

impl Drop for FullAcceptor {
    fn drop(&mut self) {
        FULL_ACCEPTORS.fetch_sub(1, Ordering::Relaxed); // Relaxed: only a count
    }
}

/// The error context for a failed bind, which identifies the listen address.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {0}")]
pub struct CannotListen(pub Address);

/// The error context for a failed DNS lookup, which identifies the address.
#[derive(Debug, thiserror::Error)]
#[error("cannot resolve {0}")]
pub(crate) struct Unresolved(String);

/// An accepted connection that is being passed to a worker.
pub(crate) struct NewConnection {
    pub(crate) socket: Accepted,
    pub(crate) protocol: Protocol,
    /// A slot in the connection limit, released when the connection closes.
    pub(crate) permit: OwnedSemaphorePermit,
}

/// The listening sockets and their protocols.
#[derive(Default)]
pub(crate) struct Listeners(Vec<(Listener, Protocol)>);

enum Listener {
    Tcp(TcpListener),
    Tls(TcpListener),
    Unix(unix_socket::Listener),
}

impl Listeners {
    /// Listens on the private socket, which the owner's `kvd` commands use regardless of the configured addresses. A
    /// failure is not fatal, because some file systems do not support sockets. The commands then use a regular address.
    pub(crate) async fn bind_private(path: &Path) -> Listeners {
        let bound = async { unix_socket::Listener::bind(SocketPath::new(path)?, PRIVATE_MODE, BACKLOG).await };
        match bound.await {
            Ok(listener) => Listeners(vec![(Listener::Unix(listener), Protocol::Private)]),
            Err(error) => {
                let path = path.display();
                warn!(
                    "`kvd status` and `kvd reload` will use the first listen address, because the socket {path} \
                     cannot be created: {error:#}"
                );
                Listeners::default()
            }
        }
    }

    /// Listens for other cluster members on every address that `address` resolves to.
    pub(crate) async fn bind_peers(address: &str) -> anyhow::Result<Listeners> {
        let found = tokio::net::lookup_host(address).await.with_context(|| Unresolved(address.to_owned()))?;
        let bind = |address| Ok((Listener::Tcp(bind_tcp(address, Protocol::Peer)?), Protocol::Peer));
        found.map(bind).collect::<anyhow::Result<_>>().map(Listeners)
    }

    /// Listens on all configured addresses. If one fails, none stays open.
    pub(crate) async fn bind(config: &Config) -> anyhow::Result<Listeners> {
        let rest = config.listen.iter().zip(repeat(Protocol::Rest));
        let resp = config.resp.iter().zip(repeat(Protocol::Resp));
        let sentinel = config.sentinel.listen.iter().zip(repeat(Protocol::Sentinel));

        let mut listeners = Vec::new();
        for (address, protocol) in rest.chain(resp).chain(sentinel) {
            let listener = match address {
                Address::Tcp(address) => Listener::Tcp(bind_tcp(*address, protocol)?),
                Address::Tls(address) => Listener::Tls(bind_tcp(*address, protocol)?),
                Address::Unix(path) => {
                    let bound = unix_socket::Listener::bind(SocketPath::as_written(path), config.socket_mode, BACKLOG);
                    let bound = bound.await;
                    Listener::Unix(bound.with_context(|| CannotListen(address.clone()))?)
                }
            };
            listeners.push((listener, protocol));
        }
        Ok(Listeners(listeners))
    }

    /// Returns the bound addresses of a protocol, with port 0 replaced by the assigned port.
    pub(crate) fn addresses(&self, protocol: Protocol) -> anyhow::Result<Vec<Address>> {
        let listeners = self.0.iter().filter(|(_, served)| *served == protocol);
        listeners.map(|(listener, _)| listener.address().context("cannot get the listen address")).collect()
    }

    /// Accepts connections until the future is dropped. At most `connections_max` are open at a time, and further
    /// clients wait.
    ///
    /// Returns only if `assign` fails because a worker has died, which is fatal for the server.
    pub(crate) async fn accept(
        mut self,
        assign: impl Fn(NewConnection) -> anyhow::Result<()>,
        connections_max: usize,
    ) -> anyhow::Error {
        if self.0.is_empty() {
            return pending().await;
        }

        let mut failures = RepeatedFailure::default();
        let permits = Arc::new(Semaphore::new(connections_max.min(Semaphore::MAX_PERMITS)));
        loop {
            // Take one permit for all listeners, so that an idle listener does not withhold a permit from the others.
            let full = (permits.available_permits() == 0).then(FullAcceptor::new);
            let permit = Arc::clone(&permits).acquire_owned().await.expect("the semaphore is never closed");
            drop(full);

            let accepts = self.0.iter().map(|(listener, _)| Box::pin(listener.accept()));
            let (accepted, index, _) = select_all(accepts).await;
            let protocol = self.0[index].1;
            // Rotate the listeners so that none is starved.
            self.0.rotate_left(index + 1);

            match accepted {
                Ok(socket) => {
                    if let Err(error) = assign(NewConnection { socket, protocol, permit }) {
                        return error;
                    }
                }
                Err(error) if is_connection_error(&error) => {}
                Err(error) => {
                    if let Some(times) = failures.add(Instant::now()) {
                        warn!(%error, times, "cannot accept connections: new clients must wait, and open connections \
                             are unaffected");
                    }
                    tokio::time::sleep(OUT_OF_FILES_PAUSE).await;
                }
            }
        }
    }
}

impl Listener {
    fn address(&self) -> io::Result<Address> {
        match self {
            Listener::Tcp(listener) => listener.local_addr().map(Address::Tcp),
            Listener::Tls(listener) => listener.local_addr().map(Address::Tls),
            Listener::Unix(listener) => Ok(Address::Unix(listener.path().to_owned())),
        }
    }

    /// Accepts a connection and detaches it from this thread's runtime.
    async fn accept(&self) -> io::Result<Accepted> {
        match self {
            Listener::Tcp(listener) => accept_tcp(listener).await.map(Accepted::Tcp),
            Listener::Tls(listener) => accept_tcp(listener).await.map(Accepted::Tls),
            Listener::Unix(listener) => listener.accept().await.map(Accepted::Unix),
        }
    }
}

async fn accept_tcp(listener: &TcpListener) -> io::Result<std::net::TcpStream> {
    let (socket, _) = listener.accept().await?;
    // Without TCP_NODELAY, responses to pipelined requests wait 40 ms for the client's delayed ACK.
    // macOS rejects the option if the connection has been reset, as the probes of other members are.
    socket.set_nodelay(true).map_err(|error| io::Error::new(ErrorKind::ConnectionAborted, error))?;
    socket.into_std()
}

fn bind_tcp(address: SocketAddr, protocol: Protocol) -> anyhow::Result<TcpListener> {
    let listen = || {
        let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        // Allow binding while connections of a previous process are in TIME_WAIT.
        socket.set_reuseaddr(true)?;
        // Accepted connections inherit this option. It only saves memory and some sandboxes reject it, so a failure is
        // not fatal.
        if let Err(error) = kvd_platform::limit_unsent_bytes(&socket, UNSENT_BYTES_MAX) {
            debug!(%error, "cannot limit the kernel's send buffer for slow clients");
        }
        if let Err(error) = liveness::enable_keepalive(&socket) {
            warn!(%error, %address, "cannot turn on TCP keepalive: the connections of vanished clients can stay open");
        }
        socket.bind(address)?;
        socket.listen(BACKLOG)
    };

    let remedy = match protocol {
        Protocol::Resp => "choose another --resp address, or disable the Redis protocol with `--resp off`",
        Protocol::Sentinel => "choose another --sentinel address",
        Protocol::Peer => {
            "a new member can choose another --cluster, but an existing member needs the address that it joined with"
        }
        Protocol::Rest | Protocol::Private => "choose another --listen",
    };
    let explained = |error: io::Error| match error.kind() {
        ErrorKind::AddrInUse => {
            io::Error::new(error.kind(), format!("it is in use by another kvd or another program; {remedy}"))
        }
        _ => error,
    };
    listen().map_err(explained).context(CannotListen(Address::Tcp(address)))
}

/// Returns whether an accept error affects only that one connection.
fn is_connection_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::ConnectionAborted
            | ErrorKind::ConnectionReset
            | ErrorKind::ConnectionRefused
            | ErrorKind::NotConnected
    )
}
