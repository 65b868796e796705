//! One client's session on a connection to the leader. It fails within 20 seconds if the leader's host stops responding on it.
//!
//! TCP keepalive covers a connection whose data has been acknowledged, and a periodic check of the TCP state covers any other.
//! `TCP_USER_TIMEOUT` cannot replace that check, because it also closes the connection to a live leader that has stopped reading.

use std::io::{self, ErrorKind, IoSlice};
use std::os::fd::AsRawFd as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use kvd_cluster::{Outgoing, Peer, READ_AHEAD_BYTES_MAX, Sessions};
use tokio::io::{AsyncBufRead as _, AsyncRead, AsyncWrite, ReadBuf};
use tokio::runtime::Handle;
use tokio::time::Interval;
use tracing::{debug, warn};

use super::leader_pool::Destination;
use super::member::Member;
use crate::util::{every, locked};

/// How long the leader's host may be silent while data is unacknowledged, and how often that is checked.
const SILENCE_MAX: Duration = Duration::from_secs(15);
const CHECK_PERIOD: Duration = Duration::from_secs(5);

/// The longest pause between the probes of a leader that has stopped reading. The kernel's default is two minutes.
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(4);

/// A byte stream to the leader. Dropping it returns its connection to the pool. It must be used by one task at a time.
pub struct LeaderStream {
    member: Arc<Member>,
    destination: Destination,
    /// `None` once the connection has been lost.
    sessions: Option<Box<Sessions<Outgoing>>>,
    is_abandoned: bool,
    sent_bytes: usize,
    checks: Interval,
}

/// Sets the options of a new connection to the leader.
pub(super) fn prepare(stream: Outgoing) -> io::Result<Box<Sessions<Outgoing>>> {
    let is_reusable = kvd_cluster::supports_sessions(&stream);
    let socket = stream.get_ref().0;
    if let Err(error) = kvd_platform::limit_probe_interval(socket, PROBE_INTERVAL_MAX) {
        debug!(%error, "cannot limit the interval of TCP's probes");
    }
    if is_reusable {
        // A reset leaves no port in TIME_WAIT. It loses nothing, because this member closes only after the session's end.
        socket.set_zero_linger()?;
    }
    Ok(Box::new(Sessions::new(stream, is_reusable)))
}

impl Member {
    /// Logs the failure of a connection to the leader, unless another one has been logged within the last minute.
    pub(super) fn warn_of_connection(&self, leader: &Peer, event: &str, error: &io::Error) {
        if let Some(times) = locked(&self.connection_failures).add(Instant::now()) {
            warn!(%error, leader = leader.address, times, "{event}: forwarded requests can wait or fail");
        }
    }
}

impl LeaderStream {
    pub(super) fn new(
        member: &Arc<Member>,
        destination: Destination,
        sessions: Box<Sessions<Outgoing>>,
    ) -> LeaderStream {
        let mut checks = every(CHECK_PERIOD);
        checks.reset();
        LeaderStream {
            member: Arc::clone(member),
            destination,
            sessions: Some(sessions),
            is_abandoned: false,
            sent_bytes: 0,
            checks,
        }
    }

    /// Makes the kernel discard the requests that have not reached a lost leader, when this stream is dropped. It would otherwise
    /// keep sending them for minutes, and they could arrive after the client's next write.
    pub fn abandon(&mut self) {
        self.is_abandoned = true;
        if let Some(Err(error)) =
            self.sessions.as_ref().map(|sessions| sessions.get_ref().get_ref().0.set_zero_linger())
        {
            debug!(%error, "cannot reset the connection to the leader");
        }
    }

    /// Returns whether the leader's host has stopped responding, as opposed to the leader closing the connection.
    pub fn is_lost(&self) -> bool {
        self.sessions.is_none()
    }

    /// Polls until the leader has sent something. Returns `false` if the session has ended instead.
    pub fn poll_has_input(&mut self, context: &mut Context<'_>) -> Poll<bool> {
        let polled = self.poll_io(context, |sessions, context| sessions.poll_fill_buf(context).map_ok(<[u8]>::len));
        polled.map(|bytes| matches!(bytes, Ok(1..)))
    }

    /// Polls an operation, and closes the connection if the leader's host does not respond.
    fn poll_io<T>(
        &mut self,
        context: &mut Context<'_>,
        operation: impl FnOnce(Pin<&mut Sessions<Outgoing>>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let Some(sessions) = &mut self.sessions else { return Poll::Ready(Err(ErrorKind::TimedOut.into())) };
        let socket = sessions.get_ref().get_ref().0.as_raw_fd();

        let mut polled = operation(Pin::new(sessions), context);
        while polled.is_pending() && self.checks.poll_tick(context).is_ready() {
            if kvd_platform::unanswered(socket).is_some_and(|unanswered| unanswered.exceeds(SILENCE_MAX)) {
                polled = Poll::Ready(Err(ErrorKind::TimedOut.into()));
            }
        }

        if let Poll::Ready(Err(error)) = &polled
            && matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable)
        {
            self.member.warn_of_connection(&self.destination.peer, "lost a connection to the leader", error);
            self.abandon();
            self.sessions = None;
        }
        polled
    }
}

impl AsyncRead for LeaderStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.poll_io(context, |sessions, context| sessions.poll_read(context, buffer))
    }
}

impl AsyncWrite for LeaderStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = self.poll_io(context, |sessions, context| sessions.poll_write_vectored(context, pieces));
        if let Poll::Ready(Ok(bytes)) = written {
            self.sent_bytes = self.sent_bytes.saturating_add(bytes);
        }
        written
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_io(context, |sessions, context| sessions.poll_flush(context))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // A blocked command must notice that its client has left. Behind much unread input, only the connection's end shows that.
        let ends_connection = self.sent_bytes > READ_AHEAD_BYTES_MAX;
        self.poll_io(context, |mut sessions, context| {
            if ends_connection {
                Pin::new(Sessions::get_mut(&mut sessions)).poll_shutdown(context)
            } else {
                sessions.poll_shutdown(context)
            }
        })
    }
}

impl Drop for LeaderStream {
    fn drop(&mut self) {
        let Some(sessions) = self.sessions.take().filter(|sessions| sessions.is_reusable() && !self.is_abandoned)
        else {
            return;
        };
        let Ok(runtime) = Handle::try_current() else { return };

        let member = Arc::clone(&self.member);
        let destination = self.destination.clone();
        runtime.spawn(async move {
            let leader_changed = member.wait_leader_change(Some(&destination.peer));
            if let Err(error) = member.leader_pool.recycle(destination.clone(), sessions, leader_changed).await {
                debug!(%error, "a connection to the leader cannot be reused");
            }
        });
    }
}
