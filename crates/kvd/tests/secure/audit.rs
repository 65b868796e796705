//! Tests that each line of the audit log names its subject, and contains neither a value nor a secret.

use std::fs;

use kvd_testkit::{Nodes, RespConnection, RespReply, Server};
use serde_json::Value;

use super::guarded::{AuthServer, bearer};
use crate::rest::support::ask;

const LIBRARY: &str = "#!lua name=shop\nredis.register_function('buy', function() return 'private' end)";

/// Returns the audit lines of a server from those that `seen` has counted on, as `token: action: subject: outcome`.
fn new_lines(server: &Server, seen: &mut usize) -> Vec<String> {
    let log = server.log();
    let events = log.lines().filter(|line| line.contains(r#""target":"audit""#));
    let describe = |line: &str| {
        let event: Value = serde_json::from_str(line).unwrap();
        assert!(event["address"].is_string(), "{line}");
        ["token", "action", "subject", "outcome"].map(|field| event[field].as_str().unwrap()).join(": ")
    };

    let lines: Vec<String> = events.skip(*seen).map(describe).collect();
    *seen += lines.len();
    lines
}

#[test]
fn rest_requests_name_their_subject() {
    let guarded = AuthServer::start("", &[]);
    let reader = guarded.token(&["create", "reader", "--read=a"]);
    let mut seen = 0;
    new_lines(&guarded.server, &mut seen);

    let long_prefix = format!("DELETE /v1/keys?prefix={}", "p".repeat(1_000));
    let long_subject = format!("delete prefix: prefix '{}'... in database 0", "p".repeat(200));
    let revoke_secret = format!("DELETE /v1/admin/tokens?name={reader}");
    let read_only = r#"{"mode":"read-only","writer":"mover","reason":"private"}"#;
    // This is the base64 of `#!lua name=a` and a newline.
    let libraries = r#"{"sources_b64":["IyFsdWEgbmFtZT1hCg=="]}"#;

    // The last column is the subject of a refusal, if that differs because the body is not read.
    for (request, body, expected, unread) in [
        ("DELETE /v1/keys?prefix=user:&db=3", "", "delete prefix: prefix 'user:' in database 3", None),
        ("DELETE /v1/keys?prefix=a%27%0A%FF", "", r"delete prefix: prefix 'a\'\n\xff' in database 0", None),
        (&long_prefix, "", &long_subject, None),
        ("DELETE /v1/keys?all=true", "", "clear: database 0", None),
        ("DELETE /v1/keys?all=true&db=2", "", "clear: database 2", None),
        ("POST /v1/import?db=4", "", "import: database 4", None),
        ("POST /v1/import", "", "import: the databases that the file names", None),
        ("POST /v1/admin/lead?member=7", "", "lead: member 7", None),
        ("POST /v1/admin/remove?member=8", "", "remove: member 8", None),
        ("POST /v1/admin/snapshot", "", "snapshot: this server", None),
        ("POST /v1/admin/reload", "", "reload: this server", None),
        ("POST /v1/admin/tokens", "private", "create token: unread tokens", None),
        ("DELETE /v1/admin/tokens?name=reader", "", "revoke token: token 'reader'", None),
        (&revoke_secret, "", "revoke token: an unknown token", None),
        ("DELETE /v1/slow", "", "reset slow log: this server", None),
        ("DELETE /v1/clients?id=999999&member=2", "", "close client: client 999999 of member 2", None),
        ("POST /v1/functions", libraries, "change libraries: library 'a'", Some("change libraries: unread libraries")),
        ("POST /v1/functions", "private", "change libraries: unread libraries", None),
        (
            "PUT /v1/admin/access",
            read_only,
            "set access mode: the store as read-only with writer 'mover'",
            Some("set access mode: the store"),
        ),
    ] {
        guarded.request(&bearer(&reader), request, body);
        guarded.request(&bearer(&guarded.admin), request, body);

        let refused = format!("reader: {}: refused", unread.unwrap_or(expected));
        assert_eq!(new_lines(&guarded.server, &mut seen), [refused, format!("ops: {expected}: allowed")], "{request}");
    }

    let log = guarded.server.log();
    assert!(!log.contains("private") && !log.contains(&reader), "{log}");
}

#[test]
fn redis_commands_name_their_subject() {
    let guarded = AuthServer::start("", &[]);
    let mut client = guarded.resp(&guarded.admin);
    let mut seen = 0;
    assert_eq!(client.run_line("SELECT 5"), "OK");

    client.command(&["FUNCTION", "LOAD", LIBRARY]);
    let RespReply::Bulk(payload) = client.command(&["FUNCTION", "DUMP"]) else { panic!("the payload is a string") };
    client.command(&[&b"FUNCTION"[..], b"RESTORE", &payload[..], b"FLUSH"]);
    assert_eq!(
        new_lines(&guarded.server, &mut seen),
        [
            "ops: change libraries: library 'shop': allowed",
            "ops: change libraries: all libraries replaced by library 'shop': allowed"
        ]
    );

    for (command, expected) in [
        ("FLUSHDB", "clear: database 5"),
        ("FLUSHALL", "clear: all databases"),
        ("EVAL return(redis.call('FLUSHDB')) 0", "clear: database 5"),
        ("SWAPDB 1 2", "swap databases: database 1, database 2"),
        ("CONFIG SET MAXMEMORY 123456789 save private", "config set: setting 'maxmemory', setting 'save'"),
        ("CONFIG SET private private", "config set: an unknown setting"),
        ("CONFIG RESETSTAT", "reset statistics: this server"),
        ("LATENCY RESET", "reset latency: this server"),
        ("SLOWLOG RESET", "reset slow log: this server"),
        ("FUNCTION DELETE shop", "change libraries: library 'shop' replaced by nothing"),
        ("FUNCTION FLUSH", "change libraries: all libraries replaced by nothing"),
        ("FUNCTION RESTORE private", "change libraries: unread libraries"),
        ("SCRIPT FLUSH", "script flush: all scripts"),
        ("SCRIPT KILL", "script kill: all scripts"),
        ("CLIENT UNBLOCK 999999", "client unblock: client 999999"),
        ("CLIENT KILL ID 999999 NOT-USER ops", "client kill: all clients with id 999999 without user 'ops'"),
        ("BGSAVE", "snapshot: this server"),
        ("MONITOR", "monitor: this server"),
    ] {
        client.command(&Vec::from_iter(command.split(' ')));
        assert_eq!(new_lines(&guarded.server, &mut seen), [format!("ops: {expected}: allowed")], "{command}");
    }

    let log = guarded.server.log();
    assert!(!log.contains("private") && !log.contains("123456789"), "{log}");
}

#[test]
fn each_change_of_the_token_file_has_a_line() {
    let guarded = AuthServer::start("", &[]);
    let mut seen = 0;
    let mut token_lines = || {
        let mut lines = new_lines(&guarded.server, &mut seen);
        lines.retain(|line| !line.contains("reload"));
        lines
    };

    guarded.token(&["create", "worker", "--read=before"]);
    assert_eq!(token_lines(), ["owner: create token: token 'worker': allowed"]);

    let file = guarded.path("tokens.toml");
    let edited = guarded.path("edited.toml");
    fs::copy(&file, &edited).unwrap();
    fs::write(&edited, fs::read_to_string(&file).unwrap().replace("\"before\"", "\"after\"")).unwrap();
    fs::rename(&edited, &file).unwrap();
    assert_eq!(guarded.request(&bearer(&guarded.admin), "POST /v1/admin/reload", "").status, 204);
    assert_eq!(token_lines(), ["owner: change token: token 'worker': allowed"]);

    guarded.token(&["revoke", "worker"]);
    assert_eq!(token_lines(), ["owner: revoke token: token 'worker': allowed"]);
}

#[test]
fn clusters_name_tokens_prefixes_and_databases() {
    let files = AuthServer::start("", &[]);
    let tokens = format!("security.tokens={}", files.path("tokens.toml").display());
    let others = AuthServer::start("", &[]);
    others.token(&["create", "first", "--admin"]);
    others.token(&["create", "second"]);
    others.token(&["revoke", "ops"]);
    let new_tokens = fs::read(others.path("tokens.toml")).unwrap();

    for nodes in [Nodes::unpartitioned_with(1, &["--set", &tokens]), Nodes::start_with(2, 1, &["--set", &tokens])] {
        let request = |line: &str, body: &[u8]| {
            let response = ask(nodes[0].address(), &format!("{line}\nAuthorization: Bearer {}\n", files.admin), body);
            assert!(response.status < 300, "{line}: {}", response.text());
        };
        request("POST /v1/admin/tokens", &new_tokens);
        request("DELETE /v1/admin/tokens?name=second", b"");
        request("DELETE /v1/keys?prefix=user:&db=3", b"");

        let mut client = RespConnection::open(nodes[0].resp_address());
        for command in [&format!("AUTH {}", files.admin), "SELECT 5", "FLUSHDB"] {
            assert_eq!(client.run_line(command), "OK");
        }

        assert_eq!(
            new_lines(&nodes[0], &mut 0),
            [
                "ops: create token: token 'first': allowed",
                "ops: create token: token 'second': allowed",
                "ops: revoke token: token 'second': allowed",
                "ops: delete prefix: prefix 'user:' in database 3: allowed",
                "ops: clear: database 5: allowed",
            ]
        );
    }
}
