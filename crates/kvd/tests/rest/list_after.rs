//! Tests listings that start after a key, with and without partitions.

use kvd_client::blocking::Client;
use kvd_client::{Error, ListAnswer, ListOptions, ListValues};
use kvd_testkit::{Nodes, Server};

use crate::rest::support::{ask, client, json};

const KEYS: [&[u8]; 9] = [b"", b"a", b"b/1", b"b/2", b"b/3", b"c +&=", b"{t}1", b"{t}2", b"\xff\x00"];

fn keys_of(pages: impl Iterator<Item = Result<ListAnswer, Error>>) -> Vec<Vec<u8>> {
    pages.flat_map(|page| page.unwrap().items).map(|item| item.key.as_bytes().to_vec()).collect()
}

fn check_client(client: &Client) {
    for key in KEYS {
        client.set(key, key).unwrap();
    }

    let longest = vec![b'b'; 65_536];
    let missing: [&[u8]; 4] = [b"b/", b"b/25", b"\xff\xff", &longest];
    for after in KEYS.into_iter().chain(missing) {
        for prefix in ["", "b/", "{t}"] {
            let options = ListOptions { limit: Some(2), ..ListOptions::of_prefix(prefix) };
            let expected: Vec<_> =
                KEYS.into_iter().filter(|key| *key > after && key.starts_with(prefix.as_bytes())).collect();
            assert_eq!(keys_of(client.pages_after(options, after)), expected, "{prefix} after {after:?}");
        }
    }

    let options =
        ListOptions { limit: Some(2), values: ListValues::Full, delimiter: Some("/".into()), ..ListOptions::default() };
    let page = client.page_after(&options, "a").unwrap();
    assert_eq!(page.prefixes.unwrap()[0].as_bytes(), b"b/");
    assert_eq!(page.items[0].value.as_deref(), Some(KEYS[5]));
}

/// Checks that a page starts after both its cursor and `after`, in database 2.
fn check_cursors(server: &Server) {
    let get = |query: &str| ask(server.address(), &format!("GET /v1/keys?db=2&limit=1&{query}"), b"");
    let first = json(&get("after=a"));
    assert_eq!(first["items"][0]["key"], "b/1");

    let cursor = first["cursor"].as_str().unwrap();
    assert_eq!(json(&get(&format!("after=a&cursor={cursor}")))["items"][0]["key"], "b/2");
    assert_eq!(json(&get(&format!("after=b/2&cursor={cursor}")))["items"][0]["key"], "b/3");

    let unsorted = json(&get(""));
    let unsorted_cursor = unsorted["cursor"].as_str().unwrap();
    let refusals = [(format!("cursor={unsorted_cursor}"), "bad-cursor"), ("after_b64=YQ".to_owned(), "bad-query")];
    for (other, code) in refusals {
        let response = get(&format!("after=a&{other}"));
        let problem: serde_json::Value = serde_json::from_slice(&response.body).unwrap();
        assert_eq!(response.status, 400, "{other}");
        assert_eq!(problem["code"], code, "{other}");
    }
}

fn check(server: &Server) {
    let client = client(server);
    check_client(&client);
    check_client(&client.database(2).unwrap());
    check_cursors(server);
}

#[test]
fn a_standalone_server_lists_after_any_key() {
    check(&Server::start());
}

#[test]
fn a_partitioned_store_lists_after_any_key() {
    let nodes = Nodes::start(4, 1);
    check(&nodes[0]);
}

#[test]
fn a_transaction_lists_its_snapshot_after_a_key() {
    let server = Server::start();
    let client = client(&server);
    client.set("a", "1").unwrap();
    client.set("b", "1").unwrap();

    let listed = client.view(|tx| {
        client.set("c", "1")?;
        Ok::<_, Error>(keys_of(tx.pages_after(ListOptions::default(), "a")))
    });
    assert_eq!(listed.unwrap(), [b"b"]);
}
