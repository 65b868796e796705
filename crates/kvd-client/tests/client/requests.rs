//! Tests the requests that the client sends. Proxies and URL libraries normalize `..`, `//` and `%2F`, so each key must
//! be encoded in a form that they leave unchanged.

use crate::support::{MockServer, Reaction, RecordedRequest, created, value};
use kvd_client::{Client, Command, Condition, ContentType, Epoch, Etag, Key, Revision, Set, Ttl, Txn, blocking};

async fn seen_of_get(key: &[u8]) -> RecordedRequest {
    let server = MockServer::start(vec![vec![Reaction::Close]]);
    let _ = Client::new(&server.url).unwrap().get(key).await;
    server.seen.recv().unwrap()
}

#[tokio::test]
async fn keys_are_encoded_to_survive_url_normalization() {
    for (key, line) in [
        (&b"plain"[..], "GET /v1/keys/plain HTTP/1.1"),
        (b"a/b", "GET /v1/keys/a/b HTTP/1.1"),
        (b"a b", "GET /v1/keys/a%20b HTTP/1.1"),
        (b"a,b=c#d?e", "GET /v1/keys/a%2Cb%3Dc%23d%3Fe HTTP/1.1"),
        (b"%2F", "GET /v1/keys/%252F HTTP/1.1"),
        ("ü".as_bytes(), "GET /v1/keys/%C3%BC HTTP/1.1"),
        (b"", "GET /v1/k64/- HTTP/1.1"),
        (b"..", "GET /v1/k64/Li4 HTTP/1.1"),
        (b"a/../b", "GET /v1/k64/YS8uLi9i HTTP/1.1"),
        (b"//", "GET /v1/k64/Ly8 HTTP/1.1"),
        (b"a\n", "GET /v1/k64/YQo HTTP/1.1"),
        (b"\xff\x00", "GET /v1/k64/_wA HTTP/1.1"),
    ] {
        assert_eq!(seen_of_get(key).await.line, line);
    }
}

#[tokio::test]
async fn key_too_long_for_a_url_is_sent_in_a_batch() {
    let key = vec![b'k'; 65_536];
    let seen = seen_of_get(&key).await;
    assert_eq!(seen.line, "POST /v1/mget HTTP/1.1");
    assert!(seen.headers.contains(&"content-type: application/cbor".to_owned()), "{:?}", seen.headers);
    assert!(seen.body.windows(key.len()).any(|part| part == key), "the body contains the unescaped key");
}

#[tokio::test]
async fn key_over_64_kib_is_rejected_before_sending() {
    let client = Client::new("http://127.0.0.1:1").unwrap();
    let error = client.get(vec![0; 65_537]).await.unwrap_err();
    assert_eq!(error.to_string(), "a key may have at most 65536 bytes, found 65537");
}

#[tokio::test]
async fn conditions_are_sent_as_headers_or_in_a_batch() {
    let etag = Etag { epoch: Epoch(0xe1b2_c3d4), revision: Revision(7) };
    for (condition, expected) in [
        (Condition::Always, None),
        (Condition::Absent, Some("if-none-match: *")),
        (Condition::Exists, Some("if-match: *")),
        (Condition::AnyOf(vec![etag]), Some("if-match: \"e1b2c3d4-7\"")),
        (Condition::NoneOf(vec![etag]), Some("if-none-match: \"e1b2c3d4-7\"")),
    ] {
        let server = MockServer::start(vec![vec![created()]]);
        let content_type = Some(ContentType::new(b"text/plain").unwrap());
        let set = Set { condition, content_type, ..Set::new(Key::new(&b"k"[..]).unwrap(), "v") };
        assert!(Client::new(&server.url).unwrap().set_with(set).await.unwrap().created);

        let seen = server.seen.recv().unwrap();
        assert_eq!((seen.line.as_str(), &seen.body[..]), ("PUT /v1/keys/k HTTP/1.1", &b"v"[..]));
        assert!(seen.headers.contains(&"content-type: text/plain".to_owned()), "{:?}", seen.headers);
        assert_eq!(seen.headers.iter().find(|line| line.starts_with("if-")).map(String::as_str), expected);
    }

    for condition in [Condition::Revision(Revision(7)), Condition::Value("old".into())] {
        let server = MockServer::start(vec![vec![Reaction::Close]]);
        let set = Set { condition, ..Set::new(Key::new(&b"k"[..]).unwrap(), "v") };
        let _ = Client::new(&server.url).unwrap().set_with(set).await;
        assert_eq!(server.seen.recv().unwrap().line, "POST /v1/mset HTTP/1.1");
    }
}

#[test]
fn empty_value_has_content_length_and_connection_is_reused() {
    let server = MockServer::start(vec![vec![created(), value(""), value("v")]]);
    let client = blocking::Client::new(Client::new(&server.url).unwrap()).unwrap();

    assert!(client.set("k", "").unwrap().created);
    assert_eq!(client.get("k").unwrap().unwrap().bytes, "");
    let value = client.get("k").unwrap().unwrap();
    assert_eq!((&value.bytes[..], value.meta.size, value.meta.etag.unwrap().revision), (&b"v"[..], 1, Revision(42)));

    let seen: Vec<_> = server.seen.try_iter().collect();
    assert!(seen[0].headers.contains(&"content-length: 0".to_owned()), "{:?}", seen[0].headers);
    assert!(seen.iter().all(|seen| seen.connection == 0));
}

#[tokio::test]
async fn each_method_sends_the_expected_request() {
    async fn seen<F: Future<Output = ()>>(call: impl FnOnce(Client) -> F) -> (String, RecordedRequest) {
        let server = MockServer::start(vec![vec![Reaction::Close]]);
        call(Client::new(&server.url).unwrap()).await;
        let seen = server.seen.recv().unwrap();
        (seen.line.trim_end_matches(" HTTP/1.1").to_owned(), seen)
    }
    macro_rules! line {
        ($client:ident => $call:expr) => {
            seen(|$client| async move { drop($call.await) }).await.0
        };
    }

    assert_eq!(line!(c => c.increment("a/b", -5)), "POST /v1/incr/a/b?by=-5");
    assert_eq!(line!(c => c.increment("..", 1)), "POST /v1/incr64/Li4?by=1");
    assert_eq!(line!(c => c.append("a", "x")), "POST /v1/txn");
    assert_eq!(line!(c => c.ttl("a")), "GET /v1/ttl/a");
    assert_eq!(line!(c => c.expire("a", std::time::Duration::from_secs(30))), "PUT /v1/ttl/a?ttl=30000ms");
    assert_eq!(line!(c => c.expire("a", std::time::Duration::ZERO)), "PUT /v1/ttl/a?ttl=1ms");
    assert_eq!(line!(c => c.persist("a")), "PUT /v1/ttl/a?ttl=none");
    assert_eq!(line!(c => c.get_at("a", Revision(41))), "GET /v1/keys/a?rev=41");
    assert_eq!(line!(c => c.history("")), "GET /v1/history64/-");
    assert_eq!(line!(c => c.rollback("a", Revision(41))), "POST /v1/rollback/a");
    assert_eq!(line!(c => c.delete_prefix("a/")), "DELETE /v1/keys?prefix=a%2F");
    assert_eq!(line!(c => c.delete_all()), "DELETE /v1/keys?all=true");
    assert_eq!(line!(c => c.transaction(&kvd_client::Txn::new().get("a"))), "POST /v1/txn");

    assert_eq!(line!(c => c.increment(vec![b'k'; 60_000], 1)), "POST /v1/txn");
    assert_eq!(line!(c => c.persist(vec![b'k'; 60_000])), "POST /v1/txn");
    assert_eq!(line!(c => c.ttl(vec![b'k'; 60_000])), "GET /v1/ttl64/");
    assert_eq!(line!(c => c.get_at(vec![b'k'; 60_000], Revision(41))), "GET /v1/k64/?rev=41");
    assert_eq!(line!(c => c.rollback(vec![b'k'; 60_000], Revision(41))), "POST /v1/rollback64/");

    let (line, history) = seen(|client| async move { drop(client.history(vec![b'k'; 60_000]).await) }).await;
    assert_eq!(line, "GET /v1/history64/");
    assert!(history.headers.contains(&format!("kvd-key: {}", "a2tr".repeat(20_000))));

    let client = Client::new("http://127.0.0.1:1").unwrap();
    assert!(matches!(client.delete_prefix("").await, Err(kvd_client::Error::EmptyPrefix)));
}

#[tokio::test]
async fn ttl_is_sent_and_received_in_a_header() {
    for (ttl, expected) in [
        (Ttl::Default, None),
        (Ttl::None, Some("kvd-ttl: none")),
        (Ttl::Keep, Some("kvd-ttl: keep")),
        (Ttl::Ms(1_500), Some("kvd-ttl: 1500ms")),
    ] {
        let server = MockServer::start(vec![vec![created()]]);
        let set = Set { ttl, ..Set::new(Key::new(&b"k"[..]).unwrap(), "v") };
        Client::new(&server.url).unwrap().set_with(set).await.unwrap();
        let seen = server.seen.recv().unwrap();
        assert_eq!(seen.headers.iter().find(|line| line.starts_with("kvd-ttl")).map(String::as_str), expected);
    }

    let absolute = Command::Set(Set { ttl: Ttl::At(1), ..Set::new(Key::new(&b"k"[..]).unwrap(), "v") });
    let client = Client::new("http://127.0.0.1:1").unwrap();
    let error = client.transaction(&Txn::new().op(absolute)).await.unwrap_err();
    assert!(matches!(error, kvd_client::Error::NotExpressible(_)), "{error:?}");

    let head = "etag: \"e1b2c3d4-42\"\r\nkvd-revision: 42\r\nkvd-ttl: 29000ms\r\n";
    let server = MockServer::start(vec![vec![crate::support::answer("200 OK", head, "v")]]);
    let value = Client::new(&server.url).unwrap().get("k").await.unwrap().unwrap();
    assert_eq!(value.meta.ttl_ms, Some(29_000));
}

#[tokio::test]
async fn key_to_start_after_is_sent_as_a_parameter() {
    let server = MockServer::start(vec![vec![Reaction::Close]]);
    let _ = Client::new(&server.url).unwrap().page_after(&kvd_client::ListOptions::default(), b"\xff").await;
    assert_eq!(server.seen.recv().unwrap().line, "GET /v1/keys?sort=key&values=meta&after_b64=_w HTTP/1.1");
}
