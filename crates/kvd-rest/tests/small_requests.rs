//! Fuzzes the parser of small requests against hyper. If it accepts a request, hyper must read the same request from the same
//! bytes, and must frame the response in the same way.

use std::cell::RefCell;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, DATE};
use http::{HeaderMap, HeaderValue, Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use kvd_rest::request::RequestHead;
use kvd_rest::response::Response;
use kvd_rest::small_request::{Parsed, parse};
use kvd_types::output::Output;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};

/// A connection that ends after its input.
struct Wire<'a> {
    input: &'a [u8],
    output: &'a mut Vec<u8>,
}

impl Read for Wire<'_> {
    fn poll_read(mut self: Pin<&mut Self>, _: &mut Context<'_>, mut buffer: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        let length = self.input.len().min(buffer.remaining());
        buffer.put_slice(self.input.split_off(..length).unwrap());
        Poll::Ready(Ok(()))
    }
}

impl Write for Wire<'_> {
    fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.output.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// A status, a body, and whether the response has its own `Content-Length`.
type Shape = (u16, &'static str, bool);

const SHAPES: &[Shape] = &[
    (200, "value", false),
    (200, "value", true),
    (201, "", false),
    (204, "", false),
    (304, "", false),
    (404, "{}", false),
];

fn response((status, body, has_length): Shape) -> Response {
    let mut response = Response::new(StatusCode::from_u16(status).unwrap(), Bytes::from(body));
    response.headers.append(&DATE, &HeaderValue::from_static("Thu, 01 Jan 1970 00:00:00 GMT"));
    if has_length {
        response.headers.append(&CONTENT_LENGTH, &body.len().into());
    }
    response
}

/// Everything that the server can learn about a request.
type Seen = (String, HeaderMap);

fn see(head: &RequestHead<'_>, body: &[u8]) -> Seen {
    let (uri, headers) = head.to_parts(|_| true);
    (format!("{head:?} {uri} {:?} {:?} {body:?}", head.version, head.headers), headers)
}

fn serve_with_hyper(input: &[u8], shape: Shape) -> (Vec<Seen>, Vec<u8>) {
    let seen = &RefCell::new(Vec::new());
    let service = service_fn(|mut request: Request<Incoming>| async move {
        let body = request.body_mut().collect().await?.to_bytes();
        seen.borrow_mut().push(see(&RequestHead::of_request(&request), &body));
        Ok::<_, hyper::Error>(http::Response::from(response(shape).map(Full::new)))
    });

    let mut output = Vec::new();
    {
        let wire = Wire { input, output: &mut output };
        let mut connection = pin!(http1::Builder::new().half_close(true).serve_connection(wire, service));
        let mut polls = (0..100).map(|_| connection.as_mut().poll(&mut Context::from_waker(Waker::noop())));
        assert!(matches!(polls.find(Poll::is_ready), Some(Poll::Ready(Ok(())))));
    }
    (seen.take(), output)
}

fn serve_directly(mut input: &[u8], shape: Shape) -> (Vec<Seen>, Vec<u8>) {
    let mut seen = Vec::new();
    let mut output = Output::default();
    while let Parsed::Complete(mut request) = parse(input) {
        seen.push(see(&request.head, request.body));

        let Response { status, headers, body } = response(shape);
        if request.framing.write_head(status, &headers, body.len() as u64, b"", &mut output) {
            output.extend(&body);
        }
        input = if request.framing.is_last { &[] } else { &input[request.length..] };
    }
    (seen, output.take_all().into())
}

/// Generates nearly valid requests, and then replaces, inserts or removes a few bytes.
fn inputs() -> impl Strategy<Value = Vec<u8>> {
    const METHODS: &[&str] = &["GET", "HEAD", "PUT", "POST", "DELETE", "\r\nGET", "OPTIONS"];
    const TARGETS: &[&str] = &[
        "/",
        "//a",
        "/v1/keys/a%20b",
        "/v1/keys/{a}[b]|?x={c}[d]|",
        "/v1/keys/a?",
        "/v1/mget?db=1&enc=base64",
        "http://a/b",
    ];
    const LINES: &[&str] = &[
        "Host: localhost",
        "HOST:a ",
        "Content-Length: 5",
        "content-length:\t003 ",
        "Content-Length: 0",
        "Connection: close",
        "Connection: keep-alive",
        "Transfer-Encoding: chunked",
        "Kvd-TTL: 1s",
        "If-None-Match: \"\u{e4}\"",
        "X-Other: a",
        "X-Other:",
    ];

    let line = (select(METHODS), select(TARGETS), select(&["1.1", "1.1", "1.0"][..]));
    let byte = prop_oneof![any::<u8>(), select(&b"\r\n \t:,+-#?09"[..])];
    let edits = vec((any::<Index>(), 0..2_usize, vec(byte, 0..2)), 0..3);
    (line, vec(select(LINES), 0..4), edits).prop_map(|((method, target, version), lines, edits)| {
        let headers: String = lines.iter().map(|line| format!("{line}\r\n")).collect();
        let mut input = format!("{method} {target} HTTP/{version}\r\n{headers}\r\n0\r\n\r\nmore").into_bytes();
        for (position, removed, inserted) in edits {
            let start = position.index(input.len());
            input.splice(start..start + removed, inserted);
        }
        input
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(20_000))]

    #[test]
    fn accepted_requests_are_served_as_by_hyper(input in inputs(), shape in select(SHAPES)) {
        let Parsed::Complete(request) = parse(&input) else { return Ok(()) };

        // The second copy shows where hyper ends the request, and whether it keeps the connection.
        let pipeline = input[..request.length].repeat(2);
        let readable = |(seen, output): (Vec<Seen>, Vec<u8>)| (seen, output.escape_ascii().to_string());
        prop_assert_eq!(readable(serve_directly(&pipeline, shape)), readable(serve_with_hyper(&pipeline, shape)));
    }
}

fn put(headers: &str) -> String {
    format!("PUT /v1/keys/a%20b?ttl=1s HTTP/1.1\r\nHost: localhost\r\n{headers}\r\nhello")
}

#[test]
fn a_request_is_incomplete_until_its_last_byte() {
    let text = put("Content-Length: 5\r\nContent-Type: text/plain\r\nAuthorization: Bearer x\r\n");
    for len in 0..text.len() {
        assert!(matches!(parse(&text.as_bytes()[..len]), Parsed::Incomplete), "{len}");
    }

    let followed = format!("{text}GET /");
    let Parsed::Complete(request) = parse(followed.as_bytes()) else { panic!("{text}") };
    assert_eq!((request.length, request.body), (text.len(), &b"hello"[..]));
}

#[test]
fn unusual_framing_is_left_to_hyper() {
    let lengths = ["", "+5", "-5", "5, 5", "0x5", "5 5", "16384", "18446744073709551621", "5\r\nContent-Length: 5"];
    let others = [
        "5\r\nTransfer-Encoding: chunked",
        "5\r\nExpect: 100-continue",
        "5\r\nUpgrade: h2c",
        "5\r\nConnection: a, close",
    ];
    for length in lengths.into_iter().chain(others) {
        let text = put(&format!("Content-Length: {length}\r\n")) + &"x".repeat(20_000);
        assert!(matches!(parse(text.as_bytes()), Parsed::Other), "{length}");
    }
}

#[test]
fn streams_and_waits_are_left_to_hyper() {
    for line in
        ["GET /v1/watch", "GET /v1/export", "POST /v1/import", "POST /v1/redis/subscribe/a", "POST /v1/pop/a?wait=1s"]
    {
        assert!(matches!(parse(format!("{line} HTTP/1.1\r\n\r\n").as_bytes()), Parsed::Other), "{line}");
    }
}
