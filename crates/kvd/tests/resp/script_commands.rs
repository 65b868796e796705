//! Tests that scripts can call every command that Redis allows them, in every mode.

use kvd_redis::{COMMANDS, Flags};
use kvd_testkit::{Nodes, RespConnection, RespReply, Server};

use super::deployments::{expect, open};

/// Calls a command from a script that declares `keys`.
fn call(client: &mut RespConnection, keys: &[&str], command: &str) -> String {
    let count = keys.len().to_string();
    let arguments = Vec::from_iter(command.split(' '));
    client.command(&[&["EVAL", "return redis.pcall(unpack(ARGV))", &count], keys, &arguments].concat()).to_string()
}

fn check(servers: &[Server]) {
    let mut subscriber = open(&servers[0]);
    subscriber.run_line("SUBSCRIBE news");
    subscriber.run_line("PSUBSCRIBE sport.*");
    subscriber.run_line("SSUBSCRIBE shard");
    expect(&mut open(&servers[0]), "MSET {k}1 ohmytext {k}2 mynewtext; RPUSH {k}list a", &["OK", "(integer) 1"]);

    for server in servers {
        let client = &mut open(server);
        // The keys `a` and `b` are in different partitions.
        for keys in [&[][..], &["a"], &["b"], &["a", "b"]] {
            assert_eq!(
                call(client, keys, "PUBSUB NUMSUB news other"),
                r#"["news", (integer) 1, "other", (integer) 0]"#
            );
        }

        for command in [
            "PUBSUB CHANNELS",
            "PUBSUB NUMPAT",
            "PUBSUB SHARDCHANNELS",
            "PUBSUB SHARDNUMSUB shard",
            "LCS {k}1 {k}2",
            "LCS {k}1 {k}2 IDX WITHMATCHLEN",
            "LCS {k}1 {k}list",
            "COMMAND COUNT",
            "COMMAND INFO get",
            "COMMAND DOCS get",
            "COMMAND GETKEYS SET a b",
            "OBJECT HELP",
            "READWRITE",
        ] {
            assert_eq!(call(client, &["{k}1"], command), client.run_line(command), "{command}");
        }
        for command in ["LASTSAVE", "SLOWLOG LEN"] {
            assert!(call(client, &[], command).starts_with("(integer) "), "{command}");
        }
    }
}

#[test]
fn scripts_call_server_commands_on_a_standalone_server() {
    check(&[Server::start()]);
}

#[test]
fn scripts_call_server_commands_in_a_cluster() {
    check(&Nodes::unpartitioned(3));
}

#[test]
fn scripts_call_server_commands_with_partitions() {
    let nodes = Nodes::start(2, 3);
    check(&nodes);
    assert_eq!(call(&mut open(&nodes[0]), &[], "CLUSTER KEYSLOT a"), "(integer) 15495");
}

#[test]
fn only_commands_flagged_noscript_are_refused() {
    let server = Server::start();
    let client = &mut open(&server);

    for spec in COMMANDS.iter().filter(|spec| !spec.flags.has(Flags::NOSCRIPT)) {
        let mut words = Vec::from_iter(spec.name.split('|'));
        words.resize(words.len().max(spec.arity.unsigned_abs().into()), "1");
        let reply = call(client, &[], &words.join(" "));
        assert!(!reply.contains("not allowed from script"), "{}: {reply}", spec.name);
    }
}

#[test]
fn a_large_comparison_needs_the_memory_of_a_script() {
    let server = Server::start_with(&["--set", "script.memory_max=8MiB"]);
    let client = &mut open(&server);
    for (bytes, fits) in [(1_000, true), (4_000, false)] {
        client.command(&["MSET", "a", &"x".repeat(bytes), "b", &"x".repeat(bytes)]);
        let reply = client.command(&["EVAL", "return redis.call('LCS', 'a', 'b', 'LEN')", "0"]);
        assert_eq!(reply == RespReply::Integer(bytes as i64), fits, "{reply}");
        assert_eq!(reply.to_string().contains("raise script.memory_max"), !fits, "{reply}");
    }
}
