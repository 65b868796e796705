//! Open transactions.

use kvd_client::{Error, ListOptions, Mode};
use kvd_testkit::Nodes;

use super::{client, kvcli};

#[track_caller]
fn code<T: std::fmt::Debug>(outcome: Result<T, Error>) -> String {
    outcome.unwrap_err().code().unwrap().to_owned()
}

pub(super) fn a_transaction_is_bound_by_its_first_key_and_goes_on_at_any_node(nodes: &Nodes) {
    let clients: Vec<_> = nodes.iter().map(client).collect();
    let tx = clients[0].begin(Mode::ReadWrite).unwrap();
    let at = |node: usize| clients[node].within(&tx.id()).unwrap();
    // This keeps a transaction open, and binds it to nothing.
    at(1).get_many::<&str>(&[]).unwrap();
    at(2).set("{a}1", "x").unwrap();
    assert_eq!(at(3).get("{a}1").unwrap().unwrap().bytes, "x");
    assert!(clients[3].get("{a}1").unwrap().is_none());
    let across = at(1).get("b").unwrap_err();
    let named: Vec<_> = across.problem().unwrap().errors().iter().map(|item| item.key.clone().unwrap()).collect();
    assert!(
        across.code() == Some("cross-partition") && named.iter().map(|key| key.as_bytes()).eq([&b"{a}1"[..], b"b"])
    );
    assert_eq!(code(at(1).get_many(&["a", "b"])), "cross-partition");
    let revision = at(1).commit().unwrap();
    assert_eq!(at(2).commit().unwrap(), revision, "a repeated commit gets the same answer");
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
    view.abort().unwrap();
    assert_eq!(code(view.commit()), "transaction-ended");
    assert_eq!(code(clients[0].within(&"f".repeat(32)).unwrap().get("a")), "transaction-ended");

    let id = String::from_utf8(kvcli(&nodes[0], &["tx", "begin"]).stdout).unwrap();
    clients[1].within(id.trim()).unwrap().commit().unwrap();
}
