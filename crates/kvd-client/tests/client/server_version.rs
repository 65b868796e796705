//! Tests that an older server is named as the cause of a failure, and that a supported server is rarely asked for its version.

use std::assert_matches;

use kvd_client::{Client, Error, Import, WatchOptions};

use crate::support::{self, MockServer, Reaction, answer, created, value};

fn info(version: &'static str) -> Reaction {
    support::info(version, "connection: close\r\n")
}

fn refusal(status: u16, code: &str) -> Reaction {
    let body = format!(
        r#"{{"type":"about:blank","title":"t","status":{status},"code":"{code}","retryable":false,"detail":"d"}}"#
    );
    answer(&format!("{status} Refused"), "content-type: application/problem+json\r\nconnection: close\r\n", &body)
}

/// Starts a server that sends each response on a connection of its own.
fn start<const N: usize>(responses: [Reaction; N]) -> (MockServer, Client) {
    let server = MockServer::launch(responses.into_iter().map(|response| vec![response]).collect(), Vec::new());
    let client = Client::new(&server.url).unwrap();
    (server, client)
}

fn paths(server: &MockServer) -> Vec<String> {
    server.seen.try_iter().map(|request| request.line.split(' ').nth(1).unwrap().to_owned()).collect()
}

#[tokio::test]
async fn a_rejection_by_an_older_server_names_both_versions() {
    for (status, code) in
        [(404, "no-such-route"), (400, "bad-query"), (405, "method-not-allowed"), (422, "invalid-item")]
    {
        let older = || start([refusal(status, code), info("0.5.9")]).1;

        let message = older().libraries().await.unwrap_err().to_string();
        assert!(
            message.ends_with("runs kvd 0.5.9, but this client needs 0.6 or later; upgrade the server"),
            "{message}"
        );
        assert_matches!(older().open_watch(WatchOptions::default()).await, Err(Error::OldServer { .. }));
        let file = futures_util::stream::empty();
        assert_matches!(older().import(Import::default(), file).await, Err(Error::OldServer { .. }));
    }
}

#[tokio::test]
async fn a_supported_server_is_asked_once_and_keeps_its_errors() {
    for version in ["0.6.0", "0.10.0", "1.0.0-rc.1"] {
        let (server, client) = start([refusal(400, "bad-query"), info(version), refusal(400, "bad-query")]);
        for _ in 0..2 {
            assert_eq!(client.get("a").await.unwrap_err().code(), Some("bad-query"));
        }
        assert_eq!(paths(&server), ["/v1/keys/a", "/v1/info", "/v1/keys/a"]);
    }
}

#[tokio::test]
async fn a_rejection_is_kept_if_the_version_is_unknown() {
    for response in [Reaction::Close, refusal(404, "no-such-route")] {
        let (_server, client) = start([refusal(400, "bad-query"), response]);
        assert_eq!(client.get("a").await.unwrap_err().code(), Some("bad-query"));
    }
}

#[tokio::test]
async fn reads_writes_and_missing_keys_need_one_request() {
    let missing = answer("404 Not Found", "kvd-revision: 42\r\n", "");
    let server = MockServer::launch(vec![vec![created(), value("v"), missing]], Vec::new());
    let client = Client::new(&server.url).unwrap();

    client.set("a", "v").await.unwrap();
    assert!(client.get("a").await.unwrap().is_some());
    assert!(client.get("b").await.unwrap().is_none());
    assert_eq!(paths(&server), ["/v1/keys/a", "/v1/keys/a", "/v1/keys/b"]);
}

#[tokio::test]
async fn an_older_server_gets_no_request_that_it_could_misread() {
    let (server, client) = start([(); 5].map(|()| info("0.1.0")));

    assert_matches!(client.info().await, Err(Error::OldServer { .. }));
    assert_matches!(client.health().await, Err(Error::OldServer { .. }));
    assert_matches!(client.cluster().await, Err(Error::OldServer { .. }));
    assert_matches!(client.local_stats().await, Err(Error::OldServer { .. }));
    assert_matches!(client.as_writer("mirror").set("a", "v").await, Err(Error::OldServer { .. }));
    assert_eq!(paths(&server), ["/v1/info"; 5]);
}
