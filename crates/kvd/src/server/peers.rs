//! Serves connections from other cluster members, which carry Raft messages, RPCs or proxied clients.

use std::io::{self, ErrorKind};
use std::os::fd::AsFd as _;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use kvd_cluster::{Incoming, Purpose, no_replica, receive, send};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::connection_info::ConnectionInfo;
use super::partitions::Sessions;
use super::rest;
use super::state::ServerState;
use super::stream::{Accepted, Stream};
use super::timeouts::ConnectionTimer;

/// The idle time before TCP keepalive probes start, and the interval between them.
const SILENCE: Duration = Duration::from_secs(30);

/// Serves a member's connection until either side closes it or the server stops. Fails if the peer cannot authenticate
/// as a member.
pub(super) async fn serve(
    shared: Arc<ServerState>,
    sessions: Rc<Sessions>,
    socket: Accepted,
    timer: Rc<ConnectionTimer>,
    mut stopping: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    // Close the connection while the store is still loading. The other member will retry.
    let (Accepted::Tcp(socket), Some(member)) = (socket, shared.member()) else { return Ok(()) };
    SockRef::from(&socket).set_tcp_keepalive(&TcpKeepalive::new().with_time(SILENCE).with_interval(SILENCE))?;
    let (purpose, incoming) = member.links().accept(TcpStream::from_std(socket)?).await?;
    if let Purpose::Members | Purpose::Replicas(_) = purpose {
        timer.set_authenticated();
        // Exempt the connection from the idle timeout.
        timer.request_begins();
        // Dropping the set aborts the task.
        let mut task = JoinSet::new();
        task.spawn_on(serve_raft(Arc::clone(&shared), purpose, incoming), member.runtime());
        return tokio::select! {
            Some(ended) = task.join_next() => match ended? {
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(()),
                ended => Ok(ended?),
            },
            _ = stopping.wait_for(|is_stopping| *is_stopping) => Ok(()),
        };
    }
    let stream = Stream::Tls(Box::new(incoming));
    match purpose {
        Purpose::Members | Purpose::Replicas(_) => unreachable!("served above"),
        Purpose::Calls if shared.node().is_none() => Ok(()),
        Purpose::Calls => {
            timer.set_authenticated();
            timer.request_begins();
            Ok(sessions.executor.router().serve(stream, stopping.wait_for(|is_stopping| *is_stopping)).await?)
        }
        Purpose::Rest(client) => {
            let caller = ConnectionInfo::forwarded(client, &stream)?;
            rest::serve(Rc::clone(&sessions.rest), stream, caller, false, timer, stopping).await
        }
        Purpose::Resp(client) => {
            let caller = ConnectionInfo::forwarded(client, &stream)?;
            sessions.resp.connection(stream, caller, timer, stopping).await;
            Ok(())
        }
    }
}

/// Serves Raft requests on the cluster's threads, so that a worker that is busy with clients does not delay heartbeats.
async fn serve_raft(shared: Arc<ServerState>, purpose: Purpose, mut stream: Incoming) -> io::Result<()> {
    // A socket is polled by the runtime that registered it. Move it to this runtime by registering a duplicate of its
    // file descriptor.
    let socket = stream.get_mut().0;
    *socket = TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
    loop {
        let request = receive(&mut stream, u32::MAX).await?;
        // Keep the connection open even if the replica is closed. Otherwise the other node would keep reconnecting and
        // repeating the handshake until the replica is reopened.
        let cluster = match purpose {
            Purpose::Replicas(partition) => shared
                .node()
                .and_then(|node| node.replica(partition))
                .map(|replica| Arc::clone(replica.member().cluster())),
            _ => shared.member().map(|member| Arc::clone(member.cluster())),
        };
        let response = match cluster {
            Some(cluster) => cluster.handle_request(request).await,
            None => no_replica(),
        };
        send(&mut stream, &response).await?;
    }
}
