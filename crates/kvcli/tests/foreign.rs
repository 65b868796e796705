//! Tests `kvcli import` with files from other stores: supported data is imported, and skipped data is reported.

use kvd_testkit::Server;

use crate::backups::libraries;

/// Runs kvcli and returns its standard output, standard error and exit code.
pub(crate) fn kvcli(server: &Server, args: &[&str]) -> (String, String, i32) {
    let output = server.launch().command("kvcli").args(["--url", &server.url()]).args(args).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (text(output.stdout), text(output.stderr), output.status.code().unwrap())
}

pub(crate) fn sample(name: &str) -> String {
    format!("{}/tests/samples/{name}", env!("CARGO_MANIFEST_DIR"))
}

#[test]
fn redis_snapshot_is_imported_and_skipped_databases_are_reported() {
    let server = Server::start();
    let (_, stderr, code) = kvcli(&server, &["import", &sample("redis-7.0.rdb")]);
    assert_eq!(code, 0, "{stderr}");

    let (_, stderr, code) = kvcli(&server, &["import", "--database", "9", &sample("redis-7.0.rdb")]);
    assert!(code == 8 && stderr.contains("nothing was imported from database 9"), "{stderr}");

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
fn only_an_import_of_a_whole_snapshot_loads_its_libraries() {
    let server = Server::start();
    let import = |flags: &[&str]| kvcli(&server, &[&["import", &sample("redis-7.0.rdb")], flags].concat());

    for flags in [["--prefix", "old/"], ["--database", "0"], ["--mode", "insert"]] {
        let (_, stderr, code) = import(&flags);
        assert!(code == 8 && stderr.contains("skipped: 1 function library"), "{stderr}");
    }
    let (_, stderr, code) = import(&["--dry-run"]);
    assert!(code == 0 && stderr.contains("1 function library would be loaded"), "{stderr}");
    assert!(libraries::has(&server, ""));

    libraries::set(&server, "a1");
    assert_eq!(import(&[]).2, 0);
    let mut expected = libraries::libraries("a1");
    expected.sources.insert(b"#!lua name=mylib\nredis.register_function('f', function() return 1 end)".to_vec());
    assert_eq!(libraries::client(&server).libraries().unwrap(), expected);
}

#[test]
fn etcd_consul_and_wrangler_dumps_are_imported() {
    for (name, pairs, notes) in [
        (
            "etcd-3.4.json",
            "app/bytes\t\\x00\\xff\napp/empty\t\napp/lease\tx\napp/name\tkvd\n",
            vec![
                "when their lease \
             ends",
            ],
        ),
        ("etcd-3.4-http.json", "app/empty\t\napp/lease\tx\napp/name\tkvd\n", vec!["when their lease ends"]),
        ("consul-1.7-http.json", "app/\t\napp/name\tkvd\n", vec!["without their flags: 1"]),
        ("consul.json", "app/\t\napp/name\tkvd\n", vec!["without their flags: 1"]),
        (
            "wrangler.json",
            "app/bytes\t\\x00\\xff\napp/name\tkvd\napp/session\tx\napp/soon\tx\n",
            vec!["without their metadata: 1"],
        ),
    ] {
        let server = Server::start();
        let (_, stderr, code) = kvcli(&server, &["import", &sample(name)]);
        assert_eq!(code, 0, "{stderr}");
        assert!(notes.iter().all(|note| stderr.contains(note)), "{stderr}");

        let keys: Vec<&str> = pairs.lines().map(|line| line.split_once('\t').unwrap().0).collect();
        let (values, ..) = kvcli(&server, &["get", &keys.join(",")]);
        assert_eq!(values, pairs, "{name}");
    }
}

#[test]
fn only_the_arrays_of_redis_8_are_skipped() {
    for (name, exit, skipped) in [("redis-8.8-piped.rdb", 8, "skipped: 2 array\n"), ("valkey-9.1.rdb", 0, "")] {
        let server = Server::start();
        let (_, stderr, code) = kvcli(&server, &["import", &sample(name)]);
        assert!(code == exit && stderr.contains(skipped), "{stderr}");
        assert!(kvcli(&server, &["list", "-o", "tsv"]).0.contains("\tstream\n"));
        assert_eq!(kvcli(&server, &["get", "before,after"]).0, "before\t1\nafter\t2\n");
    }
}

#[test]
fn an_unknown_type_is_reported_with_its_key() {
    let server = Server::start();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), b"REDIS0099\xfe\x02\x00\x01a\x011\x63\x03new\x00").unwrap();

    let (_, stderr, code) = kvcli(&server, &["import", file.path().to_str().unwrap()]);
    assert!(code == 8 && stderr.contains("the key `new` in database 2 has the unknown type 99"), "{stderr}");
    // A new snapshot has another key order, so skipping a number of keys would lose some.
    assert!(
        stderr.contains("delete this key") && stderr.contains("before the error: 1") && !stderr.contains("--skip"),
        "{stderr}"
    );
}

#[test]
fn partial_data_is_imported_only_on_request() {
    let server = Server::start();
    for (name, missing, key) in [
        ("redis-8.8.base.rdb", "every write since the last rewrite", "before\n"),
        ("redis-8.8-cluster.rdb", "one Redis Cluster node", "b\n"),
        ("valkey-9.1-cluster.rdb", "one Redis Cluster node", "b\n"),
        ("etcd-3.4-limit.json", "only 1 of the 3 keys", "app/empty\n"),
    ] {
        let (_, stderr, code) = kvcli(&server, &["import", &sample(name)]);
        assert!(code == 8 && stderr.contains(missing) && stderr.contains("--allow-partial"), "{stderr}");
        assert_eq!(kvcli(&server, &["list"]).0, "");

        let (_, stderr, code) = kvcli(&server, &["import", &sample(name), "--allow-partial"]);
        assert!(code == 0 && stderr.starts_with("warning: ") && stderr.contains(missing), "{stderr}");
        assert_eq!(kvcli(&server, &["list"]).0, key);
        assert_eq!(kvcli(&server, &["delete", "--all", "--yes"]).2, 0);
    }
}
