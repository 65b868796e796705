//! The replicated store: a local store whose responses wait for a quorum. Raft itself is in `kvd-cluster`.
//!
//! | Module | Purpose |
//! |---|---|
//! | `handle` | One worker thread's handle, with the barriers for reads and writes |
//! | `member` | The state that all threads share |
//! | `forwarding` | Connections to the leader, and the terms of forwarded requests |
//! | `leader_stream`, `leader_pool` | A client's session on such a connection, and the idle connections |
//! | `bootstrap`, `cluster_secret` | Creating, joining and opening a member's store |
//! | `formation` | Finding the other nodes of `cluster.nodes` |
//! | `departure`, `rejoin` | Leaving the cluster, and joining it again under a new ID |
//! | `transfer` | Transferring the leadership without failing requests |
//! | `changes`, `stop_permits`, `health` | Administration and health reports |

pub(crate) mod access;
pub(crate) mod bootstrap;
pub(crate) mod changes;
pub(crate) mod cluster_secret;
pub(crate) mod departure;
pub(crate) mod formation;
pub(crate) mod forwarding;
pub(crate) mod handle;
pub(crate) mod health;
pub(crate) mod leader_pool;
pub(crate) mod leader_stream;
pub(crate) mod member;
pub(crate) mod rejoin;
pub(crate) mod stop_permits;
pub(crate) mod transfer;
