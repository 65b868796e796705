//! Tests SCAN, KEYS and RANDOMKEY on many keys, with concurrent inserts and deletes.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::TcpStream;

use kvd_testkit::{RespConnection, RespReply, Server, resp_request};
use rustix::process::Signal;

fn keys_of(reply: &RespReply) -> Vec<String> {
    let RespReply::Array(items) = reply else { panic!("expected an array, found {reply}") };
    let key = |item: &RespReply| match item {
        RespReply::Bulk(bytes) => String::from_utf8(bytes.clone()).unwrap(),
        other => panic!("expected a key, found {other}"),
    };
    items.iter().map(key).collect()
}

/// Runs SCAN to completion, calling `between` between pages. Returns all keys and the number of pages.
fn scan(connection: &mut RespConnection, more: &[&str], mut between: impl FnMut(usize)) -> (Vec<String>, usize) {
    let mut cursor = "0".to_owned();
    let mut keys = Vec::new();
    let mut pages = 0;

    loop {
        let mut arguments = vec!["SCAN".to_owned(), cursor];
        arguments.extend(more.iter().map(|word| (*word).to_owned()));
        let RespReply::Array(parts) = connection.command(&arguments) else { panic!("expected an array") };
        let RespReply::Bulk(next) = &parts[0] else { panic!("expected a cursor") };
        cursor = String::from_utf8(next.clone()).unwrap();
        assert!(cursor.len() <= 14, "Lua keeps only 14 digits: {cursor}");

        keys.extend(keys_of(&parts[1]));
        pages += 1;
        if cursor == "0" {
            return (keys, pages);
        }
        between(pages);
    }
}

fn fill(connection: &mut RespConnection, count: usize) {
    let sets: Vec<u8> = (0..count).flat_map(|n| resp_request(&["SET", &format!("key:{n}"), "v"])).collect();
    connection.send(&sets);
    for _ in 0..count {
        assert_eq!(connection.read().to_string(), "OK");
    }
}

#[test]
fn scan_returns_every_stable_key_despite_concurrent_changes() {
    let server = Server::start();
    let mut connection = RespConnection::open(server.resp_address());
    let mut other = RespConnection::open(server.resp_address());
    fill(&mut connection, 3_000);

    for count in ["1", "10", "1000", "100000"] {
        let change = |round: usize| {
            other.run_line(&format!("SET passing:{round} 1"));
            other.run_line(&format!("DEL passing:{}", round.saturating_sub(3)));
        };
        let (keys, pages) = scan(&mut connection, &["MATCH", "key:*", "COUNT", count], change);
        let distinct: BTreeSet<_> = keys.iter().collect();
        assert_eq!(distinct.len(), 3_000, "COUNT {count}");
        assert!(pages > 3_000 / count.parse::<usize>().unwrap() / 20, "COUNT {count}: {pages} pages");
    }
}

#[test]
fn a_page_that_needs_much_memory_moves_to_another_thread() {
    let server = Server::start_with(&["--in-memory"]);
    let mut connection = RespConnection::open(server.resp_address());
    let value = "v".repeat(10_000);
    for number in 0..300 {
        assert_eq!(connection.command(&["SET", &number.to_string(), &value]).to_string(), "OK");
    }

    let (keys, _) = scan(&mut connection, &["COUNT", "1000"], |_| {});

    assert_eq!(keys.len(), 300);
}

#[test]
fn cursors_survive_conversion_to_lua_numbers() {
    let server = Server::start();
    let mut connection = RespConnection::open(server.resp_address());
    fill(&mut connection, 300);
    for convert in ["tonumber(page[1])", "tostring(tonumber(page[1]))", "cjson.encode(page[1] + 0)"] {
        let script = format!(
            "local cursor, count = 0, 0
             repeat
               local page = redis.call('scan', cursor)
               cursor, count = {convert}, count + #page[2]
             until page[1] == '0'
             return count"
        );
        assert_eq!(connection.command(&["EVAL", &script, "0"]), RespReply::Integer(300), "{convert}");
    }

    let RespReply::Array(first) = connection.command(&["SCAN", "0"]) else { panic!("expected an array") };
    let cursor = first[0].to_string().replace('"', "");
    let in_script = connection.command(&["EVAL", "return redis.call('scan', ARGV[1])", "0", &cursor]);
    assert_eq!(in_script, connection.command(&["SCAN", &cursor]));
}

#[test]
fn a_cursor_of_another_process_restarts_the_scan() {
    let servers = [Server::start(), Server::start()];
    let [mut before, mut after] = servers.each_ref().map(|server| RespConnection::open(server.resp_address()));
    fill(&mut before, 300);
    fill(&mut after, 300);

    let RespReply::Array(page) = before.command(&["SCAN", "0", "COUNT", "150"]) else { panic!("expected an array") };
    // The second cursor is a 63-bit value, like the cursors that earlier releases returned.
    for cursor in [&page[0].to_string().replace('"', ""), "4611686018427387904"] {
        let RespReply::Array(page) = after.command(&["SCAN", cursor, "COUNT", "1000"]) else {
            panic!("expected an array")
        };
        assert_eq!(keys_of(&page[1]).len(), 300, "{cursor}");
    }
}

#[test]
fn patterns_filter_keys() {
    let server = Server::start();
    let mut connection = RespConnection::open(server.resp_address());
    fill(&mut connection, 1_000);
    let sorted = |mut keys: Vec<String>| {
        keys.sort();
        keys
    };

    let expected = ["key:50", "key:51", "key:52"];
    assert_eq!(sorted(keys_of(&connection.command(&["KEYS", "key:5[0-2]"]))), expected);
    assert_eq!(sorted(scan(&mut connection, &["MATCH", "key:5[0-2]"], |_| {}).0), expected);
    assert_eq!(keys_of(&connection.command(&["KEYS", "*"])).len(), 1_000);
    assert_eq!(scan(&mut connection, &["TYPE", "hash", "COUNT", "1000"], |_| {}).0, [""; 0]);

    let random: BTreeSet<_> = (0..50).map(|_| connection.run_line("RANDOMKEY")).collect();
    assert!(random.len() > 10, "{random:?}");
}

/// Stores long keys and returns a KEYS or SCAN request whose pattern takes minutes to match them.
fn endless(server: &Server, command: &str) -> Vec<u8> {
    let mut connection = RespConnection::open(server.resp_address());
    for n in 0..10 {
        assert_eq!(connection.command(&["SET", &format!("{}{n}", "a".repeat(60_000)), "v"]).to_string(), "OK");
    }
    let pattern = format!("*{}>b", "a".repeat(30_000));
    if command == "KEYS" { resp_request(&["KEYS", &pattern]) } else { resp_request(&["SCAN", "0", "MATCH", &pattern]) }
}

/// Waits until exactly `count` connections are running `command`. Polls through enough connections to show that every
/// worker thread is responsive.
fn wait_for_scans(server: &Server, command: &str, count: usize) {
    let mut others: Vec<_> = (0..8).map(|_| RespConnection::open(server.resp_address())).collect();
    let command = format!(" cmd={} ", command.to_ascii_lowercase());
    for other in &mut others {
        while other.run_line("CLIENT LIST").matches(&command).count() != count {
            std::thread::yield_now();
        }
    }
}

#[test]
fn slow_pattern_match_blocks_neither_clients_nor_shutdown() {
    for command in ["SCAN", "KEYS"] {
        let mut server = Server::start_with(&["--set", "server.stop_timeout=200ms"]);
        let request = endless(&server, command);
        let mut connection = RespConnection::open(server.resp_address());
        connection.send(&request);
        wait_for_scans(&server, command, 1);

        server.signal(Signal::TERM);
        assert!(!server.wait().success(), "the scan was aborted");
        assert!(server.log().contains("were still busy"), "{}", server.log());
    }
}

#[test]
fn scan_stops_when_its_client_resets_the_connection() {
    for command in ["SCAN", "KEYS"] {
        let server = Server::start();
        let request = endless(&server, command);
        let mut connection = TcpStream::connect(server.resp_address()).unwrap();
        connection.write_all(b"PING\r\n").unwrap();
        connection.peek(&mut [0]).unwrap();
        connection.write_all(&request).unwrap();
        wait_for_scans(&server, command, 1);

        // Closing a socket with unread data sends a TCP reset to the server.
        drop(connection);
        wait_for_scans(&server, command, 0);
    }
}
