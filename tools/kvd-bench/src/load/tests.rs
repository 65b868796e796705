//! Tests request encoding and response counting in the load generator.

use std::io::{Read, Write};

use super::*;

fn format(protocol: Protocol, set_percent: u32, batch: Option<usize>, value_bytes: usize) -> RequestFormat {
    RequestFormat { protocol, set_percent, batch, depth: 2, value_bytes }
}

/// Returns the first pipeline, with key indices starting at 7.
fn first_pipeline(format: &RequestFormat) -> String {
    let mut pipeline = format.pipelines().remove(0);
    pipeline.fill_keys(|slot| 7 + slot.draw as u32 + slot.offset);
    String::from_utf8_lossy(&pipeline.bytes).into_owned()
}

#[test]
fn requests_are_encoded_for_each_protocol() {
    for (protocol, set_percent, batch, expected) in [
        (
            Protocol::Http,
            0,
            None,
            "GET /v1/keys/key:000000000007 HTTP/1.1\r\nHost: localhost\r\n\r\n\
             GET /v1/keys/key:000000000008 HTTP/1.1\r\nHost: localhost\r\n\r\n",
        ),
        (
            Protocol::Resp,
            100,
            None,
            "*3\r\n$3\r\nSET\r\n$16\r\nkey:000000000007\r\n$11\r\n0000000007v\r\n\
             *3\r\n$3\r\nSET\r\n$16\r\nkey:000000000008\r\n$11\r\n0000000008v\r\n",
        ),
        (
            Protocol::Resp,
            50,
            Some(2),
            "*3\r\n$4\r\nMGET\r\n$16\r\nkey:000000000007\r\n$16\r\nkey:000000000008\r\n\
             *5\r\n$4\r\nMSET\r\n$16\r\nkey:000000000009\r\n$11\r\n0000000009v\r\n\
             $16\r\nkey:000000000010\r\n$11\r\n0000000010v\r\n",
        ),
        (Protocol::Memcached, 50, None, "get key:000000000007\r\nset key:000000000008 0 0 11\r\n0000000008v\r\n"),
    ] {
        assert_eq!(first_pipeline(&format(protocol, set_percent, batch, 11)), expected, "{protocol:?}");
    }
}

#[test]
fn pipelines_match_the_set_percentage() {
    for set_percent in [0, 1, 5, 33, 50, 95, 100] {
        let pipelines = format(Protocol::Resp, set_percent, None, 1).pipelines();
        let requests: Vec<bool> =
            pipelines.iter().flat_map(|pipeline| &pipeline.requests).map(|(is_set, _)| *is_set).collect();
        let sets = requests.iter().filter(|is_set| **is_set).count();
        assert_eq!(100 * sets, set_percent as usize * requests.len(), "{set_percent}% of {}", requests.len());
    }
}

/// Response templates for a get. `N` stands for the last digit of the key.
const RESPONSES: [(Protocol, Option<usize>, &str); 5] = [
    (Protocol::Http, None, "HTTP/1.1 200 OK\r\nContent-Length: 11\r\nETag: \"a\"\r\n\r\n000000000Nv"),
    (Protocol::Http, Some(2), "HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\n12345"),
    (Protocol::Resp, None, "$11\r\n000000000Nv\r\n"),
    (Protocol::Resp, Some(2), "*2\r\n$11\r\n000000000Nv\r\n$11\r\n0000000009v\r\n"),
    (Protocol::Memcached, None, "VALUE key:00000000000N 0 11\r\n000000000Nv\r\nEND\r\n"),
];

fn connection() -> Connection {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = Endpoint::new(listener.local_addr().unwrap(), None, None).unwrap();
    Clients::connect(&endpoint, 1).unwrap().connections.remove(0)
}

/// Feeds `bytes` in chunks of `piece` bytes to a connection that expects two get responses. Returns the number
/// completed.
fn count_responses(protocol: Protocol, batch: Option<usize>, bytes: &[u8], piece: usize) -> anyhow::Result<usize> {
    let sequence = [7, 8, 9, 10];
    let traffic = Traffic::new(&format(protocol, 0, batch, 11), 100, &sequence)?;
    let mut connection = connection();
    connection.pending = 2;

    for piece in bytes.chunks(piece) {
        let input = [std::mem::take(&mut connection.partial), piece.to_vec()].concat();
        connection.count(&traffic, &input)?;
    }
    Ok(2 - connection.pending)
}

#[test]
fn split_responses_are_counted() {
    for (protocol, batch, response) in RESPONSES {
        let responses = [response.replace('N', "7"), response.replace('N', "8")].concat();
        for piece in 1..=responses.len() {
            assert_eq!(
                count_responses(protocol, batch, responses.as_bytes(), piece).unwrap(),
                2,
                "{protocol:?}, {piece}: {responses}"
            );
        }

        let truncated = &responses.as_bytes()[..responses.len() - 1];
        assert_eq!(count_responses(protocol, batch, truncated, truncated.len()).unwrap(), 1, "{protocol:?}");

        let extended = [&responses, "x"].concat();
        assert!(count_responses(protocol, batch, extended.as_bytes(), extended.len()).is_err(), "{protocol:?}");
    }
}

#[test]
fn unexpected_responses_are_errors() {
    for (protocol, response) in [
        (Protocol::Http, "HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n"),
        (Protocol::Http, "HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\n0000000007"),
        (Protocol::Http, "HTTP/1.1 200 OK\r\nContent-Length: 11\r\n\r\n0000000008v"),
        (Protocol::Resp, "$-1\r\n"),
        (Protocol::Resp, "-LOADING\r\n"),
        (Protocol::Resp, "$11\r\n0000000008v\r\n"),
        (Protocol::Memcached, "END\r\n"),
    ] {
        assert!(count_responses(protocol, None, response.as_bytes(), response.len()).is_err(), "{response}");
    }
}

/// A lookup with its store, and an operation with two replies.
const REPLAY: &[u8] = br#"{"sequence": [0, 2], "operations": [
    {"requests": "get", "replies": 1, "on_miss": 1}, {"requests": "set", "replies": 1}, {"requests": "two", "replies": 2}
]}"#;

fn replayed_length(pipeline: usize, bytes: &[u8]) -> anyhow::Result<Option<usize>> {
    let response = Replay::parse(REPLAY)?.response(Position { pipeline, begin: 0 }, 0, bytes, false)?;
    Ok(response.map(|response| response.length))
}

#[test]
fn replayed_operations_end_with_their_last_reply() {
    for (pipeline, replies) in [(0, "$-1\r\n"), (0, "$2\r\n-\n\r\n"), (2, "+OK\r\n*3\r\n:-1\r\n*0\r\n$0\r\n\r\n")] {
        let bytes = replies.as_bytes();
        for end in 0..bytes.len() {
            assert_eq!(replayed_length(pipeline, &bytes[..end]).unwrap(), None, "{replies:?}, {end}");
        }
        assert_eq!(replayed_length(pipeline, bytes).unwrap(), Some(bytes.len()), "{replies:?}");
    }
}

#[test]
fn replayed_operations_fail_on_errors_and_nulls() {
    for (pipeline, replies) in [(0, "-ERR\r\n"), (1, "$-1\r\n"), (2, "+OK\r\n*-1\r\n"), (2, "+OK\r\n*1\r\n-ERR\r\n")] {
        assert!(replayed_length(pipeline, replies.as_bytes()).is_err(), "{replies:?}");
    }
}

#[test]
fn only_a_miss_is_followed_by_its_store() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = Endpoint::new(listener.local_addr().unwrap(), None, None).unwrap();
    let server = std::thread::spawn(move || {
        let (mut socket, _) = listener.accept().unwrap();
        let exchanges = [("get", "$-1\r\n"), ("set", "+OK\r\n"), ("two", ":1\r\n:2\r\n"), ("get", "$1\r\nv\r\n")];
        for (expected, replies) in exchanges {
            let mut request = [0; 3];
            socket.read_exact(&mut request).unwrap();
            assert_eq!(request, expected.as_bytes());
            socket.write_all(replies.as_bytes()).unwrap();
        }
    });

    let mut replay = Replay::parse(REPLAY).unwrap();
    let measured = Clients::connect(&endpoint, 1).unwrap().run(&mut replay, None, |_, sent| sent >= 3).unwrap();

    server.join().unwrap();
    assert_eq!(measured.requests, 3);
}

#[test]
fn key_indices_are_zero_padded() {
    for index in [0, 7, 10, 99, 100, 1_002_003, 1_234_567_890, u32::MAX] {
        assert_eq!(digits(index)[..], *format!("{index:010}").as_bytes());
    }
}
