//! Tests that a follower uses its connections to the leader for one client after another.

use std::collections::BTreeSet;
use std::net::TcpStream;
use std::sync::mpsc::{self, TryRecvError};
use std::thread;
use std::time::{Duration, Instant};

use kvd_testkit::{Launch, Nodes, RawConnection, RespConnection, resp_request};
use rustix::process::Signal;

use super::sockets::{TIME_WAIT, ports_to_leader, sockets_at_leader, sockets_to_leader};
use super::{start_cluster, transfer_to};
use crate::resp::deployments::{eventually, expect, open};
use crate::rest::support::{ask, json, request};

const CLIENTS: usize = 20;

/// Runs clients one after another, and checks that most of them reuse a connection. `begin` must forward a request.
#[track_caller]
fn check_reuse<C>(nodes: &Nodes, case: &str, mut begin: impl FnMut() -> C, mut end: impl FnMut(C)) {
    let earlier_ports = ports_to_leader(nodes);
    let mut ports = BTreeSet::new();
    for _ in 0..CLIENTS {
        let client = begin();
        ports.extend(ports_to_leader(nodes));
        end(client);
    }

    let opened = ports.difference(&earlier_ports).count();
    assert!(opened < CLIENTS / 2, "{case}: {CLIENTS} clients have opened {opened} connections");
}

fn write_at_follower(nodes: &Nodes) -> RespConnection {
    let mut connection = open(&nodes[1]);
    expect(&mut connection, "SET k v", &["OK"]);
    connection
}

/// Waits until the leader lists no Redis client except the one that asks.
fn wait_until_unlisted(nodes: &Nodes) {
    let mut observer = open(&nodes[0]);
    eventually(|| observer.run_line("CLIENT LIST").matches(" addr=").count() == 1);
}

#[test]
fn a_redis_client_finds_nothing_of_the_previous_one() {
    let nodes = start_cluster(&[]);
    let begin = || {
        let mut connection = open(&nodes[1]);
        // The transaction runs only if no key is watched, and its replies show the protocol and the reply mode.
        let replies = ["OK", "OK", "QUEUED", "QUEUED", "[OK, (nil)]", "(integer) 0"];
        expect(&mut connection, "SET watched v; MULTI; SET k v; GET none; EXEC; PUBLISH other m", &replies);
        expect(&mut connection, "CLIENT GETNAME; GET k", &["(nil)", "\"v\""]);

        let info = connection.run_line("CLIENT INFO");
        assert!([" db=0 ", " flags=N ", " sub=0 ", " resp=2"].iter().all(|field| info.contains(field)), "{info}");
        connection
    };

    for last_requests in [
        "",
        "QUIT\r\n",
        "SELECT 3\r\nCLIENT SETNAME previous\r\nHELLO 3\r\nCLIENT NO-TOUCH ON\r\nSET k v\r\nQUIT\r\nSET none v\r\n",
        "WATCH watched\r\nMULTI\r\nSET none v\r\n",
        "SUBSCRIBE news\r\n",
        "HELLO 3\r\nCLIENT TRACKING ON\r\nGET watched\r\n",
        "CLIENT REPLY OFF\r\nSET k v\r\n",
        "SET k v\r\n*3\r\n$3\r\nSET\r\n$4\r\nnone\r\n$10\r\nhalf",
        "INCR late\r\nINCR late\r\n",
        "BLPOP jobs 0\r\n",
    ] {
        check_reuse(&nodes, last_requests, begin, |mut connection| connection.send(last_requests.as_bytes()));
    }

    wait_until_unlisted(&nodes);
    expect(
        &mut open(&nodes[0]),
        "PUBLISH news m; RPUSH jobs job; LLEN jobs",
        &["(integer) 0", "(integer) 1", "(integer) 1"],
    );
}

#[test]
fn a_rest_client_finds_nothing_of_the_previous_one() {
    let nodes = start_cluster(&[]);
    ask(nodes[0].address(), "PUT /v1/keys/k", b"v");
    let put = request("PUT /v1/keys/k", &[b'v'; 100_000]);
    let begin = || {
        let mut connection = RawConnection::open(nodes[1].address());
        connection.send(&request("PUT /v1/keys/k", b"v"));
        assert_eq!(connection.read_response().status, 204);
        connection
    };

    for (case, last_bytes) in [
        ("no request", &[][..]),
        ("a late response", &request("POST /v1/incr/late", b"")),
        ("a closing request", &request("POST /v1/incr/late\nConnection: close\n", b"")),
        ("a large request", &put),
        ("half a request", &put[..50_000]),
        ("a waiting pop", &request("POST /v1/pop/jobs?wait=1h", b"")),
    ] {
        check_reuse(&nodes, case, begin, |mut connection| connection.send(last_bytes));
    }
}

#[test]
fn a_client_has_only_its_own_identity_and_address() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("tokens.toml");
    let secrets = ["first", "second"].map(|name| {
        let mut create = Launch::default().command("kvd");
        create.args(["token", "create", name, "--admin", "--data-dir"]).arg(dir.path().join("data"));
        let secret = create.env("KVD_SECURITY__TOKENS", &file).output().unwrap().stdout;
        (name, String::from_utf8(secret).unwrap().trim().to_owned())
    });
    let nodes = Nodes::unpartitioned_with(2, &["--set", &format!("security.tokens={}", file.display())]);

    let mut users = secrets.iter().cycle();
    let mut addresses = BTreeSet::new();
    let begin = || {
        let (name, secret) = users.next().unwrap();
        let mut connection = open(&nodes[1]);
        expect(&mut connection, &format!("AUTH {name} {secret}"), &["OK"]);
        let address_in = |info: &str| info.split(' ').find(|field| field.starts_with("addr=")).unwrap().to_owned();
        let address = address_in(&connection.run_line("CLIENT INFO"));

        expect(&mut connection, "SET k v", &["OK"]);
        let info = connection.run_line("CLIENT INFO");
        assert!(info.contains(&format!(" user={name} ")), "{info}");
        assert_eq!(address_in(&info), address);
        addresses.insert(address);
        connection
    };
    check_reuse(&nodes, "two users", begin, drop);
    assert!(addresses.len() > CLIENTS / 2, "{addresses:?}");

    // A follower forwards the credentials that it does not know.
    for _ in 0..5 {
        let put =
            |secret: &str| ask(nodes[1].address(), &format!("PUT /v1/keys/k\nAuthorization: Bearer {secret}\n"), b"v");
        assert_eq!(put(&secrets[0].1).status, 204);
        assert_eq!(put("wrong").status, 401);

        let mut stranger = open(&nodes[1]);
        assert!(stranger.run_line("AUTH first wrong").contains("WRONGPASS"));
        assert!(stranger.run_line("SET k v").contains("NOAUTH"));
    }
}

#[test]
fn bursts_of_clients_share_connections_and_leave_no_ports_waiting() {
    let nodes = start_cluster(&["--set", "server.workers=4"]);
    let count_waiting = || sockets_to_leader(&nodes).iter().filter(|socket| socket.state == TIME_WAIT).count();
    let earlier_waiting = count_waiting();

    let mut ports = BTreeSet::new();
    for _ in 0..10 {
        let mut burst = Vec::from_iter((0..CLIENTS).map(|_| open(&nodes[1])));
        for connection in &mut burst {
            connection.send(b"INCR n\r\n");
        }
        for connection in &mut burst {
            connection.read();
        }
        ports.extend(ports_to_leader(&nodes));
    }

    expect(&mut open(&nodes[0]), "GET n", &[&format!("\"{}\"", 10 * CLIENTS)]);
    assert!(ports.len() < 5 * CLIENTS, "{}", ports.len());
    assert!(count_waiting() < earlier_waiting + CLIENTS);

    wait_until_unlisted(&nodes);
    let listed = || json(&ask(nodes[0].address(), "GET /v1/clients", b"")).to_string();
    eventually(|| !listed().contains("\"resp\""));
}

#[test]
fn a_first_write_reaches_the_leader_without_any_response() {
    let nodes = start_cluster(&["--set", "cluster.election_timeout=5s"]);
    let value = "v".repeat(10_000);
    let has_arrived = || sockets_at_leader(&nodes).iter().any(|socket| socket.unread_bytes > value.len());

    let redis = [resp_request(&["SELECT", "1"]), resp_request(&["SET", "k", &value])].concat();
    let rest = request("PUT /v1/keys/k", value.as_bytes());
    for (address, bytes) in [(nodes[1].resp_address(), redis), (nodes[1].address(), rest)] {
        // An attempt fails if no connection has become idle yet.
        eventually(|| {
            drop([(); 3].map(|()| write_at_follower(&nodes)));
            wait_until_unlisted(&nodes);

            nodes[0].signal(Signal::STOP);
            let mut connection = RawConnection::open(address);
            connection.send(&bytes);
            let deadline = Instant::now() + Duration::from_secs(1);
            eventually(|| has_arrived() || Instant::now() > deadline);
            let is_sent = has_arrived();

            nodes[0].signal(Signal::CONT);
            eventually(|| !has_arrived());
            is_sent
        });
    }
}

#[test]
fn a_blocked_client_that_leaves_behind_unread_requests_takes_no_job() {
    let nodes = start_cluster(&[]);
    let mut observer = open(&nodes[0]);

    for pings in [1, 12_000] {
        let mut blocked = write_at_follower(&nodes);
        blocked.send(b"BLPOP jobs 0\r\n");
        eventually(|| observer.run_line("INFO clients").contains("blocked_clients:1"));

        blocked.send("PING\r\n".repeat(pings).as_bytes());
        drop(blocked);
        eventually(|| observer.run_line("INFO clients").contains("blocked_clients:0"));
    }
    expect(&mut observer, "RPUSH jobs job; LLEN jobs", &["(integer) 1"; 2]);
}

#[test]
fn the_leaders_timeouts_spare_an_idle_connection() {
    let nodes = start_cluster(&["--set", "limits.keep_alive_timeout=200ms"]);

    // An attempt fails if this test stalls for that timeout while its client is connected.
    eventually(|| {
        let earlier_ports = ports_to_leader(&nodes);
        assert!(matches!(ask(nodes[1].address(), "PUT /v1/keys/k", b"v").status, 201 | 204));
        let ports = &ports_to_leader(&nodes) - &earlier_ports;

        // The leader closes these clients after the timeout.
        for _ in 0..3 {
            assert!(RawConnection::open(nodes[0].address()).is_closed());
        }
        sockets_at_leader(&nodes).iter().any(|socket| ports.contains(&socket.remote.port()) && socket.is_established())
    });
}

#[test]
fn short_clients_continue_during_transfers_and_the_stop_of_the_leader() {
    let mut nodes = start_cluster(&[]);
    let follower = nodes[2].resp_address();
    let (stop, stopped) = mpsc::channel::<()>();
    let writer = thread::spawn(move || {
        let mut count = 0;
        while stopped.try_recv() == Err(TryRecvError::Empty) {
            count += 1;
            assert_eq!(RespConnection::open(follower).run_line("INCR n"), format!("(integer) {count}"));
        }
    });
    let mut observer = RespConnection::open(follower);
    let mut wait_for_writes = || {
        let earlier = observer.run_line("GET n");
        eventually(|| writer.is_finished() || observer.run_line("GET n") != earlier);
    };

    for next in [1, 0, 1, 0] {
        wait_for_writes();
        transfer_to(&nodes, next);
    }
    wait_for_writes();
    assert!(nodes[0].stop().success());
    wait_for_writes();

    drop(stop);
    writer.join().unwrap();
}

#[test]
fn a_write_skips_the_connections_of_a_crashed_leader_and_logs_the_cause() {
    let mut nodes = start_cluster(&[]);
    drop([(); 5].map(|()| write_at_follower(&nodes)));
    wait_until_unlisted(&nodes);

    nodes[0].kill();
    assert!(TcpStream::connect(nodes.peer_address(0)).is_err());
    expect(&mut open(&nodes[1]), "INCR n", &["(integer) 1"]);

    let log = nodes[1].log();
    let warnings = Vec::from_iter(log.lines().filter(|line| line.contains("cannot connect to the leader")));
    assert!(matches!(warnings[..], [line] if line.contains("WARN") && line.contains("refused")), "{warnings:?}");
}
