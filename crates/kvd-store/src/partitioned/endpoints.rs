//! Describes the addresses at which Redis clients can reach a node, and selects which address to announce to each
//! client.

use std::net::{IpAddr, SocketAddr};

use kvd_config::{Address, Advertised};

use super::map::{Endpoint, Report};

/// How a client is connected to this node.
pub struct Viewpoint<'a> {
    /// This node's cluster address.
    pub node: &'a str,
    pub is_tls: bool,
    /// Whether the client runs on this machine.
    pub is_local: bool,
    /// The TCP address that the client connected to, if it is connected directly.
    pub listener: Option<SocketAddr>,
}

impl Report {
    /// Sets the RESP endpoints that the node with the cluster address `node` reports. An advertised TLS address
    /// replaces all TLS listeners, and an advertised plaintext address replaces all plaintext listeners.
    pub(crate) fn set_endpoints(&mut self, node: &str, listeners: &[Address], advertised: &[Advertised]) {
        let endpoint = |listener: &Address| {
            let address = listener.tcp()?;
            let is_tls = matches!(listener, Address::Tls(_));
            if let Some(Advertised { host, port, .. }) = advertised.iter().find(|candidate| candidate.is_tls == is_tls)
            {
                return Some(Endpoint { host: host.clone(), port: *port, is_tls, is_loopback: false });
            }
            let host = if address.ip().is_unspecified() { host_of(node).to_owned() } else { address.ip().to_string() };
            Some(Endpoint { is_loopback: is_loopback(&host), host, port: address.port(), is_tls })
        };

        self.endpoints = Some(listeners.iter().filter_map(endpoint).collect());
    }
}

impl Viewpoint<'_> {
    /// Returns the host and port to announce for the node at the cluster address `node`, or `None` if the client cannot reach it.
    pub fn address_of(&self, node: &str, report: &Report) -> Option<(String, u16)> {
        let connected = || {
            let listener = self.listener?;
            let is_this_node = node == self.node && report.endpoints.is_some();
            is_this_node.then(|| (listener.ip().to_canonical().to_string(), listener.port()))
        };
        self.reported_address_of(node, report).or_else(connected)
    }

    /// Selects one of the addresses in `report`. Unlike [`Viewpoint::address_of`], this never returns the address that the client
    /// connected to, so that address may belong to another protocol.
    pub(crate) fn reported_address_of(&self, node: &str, report: &Report) -> Option<(String, u16)> {
        let shares_machine = || self.is_local && (host_of(node) == host_of(self.node) || is_loopback(host_of(node)));
        let endpoints = report.endpoints.as_ref()?;

        let usable = endpoints
            .iter()
            .filter(|endpoint| endpoint.is_tls == self.is_tls && (!endpoint.is_loopback || shares_machine()));
        // If the node is on several networks, prefer the address closest to the one that the client connected to,
        // because the client can most likely reach that network.
        let best = usable
            .min_by_key(|endpoint| distance(endpoint.host.parse().ok(), self.listener.map(|listener| listener.ip())));
        best.map(|best| (best.host.clone(), best.port))
    }
}

/// Returns the number of bits after the common prefix of two IP addresses. A smaller result means that they are closer.
fn distance(left: Option<IpAddr>, right: Option<IpAddr>) -> u32 {
    let bits = |ip| match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
        IpAddr::V6(ip) => ip.to_bits(),
    };
    left.zip(right).map_or(u128::BITS, |(left, right)| u128::BITS - (bits(left) ^ bits(right)).leading_zeros())
}

pub(crate) fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or("", |(host, _)| host).trim_matches(['[', ']'])
}

pub(crate) fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: &str = "10.0.0.1:7490";
    const THERE: &str = "10.0.0.2:7490";

    fn report(node: &str, listen: &str, advertise: &str) -> Report {
        let listen: Vec<_> = listen.split_whitespace().map(|word| word.parse().unwrap()).collect();
        let advertise: Vec<_> = advertise.split_whitespace().map(|word| word.to_owned().try_into().unwrap()).collect();
        let mut report = Report::default();
        report.set_endpoints(node, &listen, &advertise);
        report
    }

    /// Returns the address announced for `node` to a client connected to this listener of `HERE`.
    fn announced(listener: &str, node: &str, report: &Report) -> String {
        let is_tls = listener.starts_with("tls:");
        let listener = listener.parse::<Address>().unwrap().tcp();
        let viewpoint = Viewpoint { node: HERE, is_tls, is_local: listener.unwrap().ip().is_loopback(), listener };
        viewpoint.address_of(node, report).map_or("none".to_owned(), |(host, port)| format!("{host}:{port}"))
    }

    #[test]
    fn the_announced_address_fits_the_connection() {
        let usual = "127.0.0.1:1 tls:0.0.0.0:2";

        for (listener, node, listen, advertise, expected) in [
            ("tls:10.0.0.1:2", THERE, usual, "", "10.0.0.2:2"),
            ("tls:127.0.0.1:2", THERE, usual, "", "10.0.0.2:2"),
            ("127.0.0.1:1", HERE, usual, "", "127.0.0.1:1"),
            ("127.0.0.1:1", THERE, usual, "", "none"),
            ("127.0.0.1:1", "10.0.0.1:7491", "127.0.0.1:3", "", "127.0.0.1:3"),
            ("10.0.0.1:3", HERE, "127.0.0.1:1 0.0.0.0:3", "", "10.0.0.1:3"),
            ("10.0.0.1:3", HERE, "127.0.0.1:1", "", "10.0.0.1:3"),
            ("192.168.0.1:1", THERE, "10.0.0.2:1 192.168.0.2:1", "", "192.168.0.2:1"),
            ("tls:10.0.0.1:2", THERE, usual, "tls:db2.example:9", "db2.example:9"),
            ("127.0.0.1:1", HERE, usual, "tls:db1.example:9", "127.0.0.1:1"),
            ("10.0.0.1:1", THERE, "0.0.0.0:1", "127.0.0.1:7002", "127.0.0.1:7002"),
        ] {
            assert_eq!(
                announced(listener, node, &report(node, listen, advertise)),
                expected,
                "{listener} {node} {listen}"
            );
        }
    }
}
