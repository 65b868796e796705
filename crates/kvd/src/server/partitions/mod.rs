//! Partitioned stores. Every node belongs to the node group, a Raft group that replicates tokens and the layout but has
//! no keys. A node also hosts replicas, each with its own store and its own membership in the partition's Raft group. A
//! client's request becomes an RPC, which a router delivers to the partition's leader.
//!
//! | Module | Purpose |
//! |---|---|
//! | `node` | State shared by a node's threads, startup and shutdown |
//! | `directory`, `replica` | Replica directories; one open replica |
//! | `reconciler`, `placement` | Moving one partition's replicas; maintaining the layout |
//! | `map` | Node status reports and the routing map |
//! | `endpoints` | The addresses announced to Redis clients |
//! | `router`, `rpc_types` | RPC routing; RPC types |
//! | `cross_partition` | Cross-partition requests |
//! | `node_rpcs`, `stats` | Internal RPCs; store-wide statistics |
//! | `health` | The redundancy and alarms of each partition |

mod capped;
mod cross_partition;
mod directory;
mod endpoints;
#[cfg(test)]
mod golden;
mod health;
mod map;
mod node;
mod node_rpcs;
mod placement;
mod reconciler;
mod replica;
mod router;
mod rpc_types;
mod stats;

pub(super) use cross_partition::{
    Access, Executed, ReadSet, RequestedKeys, Runnable, content_type, each_need, to_value, to_version,
};
pub(crate) use directory::{PARTITIONS_DIR, epoch as replica_epoch, init_first_node, is_complete as replica_is_whole};
pub(super) use endpoints::Viewpoint;
pub(super) use map::Map;
pub(super) use node::{Node, avoid_huge_pages};
pub(super) use replica::Partition;
pub(super) use router::{Failed, Group, Router, Sessions};
pub(super) use rpc_types::{Kind, Rpc, RpcTarget, WirePrincipal};
