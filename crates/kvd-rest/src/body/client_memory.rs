//! The field `client_memory` of `GET /v1/stats`.

use serde::{Deserialize, Serialize};

/// The memory that clients make one server hold. All sizes are in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClientMemoryStats {
    /// How much the connections may hold together before large requests wait.
    pub budget_bytes: u64,
    /// The requests and responses of this server's clients, their queued commands and their watched keys.
    pub connection_bytes: u64,
    /// The requests that other nodes have forwarded, and their responses.
    pub forwarded_bytes: u64,
    /// The read sets and pending writes of open transactions.
    pub transaction_bytes: u64,
    /// The subscriptions, and the messages that are queued for subscribers.
    pub message_bytes: u64,
    /// The number of requests that are waiting for memory.
    pub waiting: u64,
    /// The number of times that a request has had to wait for memory.
    pub waits: u64,
    /// The number of connections that were closed because other clients needed their memory.
    pub closed: u64,
    /// The connections that hold the most, largest first.
    pub largest: Vec<MemoryHolder>,
}

/// A connection that holds memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemoryHolder {
    /// The client's address. It is `None` for a Unix socket, and unless the caller is an admin.
    pub client: Option<String>,
    /// The memory that is charged to the connection.
    pub bytes: u64,
}
