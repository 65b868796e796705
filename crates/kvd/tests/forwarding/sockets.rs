//! Lists the TCP sockets at both ends of the connections to the first node's cluster port.

use std::collections::BTreeSet;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};

use kvd_testkit::Nodes;

const ESTABLISHED: usize = 1;
pub(super) const TIME_WAIT: usize = 6;

/// A row of /proc/net/tcp.
pub(super) struct TcpSocket {
    pub(super) local: SocketAddr,
    pub(super) remote: SocketAddr,
    pub(super) state: usize,
    pub(super) unread_bytes: usize,
    pub(super) unanswered_probes: usize,
}

impl TcpSocket {
    fn parse(line: &str) -> TcpSocket {
        let columns = Vec::from_iter(line.split_whitespace());
        let number = |text| usize::from_str_radix(text, 16).unwrap();
        let pair = |index: usize| columns[index].split_once(':').map(|(a, b)| (number(a), number(b))).unwrap();
        let address = |(host, port)| SocketAddr::from((Ipv4Addr::from((host as u32).to_ne_bytes()), port as u16));

        TcpSocket {
            local: address(pair(1)),
            remote: address(pair(2)),
            state: number(columns[3]),
            unread_bytes: pair(4).1,
            unanswered_probes: columns[8].parse().unwrap(),
        }
    }

    pub(super) fn is_established(&self) -> bool {
        self.state == ESTABLISHED
    }
}

fn sockets(nodes: &Nodes, end: fn(&TcpSocket) -> SocketAddr) -> Vec<TcpSocket> {
    let leader: SocketAddr = nodes.peer_address(0).parse().unwrap();
    let table = fs::read_to_string("/proc/net/tcp").unwrap();
    table.lines().skip(1).map(TcpSocket::parse).filter(|socket| end(socket) == leader).collect()
}

pub(super) fn sockets_at_leader(nodes: &Nodes) -> Vec<TcpSocket> {
    sockets(nodes, |socket| socket.local)
}

pub(super) fn sockets_to_leader(nodes: &Nodes) -> Vec<TcpSocket> {
    sockets(nodes, |socket| socket.remote)
}

pub(super) fn ports_to_leader(nodes: &Nodes) -> BTreeSet<u16> {
    sockets_to_leader(nodes).iter().map(|socket| socket.local.port()).collect()
}
