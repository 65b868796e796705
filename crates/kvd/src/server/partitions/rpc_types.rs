//! The RPC types of a partitioned store. On the same node an RPC is a function call, and between nodes it is encoded as
//! CBOR.

use std::io;
use std::net::SocketAddr;

use kvd_atomic::LockSet;
use kvd_wire::rest::problem::Problem;
use minicbor::{Decode, Encode};
use tokio::time::Instant;

use super::router::Sessions;
use super::{cross_partition, node_rpcs};
use crate::server::authorize::{AuthenticatedUser, Principal};
use crate::server::resp;
use crate::server::rest::routed;
use crate::server::state::ServerState;
use crate::tokens::Hash;

/// The wire tag of an RPC type. Never reuse a number for a different type.
#[derive(Clone, Copy, Debug, Encode, Decode)]
#[cbor(index_only)]
pub(in crate::server) enum Kind {
    #[n(0)]
    Report,
    #[n(1)]
    IsMember,
    #[n(2)]
    CatchUp,
    #[n(3)]
    Figures,
    #[n(4)]
    NewSnapshot,
    #[n(5)]
    Step,
    #[n(30)]
    InPart,
    #[n(20)]
    RespUnit,
    #[n(21)]
    RespScripts,
    #[n(22)]
    RespChanges,
    #[n(10)]
    Forwarded,
    #[n(11)]
    Page,
    #[n(12)]
    Bind,
    #[n(13)]
    End,
    #[n(14)]
    Sets,
    #[n(15)]
    OpenExport,
    #[n(16)]
    Records,
    #[n(17)]
    HoldExport,
    #[n(18)]
    Newest,
    #[n(19)]
    Commits,
}

impl Kind {
    /// Calls `then` with the RPC type that this tag identifies.
    pub(super) async fn dispatch(self, then: impl RpcHandler) -> io::Result<Vec<u8>> {
        match self {
            Kind::Report => then.with::<node_rpcs::NextReport>().await,
            Kind::IsMember => then.with::<node_rpcs::IsMember>().await,
            Kind::CatchUp => then.with::<node_rpcs::CatchUp>().await,
            Kind::Figures => then.with::<node_rpcs::Figures>().await,
            Kind::NewSnapshot => then.with::<node_rpcs::NewSnapshot>().await,
            Kind::Step => then.with::<cross_partition::Step>().await,
            Kind::InPart => then.with::<routed::SubtransactionRequest>().await,
            Kind::RespUnit => then.with::<resp::RespBatch>().await,
            Kind::RespScripts => then.with::<resp::ScriptCommand>().await,
            Kind::RespChanges => then.with::<resp::NextChanges>().await,
            Kind::Forwarded => then.with::<routed::Forwarded>().await,
            Kind::Page => then.with::<routed::Page>().await,
            Kind::Bind => then.with::<routed::Bind>().await,
            Kind::End => then.with::<routed::End>().await,
            Kind::Sets => then.with::<routed::Sets>().await,
            Kind::OpenExport => then.with::<routed::OpenExport>().await,
            Kind::Records => then.with::<routed::Records>().await,
            Kind::HoldExport => then.with::<routed::KeepAlive>().await,
            Kind::Newest => then.with::<routed::Newest>().await,
            Kind::Commits => then.with::<routed::Commits>().await,
        }
    }
}

/// A handler that is generic over the type of an incoming RPC.
pub(super) trait RpcHandler {
    async fn with<W: Rpc>(self) -> io::Result<Vec<u8>>;
}

/// The role that a member must have to execute an RPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::server) enum RpcTarget {
    /// The RPC must run on the leader. Leadership is not transferred while it runs.
    Leader,
    /// The RPC opens a transaction on the leader. It waits while a leadership transfer is draining the open
    /// transactions.
    LeaderForTransaction,
    /// The RPC scans keys on the leader. It starts once the cross-partition writes in progress have finished.
    LeaderAfterLocks,
    /// The RPC must run on the leader, but leadership may be transferred while it runs. Each of its commits takes the
    /// admission lock separately.
    TransferableLeader,
    /// The RPC can run on any member. The local replica is preferred, then the leader.
    Any,
}

/// A request that can be executed locally or on another node.
pub(in crate::server) trait Rpc: Encode<()> + for<'b> Decode<'b, ()> + 'static {
    const KIND: Kind;

    /// The response type.
    type Response: Encode<()> + for<'b> Decode<'b, ()>;

    fn needs(&self) -> RpcTarget {
        RpcTarget::Leader
    }

    /// Returns the keys that must be free of cross-partition locks while the RPC runs on the leader.
    fn footprint(&self) -> LockSet {
        LockSet::NONE
    }

    /// Returns whether the RPC may be resent if its response was lost.
    fn is_repeatable(&self) -> bool {
        true
    }

    /// Returns whether the RPC changes nothing and may have a large response. Such an RPC runs again if there is no
    /// memory for its response.
    fn is_read(&self) -> bool {
        false
    }

    /// Returns whether the RPC is a write that first reserves memory for its response, and changes nothing if that
    /// fails.
    fn asks_for_admission(&self) -> bool {
        false
    }

    /// Executes the RPC with the sessions of a replica or of the node. Returns `None` if this member lost leadership
    /// before doing anything, and the router then retries on the next leader.
    async fn run(&self, sessions: &Sessions) -> Option<Self::Response>;
}

/// The identity of the client on whose behalf an RPC runs. The executing node looks up the token again.
#[derive(Clone, Debug, Encode, Decode)]
pub(in crate::server) enum WirePrincipal {
    #[n(0)]
    Anyone,
    #[n(1)]
    Owner,
    #[n(2)]
    Unauthenticated,
    #[n(3)]
    Known(#[cbor(n(0), with = "minicbor::bytes")] Hash, #[n(1)] Option<SocketAddr>),
}

impl WirePrincipal {
    pub(in crate::server) fn of(principal: &Principal) -> WirePrincipal {
        match principal {
            Principal::Anyone => WirePrincipal::Anyone,
            Principal::Owner => WirePrincipal::Owner,
            Principal::Unauthenticated => WirePrincipal::Unauthenticated,
            Principal::Authenticated(AuthenticatedUser { token, address }) => {
                WirePrincipal::Known(token.hash, *address)
            }
        }
    }

    /// Resolves the identity against this node's tokens. An unknown token yields an unauthenticated client.
    pub(in crate::server) fn principal(&self, sessions: &Sessions) -> Principal {
        let shared: &ServerState = &sessions.shared;
        shared.authenticator.read(&sessions.authenticator, |gate, _| match self {
            WirePrincipal::Owner => Principal::Owner,
            WirePrincipal::Anyone | WirePrincipal::Known(..) if !gate.requires_auth() => Principal::Anyone,
            WirePrincipal::Known(hash, address) => match gate.find_by_hash(hash, Instant::now()) {
                Some(admitted) => {
                    Principal::Authenticated(AuthenticatedUser { token: admitted.token, address: *address })
                }
                None => Principal::Unauthenticated,
            },
            WirePrincipal::Anyone | WirePrincipal::Unauthenticated => Principal::Unauthenticated,
        })
    }

    /// Checks that the token is still valid on this node. The node that authorized the request may have missed its
    /// revocation.
    pub(in crate::server) fn check(&self, sessions: &Sessions) -> Result<(), Problem> {
        if matches!(self.principal(sessions), Principal::Unauthenticated) {
            Err(Problem::wrong_token())
        } else {
            Ok(())
        }
    }
}
