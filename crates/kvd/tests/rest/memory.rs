//! Tests the memory limit. With the `reject` policy, a write that does not fit fails atomically with advice, deletes
//! still work, and the server stays ready. With `evict`, every write that can fit succeeds, evictions are counted, and
//! evicted keys do not return after a crash.

use kvd_client::blocking::Client;
use kvd_client::{Key, Set, StatsAnswer};
use kvd_testkit::{RawConnection, RawResponse, Server};

use crate::cluster::trio::eventually;
use crate::rest::support::{ask, client, code, json, request};

const LIMIT: u64 = 4 << 20;

/// The memory that a connection holds besides the large body that it is receiving.
const READ_BUFFER_BYTES: u64 = 512 << 10;

/// Sets up to `most` keys, stopping at the first rejected write. Returns the number of keys stored.
fn fill(server: &Server, most: usize) -> usize {
    let client = client(server);
    for number in 0..most {
        if let Err(error) = client.set(format!("k{number}"), vec![b'v'; 10_000]) {
            assert_eq!(error.code(), Some("memory-full"), "{error}");
            return number;
        }
    }
    most
}

#[test]
fn full_server_rejects_writes_accepts_deletes_and_stays_ready() {
    let server = Server::start_with(&["--max-memory", "4MiB"]);
    let stored = fill(&server, 1_000);
    assert!((300..420).contains(&stored), "{stored} values of 10 kB fit 4 MiB");

    let refused = ask(server.address(), "PUT /v1/keys/large", &[b'v'; 50_000]);
    assert_eq!((refused.status, code(&refused)), (507, "memory-full".to_owned()));
    let problem: serde_json::Value = serde_json::from_slice(&refused.body).unwrap();
    let detail = problem["detail"].as_str().unwrap();
    assert!(detail.contains("nothing was changed") && detail.contains("memory.max"), "expected advice: {detail}");

    let client = client(&server);
    let key = |name: &str| Key::new(name.as_bytes().to_vec()).unwrap();
    let sets = vec![Set::new(key("k0"), "replaced"), Set::new(key("new"), vec![0; 60_000])];
    let error = client.set_many(sets).unwrap_err();
    assert_eq!(error.code(), Some("memory-full"), "{error}");
    assert_eq!(client.get("k0").unwrap().unwrap().bytes.len(), 10_000, "nothing was applied");
    assert!(client.get("new").unwrap().is_none());
    assert_eq!(ask(server.address(), "GET /readyz", b"").status, 200);

    let stats = client.stats().unwrap();
    assert_eq!((stats.keys, stats.evicted, stats.memory.limit), (stored as u64, 0, Some(LIMIT)));
    assert!(stats.rejected >= 4, "{stats:?}");
    // The index grows by up to one segment after a write has been admitted, at a moment that depends on its random seed.
    assert!(stats.memory.used <= LIMIT + (4 << 10), "{stats:?}");
    let info = client.info().unwrap();
    assert_eq!(info.limits.memory_bytes_max, Some(LIMIT));
    assert_eq!(info.limits.memory_policy.as_deref(), Some("reject"));

    for number in 0..20 {
        client.delete(format!("k{number}")).unwrap();
    }
    client.set("large", vec![b'v'; 50_000]).unwrap();
}

/// Waits until background eviction has freed its headroom and counted every evicted key, then returns the statistics.
fn settled(client: &Client) -> StatsAnswer {
    loop {
        let stats = client.stats().unwrap();
        if stats.memory.used <= LIMIT - LIMIT / 128 && stats.keys + stats.evicted == stats.ops.set {
            return stats;
        }
    }
}

/// Returns the status, the code and the `retryable` flag of an out-of-memory error.
fn full(refused: &RawResponse) -> (u16, String, bool) {
    let problem: serde_json::Value = serde_json::from_slice(&refused.body).unwrap();
    (refused.status, code(refused), problem["retryable"].as_bool().unwrap())
}

#[test]
fn write_that_can_never_fit_is_not_retryable() {
    let server = Server::start_with(&["--max-memory", "4MiB"]);
    let address = server.address();
    let whole_limit = vec![b'v'; 4 << 20];
    let half = "v".repeat(2 << 20);
    for (request, body) in [
        ("PUT /v1/keys/a", whole_limit.clone()),
        // The body of a batch request stays in memory while the request executes, so the value counts twice.
        ("POST /v1/mset", format!(r#"{{"items":[{{"key":"a","value":"{half}"}}]}}"#).into_bytes()),
        ("POST /v1/txn", format!(r#"{{"ops":[{{"op":"set","key":"a","value":"{half}"}}]}}"#).into_bytes()),
    ] {
        let refused = ask(address, &format!("{request}\nContent-Type: application/json\n"), &body);
        assert_eq!(full(&refused), (507, "memory-full".to_owned(), false), "{request}: {}", refused.text());
    }

    let client = client(&server);
    client.set("a", half.clone()).unwrap();
    let refused = client.append("a", half.clone()).unwrap_err();
    assert_eq!((refused.code(), refused.is_retryable()), (Some("memory-full"), false), "{refused}");

    // This write would fit after a delete, so the error is retryable.
    let refused = client.set("b", half.clone()).unwrap_err();
    assert_eq!((refused.code(), refused.is_retryable()), (Some("memory-full"), true), "{refused}");
    client.delete("a").unwrap();
    client.set("b", half.clone()).unwrap();

    // An import buffers each value only until it is stored.
    let item = format!(r#"{{"key":"b","value":"{half}"}}"#);
    let file = format!("{{\"kvd_export\":1}}\n{item}\n{{\"end\":true,\"items\":1}}\n");
    client.delete("b").unwrap();
    let imported = ask(address, "POST /v1/import", file.as_bytes());
    assert_eq!(imported.status, 200, "{}", imported.text());

    client.delete("b").unwrap();
    let endless = format!("{{\"kvd_export\":1}}\n{{\"key\":\"{}", "k".repeat(7 << 20));
    assert_eq!(full(&ask(address, "POST /v1/import", endless.as_bytes())), (507, "memory-full".to_owned(), false));
}

/// Sends only the headers of a PUT whose body has `length` bytes.
fn begin_put(server: &Server, length: usize) -> RawConnection {
    let mut connection = RawConnection::open(server.address());
    let head = format!("PUT /v1/keys/slow HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n");
    connection.send(head.as_bytes());
    connection
}

#[test]
fn evicting_server_accepts_every_write_that_fits() {
    let args = ["--max-memory", "4MiB", "--set", "memory.policy=evict", "--fsync", "always"];
    let mut server = Server::start_with(&args);
    assert_eq!(fill(&server, 1_000), 1_000);
    let client = client(&server);
    // Allow some slack for memory that a worker has retired but not yet passed on for reclamation.
    let used = client.stats().unwrap().memory.used;
    assert!(used <= LIMIT + (1 << 20), "{used}");

    let stats = settled(&client);
    assert!((250..420).contains(&stats.keys), "{} keys are left", stats.keys);
    assert_eq!((stats.keys + stats.evicted, stats.rejected), (1_000, 0));
    assert_eq!(client.info().unwrap().limits.memory_policy.as_deref(), Some("evict"));

    // A value that can never fit causes no eviction.
    let refused = ask(server.address(), "PUT /v1/keys/large", &vec![b'v'; 5 << 20]);
    assert_eq!(full(&refused), (507, "memory-full".to_owned(), false));
    assert_eq!(client.stats().unwrap().keys, stats.keys);

    // A key that a client has seen as evicted must still be absent after a crash.
    let presence = |client: &Client| -> Vec<bool> {
        (0..1_000).map(|number| client.get(format!("k{number}")).unwrap().is_some()).collect()
    };
    let before = presence(&client);
    server.kill();
    server.restart();
    let after = presence(&crate::rest::support::client(&server));
    assert!(before.iter().zip(&after).all(|(before, after)| *before || !after), "an evicted key came back");
    assert!(after.iter().filter(|is_present| **is_present).count() >= 250);
}

#[test]
fn in_flight_bodies_evict_at_most_half_of_a_cache() {
    let server = Server::start_with(&["--in-memory", "--max-memory", "4MiB", "--set", "memory.policy=evict"]);
    assert_eq!(fill(&server, 1_000), 1_000);
    let client = client(&server);
    let keys = settled(&client).keys;

    // A body that can never fit is rejected before it is sent.
    let refused = begin_put(&server, 6_000_000).read_response();
    assert_eq!((refused.status, code(&refused)), (507, "memory-full".to_owned()));
    assert!(refused.text().contains("half of it with eviction"), "expected the reason: {}", refused.text());

    // A slow body that fits keeps its reservation.
    let mut slow = begin_put(&server, 2_000_000);
    slow.send(&[b'v'; 1_500_000]);
    while client.stats().unwrap().memory.buffers < 1_500_000 {}

    client.set("small", "value").unwrap();
    let remaining = settled(&client).keys;
    assert!(remaining < keys, "{remaining} of {keys}");

    // The connection's read buffer counts too, and eviction removes several keys at a time.
    let keys_to_evict = (2_000_000 + READ_BUFFER_BYTES) / 10_000;
    assert!(keys - remaining <= keys_to_evict + 10, "{remaining} of {keys}");

    slow.send(&[b'v'; 500_000]);
    assert!(slow.read_response().status < 300);
    assert_eq!(client.get("slow").unwrap().unwrap().bytes.len(), 2_000_000);
}

#[test]
fn a_body_of_unknown_length_holds_at_most_half_of_a_cache() {
    let server = Server::start_with(&["--in-memory", "--max-memory", "4MiB", "--set", "memory.policy=evict"]);
    let client = client(&server);
    let mut chunked = RawConnection::open(server.address());
    chunked.send(b"PUT /v1/keys/slow HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n3D0900\r\n");

    // The body's buffer grows in steps, but not beyond the largest body that the server accepts.
    chunked.send(&[b'v'; 2_090_000]);
    eventually(|| {
        let body_bytes = client.stats().unwrap().memory.buffers.saturating_sub(READ_BUFFER_BYTES);
        let is_near_half = body_bytes.abs_diff(LIMIT / 2) < 20_000;
        if is_near_half { Ok(()) } else { Err(format!("the body holds {body_bytes} bytes")) }
    });

    chunked.send(&[b'v'; 10_000]);
    assert_eq!(chunked.read_response().status, 507);
}

#[test]
fn in_flight_bodies_count_toward_the_limit() {
    let server = Server::start_with(&["--in-memory", "--max-memory", "4MiB"]);
    let client = client(&server);
    for number in 0..20 {
        client.set(format!("k{number}"), vec![b'v'; 100_000]).unwrap();
    }

    // Send part of a body and never finish it.
    let mut slow = RawConnection::open(server.address());
    slow.send(b"PUT /v1/keys/slow HTTP/1.1\r\nHost: localhost\r\nContent-Length: 3000000\r\n\r\n");
    slow.send(&vec![b'v'; 1_500_000]);
    let buffers = || json(&ask(server.address(), "GET /v1/stats", b""))["memory"]["buffers"].as_u64().unwrap();
    while buffers() < 1_500_000 {}

    let refused = client.set("one more", vec![b'v'; 1_000_000]).unwrap_err();
    assert_eq!(refused.code(), Some("memory-full"), "{refused}");

    drop(slow);
    while buffers() > 0 {}
    client.set("one more", vec![b'v'; 1_000_000]).unwrap();
}

#[test]
fn unread_response_is_counted_until_it_is_sent() {
    let server = Server::start_with(&["--in-memory"]);
    let client = client(&server);
    // Each response is small enough for hyper to buffer in full, but exceeds the socket buffers of a client that does
    // not read.
    let keys: Vec<String> = (0..25).map(|number| format!("k{number}")).collect();
    for key in &keys {
        client.set(key, vec![b'v'; 15_000]).unwrap();
    }

    let buffers = || json(&ask(server.address(), "GET /v1/stats", b""))["memory"]["buffers"].as_u64().unwrap();
    let body = serde_json::json!({ "keys": keys }).to_string();
    let mut unread: Vec<RawConnection> = (0..20).map(|_| RawConnection::open(server.address())).collect();
    for connection in &mut unread {
        connection.send(&request("POST /v1/mget", body.as_bytes()));
    }
    while buffers() < 20 * 375_000 {}

    for connection in &mut unread {
        assert_eq!(connection.read_response().status, 200);
    }
    while buffers() > 0 {}
}
