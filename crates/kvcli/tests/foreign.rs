//! Files of other stores come in by `kvcli import`: what kvd has is there afterwards, and what it has no place for is named.

use kvd_testkit::Server;

/// What `kvcli` prints, what it says, and its exit code.
fn kvcli(server: &Server, args: &[&str]) -> (String, String, i32) {
    let output = server.launch().command("kvcli").args(["--url", &server.url()]).args(args).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (text(output.stdout), text(output.stderr), output.status.code().unwrap())
}

fn sample(name: &str) -> String {
    format!("{}/tests/samples/{name}", env!("CARGO_MANIFEST_DIR"))
}

#[test]
fn a_snapshot_of_redis_comes_in_and_what_is_left_out_is_named() {
    let server = Server::start();
    let (_, said, code) = kvcli(&server, &["import", &sample("redis-7.0.rdb")]);
    assert_eq!(code, 8, "{said}");
    let others = "left out: 1 function library, 2 hash, 2 list, 2 set, 2 sorted set, 1 stream\n";
    assert!(said.contains(others) && said.contains("--database N"), "{said}");
    let (values, ..) = kvcli(&server, &["get", "greeting,larger,packed"]);
    assert_eq!(values, format!("greeting\thello\nlarger\t9000000000\npacked\t{}\n", "abcabcabd".repeat(10)));
    let (ttl, ..) = kvcli(&server, &["ttl", "session"]);
    assert!(ttl.trim().parse::<u64>().unwrap() > 1_000_000_000_000, "until the year 2100: {ttl}");
    assert_eq!(kvcli(&server, &["ttl", "greeting"]).0, "none\n");

    assert_eq!(kvcli(&server, &["--db", "3", "get", "elsewhere"]).0, "1");
    assert_eq!(kvcli(&server, &["get", "elsewhere"]).2, 1);

    assert_eq!(kvcli(&server, &["import", "--db", "5", &sample("redis-7.0.rdb")]).2, 2);
    assert_eq!(kvcli(&server, &["import", "--db", "5", "--database", "3", &sample("redis-7.0.rdb")]).2, 8);
    assert_eq!(kvcli(&server, &["--db", "5", "list"]).0, "elsewhere\n");
    assert_eq!(kvcli(&server, &["import", "--database", "3", &sample("redis-7.0.rdb")]).2, 8);
    assert_eq!(kvcli(&server, &["get", "elsewhere"]).0, "1");
}

#[test]
fn documents_of_other_stores_come_in() {
    for (name, pairs, notes) in [
        ("etcd-3.4.json", "app/bytes\t\\x00\\xff\napp/empty\t\napp/lease\tx\napp/name\tkvd\n", vec!["had a lease"]),
        ("consul.json", "app/\t\napp/name\tkvd\n", vec!["flags were left out: 1"]),
        (
            "wrangler.json",
            "app/bytes\t\\x00\\xff\napp/name\tkvd\napp/session\tx\napp/soon\tx\n",
            vec!["metadata were left out: 1"],
        ),
    ] {
        let server = Server::start();
        let (_, said, code) = kvcli(&server, &["import", &sample(name)]);
        assert_eq!(code, 0, "{said}");
        assert!(notes.iter().all(|note| said.contains(note)), "{said}");
        let keys: Vec<&str> = pairs.lines().map(|line| line.split_once('\t').unwrap().0).collect();
        let (values, ..) = kvcli(&server, &["get", &keys.join(",")]);
        assert_eq!(values, pairs, "{name}");
    }
}
