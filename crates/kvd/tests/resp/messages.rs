//! Tests pub/sub under load. A subscriber either receives every message or is disconnected. All subscribers see the
//! same order, and no message arrives before the writes that preceded it are visible.

use std::thread;

use kvd_testkit::{RespConnection, RespReply, Server, resp_request};

fn subscriber(server: &Server, channel: &str) -> RespConnection {
    let mut connection = RespConnection::open(server.resp_address());
    assert_eq!(
        connection.run_line(&format!("SUBSCRIBE {channel}")),
        format!(r#"["subscribe", "{channel}", (integer) 1]"#)
    );
    connection
}

fn message(connection: &mut RespConnection) -> String {
    let RespReply::Array(mut parts) = connection.read() else { panic!("expected a message") };
    let Some(RespReply::Bulk(text)) = parts.pop() else { panic!("expected a message, found {parts:?}") };
    String::from_utf8(text).unwrap()
}

#[test]
fn all_subscribers_get_all_messages_in_one_order() {
    const EACH: usize = 1_000;
    let server = Server::start_with(&["--set", "server.workers=3"]);
    let mut subscribers = [(); 4].map(|()| subscriber(&server, "c"));
    let texts = |name| (0..EACH).map(move |number| format!("{name}{number}"));
    let _publishers = ["a", "b", "c"].map(|name| {
        let mut publisher = RespConnection::open(server.resp_address());
        publisher.send(&texts(name).flat_map(|text| resp_request(&["PUBLISH", "c", &text])).collect::<Vec<_>>());
        publisher
    });

    let received =
        subscribers.each_mut().map(|connection| (0..3 * EACH).map(|_| message(connection)).collect::<Vec<_>>());
    assert!(received.iter().all(|messages| *messages == received[0]));
    for name in ["a", "b", "c"] {
        assert!(received[0].iter().filter(|text| text.starts_with(name)).cloned().eq(texts(name)));
    }
}

#[test]
fn message_arrives_after_its_publishers_writes_are_visible() {
    let server = Server::start_with(&["--set", "storage.fsync=always"]);
    let mut listener = subscriber(&server, "c");
    let [mut publisher, mut reader] = [(); 2].map(|()| RespConnection::open(server.resp_address()));
    for number in 0..40 {
        let commands = match number % 2 {
            0 => format!("SET k {number}\r\nPUBLISH c {number}\r\n"),
            _ => format!("MULTI\r\nPUBLISH c {number}\r\nSET k {number}\r\nEXEC\r\n"),
        };
        publisher.send(commands.as_bytes());
        let published = message(&mut listener);
        assert_eq!(reader.command(&["GET", "k"]), RespReply::Bulk(published.into_bytes()));
    }
}

#[test]
fn no_message_follows_the_end_of_a_subscription() {
    let server = Server::start_with(&["--set", "server.workers=2"]);
    let [mut publisher, mut client] = [(); 2].map(|()| RespConnection::open(server.resp_address()));
    let changing = thread::spawn(move || {
        for _ in 0..100 {
            assert!(client.run_line("SUBSCRIBE c").starts_with(r#"["subscribe""#));
            client.send(b"UNSUBSCRIBE\r\n");
            while client.read().to_string().starts_with(r#"["message""#) {}
            assert_eq!(client.run_line("PING"), "PONG");
        }
    });

    while !changing.is_finished() {
        publisher.send(&b"PUBLISH c m\r\n".repeat(20));
        for _ in 0..20 {
            publisher.read();
        }
    }
    changing.join().unwrap();
}

#[test]
fn stalled_subscriber_is_disconnected_and_others_continue() {
    for (args, reason) in [(&[][..], "exceeded 32 MiB"), (&["--set", "memory.max=64MiB"], "the largest backlog")] {
        let server = Server::start_with(args);
        let [mut stuck, mut reading] = [(); 2].map(|()| subscriber(&server, "c"));
        let mut publisher = RespConnection::open(server.resp_address());
        let text = "m".repeat(256 << 10);

        let is_cut = (0..400).any(|_| {
            let receivers = publisher.command(&["PUBLISH", "c", &text]);
            assert!(message(&mut reading) == text);
            receivers == RespReply::Integer(1)
        });
        assert!(is_cut, "the subscriber is still connected with a backlog of 100 MiB");

        stuck.wait_until_closed();
        assert!(publisher.run_line("INFO stats").contains("client_output_buffer_limit_disconnections:1\\r"));
        assert!(server.log().contains(reason), "{}", server.log());
    }
}

#[test]
fn subscriptions_above_a_limit_are_rejected_entirely() {
    let server = Server::start_with(&["--set", "memory.max=64MiB"]);
    let mut client = RespConnection::open(server.resp_address());
    for (command, count, length, refusal) in [
        ("PSUBSCRIBE", 10_001, 1, "at most 10000 patterns"),
        ("PSUBSCRIBE", 2, 1_025, "at most 1024 bytes"),
        ("SUBSCRIBE", 2, 70_000, "longer than 65536 bytes"),
        ("SUBSCRIBE", 40, 60_000, "OOM the subscriptions"),
    ] {
        let names = (0..count).map(|number| format!("{number}{}", "n".repeat(length)));
        let reply = client.command(&[command.to_owned()].into_iter().chain(names).collect::<Vec<_>>()).to_string();
        assert!(reply.contains(refusal), "{reply}");
        assert_eq!(client.run_line("PING"), "PONG");
    }
}

#[test]
fn concurrent_subscriptions_share_their_budget() {
    // Each request needs most of the budget, and so long that the only worker serves the others meanwhile.
    let server = Server::start_with(&["--set", "memory.max=128MiB", "--workers", "1"]);
    let names = (0..30_000).map(|number| number.to_string());
    let request: Vec<_> = ["SUBSCRIBE".to_owned()].into_iter().chain(names).collect();
    let mut clients: Vec<_> = (0..4).map(|_| RespConnection::open(server.resp_address())).collect();

    let replies: Vec<_> = std::thread::scope(|scope| {
        let threads: Vec<_> = clients.iter_mut().map(|client| scope.spawn(|| client.command(&request))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap().to_string()).collect()
    });

    let refusals = replies.iter().filter(|reply| reply.contains("OOM the subscriptions"));
    assert_eq!(refusals.count(), 3, "{replies:?}");
}

#[test]
fn client_list_and_info_show_subscribers() {
    let server = Server::start();
    let mut listener = subscriber(&server, "c");
    listener.run_line("PSUBSCRIBE p*");
    let mut client = RespConnection::open(server.resp_address());
    client.run_line("CLIENT TRACKING ON");
    client.run_line("GET k");

    for (kind, shown) in [("pubsub", "flags=P db=0 sub=1 psub=1"), ("normal", "flags=t db=0 sub=0")] {
        let list = client.run_line(&format!("CLIENT LIST TYPE {kind}"));
        assert!(list.contains(shown) && list.matches("flags=").count() == 1, "{list}");
    }

    let info = client.run_line("INFO");
    for name in ["pubsub_clients", "pubsub_channels", "pubsub_patterns", "tracking_clients", "tracking_total_keys"] {
        assert!(info.contains(&format!("{name}:1\\r")), "{name}");
    }
}

#[test]
fn a_subscriber_that_would_miss_notifications_is_disconnected() {
    let server = Server::start_with(&["--set", "resp.notify=EA", "--set", "watch.retain_bytes=1MiB"]);
    let [mut events, mut other] = ["__keyevent@0__:del", "c"].map(|channel| subscriber(&server, channel));
    let mut writer = RespConnection::open(server.resp_address());

    // Each COPY is large enough to evict the previous commit from the buffer of commits retained for watches.
    writer.run_line("SETRANGE large 1100000 x");
    while !writer.run_line("INFO stats").contains("disconnections:1\\r") {
        writer.send(&b"COPY large copy REPLACE\r\n".repeat(4));
        for _ in 0..4 {
            writer.read();
        }
    }

    assert!(events.is_closed());
    assert_eq!(other.run_line("PING"), r#"["pong", ""]"#);
}

#[test]
fn subscribers_do_not_delay_shutdown() {
    let mut server = Server::start();
    let mut listener = subscriber(&server, "__keyevent@0__:del");
    assert!(server.stop().success());
    assert!(listener.is_closed());
}

#[test]
fn monitor_shows_one_line_per_command_and_redacts_secrets() {
    let server = Server::start();
    let [mut monitor, mut client] = [(); 2].map(|()| RespConnection::open(server.resp_address()));
    assert_eq!([monitor.run_line("MONITOR"), monitor.run_line("MONITOR")], ["OK", "OK"]);

    for line in
        ["SELECT 2", "AUHT secret", "AUTH secret", r#"SET k "it's\r\n""#, &format!("ECHO {}", "x".repeat(9_000))]
    {
        client.run_line(line);
    }

    for (database, end) in [
        (0, r#""SELECT" "2""#),
        (2, r#""AUTH" "(redacted)""#),
        (2, r#""SET" "k" "it's\r\n""#),
        (2, r#"x" "(truncated)""#),
    ] {
        let line = monitor.read().to_string();
        assert!(line.contains(&format!(" [{database} 127.0.0.1:")) && line.ends_with(end), "{line}");
    }
}
