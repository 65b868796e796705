//! Serves connections from other cluster members, which carry Raft messages, RPCs or proxied clients.

use std::future::ready;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd as _;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use futures_util::future::LocalBoxFuture;
use kvd_cluster::{
    Client, EXPIRED_TERM, Incoming, KEEPALIVE, NodeRequest, Purpose, Sessions, no_replica, relay, rpc, serve_peer,
};
use kvd_store::{BatchResponse, Forwarded, ForwardedResponse, Member, Protocols, RespBatch, ScriptCommand, Store};
use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_rustls::server::TlsStream;
use tracing::debug;

use super::state::ServerState;
use crate::net::connection_info::ConnectionInfo;
use crate::net::listener::are_connections_short;
use crate::net::liveness::SILENCE_MAX;
use crate::net::stopping::stop_requested;
use crate::net::stream::{Accepted, ProxiedConnection, Stream, move_to_transport};
use crate::net::timeouts::ConnectionTimer;
use crate::net::transport::Transport;
use crate::{resp, rest};

/// The idle connections of other members may use at most the connection limit divided by this value.
const IDLE_SHARE: usize = 4;

/// How long a stopping server waits for another member to close an idle connection, which it does when the leader changes. A
/// session that it has just begun would otherwise have an unknown outcome.
const IDLE_STOP_TIMEOUT: Duration = Duration::from_millis(500);

/// One worker's services for both protocols.
pub(crate) struct Services {
    pub(crate) rest: rest::Service,
    pub(crate) resp: Rc<resp::Service>,
    /// Each connection that waits for its next proxied client holds a clone.
    pub(crate) idle: Rc<()>,
}

impl Protocols for Services {
    fn rest<'a>(&'a self, store: &'a Store, request: &'a Forwarded) -> LocalBoxFuture<'a, Option<ForwardedResponse>> {
        Box::pin(rest::serve_forwarded(&self.rest, store, request))
    }

    fn resp<'a>(&'a self, store: &'a Store, batch: &'a RespBatch) -> LocalBoxFuture<'a, Option<BatchResponse>> {
        (self.resp.run_batch)(&self.resp, store, batch, &[])
    }

    fn scripts(&self, command: ScriptCommand) -> bool {
        self.resp.shared.run_script_command(command)
    }
}

/// Serves a member's connection until either side closes it or the server stops. Fails if the peer cannot authenticate
/// as a member.
pub(crate) async fn serve(
    services: Rc<Services>,
    socket: Accepted,
    timer: Rc<ConnectionTimer>,
    mut stopping: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    let server = &services.rest.server;
    // Close the connection while the store is still loading. The other member will retry.
    let Accepted::Tcp(socket) = socket else { return Ok(()) };
    let Some(member) = server.member() else { return Ok(()) };

    let (purpose, incoming) = member.links().accept(TcpStream::from_std(socket)?).await?;

    if let Purpose::Members | Purpose::Replicas(_) | Purpose::Groups = purpose {
        timer.set_authenticated();
        // Exempt the connection from the idle timeout.
        timer.request_begins();
        // `serve_raft` replaces the descriptor, so the kernel must detect a vanished member. A live one always reads.
        timer.set_tcp_descriptor(None);
        kvd_platform::set_unacknowledged_timeout(incoming.get_ref().0, SILENCE_MAX)?;
        // Dropping the set aborts the task.
        let mut task = JoinSet::new();
        task.spawn_on(serve_raft(Arc::clone(server), purpose, incoming), member.runtime());
        return tokio::select! {
            Some(ended) = task.join_next() => match ended? {
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(()),
                ended => Ok(ended?),
            },
            _ = stopping.wait_for(|is_stopping| *is_stopping) => Ok(()),
        };
    }

    if purpose == Purpose::Node {
        timer.set_authenticated();
        timer.request_begins();
        let backend = server.backend.wait().await;
        return Ok(NodeRequest::serve(incoming, |request| backend.respond_to_node(request)).await?);
    }

    match purpose {
        Purpose::Relay(address) => {
            let is_member = member.cluster().members().iter().any(|other| other.address == address);
            anyhow::ensure!(is_member, "cannot relay a connection to {address}, because no member has that address");
            timer.set_authenticated();
            timer.request_begins();
            tokio::select! {
                ended = relay(incoming, &address) => Ok(ended?),
                _ = stopping.wait_for(|is_stopping| *is_stopping) => Ok(()),
            }
        }
        Purpose::Members | Purpose::Replicas(_) | Purpose::Groups | Purpose::Node => unreachable!("served above"),
        Purpose::Calls => {
            let Some(store) = services.rest.worker.store().filter(|store| store.partitions().is_some()) else {
                return Ok(());
            };
            timer.set_authenticated();
            timer.request_begins();
            let answer = |request: Vec<u8>| {
                let store = store.clone();
                let services = Rc::clone(&services);
                async move { store.serve_rpc(&request, &*services).await }
            };
            Ok(rpc::serve(incoming, answer, stopping.wait_for(|is_stopping| *is_stopping)).await?)
        }
        Purpose::Rest(ref client) | Purpose::Resp(ref client) => {
            let has_sessions = client.has_sessions == Some(true);
            // The other member gives up a silent connection in this time, and its blocked client must then not take a job.
            SockRef::from(incoming.get_ref().0).set_tcp_keepalive(&KEEPALIVE)?;

            let stream = Box::pin(move_to_transport(incoming, member.links().acceptor(), &timer)).await?;
            let transport = stream.get_ref().0.clone();
            let connection = ProxiedConnection { transport, sessions: Sessions::new(stream, has_sessions).into() };
            serve_clients(&services, member, purpose, Rc::new(connection), &timer, &stopping).await
        }
    }
}

/// Serves the clients that another member proxies on one connection in turn, starting with the one in `purpose`.
async fn serve_clients(
    services: &Services,
    member: &Member,
    mut purpose: Purpose,
    mut connection: Rc<ProxiedConnection>,
    timer: &Rc<ConnectionTimer>,
    stopping: &watch::Receiver<bool>,
) -> anyhow::Result<()> {
    loop {
        let stream = Stream::Proxied(Rc::clone(&connection));
        let served =
            connection.transport.drive(pin!(serve_client(services, member, purpose, stream, timer, stopping))).await;

        let Some(ProxiedConnection { transport, sessions }) = Rc::get_mut(&mut connection) else { return served };
        let sessions = sessions.get_mut();
        if !sessions.is_reusable() || *stopping.borrow() {
            return served;
        }
        if let Err(error) = served {
            debug!(%error, "a proxied session ended early");
        }

        let mut next = None;
        let waiting = async {
            next = next_client(services, sessions, timer, stopping).await?;
            io::Result::Ok(())
        };
        transport.drive(pin!(waiting)).await?;

        let Some(next) = next else { return Ok(()) };
        purpose = next;
        timer.restart(services.rest.worker.auth.requires_auth());
    }
}

/// Serves one proxied client, with no state of any earlier one.
async fn serve_client(
    services: &Services,
    member: &Member,
    purpose: Purpose,
    stream: Stream,
    timer: &Rc<ConnectionTimer>,
    stopping: &watch::Receiver<bool>,
) -> anyhow::Result<()> {
    match purpose {
        Purpose::Rest(client) => {
            // A connection without a term may only read, or change this member. It comes from a member that reports on the
            // others, or from one of 0.6 that has not applied its feature level and must send its writes again.
            let term = client.term.or(Some(EXPIRED_TERM));
            let client = Client { term, ..client };
            let client = services.rest.client_state(ConnectionInfo::forwarded(client, &stream)?, timer, false);
            member.cluster().confine(term, pin!(rest::serve(&services.rest, stream, &client, stopping))).await
        }
        Purpose::Resp(client) => {
            let info = ConnectionInfo::forwarded(client, &stream)?;
            let serving = pin!(resp::serve(&services.resp, stream, &info, timer, stopping));
            Ok(member.cluster().confine(info.term, serving).await?)
        }
        other => bail!("expected the session of a client, found {other:?}"),
    }
}

/// Ends a client's session, and waits for the next client. Returns `None` if the connection must close instead.
async fn next_client(
    services: &Services,
    sessions: &mut Sessions<TlsStream<Transport>>,
    timer: &ConnectionTimer,
    stopping: &watch::Receiver<bool>,
) -> io::Result<Option<Purpose>> {
    // Only the other member closes an idle connection for its age, because it may be sending a request at any moment.
    timer.rests();
    tokio::select! {
        finished = sessions.finish() => finished?,
        () = stop_requested(stopping) => return Ok(None),
    }

    let server = &services.rest.server;
    let idle_max = (server.config.limits.connections_max / IDLE_SHARE).div_ceil(server.connections.len());
    if !timer.is_reusable() || are_connections_short() || Rc::strong_count(&services.idle) > idle_max {
        return Ok(None);
    }

    let _idle = Rc::clone(&services.idle);
    let stopped = async {
        stop_requested(stopping).await;
        tokio::time::sleep(IDLE_STOP_TIMEOUT).await;
    };
    tokio::select! {
        biased;
        purpose = sessions.accept() => purpose.map(Some),
        () = stopped => Ok(None),
    }
}

/// Serves Raft requests on the cluster's threads, so that a worker that is busy with clients does not delay heartbeats.
async fn serve_raft(server: Arc<ServerState>, purpose: Purpose, mut stream: Incoming) -> io::Result<()> {
    // A socket is polled by the runtime that registered it. Move it to this runtime by registering a duplicate of its
    // file descriptor.
    let socket = stream.get_mut().0;
    *socket = TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?;

    if purpose == Purpose::Groups {
        return server.backend.wait().await.host().ok_or(ErrorKind::Unsupported)?.serve(stream).await;
    }

    let partition = if let Purpose::Replicas(partition) = purpose { Some(partition) } else { None };
    let handle = move |request| match server.backend.get().and_then(|backend| backend.raft_group(partition)) {
        Some(cluster) => cluster.handle_request(request),
        // Keep the connection open even if the replica is closed. Otherwise the other node would keep reconnecting and
        // repeating the handshake until the replica is reopened.
        None => Box::pin(ready(no_replica())),
    };
    serve_peer(stream, &handle).await
}
