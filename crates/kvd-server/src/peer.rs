//! Serves connections from other cluster members, which carry Raft messages, RPCs or proxied clients.

use std::future::ready;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd as _;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use kvd_cluster::{Client, EXPIRED_TERM, Incoming, NodeRequest, Purpose, no_replica, rpc, serve_peer};
use kvd_store::{BatchResponse, Forwarded, ForwardedResponse, Protocols, RespBatch, ScriptCommand, Store};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::state::ServerState;
use crate::net::connection_info::ConnectionInfo;
use crate::net::liveness::SILENCE_MAX;
use crate::net::stream::{Accepted, Stream};
use crate::net::timeouts::ConnectionTimer;
use crate::{resp, rest};

/// One worker's services for both protocols.
pub(crate) struct Services {
    pub(crate) rest: rest::Service,
    pub(crate) resp: Rc<resp::Service>,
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
        Purpose::Rest(client) => {
            // A connection without a term may only read, or change this member. It comes from a member that reports on the
            // others, or from one of 0.6 that has not applied its feature level and must send its writes again.
            let term = client.term.or(Some(EXPIRED_TERM));
            let client = Client { term, ..client };
            let stream = Box::pin(Stream::from_tls(incoming, member.links().acceptor(), &timer)).await?;
            let transport = stream.transport().clone();
            let client = services.rest.client_state(ConnectionInfo::forwarded(client, &stream)?, &timer, false);
            let serving = pin!(rest::serve(&services.rest, stream, &client, &stopping));
            transport.drive(pin!(member.cluster().confine(term, serving))).await
        }
        Purpose::Resp(client) => {
            let stream = Box::pin(Stream::from_tls(incoming, member.links().acceptor(), &timer)).await?;
            let transport = stream.transport().clone();
            let info = ConnectionInfo::forwarded(client, &stream)?;
            let serving = pin!(resp::serve(&services.resp, stream, &info, &timer, &stopping));
            Ok(transport.drive(pin!(member.cluster().confine(info.term, serving))).await?)
        }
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
