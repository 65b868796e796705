//! The RPC types of a partitioned store. On the same node an RPC is a function call, and between nodes it is encoded as
//! CBOR.

use std::net::SocketAddr;

use kvd_two_phase::LockSet;
use minicbor::{Decode, Encode};
use tokio::time::Instant;

use crate::auth::authenticate::AuthCache;
use crate::auth::authorize::{AuthenticatedUser, Principal};
use crate::auth::tokens::secret::Hash;
use crate::error::StoreError;

/// The wire tag of an RPC type. Never reuse a number for a different type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Kind {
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
    #[n(23)]
    AwaitTurn,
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
    #[n(24)]
    ReportTerms,
    #[n(25)]
    ForwardedGets,
    #[n(40)]
    GetAccess,
    #[n(41)]
    SetAccess,
}

/// The role that a member must have to execute an RPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RpcTarget {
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
pub trait Rpc: Encode<()> + for<'b> Decode<'b, ()> + 'static {
    const KIND: Kind;

    /// The response type.
    type Response: Encode<()> + for<'b> Decode<'b, ()>;

    fn needs(&self) -> RpcTarget {
        RpcTarget::Leader
    }

    /// Returns the keys that must be free of cross-partition locks while the RPC runs on the leader.
    fn locks(&self) -> LockSet {
        LockSet::NONE
    }

    fn repetition(&self) -> Repetition {
        Repetition::Harmless
    }

    /// Returns the response that reports an error to the client, if the RPC has one.
    fn failure(&self, _error: &StoreError) -> Option<Self::Response> {
        None
    }
}

/// An RPC that carries a list of independent requests, and returns one response for each.
pub(super) trait Batch: Rpc<Response = Vec<Option<Self::Reply>>> {
    type Item;
    type Reply: for<'b> Decode<'b, ()>;

    /// Whether requests fail as soon as the node is slower than usual, because another node can answer them.
    const FAILS_IF_LATE: bool;

    /// The largest number of requests in one batch.
    const ITEMS_MAX: usize;

    fn of(items: Vec<Self::Item>) -> Self;
}

/// Whether an RPC may be sent again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Repetition {
    /// It may be resent if its response was lost.
    Harmless,
    /// It changes nothing and may have a large response. It also runs again if there was no memory for that response.
    Read,
    /// It has an effect, but first reserves memory for its response. It runs again only if that fails, which changes nothing.
    IfNoMemory,
    Never,
}

impl Repetition {
    /// Returns whether it matters if the RPC runs twice, or after its sender has given up.
    pub(crate) fn has_effects(self) -> bool {
        matches!(self, Repetition::IfNoMemory | Repetition::Never)
    }
}

/// The identity of the client on whose behalf an RPC runs. The executing node looks up the token again.
#[derive(Clone, Debug, Encode, Decode)]
pub enum WirePrincipal {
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
    /// Resolves the identity against this node's tokens. An unknown token yields an unauthenticated client.
    pub fn resolve(&self, auth: &AuthCache) -> Principal {
        auth.read(|authenticator| match self {
            WirePrincipal::Owner => Principal::Owner,
            WirePrincipal::Anyone | WirePrincipal::Known(..) if !authenticator.requires_auth() => Principal::Anyone,
            WirePrincipal::Known(hash, address) => match authenticator.find_by_hash(hash, Instant::now()) {
                Some(found) => Principal::Authenticated(AuthenticatedUser { token: found.token, address: *address }),
                None => Principal::Unauthenticated,
            },
            WirePrincipal::Anyone | WirePrincipal::Unauthenticated => Principal::Unauthenticated,
        })
    }

    /// Checks that the token is still valid on this node. The node that authorized the request may have missed its
    /// revocation.
    pub fn check(&self, auth: &AuthCache) -> Result<(), StoreError> {
        if matches!(self.resolve(auth), Principal::Unauthenticated) { Err(StoreError::InvalidToken) } else { Ok(()) }
    }

    pub fn of(principal: &Principal) -> WirePrincipal {
        match principal {
            Principal::Anyone => WirePrincipal::Anyone,
            Principal::Owner => WirePrincipal::Owner,
            Principal::Unauthenticated => WirePrincipal::Unauthenticated,
            Principal::Authenticated(AuthenticatedUser { token, address }) => {
                WirePrincipal::Known(token.hash, *address)
            }
        }
    }
}

/// Identifies a Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Group {
    /// The node group, which replicates tokens and the layout.
    #[n(0)]
    Nodes,
    #[n(1)]
    Partition(#[n(0)] u16),
}

/// A member's response to an RPC.
#[derive(Debug, Encode, Decode)]
pub(crate) enum RpcOutcome<Done> {
    #[n(0)]
    Done(#[n(0)] Done),
    /// This member did not execute the RPC. The field holds the leader's address, if it is known.
    #[n(1)]
    Elsewhere(#[n(0)] Option<String>),
    /// Nothing was changed. The response needs this many bytes, which is more than the caller allowed.
    #[n(2)]
    TooLarge(#[n(0)] usize),
    /// Nothing was done, because the member leads in this term, which is later than that of the request.
    #[n(3)]
    LaterTerm(#[n(0)] u64),
}

/// The start of a request to another node.
#[derive(Clone, Copy, Encode, Decode)]
pub struct Header {
    #[n(0)]
    pub kind: Kind,
    #[n(1)]
    pub group: Group,
    /// The latest term of the group that the sender knows. The RPC must not start in a later one, because the sender may have
    /// given up by then. Only an RPC with effects has a term.
    #[n(2)]
    pub term: Option<u64>,
}

/// Encodes an RPC request for another node.
pub(crate) fn encode_request<W: Rpc>(group: Group, term: Option<u64>, rpc: &W) -> Vec<u8> {
    let mut request = encode_cbor(&Header { kind: W::KIND, group, term });
    minicbor::encode(rpc, &mut request).expect("writing to memory cannot fail");
    request
}

pub(crate) fn encode_cbor(value: &impl Encode<()>) -> Vec<u8> {
    minicbor::to_vec(value).expect("writing to memory cannot fail")
}
