//! Tests that `set --from` and `import` read a file as it is meant or reject it, and that they read back what `get` writes.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::process::Command;

use kvd_testkit::{RespConnection, RespReply, Server, binary};
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{Config, RngSeed, TestRunner};

use crate::text::{printed, shell, stored};

/// Loads a file with both commands, and compares it with `diff`. `name` may be followed by options. `expected` has the pairs that
/// are then stored, or a part of the error.
#[track_caller]
fn assert_loads(server: &Server, name: &str, text: impl AsRef<[u8]>, expected: Result<&str, &str>) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    fs::write(path.join(name.split(' ').next().unwrap()), &text).unwrap();
    let text = text.as_ref().escape_ascii();

    for command in ["set --from", "import", "diff -f"] {
        if command != "diff -f" {
            printed(server, path, "kvcli delete --all --yes");
        }
        let (code, _, stderr) = shell(server, path, &format!("kvcli {command} {name}"));

        match expected {
            Ok(pairs) => {
                assert_eq!((code, &*stderr), (0, ""), "{command} {text}");
                assert_eq!(stored(server, path), pairs, "{command} {text}");
            }
            Err(cause) => {
                assert!(code == 8 && stderr.contains(cause), "{command} {text}: {code}: {stderr}");
                assert_eq!(printed(server, path, "kvcli list"), "", "{command} {text}");
            }
        }
    }
}

#[test]
fn headers_are_read_and_titles_are_rejected() {
    const HEADING: Result<&str, &str> = Err("looks like a title or a header");
    let server = Server::start();

    for (name, text, expected) in [
        ("t.tsv", "key\tvalue\ncfg\t\"{\"\"a\"\":1}\"\nb\tx\n", Ok("b\tx\ncfg\t{\"a\":1}\n")),
        ("t.tsv", "Value\tKey\r\n1\ta\r\n", Ok("a\t1\n")),
        ("t.tsv", "\"key\"\t\"value\"\n\"a\"\t\"1\"\n", Ok("a\t1\n")),
        ("t.tsv", "key\tvalue\tnote\na\t1\tx\n", Err("unknown column `note`")),
        ("t.tsv", "Exported\ttoday\nkey\tvalue\na\t1\n", HEADING),
        ("t.tsv", "Setting\tValue\na\t1\n", HEADING),
        ("t.tsv", "My settings\t\na\t1\n", HEADING),
        ("t.tsv", "settings\t\r\na\t1\r\n", HEADING),
        ("t.tsv --format tsv", "key\tvalue\na\t1\n", HEADING),
        ("t.tsv --no-header", "key\tvalue\na\t1\n", Ok("a\t1\n\\x6bey\tvalue\n")),
        ("t.tsv", "DEBUG\t\na\t1\n", Ok("DEBUG\t\na\t1\n")),
        ("t.csv", "settings,\na,1\n", HEADING),
        ("t.csv", "Schlüssel;Wert\na;1\n", HEADING),
        ("t.csv", "Prod settings,Jan 2027\n,\nName,Value\na,1\n", HEADING),
        ("t.csv", "Settings\na,1\n", Err("remove any title")),
        ("t.csv", "#exported,today\na,1\n", HEADING),
        ("t.csv", "sep=;\nname;value\na;1\n", HEADING),
        ("t.csv", "key,value\na,1\nkey,value\nb,2\n", HEADING),
        ("t.csv --no-header", "settings,\na,1\n", Ok("a\t1\nsettings\t\n")),
        ("t.csv", "name,Ada\na,1\n", Ok("a\t1\nname\tAda\n")),
        ("t.csv", "#f00,red\n#00f,blue\n", Ok("#00f\tblue\n#f00\tred\n")),
    ] {
        assert_loads(&server, name, text, expected);
    }
}

#[test]
fn spaces_quotes_and_backslashes_with_two_readings_need_an_option() {
    let server = Server::start();

    for (name, text, expected) in [
        ("t.csv", "key, value\nname, Ada\nnote,\"a, b\"\n", Err("t.csv:1: the header has spaces")),
        ("t.csv", "key,value\nnote,\"a, b\"\nname, Ada\n", Err("t.csv:3: a cell starts or ends with a space")),
        ("t.csv", "name ,Ada\n", Err("--format csv")),
        ("t.csv", "name,\" Ada\"\n", Ok("name\t Ada\n")),
        ("t.csv --format csv", "name, Ada\n", Ok("name\t Ada\n")),
        ("t.tsv", "a\t1\nb\t\"x, y\"\n", Err("--format csv")),
        ("t.tsv", "a\t1\r\nb\tCORP\\nancy\r\n", Err("--format csv")),
        ("t.tsv --format csv", "a\t\"x, y\"\r\nb\tCORP\\nancy\r\n", Ok("a\tx, y\nb\tCORP\\\\nancy\n")),
        ("t.tsv --format tsv", "a\t\"x\"\r\nb\tone\\ntwo\r\n", Ok("a\t\"x\"\nb\tone\\ntwo\n")),
        ("t.tsv", "\"a\"\t1\n", Err("--format tsv")),
        ("t.tsv", "a\t..\\new\n", Err("--format tsv")),
        ("t.tsv", "a\t%APP_DATA%\\temp\n", Err("--format tsv")),
        ("t.tsv", "a\t.\\\\temp\n", Ok("a\t.\\\\temp\n")),
        ("t.tsv", "a\t1\r\n \t \r\n\t2\r\n", Err("t.tsv:3: the key is empty")),
        ("t.txt", "HOSTS=a,b\n", Err(".env file or CSV")),
        ("t.txt --format env", "HOSTS=a,b\n", Ok("HOSTS\ta,b\n")),
        (".env", "A=1\nTOKEN=# fill in\n", Err(".env:2: found # directly after =")),
        (".env", "TOKEN= # fill in\nB='#fff'\nC=5$\n", Ok("B\t#fff\nC\t5$\nTOKEN\t\n")),
        (".env", "URL=\"http://${HOST}\"\n", Err("does not expand")),
        (".env --format env", "URL=$HOST\n", Ok("URL\t$HOST\n")),
        ("settings", "db.url=jdbc\\:h2\n", Err("--format env or --format properties")),
        ("settings", "db.port=1\n", Ok("db.port\t1\n")),
    ] {
        assert_loads(&server, name, text, expected);
    }
}

#[test]
fn properties_are_read_as_java_reads_them() {
    let server = Server::start();

    for (text, expected) in [
        ("a=1\nb : 2\n  c:3\nd=\ne = = 5\nf=#fff", Ok("a\t1\nb\t2\nc\t3\nd\t\ne\t= 5\nf\t#fff\n")),
        ("! one\\\na=1,\\\r\n   #2,\\\r\n\r\nb=\\\\\rc=3\\", Ok("a\t1,#2,\nb\t\\\\\nc\t3\n")),
        (r"a\ b\:c\=d=\ http\://x\t\n", Ok("a b:c=d\t http://x\\t\\n\n")),
        ("a=\\u00e9\\ud83d\\\n\\uDE00", Ok("a\té😀\n")),
        ("kvd_export=1", Ok("kvd_export\t1\n")),
        ("[section]\na=1", Err("t.properties:1: expected NAME=VALUE")),
        ("a=1\nb=x\\users", Err("t.properties:2: expected four hexadecimal digits")),
        ("a=1\nb=\\ud83d", Err("t.properties:2: found half of a surrogate pair")),
    ] {
        assert_loads(&server, "t.properties", text, expected);
    }
    assert_loads(&server, "t.properties", b"a=caf\xe9", Err("save the file as UTF-8"));

    for (text, as_env, as_java) in [
        ("export A=1", "A\t1\n", "export\tA=1\n"),
        ("A=\"x\"", "A\tx\n", "A\t\"x\"\n"),
        ("A=1 # one", "A\t1\n", "A\t1 # one\n"),
        ("app:1=x", "app:1\tx\n", "app\t1=x\n"),
        (r"A=^\d", "A\t^\\\\d\n", "A\t^d\n"),
    ] {
        assert_loads(&server, "t.properties", text, Err("--format env"));
        assert_loads(&server, "t.properties --format env", text, Ok(as_env));
        assert_loads(&server, "t.properties --format properties", text, Ok(as_java));
    }
}

#[test]
fn lists_of_other_stores_give_the_meant_result_or_name_the_item() {
    const PLAIN: &str = r#"[{"key":"a","value":"a3Zk"}]"#;
    let server = Server::start();

    for (name, text, expected) in [
        ("t", PLAIN, Err("the key `a`: cannot determine whether the value is text or base64")),
        ("t --format consul", PLAIN, Ok("a\tkvd\n")),
        ("t --format wrangler", PLAIN, Ok("a\ta3Zk\n")),
        ("t --format consul", r#"[{"Key":"a","Value":"a3Zk"}]"#, Ok("a\tkvd\n")),
        ("t", r#"[{"key":"a","value":"a3Zk"},{"key":"b","value":"x y"}]"#, Ok("a\ta3Zk\nb\tx y\n")),
        ("t", r#"[{"key":"a","value":"a3Zk"},{"key":"b","value":"MQ==","flags":0}]"#, Ok("a\tkvd\nb\t1\n")),
        (
            "t",
            r#"[{"key":"a","value":"x y"},{"key":"b","value":"MQ==","flags":0}]"#,
            Err("the key `a`: the value is not"),
        ),
        (
            "t",
            r#"[{"key":"a","value":"MQ==","namespace":"x"},{"key":"a","value":"Mg==","namespace":"y"}]"#,
            Err("the key `a`: it is in more than one namespace"),
        ),
        (
            "t",
            r#"[{"Key":"a","Value":"MQ==","Flags":0},{"Key":"a","Value":"Mg==","Flags":0,"Partition":"y"}]"#,
            Err("the key `a`: it is in more than one namespace"),
        ),
        ("t", r#"[{"key":"a","value":"1","expiration":3600}]"#, Err("the key `a`: expected `expiration` in seconds")),
        ("t", r#"[{"key":"a","value":"1","expiration":4102444800000}]"#, Err("`expiration_ttl`")),
        ("t", r#"[{"key":"a","value":"1","expiration_ttl":3600}]"#, Ok("a\t1\n")),
    ] {
        assert_loads(&server, name, text, expected);
    }
}

#[test]
fn json_object_becomes_one_key_for_each_property() {
    let server = Server::start();

    for (text, expected) in [
        (r#"{"count":"3","title":"kvd_export"}"#, Ok("count\t3\ntitle\tkvd_export\n")),
        ("{\r\n\"port\": 80,\r\n\"tls\": {\r\n\"on\":true}\r\n}\r\n", Ok("port\t80\ntls\t{\\n\"on\":true}\n")),
        ("{\"key\":\"a\",\n\"value\":\"1\"}", Ok("a\t1\n")),
        (r#"{"key":"a","vlaue":"1"}"#, Err("`key` is reserved")),
        (r#"{"Key":"a","Value":"1"}"#, Err("`Key` is reserved")),
        (r#"{"itmes":[{"key":"a","value":"1"}]}"#, Err("`itmes` has a list of items")),
        (r#"{"items":[{"key":"a","value":"1"},{"key":"b"}]}"#, Err("t: item 2: ")),
        (r#"{"header":{},"title":"Cart"}"#, Err("use --format json")),
    ] {
        assert_loads(&server, "t", text, expected);
    }
}

#[test]
fn the_output_of_get_loads_from_a_pipe_and_from_a_file() {
    let server = Server::start();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let long = "x".repeat(70_000);

    for (key, value) in [
        ("{u7}:name", "Ada"),
        ("[1]", &long),
        ("a", "kvd_export"),
        ("kvd_export", "1"),
        ("value", "key"),
        ("Key", "Value"),
        ("q x", ""),
        ("V=\"x", "1"),
        ("\"q\"", "\"a, b\""),
        ("p", "Q:\nwhat"),
    ] {
        let mut connection = RespConnection::open(server.resp_address());
        connection.run_line("FLUSHALL");
        connection.command(&["MSET", key, value, "~", "last"]);

        for output in ["", "-o ndjson", "--json"] {
            for load in ["cat out | kvcli import -", "kvcli import out", "kvcli set --from out"] {
                printed(
                    &server,
                    path,
                    &format!("kvcli get --all {output} | cat > out && kvcli delete --all --yes && {load}"),
                );
                assert_eq!(connection.command(&["GET", key]), RespReply::Bulk(value.into()), "{key} {output} {load}");
                assert_eq!(connection.command(&["DBSIZE"]), RespReply::Integer(2));
            }
        }
    }

    let (code, _, stderr) = shell(&server, path, "kvcli get p,missing --json -q | kvcli import -");
    assert!(code == 0 && stderr.contains("`\"found\":false`: 1"), "{stderr}");
}

#[test]
fn endless_input_is_refused_at_the_limit_of_a_batch() {
    let server = Server::start();
    let directory = tempfile::tempdir().unwrap();

    for row in ["a,1", "a\t1", r#"{"key":"a","value":"1"}"#] {
        let (code, _, stderr) = shell(&server, directory.path(), &format!("yes '{row}' | kvcli set --from -"));
        assert!(code == 7 && stderr.contains("limits.batch_items_max is 10000"), "{stderr}");
    }

    let (code, _, stderr) = shell(&server, directory.path(), r"(echo a,1; tr '\0' x < /dev/zero) | kvcli import -");
    assert!(code == 8 && stderr.contains("standard input:2: this line has reached the limit"), "{stderr}");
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
