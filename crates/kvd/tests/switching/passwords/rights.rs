//! Tests the limits on clearing, databases and channels, on a standalone server, in a cluster and with partitions.

use kvd_testkit::{Launch, Nodes, RawConnection, RawResponse, RespConnection, Server, resp_request};

use super::{Setup, succeeded};

const USERS: &str = "\
user app on >s3cret-app ~* &* +@all -@dangerous
user reader on >s3cret-reader ~* +@read
user events on >s3cret-events &events:* &alerts +@pubsub
user jobs on >s3cret-jobs ~jobs:* resetchannels +@all
";

/// Commands that clear a database. Commands joined by `then` share a connection.
const CLEARING_COMMANDS: [&str; 10] = [
    "FLUSHDB",
    "FLUSHALL ASYNC",
    "SWAPDB 0 1",
    "SELECT 1 then FLUSHDB",
    "MULTI then FLUSHDB then EXEC",
    "MULTI then SET other 1 then FLUSHALL then EXEC",
    "WATCH kept then MULTI then SWAPDB 0 1 then EXEC",
    r#"EVAL "return redis.call('flushall')" 0"#,
    r#"EVAL "return redis.pcall('flushdb')" 1 kept"#,
    r#"EVAL "return redis.call('swapdb', 0, 1)" 0"#,
];

fn log_in(server: &Server, name: &str, secret: &str) -> RespConnection {
    let mut connection = RespConnection::open(server.resp_address());
    assert_eq!(connection.run_line(&format!("AUTH {name} {secret}")), "OK");
    connection
}

fn imported_user(server: &Server, name: &str) -> RespConnection {
    log_in(server, name, &format!("s3cret-{name}"))
}

fn rest(server: &Server, secret: &str, line: &str, body: &str) -> RawResponse {
    let headers = format!("Host: localhost\r\nAuthorization: Bearer {secret}\r\nContent-Length: {}", body.len());
    let mut connection = RawConnection::open(server.address());
    connection.send(format!("{line} HTTP/1.1\r\n{headers}\r\n\r\n{body}").as_bytes());
    connection.read_response()
}

#[track_caller]
fn assert_denied(connection: &mut RespConnection, line: &str) {
    let reply = connection.run_line(line);
    assert!(reply.starts_with("(error) NOPERM"), "{line}: {reply}");
}

fn check_clearing(server: &Server, name: &str, secret: &str) {
    let mut connection = log_in(server, name, secret);
    for line in ["SELECT 1", "SET kept 1", "SELECT 0", "SET kept 0", "SET deleted 1"] {
        assert_eq!(connection.run_line(line), "OK", "{line}");
    }
    assert_eq!(connection.run_line("DEL deleted"), "(integer) 1");

    // A partitioned store rejects some of these commands for every token.
    let is_refusal = |reply: &str| reply.contains("NOPERM") || reply.contains("partitioned store");
    for lines in CLEARING_COMMANDS {
        let mut connection = log_in(server, name, secret);
        let replies: Vec<String> = lines.split(" then ").map(|line| connection.run_line(line)).collect();
        assert!(replies.iter().any(|reply| is_refusal(reply)), "{lines}: {replies:?}");
    }

    connection.send(
        &[resp_request(&["SET", "a", "1"]), resp_request(&["FLUSHDB"]), resp_request(&["SET", "b", "1"])].concat(),
    );
    let replies = [(); 3].map(|()| connection.read().to_string());
    assert!(replies[0] == "OK" && replies[1].contains("NOPERM") && replies[2] == "OK", "{replies:?}");

    for (path, body) in
        [("", r#"["flushall"]"#), ("/pipeline", r#"[["flushdb"]]"#), ("/multi-exec", r#"[["flushdb"]]"#)]
    {
        let response = rest(server, secret, &format!("POST /v1/redis{path}"), body);
        assert!(response.text().contains("error"), "{path}: {response:?}");
    }
    for query in ["all=true", "all=true&db=1", "prefix=k"] {
        let response = rest(server, secret, &format!("DELETE /v1/keys?{query}"), "");
        assert!(
            response.status == 403 && response.text().contains("may not clear a database"),
            "{query}: {response:?}"
        );
    }
    assert_eq!(rest(server, secret, "DELETE /v1/keys?prefix=", "").status, 400);

    assert_eq!(rest(server, secret, "GET /v1/keys/kept", "").text(), "0");
    assert_eq!(rest(server, secret, "GET /v1/keys/kept?db=1", "").text(), "1");
    assert!(rest(server, secret, "GET /v1/whoami", "").text().contains(r#""no_clear":true"#));
}

fn check_databases(server: &Server) {
    let mut reader = imported_user(server, "reader");
    assert_eq!(reader.run_line("GET kept"), r#""0""#);
    reader.run_line("SELECT 1");
    assert_denied(&mut reader, "GET kept");

    for line in ["GET /v1/keys/kept?db=1", "GET /v1/export?db=all"] {
        assert_eq!(rest(server, "s3cret-reader", line, "").status, 403, "{line}");
    }
}

fn check_channels(server: &Server) {
    let mut subscriber = imported_user(server, "events");
    for line in ["SUBSCRIBE alerts", "PSUBSCRIBE events:*"] {
        assert!(subscriber.run_line(line).contains("subscribe"), "{line}");
    }

    let mut publisher = imported_user(server, "events");
    for channel in ["alerts", "events:1"] {
        assert_eq!(publisher.run_line(&format!("PUBLISH {channel} hello")), "(integer) 1");
        assert!(subscriber.read().to_string().contains(channel));
    }

    for (name, line) in [
        ("events", "PUBLISH alerts2 x"),
        ("events", "SUBSCRIBE other"),
        ("events", "PSUBSCRIBE *"),
        ("events", "GET events:1"),
        ("reader", "SUBSCRIBE alerts"),
        ("reader", "PSUBSCRIBE __keyevent@0__:*"),
        ("jobs", "PUBLISH jobs:1 x"),
        ("jobs", "SSUBSCRIBE jobs:1"),
        ("app", "PUBLISH __keyevent@0__:del x"),
    ] {
        assert_denied(&mut imported_user(server, name), line);
    }
    let script = r#"EVAL "return redis.call('publish', 'jobs:1', 'x')" 0"#;
    assert!(imported_user(server, "jobs").run_line(script).contains("NOPERM"));
}

fn check_rights(setup: &Setup, servers: &[Server]) {
    let token = |args: &[&str]| succeeded(&setup.command(&servers[0].data_dir(), args).output().unwrap());
    succeeded(&setup.import_into(&servers[0], USERS));
    let careful = token(&["create", "careful", "--write", "--no-clear"]);
    let writer = token(&["create", "writer", "--write"]);
    assert!(token(&["list"]).contains("careful  may write every key; may not clear a database or delete by prefix\n"));

    for server in servers {
        check_clearing(server, "app", "s3cret-app");
        check_clearing(server, "careful", &careful);
        check_databases(server);
    }

    // Subscriptions end asynchronously, so the receivers can be counted only once.
    let last = servers.last().unwrap();
    check_channels(last);
    assert_eq!(log_in(last, "writer", &writer).run_line("FLUSHALL"), "OK");
}

fn setup_with_admin() -> Setup {
    let setup = Setup::new();
    succeeded(&setup.token(&["create", "ops", "--admin"]));
    setup
}

#[test]
fn a_standalone_server_enforces_the_limits() {
    let setup = setup_with_admin();
    check_rights(&setup, &[setup.start()]);
}

#[test]
fn a_cluster_enforces_the_limits() {
    let setup = setup_with_admin();
    let nodes = Nodes::unpartitioned_with(3, &[&setup.config_flag()]);
    nodes.until_health(0, |health| health["tolerated_failures"] == 1);
    check_rights(&setup, &nodes);
}

#[test]
fn a_partitioned_store_enforces_the_limits() {
    let setup = setup_with_admin();
    check_rights(&setup, &Nodes::start_with(2, 2, &[&setup.config_flag()]));
}

#[test]
fn a_generated_token_can_have_the_same_limits_and_whoami_shows_them() {
    let setup = Setup::new();
    assert!(!setup.token(&["create", "app", "--read", "--no-clear"]).status.success());
    let flags = ["create", "app", "--write=jobs:", "--no-clear", "--publish=events:*", "--subscribe=alerts"];
    let secret = succeeded(&setup.token(&flags));
    let server = setup.start();

    let mut connection = log_in(&server, "app", &secret);
    assert_eq!(connection.run_line("PUBLISH events:1 x"), "(integer) 0");
    assert_denied(&mut connection, "PUBLISH jobs:1 x");
    assert_denied(&mut connection, "SUBSCRIBE jobs:1");

    let mut whoami = Launch::default().command("kvcli");
    whoami.env("KVD_TOKEN", &secret).args(["--url", &server.url(), "whoami", "--json"]);
    let document: serde_json::Value = serde_json::from_str(&succeeded(&whoami.output().unwrap())).unwrap();
    assert!(
        document["no_clear"] == true && document["publish"][0] == "events:*" && document["subscribe"][0] == "alerts"
    );
}
