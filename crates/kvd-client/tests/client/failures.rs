//! Tests that a failed request reports whether it was sent, whether a write may have been applied, and whether a retry
//! is safe. The client must never send a write twice or report an unknown outcome as a definite failure.

use std::time::Duration;

use crate::support::{MockServer, Reaction, answer, created, unreachable_url, value};
use kvd_client::{Client, Error};

fn client(server: &MockServer) -> Client {
    Client::new(&server.url).unwrap()
}

#[tokio::test]
async fn unreachable_server_is_a_retryable_error() {
    let url = unreachable_url();
    let error = Client::new(&url).unwrap().set("k", "v").await.unwrap_err();

    assert!(matches!(error, Error::NotReachable { .. }), "{error:?}");
    assert!(error.is_retryable() && !error.outcome_is_unknown());
    assert_eq!(error.to_string(), format!("cannot reach a kvd server at {url}"));
    let cause = std::error::Error::source(&error).unwrap().to_string();
    assert!(cause.contains("refused"), "{cause}");
}

#[tokio::test]
async fn write_on_lost_connection_has_unknown_outcome_and_is_not_resent() {
    let server = MockServer::start(vec![vec![Reaction::Close], vec![created()]]);
    let error = client(&server).set("k", "v").await.unwrap_err();

    assert!(matches!(error, Error::ConnectionLost { is_write: true, .. }), "{error:?}");
    assert!(error.outcome_is_unknown() && !error.is_retryable());
    assert_eq!(server.seen.recv().unwrap().line, "PUT /v1/keys/k HTTP/1.1");
    assert!(server.seen.try_recv().is_err(), "sent once");
}

#[tokio::test]
async fn write_on_lost_pooled_connection_is_not_resent() {
    let server = MockServer::start(vec![vec![value("v"), Reaction::Close], vec![created()]]);
    let client = client(&server);
    client.get("k").await.unwrap();
    let error = client.set("k", "v").await.unwrap_err();

    assert!(error.outcome_is_unknown(), "{error:?}");
    let lines: Vec<_> = server.seen.try_iter().map(|seen| (seen.connection, seen.line)).collect();
    assert_eq!(lines, [(0, "GET /v1/keys/k HTTP/1.1".to_owned()), (0, "PUT /v1/keys/k HTTP/1.1".to_owned())]);
}

#[tokio::test]
async fn read_on_lost_connection_is_retryable() {
    let server = MockServer::start(vec![vec![Reaction::Close]]);
    let error = client(&server).get("k").await.unwrap_err();
    assert!(matches!(error, Error::ConnectionLost { is_write: false, .. }), "{error:?}");
    assert!(error.is_retryable() && !error.outcome_is_unknown());
}

#[tokio::test]
async fn closed_idle_connection_is_replaced() {
    let server = MockServer::start(vec![vec![value("v")], vec![created()]]);
    let client = client(&server);
    client.get("k").await.unwrap();
    // The runtime must poll its sockets after the close, or the client cannot notice it.
    tokio::task::spawn_blocking(move || server.closed.recv()).await.unwrap().unwrap();
    tokio::task::yield_now().await;

    assert!(client.set("k", "v").await.unwrap().created);
    let connections: Vec<_> = server.seen.try_iter().map(|seen| seen.connection).collect();
    assert_eq!(connections, [0, 1]);
}

#[tokio::test]
async fn slow_response_times_out() {
    let server = MockServer::start(vec![vec![Reaction::Hang]]);
    let client = Client::builder(&server.url).request_timeout(Duration::from_millis(500)).build().unwrap();
    let error = client.delete("k").await.unwrap_err();

    assert!(matches!(error, Error::Timeout { is_write: true, .. }), "{error:?}");
    assert!(error.outcome_is_unknown());
    assert!(error.to_string().contains("did not respond within 500ms; the write may or may not have been applied"));
}

#[tokio::test]
async fn truncated_response_is_a_lost_connection() {
    let cut = b"HTTP/1.1 200 OK\r\netag: \"e1b2c3d4-42\"\r\ncontent-length: 10\r\n\r\nhalf".to_vec();
    let server = MockServer::start(vec![vec![Reaction::Answer(cut)]]);
    let error = client(&server).get("k").await.unwrap_err();
    assert!(matches!(error, Error::ConnectionLost { .. }), "{error:?}");
}

#[tokio::test]
async fn response_from_another_service_is_rejected() {
    for (bytes, part) in [
        (answer("200 OK", "", "<html>"), "ETag header"),
        (answer("200 OK", "etag: \"abc\"\r\n", "<html>"), "ETag header"),
        (Reaction::Answer(b"SSH-2.0-OpenSSH_9.9\r\n".to_vec()), "HTTP"),
    ] {
        let server = MockServer::start(vec![vec![bytes]]);
        let error = client(&server).get("k").await.unwrap_err();
        assert!(matches!(error, Error::BadAnswer { .. }), "{error:?}");
        assert!(error.to_string().contains(part), "{error}");
    }
}

#[tokio::test]
async fn only_404_with_revision_means_missing_key() {
    let revision = "kvd-revision: 7\r\n";
    let server = MockServer::start(vec![vec![
        answer("404 Not Found", "content-type: text/html\r\n", "<html>"),
        answer("404 Not Found", revision, ""),
        answer("404 Not Found", revision, ""),
    ]]);
    let client = client(&server);

    let error = client.get("k").await.unwrap_err();
    assert!(matches!(error, Error::BadAnswer { .. }), "{error:?}");
    assert_eq!(client.get("k").await.unwrap(), None);
    assert!(!client.delete("k").await.unwrap().found);
}

#[tokio::test]
async fn error_without_problem_details_reports_its_status() {
    let server = MockServer::start(vec![vec![answer("414 URI Too Long", "", "")]]);
    let error = client(&server).get("k").await.unwrap_err();
    assert_eq!((error.status().unwrap().as_u16(), error.code()), (414, None));
    assert_eq!(error.to_string(), "the server returned 414 URI Too Long");
}

#[tokio::test]
async fn server_errors_report_whether_the_outcome_is_unknown() {
    let json = "content-type: application/problem+json\r\n";
    let problem = |status: u16, code: &str| {
        format!(
            r#"{{"type":"about:blank","title":"t","status":{status},"code":"{code}","retryable":true,"detail":"d"}}"#
        )
    };

    for (reaction, unknown) in [
        (answer("502 Bad Gateway", "", ""), true),
        (answer("503 Service Unavailable", "", ""), true),
        (answer("500 Internal Server Error", json, &problem(500, "internal")), true),
        (answer("503 Service Unavailable", json, &problem(503, "outcome-unknown")), true),
        (answer("503 Service Unavailable", json, &problem(503, "loading")), false),
        (answer("507 Insufficient Storage", json, &problem(507, "no-room")), false),
        (answer("413 Content Too Large", json, &problem(413, "limit-exceeded")), false),
        (answer("204 No Content", "", ""), true),
    ] {
        let server = MockServer::start(vec![vec![reaction.clone(), reaction.clone()]]);
        let client = client(&server);

        let error = client.set("k", "v").await.unwrap_err();
        assert_eq!(error.outcome_is_unknown(), unknown, "{error:?}");
        assert!(!(unknown && error.is_retryable()), "{error:?}");

        let error = client.get("k").await.unwrap_err();
        assert!(!error.outcome_is_unknown(), "a read changes nothing: {error:?}");
    }
}

#[tokio::test]
async fn error_response_exposes_problem_details() {
    let problem = r#"{"type":"about:blank","title":"Precondition failed","status":412,"code":"precondition-failed",
        "retryable":false,"detail":"the condition was not met; nothing was changed","request_id":"r1",
        "errors":[{"key":"k","have":"e1b2c3d4-50"}]}"#;
    let server = MockServer::start(vec![vec![answer(
        "412 Precondition Failed",
        "content-type: application/problem+json\r\n",
        problem,
    )]]);

    let error = client(&server).set("k", "v").await.unwrap_err();
    assert_eq!((error.status().unwrap().as_u16(), error.code()), (412, Some("precondition-failed")));
    assert!(!error.is_retryable() && !error.outcome_is_unknown());
    assert_eq!(error.to_string(), "the condition was not met; nothing was changed");
    let item = &error.problem().unwrap().errors()[0];
    assert_eq!(item.have.unwrap().unwrap().revision.0, 50);
}
