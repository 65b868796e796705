//! The partitioned store. Every node belongs to the node group, a Raft group that replicates tokens and the layout but has
//! no keys. A node also hosts replicas, each of which is a replicated store for one partition. A client's request becomes
//! an RPC, which the router delivers to the partition's leader.
//!
//! | Module | Purpose |
//! |---|---|
//! | `router` | One worker thread's handle, which routes RPCs and latches their keys |
//! | `gets`, `confirmation`, `batcher` | The fast path for GETs, confirming reads, and batching both for each node |
//! | `admission` | The limit on client requests in flight |
//! | `rpc`, `codec`, `capped` | The RPC types, their encoding, and the size limit of responses |
//! | `commands`, `cross_partition` | Cross-partition commands, and their two-phase commit |
//! | `transactions`, `bindings`, `subtransactions` | Open transactions: the coordinator, its table, and each partition's share |
//! | `list`, `page` | Listing keys: the merge, and the RPC to each partition |
//! | `export`, `records` | Exports: the merge, and the RPCs to each partition |
//! | `import` | Splitting an import by partition |
//! | `commits`, `changes` | The long poll for watches, and for keyspace notifications |
//! | `tickets` | The long poll of a blocked client |
//! | `node` | The state that all threads share, and its startup and shutdown |
//! | `directory`, `replica` | Replica directories, and one open replica |
//! | `reconciler`, `placement` | Moving one partition's replicas, and maintaining the layout |
//! | `map`, `endpoints` | Status reports, the routing map, and the addresses announced to Redis clients |
//! | `node_rpcs`, `stats`, `health` | Internal RPCs, statistics and alarms |

pub(crate) mod access;
pub(crate) mod admission;
mod batcher;
pub(crate) mod bindings;
pub(crate) mod capacity;
pub(crate) mod capped;
pub(crate) mod changes;
pub(crate) mod codec;
pub(crate) mod commands;
pub(crate) mod commits;
pub(crate) mod confirmation;
pub(crate) mod cross_partition;
pub(crate) mod directory;
pub(crate) mod endpoints;
pub(crate) mod export;
pub(crate) mod gets;
#[cfg(test)]
mod golden;
pub(crate) mod health;
pub(crate) mod import;
pub(crate) mod list;
pub(crate) mod map;
mod memory;
pub(crate) mod node;
pub(crate) mod node_rpcs;
pub(crate) mod page;
pub(crate) mod placement;
pub(crate) mod reconciler;
pub(crate) mod records;
pub(crate) mod replica;
pub(crate) mod router;
pub(crate) mod rpc;
pub(crate) mod stats;
pub(crate) mod subtransactions;
pub(crate) mod survivor;
pub(crate) mod tickets;
pub(crate) mod transactions;
