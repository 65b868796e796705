//! Connections from other members of the cluster: with questions of theirs, or with clients that they hand on.

use std::io::{self, ErrorKind};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select;
use kvd_cluster::{Duplex, Purpose, receive, send};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::sync::watch;

use super::caller::Caller;
use super::member::Member;
use super::partitions::Sessions;
use super::rest;
use super::shared::Shared;
use super::stream::{Accepted, Stream};
use super::timeouts::ConnectionTimer;

/// How long a member may take to prove that it is one.
const GREETING_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a member may be silent before the system asks whether it is there.
const SILENCE: Duration = Duration::from_secs(30);

/// Serves until either side ends it, or the server stops.
///
/// # Errors
/// The other side is no member, or the connection has failed.
pub(super) async fn serve(
    shared: Arc<Shared>,
    sessions: Rc<Sessions>,
    socket: Accepted,
    timer: Rc<ConnectionTimer>,
    mut stopping: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    // While the store is loading there is nothing to be asked: members ask again.
    let (Accepted::Tcp(socket), Some(member)) = (socket, shared.member()) else { return Ok(()) };
    SockRef::from(&socket).set_tcp_keepalive(&TcpKeepalive::new().with_time(SILENCE).with_interval(SILENCE))?;
    let accepting = member.links().accept(TcpStream::from_std(socket)?);
    let (purpose, incoming) = tokio::time::timeout(GREETING_TIMEOUT, accepting).await??;
    let stream = Stream::Tls(Box::new(incoming));
    match purpose {
        Purpose::Members => answer_until(member, stream, &timer, stopping.wait_for(|is_stopping| *is_stopping)).await,
        Purpose::Replicas(partition) => {
            // Without the replica the connection ends, and the other one asks again.
            let Some(replica) = shared.node().and_then(|node| node.replica(partition)) else { return Ok(()) };
            let (closed, stopped) = (pin!(replica.closed()), pin!(stopping.wait_for(|is_stopping| *is_stopping)));
            answer_until(replica.member(), stream, &timer, select(closed, stopped)).await
        }
        Purpose::Calls if shared.node().is_none() => Ok(()),
        Purpose::Calls => {
            timer.is_known();
            timer.request_begins();
            Ok(sessions.executor.router().serve(stream, stopping.wait_for(|is_stopping| *is_stopping)).await?)
        }
        Purpose::Rest(client) => {
            let caller = Caller::forwarded(client, &stream)?;
            rest::serve(Rc::clone(&sessions.rest), stream, caller, false, timer, stopping).await
        }
        Purpose::Resp(client) => {
            let caller = Caller::forwarded(client, &stream)?;
            sessions.resp.connection(stream, caller, timer, stopping).await;
            Ok(())
        }
    }
}

async fn answer_until(
    member: &Member,
    stream: Stream,
    timer: &ConnectionTimer,
    end: impl Future,
) -> anyhow::Result<()> {
    timer.is_known();
    // Between two questions any time may pass.
    timer.request_begins();
    tokio::select! {
        ended = answer(member, stream) => match ended {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(()),
            ended => Ok(ended?),
        },
        _ = end => Ok(()),
    }
}

async fn answer(member: &Member, mut stream: impl Duplex) -> io::Result<()> {
    loop {
        let question = receive(&mut stream, u32::MAX).await?;
        let answer = member.answer(question).await?;
        send(&mut stream, &answer).await?;
    }
}
