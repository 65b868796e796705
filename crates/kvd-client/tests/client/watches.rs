//! Tests that a watch delivers each event exactly once. It resumes after the last complete event, and reports when
//! events were lost.

use crate::support::{MockServer, Reaction, answer, unreachable_url};
use kvd_client::{Client, Error, Revision, WatchOptions, Watched, blocking};

const HEAD: &str = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\nkvd-store: e1b2c3d4\r\nkvd-revision: 40\r\n\
                    connection: close\r\n\r\n";

/// Builds a stream that closes after the given events.
fn stream(events: &str) -> Vec<Reaction> {
    vec![Reaction::Answer(format!("{HEAD}{events}").into_bytes())]
}

fn commit(revision: u64, key: &str) -> String {
    let data = format!(r#"{{"revision":{revision},"events":[{{"op":"delete","key":"{key}"}}]}}"#);
    format!("id: {revision}\nevent: commit\ndata: {data}\n\n")
}

async fn revisions(watch: &mut kvd_client::Watch, count: usize) -> Vec<u64> {
    let mut revisions = Vec::new();
    while revisions.len() < count {
        match watch.next().await.unwrap() {
            Watched::Commit(commit) => revisions.push(commit.revision.0),
            other => panic!("{other:?}"),
        }
    }
    revisions
}

fn recorded_requests(server: &MockServer) -> Vec<(String, Option<String>)> {
    let last = |headers: Vec<String>| headers.into_iter().find(|line| line.starts_with("last-event-id"));
    server
        .seen
        .try_iter()
        .map(|seen| (seen.line.trim_end_matches(" HTTP/1.1").to_owned(), last(seen.headers)))
        .collect()
}

#[tokio::test]
async fn broken_stream_resumes_after_last_complete_event() {
    let half = commit(43, "c");
    let events = [
        format!(": hello\nid: 40\n\n{}{}", commit(41, "a"), commit(42, "b")),
        // This stream is cut off after an event's ID but before its data.
        half[..half.find("data").unwrap()].to_owned(),
        format!("{}id: 50\n\n", commit(43, "c")),
        commit(51, "d"),
    ];

    let server = MockServer::start(events.iter().map(|events| stream(events)).collect());
    let options = WatchOptions { prefix: b"p/".to_vec(), from: Some(Revision(41)) };
    let mut watch = Client::new(&server.url).unwrap().watch(options);
    assert_eq!(revisions(&mut watch, 4).await, [41, 42, 43, 51]);

    let resumed =
        |id: u64| ("GET /v1/watch?prefix=p%2F&types=all&ids=timeline".to_owned(), Some(format!("last-event-id: {id}")));
    let first = ("GET /v1/watch?prefix=p%2F&from=41&types=all&ids=timeline".to_owned(), None);
    assert_eq!(recorded_requests(&server), [first, resumed(42), resumed(42), resumed(50)]);
}

#[tokio::test]
async fn stream_broken_before_first_event_resumes_at_its_start() {
    let server = MockServer::start(vec![stream(""), stream(&commit(41, "a"))]);
    let mut watch = Client::new(&server.url).unwrap().watch(WatchOptions::default());
    assert_eq!(revisions(&mut watch, 1).await, [41]);
    assert_eq!(
        recorded_requests(&server),
        [
            ("GET /v1/watch?prefix=&types=all&ids=timeline".to_owned(), None),
            ("GET /v1/watch?prefix=&from=41&types=all&ids=timeline".to_owned(), None)
        ]
    );
}

#[tokio::test]
async fn slow_watcher_is_notified_and_resumes_at_oldest_revision() {
    let lagged = "event: lagged\ndata: {\"revision\":41,\"oldest\":90}\n\n";
    let server = MockServer::start(vec![stream(&(commit(41, "a") + lagged)), stream(&commit(90, "b"))]);
    let mut watch = Client::new(&server.url).unwrap().watch(WatchOptions::default());

    assert_eq!(revisions(&mut watch, 1).await, [41]);
    let Watched::Lagged(lagged) = watch.next().await.unwrap() else { panic!("expected a lagged event") };
    assert_eq!((lagged.revision, lagged.oldest), (Revision(41), Revision(90)));
    assert_eq!(revisions(&mut watch, 1).await, [90]);
    assert_eq!(
        recorded_requests(&server)[1],
        ("GET /v1/watch?prefix=&from=90&types=all&ids=timeline".to_owned(), None)
    );
}

#[tokio::test]
async fn purged_revision_and_unreachable_server_fail_immediately() {
    let body =
        r#"{"type":"about:blank","title":"t","status":410,"code":"snapshot-too-old","retryable":false,"detail":"d"}"#;
    let gone = answer("410 Gone", "content-type: application/problem+json\r\n", body);
    let server = MockServer::start(vec![vec![gone]]);
    let mut watch =
        Client::new(&server.url).unwrap().watch(WatchOptions { from: Some(Revision(1)), ..Default::default() });
    assert_eq!(watch.next().await.unwrap_err().code(), Some("snapshot-too-old"));

    let mut watch = Client::new(&unreachable_url()).unwrap().watch(WatchOptions::default());
    let error = watch.next().await.unwrap_err();
    assert!(matches!(error, Error::NotReachable { .. }), "{error:?}");
}

#[tokio::test]
async fn watch_does_not_resume_on_a_different_store() {
    let other = format!("{}{}", HEAD.replace("e1b2c3d4", "0a0b0c0d"), commit(42, "not ours"));
    let unnamed = format!("{}{}", HEAD.replace("kvd-store", "store"), commit(42, "whose?"));
    let [other, unnamed] = [other, unnamed].map(|text| vec![Reaction::Answer(text.into_bytes())]);
    let server =
        MockServer::start(vec![stream(&commit(41, "a")), other.clone(), other, unnamed, stream(&commit(42, "b"))]);
    let mut watch = Client::new(&server.url).unwrap().watch(WatchOptions::default());

    assert_eq!(revisions(&mut watch, 1).await, [41]);
    for _ in 0..2 {
        let error = watch.next().await.unwrap_err();
        let Error::OtherStore { watched, found, .. } = &error else { panic!("{error:?}") };
        assert_eq!((watched.as_str(), found.as_str()), ("e1b2c3d4", "0a0b0c0d"));
    }
    assert!(matches!(watch.next().await, Err(Error::BadAnswer { .. })));

    // The original store is available again.
    assert_eq!(revisions(&mut watch, 1).await, [42]);
}

#[tokio::test]
async fn malformed_event_is_an_error() {
    let server = MockServer::start(vec![stream("id: 1\nevent: commit\ndata: nonsense\n\n")]);
    let mut watch = Client::new(&server.url).unwrap().watch(WatchOptions::default());
    assert!(matches!(watch.next().await, Err(Error::BadAnswer { is_write: false, .. })));
}

#[test]
fn watch_that_connects_late_reports_a_gap() {
    let unavailable = vec![answer("502 Bad Gateway", "connection: close\r\n", "")];
    let server = MockServer::start(vec![unavailable, stream(&commit(41, "a"))]);
    let client = blocking::Client::new(Client::new(&server.url).unwrap()).unwrap();
    let mut watch = client.watch(WatchOptions::default());

    assert!(matches!(watch.next(), Some(Ok(Watched::Lagged(lagged))) if lagged.oldest == Revision(41)));
    assert!(matches!(watch.next(), Some(Ok(Watched::Commit(_)))));
}

#[tokio::test]
async fn no_change_follows_incomplete_initial_keys() {
    let file = "{\"kvd_export\":1}\n{\"key\":\"a\",\"value\":\"1\"}\n";
    let export = vec![answer("200 OK", "kvd-revision: 45\r\nconnection: close\r\n", file)];
    let server = MockServer::start(vec![stream(""), export, stream(&commit(46, "a"))]);
    let mut watch = Client::new(&server.url).unwrap().watch_with_initial("").await.unwrap();
    assert_eq!(recorded_requests(&server)[2].1.as_deref(), Some("last-event-id: 45"));

    assert!(matches!(watch.next().await, Ok(Watched::Initial(initial)) if initial.revision == Revision(45)));
    for _ in 0..2 {
        assert!(matches!(watch.next().await, Err(Error::ConnectionLost { .. })));
    }
}
