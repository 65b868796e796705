//! The requests with which nodes find each other, and with which `kvd cluster` stops or removes them. Each request has a
//! connection of its own, which the cluster secret authenticates.

use std::io;
use std::time::Duration;

use futures_util::future::BoxFuture;
use minicbor::{Decode, Encode};
use tokio::time::timeout;

use crate::membership::formation::Probe;
use crate::net::frame::{receive, send};
use crate::net::link::{Incoming, Links, Purpose};
use crate::protocol::control::{from_bytes, to_bytes};

const MESSAGE_BYTES_MAX: u32 = 1 << 20;

/// How long a request may take after its connection is open. Removing a member takes up to 10 s.
const TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone, Debug, Encode, Decode)]
pub enum NodeRequest {
    #[n(0)]
    Probe,
    /// Asks a node to get the leader's permission to stop.
    #[n(1)]
    Drain,
    /// Asks the leader whether the member at this address may stop.
    #[n(2)]
    MayStop(#[n(0)] String),
    /// Asks the leader for the next step of removing the members that are not in this list.
    #[n(3)]
    Shrink(#[n(0)] Vec<String>),
    /// Asks a node to fail its readiness probe before its removal. The node continues to serve clients.
    #[n(4)]
    Withdraw,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum NodeResponse {
    #[n(0)]
    Probe(#[n(0)] Probe),
    #[n(1)]
    Done,
    /// The request must be repeated, for this reason.
    #[n(2)]
    Wait(#[n(0)] String),
    /// The request cannot succeed, for this reason.
    #[n(3)]
    Refused(#[n(0)] String),
    /// The node is not the leader, and cannot reach one.
    #[n(4)]
    NoLeader,
}

impl NodeRequest {
    /// Sends the request to the node at `address`.
    pub fn send<'a>(&'a self, links: &'a Links, address: &'a str) -> BoxFuture<'a, io::Result<NodeResponse>> {
        Box::pin(async move {
            let mut stream = links.connect(address, &Purpose::Node).await?;
            let exchange = async {
                send(&mut stream, &to_bytes(self)).await?;
                from_bytes(&receive(&mut stream, MESSAGE_BYTES_MAX).await?)
            };
            timeout(TIMEOUT, exchange).await?
        })
    }

    /// Reads the request of a connection whose purpose is [`Purpose::Node`], and sends the result of `respond`.
    pub async fn serve<F: Future<Output = NodeResponse>>(
        mut stream: Incoming,
        respond: impl FnOnce(NodeRequest) -> F,
    ) -> io::Result<()> {
        let request = from_bytes(&timeout(TIMEOUT, receive(&mut stream, MESSAGE_BYTES_MAX)).await??)?;
        send(&mut stream, &to_bytes(&respond(request).await)).await
    }
}
