//! Tests `top --largest` and `top --prefixes` against real servers.

use kvd_testkit::{Nodes, Server};
use serde_json::json;

use crate::user::User;

const KEYS: &str = r"kvcli set --escapes 'user:1:name=Ada,user:2:name=Grace,user:count=2,img/a=0123456789012345,\xff\x1b=x' &&
    kvcli --db 3 set user:9=012345678901234567890123456789";

fn check_reports(user: &User) {
    user.ok(KEYS);
    assert_eq!(user.ok("kvcli top --largest -n 2"), "img/a\t21\t1\t0\nuser:2:name\t16\t1\t0\n");
    assert_eq!(user.ok("kvcli top --largest -n 2 --db all"), "user:9\t36\t1\t3\nimg/a\t21\t1\t0\n");
    assert_eq!(user.ok("kvcli top --prefixes"), "user:\t41\t3\t0\nimg/\t21\t1\t0\n\t3\t1\t0\n");
    assert_eq!(user.ok("kvcli top --prefixes user:"), "user:2:\t16\t1\t0\nuser:1:\t14\t1\t0\nuser:\t11\t1\t0\n");
    assert_eq!(user.ok("kvcli top --prefixes --delimiter /"), "\t44\t4\t0\nimg/\t21\t1\t0\n");
}

#[test]
fn sizes_are_reported_in_every_format() {
    let server = Server::start();
    let user = User::at(server.url());
    assert_eq!(user.ok("kvcli top --largest -o table"), "database 0: there are no keys\n");
    check_reports(&user);

    let table = "\
size  share  keys  db  prefix
41 B  40.6%     3   0  user:
36 B  35.6%     1   3  user:
6 keys with 101 B in 16 databases; the 2 largest of 4 prefixes
";
    assert_eq!(user.ok("kvcli top --prefixes --db all -n 2 -o table"), table);
    assert!(user.ok("kvcli top --largest -o table").contains(" 3 B   4.6%  \\xff\\x1b\n"));

    let item = json!({ "key_b64": "/xs=", "db": 0, "bytes": 3, "value_bytes": 1 });
    let total = json!({ "keys": 1, "key_bytes": 2, "value_bytes": 1 });
    assert_eq!(user.json(r"kvcli top --largest --escapes '\xff'"), json!({ "items": [item], "total": total }));
    let line = r#"{"prefix":"img/","db":0,"bytes":21,"value_bytes":16,"keys":1}"#;
    assert_eq!(user.ok("kvcli top --prefixes i -o ndjson").trim_end(), line);
}

#[test]
fn sizes_cover_all_partitions() {
    let nodes = Nodes::start(4, 1);
    check_reports(&User::at(nodes[0].url()));
}

#[test]
fn scan_covers_every_page() {
    let server = Server::start();
    let user = User::at(server.url());
    user.ok("seq 10000 34999 | sed 's/.*/n:&,v/' | kvcli import - --format csv");
    assert_eq!(user.ok("kvcli top --prefixes"), "n:\t200000\t25000\t0\n");
}

#[test]
fn scan_is_limited_to_the_prefixes_and_databases_of_the_token() {
    let (_server, user) = User::with_token("--read=user: --db 3");
    user.ok(&format!("export KVD_TOKEN_FILE=admin; {KEYS}"));
    assert_eq!(user.ok("kvcli top --largest user: --db all"), "user:9\t36\t1\t3\n");
    user.run("kvcli top --largest --db 3", 6);
}

#[test]
fn invalid_arguments_are_rejected() {
    let server = Server::start();
    let user = User::at(server.url());
    for (line, message) in [
        ("kvcli top user:", "--largest"),
        ("kvcli top --largest --prefixes", "cannot be used with"),
        ("kvcli top --largest --delimiter /", "cannot be used with"),
        ("kvcli top --prefixes --delimiter ''", "must not be empty"),
        ("kvcli top --largest -n 0", "expected a number from 1 to 10000"),
        ("kvcli slow reset", "kvcli slow --reset"),
        ("kvcli bigkeys", "kvcli top --largest"),
    ] {
        let error = user.run(line, 2);
        assert!(error.contains(message), "{line}: {error}");
    }
}
