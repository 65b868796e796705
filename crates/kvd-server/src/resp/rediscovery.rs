//! Makes Sentinel clients find the next leader after a planned transfer.
//!
//! Clients such as redis-py ask a Sentinel only when they connect. Redis therefore closes their connections, or refuses their
//! writes with READONLY, and either can fail a command. Here the former leader forwards the client's next write, and closes the
//! connection in the same TCP segment as the reply. A pool that checks its connection before each command then reconnects
//! without an error. Closing an idle connection instead would race with the client's next command.

use std::io;
use std::time::Duration;

use kvd_cluster::Leader;
use kvd_redis::Flags;
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;
use tracing::debug;

use crate::net::connection_info::ConnectionInfo;
use crate::resp::socket::Socket;
use crate::state::ServerState;

/// The length of forwarded requests above which the connection stays open, because they may be only the start of a pipeline.
/// redis-py sends a pipeline in pieces of at least 6,000 bytes.
pub(super) const REQUEST_BYTES_MAX: u64 = 4 << 10;

/// How long a closed connection waits for the client to close its side.
const LINGER: Duration = Duration::from_secs(2);

/// Returns whether a new connection may come from a Sentinel client that should follow the leader. Such a client looks like
/// any other, except that it connects to the leader. With partitions, any node serves it equally well.
pub(super) fn may_be_sentinel_client(server: &ServerState, info: &ConnectionInfo) -> bool {
    let is_direct_tcp = !info.is_forwarded && info.address.is_some();
    server.config.sentinel.is_enabled()
        && is_direct_tcp
        && server.backend.get().is_some_and(|backend| !backend.is_partitioned())
        && server.member().is_some_and(|member| member.leader() == Leader::Local)
}

/// Returns whether the first of these encoded requests can end a client's use of its connection. After a command such as SELECT
/// or SCRIPT EXISTS, a client continues without checking the connection.
pub(super) fn starts_with_data_command(requests: &[u8]) -> bool {
    // The name follows the lengths of the array and of its first element.
    let name = requests.split(|byte| *byte == b'\n').nth(2);
    let spec = name.and_then(|name| kvd_redis::lookup(name.trim_ascii_end(), None));
    spec.is_some_and(|spec| spec.has_keys() || spec.flags.has(Flags::PUBLISHES) || spec.name == "multi")
}

/// Sends a client's last responses together with the end of the stream.
pub(super) async fn send_and_close(socket: &mut Socket<'_>, responses: &[u8]) -> io::Result<()> {
    if let Err(error) = socket.cork() {
        debug!(%error, "cannot close a connection together with its last response");
    }
    socket.send(responses, false).await?;
    socket.shutdown().await?;

    // Unread input would reset the connection, which can discard the responses. They have been sent, so no outcome is an error.
    let _ = timeout(LINGER, tokio::io::copy(socket, &mut tokio::io::sink())).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_data_command_ends_a_connection() {
        let starts = |name: &str| starts_with_data_command(format!("*1\r\n${}\r\n{name}\r\n", name.len()).as_bytes());

        for name in ["INCR", "get", "EVALSHA", "MULTI", "WATCH", "PUBLISH"] {
            assert!(starts(name), "{name}");
        }
        for name in ["AUTH", "HELLO", "SELECT", "CLIENT", "SCRIPT", "PING", "unknown"] {
            assert!(!starts(name), "{name}");
        }
        assert!(!starts_with_data_command(b""));
    }
}
