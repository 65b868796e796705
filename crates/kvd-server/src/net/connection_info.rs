//! Describes the client of a connection, whether it connects directly or through another cluster member.

use std::io;
use std::net::SocketAddr;

use kvd_cluster::Client;

use super::stream::Stream;
use super::tls::client_names;

pub(crate) struct ConnectionInfo {
    /// The client's network address, or `None` if it is connected through a Unix socket.
    pub(crate) address: Option<SocketAddr>,
    /// The server's own address. `None` for a Unix socket.
    pub(crate) local: Option<SocketAddr>,
    /// The names in the client's TLS certificate.
    pub(crate) names: Vec<String>,
    /// Whether the client's TCP connection uses TLS. `None` for a Unix socket.
    pub(crate) is_tls: Option<bool>,
    /// Whether another member accepted the connection and proxies it to this one.
    pub(crate) is_forwarded: bool,
    /// The text with which the connection can be handed back to that member.
    pub(crate) marker: Option<String>,
    /// The term in which that member opened the connection. Unexecuted requests return to that member.
    pub(crate) term: Option<u64>,
}

impl ConnectionInfo {
    pub(crate) fn new(stream: &Stream) -> io::Result<ConnectionInfo> {
        let (address, local) = stream.transport().addresses()?.unzip();
        let is_tls = address.map(|_| matches!(stream, Stream::Tls(_)));
        Ok(ConnectionInfo {
            address,
            local,
            names: client_names(stream),
            is_tls,
            is_forwarded: false,
            marker: None,
            term: None,
        })
    }

    /// Describes a client whose connection another member proxies over `stream`.
    pub(crate) fn forwarded(client: Client, stream: &Stream) -> io::Result<ConnectionInfo> {
        let local = stream.transport().addresses()?.map(|(_, local)| local);
        Ok(ConnectionInfo {
            address: client.socket_addr(),
            local,
            names: client.names,
            is_tls: client.is_tls,
            is_forwarded: true,
            marker: client.marker,
            term: client.term,
        })
    }

    /// Returns the description of this client that is sent to another member.
    pub(crate) fn client(&self) -> Client {
        let address = self.address.map(|address| address.to_string()).unwrap_or_default();
        Client { address, names: self.names.clone(), is_tls: self.is_tls, ..Client::default() }
    }
}
