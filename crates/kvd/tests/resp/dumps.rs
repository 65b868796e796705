//! Tests what the server adds to DUMP and RESTORE: expiry, notifications, large values and limits.

use kvd_testkit::{Nodes, RespConnection, RespReply, Server, resp_request};

use super::deployments::{eventually, expect, open};

fn dump(client: &mut RespConnection, key: &str) -> Vec<u8> {
    match client.command(&["DUMP", key]) {
        RespReply::Bulk(payload) => payload,
        reply => panic!("DUMP {key} returns {reply}"),
    }
}

/// Sends commands in one write, with `payload` in place of each `%`. Returns the replies.
fn run(client: &mut RespConnection, commands: &str, payload: &[u8]) -> Vec<String> {
    let encode = |command: &str| {
        resp_request(&Vec::from_iter(
            command.split(' ').map(|word| if word == "%" { payload } else { word.as_bytes() }),
        ))
    };
    client.send(&commands.split("; ").flat_map(encode).collect::<Vec<_>>());
    commands.split("; ").map(|_| client.read().to_string()).collect()
}

fn check_expiry(client: &mut RespConnection, payload: &[u8]) {
    for (restore, expected) in [
        ("RESTORE k 4000000000000 % REPLACE ABSTTL; PEXPIRETIME k", "(integer) 4000000000000"),
        ("RESTORE k 0 % REPLACE; TTL k", "(integer) -1"),
        ("RESTORE k 9000000000 % REPLACE; EXPIRE k 8000000 GT; EXPIRE k 9000001 LT", "(integer) 0"),
        ("RESTORE k 1 % REPLACE ABSTTL; EXISTS k", "(integer) 0"),
        // Consecutive operations on one key can share a commit.
        ("DEL k; SADD k a; RESTORE k 1 % REPLACE ABSTTL; SCARD k", "(integer) 0"),
        ("DEL k; SADD k a; RESTORE k 0 %", "(error) BUSYKEY Target key name already exists."),
        (
            "SADD k b; RESTORE k 4000000000000 % REPLACE ABSTTL; RESTORE k 0 bad REPLACE; EXPIRETIME k",
            "(integer) 4000000000",
        ),
    ] {
        assert_eq!(run(client, restore, payload).last().unwrap(), expected, "{restore}");
        let replies = run(client, &format!("MULTI; {restore}; EXEC"), payload);
        assert!(replies.last().unwrap().ends_with(&format!("{expected}]")), "{restore}: {replies:?}");
    }
    assert_eq!(dump(client, "k"), payload);
    expect(client, "PEXPIRETIME k; DEL k", &["(integer) 4000000000000", "(integer) 1"]);
}

fn check_large_values(client: &mut RespConnection) {
    let members = Vec::from_iter((0..20_000).map(|number| number.to_string())).join(" ");
    run(client, &format!("SADD set {members}; SET paged a; SETRANGE paged 2000000 b; SETRANGE paged 5 c"), b"");

    for key in ["set", "paged"] {
        let payload = dump(client, key);
        assert_eq!(run(client, "RESTORE copy 0 % REPLACE", &payload), ["OK"]);
        assert!(dump(client, "copy") == payload, "{key}");

        let script = "return redis.call('RESTORE', KEYS[1], 0, redis.call('DUMP', KEYS[1]), 'REPLACE')";
        assert_eq!(client.command(&["EVAL", script, "1", "copy"]).to_string(), "OK");
        assert_eq!(run(client, "MULTI; RESTORE copy 0 % REPLACE; EXEC", &payload)[2], "[OK]");
        assert!(dump(client, "copy") == payload, "{key}");
    }
    expect(client, "GETRANGE copy 2000000 -1", &["\"b\""]);
}

#[test]
fn values_are_restored_in_every_mode() {
    let standalone = Server::start();
    let cluster = Nodes::unpartitioned(2);
    let partitions = Nodes::start(2, 2);

    for server in [&standalone, &cluster[1], &partitions[1]] {
        let client = &mut open(server);
        assert_eq!(client.run_line("RPUSH list a b"), "(integer) 2");
        client.run_line("SET string a");

        for key in ["list", "string"] {
            let payload = dump(client, key);
            check_expiry(client, &payload);
        }
        check_large_values(client);
    }
}

#[test]
fn a_restored_key_notifies_subscribers_and_wakes_blocked_clients() {
    let server = Server::start();
    let [mut client, mut subscriber, mut blocked] = [(); 3].map(|()| open(&server));
    expect(&mut client, "RPUSH list a b; CONFIG SET notify-keyspace-events KA", &["(integer) 2", "OK"]);
    let payload = dump(&mut client, "list");
    subscriber.run_line("SUBSCRIBE __keyspace@0__:k");

    blocked.send(b"BLPOP k 0\r\n");
    eventually(|| client.run_line("INFO clients").contains("blocked_clients:1"));
    run(&mut client, "RESTORE k 1000000 %", &payload);
    assert_eq!(blocked.read().to_string(), r#"["k", "a"]"#);

    run(&mut client, "RESTORE k 1 % REPLACE ABSTTL", &payload);
    for event in ["restore", "lpop", "del"] {
        assert_eq!(subscriber.read().to_string(), format!(r#"["message", "__keyspace@0__:k", "{event}"]"#));
    }
}

/// Returns the payload of a list whose elements have about this size, and are compressed as much as LZF allows.
fn compressed_list(elements: u32, element_bytes: u32) -> Vec<u8> {
    let length = |number: u32| [&[0x80][..], &number.to_be_bytes()].concat();
    let runs = element_bytes / 264;
    let packed = [b"\0v".to_vec(), b"\xe0\xff\0".repeat(runs as usize)].concat();
    let element = [vec![0xc3], length(packed.len() as u32), length(1 + 264 * runs), packed].concat();
    kvd_rdb::seal_payload([vec![1], length(elements), element.repeat(elements as usize)].concat(), 9)
}

#[test]
fn a_payload_cannot_expand_beyond_the_limits() {
    let server =
        Server::start_with(&["--set", "limits.value_bytes_max=100000", "--set", "limits.batch_bytes_max=1000000"]);
    let client = &mut open(&server);
    assert_eq!(run(client, "RESTORE k 0 %", &compressed_list(9, 99_000)), ["OK"]);

    let too_large = "(error) ERR the payload expands to more than 1000000 bytes, which exceeds limits.batch_bytes_max; raise \
        that limit, or write the value in parts";
    for (payload, error) in [
        (compressed_list(1, 101_000), "(error) ERR string exceeds maximum allowed size (proto-max-bulk-len)"),
        (compressed_list(11, 99_000), too_large),
        (compressed_list(1, 8_000_000), too_large),
    ] {
        assert_eq!(run(client, "RESTORE k 0 % REPLACE; LLEN k", &payload), [error, "(integer) 9"]);
    }

    run(client, "RPUSH k %; RPUSH k %", &[b'v'; 99_000]);
    assert!(client.run_line("DUMP k").starts_with("(error) ERR batch_bytes_max is 1000000, but the reply has"));
}

#[test]
fn a_payload_cannot_expand_beyond_the_memory() {
    let server = Server::start_with(&["--max-memory", "16MiB", "--in-memory"]);
    let client = &mut open(&server);
    for payload in [compressed_list(1, 60_000_000), compressed_list(1_000, 20_000), compressed_list(1_000, 120_000)] {
        let replies = run(client, "RESTORE k 0 %; EXISTS k", &payload);
        assert!(replies[0].starts_with("(error) OOM ") && replies[1] == "(integer) 0", "{replies:?}");
    }
    assert_eq!(run(client, "RESTORE k 0 %", &compressed_list(100, 20_000)), ["OK"]);
}
