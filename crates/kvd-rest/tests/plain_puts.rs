//! Tests the fast path for plain PUT requests, which must interpret a request in the same way as the general parser.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri, Version};
use kvd_rest::origin::HostAllowlist;
use kvd_rest::plain_put;
use kvd_rest::request::{self, RequestKind};
use kvd_rest::response::ResponseBuilder;
use kvd_types::{Command, Limits, Ttl};
use proptest::prelude::*;

use crate::plain_gets::requests;

fn hosts() -> HostAllowlist {
    HostAllowlist::new(["db.example"]).unwrap()
}

fn put(headers: &str) -> String {
    format!("PUT /v1/keys/a%20b HTTP/1.1\r\nHost: localhost\r\n{headers}\r\nhello")
}

#[test]
fn only_a_complete_request_uses_the_fast_path() {
    let text = put("Content-Length: 5\r\nContent-Type: text/plain\r\nKvd-TTL: 2s\r\nAuthorization: Bearer x\r\n");
    for len in 0..text.len() {
        assert!(plain_put::read(&text.as_bytes()[..len], &hosts()).is_none(), "{len}");
    }

    let followed = format!("{text}GET /");
    let put = plain_put::read(followed.as_bytes(), &hosts()).unwrap();
    assert_eq!((put.length, put.authorization), (text.len(), Some(&b"Bearer x"[..])));
    assert_eq!((put.set.key.as_bytes(), &put.set.value[..], put.set.ttl), (&b"a b"[..], &b"hello"[..], Ttl::Ms(2_000)));
}

#[test]
fn unusual_framing_is_left_to_the_general_parser() {
    let lengths = ["", "+5", "-5", "5, 5", "0x5", "5 5", "16384", "18446744073709551621", "5\r\nContent-Length: 5"];
    let others = ["5\r\nTransfer-Encoding: chunked", "5\r\nExpect: 100-continue", "5\r\nConnection: close"];
    for length in lengths.into_iter().chain(others) {
        let text = put(&format!("Content-Length: {length}\r\n")) + &"x".repeat(20_000);
        assert!(plain_put::read(text.as_bytes(), &hosts()).is_none(), "{length}");
    }
    assert!(plain_put::read(put("").as_bytes(), &hosts()).is_none());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(20_000))]

    #[test]
    fn fast_path_and_general_parser_agree(get in requests()) {
        let text = get.replacen("GET", "PUT", 1).replacen("\r\n", "\r\nContent-Length: 5\r\n", 1) + "hello";
        let Some(fast) = plain_put::read(text.as_bytes(), &hosts()) else { return Ok(()) };
        prop_assert_eq!(fast.length, text.len());

        let mut headers = [httparse::EMPTY_HEADER; 16];
        let mut head = httparse::Request::new(&mut headers);
        prop_assert!(head.parse(text.as_bytes()).unwrap().is_complete() && head.version == Some(1));
        let uri: Uri = head.path.unwrap().parse().unwrap();
        let mut headers = HeaderMap::new();
        for header in head.headers.iter() {
            headers.append(header.name.parse::<HeaderName>().unwrap(), HeaderValue::from_bytes(header.value).unwrap());
        }
        prop_assert!(["transfer-encoding", "upgrade", "expect"].iter().all(|framing| !headers.contains_key(*framing)));

        hosts().check(Version::HTTP_11, &Method::PUT, &uri, &headers).unwrap();
        let general = request::parse(&Method::PUT, &uri, &headers, &Limits::DEFAULT).unwrap();
        let builder = format!("{:?}", general.response_builder).replace("is_read: false", "is_read: true");
        prop_assert_eq!(builder, format!("{:?}", ResponseBuilder::default()));
        prop_assert!(general.transaction.is_none());
        let RequestKind::Put(put) = general.operation else { panic!("{text}") };
        prop_assert_eq!(put.command(Bytes::from_static(b"hello")), Command::Set(fast.set));
    }
}
