//! Detects clients whose machine or network has failed without closing the connection.
//!
//! TCP keepalive covers an idle connection. The kernel sends no keepalive probes while data is unacknowledged, and retransmits
//! that data for about 15 minutes, so the workers also check each connection's TCP state. `TCP_USER_TIMEOUT` cannot replace that
//! check, because it also closes the connection of a live client that has stopped reading.

use std::io;
use std::os::fd::{AsFd, RawFd};
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};

/// Closes an idle connection two minutes after the last response of its remote host.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(60)).with_interval(Duration::from_secs(10)).with_retries(6);

/// How long a remote host may be silent while data is unacknowledged. A host that accepts no more data is probed only every two
/// minutes, so this must be longer.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(150);

/// Turns on TCP keepalive for a socket. The connections that a listener accepts inherit it.
pub(crate) fn enable_keepalive(socket: impl AsFd) -> io::Result<()> {
    SockRef::from(&socket).set_tcp_keepalive(&KEEPALIVE)
}

/// Returns whether the remote host of a TCP connection has stopped responding.
pub(crate) fn has_vanished(socket: RawFd) -> bool {
    kvd_platform::unanswered(socket).is_some_and(|unanswered| unanswered.exceeds(SILENCE_MAX))
}
