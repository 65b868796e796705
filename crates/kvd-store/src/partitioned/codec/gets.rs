//! The RPC that carries the GETs of the fast path to another node.

use kvd_cluster::TermReport;
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};

use crate::partitioned::rpc::{Batch, Kind, Rpc, RpcTarget, WirePrincipal};

/// GETs that a node forwards to the leaders of their partitions.
#[derive(Debug, Encode, Decode)]
pub(crate) struct ForwardedGets(#[n(0)] pub Vec<PartitionGets>);

/// The GETs of one client in one partition.
#[derive(Debug, Encode, Decode)]
pub(crate) struct PartitionGets {
    #[n(0)]
    pub principal: WirePrincipal,
    #[n(1)]
    pub partition: u16,
    #[n(2)]
    pub database: u8,
    #[n(3)]
    pub keys: Vec<ByteVec>,
    /// The term of the sender's replica, from after the client sent the GETs.
    #[n(4)]
    pub report: Option<TermReport>,
}

/// The values of a `PartitionGets`, in the order of its keys.
pub(crate) type Values = Vec<Option<ByteVec>>;

impl Rpc for ForwardedGets {
    const KIND: Kind = Kind::ForwardedGets;
    type Response = Vec<Option<Values>>;

    fn needs(&self) -> RpcTarget {
        RpcTarget::Any
    }
}

impl Batch for ForwardedGets {
    type Item = PartitionGets;
    type Reply = Values;
    const FAILS_IF_LATE: bool = false;
    const ITEMS_MAX: usize = 256;

    fn of(gets: Vec<PartitionGets>) -> ForwardedGets {
        ForwardedGets(gets)
    }
}
