//! Tests how streams reconnect through proxies and to partitioned stores.

use kvd_client::{Client, Delivery, Error, Position, WatchOptions, Watched};

use crate::support::{MockServer, Reaction, answer};

const STORE: &str = "kvd-store: e1b2c3d4\r\nkvd-revision: 40\r\n";
const OTHER_STORE: &str = "kvd-store: 0a0b0c0d\r\nkvd-revision: 40\r\n";
const COMMIT: &str = "id: 41\nevent: commit\ndata: {\"revision\":41,\"events\":[]}\n\n";
const LAGGED: &str = "event: lagged\ndata: {\"revision\":40,\"oldest\":90}\n\n";

/// Builds a connection that closes after one response.
fn connection(status: &str, headers: &str, body: &str) -> Vec<Reaction> {
    vec![answer(status, &format!("{headers}connection: close\r\n"), body)]
}

fn stream(headers: &str, events: &str) -> Vec<Reaction> {
    connection("200 OK", headers, events)
}

fn refusal(status: u16, code: &str) -> Vec<Reaction> {
    let body = format!(
        r#"{{"type":"about:blank","title":"t","status":{status},"code":"{code}","retryable":false,"detail":"d"}}"#
    );
    connection(&format!("{status} Refused"), "content-type: application/problem+json\r\n", &body)
}

fn gone() -> Vec<Reaction> {
    refusal(410, "snapshot-too-old")
}

fn client_of(connections: Vec<Vec<Reaction>>) -> Client {
    Client::new(&MockServer::start(connections).url).unwrap()
}

#[tokio::test]
async fn every_stream_outlasts_the_errors_of_a_reverse_proxy() {
    for status in ["502 Bad Gateway", "503 Service Unavailable", "504 Gateway Timeout"] {
        let client = |events| client_of(vec![stream(STORE, ""), connection(status, "", ""), stream(STORE, events)]);

        let watched = client(COMMIT).watch(WatchOptions::default()).next().await.unwrap();
        assert!(matches!(watched, Watched::Commit(commit) if commit.revision.0 == 41));

        let mut changes = client(COMMIT).changes(&Position::parse("40").unwrap()).await.unwrap();
        assert_eq!(changes.next().await.unwrap().unwrap().0.to_string(), "41");

        let delivery = client("data: subscribe,YQ==,1\n\n").subscribe(&["a"]).next().await.unwrap();
        assert_eq!(delivery, Delivery::Subscribed("a".into()));
    }
}

#[tokio::test]
async fn a_partitioned_watch_resumes_before_its_first_event() {
    let headers = format!("{STORE}kvd-revisions: 0=7,1=40\r\n");
    let server = MockServer::start(vec![stream(&headers, ""), stream(&headers, COMMIT)]);
    Client::new(&server.url).unwrap().watch(WatchOptions::default()).next().await.unwrap();

    let resumed = server.seen.iter().nth(1).unwrap();
    assert!(resumed.headers.contains(&"last-event-id: 7-40".to_owned()), "{resumed:?}");
}

#[tokio::test]
async fn another_store_is_not_taken_for_a_gap() {
    for responses in [vec![stream(OTHER_STORE, LAGGED)], vec![gone(), stream(OTHER_STORE, "")]] {
        let client = client_of([vec![stream(STORE, ""), gone()], responses].concat());
        let error = client.watch(WatchOptions::default()).next().await.unwrap_err();
        assert!(matches!(error, Error::OtherStore { .. }), "{error:?}");
    }
}

#[tokio::test]
async fn changes_do_not_continue_after_a_gap_or_in_another_store() {
    for response in [gone(), stream(OTHER_STORE, COMMIT)] {
        let client = client_of(vec![stream(STORE, ""), response, stream(STORE, COMMIT)]);
        let mut changes = client.changes(&Position::parse("40").unwrap()).await.unwrap();

        let error = changes.next().await.unwrap_err();
        assert!(matches!(error, Error::ConnectionLost { .. }), "{error:?}");
    }
}
