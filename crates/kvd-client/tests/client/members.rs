//! Tests failover between several addresses. An unavailable server only delays a request, and a write is never resent
//! if the first server may have executed it.

use crate::support::{MockServer, Reaction, answer, created, unreachable_url, value};
use futures_util::stream;
use kvd_client::{Client, Error, Import, WatchOptions, Watched};

fn client(urls: &[&str]) -> Client {
    urls[1..].iter().fold(Client::builder(urls[0]), |builder, url| builder.or(url)).build().unwrap()
}

fn refusal(code: &str) -> Reaction {
    let body = format!(
        r#"{{"type":"about:blank","title":"t","status":503,"code":"{code}","retryable":true,"detail":"it is {code}"}}"#
    );
    answer("503 Service Unavailable", "content-type: application/problem+json\r\n", &body)
}

fn lines(server: &MockServer) -> Vec<String> {
    server.seen.try_iter().map(|seen| seen.line.trim_end_matches(" HTTP/1.1").to_owned()).collect()
}

#[tokio::test]
async fn client_fails_over_from_unreachable_or_unavailable_servers() {
    for code in ["loading", "closed", "no-leader"] {
        let first = MockServer::ready(vec![vec![refusal(code)]]);
        let second = MockServer::ready(vec![vec![created(), value("v")]]);
        let client = client(&[&first.url, &unreachable_url(), &second.url]);

        client.set("k", "v").await.unwrap();
        // A clone shares the choice of preferred server.
        assert_eq!(client.clone().get("k").await.unwrap().unwrap().bytes, "v");

        assert_eq!(lines(&first), ["PUT /v1/keys/k"]);
        assert_eq!(lines(&second), ["PUT /v1/keys/k", "GET /v1/keys/k"]);
    }
}

#[tokio::test]
async fn head_fails_over_on_503_without_a_body() {
    let first = MockServer::ready(vec![vec![Reaction::Answer(b"HTTP/1.1 503 Service Unavailable\r\n\r\n".to_vec())]]);
    let second = MockServer::ready(vec![vec![value("")]]);
    assert!(client(&[&first.url, &second.url]).head("k").await.unwrap().is_some());
}

#[tokio::test]
async fn non_transient_error_does_not_fail_over() {
    let first = MockServer::ready(vec![vec![refusal("memory-full")]]);
    let second = MockServer::ready(vec![vec![created()]]);

    let error = client(&[&first.url, &second.url]).set("k", "v").await.unwrap_err();
    assert_eq!((error.code(), error.to_string().as_str()), (Some("memory-full"), "it is memory-full"));
    assert!(lines(&second).is_empty());
}

#[tokio::test]
async fn write_with_unknown_outcome_is_not_resent_but_next_request_fails_over() {
    let first = MockServer::ready(vec![vec![Reaction::Close]]);
    let second = MockServer::ready(vec![vec![value("v")]]);
    let client = client(&[&first.url, &second.url]);

    let error = client.set("k", "v").await.unwrap_err();
    assert!(error.outcome_is_unknown(), "{error:?}");

    assert!(client.get("k").await.unwrap().is_some());
    assert_eq!(lines(&second), ["GET /v1/keys/k"]);
}

#[tokio::test]
async fn lost_commit_is_resent_to_another_server() {
    let commit = r#"{"revision":43}"#;
    let first = MockServer::ready(vec![vec![Reaction::Close]]);
    // The first server was the leader. A transient error from the second server does not reveal whether the first one
    // committed.
    let committed = answer("200 OK", "content-type: application/json\r\n", commit);
    let second = MockServer::ready(vec![vec![refusal("no-leader"), committed]]);

    let tx = client(&[&first.url, &second.url]).within(&"0".repeat(32)).unwrap();
    assert_eq!(tx.commit().await.unwrap().0, 43);
    assert_eq!((lines(&first).len(), lines(&second).len()), (1, 2));
}

#[tokio::test]
async fn error_lists_every_server_when_all_fail() {
    let first = unreachable_url();
    let second = unreachable_url();
    let error = client(&[&first, &second]).set("k", "v").await.unwrap_err();
    let Error::NotReachable { source, .. } = &error else { panic!("{error:?}") };
    let refused = "Connection refused (os error 111)";
    assert_eq!(
        format!("{error}: {source}"),
        format!("cannot reach a kvd server at {first}: {refused}; {second}: {refused}")
    );

    let server = MockServer::ready(vec![vec![refusal("no-leader")]]);
    let error = client(&[&server.url, &first]).set("k", "v").await.unwrap_err();
    assert!(error.is_retryable() && !error.outcome_is_unknown() && error.code() == Some("no-leader"), "{error:?}");
    assert_eq!(
        error.to_string(),
        format!("no server can handle the request now: {}: it is no-leader; {first}: {refused}", server.url)
    );
}

#[tokio::test]
async fn watch_resumes_on_the_next_server() {
    let stream = |revision: u64| {
        let head = "HTTP/1.1 200 OK\r\nkvd-store: e1b2c3d4\r\nkvd-revision: 40\r\nconnection: close\r\n\r\n";
        let data = format!(r#"{{"revision":{revision},"events":[{{"op":"delete","key":"k"}}]}}"#);
        let event = format!("id: {revision}\nevent: commit\ndata: {data}\n\n");
        MockServer::ready(vec![vec![Reaction::Answer([head, &event].concat().into_bytes())]])
    };

    let first = stream(41);
    let second = stream(42);

    let mut watch = client(&[&first.url, &second.url]).watch(WatchOptions::default());
    for expected in [41, 42] {
        let Watched::Commit(commit) = watch.next().await.unwrap() else { panic!("lagged") };
        assert_eq!(commit.revision.0, expected);
    }

    let resumed = second.seen.recv().unwrap();
    assert!(resumed.headers.contains(&"last-event-id: 41".to_owned()), "{resumed:?}");
}

#[tokio::test]
async fn import_probes_for_a_ready_server_first() {
    let server = MockServer::start(vec![vec![answer("200 OK", "", ""), refusal("memory-full"), Reaction::Close]]);
    let file = stream::iter([Ok("{}".into())]);
    let error = client(&[&unreachable_url(), &server.url]).import(Import::default(), file).await.unwrap_err();
    assert_eq!(error.code(), Some("memory-full"));
    assert_eq!(server.seen.recv().unwrap().line, "GET /readyz HTTP/1.1");
}

#[tokio::test]
async fn a_write_avoids_a_first_server_that_is_silent_or_has_no_leader() {
    for cut_off in [Reaction::Hang, refusal("no-leader")] {
        let first = MockServer::start(vec![vec![cut_off, Reaction::Hang]]);
        let second = MockServer::ready(vec![vec![created(), value("v")]]);
        let client = client(&[&first.url, &second.url]);

        client.set("k", "v").await.unwrap();
        assert!(client.get("k").await.unwrap().is_some());

        assert_eq!(first.seen.recv().unwrap().line, "GET /readyz HTTP/1.1");
        assert!(lines(&first).is_empty());
        assert_eq!(lines(&second), ["PUT /v1/keys/k", "GET /v1/keys/k"]);
    }
}

#[tokio::test]
async fn a_server_that_has_just_responded_is_probed_again_only_for_health() {
    let body = r#"{"healthy":true,"copies":3,"tolerated_failures":1,"alarms":[]}"#;
    let first = MockServer::start(vec![vec![answer("200 OK", "", ""), created(), created(), refusal("no-leader")]]);
    let second = MockServer::ready(vec![vec![answer("200 OK", "content-type: application/json\r\n", body)]]);
    let client = client(&[&first.url, &second.url]);

    client.set("a", "v").await.unwrap();
    client.set("b", "v").await.unwrap();
    assert!(client.health().await.unwrap().healthy);
    assert_eq!(lines(&first), ["GET /readyz", "PUT /v1/keys/a", "PUT /v1/keys/b", "GET /readyz"]);
}

#[tokio::test]
async fn a_request_is_still_sent_when_no_server_is_ready() {
    let server = MockServer::start(vec![vec![refusal("no-leader"), value("v")]]);
    assert!(client(&[&unreachable_url(), &server.url]).get("k").await.unwrap().is_some());
}
