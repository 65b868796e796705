//! The client of a connection: to this server, or to another member of its cluster, which hands the connection on.

use std::io;
use std::net::SocketAddr;

use kvd_cluster::Client;

use super::stream::Stream;
use super::tls::client_names;

/// The client of a connection.
pub(super) struct Caller {
    /// None for a Unix socket.
    pub(super) address: Option<SocketAddr>,
    /// Ours; none as above.
    pub(super) local: Option<SocketAddr>,
    /// Of its certificate.
    pub(super) names: Vec<String>,
    /// Whether its TCP connection uses TLS. `None` for a Unix socket, and for a client that an older member forwards.
    pub(super) is_tls: Option<bool>,
    /// Another member has let it in, and hands on what it says.
    pub(super) is_forwarded: bool,
}

impl Caller {
    /// # Errors
    /// The connection is gone already.
    pub(super) fn new(stream: &Stream) -> io::Result<Caller> {
        let (address, local) = stream.addresses()?.unzip();
        let is_tls = address.map(|_| matches!(stream, Stream::Tls(_)));
        Ok(Caller { address, local, names: client_names(stream), is_tls, is_forwarded: false })
    }

    /// One that another member tells of.
    ///
    /// # Errors
    /// As above.
    pub(super) fn forwarded(client: Client, stream: &Stream) -> io::Result<Caller> {
        let local = stream.addresses()?.map(|(_, local)| local);
        Ok(Caller {
            address: client.socket_addr(),
            local,
            names: client.names,
            is_tls: client.is_tls,
            is_forwarded: true,
        })
    }

    /// As another member is told of it.
    pub(super) fn client(&self) -> Client {
        let address = self.address.map(|address| address.to_string()).unwrap_or_default();
        Client { address, names: self.names.clone(), is_tls: self.is_tls }
    }
}
