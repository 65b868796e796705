//! Tests that a large string behaves like any other after a partial write has split it into pages.

use kvd_client::{ExportOptions, Format, WatchEvent, WatchOptions, Watched};
use kvd_testkit::{Nodes, Server};
use serde_json::json;

use super::support::{ask, client, json};
use crate::resp::deployments::{expect, open};

fn check(server: &Server) {
    let client = client(server);
    let redis = &mut open(server);
    let text = "x".repeat(300_000);
    client.set("s", text.clone()).unwrap();
    assert_eq!(client.append("s", "end").unwrap(), 300_003);
    expect(
        redis,
        "SETRANGE s 1 y; SETBIT s 23 1; STRLEN s; GETRANGE s 0 3; GETBIT s 23; BITCOUNT s 0 0; TYPE s; EXPIRE s 1000",
        &[
            "(integer) 300003",
            "(integer) 0",
            "(integer) 300003",
            "\"xyyx\"",
            "(integer) 1",
            "(integer) 4",
            "string",
            "(integer) 1",
        ],
    );

    let text = format!("xyy{}end", &text[3..]);
    for request in [&["GET", "s"][..], &["GETEX", "s"], &["EVAL", "return redis.call('get', KEYS[1])", "1", "s"]] {
        assert!(redis.command(request).to_string() == format!("\"{text}\""), "{request:?}");
    }

    let value = client.get("s").unwrap().unwrap();
    assert!(value.bytes == text && ask(server.address(), "GET /v1/keys/s?db=0", b"").body == text.as_bytes());
    assert_eq!(client.head("s").unwrap().unwrap().size, 300_003);
    assert!(client.get_many(&["s", "other"]).unwrap().items[0].found.as_ref().unwrap().value == text);

    let transaction = json!({"ops": [{"op": "get", "key": "s"}, {"op": "set", "key": "other", "value": "1"}]});
    assert!(
        json(&ask(server.address(), "POST /v1/txn", transaction.to_string().as_bytes())).to_string().contains(&text)
    );

    let listed = json(&ask(server.address(), "GET /v1/keys?prefix=s", b""))["items"][0].take();
    assert_eq!((&listed["size"], &listed["content_type"]), (&json!(300_003), &json!("application/octet-stream")));

    for sorted in [false, true] {
        let pieces = client
            .export(ExportOptions { prefix: Vec::new(), sorted, format: Format::Json, ..ExportOptions::default() })
            .unwrap();
        let export = String::from_utf8(pieces.map(Result::unwrap).collect::<Vec<_>>().concat()).unwrap();
        assert!(export.contains("\"kvd_export\":1") && export.contains(&text), "sorted: {sorted}");
    }

    client.set("{w}s", text.clone()).unwrap();
    client.append("{w}s", "!").unwrap();
    let from = Some(client.get("{w}s").unwrap().unwrap().meta.etag.unwrap().revision);
    let Some(Ok(Watched::Commit(commit))) = client.watch(WatchOptions { prefix: b"{w}".to_vec(), from }).next() else {
        panic!("the watch has no commit")
    };
    assert!(matches!(&commit.events[..], [WatchEvent::Set { value, .. }] if *value == format!("{text}!")));

    expect(redis, "RENAME s renamed; STRLEN renamed", &["OK", "(integer) 300003"]);
}

#[test]
fn paged_strings_work_on_a_standalone_server() {
    check(&Server::start());
}

#[test]
fn paged_strings_work_through_a_follower() {
    check(&Nodes::unpartitioned(2)[1]);
}

#[test]
fn paged_strings_work_with_partitions() {
    check(&Nodes::start(4, 2)[1]);
}

#[test]
fn a_watch_resumes_from_an_append_that_a_later_append_has_replaced() {
    let server = Server::start();
    let client = client(&server);
    let text = "x".repeat(20_000);
    client.set("s", text.clone()).unwrap();
    client.append("s", "1").unwrap();
    let first_append = client.get("s").unwrap().unwrap().meta.etag.unwrap().revision;
    client.append("s", "2").unwrap();

    // Old versions are freed in the background. Once an expired key is gone, that work has run.
    expect(&mut open(&server), "SET timer 1 PX 4000", &["OK"]);
    let events = client.watch(WatchOptions { prefix: b"timer".to_vec(), from: Some(first_append) });
    assert_eq!(events.filter(|watched| matches!(watched, Ok(Watched::Commit(_)))).take(2).count(), 2);

    let watch = client.watch(WatchOptions { prefix: b"s".to_vec(), from: Some(first_append) });
    for (watched, end) in watch.take(2).zip(["1", "12"]) {
        let Ok(Watched::Commit(commit)) = watched else { panic!("the watch has no commit that ends with {end}") };
        assert!(matches!(&commit.events[..], [WatchEvent::Set { value, .. }] if *value == format!("{text}{end}")));
    }
}
