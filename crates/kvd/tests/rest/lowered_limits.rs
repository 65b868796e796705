//! Tests that limits apply to client input, not to stored data. Data written under higher limits remains accessible
//! over REST and RESP after the limits are lowered, and the server's own bulk operations ignore them.

use std::io::Cursor;
use std::time::Duration;

use kvd_client::{Bytes, ExportOptions, Format, Import, ListOptions, Revision, WatchOptions};
use kvd_testkit::{RespConnection, RespReply, Server};

use crate::rest::support::{Session, ask, begin, client, code, json};

/// A key length that is too long for a URL.
const KEY_BYTES: usize = 60_000;

const VALUE_BYTES: usize = 3_000_000;

/// A key count that exceeds what the server deletes or imports in one commit.
const KEYS: usize = 1_500;

const LOWERED: [&str; 6] = [
    "key_bytes_max=10",
    "value_bytes_max=1000",
    "batch_items_max=2",
    "transaction_ops_max=3",
    "batch_bytes_max=100000",
    "transactions_bytes_max=100000",
];

fn key() -> Vec<u8> {
    vec![0xfe; KEY_BYTES]
}

fn value(byte: u8) -> Bytes {
    vec![byte; VALUE_BYTES].into()
}

/// Stores many keys and two large versions of a long key, then restarts the server with lower limits. Returns the
/// server and the revision of the first version.
fn lowered() -> (Server, Revision) {
    let mut server = Server::start_with(&["--history", "9"]);
    let client_before = client(&server);
    let first = client_before.set(key(), value(b'1')).unwrap().etag.unwrap().revision;
    client_before.set(key(), value(b'2')).unwrap();

    let items: String = (0..KEYS).map(|n| format!("{{\"key\":\"a{n}\",\"value\":\"{n}\"}}\n")).collect();
    let file = format!("{{\"kvd_export\":1}}\n{items}{{\"end\":true,\"items\":{KEYS}}}\n");
    client_before.import(Import::default(), Cursor::new(file)).unwrap();

    assert!(server.stop().success());
    for limit in LOWERED {
        server.launch_mut().args.extend(["--set".to_owned(), format!("limits.{limit}")]);
    }
    server.restart();
    (server, first)
}

#[test]
fn oversized_stored_data_can_be_read_restored_and_deleted() {
    let (server, first) = lowered();
    let client = client(&server);
    assert!(client.get(key()).unwrap().unwrap().bytes == value(b'2'));
    assert_eq!(client.head(key()).unwrap().unwrap().size, VALUE_BYTES as u64);
    assert!(client.get_at(key(), first).unwrap().unwrap().bytes == value(b'1'));
    assert_eq!(client.history(key()).unwrap().unwrap().items.len(), 2);

    assert_eq!(client.ttl(key()).unwrap().unwrap().ttl_ms, None);
    assert!(client.expire(key(), Duration::from_secs(1_000)).unwrap());
    assert!(client.ttl(key()).unwrap().unwrap().ttl_ms.unwrap() > 900_000);
    client.rollback(key(), first).unwrap();
    assert!(client.get(key()).unwrap().unwrap().bytes == value(b'1'));

    let listed = client.pages(ListOptions::of_prefix(vec![0xfe; 11])).map(|page| page.unwrap().items.len());
    assert_eq!(listed.sum::<usize>(), 1);

    // A new write is client input, so the lowered limits apply.
    let refused = client.set(key(), "3").unwrap_err();
    assert_eq!(refused.problem().unwrap().limit().unwrap().name, "key_bytes_max", "{refused}");

    assert!(client.delete(key()).unwrap().found);
    assert!(client.get(key()).unwrap().is_none());
}

#[test]
fn oversized_stored_data_is_accessible_in_transactions() {
    let (server, _) = lowered();
    let mut resp = RespConnection::open(server.resp_address());
    assert_eq!(resp.command(&[b"RENAME".to_vec(), key(), b"big".to_vec()]).to_string(), "OK");

    let transaction = begin(server.address(), "read-write");
    assert_eq!(transaction.ask("PUT /v1/ttl/big?ttl=1h", b"").status, 204);
    assert_eq!(transaction.ask("PUT /v1/keys/small", b"1").status, 201);
    assert_eq!(transaction.ask("GET /v1/keys/big", b"").body.len(), VALUE_BYTES);
    assert_eq!(transaction.commit().status, 200);
    assert!(client(&server).ttl("big").unwrap().unwrap().ttl_ms.is_some());

    let body =
        br#"{"checks":[{"key":"big","exists":true}],"ops":[{"op":"get","key":"big"},{"op":"delete","key":"big"}]}"#;
    let response = json(&ask(server.address(), "POST /v1/txn\nContent-Type: application/json\n", body));
    assert_eq!(response["results"][0]["value"].as_str().unwrap().len(), VALUE_BYTES);
    assert!(client(&server).get("big").unwrap().is_none());
}

#[test]
fn oversized_stored_data_is_accessible_over_resp() {
    let (server, _) = lowered();
    let mut resp = RespConnection::open(server.resp_address());
    let mut on_key = |name: &str, more: &[&str]| {
        let more = more.iter().map(|argument| argument.as_bytes().to_vec());
        resp.command(&[name.as_bytes().to_vec(), key()].into_iter().chain(more).collect::<Vec<_>>())
    };

    assert_eq!(on_key("GET", &[]), RespReply::Bulk(value(b'2').to_vec()));
    for (command, arguments, response) in [
        ("STRLEN", &[][..], "(integer) 3000000"),
        ("TTL", &[], "(integer) -1"),
        ("EXPIRE", &["100"], "(integer) 1"),
        ("PERSIST", &[], "(integer) 1"),
        ("GETRANGE", &["0", "2"], "\"222\""),
        ("COPY", &["copy"], "(integer) 1"),
        ("RENAME", &["big"], "OK"),
        ("DEL", &["x"], "(integer) 0"),
    ] {
        assert_eq!(on_key(command, arguments).to_string(), response, "{command}");
    }

    // An oversized value can be modified as long as it does not grow.
    assert_eq!(resp.run_line("SETRANGE big 2999999 x"), "(integer) 3000000");
    assert_eq!(resp.run_line("GETRANGE big -2 -1"), "\"2x\"");
    for grown in ["SETRANGE big 2999999 xx", "APPEND big x"] {
        assert!(resp.run_line(grown).contains("exceeds maximum allowed size"), "{grown}");
    }

    resp.run_line("MULTI");
    resp.run_line("GET big");
    resp.run_line("DEL big copy");
    let RespReply::Array(responses) = resp.command(&["EXEC"]) else { panic!("expected an array") };
    assert!(
        responses[0] == RespReply::Bulk([&value(b'2')[1..], b"x"].concat()) && responses[1] == RespReply::Integer(2)
    );
}

#[test]
fn prefix_delete_and_import_ignore_batch_limits() {
    let (server, _) = lowered();
    let client = client(&server);
    for format in [Format::Json, Format::Cbor] {
        let options = ExportOptions { sorted: true, format, ..ExportOptions::default() };
        let export = || client.export(options.clone()).unwrap().map(Result::unwrap).collect::<Vec<Bytes>>().concat();
        let file = export();
        assert_eq!(client.delete_prefix("a").unwrap().deleted, KEYS as u64);
        client.delete_all().unwrap();
        let imported = client.import(Import { format, ..Import::default() }, Cursor::new(file.clone())).unwrap();
        assert_eq!((imported.items, imported.created), (KEYS as u64 + 1, KEYS as u64 + 1));
        assert!(export() == file);
    }
}

/// The largest allowed value must survive export and import even if the value, batch and inbound limits are equal.
#[test]
fn value_at_the_size_limit_can_be_reimported() {
    let limits = ["value_bytes_max", "batch_bytes_max", "inbound_bytes_max"].map(|name| format!("limits.{name}=6MiB"));
    let args: Vec<&str> = limits.iter().flat_map(|limit| ["--set", limit]).collect();
    let server = Server::start_with(&args);
    let client = client(&server);

    // The value is not UTF-8, so JSON encodes it in base64, which is a third longer.
    let value = Bytes::from(vec![0xff; 6 << 20]);
    client.set("large", value.clone()).unwrap();
    let file = client.export(ExportOptions::default()).unwrap().map(Result::unwrap).collect::<Vec<Bytes>>().concat();
    assert!(file.len() > 8 << 20);

    client.delete_all().unwrap();
    client.import(Import::default(), Cursor::new(file)).unwrap();
    assert!(client.get("large").unwrap().unwrap().bytes == value);

    let mut session = Session::open(server.address());
    let endless = [&b"{\"kvd_export\":1}\n{\"key\":\"a\",\"value\":\""[..], &vec![b'x'; 9 << 20]].concat();
    let refused = session.ask("POST /v1/import", &endless);
    assert_eq!((refused.status, code(&refused)), (507, "memory-full".to_owned()));
    assert_eq!(serde_json::from_slice::<serde_json::Value>(&refused.body).unwrap()["retryable"], false);
}

#[test]
fn prefixes_and_cursors_too_long_for_a_url_work() {
    let server = Server::start();
    let client = client(&server);
    let [first, second] = [[&key()[..], b"1"].concat(), [&key()[..], b"2"].concat()];
    client.set("other", "1").unwrap();
    for key in [&first, &second] {
        client.set(key, "1").unwrap();
    }

    for sorted in [true, false] {
        let options = ListOptions { sorted, limit: Some(1), ..ListOptions::of_prefix(key()) };
        let pages = client.pages(options).flat_map(|page| page.unwrap().items);
        let mut listed: Vec<Vec<u8>> = pages.map(|item| item.key.as_bytes().to_vec()).collect();
        listed.sort();
        assert!(listed == [first.clone(), second.clone()], "{} keys, sorted: {sorted}", listed.len());
    }

    let export = client.export(ExportOptions { prefix: key(), ..ExportOptions::default() }).unwrap();
    let file = export.map(Result::unwrap).collect::<Vec<Bytes>>().concat();
    assert!(file.ends_with(b"{\"end\":true,\"items\":2}\n"));

    assert_eq!(client.delete_prefix(key()).unwrap().deleted, 2);
    let watched = client.watch(WatchOptions { prefix: key(), from: Some(Revision(1)) }).next();
    assert!(matches!(watched, Some(Ok(_))), "{watched:?}");
    assert_eq!(client.pages(ListOptions::default()).map(|page| page.unwrap().items.len()).sum::<usize>(), 1);

    let refused = ask(server.address(), "GET /v1/keys?query=header", b"");
    assert_eq!((refused.status, code(&refused)), (400, "bad-header".to_owned()));
}
