//! Partitioned stores. Every node belongs to the node group, a Raft group that replicates tokens and the layout but has
//! no keys. A node also hosts replicas, each with its own store and its own membership in the partition's Raft group. A
//! client's request becomes an RPC, which a router delivers to the partition's leader.
//!
//! | Module | Purpose |
//! |---|---|
//! | `node` | State shared by a node's threads, startup and shutdown |
//! | `directory`, `replica` | Replica directories; one open replica |
//! | `keeper`, `planner` | Moving one partition's replicas; maintaining the layout |
//! | `map` | Node status reports and the routing map |
//! | `endpoints` | The addresses announced to Redis clients |
//! | `router`, `work` | RPC routing; RPC types |
//! | `across` | Cross-partition requests |
//! | `calls` | Multiplexed connections between nodes |
//! | `questions`, `figures` | Internal RPCs; store-wide statistics |
//! | `health` | The redundancy and alarms of each partition |

mod across;
mod calls;
mod capped;
mod directory;
mod endpoints;
mod figures;
#[cfg(test)]
mod golden;
mod health;
mod keeper;
mod map;
mod node;
mod planner;
mod questions;
mod replica;
mod router;
mod work;

pub(super) use across::{Access, Ground, Ran, Runnable, Wanted, content_type, each_need, to_value, to_version};
pub(crate) use directory::{PARTITIONS_DIR, epoch as replica_epoch, found, is_whole as replica_is_whole};
pub(super) use endpoints::Viewpoint;
pub(super) use map::Map;
pub(super) use node::{Node, avoid_huge_pages};
pub(super) use replica::Partition;
pub(super) use router::{Failed, Group, Router, Sessions};
pub(super) use work::{Kind, Needs, Who, Work};
