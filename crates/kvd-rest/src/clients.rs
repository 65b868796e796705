//! The responses of `/v1/clients`, which lists and closes the connections of one server.

use serde::{Deserialize, Serialize};

use super::code::NOT_FOUND;
use super::problem::Problem;

/// The response to `GET /v1/clients`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClientsAnswer {
    /// The number of connections, including those beyond the limit.
    pub total: u64,
    /// The connections that hold the most memory, largest first.
    pub clients: Vec<ClientEntry>,
}

/// A client's connection. In a cluster, only one member lists it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClientEntry {
    /// A number that is unique in the cluster. For a Redis client, it is the result of CLIENT ID.
    pub id: u64,
    /// `resp` or `http`.
    pub protocol: String,
    /// The client's address, or `unix:0` for a Unix socket.
    pub address: String,
    /// The name of the client's token, or `default`.
    pub user: String,
    /// The beginning of the name from CLIENT SETNAME, or an empty string.
    pub name: String,
    /// `idle`, `active`, `blocked`, `subscribed`, `streaming` or `transaction`.
    pub state: String,
    /// The latest Redis command, or an empty string.
    pub command: String,
    /// The time since the client connected, with a resolution of a second.
    pub age_ms: u64,
    /// The time since the client's latest request, with a resolution of a second.
    pub idle_ms: u64,
    /// The memory that is charged to the connection.
    pub memory_bytes: u64,
}

impl ClientsAnswer {
    /// Keeps the `limit` connections that hold the most memory.
    pub fn new(mut clients: Vec<ClientEntry>, limit: usize) -> ClientsAnswer {
        let total = clients.len() as u64;
        clients.sort_unstable_by_key(|client| (std::cmp::Reverse(client.memory_bytes), client.id));
        clients.truncate(limit);
        ClientsAnswer { total, clients }
    }
}

impl Problem {
    /// Returns the 404 error for closing a connection that is not open.
    pub fn unknown_client(id: u64) -> Problem {
        Problem::new(NOT_FOUND, format!("the server has no connection {id}; /v1/clients lists the open connections"))
    }
}
