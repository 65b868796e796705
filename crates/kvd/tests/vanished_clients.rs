//! Tests that the server closes the connections of clients whose machines have vanished, and only those.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use kvd_testkit::{Network, Nodes, RawConnection, RespConnection, RespReply, Server};

use crate::resp::deployments::{eventually, expect, open};
use crate::rest::support::request;

/// The value of the column `tr` in /proc/net/tcp while the keepalive timer is running.
const KEEPALIVE_TIMER: &str = "02";

/// The value of the column `st` in /proc/net/tcp for an established connection.
const ESTABLISHED: &str = "01";

/// The local or the remote end of a connection, as its column in /proc/net/tcp.
#[derive(Clone, Copy)]
enum End {
    Local = 1,
    Remote = 2,
}

/// Returns the running timer of each established connection that has `address` at this end.
fn timers(end: End, address: SocketAddr) -> Vec<String> {
    let SocketAddr::V4(address) = address else { panic!("expected an IPv4 address") };
    let address = format!("{:08X}:{:04X}", u32::from_ne_bytes(address.ip().octets()), address.port());

    let table = fs::read_to_string("/proc/net/tcp").unwrap();
    let rows = table.lines().map(|line| Vec::from_iter(line.split_whitespace()));
    rows.filter(|row| row[end as usize] == address && row[3] == ESTABLISHED).map(|row| row[5][..2].to_owned()).collect()
}

/// Waits until no connection with `address` at this end lacks a timer. A busy connection shows its retransmission timer.
fn await_keepalive(end: End, address: SocketAddr) {
    eventually(|| {
        let timers = timers(end, address);
        timers.iter().any(|timer| timer == KEEPALIVE_TIMER) && timers.iter().all(|timer| timer != "00")
    });
}

#[test]
fn every_listener_and_proxy_uses_keepalive() {
    let nodes = Nodes::unpartitioned_with(2, &["--sentinel", "127.0.0.1:0"]);
    let follower = &nodes[1];

    for address in [follower.address(), follower.resp_address(), follower.sentinel_address()] {
        let _idle = TcpStream::connect(address).unwrap();
        await_keepalive(End::Local, address);
    }

    let mut subscriber = open(follower);
    expect(&mut subscriber, "SUBSCRIBE news", &[r#"["subscribe", "news", (integer) 1]"#]);
    for end in [End::Local, End::Remote] {
        await_keepalive(end, nodes.peer_address(0).parse().unwrap());
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn vanished_clients_are_disconnected_and_paused_clients_are_not() {
    let name = "vanished_clients::vanished_clients_are_disconnected_and_paused_clients_are_not";
    let Some(network) = Network::enter(name) else { return };
    let [vanishing, pausing] = [1, 2].map(|number| network.machine(number));

    // The network is private, so these ports are free. The observer uses the loopback address.
    let [rest, resp, sentinel] = [7480, 6679, 26679].map(|port| SocketAddr::from((Ipv4Addr::new(10, 0, 0, 254), port)));
    let flags = format!(
        "--listen {rest} --set resp.listen=127.0.0.1:0,{resp} --sentinel {sentinel} \
         --set security.insecure_no_auth=true --set security.insecure_no_tls=true"
    );
    let server = Server::start_with(&Vec::from_iter(flags.split_whitespace()));
    let subscribe = |address, channel: &str| {
        let mut subscriber = RespConnection::open(address);
        subscriber.run_line(&format!("SUBSCRIBE {channel}"));
        subscriber
    };
    let mut observer = open(&server);

    // This subscriber's buffer fills up, so the rest of the message stays in the server's kernel.
    pausing.run("echo 4096 4096 4096 > /proc/sys/net/ipv4/tcp_rmem");
    let mut paused = pausing.within(|| subscribe(resp, "paused"));
    let mut idle = pausing.within(|| subscribe(resp, "idle"));
    let message = "m".repeat(16 << 10);
    observer.command(&["PUBLISH", "paused", &message]);

    let _clients = vanishing.within(|| {
        let subscribers = [subscribe(resp, "quiet"), subscribe(resp, "busy"), subscribe(sentinel, "+switch-master")];
        let mut blocked = RespConnection::open(resp);
        blocked.send(b"BLPOP jobs 0\r\n");
        let requests = ["GET /v1/watch", "POST /v1/pop/jobs?wait=1h"].map(|head| {
            let mut connection = RawConnection::open(rest);
            connection.send(&request(head, b""));
            connection
        });
        (subscribers, blocked, requests)
    });
    eventually(|| observer.run_line("INFO clients").contains("blocked_clients:2"));

    // The message for `busy` is never acknowledged, which keeps the kernel from sending keepalive probes.
    vanishing.run("ip address flush dev eth0");
    assert_eq!(observer.run_line("PUBLISH busy text"), "(integer) 1");

    // Only the two live subscribers remain. The deadline is far below the 15 minutes for which the kernel retransmits.
    let deadline = Instant::now() + Duration::from_secs(5 * 60);
    while [rest, resp, sentinel].map(|address| timers(End::Local, address).len()) != [0, 2, 0] {
        assert!(Instant::now() < deadline, "{}", observer.run_line("CLIENT LIST"));
        // The command takes a second, which paces the loop.
        assert_eq!(observer.run_line("BLPOP missing 1"), "(nil)");
    }
    eventually(|| observer.run_line("INFO clients").contains("blocked_clients:0"));
    expect(&mut observer, "PUBLISH quiet text; PUBLISH busy text", &["(integer) 0"; 2]);

    let RespReply::Array(received) = paused.read() else { panic!("expected a message") };
    assert_eq!(received[2], RespReply::Bulk(message.into_bytes()));
    for subscriber in [&mut paused, &mut idle] {
        expect(subscriber, "PING", &[r#"["pong", ""]"#]);
    }
}
