//! Tests commands, transactions and scripts with more keys than REST allows, and commits that free memory at the memory
//! limit.

use kvd_testkit::{Nodes, RawConnection, RespConnection, RespReply, Server, resp_request};

const KEYS: usize = 12_000;

const LONG_SCRIPT_TIMEOUT: [&str; 2] = ["--set", "script.time_max=60s"];

const OOM: &str = "(error) OOM command not allowed when used memory > 'maxmemory'.";

fn open(server: &Server) -> RespConnection {
    RespConnection::open(server.resp_address())
}

fn keys() -> impl Iterator<Item = String> {
    (0..KEYS).map(|number| format!("key:{number}"))
}

/// Sends the words of `head`, followed by all keys.
fn with_keys(client: &mut RespConnection, head: &[&str]) -> RespReply {
    client.command(&head.iter().map(|word| (*word).to_owned()).chain(keys()).collect::<Vec<_>>())
}

fn set_all(client: &mut RespConnection) -> String {
    let pairs = keys().flat_map(|key| [key, "v".to_owned()]);
    client.command(&["MSET".to_owned()].into_iter().chain(pairs).collect::<Vec<_>>()).to_string()
}

fn check_many_keys(server: &Server) {
    let mut client = open(server);
    let all = format!("(integer) {KEYS}");
    assert_eq!(set_all(&mut client), "OK");
    for command in ["EXISTS", "TOUCH"] {
        assert_eq!(with_keys(&mut client, &[command]).to_string(), all, "{command}");
    }

    let RespReply::Array(values) = with_keys(&mut client, &["MGET"]) else { panic!("MGET returned no array") };
    assert_eq!(values.iter().filter(|value| value.to_string() == r#""v""#).count(), KEYS);
    assert_eq!(with_keys(&mut client, &["DEL"]).to_string(), all);

    assert_eq!(with_keys(&mut client, &["WATCH"]).to_string(), "OK");
    assert_eq!(client.run_line("MULTI"), "OK");
    assert_eq!(set_all(&mut client), "QUEUED");
    assert_eq!(client.run_line("EXEC"), "[OK]");

    let script = "for _, key in ipairs(KEYS) do redis.call('unlink', key) end return #KEYS";
    assert_eq!(with_keys(&mut client, &["EVAL", script, &KEYS.to_string()]).to_string(), all);
    assert_eq!(client.run_line("DBSIZE"), "(integer) 0");
}

#[test]
fn standalone_server_accepts_many_keys() {
    check_many_keys(&Server::start_with(&LONG_SCRIPT_TIMEOUT));
}

#[test]
fn cluster_accepts_many_keys() {
    // Use a long election timeout, so that an overloaded test machine does not trigger a leader election.
    let args = [LONG_SCRIPT_TIMEOUT, ["--set", "cluster.election_timeout=5s"]].concat();
    check_many_keys(&Nodes::unpartitioned_with(2, &args)[1]);
}

#[test]
fn partitioned_store_accepts_many_keys() {
    check_many_keys(&Nodes::start_with(4, 1, &LONG_SCRIPT_TIMEOUT)[0]);
}

#[test]
fn transaction_accepts_many_commands() {
    let server = Server::start_with(&[]);
    let mut client = open(&server);
    assert_eq!(client.run_line("MULTI"), "OK");
    for batch in keys().collect::<Vec<_>>().chunks(500) {
        client.send(&batch.iter().flat_map(|key| resp_request(&["INCR", key])).collect::<Vec<_>>());
        for _ in batch.iter() {
            assert_eq!(client.read().to_string(), "QUEUED");
        }
    }

    assert!(matches!(client.command(&["EXEC"]), RespReply::Array(replies) if replies.len() == KEYS));
    assert_eq!(client.run_line("DBSIZE"), format!("(integer) {KEYS}"));
}

#[test]
fn only_limits_that_differ_from_their_defaults_apply_to_resp() {
    let server = Server::start_with(&["--set=limits.batch_items_max=10000", "--set=limits.transaction_ops_max=10000"]);
    assert_eq!(set_all(&mut open(&server)), "OK");

    let server = Server::start_with(&["--set=limits.batch_items_max=9999", "--set=limits.transaction_ops_max=9999"]);
    let mut client = open(&server);
    assert_eq!(
        set_all(&mut client),
        "(error) ERR batch_items_max is 9999, but this request has 12000; send fewer items at once, or raise that limit"
    );
    let refused = with_keys(&mut client, &["WATCH"]).to_string();
    assert_eq!(
        refused,
        "(error) ERR transaction_ops_max is 9999, but this request has 10000; use a smaller transaction, \
         or raise that limit"
    );
}

#[test]
fn rest_keeps_its_default_limits() {
    let server = Server::start_with(&[]);
    let ask = |request: &str, body: &str| {
        let mut connection = RawConnection::open(server.address());
        let head = format!("Host: localhost\r\nContent-Type: application/json\r\nContent-Length: {}", body.len());
        connection.send(format!("{request} HTTP/1.1\r\n{head}\r\n\r\n{body}").as_bytes());
        serde_json::from_slice::<serde_json::Value>(&connection.read_response().body).unwrap()
    };

    let limits = &ask("GET /v1/info", "")["limits"];
    assert_eq!([&limits["batch_items_max"], &limits["transaction_ops_max"]], [10_000, 10_000]);

    // Each branch of the transaction is within the operation limit on its own.
    let ops = vec![r#"{"op":"get","key":"k"}"#; 6_000].join(",");
    let refused = ask("POST /v1/txn", &format!(r#"{{"ops":[{ops}],"else":[{ops}]}}"#));
    assert_eq!(
        refused["detail"],
        "transaction_ops_max is 10000, but this request has 12000; use a smaller transaction, or raise that limit"
    );
}

#[test]
fn values_that_a_script_deletes_do_not_count_against_its_byte_limit() {
    let limits = ["--set", "limits.value_bytes_max=64KiB", "--set", "limits.batch_bytes_max=64KiB"];
    let server = Server::start_with(&[&limits[..], &LONG_SCRIPT_TIMEOUT].concat());
    let mut client = open(&server);
    let value = "v".repeat(1_000);
    for key in 0..1_000 {
        assert_eq!(client.run_line(&format!("SET {key} {value}")), "OK");
    }

    let delete = "for key = 0, 999 do redis.call('del', key) end";
    // The deletes of a failed script are undone, and later commands of the transaction see the values.
    client.run_line("MULTI");
    client.command(&["EVAL", &format!("{delete} error('no')"), "0"]);
    client.run_line("STRLEN 7");
    assert!(client.run_line("EXEC").ends_with(", (integer) 1000]"));

    assert_eq!(client.command(&["EVAL", delete, "0"]).to_string(), "(nil)");
    assert_eq!(client.run_line("DBSIZE"), "(integer) 0");
}

/// Adds keys with the hash tag `key` until even a short value is rejected.
fn fill_partition_of(client: &mut RespConnection, key: &str, round: u32) {
    for len in [100_000, 5_000, 50] {
        let value = "v".repeat(len);
        let mut replies = (0..).map(|n| client.run_line(&format!("SET {{{key}}}{round}:{len}:{n} {value}")));
        assert_eq!(replies.find(|reply| reply != "OK").unwrap(), OOM);
    }
}

/// Checks that a full server accepts commits that free more memory than they use. With 4 partitions, `a` and `b` are in
/// different partitions.
fn check_freeing_commits(server: &Server) {
    let mut client = open(server);
    let large = "v".repeat(50_000);
    let small = "v".repeat(200);
    let script = "redis.call('del', KEYS[1]) return redis.call('set', KEYS[2], ARGV[1])";
    let cases: [&[&[&str]]; 4] = [
        &[&["EVAL", script, "2", "{a}0", "{b}new", &small]],
        &[&["MULTI"], &["SET", "{b}other", &small], &["DEL", "{a}1"], &["EXEC"]],
        &[&["SET", "{a}2", &large[1_000..]]],
        &[&["MSET", "{a}3", &small, "{b}third", &small]],
    ];

    for key in 0..cases.len() {
        assert_eq!(client.run_line(&format!("SET {{a}}{key} {large}")), "OK");
    }

    for (round, requests) in (0..).zip(cases) {
        for key in ["a", "b"] {
            fill_partition_of(&mut client, key, round);
        }
        let last = requests.iter().fold(String::new(), |_, request| client.command(request).to_string());
        assert!(last == "OK" || last == "[OK, (integer) 1]", "case {round}: {last}");
    }

    for key in ["a", "b"] {
        fill_partition_of(&mut client, key, 9);
    }
    assert_eq!(client.command(&["EVAL", script, "2", "{a}2", "{b}grown", &large.repeat(10)]).to_string(), OOM);
    assert_eq!(client.run_line("EXISTS {a}0 {a}1 {a}2 {b}grown"), "(integer) 1");
}

#[test]
fn a_full_server_admits_commits_that_free_memory() {
    check_freeing_commits(&Server::start_with(&["--max-memory", "4MiB", "--in-memory"]));
}

#[test]
fn full_partitions_admit_commits_that_free_memory() {
    check_freeing_commits(&Nodes::start_with(4, 1, &["--set", "memory.max=16MiB"])[0]);
}
