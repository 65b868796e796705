//! Tests with a firewall that drops the packets of single connections to the leader, while its heartbeats still arrive.

use std::collections::BTreeSet;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use kvd_testkit::{Network, RawConnection, RespConnection, resp_request};

use super::sockets::{ports_to_leader, sockets_to_leader};
use super::start_cluster;
use crate::resp::deployments::{eventually, expect, open};
use crate::rest::support::{Session, ask, client, code, request};

/// The time within which the manual promises an error.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(30);

/// The number of large requests that a client sends behind a blocking command, which together fill all buffers.
const PIPELINED: usize = 200;

fn drop_packets(network: &Network, ports: &BTreeSet<u16>) {
    let ports = Vec::from_iter(ports.iter().map(u16::to_string)).join(", ");
    let rules = format!("tcp sport {{ {ports} }} drop; tcp dport {{ {ports} }} drop;");
    network.run(&format!("nft 'table ip cut {{ chain input {{ type filter hook input priority 0; {rules} }}; }}'"));
}

/// Blocks a client on `key`, and keeps sending requests that the leader does not read meanwhile.
fn send_long_pipeline(mut connection: RespConnection, key: &str) -> RespConnection {
    expect(&mut connection, &format!("SET k v; BLPOP {key} 0"), &["OK"]);
    let pipeline = resp_request(&["SET", "large", &"v".repeat(100_000)]).repeat(PIPELINED);
    let mut writer = connection.clone_writer();
    // The replies show whether the requests have arrived.
    thread::spawn(move || writer.try_send(&pipeline));
    connection
}

#[test]
#[ignore = "slow: make test-full"]
fn requests_on_a_silent_connection_end_and_other_waits_continue() {
    let name = "forwarding::silence::requests_on_a_silent_connection_end_and_other_waits_continue";
    let Some(network) = Network::enter(name) else { return };
    let nodes = start_cluster(&[]);
    let follower = &nodes[1];
    let mut observer = open(&nodes[0]);
    let term = client(follower).cluster().unwrap().term;

    let [mut live_blocked, mut live_subscriber] = [(); 2].map(|()| open(follower));
    expect(&mut live_blocked, "SET k v; BLPOP live 0", &["OK"]);
    live_subscriber.run_line("SUBSCRIBE news");
    let mut live_pipeline = send_long_pipeline(open(follower), "live");
    let spared_ports = ports_to_leader(&nodes);

    let [mut writing, mut blocked, mut idle] = [(); 3].map(|()| open(follower));
    expect(&mut writing, "SET k v", &["OK"]);
    expect(&mut blocked, "SET k v; BLPOP cut 0", &["OK"]);
    expect(&mut idle, "SELECT 1; SET k kept", &["OK", "OK"]);
    let mut pipeline = send_long_pipeline(open(follower), "cut");
    let mut putting = Session::open(follower.address());
    assert_eq!(putting.ask("PUT /v1/keys/k", b"v").status, 204);
    let mut popping = RawConnection::open(follower.address());
    popping.send(&request("POST /v1/pop/cut?wait=1h", b""));
    eventually(|| observer.run_line("INFO clients").contains("blocked_clients:5"));

    drop_packets(&network, &(&ports_to_leader(&nodes) - &spared_ports));
    let start = Instant::now();
    writing.send(b"SET k lost\r\n");
    assert_eq!(code(&putting.ask("PUT /v1/keys/k", b"lost")), "outcome-unknown");
    assert_eq!(code(&popping.read_response()), "outcome-unknown");
    assert_eq!([writing.try_read(), blocked.try_read()], [None, None]);
    // Older kernels can pause for minutes between the probes of a leader that does not read.
    if Path::new("/proc/sys/net/ipv4/tcp_rto_max_ms").exists() {
        assert_eq!(pipeline.try_read(), None);
    }
    assert!(start.elapsed() < REQUEST_TIME_MAX, "{:?}", start.elapsed());
    assert!(follower.log().contains("lost a connection to the leader"));

    // The leader also gives the blocked clients up. The live ones must outlast every timeout.
    eventually(|| observer.run_line("INFO clients").contains("blocked_clients:2"));
    eventually(|| observer.run_line("BLPOP missing 1") == "(nil)" && start.elapsed() > REQUEST_TIME_MAX);
    expect(&mut idle, "APPEND k !; GET k", &["(integer) 5", "\"kept!\""]);

    expect(&mut observer, "RPUSH live job job; PUBLISH news text", &["(integer) 2", "(integer) 1"]);
    assert_eq!(live_subscriber.read().to_string(), r#"["message", "news", "text"]"#);
    for connection in [&mut live_blocked, &mut live_pipeline] {
        assert_eq!(connection.read().to_string(), r#"["live", "job"]"#);
    }
    for _ in 0..PIPELINED {
        assert_eq!(live_pipeline.read().to_string(), "OK");
    }
    assert_eq!(client(follower).cluster().unwrap().term, term);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_new_client_does_not_get_an_idle_connection_that_has_become_silent() {
    let name = "forwarding::silence::a_new_client_does_not_get_an_idle_connection_that_has_become_silent";
    let Some(network) = Network::enter(name) else { return };
    let nodes = start_cluster(&[]);
    let spared_ports = ports_to_leader(&nodes);

    let mut clients = [(); 4].map(|()| open(&nodes[1]));
    for connection in &mut clients {
        expect(connection, "SET k v", &["OK"]);
    }
    let ports = &ports_to_leader(&nodes) - &spared_ports;
    drop(clients);
    let mut observer = open(&nodes[0]);
    eventually(|| observer.run_line("CLIENT LIST").matches(" addr=").count() == 1);
    assert_eq!(observer.run_line("BLPOP missing 1"), "(nil)");

    drop_packets(&network, &ports);
    eventually(|| {
        let sockets = sockets_to_leader(&nodes);
        let mut cut = sockets.iter().filter(|socket| ports.contains(&socket.local.port())).peekable();
        assert!(cut.peek().is_some_and(|socket| socket.is_established()), "the follower has kept no connection");
        cut.all(|socket| socket.unanswered_probes > 0)
    });

    expect(&mut open(&nodes[1]), "INCR n", &["(integer) 1"]);
    assert_eq!(ask(nodes[1].address(), "PUT /v1/keys/k", b"v").status, 204);
}
