//! Tests that requests and transactions continue on the next leader after a planned transfer that could not wait for them.

use std::thread;

use kvd_testkit::{Nodes, RawConnection, RespConnection, Server, resp_request};
use rustix::process::Signal;
use serde_json::Value;

use super::changes::Forwarder;
use super::{member_ids, start_cluster, start_partitions, transfer_to};
use crate::resp::deployments::{eventually, expect, open};
use crate::resp::progress::begin_last_attempt;
use crate::rest::support::{ask, client, request};

/// A follower waits one election timeout for the responses of a former leader.
const SETTINGS: &[&str] = &["--set", "script.time_max=100s", "--set", "cluster.election_timeout=5s"];

/// The leader logs this when it stops waiting for the requests in flight.
const REFUSAL: &str = "will continue on the next leader";

const LARGE_VALUE_BYTES: usize = 3 << 20;

/// A transaction of this size runs on another thread, but can still move.
const LARGE_TRANSACTION_BYTES: usize = 300_000;

/// Pipelines and their replies. Each increments the key `@` once.
const PIPELINES: [(&str, &[&str]); 7] = [
    ("INCR @", &["(integer) 1"]),
    ("GET @; SET @-other a; INCR @; GET @; SELECT 1; GET @", &["(nil)", "OK", "(integer) 1", "\"1\"", "OK", "(nil)"]),
    ("CLIENT REPLY SKIP; INCR @; GET @", &["\"1\""]),
    ("CLIENT REPLY OFF; INCR @; CLIENT REPLY ON; GET @", &["OK", "\"1\""]),
    ("WATCH @; MULTI; INCR @; ECHO e; EXEC; GET @", &["OK", "OK", "QUEUED", "QUEUED", "[(integer) 1, \"e\"]", "\"1\""]),
    ("EVAL \"return redis.call('incr', KEYS[1])\" 1 @; GET @", &["(integer) 1", "\"1\""]),
    ("BLPOP jobs 0; INCR @", &["[\"jobs\", \"job\"]", "(integer) 1"]),
];

/// Writes of every kind that have been sent to one member, and whose responses have not been read.
struct Writes {
    prefix: String,
    pipelines: Vec<RespConnection>,
    large_transaction: RespConnection,
    /// Each request with its status.
    requests: Vec<(RawConnection, u16)>,
}

impl Writes {
    fn send(server: &Server, prefix: &str) -> Writes {
        let mut pipelines = Vec::new();
        for (number, (commands, _)) in PIPELINES.iter().enumerate() {
            let commands = commands.replace('@', &format!("{prefix}{number}")).replace("; ", "\r\n");
            let mut connection = open(server);
            connection.send(format!("{commands}\r\n").as_bytes());
            pipelines.push(connection);
        }

        let mut large_transaction = open(server);
        let padding = "v".repeat(LARGE_TRANSACTION_BYTES);
        let queued = [&["MULTI"][..], &["SET", "padding", &padding], &["INCR", &format!("{prefix}exec")], &["EXEC"]]
            .map(resp_request);
        large_transaction.send(&queued.concat());

        let pipeline = format!(r#"[["GET", "none"], ["INCR", "{prefix}pipeline"]]"#);
        let requests = [
            ("POST /v1/redis/pipeline".to_owned(), pipeline.into_bytes(), 200),
            (format!("POST /v1/incr/{prefix}rest"), Vec::new(), 200),
            ("POST /v1/redis".to_owned(), format!(r#"["INCR", "{prefix}redis"]"#).into_bytes(), 200),
            ("POST /v1/redis/multi-exec".to_owned(), format!(r#"[["INCR", "{prefix}multi"]]"#).into_bytes(), 200),
            (format!("PUT /v1/keys/{prefix}small"), b"1".to_vec(), 201),
            (format!("PUT /v1/keys/{prefix}large"), vec![b'v'; LARGE_VALUE_BYTES], 201),
        ];
        let requests = requests.map(|(head, body, status)| {
            let mut connection = RawConnection::open(server.address());
            connection.send(&request(&head, &body));
            (connection, status)
        });
        Writes { prefix: prefix.to_owned(), pipelines, large_transaction, requests: requests.into() }
    }

    /// Checks that each write has succeeded, and has run once.
    fn check(self, server: &Server) {
        let Writes { prefix, pipelines, mut large_transaction, requests } = self;
        for (mut connection, (commands, replies)) in pipelines.into_iter().zip(PIPELINES) {
            let received =
                replies.iter().map(|_| connection.try_read().map_or("closed".to_owned(), |reply| reply.to_string()));
            assert_eq!(Vec::from_iter(received), replies, "{prefix}: {commands}");
        }
        for reply in ["OK", "QUEUED", "QUEUED", "[OK, (integer) 1]"] {
            assert_eq!(large_transaction.read().to_string(), reply, "{prefix}");
        }
        for (mut connection, status) in requests {
            let response = connection.read_response();
            assert_eq!(response.status, status, "{prefix}: {}", response.text());
        }

        let reader = &mut open(server);
        let numbers = (0..PIPELINES.len()).map(|number| number.to_string());
        for name in numbers.chain(["exec", "pipeline", "rest", "redis", "multi", "small"].map(str::to_owned)) {
            expect(reader, &format!("GET {prefix}{name}"), &["\"1\""]);
        }
        assert_eq!(
            ask(server.address(), &format!("GET /v1/keys/{prefix}large"), b"").body,
            vec![b'v'; LARGE_VALUE_BYTES]
        );
    }
}

/// Holds back all writes with a script, sends writes to the `clients` members, and calls `transfer`. It returns the member that
/// is then the leader.
fn check_writes_behind_a_script(mut nodes: Nodes, clients: &[usize], transfer: impl FnOnce(&mut Nodes) -> usize) {
    for _ in clients {
        open(&nodes[0]).run_line("RPUSH jobs job");
    }
    let mut script = begin_last_attempt(&nodes[0]);
    let writes = Vec::from_iter(clients.iter().map(|index| Writes::send(&nodes[*index], &format!("m{index}-"))));
    expect(&mut open(&nodes[0]), "GET done", &["(nil)"]);

    let leader = transfer(&mut nodes);
    assert!(nodes[0].log().contains(REFUSAL));

    // The script starts again, and ends when it finds a subscriber.
    let mut subscriber = open(&nodes[leader]);
    subscriber.run_line("SUBSCRIBE go3");
    if clients.contains(&0) {
        assert_eq!(script.read().to_string(), r#""3""#);
    }
    for writes in writes {
        writes.check(&nodes[leader]);
    }
}

#[test]
fn writes_behind_a_script_continue_on_the_next_leader() {
    check_writes_behind_a_script(start_cluster(SETTINGS), &[0, 1, 2], |nodes| {
        transfer_to(nodes, 1);
        1
    });
}

#[test]
fn writes_behind_a_script_continue_when_the_leader_stops() {
    check_writes_behind_a_script(start_cluster(SETTINGS), &[1, 2], |nodes| {
        assert!(nodes[0].stop().success());
        1
    });
}

#[tokio::test]
async fn a_stopping_leader_returns_the_first_request_of_a_new_connection() {
    let mut nodes = start_cluster(SETTINGS);
    let cluster: Value = serde_json::from_slice(&ask(nodes[0].address(), "GET /v1/cluster", b"").body).unwrap();
    let mut forwarder = Forwarder::connect(&nodes, cluster["term"].as_u64().unwrap()).await;
    let mut idle = open(&nodes[0]);
    expect(&mut idle, "PING", &["PONG"]);

    // The server closes its idle connections after the transfer.
    nodes[0].signal(Signal::TERM);
    assert_eq!(idle.try_read(), None);

    forwarder.send(&request("POST /v1/incr/late", b"")).await;
    let head = forwarder.read_head().await;
    assert!(head.contains("kvd-returned"), "{head}");
    assert!(nodes[0].wait().success());
}

#[tokio::test]
async fn a_stopping_member_returns_a_request_although_it_knows_no_leader() {
    let mut nodes = start_cluster(&[]);
    let address = nodes[0].address();
    let cluster = || -> Value { serde_json::from_slice(&ask(address, "GET /v1/cluster", b"").body).unwrap() };
    let mut forwarder = Forwarder::connect(&nodes, cluster()["term"].as_u64().unwrap()).await;

    nodes[1..].iter_mut().for_each(Server::kill);
    eventually(|| cluster()["members"].as_array().unwrap().iter().all(|member| member["role"] != "leader"));

    // The member reads both requests at once, so the first response shows that it has received the second request.
    forwarder.send(&[request("HEAD /healthz", b""), request("POST /v1/incr/late", b"")].concat()).await;
    forwarder.read_head().await;
    nodes[0].signal(Signal::TERM);

    let head = forwarder.read_head().await;
    assert!(head.contains("kvd-returned"), "{head}");
    assert!(nodes[0].wait().success());
}

#[test]
fn a_write_through_a_follower_fails_if_the_former_leader_has_no_quorum() {
    let mut nodes = Nodes::unpartitioned_with(4, &[]);
    eventually(|| open(&nodes[1]).run_line("SET key 1") == "OK");

    nodes[2..].iter_mut().for_each(Server::kill);
    eventually(|| nodes[0].log().contains("this member is no longer the leader"));

    // The follower closes the connection instead if it loses contact with the former leader meanwhile.
    let mut connection = open(&nodes[1]);
    connection.send(b"SET key 2\r\n");
    let reply = connection.try_read().map(|reply| reply.to_string());
    assert!(reply.as_ref().is_none_or(|reply| reply.starts_with("(error) CLUSTERDOWN")), "{reply:?}");
}

#[test]
fn writes_behind_a_script_continue_when_the_transfer_is_refused() {
    check_writes_behind_a_script(start_cluster(SETTINGS), &[0, 1], |nodes| {
        let target = member_ids(nodes)[2];
        nodes[2].kill();
        assert_eq!(client(&nodes[0]).lead(target).unwrap_err().code(), Some("members-unchanged"));
        0
    });
}

#[test]
fn a_transfer_waits_for_commits_that_replicate_slowly() {
    let nodes = start_cluster(SETTINGS);
    let target = member_ids(&nodes)[1];
    open(&nodes[0]).run_line("RPUSH jobs job");

    nodes[1..].iter().for_each(|follower| follower.signal(Signal::STOP));
    let writes = Writes::send(&nodes[0], "m0-");
    thread::scope(|scope| {
        let transfer = scope.spawn(|| client(&nodes[0]).lead(target));
        eventually(|| nodes[0].log().contains(REFUSAL));
        nodes[1..].iter().for_each(|follower| follower.signal(Signal::CONT));
        transfer.join().unwrap().unwrap();
    });
    writes.check(&nodes[1]);
}

#[test]
fn an_upload_through_a_follower_continues_on_the_next_leader() {
    let nodes = start_cluster(SETTINGS);
    let value = Vec::from_iter((0..LARGE_VALUE_BYTES).map(|index| index as u8));
    let upload = request("PUT /v1/keys/upload", &value);
    let (start, rest) = upload.split_at(upload.len() / 2);

    let mut connection = RawConnection::open(nodes[1].address());
    connection.send(start);
    transfer_to(&nodes, 2);
    connection.send(rest);

    assert_eq!(connection.read_response().status, 201);
    assert_eq!(ask(nodes[2].address(), "GET /v1/keys/upload", b"").body, value);
}

#[test]
fn open_transactions_move_with_their_connections() {
    let nodes = start_cluster(&[]);
    let begin = |server, commands, replies: &[&str]| {
        let mut connection = open(server);
        expect(&mut connection, "SELECT 2; SET watched 1", &["OK", "OK"]);
        expect(&mut connection, commands, replies);
        connection
    };
    let mut transactions = Vec::from_iter(nodes.iter().map(|node| {
        let queued = begin(node, "WATCH missing; MULTI; INCR n; SELECT 3", &["OK", "OK", "QUEUED", "QUEUED"]);
        let failed = begin(node, "MULTI; INCR never", &["OK", "QUEUED"]);
        [queued, failed, begin(node, "PING", &["PONG"])]
    }));
    for [_, failed, watching] in &mut transactions {
        assert!(failed.run_line("NOSUCH").starts_with("(error) ERR unknown command"));
        expect(watching, "WATCH watched", &["OK"]);
    }

    // Each connection is local at some time, and is proxied at another.
    for next in [1, 2, 0, 1] {
        transfer_to(&nodes, next);
        for [queued, _, watching] in &mut transactions {
            expect(queued, "INCR m", &["QUEUED"]);
            expect(watching, "GET watched", &["\"1\""]);
        }
    }
    assert!(nodes.iter().all(|node| !node.log().contains(REFUSAL)));

    expect(&mut open(&nodes[0]), "SELECT 2; SET watched 2", &["OK", "OK"]);
    for (index, [queued, failed, watching]) in transactions.iter_mut().enumerate() {
        let increments = Vec::from_iter((1..=4).map(|count| format!("(integer) {}", 4 * index + count))).join(", ");
        expect(queued, "EXEC; GET n", &[&format!("[(integer) {}, OK, {increments}]", index + 1), "(nil)"]);
        assert!(failed.run_line("EXEC").starts_with("(error) EXECABORT"));
        expect(watching, "MULTI; INCR never; EXEC; GET never", &["OK", "QUEUED", "(nil)", "(nil)"]);
    }
}

#[test]
fn a_transaction_takes_its_scripts_to_the_next_leader() {
    let nodes = start_cluster(&[]);
    let mut connections = [0, 1, 2].map(|number| {
        let mut connection = open(&nodes[number]);
        let digest = connection.command(&["SCRIPT", "LOAD", &format!("return {number}")]).to_string();
        expect(&mut connection, &format!("MULTI; INCR n{number}; EVALSHA {digest} 0"), &["OK", "QUEUED", "QUEUED"]);
        connection
    });

    transfer_to(&nodes, 1);
    for (number, connection) in connections.iter_mut().enumerate() {
        expect(connection, "EXEC", &[&format!("[(integer) 1, (integer) {number}]")]);
    }
}

#[test]
fn a_script_runs_once_even_if_its_error_says_that_there_is_no_leader() {
    let nodes = start_cluster(&[]);
    let error = "CLUSTERDOWN the cluster currently has no leader, so nothing was done; try again";
    let script = format!("redis.call('incr', KEYS[1]) return redis.error_reply('{error}')");

    for (number, node) in nodes.iter().enumerate() {
        let command = format!(r#"["EVAL", "{script}", "1", "n{number}"]"#);
        assert_eq!(ask(node.address(), "POST /v1/redis", command.as_bytes()).status, 400);
        expect(&mut open(node), &format!("GET n{number}"), &["\"1\""]);
    }
}

#[test]
fn a_transaction_that_is_too_large_to_move_closes_its_connection() {
    let nodes = start_cluster(&[]);
    let mut connections = [open(&nodes[0]), open(&nodes[2])];
    for connection in &mut connections {
        expect(connection, "MULTI", &["OK"]);
        assert_eq!(connection.command(&["SET", "large", &"v".repeat(2 << 20)]).to_string(), "QUEUED");
    }

    transfer_to(&nodes, 1);
    for connection in &mut connections {
        assert_eq!(connection.try_read(), None);
    }
    expect(&mut open(&nodes[1]), "EXISTS large", &["(integer) 0"]);
}

#[test]
fn a_script_continues_on_another_replica_when_its_node_stops() {
    let (mut nodes, _, leader) = start_partitions(&["--set", "script.time_max=100s"]);
    let other = (leader + 1) % 3;

    let script = "redis.log(redis.LOG_WARNING, 'the script runs') \
        while redis.call('pubsub', 'numsub', 'go')[2] == 0 do end return redis.call('incr', KEYS[1])";
    let mut connection = open(&nodes[other]);
    connection.send(&[resp_request(&["INCR", "{k}"]), resp_request(&["EVAL", script, "1", "{k}"])].concat());
    eventually(|| nodes[leader].log().contains("the script runs"));
    assert!(nodes[leader].stop().success());

    let mut subscriber = open(&nodes[other]);
    subscriber.run_line("SUBSCRIBE go");
    assert_eq!([(); 2].map(|()| connection.read().to_string()), ["(integer) 1", "(integer) 2"]);
}
