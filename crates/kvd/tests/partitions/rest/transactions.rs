//! Tests interactive transactions on a partitioned store.

use kvd_client::{Error, ListOptions, Mode};
use kvd_testkit::Nodes;

use super::{client, expect_problem, expect_success, kvcli, send};

#[track_caller]
fn code<T: std::fmt::Debug>(outcome: Result<T, Error>) -> String {
    outcome.unwrap_err().code().unwrap().to_owned()
}

pub(super) fn transaction_continues_on_any_node(nodes: &Nodes) {
    let clients: Vec<_> = nodes.iter().map(client).collect();
    let tx = clients[0].begin(Mode::ReadWrite).unwrap();
    let at = |node: usize| clients[node].within(&tx.id()).unwrap();

    // An empty multi-get keeps the transaction open without binding it to a partition.
    at(1).get_many::<&str>(&[]).unwrap();
    at(2).set("{a}1", "x").unwrap();
    assert_eq!(at(3).get("{a}1").unwrap().unwrap().bytes, "x");
    assert!(clients[3].get("{a}1").unwrap().is_none());

    let revision = at(1).commit().unwrap();
    assert_eq!(at(2).commit().unwrap(), revision, "a repeated commit returns the same revision");
    assert_eq!(code(at(3).get("a")), "transaction-ended");
    assert_eq!(clients[3].get("{a}1").unwrap().unwrap().bytes, "x");

    let tx = clients[1].begin(Mode::ReadWrite).unwrap();
    tx.increment("c", 1).unwrap();
    clients[2].set("c", "5").unwrap();
    assert_eq!([code(tx.commit()), code(tx.commit())], ["conflict", "conflict"]);
    assert_eq!(clients[2].update(|tx| tx.increment("c", 1)).unwrap().value, 6);

    let view = clients[3].begin(Mode::ReadOnly).unwrap();
    assert_eq!(code(view.page(&ListOptions::default(), None)), "cross-partition");
    assert_eq!(view.page(&ListOptions::of_prefix("{a}"), None).unwrap().items.len(), 1);
    assert_eq!(code(view.set("a", "1")), "not-in-transaction");
    let across = view.get("b").unwrap_err();
    let named: Vec<_> = across.problem().unwrap().errors().iter().map(|item| item.key.clone().unwrap()).collect();
    assert!(across.code() == Some("cross-partition") && named.iter().map(|key| key.as_bytes()).eq([&b"{a}"[..], b"b"]));
    assert_eq!(code(view.get_many(&["a", "b"])), "cross-partition");
    view.abort().unwrap();
    assert_eq!(code(view.commit()), "transaction-ended");
    assert_eq!(code(clients[0].within(&"f".repeat(32)).unwrap().get("a")), "transaction-ended");

    let id = String::from_utf8(kvcli(&nodes[0], &["tx", "begin"]).stdout).unwrap();
    clients[1].within(id.trim()).unwrap().commit().unwrap();
}

pub(super) fn cross_partition_transaction_is_atomic(nodes: &Nodes) {
    let clients: Vec<_> = nodes.iter().map(client).collect();
    let values = |client: &kvd_client::blocking::Client| {
        let items = client.get_many(&["a", "b", "c", "d"]).unwrap().items.into_iter();
        items.map(|item| item.found.map_or("-".into(), |found| found.value)).collect::<Vec<_>>().concat()
    };

    clients[0].set("d", "4").unwrap();
    let tx = clients[0].begin(Mode::ReadWrite).unwrap();
    let post = |route: &str, body: &str| send(&nodes[1], &format!("POST /v1/{route}\nKvd-Tx: {}\n", tx.id()), body);
    tx.set("a", "1").unwrap();
    let set =
        expect_success(&post("mset", r#"{"items":[{"key":"b","value":"2","ttl":"1h"},{"key":"c","value":"3"}]}"#));
    assert!(set["revision"] == 0 && set["items"][0].get("etag").is_none(), "{set}");
    let half = r#"{"items":[{"key":"a","value":"x"},{"key":"d","value":"x","if":{"absent":true}}]}"#;
    expect_problem(&post("mset", half), 412, "precondition-failed");
    assert_eq!(expect_success(&post("mdelete", r#"{"keys":["c","d"]}"#))["deleted"], 2);
    assert_eq!(expect_success(&post("mget", r#"{"keys":["d","a","b"]}"#))["items"][2]["value"], "2");
    assert_eq!(values(&clients[2]), b"---4");

    let revision = clients[3].within(&tx.id()).unwrap().commit().unwrap();
    assert_eq!(tx.commit().unwrap(), revision, "a repeated commit returns the same revision");
    assert_eq!(values(&clients[2]), b"12--");
    assert!(clients[2].ttl("b").unwrap().unwrap().ttl_ms.is_some_and(|ms| ms > 3_000_000));

    let tx = clients[1].begin(Mode::ReadWrite).unwrap();
    assert!(tx.get("c").unwrap().is_none());
    tx.increment("a", 1).unwrap();
    clients[2].set("c", "5").unwrap();
    let conflict = tx.commit().unwrap_err();
    assert_eq!(conflict.problem().unwrap().errors()[0].key.as_ref().unwrap().as_bytes(), b"c");
    assert_eq!(code(tx.commit()), "conflict");

    let tx = clients[1].begin(Mode::ReadWrite).unwrap();
    for key in ["a", "b"] {
        tx.increment(key, 1).unwrap();
    }
    tx.abort().unwrap();
    assert_eq!(values(&clients[3]), b"125-");
}
