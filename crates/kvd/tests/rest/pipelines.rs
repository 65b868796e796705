//! Many requests in one write: every one is answered, whole and in order, whatever stands among them, however the client ends and
//! however slowly it reads.

use kvd_testkit::{RawConnection, Server};

use crate::rest::support::{client, request};

#[test]
fn answers_of_all_sizes_come_whole_and_in_order() {
    let server = Server::start();
    // Some are copied to leave together, some are not; one is longer than a piece.
    let sizes = [0, 1, 64, 3_000, 4_096, 5_000, 70_000, 300_000];
    let value = |size: usize| vec![size as u8; size];
    for size in sizes {
        client(&server).set(format!("k{size}"), value(size)).unwrap();
    }
    let mut connection = RawConnection::open(server.address());
    let rounds = 20;
    let round: Vec<u8> = sizes.iter().flat_map(|size| request(&format!("GET /v1/keys/k{size}"), b"")).collect();
    connection.send(&round.repeat(rounds));
    for size in sizes.repeat(rounds) {
        assert!(connection.read_response().body == value(size), "the value of {size} bytes");
    }
}

#[test]
fn a_client_that_reads_late_misses_nothing() {
    let server = Server::start();
    let value = |key: usize| vec![key as u8; 3_000];
    for key in 0..10 {
        client(&server).set(format!("k{key}"), value(key)).unwrap();
    }
    // Far more than the system keeps for a connection, in answers that wait for each other.
    let mut connection = RawConnection::open(server.address());
    let ten: Vec<u8> = (0..10).flat_map(|key| request(&format!("GET /v1/keys/k{key}"), b"")).collect();
    connection.send(&ten.repeat(500));
    for n in 0..5_000 {
        assert!(connection.read_response().body == value(n % 10), "answer {n}");
    }
}

#[test]
fn who_sends_no_more_gets_every_answer() {
    let server = Server::start_with(&["--fsync", "always"]);
    let mut connection = RawConnection::open(server.address());
    let get = request("GET /healthz", b"");
    let put = request("PUT /v1/keys/a", b"value");
    // What waits for the disk comes last: the server learns meanwhile that nothing follows.
    connection.send(&[&get[..], &get, &put, &get, &put].concat());
    connection.finish_sending();
    for status in [200, 200, 201, 200, 204] {
        assert_eq!(connection.read_response().status, status);
    }
    assert!(connection.is_closed());
}

#[test]
fn what_stood_before_a_broken_frame_is_answered() {
    let server = Server::start();
    for frame in [
        &b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03"[..],
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        b"GET /v1/keys/a b HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"PUT /v1/keys/a HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
    ] {
        let mut connection = RawConnection::open(server.address());
        let get = request("GET /healthz", b"");
        connection.send(&[&get[..], &get, &get, frame].concat());
        for _ in 0..3 {
            assert_eq!(connection.read_response().status, 200, "before {}", frame.escape_ascii());
        }
        connection.wait_until_closed();
    }
}

/// Plain GETs are read by another part of the server than all else: whatever follows whatever, and wherever the network cuts it,
/// nothing is lost between the two.
#[test]
fn requests_of_all_kinds_follow_each_other_however_they_are_cut() {
    let server = Server::start();
    client(&server).set("a", "1").unwrap();
    let get = request("GET /v1/keys/a", b"");
    let chunked =
        b"PUT /v1/keys/c HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n";
    let plain = b"GET /v1/keys/a HTTP/1.1\r\nHost: localhost\r\n\r\n";
    let missing = b"GET /v1/keys/none HTTP/1.1\r\nHost: localhost\r\n\r\n";
    let conditional = b"GET /v1/keys/a HTTP/1.1\r\nHost: localhost\r\nRange: bytes=0-0\r\n\r\n";
    let put = request("PUT /v1/keys/b", b"two");
    let refused = request("PUT /v1/keys/a?nonsense", b"a body that nobody reads");
    let requests: [(&[u8], u16, &[u8]); 13] = [
        (plain, 200, b"1"),
        (plain, 200, b"1"),
        (&put, 201, b""),
        (plain, 200, b"1"),
        (missing, 404, b""),
        (conditional, 206, b"1"),
        (plain, 200, b"1"),
        (&get, 200, b"1"),
        (plain, 200, b"1"),
        (&refused, 400, b""),
        (plain, 200, b"1"),
        (chunked, 201, b""),
        (plain, 200, b"1"),
    ];
    let all: Vec<u8> = requests.iter().flat_map(|(request, ..)| request.iter().copied()).collect();
    for cut in 1..all.len() {
        client(&server).delete("b").unwrap();
        client(&server).delete("c").unwrap();
        let mut connection = RawConnection::open(server.address());
        connection.send(&all[..cut]);
        // What is whole is answered before the rest is sent, so that the server has read as far as the cut.
        let mut end = 0;
        let mut is_sent = false;
        for (number, (request, status, body)) in requests.iter().enumerate() {
            end += request.len();
            if end > cut && !is_sent {
                connection.send(&all[cut..]);
                is_sent = true;
            }
            let response = connection.read_response();
            assert_eq!(response.status, *status, "answer {number} of what was cut at {cut}");
            assert!(body.is_empty() || response.body == *body, "answer {number} of what was cut at {cut}");
        }
    }
}
