//! Where connections come in: listens, and hands each socket to the worker with the fewest. Knows of what is spoken on them
//! only the name. One listener with a count for each worker shares connections evenly; `SO_REUSEPORT` would go by a hash of the
//! client's port.

use std::future::pending;
use std::io::{self, ErrorKind};
use std::iter::repeat;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use futures_util::future::select_all;
use socket2::SockRef;
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::Semaphore;
use tracing::{debug, warn};

use super::stream::Accepted;
use super::unix_socket;
use super::worker::{Incoming, Protocol, Workers};
use crate::config::{Address, Config};
use crate::socket_path::SocketPath;

/// Connections the system holds for us while we are busy.
pub(crate) const BACKLOG: u32 = 1024;

/// What the system holds for a connection beyond what is on its way, in bytes. Without it that is up to 4 MiB for each client
/// that does not read, which no limit of ours counts. What is on its way it holds as ever, so no transfer is slower.
const UNSENT_BYTES_MAX: u32 = 128 << 10;

/// How long to wait when the system has no more file descriptors: until one is freed there is nothing to be done.
const OUT_OF_FILES_PAUSE: Duration = Duration::from_millis(100);

/// Who may open the private socket: the server's user, and root.
const PRIVATE_MODE: u32 = 0o600;

/// How often it is told that connections can't be accepted.
const TOLD_EVERY: Duration = Duration::from_secs(60);

/// Names the address in the error of a failed bind.
#[derive(Debug, thiserror::Error)]
#[error("can't listen on {0}")]
pub(crate) struct CannotListen(pub(crate) Address);

/// Names the address in the error of a failed name lookup.
#[derive(Debug, thiserror::Error)]
#[error("can't resolve {0}")]
pub(super) struct Unresolved(String);

/// The sockets that are listened on, and what is spoken there.
pub(super) struct Listeners(Vec<(Listener, Protocol)>);

enum Listener {
    Tcp(TcpListener),
    /// Clients have to use TLS.
    Tls(TcpListener),
    Unix(unix_socket::Listener),
}

impl Listeners {
    /// Listens where the server's owner asks it, whatever the addresses are like. A file system without sockets is none to end
    /// for: then the owner goes by an address as others do.
    pub(super) async fn bind_private(path: &Path) -> Listeners {
        let bound = async { unix_socket::Listener::bind(SocketPath::new(path)?, PRIVATE_MODE, BACKLOG).await };
        match bound.await {
            Ok(listener) => Listeners(vec![(Listener::Unix(listener), Protocol::Private)]),
            Err(error) => {
                let path = path.display();
                warn!(
                    "`kvd status` and `kvd reload` ask at the first address, for there is no socket {path}: {error:#}"
                );
                Listeners(Vec::new())
            }
        }
    }

    /// Listens where other members of the cluster reach this one, on every address that the name has.
    ///
    /// # Errors
    /// The name is unknown, or the address can't be listened on.
    pub(super) async fn bind_peers(address: &str) -> anyhow::Result<Listeners> {
        let found = tokio::net::lookup_host(address).await.with_context(|| Unresolved(address.to_owned()))?;
        let bind = |address| Ok((Listener::Tcp(bind_tcp(address, Protocol::Peer)?), Protocol::Peer));
        found.map(bind).collect::<anyhow::Result<_>>().map(Listeners)
    }

    /// None.
    pub(super) fn nowhere() -> Listeners {
        Listeners(Vec::new())
    }

    /// Listens on all addresses of the configuration, or on none.
    ///
    /// # Errors
    /// Names the address that can't be listened on.
    pub(super) async fn bind(config: &Config) -> anyhow::Result<Listeners> {
        let (rest, resp) =
            (config.listen.iter().zip(repeat(Protocol::Rest)), config.resp.iter().zip(repeat(Protocol::Resp)));
        let mut listeners = Vec::new();
        for (address, protocol) in rest.chain(resp) {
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

    /// The addresses of a protocol, with the ports that the system chose for port 0.
    pub(super) fn addresses(&self, protocol: Protocol) -> anyhow::Result<Vec<Address>> {
        let listeners = self.0.iter().filter(|(_, spoken)| *spoken == protocol);
        listeners.map(|(listener, _)| listener.address().context("asking for the address listened on")).collect()
    }

    /// Accepts connections until the future is dropped; at most `connections_max` are open at a time, further ones wait.
    ///
    /// Returns only when a worker is gone, which no server survives.
    pub(super) async fn accept(mut self, workers: &Workers, connections_max: usize) -> anyhow::Error {
        if self.0.is_empty() {
            return pending().await;
        }
        let mut failures = Failures::default();
        let permits = Arc::new(Semaphore::new(connections_max.min(Semaphore::MAX_PERMITS)));
        loop {
            // One for whoever comes next, wherever that is: a listener that nobody calls keeps none from the others.
            let permit = Arc::clone(&permits).acquire_owned().await.expect("the semaphore is never closed");
            let accepts = self.0.iter().map(|(listener, _)| Box::pin(listener.accept()));
            let (accepted, index, _) = select_all(accepts).await;
            let protocol = self.0[index].1;
            // The next one begins behind it, so that all have their turn.
            self.0.rotate_left(index + 1);
            match accepted {
                Ok(socket) => {
                    if let Err(error) = workers.hand_over(Incoming { socket, protocol, permit }) {
                        return error;
                    }
                }
                Err(error) if is_of_the_connection(&error) => {}
                Err(error) => {
                    if let Some(times) = failures.add(Instant::now()) {
                        warn!(%error, times, "connections can't be accepted: new ones wait, those that are open go on");
                    }
                    tokio::time::sleep(OUT_OF_FILES_PAUSE).await;
                }
            }
        }
    }
}

/// Failures to accept a connection. Each is followed by the next until the system has file descriptors again, so they are told
/// together.
#[derive(Default)]
struct Failures {
    /// Since the last line.
    untold: u64,
    told: Option<Instant>,
}

impl Failures {
    /// One more. Returns how many are to be told: the first at once, then once a minute all since the last line.
    fn add(&mut self, now: Instant) -> Option<u64> {
        self.untold += 1;
        if self.told.is_some_and(|told| now.duration_since(told) < TOLD_EVERY) {
            return None;
        }
        self.told = Some(now);
        Some(std::mem::take(&mut self.untold))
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

    /// A socket that no longer belongs to this thread's runtime.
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
    // Without it, answers to pipelined requests wait 40 ms for the client's acknowledgement.
    socket.set_nodelay(true)?;
    socket.into_std()
}

fn bind_tcp(address: SocketAddr, protocol: Protocol) -> anyhow::Result<TcpListener> {
    let listen = || {
        let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        // A port whose last owner left connections in TIME_WAIT is free all the same.
        socket.set_reuseaddr(true)?;
        // Connections have it from the socket that accepts them. Some sandboxes refuse it, and it only saves memory.
        if let Err(error) = SockRef::from(&socket).set_tcp_notsent_lowat(UNSENT_BYTES_MAX) {
            debug!(%error, "the system sets no bound on what it holds for clients that don't read");
        }
        socket.bind(address)?;
        socket.listen(BACKLOG)
    };
    let remedy = match protocol {
        Protocol::Resp => "choose another --resp (`--resp off` for none)",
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

/// Whether only the one connection failed, before we saw it.
fn is_of_the_connection(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::ConnectionAborted
            | ErrorKind::ConnectionReset
            | ErrorKind::ConnectionRefused
            | ErrorKind::NotConnected
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_are_told_at_once_and_then_once_a_minute_with_their_number() {
        let (mut failures, begin) = (Failures::default(), Instant::now());
        // Ten a second, for three minutes and a bit.
        let lines: Vec<(u64, u64)> = (0..1_850)
            .filter_map(|n| failures.add(begin + n * OUT_OF_FILES_PAUSE).map(|times| (u64::from(n) / 10, times)))
            .collect();
        assert_eq!(lines, [(0, 1), (60, 600), (120, 600), (180, 600)]);
        // After a quiet hour the next one is told at once.
        assert_eq!(failures.add(begin + 60 * TOLD_EVERY), Some(50));
    }
}
