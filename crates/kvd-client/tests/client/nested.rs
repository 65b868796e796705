//! Tests the blocking client inside async functions.

use std::time::Duration;

use kvd_client::{Client, Delivery, Error, PopOptions, WatchOptions, Watched, blocking};

use crate::support::{MockServer, Reaction, answer, value};

fn client(server: &MockServer) -> blocking::Client {
    blocking::Client::new(Client::new(&server.url).unwrap()).unwrap()
}

fn stream(events: &str) -> Vec<Reaction> {
    vec![answer("200 OK", "kvd-store: e1b2c3d4\r\nkvd-revision: 40\r\nconnection: close\r\n", events)]
}

#[tokio::test]
async fn a_subscription_starts_in_a_task_and_continues_on_any_thread() {
    let subscribed = "data: subscribe,bmV3cw==,1\n\n";
    let server = MockServer::start(vec![stream(&subscribed.repeat(2)), stream(subscribed)]);

    let mut deliveries = client(&server).subscribe(&["news"]);
    assert!(matches!(deliveries.next(), Some(Ok(Delivery::Subscribed(_)))));
    let second = std::thread::spawn(move || deliveries.next()).join().unwrap();
    assert!(matches!(second, Some(Ok(Delivery::Subscribed(_)))));

    let first = client(&server).subscribe_to_patterns(&["n*"]).next();
    assert!(matches!(first, Some(Ok(Delivery::Subscribed(_)))));
}

#[tokio::test]
async fn a_watch_runs_in_a_task() {
    let server = MockServer::start(vec![stream("id: 41\nevent: commit\ndata: {\"revision\":41,\"events\":[]}\n\n")]);
    let client = client(&server);
    assert!(matches!(client.watch(WatchOptions::default()).next(), Some(Ok(Watched::Commit(_)))));
}

#[tokio::test]
async fn requests_outlast_the_budget_of_a_task() {
    const REQUESTS: usize = 300;
    let server = MockServer::start(vec![vec![value("1"); REQUESTS]]);
    let client = client(&server);

    let task = tokio::spawn(async move {
        for _ in 0..REQUESTS {
            assert_eq!(client.get("a").unwrap().unwrap().bytes, "1");
        }
    });
    task.await.unwrap();
}

#[tokio::test]
async fn every_kind_of_call_returns_its_error() {
    let refusal = vec![answer("400 Bad Request", "connection: close\r\n", "")];
    let server = MockServer::start(vec![refusal; 4]);
    let client = client(&server);

    client.catch_interrupts().unwrap();
    client.view(|_| Ok::<_, Error>(())).unwrap_err();
    client.update(|_| Ok::<_, Error>(())).unwrap_err();
    client.pop_with("jobs", &PopOptions::default()).unwrap_err();
    client.stats_every(Duration::from_secs(1)).next().unwrap().unwrap_err();
    assert_eq!(server.seen.try_iter().count(), 4);
}

#[tokio::test]
async fn a_drop_closes_the_connections() {
    let server = MockServer::start(vec![vec![value("1"), value("never requested")]]);
    drop(client(&server));

    client(&server).get("a").unwrap();
    server.closed.recv().unwrap();
}

#[tokio::test]
async fn a_call_does_not_use_a_connection_of_the_blocked_runtime() {
    let server = MockServer::start(vec![vec![value("1")], vec![value("2")]]);
    let asynchronous = Client::new(&server.url).unwrap();
    asynchronous.get("a").await.unwrap();

    let client = blocking::Client::new(asynchronous.clone()).unwrap();
    assert_eq!(client.get("a").unwrap().unwrap().bytes, "2");
}
