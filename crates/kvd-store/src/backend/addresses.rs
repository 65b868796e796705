//! The Redis and Sentinel addresses of a server: how members publish them, and which one a client is given.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use kvd_cluster::{Cluster, EntryKind, MemberInfo};
use kvd_config::{Address, Advertised, Config};
use serde::{Deserialize, Serialize};

use crate::error::StoreError;
use crate::partitioned::endpoints::{Viewpoint, host_of, is_loopback};
use crate::partitioned::map::Report;
use crate::replicated::member::Member;

/// The addresses at which Redis clients reach one server. Members replicate them as TOML, so later versions can add fields.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClientAddresses {
    /// The ID of the member that published the addresses. A later member at the same peer address may have other ports.
    member: u64,
    pub(super) resp: PortAddresses,
    pub(super) sentinel: PortAddresses,
}

/// The TCP addresses of one protocol.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct PortAddresses {
    listen: Vec<Address>,
    advertise: Vec<Advertised>,
}

/// How a client is connected to the Sentinel port.
#[derive(Clone, Copy, Debug)]
pub struct ClientOrigin {
    /// The client's own address.
    pub client: SocketAddr,
    /// The address that the client connected to.
    pub listener: SocketAddr,
    pub is_tls: bool,
}

impl ClientAddresses {
    /// Describes this server. `resp` and `sentinel` are its listen addresses, with the ports that they are bound to.
    pub fn new(config: &Config, resp: &[Address], sentinel: &[Address]) -> ClientAddresses {
        ClientAddresses {
            member: 0,
            resp: PortAddresses::new(resp, &config.advertise),
            sentinel: PortAddresses::new(sentinel, &config.sentinel.advertise),
        }
    }

    /// Returns the addresses that a member has published, unless this version cannot read them.
    pub(super) fn published_by(cluster: &Cluster, id: u64, peer_address: &str) -> Option<ClientAddresses> {
        let addresses: ClientAddresses = toml::from_str(&cluster.client_addresses(peer_address)?).ok()?;
        (addresses.member == id).then_some(addresses)
    }

    /// Replicates this member's addresses if they have changed. Nothing is replicated until some member has a Sentinel port.
    pub(super) async fn publish(&self, member: &Member) -> Result<(), StoreError> {
        let cluster = member.cluster();
        let Some(peer) = cluster.peer() else { return Ok(()) };
        let has_published = |member: &MemberInfo| cluster.client_addresses(&member.address).is_some();
        if self.sentinel.listen.is_empty() && !cluster.members().iter().any(has_published) {
            return Ok(());
        }

        let addresses = ClientAddresses { member: cluster.id(), ..self.clone() };
        let text = toml::to_string(&addresses).expect("addresses are valid TOML");
        if cluster.client_addresses(&peer.address).as_ref() == Some(&text) {
            return Ok(());
        }
        member.change_entries(EntryKind::ClientAddresses(&peer.address).encode(Some(&text))).await
    }
}

impl PortAddresses {
    fn new(listen: &[Address], advertise: &[Advertised]) -> PortAddresses {
        let listen = listen.iter().filter(|address| address.tcp().is_some()).cloned().collect();
        PortAddresses { listen, advertise: advertise.to_vec() }
    }

    /// Returns the host and port at which a client reaches this protocol, with or without TLS, or `None` if it cannot.
    ///
    /// `server` is the peer address of the server that has these addresses, and `local` is that of the server that the client
    /// is connected to. A standalone server has no peer address.
    pub(super) fn select(
        &self,
        server: Option<&str>,
        local: Option<&str>,
        origin: &ClientOrigin,
        is_tls: bool,
    ) -> Option<(String, u16)> {
        let client_ip = origin.client.ip().to_canonical();
        let listener_ip = origin.listener.ip().to_canonical();
        let is_local = client_ip.is_loopback() || client_ip == listener_ip;

        // A wildcard listener is announced with the host of the peer address. If other machines cannot use that host, the server
        // runs on this machine, which the client is known to reach at the address that it connected to.
        let connected_ip = if listener_ip == Ipv6Addr::LOCALHOST && !self.has_ipv6_wildcard() {
            Ipv4Addr::LOCALHOST.into()
        } else {
            listener_ip
        };
        let connected = SocketAddr::new(connected_ip, origin.listener.port()).to_string();
        let is_usable = |address: &&str| is_local || !is_loopback(host_of(address));
        let server = server.filter(is_usable).unwrap_or(&connected);
        let local = local.filter(is_usable).unwrap_or(&connected);

        // An IPv4 wildcard does not accept connections to an IPv6 host.
        let has_ipv6_host = host_of(server).contains(':');
        let is_reachable = |address: &&Address| {
            let is_advertised =
                self.advertise.iter().any(|advertised| advertised.is_tls == matches!(address, Address::Tls(_)));
            is_advertised || !has_ipv6_host || !is_bound_to(address, Ipv4Addr::UNSPECIFIED.into())
        };
        let listeners: Vec<_> = self.listen.iter().filter(is_reachable).cloned().collect();

        let mut report = Report::default();
        report.set_endpoints(server, &listeners, &self.advertise);
        let viewpoint = Viewpoint { node: local, is_tls, is_local, listener: Some(origin.listener) };
        viewpoint.reported_address_of(server, &report)
    }

    fn has_ipv6_wildcard(&self) -> bool {
        self.listen.iter().any(|address| is_bound_to(address, Ipv6Addr::UNSPECIFIED.into()))
    }
}

fn is_bound_to(address: &Address, ip: IpAddr) -> bool {
    address.tcp().is_some_and(|address| address.ip() == ip)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_gets_an_address_that_it_can_reach() {
        let remote = ("10.0.0.9:5", "10.0.0.1:2");
        let local = ("127.0.0.1:5", "127.0.0.1:2");
        let local_ipv6 = ("[::1]:5", "[::1]:2");
        let remote_ipv6 = ("[fd00::9]:5", "[fd00::1]:2");
        let standalone = (None, None);
        let other_machine = (Some("db2:7490"), Some("db1:7490"));
        let same_machine = (Some("127.0.0.1:7491"), Some("127.0.0.1:7490"));

        for ((client, listener), (server, connected_server), listen, advertise, expected) in [
            (remote, standalone, "0.0.0.0:1", "", "10.0.0.1:1"),
            (local, standalone, "0.0.0.0:1", "", "127.0.0.1:1"),
            (remote, standalone, "127.0.0.1:1", "", "none"),
            (("10.0.0.1:5", "10.0.0.1:2"), standalone, "127.0.0.1:1", "", "127.0.0.1:1"),
            (local_ipv6, standalone, "0.0.0.0:1", "", "127.0.0.1:1"),
            (local_ipv6, standalone, "[::]:1", "", "::1:1"),
            (remote_ipv6, standalone, "0.0.0.0:1", "", "none"),
            (remote_ipv6, standalone, "0.0.0.0:1", "nat.example:7", "nat.example:7"),
            (remote, other_machine, "0.0.0.0:1", "", "db2:1"),
            (local, other_machine, "127.0.0.1:1", "", "none"),
            (remote, other_machine, "tls:0.0.0.0:1", "", "none"),
            (remote, same_machine, "0.0.0.0:1", "", "10.0.0.1:1"),
            (remote, same_machine, "127.0.0.1:1", "", "none"),
        ] {
            let advertised = advertise.split_whitespace().map(|word| word.to_owned().try_into().unwrap());
            let addresses = PortAddresses { listen: vec![listen.parse().unwrap()], advertise: advertised.collect() };
            let origin =
                ClientOrigin { client: client.parse().unwrap(), listener: listener.parse().unwrap(), is_tls: false };

            let selected = addresses.select(server, connected_server, &origin, false);
            let selected = selected.map_or("none".to_owned(), |(host, port)| format!("{host}:{port}"));
            assert_eq!(selected, expected, "{client} {server:?} {listen}");
        }
    }
}
