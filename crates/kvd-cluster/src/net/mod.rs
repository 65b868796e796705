//! Connections and requests between members.
//!
//! | Module | Contents |
//! |---|---|
//! | `frame` | Message framing |
//! | `link` | TLS connections, authenticated by the cluster secret |
//! | `network` | openraft's network traits, and the pipeline of appends to a follower |
//! | `peer_pool` | One connection for each member and kind of request |
//! | `peer_server` | The other end of those connections |
//! | `peers` | Sends requests, and records what the responses reveal |
//! | `quorum_space` | Limits commits to the followers' disk space |
//! | `reachability` | Which members can reach each other |
//! | `relay` | Connections through a third member |
//! | `rpc` | Multiplexed calls between the nodes of a partitioned store |
//! | `sessions` | The sessions of proxied clients, which use a connection in turn |
//! | `transfer` | Snapshot transfers |

pub(crate) mod frame;
pub(crate) mod link;
pub(crate) mod network;
pub(crate) mod peer_pool;
pub(crate) mod peer_server;
pub(crate) mod peers;
pub(crate) mod quorum_space;
pub(crate) mod reachability;
pub(crate) mod relay;
pub mod rpc;
pub(crate) mod sessions;
pub(crate) mod transfer;
