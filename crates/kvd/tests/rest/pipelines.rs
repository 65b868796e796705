//! Tests HTTP pipelining: every request gets a complete response in order, even with invalid requests, half-closed
//! connections and slow readers.

use kvd_testkit::{Faults, Nodes, RawConnection, Server};

use crate::rest::support::{ask, client, code, json, request};

#[test]
fn responses_of_all_sizes_are_complete_and_in_order() {
    let server = Server::start();
    // Small values are copied into a shared write buffer and large values are not. The largest value spans several
    // chunks.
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
fn late_reader_gets_every_response() {
    let server = Server::start();
    let value = |key: usize| vec![key as u8; 3_000];
    for key in 0..10 {
        client(&server).set(format!("k{key}"), value(key)).unwrap();
    }

    // The queued responses far exceed the socket buffers.
    let mut connection = RawConnection::open(server.address());
    let ten: Vec<u8> = (0..10).flat_map(|key| request(&format!("GET /v1/keys/k{key}"), b"")).collect();
    connection.send(&ten.repeat(500));
    for n in 0..5_000 {
        assert!(connection.read_response().body == value(n % 10), "response {n}");
    }
}

#[test]
fn half_closed_connection_gets_every_response() {
    let server = Server::start_with(&["--fsync", "always"]);
    let mut connection = RawConnection::open(server.address());
    let get = request("GET /healthz", b"");
    let put = request("PUT /v1/keys/a", b"value");

    // The last request waits for an fsync, so the server sees the end of the input while that request is in flight.
    connection.send(&[&get[..], &get, &put, &get, &put].concat());
    connection.finish_sending();

    for status in [200, 200, 201, 200, 204] {
        assert_eq!(connection.read_response().status, status);
    }
    assert!(connection.is_closed());
}

#[test]
fn requests_before_a_malformed_one_get_responses() {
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

/// Small requests are served directly, and others by hyper. No input may be lost when the server switches
/// between the two, wherever the byte stream is split.
#[test]
#[ignore = "slow: make test-full"]
fn mixed_pipeline_works_when_split_at_any_byte() {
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

        // Read the responses to the complete requests before sending the rest, so that the server has read up to the
        // split.
        let mut end = 0;
        let mut is_sent = false;
        for (number, (request, status, body)) in requests.iter().enumerate() {
            end += request.len();
            if end > cut && !is_sent {
                connection.send(&all[cut..]);
                is_sent = true;
            }
            let response = connection.read_response();
            assert_eq!(response.status, *status, "response {number} with a split at byte {cut}");
            assert!(body.is_empty() || response.body == *body, "response {number} with a split at byte {cut}");
        }
    }
}

/// A small PUT is served directly, unless a repeated header sends it to hyper.
#[test]
fn both_paths_answer_a_put_alike() {
    for fsync in ["always", "interval"] {
        let [fast, slow] = ["Unknown: 1", "Prefer: respond-async\r\nPrefer: wait=1"].map(|header| {
            let server = Server::start_with(&["--fsync", fsync, "--set", "memory.max=2MiB"]);
            let mut connection = RawConnection::open(server.address());
            let mut put = |key: u32| {
                let head = format!(
                    "PUT /v1/keys/{key} HTTP/1.1\r\nHost: localhost\r\n{header}\r\nContent-Length: 9000\r\n\r\n"
                );
                connection.send(&[head.as_bytes(), &[0; 9_000]].concat());
                let response = connection.read_response();

                let mut names: Vec<_> = response.headers.iter().map(|(name, _)| name.to_lowercase()).collect();
                names.sort();
                let revision = response.header("kvd-revision").map(str::to_owned);
                let is_tagged =
                    |revision: &String| response.header("etag").unwrap().ends_with(&format!("-{revision}\""));
                assert!(revision.iter().all(is_tagged));
                (response.status, names, revision)
            };

            [put(0), put(0), (1..1_000).map(put).find(|(status, ..)| *status != 201).unwrap()]
        });
        assert_eq!((fast.each_ref().map(|(status, ..)| *status), &fast), ([201, 204, 507], &slow));
    }
}

fn increments(count: usize) -> Vec<u8> {
    request("POST /v1/incr/n", b"").repeat(count)
}

#[test]
fn pipelined_writes_share_an_fsync() {
    let server = Server::start_with(&["--fsync", "always"]);
    let fsyncs = || -> usize {
        let metrics = ask(server.address(), "GET /metrics", b"");
        let count = metrics.text().lines().find_map(|line| line.strip_prefix("kvd_fsync_duration_seconds_count "));
        count.unwrap().parse().unwrap()
    };

    let before = fsyncs();
    let mut connection = RawConnection::open(server.address());
    connection.send(&[request("PUT /v1/keys/a?ttl=1h", b"v").repeat(64), increments(64)].concat());
    for revision in 1..=128 {
        assert_eq!(connection.read_response().header("kvd-revision"), Some(&*revision.to_string()));
    }

    // The journal's thread can start an fsync after each pass of the sequencer.
    let count = fsyncs() - before;
    assert!((1..=32).contains(&count), "{count} fsyncs");
}

#[test]
fn a_failed_fsync_acknowledges_no_pipelined_write() {
    let faults = Faults::build();
    let server = Server::launched(faults.of_syncs(&["--fsync", "always"]));
    faults.break_syncs();

    let mut connection = RawConnection::open(server.address());
    connection.send(&increments(5));
    for _ in 0..5 {
        assert_eq!(code(&connection.read_response()), "outcome-unknown");
    }
}

#[test]
fn a_pipeline_keeps_its_order_and_reads_its_writes_on_every_node() {
    let args = ["--set", "cluster.election_timeout=5s"];
    for nodes in [Nodes::unpartitioned_with(2, &args), Nodes::start_with(2, 2, &args)] {
        let mut sum = 0;
        for server in nodes.iter() {
            let mut connection = RawConnection::open(server.address());
            connection.send(&[increments(3), request("GET /v1/keys/n", b"")].concat().repeat(5));
            for _ in 0..5 {
                for _ in 0..3 {
                    sum += 1;
                    assert_eq!(json(&connection.read_response())["value"], sum);
                }
                assert_eq!(connection.read_response().text(), sum.to_string());
            }
        }
    }
}
