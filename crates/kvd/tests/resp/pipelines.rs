//! Tests pipelined, fragmented and truncated RESP input. Each complete command gets its reply in order and is counted
//! exactly once.

use std::thread;

use kvd_testkit::{RespConnection, RespReply, Server, resp_request};

use kvd_client::{Client, blocking};

fn rest(server: &Server) -> blocking::Client {
    blocking::Client::new(Client::new(&server.url()).unwrap()).unwrap()
}

#[test]
fn long_pipeline_replies_in_order_and_sees_its_own_writes() {
    let server = Server::start();
    let mut connection = RespConnection::open(server.resp_address());
    let count = 5_000;
    let mut bytes = Vec::new();
    for n in 0..count {
        let key = format!("k{}", n % 100);
        let value = n.to_string();
        bytes.extend(resp_request(&["SET", &key, &value]));
        bytes.extend(resp_request(&["GET", &key]));
        bytes.extend(resp_request(&["NOSUCH", &value]));
        bytes.extend(resp_request(&["PING", &value]));
        bytes.extend(resp_request(&["GET", "nosuch"]));
    }

    let mut writer = connection.clone_writer();
    thread::scope(|scope| {
        scope.spawn(|| writer.send(&bytes));
        for n in 0..count {
            let value = RespReply::Bulk(n.to_string().into_bytes());
            assert_eq!(connection.read(), RespReply::Simple("OK".to_owned()));
            assert_eq!(connection.read(), value);
            assert!(matches!(connection.read(), RespReply::Error(_)));
            assert_eq!(connection.read(), value);
            assert_eq!(connection.read(), RespReply::Null);
        }
    });

    let stats = rest(&server).stats().unwrap();
    assert_eq!((stats.ops.set, stats.hits, stats.misses), (count, count, count));
}

#[test]
fn commands_can_arrive_one_byte_at_a_time() {
    let server = Server::start();
    let mut connection = RespConnection::open(server.resp_address());
    let bytes = [resp_request(&["SET", "a", "1"]), b"GET a\r\n".to_vec(), resp_request(&["DEL", "a", "b"])].concat();
    for byte in bytes.iter() {
        connection.send(&[*byte]);
    }

    let replies: Vec<_> = (0..3).map(|_| connection.read().to_string()).collect();
    assert_eq!(replies, ["OK", "\"1\"", "(integer) 1"]);
}

#[test]
fn get_is_parsed_correctly_wherever_the_input_is_split() {
    let server = Server::start();
    let mut connection = RespConnection::open(server.resp_address());
    // The value is itself an encoded GET, which the server must not execute when a read starts in the middle of the
    // SET.
    let value = String::from_utf8(resp_request(&["GET", "a"])).unwrap();
    let requests: [&[&str]; 10] = [
        &["SET", "a", &value],
        &["GET", "a"],
        &["SELECT", "1"],
        &["GET", "a"],
        &["SELECT", "0"],
        &["MULTI"],
        &["GET", "b"],
        &["DISCARD"],
        &["get", "b"],
        &["GET", "a"],
    ];

    let ok = || RespReply::Simple("OK".to_owned());
    let found = || RespReply::Bulk(value.clone().into_bytes());
    let queued = RespReply::Simple("QUEUED".to_owned());
    let expected = [ok(), found(), ok(), RespReply::Null, ok(), ok(), queued, ok(), RespReply::Null, found()];
    let bytes = requests.map(resp_request).concat();

    for cut in 0..bytes.len() {
        // The PONG confirms that the server has read the first part.
        connection.send(&[&resp_request(&["PING"]), &bytes[..cut]].concat());
        assert_eq!(connection.read().to_string(), "PONG");
        connection.send(&bytes[cut..]);
        for reply in expected.iter() {
            assert_eq!(connection.read(), *reply, "split at byte {cut}");
        }
    }
}

#[test]
fn truncated_pipeline_runs_up_to_its_last_complete_command() {
    let server = Server::start();
    let mut connection = RespConnection::open(server.resp_address());
    let mut bytes = resp_request(&["INCR", "n"]).repeat(999);
    bytes.extend(b"*2\r\n$4\r\nINCR\r\n$1\r\n");
    connection.send(&bytes);
    connection.finish_sending();

    let replies = connection.wait_until_closed();
    assert!(replies.ends_with(b":999\r\n"), "{}", replies.escape_ascii());

    let client = rest(&server);
    assert_eq!(client.get("n").unwrap().unwrap().bytes, "999");
    let stats = client.stats().unwrap();
    assert_eq!((stats.ops.set, stats.revision), (999, 999));
}

#[test]
fn large_values_round_trip() {
    let server = Server::start();
    let mut connection = RespConnection::open(server.resp_address());
    for len in [16_383, 16_384, 1 << 20, 64 << 20] {
        let value: Vec<u8> = (0..len).map(|at: usize| (at * 7 % 251) as u8).collect();
        let mut writer = connection.clone_writer();
        let pipeline = [
            resp_request(&[&b"SET"[..], b"big", &value]),
            resp_request(&["GET", "big"]),
            resp_request(&["STRLEN", "big"]),
        ];

        thread::scope(|scope| {
            scope.spawn(|| writer.send(&pipeline.concat()));
            assert_eq!(connection.read().to_string(), "OK");
            assert!(connection.read() == RespReply::Bulk(value.clone()), "{len} bytes differ");
            assert_eq!(connection.read(), RespReply::Integer(len as i64));
        });
    }

    assert_eq!(connection.run_line("SETRANGE far 1000000 x"), "(integer) 1000001");
    assert_eq!(connection.run_line("GETRANGE far 999999 -1"), r#""\x00x""#);

    let many: Vec<_> = (0..2_000).flat_map(|n| [format!("key{n}"), "v".repeat(200)]).collect();
    let mset: Vec<_> = std::iter::once("MSET".to_owned()).chain(many.iter().cloned()).collect();
    assert_eq!(connection.command(&mset).to_string(), "OK");

    let keys = many.iter().step_by(2).cloned();
    let mget: Vec<_> = std::iter::once("MGET".to_owned()).chain(keys).collect();
    let RespReply::Array(values) = connection.command(&mget) else { panic!("expected an array") };
    assert!(values.len() == 2_000 && values.iter().all(|value| *value == RespReply::Bulk(vec![b'v'; 200])));
}

#[test]
fn increments_of_many_clients_add_up() {
    let server = Server::start();
    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                let mut connection = RespConnection::open(server.resp_address());
                connection.send(&resp_request(&["INCR", "n"]).repeat(1_000));

                let mut last = 0;
                for _ in 0..1_000 {
                    let RespReply::Integer(count) = connection.read() else { panic!("expected an integer") };
                    assert!(count > last, "a client's own increments come in order");
                    last = count;
                }
            });
        }
    });

    assert_eq!(RespConnection::open(server.resp_address()).run_line("GET n"), "\"4000\"");
}
