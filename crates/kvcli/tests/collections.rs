//! Tests the commands for collections, and their import from the snapshots of Redis and Valkey.

use kvd_testkit::Server;

use crate::foreign::{kvcli, sample};
use crate::user::User;

/// Runs a command that must succeed, and returns its output.
fn run(server: &Server, line: &str) -> String {
    let (stdout, stderr, code) = kvcli(server, &line.split(' ').collect::<Vec<_>>());
    assert_eq!(code, 0, "{line}: {stderr}");
    stdout
}

#[test]
fn members_are_added_printed_and_removed() {
    let server = Server::start();
    for (line, expected) in [
        (r"add -t hash user name Ada note a\x1bb --escapes", "2\n"),
        ("members user", "name\tAda\nnote\ta\\x1bb\n"),
        ("members user --name name -o raw", "Ada\n"),
        ("members user -n 1 -o ndjson", "{\"field\":\"name\",\"value\":\"Ada\"}\n"),
        ("add -t hash literal --value a=b --value c=d", "1\n"),
        ("add -t zset -- infinite low -inf", "1\n"),
        ("remove user note none", "1\n"),
        ("add -t list jobs b c", "2\n"),
        ("add -t list --front jobs --value a", "1\n"),
        ("pop jobs -n 2", "a\nb\n"),
        ("add -t zset scores ada 1.5 bob -2", "2\n"),
        ("pop scores --back", "ada\t1.5\n"),
        ("copy user jobs --force", ""),
        ("rename jobs copy", ""),
        ("members copy", "name\tAda\n"),
        ("set text=1", ""),
        ("get --all --yes", "text\t1\n"),
        ("export --format env --yes", "text=1\n"),
    ] {
        assert_eq!(run(&server, line), expected, "{line}");
    }

    assert!(run(&server, "list user -o tsv").ends_with("\thash\n"));
    let id = run(&server, "add -t stream log kind login");
    assert_eq!(run(&server, "members log"), format!("{}\tkind\tlogin\n", id.trim()));

    for (words, code, message) in [
        (&["get", "user"][..], 5, "kvcli members KEY"),
        (&["copy", "user", "copy"], 5, "--force"),
        (&["pop", "jobs"], 1, "missing"),
        (&["members", "user", "--name", "none"], 1, "no member `none`"),
        (&["add", "-t", "hash", "user", "name"], 2, "FIELD VALUE"),
        (&["add", "-t", "zset", "scores", "1", "ada"], 2, "expected a score"),
        (&["add", "-t", "zset", "scores", "ada", "-inf"], 2, "put `--` before the key"),
        (&["remove", "user"], 2, "kvcli delete KEY"),
    ] {
        let (_, stderr, actual) = kvcli(&server, words);
        assert!(actual == code && stderr.contains(message) && !stderr.contains("/v1/"), "{words:?}: {actual} {stderr}");
    }
}

#[test]
fn one_popped_element_is_exact_and_lines_are_escaped() {
    let server = Server::start();
    let json = r#"{"text":"two\nlines"}"#;
    let escaped = r#"{"text":"two\\nlines"}"#;
    let escaped_line = format!("{escaped}\n");

    for (words, expected, advice) in [
        (&["add", "-t", "list", "jobs", "plain"][..], "1\n", None),
        (&["pop", "jobs"], "plain", None),
        (&["add", "-t", "list", "jobs", escaped, "--escapes"], "1\n", None),
        (&["add", "-t", "list", "jobs", "--value", json, "--value", json], "2\n", None),
        (&["members", "jobs"], &escaped_line.repeat(3), Some("-o raw")),
        (&["pop", "jobs"], json, None),
        (&["pop", "jobs", "-o", "tsv"], &escaped_line, None),
        (&["pop", "jobs", "-o", "raw"], json, None),
    ] {
        let (stdout, stderr, code) = kvcli(&server, words);
        assert_eq!((code, stdout.as_str()), (0, expected), "{words:?}: {stderr}");

        match advice {
            Some(advice) => assert_eq!(stderr.matches(advice).count(), 1, "{words:?}: {stderr}"),
            None => assert_eq!(stderr, "", "{words:?}"),
        }
    }
}

#[test]
fn members_are_ranked_incremented_and_given_a_ttl() {
    let server = Server::start();
    for (line, expected) in [
        ("add -t zset scores ada 120 grace 95 linus 140 --ttl 1h", "3\n"),
        ("incr scores 30.5 --member ada", "150.5\n"),
        ("members scores --reverse -n 2", "ada\t150.5\nlinus\t140\n"),
        ("members scores --min-score -inf --max-score 140", "grace\t95\nlinus\t140\n"),
        ("incr user --field visits --ttl 1h", "1\n"),
        ("incr user -1.5 --field visits", "-0.5\n"),
    ] {
        assert_eq!(run(&server, line), expected, "{line}");
    }
    for key in ["scores", "user"] {
        assert!(run(&server, &format!("ttl {key}")).trim().parse::<u64>().unwrap() <= 3_600_000, "{key}");
    }

    for (words, code, message) in [
        (&["members", "user", "--reverse"][..], 5, "no order"),
        (&["members", "scores", "--min-score", "nan"], 2, "expected a number"),
        (&["incr", "user", "x", "--field", "visits"], 2, "expected a finite number"),
        (&["incr", "user", "--field", "a", "--member", "b"], 2, "cannot be used with"),
        (&["incr", "counter", "--ttl", "1h"], 2, "--field"),
    ] {
        let (_, stderr, actual) = kvcli(&server, words);
        assert!(actual == code && stderr.contains(message), "{words:?}: {actual} {stderr}");
    }
}

#[test]
fn scripts_change_members() {
    let server = Server::start();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("script");
    let run_script = |script: &str| {
        std::fs::write(&path, script).unwrap();
        kvcli(&server, &["txn", path.to_str().unwrap()])
    };

    let script = "check jobs absent\nadd -t list jobs b c\nincr n\nadd -t list --front jobs a\nremove jobs c\n\
        else\nincr user 2 --field retries";
    assert_eq!(run_script(script).0, "add\tjobs\t2\nincr\tn\t1\nadd\tjobs\t1\nremove\tjobs\t1\n");
    assert_eq!(run_script(script).0, "incr\tuser\t2\n");

    for (script, message) in [
        ("remove jobs a\nadd -t set user a", "script:2: "),
        ("add -t list jobs d --ttl 1h", "expire KEY DURATION"),
        ("remove jobs a --once", "does not accept --once"),
    ] {
        let (_, stderr, code) = run_script(script);
        assert!(code != 0 && stderr.contains(message), "{script}: {stderr}");
    }
    assert_eq!(run(&server, "members jobs"), "a\nb\n");
}

#[test]
fn every_encoding_of_redis_and_valkey_is_imported() {
    let list = "0 127 128 -4096 4096 -32768 32768 -8388608 8388608 -2147483648 2147483648 -9223372036854775808  ";
    let collections = [
        ("hash", "a\t1 b\ttwo".to_owned()),
        ("hash:large", "\\xff\t\\x00\\xfe a\t1 b\t2 c\t3 d\t4".to_owned()),
        ("set:16", "-5 7".to_owned()),
        ("set:32", "-70000 70000".to_owned()),
        ("set:64", "1 5000000000".to_owned()),
        ("set", "a b".to_owned()),
        ("set:large", "a b c d e".to_owned()),
        ("list", format!("{list}{} {}", "m".repeat(70), "n".repeat(126))),
        ("list:plain", format!("a {} b", "p".repeat(130))),
        ("zset", "low\t-inf a\t1.5 b\t2 high\tinf".to_owned()),
        ("zset:large", "c\t-2 d\t5e-324 a\t0.30000000000000004 b\t1e300 e\tinf".to_owned()),
        ("stream", "1-5\ta\t1\tb\t2 2-0\ta\t3\tb\t4 3-1\tc\t5 5-1\td\t8".to_owned()),
        ("stream:empty", String::new()),
    ];

    let server = Server::start();
    for source in ["redis-7.0", "redis-7.4", "redis-8.8", "valkey-9.1"] {
        run(&server, "delete --all --yes");
        run(&server, &format!("import {}", sample(&format!("collections-{source}.rdb"))));

        for (key, expected) in &collections {
            let printed = run(&server, &format!("members {key}"));
            let mut lines: Vec<&str> = printed.lines().collect();
            if key.starts_with("hash") || key.starts_with("set") {
                lines.sort_unstable();
            }
            assert_eq!(lines.join(" "), *expected, "{key} of {source}");
        }

        let export = run(&server, "export");
        let records = [
            r#"{"key":"hash","type":"hash","expires_at_ms":4102444800000,"#,
            r#"{"record":"header","id":"5-1","max_deleted_id":"4-1","entries_added":5}"#,
            r#"{"record":"group","group":"idle","id":"5-1"}"#,
            r#""group":"workers","consumer":"w1","id":"2-0","delivered_at_ms":1000,"delivery_count":3}"#,
            r#""group":"workers","consumer":"w2","id":"3-1","delivered_at_ms":2000,"delivery_count":1}"#,
            r#"{"field":"b","value":"2"}"#,
        ];
        let expiring = [
            r#""expiring","type":"hash","members":["#,
            r#"{"field":"a","value":"1","expires_at_ms":4102444800000}"#,
            r#"{"field":"c","value":"3","expires_at_ms":4102444800007}"#,
        ];
        let expiring = if source == "redis-7.0" { &[][..] } else { &expiring[..] };
        for record in records.iter().chain(expiring) {
            assert!(export.contains(record), "{source}: {record} is not in {export}");
        }
    }
}

#[test]
fn scores_are_printed_as_the_server_formats_them() {
    let server = Server::start();
    let user = User::at(server.url());

    for score in ["1152921504606846976", "-1152921504606846976", "9007199254740994", "1e-7", "0.1", "2", "-inf"] {
        user.ok(&format!("kvcli redis zadd z {score} m"));
        assert_eq!(user.ok("kvcli redis zscore z m"), format!("{score}\n"));

        for line in [
            "kvcli members z",
            "kvcli incr z 0 --member m",
            "echo incr z 0 --member m | kvcli txn",
            "sh -c 'echo $$ > pid; exec kvcli watch --initial' | (head -1; kill $(cat pid))",
            "kvcli pop z",
        ] {
            let text = user.ok(line);
            assert!(text.split_whitespace().any(|word| word == score), "{line}: expected {score}, found {text}");
        }
    }
}

#[test]
fn scores_keep_the_notation_of_earlier_versions() {
    let server = Server::start();
    let user = User::at(server.url());

    for score in ["1766000249.039554", "100000000000000000000", "1e300"] {
        user.ok(&format!("kvcli redis zadd z {score} m"));
        assert_eq!(user.ok("kvcli members z"), format!("m\t{score}\n"));
    }
}

#[test]
fn members_beside_writes_shows_one_revision() {
    const LENGTH: usize = 25_000;
    let standalone = Server::start();
    let cluster = kvd_testkit::Nodes::unpartitioned(2);
    let partitions = kvd_testkit::Nodes::start(2, 2);

    for server in [&standalone, &cluster[0], &cluster[1], &partitions[1]] {
        // Before each request for a page, the relay has the oldest job removed.
        let writer = User::at(server.url());
        writer
            .ok(&format!("kvcli --db 2 redis del jobs && seq {LENGTH} | xargs -n 5000 kvcli --db 2 redis rpush jobs"));
        let url = crate::switching::mirror::relay::start_relay(server.address(), move |packet| {
            if packet.starts_with(b"GET /v1/members") {
                writer.ok("kvcli --db 2 pop jobs");
            }
        });
        let user = User::at(url.replace("redis", "http"));

        let jobs: Vec<usize> = user.ok("kvcli --db 2 members jobs").lines().map(|job| job.parse().unwrap()).collect();
        assert!(jobs.iter().copied().eq(jobs[0]..=LENGTH));
        let page = user.json("kvcli --db 2 members jobs");
        assert_eq!(page["members"].as_array().unwrap().len() as u64, page["length"]);
        if server.url() == standalone.url() {
            assert!(user.run("kvcli --db 2 members jobs --read local", 5).starts_with("error: the key changed"));
        }
    }
}
