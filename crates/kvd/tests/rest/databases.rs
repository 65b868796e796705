//! Tests numbered databases over REST: every request keeps their keys separate, and one export can cover all databases.

use std::io::Cursor;
use std::time::Duration;

use kvd_client::blocking::Client;
use kvd_client::{Command, Delete, Error, ExportOptions, Format, Import, Key, ListOptions, Mode, Set, Txn};
use kvd_testkit::{EventStream, RawConnection, Server};
use serde_json::{Value, json};

use crate::rest::support::{Session, ask, begin, client, code, json as body};

/// Returns clients for databases 0, 1 and 15, after setting the key `a` in each to the database's number.
fn three(server: &Server) -> [Client; 3] {
    [0, 1, 15].map(|number| {
        let client = client(server).database(number).unwrap();
        assert!(client.set("a", number.to_string()).unwrap().created);
        client
    })
}

fn value(client: &Client, key: &str) -> String {
    client.get(key).unwrap().map_or("none".to_owned(), |value| String::from_utf8(value.bytes.to_vec()).unwrap())
}

fn values(clients: &[Client; 3]) -> [String; 3] {
    clients.each_ref().map(|client| value(client, "a"))
}

#[test]
fn a_request_changes_only_its_own_database() {
    let server = Server::start_with(&["--history", "5"]);
    let clients = three(&server);
    let [zero, one, last] = &clients;

    // Alternate between fast-path GETs and other GETs on one connection.
    let mut session = Session::open(server.address());
    for (query, expected) in [("", "0"), ("", "0"), ("?db=1", "1"), ("", "0"), ("?db=15", "15"), ("?db=0", "0")] {
        assert_eq!(session.ask(&format!("GET /v1/keys/a{query}"), b"").text(), expected);
    }

    let revision = one.increment("a", 5).unwrap().etag.unwrap().revision;
    one.append("a", "0").unwrap();
    assert_eq!(values(&clients), ["0", "60", "15"]);
    one.rollback("a", revision).unwrap();
    assert_eq!(values(&clients), ["0", "6", "15"]);
    assert_eq!(last.get_at("a", revision).unwrap().unwrap().bytes, "15");
    assert_eq!([zero, one].map(|client| client.history("a").unwrap().unwrap().items.len()), [1, 4]);

    // This key is too long for a URL path, so the client sends it in a body, a header or a long query.
    let long = "k".repeat(60_000);
    one.set(&long, "x").unwrap();
    assert!(one.ttl(&long).unwrap().is_some() && zero.ttl(&long).unwrap().is_none());
    assert_eq!(one.delete_prefix(&long).unwrap().deleted, 1);

    assert_eq!(one.delete_prefix("a").unwrap().deleted, 1);
    assert_eq!(values(&clients), ["0", "none", "15"]);
    one.set("a", "1").unwrap();
    assert_eq!(last.delete_all().unwrap().deleted, 1);
    assert_eq!(values(&clients), ["0", "1", "none"]);
    assert_eq!(zero.delete_all().unwrap().deleted, 1);
    assert_eq!(values(&clients), ["none", "1", "none"]);
}

#[test]
fn pages_and_cursors_show_no_key_of_another_database() {
    let server = Server::start();
    let [zero, one, _] = three(&server);
    for folder in ["b", "c", "d"] {
        zero.set(format!("{folder}0/x"), "").unwrap();
        one.set(format!("{folder}1/x"), "").unwrap();
    }

    for sorted in [false, true] {
        let pages = one.pages(ListOptions { limit: Some(1), sorted, ..ListOptions::default() });
        let items = pages.flat_map(|page| page.unwrap().items);
        let mut names: Vec<String> = items.map(|item| item.key.as_text().unwrap().to_owned()).collect();
        names.sort();
        assert_eq!(names, ["a", "b1/x", "c1/x", "d1/x"]);
    }

    // The server caches the upcoming key names of a sorted listing under its cursor. A request for another database
    // must not receive those names.
    let folders = ListOptions { limit: Some(1), delimiter: Some(b"/".to_vec()), ..ListOptions::default() };
    let cursor = one.page(&folders, None).unwrap().cursor.unwrap();
    assert_eq!(zero.page(&folders, Some(&cursor)).unwrap().prefixes.unwrap()[0].as_text(), Some("b0/"));
}

#[test]
fn an_open_transaction_spans_databases_unless_it_was_opened_for_one() {
    let server = Server::start();
    let clients = three(&server);
    let [_, one, last] = &clients;

    let both = begin(server.address(), "read-write");
    assert_eq!(both.ask("PUT /v1/keys/a", b"x").status, 204);
    assert_eq!(both.ask("GET /v1/keys/a?db=1", b"").text(), "1");
    assert_eq!(both.ask("PUT /v1/keys/a?db=1", b"y").status, 204);
    last.set("a", "z").unwrap();
    assert_eq!(both.commit().status, 200);
    assert_eq!(values(&clients), ["x", "y", "z"]);

    let late = begin(server.address(), "read-write");
    assert_eq!(late.ask("PUT /v1/keys/a?db=1&return=previous", b"late").text(), "y");
    let transaction = one.begin(Mode::ReadWrite).unwrap();
    let refused = transaction.database(0).unwrap().set("a", "lost").unwrap_err();
    assert!(refused.to_string().contains("opened for database 1"), "{refused}");
    transaction.set("a", "own").unwrap();
    transaction.commit().unwrap();
    let conflict: Value = serde_json::from_slice(&late.commit().body).unwrap();
    assert_eq!(conflict["errors"], json!([{"db": 1, "key": "a"}]));
    assert_eq!(values(&clients), ["x", "own", "z"]);
}

#[test]
fn watch_reports_only_its_own_database() {
    let server = Server::start();
    let mut streams = ["/v1/watch", "/v1/watch?db=1&key=a"].map(|url| EventStream::open(server.address(), url, ""));
    let [zero, one, last] = three(&server);

    last.delete_all().unwrap();
    for client in [&one, &zero] {
        client.delete("a").unwrap();
        client.set("a", "again").unwrap();
        client.delete_all().unwrap();
    }

    for (stream, db) in streams.iter_mut().zip([None, Some(json!(1))]) {
        for op in ["set", "delete", "set", "clear"] {
            let commit: Value = serde_json::from_str(&stream.next_event().data.unwrap()).unwrap();
            let [event] = &commit["events"].as_array().unwrap()[..] else { panic!("{commit}") };
            assert_eq!((event["op"].as_str(), event.get("db")), (Some(op), db.as_ref()), "{commit}");
        }
    }
}

fn exported(client: &Client, sorted: bool, format: Format) -> Vec<u8> {
    let pieces =
        client.export(ExportOptions { prefix: Vec::new(), sorted, format, ..ExportOptions::default() }).unwrap();
    pieces.flat_map(Result::unwrap).collect()
}

#[test]
fn export_covers_all_databases_unless_it_selects_keys() {
    let server = Server::start_with(&["--in-memory"]);
    three(&server);

    for (query, items) in [("", 3), ("?sort=key", 3), ("?db=0", 1), ("?prefix=", 1), ("?prefix=a&db=all", 3)] {
        // The test client does not support the chunked responses of HTTP/1.1.
        let mut connection = RawConnection::open(server.address());
        connection.send(format!("GET /v1/export{query} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes());

        let file = connection.read_response();
        assert!(file.text().contains(&format!(r#"{{"end":true,"items":{items}}}"#)), "{query}: {}", file.text());
    }
}

#[test]
fn export_of_all_databases_is_consistent_and_restorable() {
    let server = Server::start_with(&["--in-memory"]);
    let clients = three(&server);
    let [zero, one, last] = &clients;
    let all = zero.all_databases();

    let left_out = |client: &Client| client.export(ExportOptions::default()).unwrap().other_databases().to_vec();
    assert_eq!([zero, one, &all].map(left_out), [vec![1, 15], vec![0, 15], vec![]]);
    for (client, item) in [(zero, r#"{"key":"a","value":"0"}"#), (one, r#"{"db":1,"key":"a","value":"1"}"#)] {
        let file = String::from_utf8(exported(client, true, Format::Json)).unwrap();
        assert_eq!(file.lines().collect::<Vec<_>>(), [r#"{"kvd_export":1}"#, item, r#"{"end":true,"items":1}"#]);
    }

    for (sorted, format) in [(true, Format::Json), (false, Format::Cbor)] {
        let file = exported(&all, sorted, format);
        for client in &clients {
            client.delete_all().unwrap();
        }
        assert_eq!(
            client(&server).import(Import { format, ..Import::default() }, Cursor::new(file)).unwrap().created,
            3
        );
        assert_eq!(values(&clients), ["0", "1", "15"]);
    }

    // The export exceeds the socket buffers, so the server reaches database 15 only after it has been modified.
    for number in 0..24 {
        zero.set(format!("large/{number}"), vec![0; 1 << 20]).unwrap();
    }
    let pieces = all.export(ExportOptions { format: Format::Cbor, ..ExportOptions::default() }).unwrap();
    last.set("a", "later").unwrap();
    let file = pieces.map(Result::unwrap).collect::<Vec<_>>().concat();
    all.import(Import { format: Format::Cbor, ..Import::default() }, Cursor::new(file)).unwrap();
    assert_eq!(value(last, "a"), "15");
}

#[test]
fn import_into_one_database_rejects_files_with_several() {
    let server = Server::start();
    let [zero, one, _] = three(&server);
    let two = zero.database(2).unwrap();
    let import = |query: &str, file: &[u8]| ask(server.address(), &format!("POST /v1/import{query}"), file);

    let refused = import("?db=2", &exported(&zero.all_databases(), true, Format::Json));
    assert_eq!((&*code(&refused), &*value(&two, "a")), ("invalid-item", "none"));
    assert_eq!(import("?db=2", &exported(&one, true, Format::Json)).status, 200);
    assert_eq!(value(&two, "a"), "1");

    for (query, db, expected) in [("?db=2", "3", "databases 0 and 3"), ("", "16", "0 to 15"), ("", "256", "0 to 15")] {
        let second = format!(r#"{{"db":{db},"key":"b","value":"2"}}"#);
        let file = [r#"{"kvd_export":1}"#, r#"{"key":"b","value":"1"}"#, &second, r#"{"end":true,"items":2}"#];
        let refused = import(query, file.join("\n").as_bytes());
        assert!(refused.text().contains("line 3") && refused.text().contains(expected), "{}", refused.text());
    }
    assert_eq!([value(&zero, "b"), value(&two, "b")], ["1", "1"]);
}

#[test]
fn stats_list_only_non_empty_databases() {
    let server = Server::start();
    let [zero, one, last] = three(&server);
    last.expire("a", Duration::from_secs(3_600)).unwrap();
    one.delete("a").unwrap();

    let get = |path: &str| ask(server.address(), &format!("GET {path}"), b"");
    let stats = body(&get("/v1/stats"));
    assert_eq!(stats["keys"], 2);
    assert_eq!(stats["databases"], json!({"15": {"keys": 1, "expires": 1, "key_bytes": 1, "value_bytes": 2}}));
    assert_eq!(zero.stats().unwrap().databases[&15].value_bytes, 2);
    for (name, value) in [("keys", 1), ("expiring_keys", 1), ("key_bytes", 1), ("value_bytes", 2)] {
        assert!(get("/metrics").text().contains(&format!("\nkvd_database_{name}{{db=\"15\"}} {value}\n")), "{name}");
    }

    last.delete_all().unwrap();
    assert!(!get("/metrics").text().contains("database") && !get("/v1/stats").text().contains("database"));
}

#[test]
fn client_rejects_a_key_of_another_database() {
    let server = Server::start();
    let clients = three(&server);
    let key = || Key::new(&b"a"[..]).unwrap().in_database("1".parse().unwrap());

    for client in [&client(&server), &clients[2]] {
        for outcome in [
            client.set_with(Set::new(key(), "x")).map(drop),
            client.set_many(vec![Set::new(key(), "x")]).map(drop),
            client.delete_with(Delete::new(key())).map(drop),
            client.delete_many(vec![Delete::new(key())], false).map(drop),
            client.transaction(&Txn::new().op(Command::Get { key: key() })).map(drop),
        ] {
            assert!(matches!(outcome, Err(Error::NotExpressible(_))), "{outcome:?}");
        }
    }

    clients[1].set_with(Set::new(key(), "own")).unwrap();
    assert_eq!(values(&clients), ["0", "own", "15"]);
    assert!(clients[0].database(16).is_err());
}
