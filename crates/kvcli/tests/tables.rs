//! Tests how `set --from` and `import` read headers, titles and JSON objects, and that they read back what `get` writes.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::process::Command;

use kvd_testkit::{RespConnection, RespReply, Server, binary};
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{Config, RngSeed, TestRunner};

use crate::text::{printed, shell, stored};

/// Loads a file with both commands. Checks the exit code, a part of standard error, and the pairs that are then stored.
#[track_caller]
fn assert_loads(server: &Server, (name, text): (&str, &str), code: i32, message: &str, pairs: &str) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    fs::write(path.join(name.split(' ').next().unwrap()), text).unwrap();

    for command in ["set --from", "import"] {
        printed(server, path, "kvcli delete --all --yes");
        let (found_code, _, stderr) = shell(server, path, &format!("kvcli {command} {name}"));

        let has_message = stderr.contains(message) && stderr.is_empty() == message.is_empty();
        assert!(found_code == code && has_message, "{command} {text:?}: {found_code}: {stderr}");
        let found_pairs = if pairs.is_empty() { printed(server, path, "kvcli list") } else { stored(server, path) };
        assert_eq!(found_pairs, pairs, "{command} {text:?}");
    }
}

#[test]
fn tsv_has_the_header_rules_of_csv() {
    let server = Server::start();

    for (text, code, message, pairs) in [
        ("key\tvalue\ncfg\t\"{\"\"a\"\":1}\"\nb\tx\n", 0, "read as a header", "b\tx\ncfg\t{\"a\":1}\n"),
        ("Value\tKey\r\n1\ta\r\n", 0, "read as a header", "a\t1\n"),
        ("\"key\"\t\"value\"\n\"a\"\t\"1\"\n", 0, "read as a header", "a\t1\n"),
        ("key\tvalue\tnote\na\t1\tx\n", 8, "unknown column `note`", ""),
        ("My settings\t\nkey\tvalue\na\t1\n", 8, "below the first line", ""),
    ] {
        assert_loads(&server, ("t.tsv", text), code, message, pairs);
    }
    assert_loads(&server, ("t.tsv --no-header", "key\tvalue\na\t1\n"), 0, "", "a\t1\nkey\tvalue\n");
}

#[test]
fn first_row_that_looks_like_a_header_or_a_title_gets_a_warning() {
    let server = Server::start();

    for (file, message, pairs) in [
        (("t.csv", "Setting,Value\na,1\n"), "looks like a header", "Setting\tValue\na\t1\n"),
        (("t.csv", "sep=;\nname;value\na;1\n"), "looks like a header", "a\t1\nname\tvalue\n"),
        (("t.tsv", "Setting\tValue\na\t1\n"), "looks like a header", "Setting\tValue\na\t1\n"),
        (("t.tsv", "My settings\t\na\t1\n"), "looks like a title", "My settings\t\na\t1\n"),
        (("t.tsv", "Settings\t\nName\tValue\n"), "looks like a title", "Name\tValue\nSettings\t\n"),
        (("t.csv --no-header", "Setting,Value\na,1\n"), "", "Setting\tValue\na\t1\n"),
        (("t.tsv", "DEBUG\t\na\t1\n"), "", "DEBUG\t\na\t1\n"),
        (("t.csv", "name,Ada\na,1\n"), "", "a\t1\nname\tAda\n"),
    ] {
        assert_loads(&server, file, 0, message, pairs);
    }
}

#[test]
fn hint_that_changes_the_format_does_not_advise_skipping_rows() {
    let server = Server::start();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    fs::write(path.join("t.tsv"), "a\t\"1\"\ncfg\t\"{\"\"a\"\":1}\"\nb\tx\n").unwrap();

    let (code, _, stderr) = shell(&server, path, "kvcli import t.tsv");
    assert!(code == 8 && stderr.contains("--format csv") && !stderr.contains("--skip"), "{stderr}");

    printed(&server, path, "kvcli import t.tsv --format csv");
    assert_eq!(stored(&server, path), "a\t1\nb\tx\ncfg\t{\"a\":1}\n");
}

#[test]
fn json_object_becomes_one_key_for_each_property() {
    let server = Server::start();

    for (file, pairs) in [
        (("t.json", r#"{"greeting":"Hello"}"#), "greeting\tHello\n"),
        (("t", "{\n  \"port\": 80,\n  \"tls\": {\"on\":true}\n}\n"), "port\t80\ntls\t{\"on\":true}\n"),
    ] {
        assert_loads(&server, file, 0, "each property of the object is stored as a key", pairs);
    }
    assert_loads(&server, ("t.json", r#"{"key":"a","value":"1"}"#), 0, "", "a\t1\n");
    assert_loads(&server, ("t.json", r#"{"key":"a","vlaue":"1"}"#), 8, "t.json", "");
    assert_loads(&server, ("t.ndjson", r#"{"Key":"a","Value":"1"}"#), 8, "t.ndjson", "");
    assert_loads(&server, ("t.json", r#"{"itmes":[{"key":"a","value":"1"}]}"#), 8, "t.json", "");
}

#[test]
fn raw_pop_of_one_value_adds_no_line_break() {
    let server = Server::start();
    let directory = tempfile::tempdir().unwrap();
    RespConnection::open(server.resp_address()).run_line("RPUSH queue job job job job");

    assert_eq!(printed(&server, directory.path(), "kvcli pop queue -o raw"), "job");
    assert_eq!(printed(&server, directory.path(), "kvcli pop queue -o tsv"), "job\n");
    assert_eq!(printed(&server, directory.path(), "kvcli pop queue -o raw --count 2"), "job\njob\n");
}

type Pairs = BTreeMap<Vec<u8>, Vec<u8>>;

/// Generates keys and values from fragments that resemble the syntax of other files.
fn cell(fragments_min: usize) -> impl Strategy<Value = Vec<u8>> {
    let fragments =
        "key|value|Key|sep=|\"|\"\"|Q:|C:\\|.\\|%A%|\\|n|x41|\n|\r|\t| |#|,|;|=|{\"kvd_export\"|[|é|\u{feff}|REDIS0011";
    let mut fragments: Vec<&[u8]> = fragments.split('|').map(str::as_bytes).collect();
    fragments.extend([&b"\0"[..], b"\xff\xfe", b"\xa1"]);

    vec(select(fragments), fragments_min..4).prop_map(|fragments| fragments.concat())
}

/// Writes the pairs to a file with `get`, and loads that file into the emptied store.
fn assert_round_trip(server: &Server, pairs: &Pairs) {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("pairs.tsv");
    let mut connection = RespConnection::open(server.resp_address());
    let kvcli = || {
        let mut command = Command::new(binary("kvcli"));
        command.env_clear().env("KVD_URL", server.url());
        command
    };

    let mut get = kvcli();
    let mut keys = Vec::new();
    for (key, value) in pairs {
        assert_eq!(connection.command(&[b"SET", &key[..], value]).to_string(), "OK");
        keys.push(key.iter().map(|byte| format!("\\x{byte:02x}")).collect::<String>());
    }
    get.args(["get", "--escapes", "-o", "tsv", &keys.join(",")]).stdout(File::create(&file).unwrap());
    assert!(get.status().unwrap().success());

    connection.run_line("FLUSHALL");
    let set = kvcli().args(["set", "--from"]).arg(&file).output().unwrap();
    assert!(set.status.success(), "{:?}: {set:?}", fs::read_to_string(&file));

    assert_eq!(connection.command(&["DBSIZE"]), RespReply::Integer(pairs.len() as i64));
    for (key, value) in pairs {
        assert_eq!(connection.command(&[b"GETDEL", &key[..]]), RespReply::Bulk(value.clone()));
    }
}

#[test]
fn tsv_file_from_get_loads_again() {
    let server = Server::start();
    for (key, value) in [("p", "Q:\nwhat"), ("\"q\"", "1"), ("key", "value"), ("sep=", ""), ("a", "\"x\"\"y\"")] {
        assert_round_trip(&server, &Pairs::from([(key.into(), value.into())]));
    }

    let config = Config { cases: 48, rng_seed: RngSeed::Fixed(59), failure_persistence: None, ..Config::default() };
    let result = TestRunner::new(config).run(&btree_map(cell(1), cell(0), 1..6), |pairs| {
        assert_round_trip(&server, &pairs);
        Ok(())
    });
    result.unwrap();
}
