//! Tests that a forwarded change of tokens, settings, libraries or the access mode does not start in a later term.
//!
//! The tests take the place of the follower, so that the body of a request reaches the leader only after its term has ended.

use std::fs;

use kvd_cluster::{Client, Outgoing, Purpose};
use kvd_testkit::{Launch, Nodes, RawResponse};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

use super::connect_as_member;
use crate::resp::deployments::eventually;
use crate::rest::support::{ask, request};

/// A change, and a request whose response contains `effect` if the change has been made.
struct Change {
    line: &'static str,
    body: &'static str,
    check: (&'static str, &'static str),
    effect: &'static str,
}

const CHANGES: [Change; 4] = [
    Change {
        line: "POST /v1/admin/tokens",
        body: "[token.revived]\nsha256 = '0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef'\nadmin = true\n",
        check: ("GET /v1/admin/tokens", ""),
        effect: "revived",
    },
    Change {
        line: "PUT /v1/functions",
        // The library `old`, with one empty function.
        body: r#"{"sources_b64": ["IyFsdWEgbmFtZT1vbGQKcmVkaXMucmVnaXN0ZXJfZnVuY3Rpb24oJ2YnLCBmdW5jdGlvbigpIGVuZCk="]}"#,
        check: ("GET /v1/functions", ""),
        effect: "IyFsdWEgbmFtZT1vbGQK",
    },
    Change {
        line: "PUT /v1/admin/access",
        body: r#"{"mode": "read-only"}"#,
        check: ("GET /v1/admin/access", ""),
        effect: "read-only",
    },
    Change {
        line: "POST /v1/redis",
        body: r#"["CONFIG", "SET", "slowlog-log-slower-than", "54321"]"#,
        check: ("POST /v1/redis", r#"["CONFIG", "GET", "slowlog-log-slower-than"]"#),
        effect: "54321",
    },
];

/// A connection to the first node's cluster port, as a follower opens it for a client.
pub(super) struct Forwarder(BufReader<Outgoing>);

impl Forwarder {
    pub(super) async fn connect(nodes: &Nodes, term: u64) -> Forwarder {
        let purpose = Purpose::Rest(Client { term: Some(term), ..Client::default() });
        Forwarder(BufReader::new(connect_as_member(nodes, &purpose).await))
    }

    pub(super) async fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).await.unwrap();
        self.0.flush().await.unwrap();
    }

    pub(super) async fn read_head(&mut self) -> String {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            assert_ne!(self.0.read_line(&mut head).await.unwrap(), 0, "the connection closed after {head:?}");
        }
        head
    }
}

/// Starts each change on the first node, transfers the leadership, and only then sends the bodies.
async fn check_late_changes(partitions: Option<u16>, changes: &[Change]) {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("kvd.toml");
    fs::write(&config, format!("security.tokens = '{}'\n", dir.path().join("tokens.toml").display())).unwrap();
    let config = ["--config", config.to_str().unwrap()];

    let mut create = Launch::default().command("kvd");
    create.args(["token", "create", "ops", "--admin"]).args(config).arg("--data-dir").arg(dir.path().join("data"));
    let secret = String::from_utf8(create.output().unwrap().stdout).unwrap();
    let authorized = |line: &str| format!("{line}\nAuthorization: Bearer {}\n", secret.trim());

    let nodes = Nodes::launched(partitions, 2, Launch::with(&config));
    let send = |line: &str, body: &str| -> RawResponse { ask(nodes[1].address(), &authorized(line), body.as_bytes()) };
    let has_effect = |change: &Change| {
        let response = send(change.check.0, change.check.1);
        assert_eq!(response.status, 200, "{}", response.text());
        response.text().contains(change.effect)
    };
    let cluster: Value = serde_json::from_slice(&send("GET /v1/cluster", "").body).unwrap();

    let mut forwarders = Vec::new();
    for Change { line, body, .. } in changes {
        let bytes = request(&format!("{}Expect: 100-continue\n", authorized(line)), body.as_bytes());
        let mut forwarder = Forwarder::connect(&nodes, cluster["term"].as_u64().unwrap()).await;
        forwarder.send(&bytes[..bytes.len() - body.len()]).await;
        assert_eq!(forwarder.read_head().await, "HTTP/1.1 100 Continue\r\n\r\n", "{line}");
        forwarders.push(forwarder);
    }
    eventually(|| send(&format!("POST /v1/admin/lead?member={}", cluster["members"][1]["id"]), "").status == 204);

    let mut faults = Vec::new();
    for (change, mut forwarder) in changes.iter().zip(forwarders) {
        forwarder.send(change.body.as_bytes()).await;
        let head = forwarder.read_head().await;
        if has_effect(change) {
            faults.push(format!("{} has taken effect", change.line));
        } else if !head.contains("kvd-returned") {
            faults.push(format!("{} was not returned to the follower: {head}", change.line));
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");

    // A follower that still waits sends a returned request to the next leader.
    for change in changes {
        let response = send(change.line, change.body);
        assert!(has_effect(change), "{}: {}", change.line, response.text());
    }
}

#[tokio::test]
async fn a_former_leader_returns_the_changes_of_an_earlier_term() {
    check_late_changes(None, &CHANGES).await;
}

#[tokio::test]
async fn a_former_leader_of_the_nodes_returns_the_changes_of_an_earlier_term() {
    // A node serves `/v1/redis` itself.
    check_late_changes(Some(2), &CHANGES[..3]).await;
}
