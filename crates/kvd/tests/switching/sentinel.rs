//! Tests Sentinel discovery with raw RESP: the replies, failovers, addresses, authentication and limits.

use std::fs;
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr};

use kvd_testkit::{Launch, Nodes, RespConnection, RespReply, Server, resp_request};
use rustix::process::Signal;
use serde_json::Value;

use crate::resp::deployments::{eventually, expect, open};
use crate::rest::support::client;
use crate::secure::guarded::AuthServer;
use crate::secure::tls;

const SENTINEL: [&str; 2] = ["--sentinel", "127.0.0.1:0"];

const GET_ADDRESS: &str = "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster";

const NO_LEADER: &str = "(error) LOADING this member cannot confirm a leader; ask another member, or try again";

const NO_AUTH: &str = "(error) NOAUTH Authentication required.";

fn open_sentinel(server: &Server) -> RespConnection {
    RespConnection::open(server.sentinel_address())
}

/// Returns the reply to [`GET_ADDRESS`] that names `server`.
fn address_reply(server: &Server) -> String {
    format!(r#"["127.0.0.1", "{}"]"#, server.resp_address().port())
}

/// Waits until the member `asked` names a leader, and returns the leader's index.
fn find_leader(nodes: &[Server], asked: usize) -> usize {
    let mut sentinel = open_sentinel(&nodes[asked]);
    let mut leader = None;
    eventually(|| {
        let reply = sentinel.run_line(GET_ADDRESS);
        leader = nodes.iter().position(|node| address_reply(node) == reply);
        assert!(leader.is_some() || reply == "(nil)" || reply.starts_with("(error) LOADING"), "{reply}");
        leader.is_some()
    });
    leader.unwrap()
}

/// Opens a connection whose handshake has succeeded. A busy machine can delay the confirmation that the handshake needs.
fn open_with_hello(server: &Server) -> RespConnection {
    let mut sentinel = open_sentinel(server);
    eventually(|| {
        sentinel = open_sentinel(server);
        sentinel.run_line("HELLO 3").starts_with('{')
    });
    sentinel
}

/// Checks that the handshakes of the known clients fail at a member that has no leader.
fn check_handshakes_fail(server: &Server) {
    for (commands, replies) in [
        ("HELLO 3", &[NO_LEADER][..]),
        ("HELLO 3 AUTH default old SETNAME app", &[NO_LEADER]),
        ("PING", &[NO_LEADER]),
        ("CLIENT SETNAME app; PING", &["OK", NO_LEADER]),
        ("AUTH old", &[]),
    ] {
        let mut sentinel = open_sentinel(server);
        expect(&mut sentinel, commands, replies);
        assert!(sentinel.is_closed(), "{commands}");
    }
}

/// Makes the member `target` the leader, and returns whether that has succeeded.
fn transfer_leadership(nodes: &Nodes, target: usize) -> bool {
    let client = client(&nodes[target]);
    let Ok(cluster) = client.cluster() else { return false };
    let member = cluster.members.iter().find(|member| member.address == nodes.peer_address(target)).unwrap();
    client.lead(member.id).is_ok()
}

/// Subscribes to `+switch-master` at every member. Call this before looking for the leader, so that no election is missed.
fn subscribe_at_all(nodes: &[Server]) -> Vec<RespConnection> {
    let subscribe = |member| {
        find_leader(nodes, member);
        let mut subscriber = open_sentinel(&nodes[member]);
        expect(&mut subscriber, "SUBSCRIBE +switch-master", &[r#"["subscribe", "+switch-master", (integer) 1]"#]);
        subscriber
    };
    (0..nodes.len()).map(subscribe).collect()
}

/// Reads messages until one announces a leader that `is_expected` accepts, and returns that leader's index.
fn wait_for_switch(subscriber: &mut RespConnection, nodes: &[Server], is_expected: impl Fn(usize) -> bool) -> usize {
    let address = |index: usize| format!("127.0.0.1 {}", nodes[index].resp_address().port());
    let message = |former, leader| {
        format!(r#"["message", "+switch-master", "mymaster {} {}"]"#, address(former), address(leader))
    };

    loop {
        let received = subscriber.read().to_string();
        let leader =
            (0..nodes.len()).find(|leader| (0..nodes.len()).any(|former| message(former, *leader) == received));
        let leader = leader.unwrap_or_else(|| panic!("unexpected message {received}"));
        if is_expected(leader) {
            return leader;
        }
    }
}

/// Runs a command on new connections to the Redis port until its reply contains `expected`.
fn expect_eventually(server: &Server, command: &str, expected: &str) {
    eventually(|| {
        let mut connection = open(server);
        connection.send(format!("{command}\r\n").as_bytes());
        connection.try_read().is_some_and(|reply| reply.to_string().contains(expected))
    });
}

/// Checks that every member lists the other members as Sentinels, and passes the checks that clients make at a master.
fn check_members(nodes: &[Server]) {
    for (index, node) in nodes.iter().enumerate() {
        let is_listed =
            |reply: &str, other: &Server| reply.contains(&format!(r#""port", "{}""#, other.sentinel_address().port()));
        eventually(|| {
            let reply = open_sentinel(node).run_line("SENTINEL SENTINELS mymaster");
            nodes.iter().enumerate().all(|(other_index, other)| is_listed(&reply, other) == (other_index != index))
        });
        eventually(|| {
            let reply = open_sentinel(node).run_line("SENTINEL MASTER mymaster");
            reply.ends_with(r#""num-other-sentinels", "2", "quorum", "2"]"#)
        });

        expect_eventually(node, "ROLE", r#"["master", "#);
        expect_eventually(node, "INFO replication", "role:master");
    }
}

/// Kills the leader, and checks that a subscriber at a survivor is sent to a member that has the data.
fn check_killed_leader(nodes: &mut Nodes) {
    let mut subscribers = subscribe_at_all(nodes);
    let leader = find_leader(nodes, 0);
    let survivor = (leader + 1) % nodes.len();
    expect_eventually(&nodes[leader], "SET acknowledged 1", "OK");

    nodes[leader].kill();
    let successor = wait_for_switch(&mut subscribers[survivor], nodes, |successor| successor != leader);
    assert_ne!(find_leader(nodes, survivor), leader);
    expect_eventually(&nodes[successor], "GET acknowledged", r#""1""#);
    expect_eventually(&nodes[successor], "SET later 1", "OK");
}

fn ready(server: &Server) -> Value {
    serde_json::from_slice(&fs::read(server.data_dir().join("kvd.ready")).unwrap()).unwrap()
}

#[test]
fn a_standalone_server_reports_itself() {
    let server = Server::start_with(&["--sentinel", "127.0.0.1:0", "--set", "sentinel.names=mymaster,jobs"]);
    let mut sentinel = open_sentinel(&server);
    let port = server.resp_address().port();

    let RespReply::Array(fields) = sentinel.command(&["SENTINEL", "MASTER", "jobs"]) else {
        panic!("expected an array")
    };
    let run_id = fields[7].to_string();
    assert_eq!(run_id.trim_matches('"').len(), 40);
    let record = |name| {
        format!(
            concat!(
                r#""name", "{}", "ip", "127.0.0.1", "port", "{}", "runid", {}, "flags", "master", "#,
                r#""num-slaves", "0", "num-other-sentinels", "0", "quorum", "1""#
            ),
            name, port, run_id
        )
    };

    for (command, expected) in [
        (GET_ADDRESS, address_reply(&server)),
        ("sentinel get-master-addr-by-name jobs", address_reply(&server)),
        ("SENTINEL MASTERS", format!("[[{}], [{}]]", record("mymaster"), record("jobs"))),
    ] {
        assert_eq!(sentinel.run_line(command), expected);
    }
    for (command, expected) in [
        ("SENTINEL GET-MASTER-ADDR-BY-NAME other", "(nil)"),
        ("SENTINEL MASTER other", "(error) ERR No such master with that name"),
        ("SENTINEL SENTINELS jobs", "[]"),
        ("SENTINEL REPLICAS jobs", "[]"),
        ("SENTINEL SLAVES jobs", "[]"),
        ("SENTINEL", "(error) ERR wrong number of arguments for 'sentinel'"),
        ("SENTINEL MASTER", "(error) ERR wrong number of arguments for 'sentinel|master'"),
        ("SENTINEL FAILOVER jobs", "(error) ERR unknown subcommand 'failover'"),
        ("SET key value", "(error) ERR unknown command 'SET' on the Sentinel port"),
        ("PUBLISH +switch-master forged", "(error) ERR unknown command 'PUBLISH' on the Sentinel port"),
        ("CLIENT KILL TYPE normal", "(error) ERR unknown command"),
        ("CLIENT MAINT_NOTIFICATIONS ON", "(error) ERR unknown subcommand"),
        ("CLIENT SETNAME app", "OK"),
        ("CLIENT SETINFO LIB-NAME redis-py", "OK"),
        ("PING", "PONG"),
        ("ROLE", r#"["sentinel", ["mymaster", "jobs"]]"#),
        ("HELLO 4", "(error) NOPROTO"),
    ] {
        let reply = sentinel.run_line(command);
        assert!(reply.starts_with(expected), "{command}: {reply}");
    }

    let info = sentinel.run_line("INFO");
    assert!(info.contains("redis_mode:sentinel"), "{info}");
    assert!(
        info.contains(&format!("master1:name=jobs,status=ok,address=127.0.0.1:{port},slaves=0,sentinels=1")),
        "{info}"
    );

    let hello = sentinel.run_line("HELLO 3");
    assert!(hello.starts_with('{') && hello.contains(r#""mode", "sentinel""#), "{hello}");
    assert_eq!(sentinel.run_line("SENTINEL MASTER jobs"), format!("{{{}}}", record("jobs")));
    assert_eq!(sentinel.run_line("QUIT"), "OK");
    assert!(sentinel.is_closed());

    let status =
        server.launch().command("kvd").arg("status").arg("--data-dir").arg(server.data_dir()).output().unwrap();
    let status = String::from_utf8(status.stdout).unwrap();
    assert!(status.contains(&format!(" redis+sentinel://{}\n", server.sentinel_address())), "{status}");
}

#[test]
fn subscriptions_behave_as_in_redis_and_do_not_delay_a_stop() {
    let mut server = Server::start_with(&SENTINEL);
    let mut subscriber = open_sentinel(&server);

    expect(
        &mut subscriber,
        "SUBSCRIBE a b",
        &[r#"["subscribe", "a", (integer) 1]"#, r#"["subscribe", "b", (integer) 2]"#],
    );
    expect(&mut subscriber, "PSUBSCRIBE *", &[r#"["psubscribe", "*", (integer) 3]"#]);
    // An application's messages do not reach this port, so the next reply is that of PING.
    assert_eq!(open(&server).run_line("PUBLISH a text"), "(integer) 0");
    expect(&mut subscriber, "PING", &[r#"["pong", ""]"#]);
    assert!(subscriber.run_line(GET_ADDRESS).starts_with("(error) ERR only (P)SUBSCRIBE"));

    expect(
        &mut subscriber,
        "UNSUBSCRIBE",
        &[r#"["unsubscribe", "a", (integer) 2]"#, r#"["unsubscribe", "b", (integer) 1]"#],
    );
    expect(&mut subscriber, "PUNSUBSCRIBE *", &[r#"["punsubscribe", "*", (integer) 0]"#]);
    expect(&mut subscriber, "UNSUBSCRIBE; PING", &[r#"["unsubscribe", (nil), (integer) 0]"#, "PONG"]);

    subscriber.run_line("HELLO 3");
    expect(&mut subscriber, "SUBSCRIBE a; PING", &[r#">["subscribe", "a", (integer) 1]"#, "PONG"]);
    assert_eq!(subscriber.run_line(GET_ADDRESS), address_reply(&server));

    assert!(server.stop().success());
    assert!(subscriber.is_closed());
}

#[test]
fn subscribers_follow_a_transferred_and_a_killed_leader() {
    let mut nodes = Nodes::unpartitioned_with(3, &SENTINEL);
    check_members(&nodes);

    let mut subscribers = subscribe_at_all(&nodes);
    // These are two of the patterns of node-redis, none of which matches `+switch-master`.
    let mut pattern_subscriber = open_with_hello(&nodes[0]);
    pattern_subscriber.run_line("PSUBSCRIBE switch-master");
    pattern_subscriber.run_line("PSUBSCRIBE +slave");

    let leader = find_leader(&nodes, 0);
    let target = (leader + 1) % 3;
    eventually(|| transfer_leadership(&nodes, target));
    for subscriber in &mut subscribers {
        wait_for_switch(subscriber, &nodes, |successor| successor != leader);
    }
    let message = pattern_subscriber.read().to_string();
    assert!(message.starts_with(r#">["pmessage", "+slave", "+slave", "slave 127.0.0.1:"#), "{message}");

    check_killed_leader(&mut nodes);
}

#[test]
fn a_paused_leader_is_replaced_and_does_not_name_itself_when_it_resumes() {
    let nodes = Nodes::unpartitioned_with(3, &SENTINEL);
    let mut subscribers = subscribe_at_all(&nodes);
    let leader = find_leader(&nodes, 0);
    let survivors = [(leader + 1) % 3, (leader + 2) % 3];
    let mut paused_sentinel = open_sentinel(&nodes[leader]);

    nodes[leader].signal(Signal::STOP);
    let successor = wait_for_switch(&mut subscribers[survivors[0]], &nodes, |successor| successor != leader);
    expect_eventually(&nodes[successor], "SET key 1", "OK");

    // The former leader resumes alone, with a request that arrived during its pause.
    for survivor in survivors {
        nodes[survivor].signal(Signal::STOP);
    }
    paused_sentinel.send(format!("{GET_ADDRESS}\r\n").as_bytes());
    nodes[leader].signal(Signal::CONT);
    assert_eq!(paused_sentinel.read().to_string(), "(nil)");

    for survivor in survivors {
        nodes[survivor].signal(Signal::CONT);
    }
    wait_for_switch(&mut subscribers[leader], &nodes, |successor| successor != leader);
}

#[test]
fn a_member_without_a_quorum_names_no_leader() {
    let nodes = Nodes::unpartitioned_with(3, &["--sentinel", "127.0.0.1:0", "--set", "cluster.election_timeout=1s"]);

    // Isolate a follower, and then the leader.
    for offset in [1, 0] {
        let isolated = (find_leader(&nodes, 0) + offset) % 3;
        find_leader(&nodes, isolated);
        let others = [&nodes[(isolated + 1) % 3], &nodes[(isolated + 2) % 3]];
        let mut established = open_with_hello(&nodes[isolated]);

        for other in others {
            other.signal(Signal::STOP);
        }
        let commands = format!("{GET_ADDRESS}; SENTINEL MASTERS; SENTINEL MASTER mymaster; PING");
        expect(&mut open_sentinel(&nodes[isolated]), &commands, &["(nil)", NO_LEADER, NO_LEADER, "PONG"]);
        check_handshakes_fail(&nodes[isolated]);

        // Subscribers stay connected, so that they learn about the next leader.
        assert_eq!(established.run_line("PING"), "PONG");
        let replies = [r#"["subscribe", "a", (integer) 1]"#, r#"["pong", ""]"#];
        expect(&mut open_sentinel(&nodes[isolated]), "SUBSCRIBE a; PING", &replies);

        for other in others {
            other.signal(Signal::CONT);
        }
    }
}

#[test]
fn partitions_report_the_leader_of_the_node_group() {
    let mut nodes = Nodes::start_with(2, 3, &SENTINEL);
    check_members(&nodes);

    // An isolated node closes its connections, because some clients otherwise never look for another node.
    let isolated = find_leader(&nodes, 0);
    let mut connection = open(&nodes[isolated]);
    assert_eq!(connection.run_line("PING"), "PONG");
    let others = [(isolated + 1) % 3, (isolated + 2) % 3];
    for other in others {
        nodes[other].signal(Signal::STOP);
    }
    assert!(connection.is_closed());
    assert_eq!(open_sentinel(&nodes[isolated]).run_line("SENTINEL MASTERS"), NO_LEADER);
    check_handshakes_fail(&nodes[isolated]);
    for other in others {
        nodes[other].signal(Signal::CONT);
    }

    check_killed_leader(&mut nodes);
}

#[test]
fn members_publish_their_current_addresses() {
    let mut nodes = Nodes::unpartitioned_with(2, &["--set", "cluster.election_timeout=1s"]);
    let restart = |server: &mut Server, flags: &str| {
        server.kill();
        server.launch_mut().args.extend(flags.split(' ').map(str::to_owned));
        server.restart();
    };
    let expect_first_as_leader = |nodes: &Nodes, expected: &str| {
        eventually(|| transfer_leadership(nodes, 0) && open_sentinel(&nodes[1]).run_line(GET_ADDRESS) == expected);
    };

    // A leader without a Sentinel port is reported too, but it is not listed as a Sentinel.
    restart(&mut nodes[1], "--sentinel 127.0.0.1:0");
    expect_first_as_leader(&nodes, &address_reply(&nodes[0]));
    assert_eq!(open_sentinel(&nodes[1]).run_line("SENTINEL SENTINELS mymaster"), "[]");

    restart(
        &mut nodes[0],
        "--sentinel 127.0.0.1:0 --set resp.advertise=db.example:1 --set sentinel.advertise=db.example:2",
    );
    expect_first_as_leader(&nodes, r#"["db.example", "1"]"#);
    let sentinels = open_sentinel(&nodes[1]).run_line("SENTINEL SENTINELS mymaster");
    assert!(sentinels.contains(r#""ip", "db.example", "port", "2""#), "{sentinels}");
    assert!(sentinels.ends_with(r#""flags", "sentinel"]]"#), "{sentinels}");
}

#[test]
fn a_wildcard_is_reported_as_the_address_that_the_client_used() {
    let wildcards = ["--sentinel", "0.0.0.0:0", "--resp", "0.0.0.0:0", "--set", "security.insecure_no_tls=true"];
    let guarded = AuthServer::start("", &wildcards);
    let server = &guarded.server;

    let host = Ipv4Addr::new(127, 0, 0, 2);
    let mut sentinel = RespConnection::open((host, server.sentinel_address().port()).into());
    assert_eq!(sentinel.run_line(GET_ADDRESS), format!(r#"["{host}", "{}"]"#, server.resp_address().port()));
}

#[test]
fn any_password_is_accepted_without_sentinel_auth() {
    let guarded = AuthServer::start("", &SENTINEL);
    let without_tokens = Server::start_with(&SENTINEL);
    let with_token = format!("AUTH {}", guarded.admin);

    for server in [&guarded.server, &without_tokens] {
        for handshake in
            ["PING", "AUTH old", "AUTH user old", "HELLO 3 AUTH default old", "HELLO 2 AUTH user old", &with_token]
        {
            let mut sentinel = open_sentinel(server);
            let reply = sentinel.run_line(handshake);
            assert!(!reply.starts_with("(error)"), "{handshake}: {reply}");
            assert_eq!(sentinel.run_line(GET_ADDRESS), address_reply(server));
        }
    }

    assert!(!guarded.server.log().contains("authentication failed"));
    assert!(open(&guarded.server).run_line("AUTH old").starts_with("(error) WRONGPASS"));
}

#[test]
fn sentinel_auth_requires_a_current_token() {
    let guarded = AuthServer::start("sentinel.auth = true", &SENTINEL);
    let secret = guarded.token(&["create", "app", "--read"]);
    let mut sentinel = open_sentinel(&guarded.server);

    expect(&mut sentinel, &format!("{GET_ADDRESS}; SUBSCRIBE a; INFO; ROLE; PING"), &[NO_AUTH; 5]);
    assert!(sentinel.run_line("HELLO 3").starts_with("(error) NOAUTH HELLO"));
    assert!(sentinel.run_line(&format!("AUTH ops {secret}")).starts_with("(error) WRONGPASS"));
    assert!(sentinel.run_line(&format!("HELLO 3 AUTH app {secret}")).starts_with('{'));
    assert_eq!(sentinel.run_line(GET_ADDRESS), address_reply(&guarded.server));

    guarded.token(&["revoke", "app"]);
    assert_eq!(sentinel.run_line(GET_ADDRESS), NO_AUTH);
    assert!(!guarded.server.log().contains(&secret));
}

#[test]
fn a_client_gets_the_address_that_matches_its_use_of_tls() {
    let certificates = tempfile::tempdir().unwrap();
    let dir = certificates.path().to_owned();
    let created =
        Launch::default().command("kvd").args(["cert", "new"]).arg(&dir).args(["--host", "db.example"]).output();
    assert!(created.unwrap().status.success());

    let settings = format!("tls.cert = '{0}/server.pem'\ntls.key = '{0}/server.key'", dir.display());
    let flags =
        ["--set", "resp.listen=127.0.0.1:0,tls:127.0.0.1:0", "--set", "sentinel.listen=127.0.0.1:0,tls:127.0.0.1:0"];
    let mut guarded = AuthServer::start_in(certificates, &settings, &flags);
    let tls_address = |server: &Server, key: &str, index: usize| -> SocketAddr {
        ready(server)[key][index].as_str().unwrap().strip_prefix("tls:").unwrap().parse().unwrap()
    };

    let server = &mut guarded.server;
    assert_eq!(open_sentinel(server).run_line(GET_ADDRESS), address_reply(server));
    let mut stream = tls::connect(tls_address(server, "sentinel", 1), &dir, &rustls::version::TLS13, None);
    stream.write_all(format!("{GET_ADDRESS}\r\n").as_bytes()).unwrap();
    let lines: Vec<_> = (0..5).map(|_| tls::read_line(&mut stream)).collect();
    assert_eq!(lines[4], tls_address(server, "resp", 1).port().to_string());

    let plaintext_reply = RespConnection::open(tls_address(server, "sentinel", 1)).run_line("PING");
    assert!(plaintext_reply.starts_with("(error) ERR this port requires TLS"), "{plaintext_reply}");

    // If the Redis port has only TLS, a plain Sentinel port reports that address.
    server.kill();
    server.launch_mut().args.extend(["--resp", "tls:127.0.0.1:0"].map(str::to_owned));
    server.restart();
    let expected = format!(r#"["127.0.0.1", "{}"]"#, tls_address(server, "resp", 0).port());
    assert_eq!(open_sentinel(server).run_line(GET_ADDRESS), expected);
}

#[test]
fn requests_and_subscriptions_are_limited() {
    let server = Server::start_with(&["--sentinel", "127.0.0.1:0", "--set", "limits.body_idle_timeout=2s"]);
    let mut idle = open_sentinel(&server);
    assert_eq!(idle.run_line("PING"), "PONG");

    for (request, expected) in
        [("*11\r\n", "invalid multibulk length"), ("*2\r\n$4\r\nPING\r\n$16385\r\n", "invalid bulk length")]
    {
        let mut sentinel = open_sentinel(&server);
        sentinel.send(request.as_bytes());
        assert_eq!(sentinel.read().to_string(), format!("(error) ERR Protocol error: {expected}"));
        assert!(sentinel.is_closed());
    }
    let longest = vec![b'x'; 16 << 10];
    assert_eq!(open_sentinel(&server).command(&[b"PING".as_slice(), &longest]), RespReply::Bulk(longest));

    let mut subscriber = open_sentinel(&server);
    let is_refused =
        |reply: String| reply.starts_with("(error) ERR a connection to the Sentinel port can subscribe to at most");
    assert!(is_refused(subscriber.run_line(&format!("SUBSCRIBE short {}", "x".repeat(129)))));
    for number in 1..=64 {
        let reply = subscriber.run_line(&format!("SUBSCRIBE {number}"));
        assert_eq!(reply, format!(r#"["subscribe", "{number}", (integer) {number}]"#));
    }
    assert!(is_refused(subscriber.run_line("PSUBSCRIBE *")));

    // An incomplete request times out, and an idle connection does not.
    let mut incomplete = open_sentinel(&server);
    incomplete.send(&resp_request(&["PING", "text"])[..10]);
    assert!(incomplete.is_closed());
    assert_eq!(idle.run_line("PING"), "PONG");
}

#[test]
fn clients_without_a_token_cannot_take_all_connections() {
    let guarded = AuthServer::start("limits.connections_max = 8", &["--sentinel", "127.0.0.1:0", "--workers", "1"]);

    let mut with_token = open_sentinel(&guarded.server);
    assert_eq!(with_token.run_line(&format!("AUTH {}", guarded.admin)), "OK");

    let mut connections = Vec::new();
    for _ in 0..16 {
        let mut sentinel = open_sentinel(&guarded.server);
        expect(&mut sentinel, "AUTH old; PING", &["OK", "PONG"]);
        connections.push(sentinel);
    }

    assert!(connections[0].is_closed());
    assert_eq!(with_token.run_line("PING"), "PONG");
    assert_eq!(guarded.resp(&guarded.admin).run_line("PING"), "PONG");
}

#[test]
fn unusable_settings_are_rejected() {
    for (flags, expected) in [
        ("--sentinel unix:/run/sentinel.sock", "expected HOST:PORT or tls:HOST:PORT"),
        ("--sentinel tls:127.0.0.1:0", "requires tls.cert and tls.key"),
        ("--sentinel 0 --resp off", "give --resp (resp.listen) a TCP address"),
        ("--sentinel 0 --set cluster.redirect=true", "cannot follow redirects"),
        ("--sentinel 0 --set sentinel.auth=true", "the server has no tokens"),
        (
            "--sentinel 0.0.0.0:0 --set sentinel.auth=true --set security.tokens=tokens.toml",
            "cross the network unencrypted",
        ),
        ("--sentinel 0 --set sentinel.advertise=tls:db.example:1", "sentinel.listen has no TLS"),
        ("--set sentinel.advertise=0.0.0.0:1", "an address that clients can connect to"),
        ("--set sentinel.names=", "expected 1 to 32 names"),
        ("--set sentinel.names=a,a", "a is listed twice"),
        ("--set sentinel.names=a\tb", "without spaces or commas"),
    ] {
        let output =
            Launch::default().command("kvd").args(["config", "check"]).args(flags.split(' ')).output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success() && error.contains(expected), "{flags}: {error}");
    }
}
