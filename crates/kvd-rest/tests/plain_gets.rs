//! Tests the fast path for plain GET requests. It must interpret a request in the same way as the general parser in
//! `request`, and produce an identical response.

use bytes::Buf;
use http::header::{CONTENT_LENGTH, DATE};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri};
use kvd_rest::caching;
use kvd_rest::headers::Headers;
use kvd_rest::origin::HostAllowlist;
use kvd_rest::plain_get::{HeadWriter, Next, Reader, Value};
use kvd_rest::request::RequestHead;
use kvd_rest::request::{self, RequestKind};
use kvd_rest::response::ResponseBuilder;
use kvd_rest::small_request::Parsed;
use kvd_types::output::Output;
use kvd_types::{Command, Entry, Key, Limits, Reply, Revision};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use crate::strategies::entries;
use crate::support::{EPOCH, STORE, key};

const HOST: &str = "Host: localhost\r\n";

fn access() -> HostAllowlist {
    HostAllowlist::new(["db.example"]).unwrap()
}

/// Returns the key if `text` is exactly one plain GET request.
fn plain(text: &str) -> Option<Key<'_>> {
    match Reader::default().read(text.as_bytes(), &access()) {
        Next::Get(key, length, _) => {
            assert_eq!(length, text.len());
            Some(key)
        }
        Next::Other(_) => None,
    }
}

#[test]
fn authorization_header_is_returned() {
    let authorization = |headers: &str| match Reader::default()
        .read(format!("GET /v1/keys/a HTTP/1.1\r\n{HOST}{headers}\r\n").as_bytes(), &access())
    {
        Next::Get(_, _, authorization) => Some(authorization.map(<[u8]>::to_vec)),
        Next::Other(_) => None,
    };

    assert_eq!(authorization(""), Some(None));
    assert_eq!(authorization("authorization: Bearer x\r\n"), Some(Some(b"Bearer x".to_vec())));
    assert_eq!(
        authorization("Authorization: a\r\nAuthorization: b\r\n"),
        None,
        "duplicate headers are left to the general \
         parser"
    );
}

#[test]
fn typical_client_requests_use_the_fast_path() {
    for headers in [
        "Host: localhost\r\n",
        "Host: db.example:7480\r\nUser-Agent: curl/8\r\nAccept: */*\r\n",
        "host: 127.0.0.1\r\nconnection: Keep-Alive\r\naccept-encoding: gzip, br\r\ntraceparent: 00-1-2-00\r\n",
        "HOST: [::1]:7480\r\nAuthorization: Bearer x\r\nCookie: a=b\r\nX-Forwarded-For: 10.0.0.1\r\n",
    ] {
        assert_eq!(
            plain(&format!("GET /v1/keys/a%20b/%2F+c HTTP/1.1\r\n{headers}\r\n")),
            Some(key("a b//+c")),
            "{headers}"
        );
    }
    assert_eq!(plain(&format!("GET /v1/keys/ HTTP/1.1\r\n{HOST}\r\n")), Some(Key::empty()));
}

#[test]
fn partial_request_is_incomplete() {
    let whole = format!("GET /v1/keys/a HTTP/1.1\r\n{HOST}\r\n");
    for length in 0..whole.len() {
        assert!(
            matches!(Reader::default().read(&whole.as_bytes()[..length], &access()), Next::Other(Parsed::Incomplete)),
            "{length}"
        );
    }

    let endless = format!("GET /v1/keys/a HTTP/1.1\r\n{HOST}X: {}", "x".repeat(10_000));
    assert!(
        matches!(Reader::default().read(endless.as_bytes(), &access()), Next::Other(Parsed::Other)),
        "an overlong head leaves \
         the fast path"
    );
}

/// Generates requests that are plain GETs or differ from one only slightly.
fn requests() -> impl Strategy<Value = String> {
    const TARGETS: &[&str] = &[
        "/v1/keys/a",
        "/v1/keys/a/b%2fc",
        "/v1/keys/%zz",
        "/v1/keys/%",
        "/v1/keys/a?rev=3",
        "/v1/keys/a?",
        "/v1/keys/a#b",
        "/v1/keys/a\"b",
        "/v1/keys/{a}",
        "/v1/keys/\u{e4}",
        "/v1/keys",
        "/v1/keys/../stats",
        "http://localhost/v1/keys/a",
    ];
    const NAMES: &[&str] = &[
        "accept",
        "accept-encoding",
        "connection",
        "content-encoding",
        "content-length",
        "content-range",
        "content-type",
        "expect",
        "host",
        "if-match",
        "if-modified-since",
        "if-none-match",
        "if-range",
        "keep-alive",
        "kvd-ttl",
        "kvd-tx",
        "origin",
        "prefer",
        "range",
        "referer",
        "sec-fetch-mode",
        "sec-fetch-site",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
        "x-y",
    ];
    const VALUES: &[&str] = &[
        "",
        "0",
        "5",
        "bytes=0-1",
        "\"e1b2c3d4-3\"",
        "*",
        "close",
        "keep-alive",
        "localhost",
        "evil.example",
        "http://localhost",
        "cross-site",
        "none",
        "same-origin",
        "return=representation",
        "chunked",
        "30s",
        "a:b",
    ];

    let method = prop_oneof![9 => Just("GET"), 1 => select(&["HEAD", "PUT", "DELETE", "get"][..])];
    let version = prop_oneof![9 => Just("HTTP/1.1"), 1 => Just("HTTP/1.0")];
    let headers = vec((select(NAMES), select(VALUES)), 0..4);
    (method, select(TARGETS), version, any::<bool>(), headers).prop_map(
        |(method, target, version, has_host, headers)| {
            let headers: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
            format!("{method} {target} {version}\r\n{}{headers}\r\n", if has_host { HOST } else { "" })
        },
    )
}

/// Returns the reader's result as text, so that results can be compared.
fn read(reader: &mut Reader, input: &[u8]) -> String {
    format!("{:?}", reader.read(input, &access()))
}

#[test]
fn cached_headers_give_the_same_result() {
    let mut reader = Reader::default();
    for headers in [
        HOST,
        HOST,
        "Host: localhost\r\nAuthorization: Bearer a\r\n",
        "Host: localhost\r\nAuthorization: Bearer a\r\n",
        "Host: localhost\r\nAuthorization: Bearer b\r\n",
        HOST,
    ] {
        for path in ["a", "", "b%20c/d", "a?", "%zz", "a b"] {
            let text = format!("GET /v1/keys/{path} HTTP/1.1\r\n{headers}\r\nGET /v1/keys/");
            for length in 0..=text.len() {
                let part = &text.as_bytes()[..length];
                assert_eq!(read(&mut reader, part), read(&mut Reader::default(), part), "{part:?}");
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(20_000))]

    #[test]
    fn earlier_requests_do_not_affect_the_result(texts in vec(requests(), 2..5), repeated in 0..2_usize) {
        let mut reader = Reader::default();
        // A request that repeats the previous request's headers is matched against the cached headers instead of being
        // parsed.
        for pair in texts.windows(2) {
            let line = pair[1].split_once('\n').unwrap().0;
            let headers = pair[repeated].split_once('\n').unwrap().1;
            let text = format!("{line}\n{headers}");
            for input in [&pair[0], &text] {
                prop_assert_eq!(read(&mut reader, input.as_bytes()), read(&mut Reader::default(), input.as_bytes()));
            }
        }
    }

    #[test]
    fn fast_path_and_general_parser_agree(text in requests()) {
        let Some(fast_key) = plain(&text) else { return Ok(()) };

        let mut headers = [httparse::EMPTY_HEADER; 16];
        let mut head = httparse::Request::new(&mut headers);
        prop_assert!(head.parse(text.as_bytes()).unwrap().is_complete());
        prop_assert_eq!(head.version, Some(1), "HTTP/1.0 connections close after one request");
        let method: Method = head.method.unwrap().parse().unwrap();
        let uri: Uri = head.path.unwrap().parse().unwrap();
        let mut headers = HeaderMap::new();
        for header in head.headers.iter() {
            headers.append(header.name.parse::<HeaderName>().unwrap(), HeaderValue::from_bytes(header.value).unwrap());
        }

        // These headers change the request's framing or the state of the connection.
        for framing in ["content-length", "transfer-encoding", "upgrade", "expect"] {
            prop_assert!(!headers.contains_key(framing));
        }
        prop_assert!(headers.get_all("connection").iter().all(|value| value == "keep-alive"));

        access().check(&RequestHead::new(&method, &uri, &headers)).unwrap();
        let general = request::parse(&method, &uri, &headers, &Limits::DEFAULT).unwrap();
        let is_same_get = matches!(&general.operation, RequestKind::Run(Command::Get { key }) if *key == fast_key);
        prop_assert!(is_same_get, "{:?}", general);
        prop_assert!(general.transaction.is_none());
        prop_assert_eq!(format!("{:?}", general.response_builder), format!("{:?}", ResponseBuilder::default()));
    }

    #[test]
    fn fast_path_response_matches_the_general_path(entry in entries()) {
        let date = HeaderValue::from_static("Thu, 01 Jan 1970 00:00:00 GMT");
        let heads = HeadWriter::new(EPOCH, date.clone());
        let found = Reply::Got { revision: entry.revision, entry: Some(entry.clone()) };
        let missing = Reply::Got { revision: Revision(7), entry: None };

        for reply in [found, missing] {
            let mut output = Output::default();
            match &reply {
                Reply::Got { entry: Some(Entry { value, collection: None, content_type, expiry, revision }), .. } => {
                    let ttl_ms = expiry.map(|expiry| STORE.now.left_ms(expiry));
                    let content_type = content_type.as_ref().map(|content_type| content_type.as_str().as_bytes());
                    heads.value(&Value { revision: *revision, len: value.len(), ttl_ms, content_type }, &mut output);
                    output.extend(value);
                }
                _ => heads.missing(Revision(7), "id", &mut output),
            }

            let bytes = output.copy_to_bytes(output.len());
            let mut headers = [httparse::EMPTY_HEADER; 16];
            let mut head = httparse::Response::new(&mut headers);
            let httparse::Status::Complete(length) = head.parse(&bytes).unwrap() else { panic!("{bytes:?}") };

            let general = ResponseBuilder::default().respond(STORE, &Command::Get { key: Key::empty() }, reply);
            let mut general = general.unwrap_or_else(|problem| problem.to_response("id"));
            caching::set_cache_control(&Method::GET, &Headers::of_map(&HeaderMap::new()), &mut general.headers);
            let mut general = http::Response::from(general);
            // On the general path, hyper adds Content-Length and Date.
            let body_len = general.body().len();
            general.headers_mut().insert(CONTENT_LENGTH, HeaderValue::from(body_len));
            general.headers_mut().insert(DATE, date.clone());

            prop_assert_eq!(head.code, Some(general.status().as_u16()));
            prop_assert_eq!(head.reason, general.status().canonical_reason());
            prop_assert_eq!(head.headers.len(), general.headers().len());
            for header in head.headers.iter() {
                let expected = general.headers().get(header.name).map(HeaderValue::as_bytes);
                prop_assert_eq!(Some(header.value), expected, "{}", header.name);
            }
            prop_assert_eq!(&bytes[length..], &general.body()[..]);
        }
    }
}
