//! Tests pops that wait and move, and acknowledgements, on a standalone server, a cluster and a partitioned store.

use std::thread;
use std::time::{Duration, Instant};

use kvd_client::{AccessMode, Client, Member, PopOptions, blocking};
use kvd_testkit::{Nodes, RawConnection, RawResponse, Server};
use serde_json::{Value, json};

use super::support::{ask, begin, client, code, json, request};
use crate::resp::deployments::{eventually, expect, open};

/// The list `{q}jobs`, and the list `{q}active` to which its jobs move.
const POP: &str = "POST /v1/pop/%7Bq%7Djobs";
const TO_ACTIVE: &str = "to=%7Bq%7Dactive";

/// A long election timeout keeps a slow machine from changing the leader by itself.
const LONG_ELECTION_TIMEOUT: &[&str] = &["--set", "cluster.election_timeout=3s"];

const ONE_WORKER: &[&str] = &["--workers", "1"];

fn redis(server: &Server, line: &str) -> String {
    open(server).run_line(line)
}

fn await_waiting(server: &Server, count: usize) {
    eventually(|| redis(server, "INFO clients").contains(&format!("blocked_clients:{count}\\r")));
}

/// Sends a pop that waits for an hour. `query` has its other parameters.
fn start_pop(server: &Server, query: &str) -> RawConnection {
    let mut connection = RawConnection::open(server.address());
    connection.send(&request(&format!("{POP}?wait=1h&{query}"), b""));
    connection
}

#[track_caller]
fn values(response: &RawResponse) -> Vec<String> {
    assert_eq!(response.status, 200, "{}", response.text());
    assert_eq!(response.header("kvd-found-nothing"), None);
    let members = json(response)["members"].as_array().unwrap().clone();
    members.iter().map(|member| member["value"].as_str().unwrap().to_owned()).collect()
}

fn waiting_options() -> PopOptions {
    let mut options = PopOptions::default();
    options.wait = Duration::from_secs(3_600);
    options.to = Some("{q}active".into());
    options
}

/// Runs all checks through `server`. Its requests wait on `queuing`, which differs for a follower.
fn check_queue(server: &Server, queuing: &Server) {
    check_moves_and_acknowledgements(server);
    check_order(server, queuing);
    check_gone_clients(server, queuing);
    check_read_only(server, queuing);
}

fn check_moves_and_acknowledgements(server: &Server) {
    let pop = |query: &str| values(&ask(server.address(), &format!("{POP}?{query}"), b""));
    let acknowledge = |job: &str| client(server).acknowledge("{q}active", job).unwrap().count;

    let start = Instant::now();
    assert_eq!(pop("wait=50ms"), [""; 0]);
    assert!(start.elapsed() >= Duration::from_millis(50));
    assert_eq!(pop(TO_ACTIVE), [""; 0]);

    redis(server, "RPUSH {q}jobs a b a c d");
    assert_eq!(pop(&format!("{TO_ACTIVE}&count=3")), ["a", "b", "a"]);
    assert_eq!(pop(&format!("{TO_ACTIVE}&wait=1h&end=back&to_end=front")), ["d"]);
    assert_eq!(pop("wait=1h&count=10"), ["c"]);

    assert_eq!([acknowledge("a"), acknowledge("c")], [1, 0]);
    assert_eq!(redis(server, "LRANGE {q}active 0 -1"), r#"["d", "b", "a"]"#);
    redis(server, "DEL {q}active");
}

/// Checks that REST and Redis clients share one queue.
fn check_order(server: &Server, queuing: &Server) {
    let mut first = start_pop(server, TO_ACTIVE);
    await_waiting(queuing, 1);
    let mut second = open(server);
    second.send(b"BLPOP {q}jobs 0\r\n");
    await_waiting(queuing, 2);
    let mut third = start_pop(server, "count=5");
    await_waiting(queuing, 3);

    ask(
        server.address(),
        "POST /v1/add/%7Bq%7Djobs",
        br#"{"type":"list","members":[{"value":"1"},{"value":"2"},{"value":"3"}]}"#,
    );
    assert_eq!(values(&first.read_response()), ["1"]);
    assert_eq!(second.read().to_string(), r#"["{q}jobs", "2"]"#);
    assert_eq!(values(&third.read_response()), ["3"]);
    assert_eq!(redis(server, "LPOP {q}active 9"), r#"["1"]"#);
}

/// Lets `count` pops wait, and then calls `newcomer`, which must add their elements. Checks that each pop gets one.
fn with_waiting_pops(queuing: &Server, count: usize, newcomer: impl FnOnce()) {
    await_waiting(queuing, 0);
    let waiting = Vec::from_iter((0..count).map(|_| start_pop(queuing, "")));
    await_waiting(queuing, count);

    newcomer();
    for mut connection in waiting {
        assert_eq!(values(&connection.read_response()), ["job"]);
    }
}

/// Checks that a client that pipelines an add and a pop gets only the elements that the waiting clients leave. They take
/// their turns one after another, and `count` of them must keep the queue busy until the new pop arrives.
fn check_new_clients_wait_behind(server: &Server, queuing: &Server, count: usize) {
    let add_and_pop = |elements: &[&str], pop: &str| {
        let members = Vec::from_iter(elements.iter().map(|element| json!({"value": element})));
        let body = json!({"type": "list", "members": members}).to_string();
        let mut connection = RawConnection::open(server.address());
        connection.send(&[request("POST /v1/add/%7Bq%7Djobs", body.as_bytes()), request(pop, b"")].concat());

        assert!(connection.read_response().status < 300);
        values(&connection.read_response())
    };

    // `e3F9am9icw` is the same key in base64url.
    for pop in [format!("{POP}?"), format!("{POP}?{TO_ACTIVE}&"), "POST /v1/pop64/e3F9am9icw?end=back&".to_owned()] {
        with_waiting_pops(queuing, count, || {
            assert_eq!(add_and_pop(&vec!["job"; count], &format!("{pop}wait=100ms")), [""; 0], "{pop}");
        });
    }
    with_waiting_pops(queuing, count, || {
        let elements = [vec!["job"; count], vec!["last"]].concat();
        assert_eq!(add_and_pop(&elements, &format!("{POP}?wait=1h&count=5")), ["last"]);
    });
    with_waiting_pops(queuing, count, || {
        let commands = format!("RPUSH {{q}}jobs {}last; BLPOP {{q}}jobs 0", "job ".repeat(count));
        expect(&mut open(server), &commands, &[&format!("(integer) {}", count + 1), r#"["{q}jobs", "last"]"#]);
    });
}

fn check_gone_clients(server: &Server, queuing: &Server) {
    await_waiting(queuing, 0);
    let mut remaining = start_pop(server, "");
    await_waiting(queuing, 1);
    let [closed, mut pipelining, mut half_closed] = [(); 3].map(|()| start_pop(server, TO_ACTIVE));
    await_waiting(queuing, 4);

    pipelining.send(&request("GET /healthz", b""));
    drop((closed, pipelining));
    half_closed.finish_sending();
    assert_eq!(code(&half_closed.read_response()), "closed");
    await_waiting(queuing, 1);

    redis(server, "RPUSH {q}jobs 1 2 3");
    assert_eq!(values(&remaining.read_response()), ["1"]);
    expect(&mut open(server), "LPOP {q}jobs 9; EXISTS {q}active", &[r#"["2", "3"]"#, "(integer) 0"]);
}

fn check_read_only(server: &Server, queuing: &Server) {
    let mut waiting = start_pop(server, "");
    await_waiting(queuing, 1);

    client(server).set_access(&AccessMode::read_only("a test")).unwrap();
    assert_eq!(code(&waiting.read_response()), "read-only");
    client(server).set_access(&AccessMode::read_write()).unwrap();
}

/// Stops `server` while a request waits through it.
fn check_stop(nodes: &mut [Server], server: usize, queuing: usize) {
    await_waiting(&nodes[queuing], 0);
    let mut waiting = start_pop(&nodes[server], "");
    await_waiting(&nodes[queuing], 1);

    assert!(nodes[server].stop().success());
    assert_eq!(code(&waiting.read_response()), "closed");
}

#[test]
fn a_queue_works_on_a_standalone_server() {
    let mut server = [Server::start()];
    check_queue(&server[0], &server[0]);
    check_stop(&mut server, 0, 0);
}

#[test]
fn a_new_pop_does_not_overtake_on_a_standalone_server() {
    let server = Server::start_with(ONE_WORKER);
    check_new_clients_wait_behind(&server, &server, 1);
}

#[test]
fn a_new_pop_does_not_overtake_through_a_follower() {
    let nodes = Nodes::unpartitioned_with(2, &[ONE_WORKER, LONG_ELECTION_TIMEOUT].concat());
    check_new_clients_wait_behind(&nodes[1], &nodes[0], 400);
}

/// One of the two nodes leads the list's partition, and the other forwards the attempts.
#[test]
fn a_new_pop_does_not_overtake_with_partitions() {
    let nodes = Nodes::start_with(2, 2, &[ONE_WORKER, LONG_ELECTION_TIMEOUT].concat());
    nodes.settle();
    for node in nodes.iter() {
        check_new_clients_wait_behind(node, node, 50);
    }
}

/// The failed node's client keeps its place until its lease expires.
#[test]
fn a_failed_node_does_not_hold_up_the_pops_of_other_nodes() {
    let mut nodes = Nodes::start_with(2, 3, LONG_ELECTION_TIMEOUT);
    let layout = nodes.settle();
    // One of the three nodes is a follower in both partitions, so its failure causes no election for the list.
    let leads =
        |node: &Value| layout["partitions"].as_array().unwrap().iter().any(|place| place["leader"] == node["id"]);
    let failing = layout["nodes"].as_array().unwrap().iter().position(|node| !leads(node)).unwrap();
    let survivor = (failing + 1) % 3;

    let _waiting = start_pop(&nodes[failing], "");
    await_waiting(&nodes[failing], 1);
    nodes[failing].kill();

    // A blocking command over HTTP never joins the queue.
    let run = |command: Value| ask(nodes[survivor].address(), "POST /v1/redis", command.to_string().as_bytes());
    eventually(|| run(json!(["rpush", "{q}jobs", "job"])).status == 200);
    eventually(|| run(json!(["blpop", "{q}jobs", 0])).text() == r#"{"result":["{q}jobs","job"]}"#);
}

#[test]
fn a_queue_works_through_a_follower() {
    let mut nodes = Nodes::unpartitioned_with(3, LONG_ELECTION_TIMEOUT);
    check_queue(&nodes[1], &nodes[0]);
    check_stop(&mut nodes, 1, 0);
}

#[test]
fn a_queue_works_on_every_node_of_a_partitioned_store() {
    let mut nodes = Nodes::start_with(2, 3, LONG_ELECTION_TIMEOUT);
    nodes.settle();
    for node in nodes.iter() {
        check_queue(node, node);
    }

    // The keys `a` and `b` are in different partitions.
    redis(&nodes[0], "RPUSH a 1");
    for query in ["to=b", "to=b&wait=1h"] {
        assert_eq!(code(&ask(nodes[0].address(), &format!("POST /v1/pop/a?{query}"), b"")), "invalid-operation");
    }
    assert_eq!(redis(&nodes[0], "LLEN a"), "(integer) 1");
    check_stop(&mut nodes, 1, 1);
}

#[test]
fn waits_continue_on_the_next_leader() {
    let mut nodes = Nodes::unpartitioned_with(3, LONG_ELECTION_TIMEOUT);
    let mut waiting = [0, 1, 2].map(|node| start_pop(&nodes[node], TO_ACTIVE));
    await_waiting(&nodes[0], 3);

    let next_leader = client(&nodes[0]).cluster().unwrap().members[1].id;
    client(&nodes[0]).lead(next_leader).unwrap();
    await_waiting(&nodes[1], 3);
    redis(&nodes[1], "RPUSH {q}jobs 1 2 3");
    let mut jobs = waiting.each_mut().map(|connection| values(&connection.read_response()).concat());
    jobs.sort();
    assert_eq!(jobs, ["1", "2", "3"]);

    let mut waiting = start_pop(&nodes[2], "");
    await_waiting(&nodes[1], 1);
    assert!(nodes[1].stop().success());
    let job = br#"{"type":"list","members":[{"value":"4"}]}"#;
    eventually(|| ask(nodes[0].address(), "POST /v1/add/%7Bq%7Djobs", job).status == 200);
    assert_eq!(values(&waiting.read_response()), ["4"]);
}

#[test]
fn a_follower_does_not_repeat_a_pop_whose_leader_has_crashed() {
    let mut nodes = Nodes::unpartitioned_with(3, LONG_ELECTION_TIMEOUT);
    let mut waiting = start_pop(&nodes[1], "");
    await_waiting(&nodes[0], 1);

    nodes[0].kill();
    assert_eq!(code(&waiting.read_response()), "outcome-unknown");
}

#[test]
fn the_client_keeps_waiting_on_another_server_when_one_stops() {
    let mut stopping = Server::start();
    let other = Server::start();
    let both = Client::builder(&stopping.url()).or(&other.url()).request_timeout(Duration::from_secs(60));
    let both = blocking::Client::new(both.build().unwrap()).unwrap();
    let worker = thread::spawn(move || both.pop_with("{q}jobs", &waiting_options()));

    // The client prefers the first server, but uses the other if the first responds slowly to a probe.
    let is_waiting = |server: &Server| redis(server, "INFO clients").contains("blocked_clients:1\\r");
    eventually(|| is_waiting(&stopping) || is_waiting(&other));
    assert!(stopping.stop().success());
    redis(&other, "RPUSH {q}jobs 1");
    assert_eq!(worker.join().unwrap().unwrap().members, [Member::Value("1".into())]);
}

#[test]
fn a_wait_extends_the_request_timeout_of_the_client() {
    let server = Server::start();
    let impatient = Client::builder(&server.url()).request_timeout(Duration::from_nanos(1));
    let impatient = blocking::Client::new(impatient.build().unwrap()).unwrap();
    let worker = thread::spawn(move || impatient.pop_with("{q}jobs", &waiting_options()));

    await_waiting(&server, 1);
    assert_eq!(values(&ask(server.address(), "POST /v1/pop/other?wait=20ms", b"")), [""; 0]);
    redis(&server, "RPUSH {q}jobs 1");
    assert_eq!(worker.join().unwrap().unwrap().members, [Member::Value("1".into())]);
}

#[test]
fn a_move_runs_in_a_transaction_and_in_its_database() {
    let server = Server::start();
    expect(&mut open(&server), "SELECT 3; RPUSH a 1 2", &["OK", "(integer) 2"]);

    let transaction = begin(server.address(), "read-write");
    assert_eq!(values(&transaction.ask("POST /v1/pop/a?to=b&db=3", b"")), ["1"]);
    assert_eq!(code(&transaction.ask("POST /v1/pop/a?wait=1s&db=3", b"")), "bad-query");
    assert_eq!(transaction.commit().status, 200);

    assert_eq!(values(&ask(server.address(), "POST /v1/pop/a?to_b64=Yg&db=3&wait=1h", b"")), ["2"]);
    expect(&mut open(&server), "SELECT 3; LRANGE b 0 -1", &["OK", r#"["1", "2"]"#]);
}

#[test]
fn invalid_requests_change_nothing() {
    let server = Server::start();
    expect(&mut open(&server), "RPUSH list 1; SADD set 1", &["(integer) 1", "(integer) 1"]);

    for (head, names, expected) in [
        ("POST /v1/pop/list?wait=30", None, "bad-query"),
        ("POST /v1/pop/list?wait=0s", None, "bad-query"),
        ("POST /v1/pop/list?wait=61m", None, "bad-query"),
        ("POST /v1/pop/list?wait=none", None, "bad-query"),
        ("POST /v1/pop/list?to=list", None, "bad-query"),
        ("POST /v1/pop/list?to_end=front", None, "bad-query"),
        ("POST /v1/pop/list?to=other&to_end=left", None, "bad-query"),
        ("POST /v1/pop/list?wait=1s\nIf-Match: *\n", None, "bad-header"),
        ("POST /v1/pop/list?to=other\nIf-None-Match: *\n", None, "precondition-failed"),
        ("POST /v1/pop/list?to=set", None, "wrong-type"),
        ("POST /v1/pop/set?to=list", None, "wrong-type"),
        ("POST /v1/pop/set?wait=1h", None, "wrong-type"),
        ("POST /v1/remove/set?once=true", Some(json!(["1"])), "wrong-type"),
        ("POST /v1/remove/list?once=1", Some(json!(["1"])), "bad-query"),
        ("POST /v1/remove/list?once=true", Some(json!(["1", "2"])), "invalid-item"),
    ] {
        let body = names.map_or(String::new(), |names| json!({ "names": names }).to_string());
        assert_eq!(code(&ask(server.address(), head, body.as_bytes())), expected, "{head}");
    }
    expect(&mut open(&server), "LLEN list; SCARD set; DBSIZE", &["(integer) 1", "(integer) 1", "(integer) 2"]);
}
