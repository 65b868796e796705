//! Relays a connection between two nodes that cannot reach each other directly.
//!
//! After the handshake with the relay, both sides leave that TLS session. The connecting node then performs a second handshake,
//! with the node that it wants to reach. The relay only copies bytes, so it cannot repeat or change a request, and a relayed
//! connection has the guarantees of a direct one.

use std::io;

use tokio::io::copy_bidirectional;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::net::link::{CONNECT_TIMEOUT, Incoming, detect_loss};

/// Passes a connection on to `address`, until either side closes it. The caller must check that a member has this address.
pub async fn relay(incoming: Incoming, address: &str) -> io::Result<()> {
    let (mut caller, _) = incoming.into_inner();
    let mut callee = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await??;
    callee.set_nodelay(true)?;
    // The kernel must not keep sending the calls of a closed connection, because their callers have given up.
    callee.set_zero_linger()?;
    detect_loss(&callee)?;
    detect_loss(&caller)?;

    copy_bidirectional(&mut caller, &mut callee).await.map(drop)
}
