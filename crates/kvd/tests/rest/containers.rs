//! Tests a server configured as in a container: it is reachable by name, and derives its memory limit from the
//! available memory.

use std::fs;

use kvd_testkit::{Faults, Launch, Nodes, RawConnection, RawResponse, Server};
use serde_json::Value;

use crate::rest::support::{ask, json};

fn get(server: &Server, host: &str, path: &str) -> RawResponse {
    let mut connection = RawConnection::open(server.address());
    connection.send(format!("GET {path} HTTP/1.1\r\nHost: {host}:7480\r\n\r\n").as_bytes());
    connection.read_response()
}

fn memory_limit(server: &Server) -> Value {
    json(&ask(server.address(), "GET /v1/info", b""))["limits"]["memory_bytes_max"].take()
}

#[test]
fn the_documented_container_is_reachable_by_name() {
    let manual = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operations.md")).unwrap();
    let words: Vec<_> = manual.split('`').find(|code| code.starts_with("podman run")).unwrap().split(' ').collect();
    let values = |flag: &'static str| words.windows(2).filter(move |pair| pair[0] == flag).map(|pair| pair[1]);
    assert_eq!(values("--network").count(), 1, "the default network does not resolve names");

    let env = values("-e").map(|variable| variable.split_once('=').unwrap());
    let env = env.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    let server = Server::launched(Launch { env, ..Launch::default() });

    assert_eq!(get(&server, values("--name").next().unwrap(), "/v1/keys").status, 200);
    let rebound = get(&server, "other.example", "/v1/keys");
    assert!(rebound.status == 421 && rebound.text().contains("other.example"), "{}", rebound.text());
}

#[test]
fn a_wildcard_allows_the_names_of_a_domain() {
    let server = Server::start_with(&["--set", "http.allowed_hosts=*.example"]);
    let statuses = ["kvd-0.kvd.example", "example", "example.test"].map(|host| get(&server, host, "/v1/keys/a").status);
    assert_eq!(statuses, [404, 421, 421]);
}

#[test]
fn a_probe_under_an_unknown_name_gets_its_status_and_no_details() {
    let faults = Faults::build();
    let server = Server::launched(faults.of_syncs(&["--fsync", "always"]));
    for probe in ["/healthz", "/readyz"] {
        assert_eq!(get(&server, "other.example", probe).text(), r#"{"status":"ok"}"#);
    }

    faults.break_syncs();
    assert_eq!(ask(server.address(), "PUT /v1/keys/a", b"1").status, 503);
    for (host, has_details) in [("localhost", true), ("other.example", false)] {
        let problem: Value = serde_json::from_slice(&get(&server, host, "/readyz").body).unwrap();
        assert_eq!(
            (&problem["status"], problem["detail"] != problem["title"]),
            (&503.into(), has_details),
            "{problem}"
        );
    }
}

#[test]
fn the_memory_limit_can_be_a_percentage_in_every_source_and_on_reload() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("kvd.toml");
    fs::write(&file, "memory.max = '75%'").unwrap();
    let server = Server::start_with(&["--config", file.to_str().unwrap()]);
    let three_quarters = memory_limit(&server).as_u64().unwrap();
    let warnings = || server.log().matches("the kernel may kill kvd").count();
    assert_eq!(warnings(), 0);

    let env = vec![("KVD_MEMORY__MAX".to_owned(), "75%".to_owned())];
    for launch in [Launch { env, ..Launch::default() }, Launch::with(&["--max-memory", "75%"])] {
        assert_eq!(memory_limit(&Server::launched(launch)), three_quarters);
    }

    let reload = |max: &str| {
        fs::write(&file, format!("memory.max = '{max}'")).unwrap();
        (ask(server.address(), "POST /v1/admin/reload", b"").status, memory_limit(&server).as_u64())
    };
    assert_eq!(reload("auto").1.map(|bytes| bytes >> 20), Some(three_quarters >> 20));
    assert_eq!(reload("25%"), (204, Some(three_quarters / 3)));
    assert_eq!(reload("101%"), (422, Some(three_quarters / 3)));
    assert_eq!((reload("100%").0, warnings()), (204, 1));
    assert_eq!(reload("none"), (204, None));
}

#[test]
fn a_limit_above_the_available_memory_is_logged_at_start() {
    let log = Server::start_with(&["--max-memory", "100TiB"]).log();
    assert!(log.contains("memory.max is 100.0 TiB") && log.contains("--max-memory auto"), "{log}");
}

#[test]
fn nearly_equal_memory_limits_raise_no_alarm() {
    let mut nodes = Nodes::unpartitioned_with(2, &["--max-memory", "1000MiB"]);
    nodes[1].stop();
    let args = &mut nodes[1].launch_mut().args;
    // Also change the history setting. The alarm about that mismatch shows that the leader has compared the members'
    // settings.
    args.splice(..2, ["--max-memory", "1010MiB", "--history", "3"].map(str::to_owned));
    nodes[1].restart();

    let health = nodes.until_health(0, |health| health.to_string().contains("history.versions"));
    assert!(!health.to_string().contains("memory.max"), "{health}");
}
