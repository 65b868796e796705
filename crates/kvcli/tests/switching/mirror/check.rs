//! Tests `kvcli mirror check`, and the sources and targets that the mirror refuses.

use kvd_testkit::{Flavor, Nodes, Server};
use serde_json::Value;

use super::{ask, mirror, mirror_command, run_all, start_source, stores};

const LIBRARY: &str = r##"FUNCTION LOAD "#!lua name=demo\nredis.register_function('one', function() return 1 end)""##;

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn check_reports_what_applications_would_miss() {
    let target = Server::start_with(&["--set=memory.max=8MiB"]);
    for flavor in Flavor::ALL {
        let source = start_source(flavor, "databases 20");
        let check = format!("check {}", stores(&source.url(), &target.url()));

        run_all(source.address(), "SET a 1\nOBJECT ENCODING a\nSAVE\nLOLWUT\nACL LIST\nMEMORY STATS\nCONFIG REWRITE");
        for (policy, advice) in [("noeviction", "reject"), ("allkeys-lfu", "evict"), ("volatile-ttl", "volatile")] {
            run_all(source.address(), &format!("CONFIG SET maxmemory 1gb maxmemory-policy {policy}"));
            mirror(&check, 0, &format!("memory.policy = \"{advice}\""));
        }

        run_all(source.address(), &format!("{LIBRARY}\nFCALL one 0\nFCALL one 0\nSCRIPT DEBUG NO"));
        run_all(source.address(), "SETRANGE large 70000000 x\nSELECT 17\nSET high 1");
        let output = mirror_command(&format!("{check} --json")).output().unwrap();
        assert_eq!(output.status.code(), Some(5));

        let mut expected = vec!["1 keys in database 17", "SCRIPT DEBUG", "memory.max is 8"];
        expected.extend((flavor == Flavor::Redis).then_some("limits.value_bytes_max"));
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        let problems = report["problems"].as_array().unwrap();
        assert_eq!(problems.len(), expected.len(), "{report}");
        for (problem, text) in problems.iter().zip(expected) {
            assert!(problem.as_str().unwrap().contains(text), "{text}: {report}");
        }
    }
    assert_eq!(ask(target.resp_address(), "SET unchanged 1"), "OK");
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn unsuitable_stores_are_refused_and_stay_writable() {
    let nodes = Nodes::start_with(2, 1, &["--set=memory.max=1GB"]);
    let target = &nodes[0];
    for (configuration, code, message) in [
        ("cluster-enabled yes", 3, "has slots without a working primary"),
        ("rename-command SCAN ''", 4, "has refused SCAN"),
    ] {
        let source = start_source(Flavor::Valkey, configuration);
        for action in ["run", "cutover"] {
            mirror(&format!("{action} {}", stores(&source.url(), &target.url())), code, message);
        }
    }

    let source = start_source(Flavor::Redis, "");
    assert_eq!(ask(target.resp_address(), "SET own 1"), "OK");
    mirror(&format!("check {}", stores(&source.url(), &target.url())), 5, "the target is not empty");

    let cache = Server::start_with(&["--set=memory.max=1GB", "--set=memory.policy=evict"]);
    mirror(&format!("run {}", stores(&source.url(), &cache.url())), 5, "memory.policy");
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn check_reports_disabled_and_renamed_commands() {
    let target = Server::start();
    for flavor in Flavor::ALL {
        let report = |configuration| {
            let source = start_source(flavor, configuration);
            mirror(&format!("check {}", stores(&source.url(), &target.url())), 0, "")
        };
        assert!(!report("").contains("renamed"), "{}", report(""));

        let text = report("rename-command FLUSHALL ''\nrename-command KEYS s3cret");
        assert!(text.contains("disabled or renamed FLUSHALL, KEYS, but") && !text.contains("s3cret"), "{text}");
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn check_suggests_the_settings_that_large_keys_need() {
    const ADVICE: &str = r#"set limits.value_bytes_max = "512MiB" and limits.batch_bytes_max = "1GiB""#;
    let small = Server::start_with(&["--set=limits.value_bytes_max=1MiB", "--set=limits.batch_bytes_max=2MiB"]);
    let large = Server::start_with(&["--set=limits.value_bytes_max=512MiB", "--set=limits.batch_bytes_max=1GiB"]);

    for flavor in Flavor::ALL {
        let source = start_source(flavor, "");
        for (commands, code, is_advised) in [
            ("SETRANGE string 1000000 x", 0, false),
            (r#"EVAL "for i = 1, 3000 do redis.call('RPUSH', 'list', string.rep('x', 1000)) end" 0"#, 0, true),
            ("SELECT 3\nSETBIT bitmap 4294967295 1", 5, true),
        ] {
            run_all(source.address(), &format!("FLUSHALL\n{commands}"));
            let check =
                |target: &Server, code| mirror(&format!("check {}", stores(&source.url(), &target.url())), code, "");
            assert_eq!(check(&small, code).contains(ADVICE), is_advised, "{commands}");
            assert!(!check(&large, 0).contains("bytes_max"), "{commands}");
        }
    }
}

#[test]
fn options_that_do_not_apply_to_a_source_are_refused() {
    for (line, message) in [
        ("check --from 127.0.0.1:0", "only a Redis or Valkey source"),
        ("cutover --source-stopped --from 127.0.0.1:0", "only to a Redis source"),
        ("run --source-cacert ca.pem --from redis://127.0.0.1:0", "only to a rediss:// URL"),
        ("run --from redis://127.0.0.1:0/3", "copies all databases"),
    ] {
        mirror(&format!("{line} --to 127.0.0.1:0"), 2, message);
    }
}
