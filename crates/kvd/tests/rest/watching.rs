//! Tests `/v1/watch`. A watcher receives each commit once, complete and in order, can resume after a disconnect, and is
//! notified if it lags. Slow watchers do not affect the server's memory or other clients.

use std::fs;
use std::thread;

use kvd_client::{Key, Set};
use kvd_testkit::{Block, EventStream, RawConnection, Server};
use serde_json::{Value, json};

use crate::rest::support::{ask, client, code, json as body};

/// Settings that retain only 1 MiB of commits and keep a client that does not read connected for the entire test.
const SHORT: &[&str] = &["--set", "watch.retain_bytes=1MiB", "--set", "limits.body_idle_timeout=10m"];

fn data(block: &Block) -> Value {
    serde_json::from_str(block.data.as_ref().expect("the event has data")).unwrap()
}

/// Returns the revision and the events of the next commit. ETags are checked and removed.
fn commit(stream: &mut EventStream) -> (u64, Value) {
    let block = stream.next_event();
    let mut data = data(&block);
    let revision = data["revision"].as_u64().unwrap();
    assert_eq!((block.event.as_deref(), block.id), (Some("commit"), Some(revision)));
    for event in data["events"].as_array_mut().unwrap() {
        if let Some(etag) = event.as_object_mut().unwrap().remove("etag") {
            assert!(etag.as_str().unwrap().ends_with(&format!("-{revision}")));
        }
    }
    (revision, data["events"].take())
}

fn set(name: &str, value: &str) -> Value {
    json!({"op": "set", "key": name, "value": value, "size": value.len(), "content_type": "application/octet-stream"})
}

fn stats(server: &Server) -> kvd_client::StatsAnswer {
    client(server).stats().unwrap()
}

#[test]
fn each_commit_is_one_event() {
    for args in [&["--fsync", "always"][..], &["--fsync", "interval"], &["--in-memory"]] {
        let server = Server::start_with(args);
        let client = client(&server);
        let mut stream = EventStream::open(server.address(), "/v1/watch", "");
        assert_eq!(stream.head().header("kvd-revision"), Some("0"));
        let first = stream.next_block().unwrap();
        assert_eq!((first.id, first.data), (Some(0), None));

        client.set("a", "1").unwrap();
        let sets = ["b", "c"].map(|name| Set::new(Key::new(name.as_bytes()).unwrap(), "2"));
        client.set_many(sets.to_vec()).unwrap();
        client.delete("a").unwrap();
        client.delete("nothing").unwrap();
        let put = "PUT /v1/keys/typed%FF\nContent-Type: text/plain\n";
        assert_eq!(ask(server.address(), put, b"\xff\"").status, 201);

        assert_eq!(commit(&mut stream), (1, json!([set("a", "1")])));
        assert_eq!(commit(&mut stream), (2, json!([set("b", "2"), set("c", "2")])));
        assert_eq!(commit(&mut stream), (3, json!([{"op": "delete", "key": "a"}])));
        let typed =
            json!({"op": "set", "key_b64": "dHlwZWT/", "value_b64": "/yI=", "size": 2, "content_type": "text/plain"});
        assert_eq!(commit(&mut stream), (4, json!([typed])));

        let watch = stats(&server).watch;
        assert_eq!((watch.watches, watch.lagged), (1, 0));
        assert!(watch.retained_bytes > 0 && stats(&server).memory.buffers >= watch.retained_bytes);
    }
}

#[test]
fn transactions_and_expirations_are_one_event_each() {
    let server = Server::start_with(&["--fsync", "always"]);
    let mut stream = EventStream::open(server.address(), "/v1/watch", "");
    let send = |head: &str, body: Value| {
        let response = ask(server.address(), head, body.to_string().as_bytes());
        assert!(response.status < 300, "{head}: {}", response.text());
        response
    };

    send("POST /v1/mset", json!({"items": [{"key": "n", "value": "41"}, {"key": "gone", "value": "x"}]}));
    assert_eq!(commit(&mut stream).0, 1);

    // Run a transaction that commits, one that changes nothing, and one that fails its check.
    let ops = json!([
        {"op": "set", "key": "a", "value": "1"}, {"op": "incr", "key": "n"}, {"op": "delete", "key": "gone"},
        {"op": "get", "key": "a"}, {"op": "append", "key": "a", "value": "2"},
    ]);
    send("POST /v1/txn", json!({ "ops": ops }));
    send("POST /v1/txn", json!({"ops": [{"op": "get", "key": "a"}, {"op": "delete", "key": "gone"}]}));
    let refused = json!({"checks": [{"key": "a", "absent": true}], "ops": [{"op": "set", "key": "a", "value": "9"}]});
    assert_eq!(ask(server.address(), "POST /v1/txn", refused.to_string().as_bytes()).status, 412);

    let (revision, mut events) = commit(&mut stream);
    events.as_array_mut().unwrap().sort_by_key(|event| event["key"].as_str().unwrap().to_owned());
    assert_eq!((revision, events), (2, json!([set("a", "12"), {"op": "delete", "key": "gone"}, set("n", "42")])));

    // An interactive transaction also produces one event.
    let transaction = body(&send("POST /v1/tx", json!({"mode": "read-write"})));
    let id = transaction["id"].as_str().unwrap();
    for key in ["x", "y"] {
        let response = ask(server.address(), &format!("PUT /v1/keys/{key}\nKvd-Tx: {id}\n"), b"1");
        assert!(response.status < 300, "{}", response.text());
    }
    assert_eq!(ask(server.address(), &format!("POST /v1/tx/{id}/commit"), b"").status, 200);
    let (revision, events) = commit(&mut stream);
    assert_eq!((revision, events), (3, json!([set("x", "1"), set("y", "1")])));

    // An expiration is a separate commit.
    assert_eq!(ask(server.address(), "PUT /v1/keys/short?ttl=50ms", b"1").status, 201);
    let (revision, events) = commit(&mut stream);
    assert_eq!((revision, events[0]["expires_at_ms"].is_u64()), (4, true));
    assert_eq!(commit(&mut stream), (5, json!([{"op": "expire", "key": "short"}])));

    assert_eq!(ask(server.address(), "DELETE /v1/keys?all=true", b"").status, 200);
    assert_eq!(commit(&mut stream), (6, json!([{"op": "clear"}])));
}

#[test]
fn watch_filters_by_key_or_prefix() {
    let server = Server::start();
    let open = |target: &str| EventStream::open(server.address(), target, "");
    let mut streams = ["prefix=user/", "key=user/7", "key_b64=_w", "prefix=user/&enc=base64"]
        .map(|query| open(&format!("/v1/watch?{query}")));

    let sets = [&b"user/7"[..], b"user/", b"other", b"\xff"].map(|name| Set::new(Key::new(name).unwrap(), "v"));
    client(&server).set_many(sets.to_vec()).unwrap();
    client(&server).set("other", "x").unwrap();
    client(&server).delete("user/7").unwrap();

    let [prefix, one, bytes, base64] = &mut streams;
    assert_eq!(commit(prefix), (1, json!([set("user/7", "v"), set("user/", "v")])));
    assert_eq!(commit(prefix), (3, json!([{"op": "delete", "key": "user/7"}])));
    assert_eq!(commit(one), (1, json!([set("user/7", "v")])));
    assert_eq!(commit(one).0, 3);
    assert_eq!(commit(bytes).1[0]["key_b64"], "/w==");
    assert_eq!(commit(base64).1[1]["value_b64"], "dg==");
}

#[test]
fn reconnected_watch_resumes_from_its_last_event() {
    for args in [&[][..], &["--in-memory"]] {
        let server = Server::start_with(args);
        let mut stream = EventStream::open(server.address(), "/v1/watch", "");
        let mut seen = stream.next_block().unwrap().id.unwrap();

        const COMMITS: u64 = 600;
        thread::scope(|scope| {
            for writer in 0..3 {
                let client = client(&server);
                scope.spawn(move || {
                    for n in 0..COMMITS / 3 {
                        client.set(format!("{writer}/{}", n % 7), n.to_string()).unwrap();
                    }
                });
            }

            // Reconnect repeatedly, sometimes with events still unread.
            let mut reconnections = 0;
            while seen < COMMITS {
                for _ in 0..COMMITS / 20 {
                    if seen < COMMITS {
                        let (revision, _) = commit(&mut stream);
                        assert_eq!(revision, seen + 1, "a commit was missed or delivered twice");
                        seen = revision;
                    }
                }
                reconnections += 1;
                let headers = format!("Last-Event-ID: {seen}\n");
                stream = EventStream::open(server.address(), "/v1/watch?from=1", &headers);
            }
            assert!(reconnections > 1);
        });

        let mut again = EventStream::open(server.address(), "/v1/watch?from=2&key=0/0", "");
        assert!(commit(&mut again).0 >= 2);
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn slow_watch_is_closed_without_affecting_a_fast_one() {
    let server = Server::start_with(SHORT);
    let mut fast = EventStream::open(server.address(), "/v1/watch", "");
    let mut slow = EventStream::open(server.address(), "/v1/watch", "");
    let client = client(&server);

    for n in 1..=3_000 {
        client.set(format!("{}", n % 10), vec![b'x'; 10_000]).unwrap();
        // The fast watch is at most 10 commits behind, and about 50 are retained.
        if n % 10 == 0 {
            for expected in n - 9..=n {
                assert_eq!(commit(&mut fast).0, expected);
            }
        }
    }

    let watch = stats(&server).watch;
    assert!(watch.retained_bytes < (1 << 20) + 20_000, "{watch:?}");

    let mut last = 0;
    let lagged = loop {
        let block = slow.next_event();
        if block.event.as_deref() == Some("lagged") {
            break block;
        }
        assert_eq!(block.id, Some(last + 1));
        last += 1;
    };

    assert_eq!((data(&lagged)["revision"].as_u64(), lagged.id), (Some(last), None));
    assert!(data(&lagged)["oldest"].as_u64().unwrap() > last + 1);
    assert_eq!(slow.next_block(), None);
    assert!(slow.ended_cleanly());
    assert_eq!(stats(&server).watch.lagged, 1);

    // The slow watch cannot resume, because its position is no longer retained.
    let gone = ask(server.address(), &format!("GET /v1/watch\nLast-Event-ID: {last}\n"), b"");
    assert_eq!((gone.status, code(&gone).as_str()), (410, "snapshot-too-old"));
}

#[test]
fn unread_events_are_not_queued_per_watch() {
    const WATCHES: usize = 25;
    let server = Server::start_with(&["--in-memory", "--set", "limits.body_idle_timeout=1s"]);
    let open = || EventStream::open(server.address(), "/v1/watch", "");
    let _unread: Vec<EventStream> = (0..WATCHES).map(|_| open()).collect();

    // Write more than the socket buffers hold, but less than the server retains.
    let client = client(&server);
    for n in 0..300 {
        client.set(format!("{}", n % 10), vec![b'x'; 100_000]).unwrap();
    }

    while stats(&server).watch.watches > 0 {
        thread::yield_now();
    }
    let watch = stats(&server).watch;
    assert_eq!(watch.lagged, 0, "the watches timed out and did not lag");

    let status = fs::read_to_string(format!("/proc/{}/status", server.pid())).unwrap();
    let bytes = |field| {
        let kib = status.lines().find_map(|line| line.strip_prefix(field)).unwrap().split_whitespace().next().unwrap();
        kib.parse::<u64>().unwrap() << 10
    };

    // Leave out the pages of the program itself.
    let cost = bytes("VmHWM:") - bytes("RssFile:") - watch.retained_bytes;
    // A separate queue for each watch would take hundreds of MiB.
    assert!(cost < 64 << 20, "{} KiB for {WATCHES} watches and the server", cost >> 10);
}

#[test]
fn watch_buffers_are_bounded_and_counted() {
    const WATCHES: u64 = 10;
    let server = Server::start_with(&["--in-memory"]);
    let client = client(&server);
    let watch_bytes = || {
        let stats = client.stats().unwrap();
        stats.memory.buffers - stats.watch.retained_bytes
    };

    // Cover each kind of event: a value that JSON escapes to six times its size, a base64 value, and many small values.
    let values: [Vec<u8>; 3] = [vec![1; 1 << 20], vec![0xff; 1 << 20], vec![b'x'; 100]];
    for value in values {
        let unread: Vec<EventStream> =
            (0..WATCHES).map(|_| EventStream::open(server.address(), "/v1/watch", "")).collect();
        for number in 0..(2 << 20) / value.len().max(4_000) {
            let sets =
                (0..40).map(|key| Set::new(Key::new(format!("{number}/{key}").into_bytes()).unwrap(), value.clone()));
            client.set_many(sets.take(if value.len() > 100 { 1 } else { 40 }).collect()).unwrap();
        }

        // Each watch holds one frame once its socket is full. Small events may never fill the socket.
        while value.len() > 100 && watch_bytes() < WATCHES * (16 << 10) {}
        assert!(watch_bytes() <= WATCHES * (64 << 10), "{} bytes for {WATCHES} watches", watch_bytes());
        drop(unread);
        while watch_bytes() > 0 {}
    }
}

#[test]
fn watch_that_lags_within_an_event_never_completes_it() {
    let server = Server::start_with(SHORT);
    let mut slow = EventStream::open(server.address(), "/v1/watch", "");
    // Each value exceeds the socket buffers, and the second write evicts the first from the buffer of commits retained
    // for watches.
    for _ in 0..2 {
        client(&server).set("large", vec![b'x'; 40 << 20]).unwrap();
    }
    while slow.next_block().is_some() {}
    assert!(!slow.ended_cleanly());
    assert_eq!(stats(&server).watch.lagged, 1);
}

#[test]
fn large_values_are_delivered_intact() {
    let server = Server::start();
    let mut stream = EventStream::open(server.address(), "/v1/watch", "");
    let text = "\u{e9}\u{1f511}x".repeat(1 << 20);
    client(&server).set("text", text.clone()).unwrap();
    client(&server).set("bytes", [text.as_bytes(), &b"\xff"[..]].concat()).unwrap();

    let (_, events) = commit(&mut stream);
    assert!(events[0]["value"] == text.as_str(), "the value differs");
    let (_, events) = commit(&mut stream);
    assert_eq!(events[0]["size"], text.len() + 1);
    assert_eq!(events[0]["value_b64"].as_str().unwrap().len(), (text.len() + 1).div_ceil(3) * 4);
}

#[test]
fn watch_without_matching_events_still_advances() {
    let server = Server::start_with(SHORT);
    let mut stream = EventStream::open(server.address(), "/v1/watch?key=none", "");
    assert_eq!(stream.next_block().unwrap().id, Some(0));

    // In several steps, write three times as much data as the server retains for watches. The watch can resume only if
    // the server keeps sending it newer event IDs.
    for part in 1..=8 {
        let client = client(&server);
        for n in 0..40 {
            client.set(format!("{n}"), vec![0; 10_000]).unwrap();
        }
        let mut ids = std::iter::from_fn(|| stream.next_block()).map(|block| block.id.unwrap());
        let id = ids.find(|id| id + 20 > 40 * part).unwrap();
        let headers = format!("Last-Event-ID: {id}\n");
        stream = EventStream::open(server.address(), "/v1/watch?key=none", &headers);
    }

    client(&server).set("none", "1").unwrap();
    assert_eq!(commit(&mut stream), (321, json!([set("none", "1")])));
}

#[test]
fn watches_end_on_shutdown_and_resume_after_restart() {
    let mut server = Server::start();
    let mut stream = EventStream::open(server.address(), "/v1/watch", "");
    client(&server).set("a", "1").unwrap();
    assert_eq!(commit(&mut stream).0, 1);

    assert!(server.stop().success(), "{}", server.log());
    let last = stream.next_block().unwrap();
    assert_eq!((last.comment.as_str(), last.id, last.data), ("the server is stopping", Some(1), None));
    assert_eq!(stream.next_block(), None);
    assert!(stream.ended_cleanly());

    server.restart();
    let old = ask(server.address(), "GET /v1/watch?from=1", b"");
    assert_eq!((old.status, code(&old).as_str()), (410, "snapshot-too-old"));
    assert!(old.text().contains("the oldest is 2:"), "{}", old.text());
    let mut stream = EventStream::open(server.address(), "/v1/watch", "Last-Event-ID: 1\n");
    client(&server).set("a", "2").unwrap();
    assert_eq!(commit(&mut stream), (2, json!([set("a", "2")])));

    // After a kill, the server skips a range of revisions, and a watch cannot start at a skipped revision. A watcher
    // that has seen every recovered commit can resume.
    server.kill();
    server.restart();
    let newest = stats(&server).revision;
    assert!(newest > 1 << 24);
    for from in [2, 4, newest] {
        assert_eq!(ask(server.address(), &format!("GET /v1/watch?from={from}"), b"").status, 410, "{from}");
    }

    let next = format!("/v1/watch?from={}", newest + 1);
    let mut streams = ["/v1/watch?from=3", &next].map(|target| EventStream::open(server.address(), target, ""));
    client(&server).set("a", "3").unwrap();
    for stream in &mut streams {
        assert_eq!(stream.head().header("kvd-store"), Some(client(&server).info().unwrap().epoch.as_str()));
        assert_eq!(commit(stream).0, newest + 1);
    }
}

#[test]
fn invalid_watch_requests_get_problem_responses() {
    let server = Server::start_with(&["--in-memory"]);
    client(&server).set("a", "1").unwrap();

    let table = [
        ("GET /v1/watch?from=1", 410, "snapshot-too-old"),
        ("HEAD /v1/watch?from=1", 410, ""),
        ("GET /v1/watch?from=100", 410, "snapshot-too-old"),
        ("GET /v1/watch?from=100&gaps=report", 410, "snapshot-too-old"),
        ("GET /v1/watch?gaps=skip", 400, "bad-query"),
        ("GET /v1/watch?from=x", 400, "bad-query"),
        ("GET /v1/watch?prefix=a&key=b", 400, "bad-query"),
        ("GET /v1/watch\nLast-Event-ID: x\n", 400, "bad-header"),
        ("GET /v1/watch\nAccept: application/json\n", 406, "not-acceptable"),
        ("POST /v1/watch", 405, "method-not-allowed"),
        ("GET /v1/watch\nSec-Fetch-Site: cross-site\n", 403, "cross-site"),
    ];

    for (head, status, expected) in table {
        let response = ask(server.address(), head, b"");
        assert_eq!(response.status, status, "{head}");
        if !expected.is_empty() {
            assert_eq!(code(&response), expected, "{head}");
        }
    }

    let head = ask(server.address(), "HEAD /v1/watch", b"");
    assert_eq!((head.status, head.header("content-type")), (200, Some("text/event-stream; charset=utf-8")));
    assert_eq!(body(&ask(server.address(), "GET /v1/stats", b""))["watch"]["watches"], 0);
}

#[test]
fn idle_watch_stays_open_and_unread_watch_is_closed() {
    let limits = ["limits.keep_alive_timeout=2s", "limits.body_idle_timeout=2s"];
    let args: Vec<&str> = limits.iter().flat_map(|limit| ["--set", limit]).collect();
    let server = Server::start_with(&args);
    let mut stream = EventStream::open(server.address(), "/v1/watch?key=a", "");

    // Let the keep-alive timeout pass twice, by waiting for idle connections to be closed.
    for _ in 0..2 {
        assert!(RawConnection::open(server.address()).is_closed());
    }
    client(&server).set("a", "1").unwrap();
    assert_eq!(commit(&mut stream).0, 1);

    let _unread = EventStream::open(server.address(), "/v1/watch?key=large", "");
    client(&server).set("large", vec![b'x'; 40 << 20]).unwrap();
    while stats(&server).watch.watches > 1 {
        thread::yield_now();
    }

    client(&server).set("a", "2").unwrap();
    assert_eq!(commit(&mut stream).0, 3);
}

#[test]
fn quiet_watch_gets_heartbeats_with_its_position() {
    let server = Server::start();
    let mut stream = EventStream::open(server.address(), "/v1/watch?key=none", "");
    assert_eq!(stream.next_block().unwrap().id, Some(0));
    client(&server).set("a", "1").unwrap();
    let block = stream.next_block().unwrap();
    assert_eq!((block.comment.as_str(), block.id, block.data), ("quiet", Some(1), None));
}

#[test]
fn idle_watches_need_no_threads_and_all_get_events() {
    let server = Server::start_with(&["--workers", "2"]);
    let threads = || {
        let status = fs::read_to_string(format!("/proc/{}/status", server.pid())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("Threads:")).unwrap();
        line.trim().parse::<usize>().unwrap()
    };

    let open = || EventStream::open(server.address(), "/v1/watch?prefix=k", "");
    let mut streams = vec![open()];
    let before = threads();
    streams.extend((1..400).map(|_| open()));

    assert_eq!(stats(&server).watch.watches, 400);
    // A startup thread may have exited in the meantime, so the thread count can decrease.
    assert!(threads() <= before);

    client(&server).set("k", "1").unwrap();
    for stream in &mut streams {
        assert_eq!(commit(stream), (1, json!([set("k", "1")])));
    }

    drop(streams);
    while stats(&server).watch.watches > 0 {
        thread::yield_now();
    }
}

#[test]
fn watch_resumes_from_the_journal_without_memory_in_between() {
    let server = Server::start_with(&["--fsync", "always"]);
    let client = client(&server);
    let value = "v".repeat(5_000);
    for number in 0..200 {
        client.set(number.to_string(), value.clone()).unwrap();
    }
    assert_eq!(stats(&server).watch.retained_bytes, 0);

    let mut stream = EventStream::open(server.address(), "/v1/watch?from=3", "");
    client.set("200", value.clone()).unwrap();
    for number in 2..=200 {
        assert_eq!(commit(&mut stream), (number + 1, json!([set(&number.to_string(), &value)])));
    }
}
