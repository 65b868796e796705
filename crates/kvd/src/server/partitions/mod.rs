//! A store with partitions. Each node is a member of the nodes' own group, which agrees on tokens and on the layout and holds no
//! keys. Beside that it holds replicas: each is a store and a member of its partition's group, as a whole server is without
//! partitions. A client's request becomes *work*, which a router brings to the partition's leader.
//!
//! | file | what it owns |
//! |---|---|
//! | `node` | what all threads of a node share, its start and its end |
//! | `directory`, `replica` | the files of the replicas; one open replica |
//! | `keeper`, `planner` | the steps of moves, for one partition; the layout |
//! | `map` | what the nodes report to each other, and who leads each partition |
//! | `endpoints` | which address of a node is announced to a Redis client |
//! | `router`, `work` | where work runs; what work is |
//! | `across` | requests whose keys are in several partitions |
//! | `calls` | questions to other nodes, many on one connection |
//! | `questions`, `figures` | work that is about nodes; what the nodes tell of the whole store |
//! | `health` | the redundancy and the alarms of each partition |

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
