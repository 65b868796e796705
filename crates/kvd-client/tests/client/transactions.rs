//! Tests failure handling in interactive transactions. Only a conflict may rerun the body. A lost commit response must
//! neither cause a second commit nor be reported as a definite failure.

use std::cell::Cell;

use crate::support::{MockServer, Reaction, answer, created, value};
use kvd_client::{Client, Error, Mode, blocking};

const ID: &str = "000102030405060708090a0b0c0d0e0f";

fn client(server: &MockServer) -> Client {
    Client::new(&server.url).unwrap()
}

fn json(status: &str, body: &str) -> Reaction {
    answer(status, "content-type: application/json\r\nkvd-revision: 7\r\n", body)
}

fn begun() -> Reaction {
    json("201 Created", &format!(r#"{{"id":"{ID}","mode":"read-write","revision":7,"idle_timeout_ms":30000}}"#))
}

fn committed() -> Reaction {
    json("200 OK", r#"{"revision":8}"#)
}

fn aborted() -> Reaction {
    answer("204 No Content", "", "")
}

fn problem(status: u16, code: &str, retryable: bool) -> Reaction {
    let body = format!(
        r#"{{"type":"about:blank","title":"t","status":{status},"code":"{code}","retryable":{retryable},"detail":"d"}}"#
    );
    answer(&format!("{status} Reason"), "content-type: application/problem+json\r\n", &body)
}

fn conflict() -> Reaction {
    problem(409, "conflict", true)
}

/// Returns the recorded requests as `METHOD path`, followed by `inside` if they carried the transaction ID.
fn lines(server: &MockServer) -> Vec<String> {
    let shown = |seen: crate::support::RecordedRequest| {
        let line = seen.line.trim_end_matches(" HTTP/1.1").replace(ID, "ID");
        let inside = seen.headers.contains(&format!("kvd-tx: {ID}"));
        if inside { format!("{line} inside") } else { line }
    };
    server.seen.try_iter().map(shown).collect()
}

/// Copies a key in a transaction, and counts how many times the body runs.
async fn copy(client: &Client, runs: &Cell<u32>) -> Result<u32, Error> {
    client
        .update(|tx| async move {
            runs.set(runs.get() + 1);
            let value = tx.get("a").await?.expect("the mock server returns a value");
            tx.set("b", value.bytes).await?;
            Ok(runs.get())
        })
        .await
}

#[tokio::test]
async fn update_begins_runs_body_and_commits() {
    let server = MockServer::start(vec![vec![begun(), value("v"), created(), committed()]]);
    let runs = Cell::new(0);
    assert_eq!(copy(&client(&server), &runs).await.unwrap(), 1);
    let expected = ["POST /v1/tx", "GET /v1/keys/a inside", "PUT /v1/keys/b inside", "POST /v1/tx/ID/commit"];
    assert_eq!(lines(&server), expected);
}

#[tokio::test]
async fn conflict_reruns_body_in_a_new_transaction() {
    let at_commit = vec![begun(), value("v"), created(), conflict(), begun(), value("v"), created(), committed()];
    let before = vec![begun(), value("v"), conflict(), aborted(), begun(), value("v"), created(), committed()];
    for script in [at_commit, before] {
        let server = MockServer::start(vec![script]);
        assert_eq!(copy(&client(&server), &Cell::new(0)).await.unwrap(), 2);
        assert_eq!(lines(&server).iter().filter(|line| *line == "POST /v1/tx").count(), 2);
    }
}

#[tokio::test]
async fn conflict_retries_are_limited() {
    let once = [begun(), value("v"), created(), conflict()];
    let server = MockServer::start(vec![once.iter().cycle().take(4 * 30).cloned().collect()]);
    let runs = Cell::new(0);
    let error = copy(&client(&server), &runs).await.unwrap_err();
    assert!(error.is_conflict(), "{error:?}");
    assert_eq!(runs.get(), 21);
}

#[tokio::test]
async fn body_error_aborts_without_retry() {
    let server = MockServer::start(vec![vec![begun(), problem(413, "limit-exceeded", false), aborted()]]);
    let runs = Cell::new(0);
    let error = copy(&client(&server), &runs).await.unwrap_err();
    assert_eq!((error.code(), runs.get()), (Some("limit-exceeded"), 1));
    assert_eq!(lines(&server), ["POST /v1/tx", "GET /v1/keys/a inside", "DELETE /v1/tx/ID"]);
}

#[tokio::test]
async fn lost_commit_is_resent_without_rerunning_body() {
    for again in [
        vec![committed()],
        vec![problem(409, "tx-busy", true), committed()],
        vec![problem(409, "tx-busy", true), Reaction::Close],
    ] {
        let ends_in_a_loss = matches!(again.last(), Some(Reaction::Close));
        let mut connections = vec![vec![begun(), value("v"), created(), Reaction::Close], again];
        if ends_in_a_loss {
            connections.push(vec![committed()]);
        }
        let server = MockServer::start(connections);

        let runs = Cell::new(0);
        assert_eq!(copy(&client(&server), &runs).await.unwrap(), 1);
        assert!(lines(&server)[3..].iter().all(|line| line == "POST /v1/tx/ID/commit"));
    }
}

#[tokio::test]
async fn resent_commit_that_conflicts_reruns_body() {
    let again = vec![conflict(), begun(), value("v"), created(), committed()];
    let server = MockServer::start(vec![vec![begun(), value("v"), created(), Reaction::Close], again]);
    assert_eq!(copy(&client(&server), &Cell::new(0)).await.unwrap(), 2);
}

#[tokio::test]
async fn lost_commit_of_forgotten_transaction_has_unknown_outcome() {
    let gone = problem(410, "transaction-ended", false);
    let server = MockServer::start(vec![vec![begun(), value("v"), created(), Reaction::Close], vec![gone.clone()]]);
    let runs = Cell::new(0);
    let error = copy(&client(&server), &runs).await.unwrap_err();
    assert!(matches!(error, Error::ConnectionLost { is_write: true, .. }) && error.outcome_is_unknown(), "{error:?}");
    assert_eq!(runs.get(), 1);

    // If no response was lost, 410 is definite: the transaction was idle for too long.
    let server = MockServer::start(vec![vec![begun(), value("v"), created(), gone]]);
    let error = copy(&client(&server), &runs).await.unwrap_err();
    assert_eq!((error.code(), error.outcome_is_unknown()), (Some("transaction-ended"), false));
}

#[tokio::test]
async fn begin_is_retried_when_too_many_transactions_are_open() {
    let full = problem(429, "too-many-transactions", true);
    let server = MockServer::start(vec![vec![full.clone(), full, begun(), value("v"), created(), committed()]]);
    assert_eq!(copy(&client(&server), &Cell::new(0)).await.unwrap(), 1);
}

#[tokio::test]
async fn view_reads_in_a_transaction_and_aborts_it() {
    let server = MockServer::start(vec![vec![begun(), value("v"), value("w"), aborted()]]);
    let both = client(&server)
        .view(|tx| async move {
            let a = tx.get("a").await?;
            let b = tx.get("b").await?;
            Ok::<_, Error>((a.map(|value| value.bytes), b.map(|value| value.bytes)))
        })
        .await
        .unwrap();

    assert_eq!(both, (Some("v".into()), Some("w".into())));
    let expected = ["POST /v1/tx", "GET /v1/keys/a inside", "GET /v1/keys/b inside", "DELETE /v1/tx/ID"];
    assert_eq!(lines(&server), expected);
}

#[tokio::test]
async fn append_in_a_transaction_reads_then_writes() {
    let server = MockServer::start(vec![vec![begun(), value("ab"), created(), aborted()]]);
    let tx = client(&server).begin(Mode::ReadWrite).await.unwrap();
    assert_eq!(tx.append("a", "cd").await.unwrap(), 4);
    tx.abort().await.unwrap();

    let seen: Vec<_> = server.seen.try_iter().collect();
    assert_eq!(seen[2].line, "PUT /v1/keys/a HTTP/1.1");
    assert_eq!(seen[2].body, b"abcd");
    assert!(seen[2].headers.contains(&"kvd-ttl: keep".to_owned()), "{:?}", seen[2].headers);
}

#[tokio::test]
async fn an_update_can_be_spawned() {
    let server = MockServer::start(vec![vec![begun(), value("v"), created(), committed()]]);
    let client = client(&server);
    let spawned = tokio::spawn(async move {
        client
            .update(|tx| async move {
                let value = tx.get("a").await?.expect("the mock server returns a value");
                tx.set("b", value.bytes).await
            })
            .await
    });

    assert!(spawned.await.unwrap().unwrap().created);
}

#[test]
fn blocking_update_retries_after_conflict() {
    let script = vec![begun(), value("v"), created(), conflict(), begun(), value("v"), created(), committed()];
    let server = MockServer::start(vec![script]);
    let client = blocking::Client::new(client(&server)).unwrap();

    let mut runs = 0;
    let outcome: Result<(), Error> = client.update(|tx| {
        runs += 1;
        let value = tx.get("a")?.expect("the mock server returns a value");
        tx.set("b", value.bytes).map(drop)
    });

    outcome.unwrap();
    assert_eq!((runs, lines(&server).len()), (2, 8));
}

#[tokio::test]
async fn transaction_is_attached_by_id_and_malformed_ids_are_rejected() {
    let server = MockServer::start(vec![vec![begun(), value("v"), aborted()]]);
    let client = client(&server);

    let id = client.begin(Mode::ReadOnly).await.unwrap().id();
    let elsewhere = client.within(&id).unwrap();
    elsewhere.get("a").await.unwrap();
    elsewhere.abort().await.unwrap();
    assert_eq!(lines(&server), ["POST /v1/tx", "GET /v1/keys/a inside", "DELETE /v1/tx/ID"]);

    for id in ["", "x", "../keys/a", "00"] {
        assert!(matches!(client.within(id), Err(Error::BadTransactionId { .. })), "{id}");
    }
}

#[tokio::test]
async fn has_ended_reflects_server_responses() {
    let busy = || problem(409, "tx-busy", true);
    let gone = || problem(410, "transaction-ended", false);
    for (answers, is_over) in [
        (vec![committed()], true),
        (vec![conflict()], true),
        (vec![gone()], true),
        (vec![busy()], false),
        (vec![problem(503, "journal-failed", false)], false),
    ] {
        let server = MockServer::start(vec![[vec![begun()], answers].concat()]);
        let tx = client(&server).begin(Mode::ReadWrite).await.unwrap();
        assert!(!tx.has_ended());
        let outcome = tx.commit().await;
        assert_eq!(tx.has_ended(), is_over, "{outcome:?}");
    }

    let server = MockServer::start(vec![vec![begun(), problem(422, "scan-in-transaction", false), gone()]]);
    let tx = client(&server).begin(Mode::ReadWrite).await.unwrap();
    tx.get("a").await.unwrap_err();
    assert!(!tx.has_ended());
    tx.get("a").await.unwrap_err();
    assert!(tx.has_ended());
}
