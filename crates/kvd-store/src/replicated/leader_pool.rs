//! A follower's idle connections to the leader, which all workers share.
//!
//! A request on a dead connection has an unknown outcome, whereas a failure to connect can be retried. A connection is therefore
//! reused only while its keepalive probes are answered and the leader's heartbeats arrive.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::sync::Mutex;
use std::time::Duration;

use kvd_cluster::{KEEPALIVE, Outgoing, Peer, Purpose, Sessions};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tracing::debug;

use crate::util::locked;

/// The limits on the number of idle connections, and on the time for which each is kept.
const IDLE_MAX: usize = 512;
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

const IDLE_KEEPALIVE: TcpKeepalive = TcpKeepalive::new().with_time(Duration::from_secs(1));

/// The leader to which a client's requests are forwarded.
#[derive(Clone, PartialEq, Eq)]
pub struct Destination {
    pub peer: Peer,
    /// The term that the requests carry.
    pub term: u64,
}

/// The idle connections, oldest first.
#[derive(Default)]
pub(super) struct LeaderPool(Mutex<VecDeque<Idle>>);

struct Idle {
    destination: Destination,
    sessions: Box<Sessions<Outgoing>>,
    /// Closed when the connection expires. Dropping it ends the task that waits for that.
    expiry: oneshot::Sender<()>,
}

impl LeaderPool {
    /// Begins a session on the most recently used connection to `destination` that still works.
    pub(super) async fn take(&self, destination: &Destination, purpose: &Purpose) -> Option<Box<Sessions<Outgoing>>> {
        loop {
            let mut idle = locked(&self.0).pop_back()?;
            if idle.destination == *destination {
                match begin(&mut idle.sessions, purpose).await {
                    Ok(()) => return Some(idle.sessions),
                    Err(error) => debug!(%error, "an idle connection to the leader has failed"),
                }
            }
        }
    }

    /// Ends a connection's session, and keeps the connection until it is taken, it expires or the leader changes.
    pub(super) async fn recycle(
        &self,
        destination: Destination,
        mut sessions: Box<Sessions<Outgoing>>,
        leader_changed: impl Future<Output = ()>,
    ) -> io::Result<()> {
        sessions.finish().await?;
        sessions.wait_ready().await?;
        SockRef::from(sessions.get_ref().get_ref().0).set_tcp_keepalive(&IDLE_KEEPALIVE)?;

        let (expiry, taken) = oneshot::channel();
        {
            let mut pool = locked(&self.0);
            if pool.len() == IDLE_MAX {
                pool.pop_front();
            }
            pool.push_back(Idle { destination, sessions, expiry });
        }

        tokio::select! {
            _ = taken => return Ok(()),
            () = tokio::time::sleep(IDLE_TIMEOUT) => {}
            () = leader_changed => {}
        }
        locked(&self.0).retain(|idle| !idle.expiry.is_closed());
        Ok(())
    }
}

/// Checks an idle connection, moves it to this thread's runtime, and begins a session.
async fn begin(sessions: &mut Sessions<Outgoing>, purpose: &Purpose) -> io::Result<()> {
    let socket = sessions.get_mut().get_mut().0;
    // The leader sends nothing on an idle connection, so any input is its end.
    match SockRef::from(&*socket).peek(&mut [MaybeUninit::uninit()]) {
        Err(error) if error.kind() == ErrorKind::WouldBlock => {}
        peeked => return peeked.and(Err(ErrorKind::UnexpectedEof.into())),
    }
    if kvd_platform::unanswered(socket.as_raw_fd()).is_some_and(|unanswered| unanswered.attempts > 0) {
        return Err(ErrorKind::TimedOut.into());
    }

    SockRef::from(&*socket).set_tcp_keepalive(&KEEPALIVE)?;
    *socket = TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
    sessions.begin(purpose).await
}
