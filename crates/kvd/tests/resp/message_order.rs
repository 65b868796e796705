//! Tests that the messages of scripts and transactions arrive in commit order, in every mode.

use std::thread;

use kvd_testkit::{Nodes, RespConnection, RespReply, Server, resp_request, scaled};

use super::deployments::{expect, open};

const CLIENTS: usize = 4;
const SCRIPT: &str = "redis.call('PUBLISH', 'numbers', redis.call('INCR', KEYS[1]))";

fn subscribe(server: &Server, channel: &str) -> RespConnection {
    let mut subscriber = open(server);
    assert!(subscriber.run_line(&format!("SUBSCRIBE {channel}")).starts_with(r#"["subscribe""#));
    subscriber
}

fn next_message(subscriber: &mut RespConnection) -> String {
    let RespReply::Array(mut parts) = subscriber.read() else { panic!("expected a message") };
    let Some(RespReply::Bulk(text)) = parts.pop() else { panic!("expected a message, found {parts:?}") };
    String::from_utf8(text).unwrap()
}

/// Runs `work` for each client concurrently, and spreads the clients over the servers.
fn on_clients(servers: &[Server], work: impl Fn(usize, &mut RespConnection) + Sync) {
    let clients = Vec::from_iter(servers.iter().cycle().take(CLIENTS).map(open));
    thread::scope(|scope| {
        for (number, mut client) in clients.into_iter().enumerate() {
            let work = &work;
            scope.spawn(move || work(number, &mut client));
        }
    });
}

/// Checks scripts that publish a counter, with pipelines of different depths.
fn check_scripts(servers: &[Server], each: usize) {
    let mut subscriber = subscribe(&servers[0], "numbers");
    on_clients(servers, |number, client| {
        let depth = [1, 1, 5, 20][number];
        for _ in 0..each / depth {
            client.send(&resp_request(&["EVAL", SCRIPT, "1", "counter"]).repeat(depth));
            for _ in 0..depth {
                assert_eq!(client.read().to_string(), "(nil)");
            }
        }
    });

    for number in 1..=CLIENTS * each {
        assert_eq!(next_message(&mut subscriber), number.to_string());
    }
}

/// Checks transactions that append their message to a list, which therefore has the commit order.
fn check_transactions(servers: &[Server], each: usize) {
    let mut subscriber = subscribe(&servers[0], "names");
    on_clients(servers, |number, client| {
        for round in 0..each {
            let name = format!("{number}-{round}");
            let commands = format!("MULTI; RPUSH log {name}; PUBLISH names {name}; EXEC");
            expect(client, &commands, &["OK", "QUEUED", "QUEUED"]);
            assert!(client.read().to_string().ends_with(", (integer) 1]"), "PUBLISH counts the subscriber");
        }
    });

    let RespReply::Array(committed) = open(&servers[0]).command(&["LRANGE", "log", "0", "-1"]) else { panic!() };
    assert_eq!(committed.len(), CLIENTS * each);
    for name in committed {
        assert_eq!(RespReply::Bulk(next_message(&mut subscriber).into_bytes()), name);
    }
}

/// Checks that a client's plain messages keep their places between those of its scripts.
fn check_order_of_each_publisher(servers: &[Server], each: usize) {
    let mut subscriber = subscribe(&servers[0], "mixed");
    let script = "redis.call('INCR', KEYS[1]) return redis.call('PUBLISH', 'mixed', ARGV[1])";
    on_clients(servers, |number, client| {
        let request = |round: usize| {
            let text = format!("{number} {round}");
            if round % 3 == 1 {
                resp_request(&["EVAL", script, "1", "counter", &text])
            } else {
                resp_request(&["PUBLISH", "mixed", &text])
            }
        };
        client.send(&Vec::from_iter((0..each).flat_map(request)));
        for _ in 0..each {
            assert!(matches!(client.read(), RespReply::Integer(_)));
        }
    });

    let mut next_rounds = [0; CLIENTS];
    for _ in 0..CLIENTS * each {
        let message = next_message(&mut subscriber);
        let (number, round) = message.split_once(' ').unwrap();
        let next_round = &mut next_rounds[number.parse::<usize>().unwrap()];
        assert_eq!(round, next_round.to_string());
        *next_round += 1;
    }
}

fn check(servers: &[Server], each: usize) {
    check_scripts(servers, each);
    check_transactions(servers, each);
    check_order_of_each_publisher(servers, each);
}

#[test]
fn messages_follow_the_commit_order_on_a_standalone_server() {
    check(&[Server::start_with(&["--set", "server.workers=4"])], scaled(4_000));
    check(&[Server::start_with(&["--set", "server.workers=4", "--fsync", "always"])], 200);
}

#[test]
fn messages_follow_the_commit_order_in_a_cluster() {
    check(&Nodes::unpartitioned(3), 200);
}

#[test]
fn messages_follow_the_commit_order_of_a_partition() {
    check(&Nodes::start(2, 3), 200);
}

#[test]
fn a_busy_publisher_does_not_delay_the_messages_of_others() {
    let server = Server::start_with(&["--set", "script.time_max=10min"]);
    let mut subscriber = subscribe(&server, "numbers");
    let mut busy = open(&server);
    let mut other = open(&server);
    busy.send(
        &[resp_request(&["EVAL", SCRIPT, "1", "counter"]), resp_request(&["EVAL", "while true do end", "0"])].concat(),
    );
    while other.run_line("GET counter") != "\"1\"" {}

    other.command(&["EVAL", SCRIPT, "1", "counter"]);
    assert_eq!([next_message(&mut subscriber), next_message(&mut subscriber)], ["1", "2"]);
}

#[test]
fn a_transaction_that_waits_for_response_memory_does_not_delay_the_messages_of_others() {
    let server = Server::start_with(&["--max-memory", "32MiB", "--workers", "1"]);
    let mut subscriber = subscribe(&server, "numbers");
    let mut other = open(&server);
    for _ in 0..60 {
        other.command(&["RPUSH", "big", &"v".repeat(100_000)]);
    }
    let mut stalled = Vec::from_iter((0..8).map(|_| open(&server)));
    for client in &mut stalled {
        client.send(&resp_request(&["LRANGE", "big", "0", "-1"]).repeat(4));
    }

    // The server closes stalled clients after a few seconds, so a round may find the budget free. One round must find it full.
    let is_overtaken = (1..=20).any(|round| {
        let mut waiting = open(&server);
        let commands = "MULTI; LRANGE big 0 -1; PUBLISH numbers transaction";
        expect(&mut waiting, commands, &["OK", "QUEUED", "QUEUED"]);
        waiting.send(&resp_request(&["EXEC"]));
        stalled.push(waiting);
        // The only worker has read the EXEC once it has answered two later requests.
        for _ in 0..2 {
            assert_eq!(other.run_line("PING"), "PONG");
        }

        other.command(&["EVAL", SCRIPT, "1", "counter"]);
        let first = next_message(&mut subscriber);
        if first == "transaction" {
            assert_eq!(next_message(&mut subscriber), round.to_string());
        }
        first != "transaction"
    });
    assert!(is_overtaken);
}
