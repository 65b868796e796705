//! Tests input files with CRLF, byte order marks and UTF-16. Text must be read as from a plain UTF-8 file, and binary
//! values must be stored unchanged.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use kvd_testkit::{RawConnection, Server, binary};

/// Runs a shell line with `kvcli` in `directory`; returns its exit code, standard output and standard error.
pub(crate) fn shell(server: &Server, directory: &Path, line: &str) -> (i32, String, String) {
    let mut command = Command::new("sh");
    command.arg("-c").arg(line.replace("kvcli", binary("kvcli").to_str().unwrap())).current_dir(directory);
    let output = command.env("KVD_URL", server.url()).env_remove("KVD_TX").stdin(Stdio::null()).output().unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

/// Runs a shell command that must succeed, and returns its standard output.
pub(crate) fn printed(server: &Server, directory: &Path, line: &str) -> String {
    let (code, stdout, stderr) = shell(server, directory, line);
    assert_eq!(code, 0, "{line}: {stderr}");
    stdout
}

fn utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[test]
fn encoding_and_line_endings_do_not_change_the_result() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();

    for (name, text, line) in [
        ("keys", "a\nb\n\n", "kvcli set a=5,b=6 && kvcli get --keys-from keys"),
        ("pairs", "a\t5\nb\t6\n\n", "kvcli set --from pairs --format tsv && kvcli get a,b"),
        (
            "ndjson",
            "{\"key\":\"a\",\"value\":\"5\"}\n{\"key\":\"b\",\"value\":\"6\"}\n",
            "kvcli set --from ndjson --format ndjson && kvcli get a,b",
        ),
        (
            "json",
            "{\"items\":[{\"key\":\"a\",\"value\":\"5\"},\n{\"key\":\"b\",\"value\":\"6\"}]}\n",
            "kvcli set --from json --format json && kvcli get a,b",
        ),
        (
            "export",
            "{\"kvd_export\":1}\n{\"key\":\"a\",\"value\":\"5\"}\n{\"key\":\"b\",\"value\":\"6\"}\n{\"end\":true,\"items\":2}\n",
            "kvcli import export && kvcli get a,b && kvcli import - < export",
        ),
        ("txn", "set a=5\nset b=6\n", "kvcli txn txn > /dev/null && kvcli get a,b"),
        ("shell", "set a=5\nset b=6\n", "kvcli shell < shell && kvcli get a,b"),
    ] {
        let windows = text.replace('\n', "\r\n");
        let saved = [text.into(), windows.clone().into(), format!("\u{feff}{text}").into(), utf16(&windows)];
        for bytes in saved {
            let server = Server::start();
            fs::write(path.join(name), &bytes).unwrap();
            assert_eq!(printed(&server, path, line), "a\t5\nb\t6\n", "{name}: {:?}", &bytes[..4]);
        }
    }
}

#[test]
fn unsupported_encoding_is_reported_and_nothing_is_stored() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let server = Server::start();

    for (bytes, cause) in [
        (&b"\xff\xfe\0\0a\0\0\0,\0\0\0"[..], "NUL byte"),
        (b"a\0,\x001\0", "NUL byte"),
        (b"\xff\xfea\0,\0\0\xd8", "invalid UTF-16"),
        (b"\xff\xfea\0,\x001", "invalid UTF-16"),
        (b"b,\xe4\n", "not UTF-8"),
    ] {
        fs::write(path.join("file"), bytes).unwrap();
        for command in ["set --from", "import", "diff -f", "get --keys-from", "txn", "shell <"] {
            let (code, _, stderr) = shell(&server, path, &format!("kvcli {command} file"));
            assert!(
                code == 8 && stderr.contains(cause) && stderr.contains("save the file as UTF-8"),
                "{command}: {stderr}"
            );
        }
    }
    assert_eq!(printed(&server, path, "kvcli list"), "");
}

#[test]
fn binary_input_is_stored_unchanged() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let server = Server::start();
    let value = b"\xef\xbb\xbfx\r\n\r\n";
    fs::write(path.join("value"), value).unwrap();

    for line in ["kvcli set -k a --value-file value", "kvcli set a - < value", "kvcli set -F a=value"] {
        printed(&server, path, &format!("kvcli delete a; {line}; kvcli get a | cmp - value"));
    }

    // A key that starts with a byte order mark is distinct from the same key without one.
    printed(
        &server,
        path,
        r"kvcli set a=plain; kvcli set --escapes '\xef\xbb\xbfa=marked'; kvcli list --escapes '\xef' > keys",
    );
    assert_eq!(fs::read_to_string(path.join("keys")).unwrap(), "\\xef\\xbb\\xbfa\n");

    let exact = r"kvcli list -0 --escapes '\xef' | kvcli get --keys-from - -0
        kvcli get --escapes '\xef\xbb\xbfa,a' > pairs; cat pairs";
    assert_eq!(printed(&server, path, exact), "marked\\xef\\xbb\\xbfa\tmarked\na\tplain\n");
    assert_eq!(
        printed(&server, path, "kvcli delete --all --yes -q; kvcli set --from pairs --format tsv; kvcli get a"),
        "plain"
    );
}

#[test]
fn scripts_allow_multiline_values_and_reject_curly_quotes() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let server = Server::start();
    for command in ["txn", "shell"] {
        let line =
            format!(r#"printf 'set "a=one\ntwo"\n' | kvcli {command} > /dev/null && kvcli get a && kvcli delete a"#);
        assert_eq!(printed(&server, path, &line), "one\ntwo", "{command}");

        let (code, _, stderr) = shell(&server, path, &format!("printf 'set “a=x”\n' | kvcli {command}"));
        assert!(code == 8 && stderr.contains("hint: write: set \"a=x\"\n"), "{stderr}");
        assert_eq!(printed(&server, path, "kvcli list"), "");
    }
}

#[test]
fn json_body_may_have_a_bom_but_must_be_utf8() {
    let server = Server::start();
    let mut connection = RawConnection::open(server.address());
    let mut post = |body: &[u8]| {
        let head = "POST /v1/mset HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length:";
        connection.send(&[format!("{head} {}\r\n\r\n", body.len()).as_bytes(), body].concat());
        let response = connection.read_response();
        (response.status, String::from_utf8(response.body).unwrap())
    };

    let body = "{\"items\":[{\"key\":\"a\",\"value\":\"1\"}]}";
    assert_eq!(post(format!("\u{feff}{body}").as_bytes()).0, 200);
    let (status, error) = post(&utf16(body));
    assert!(status == 400 && error.contains("save the file as UTF-8"), "{status}: {error}");
}

/// Returns the output of `kvcli get` for all keys.
pub(crate) fn stored(server: &Server, path: &Path) -> String {
    printed(server, path, "kvcli list --sort -0 | kvcli get --keys-from - -0 -o tsv")
}

#[test]
fn a_table_from_a_spreadsheet_is_set_and_imported_with_the_same_result() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let german = "Key;Value\r\n\"M\u{fc}ller, Ann\";1,5\r\nb;\"say \"\"hi\"\"\"\r\n;\r\n";
    let umlaut = "M\u{fc}ller, Ann\t1,5\nb\tsay \"hi\"\n";

    for (name, bytes, expected, note) in [
        ("people.csv", german.as_bytes().to_vec(), umlaut, ""),
        ("unicode.txt", utf16(&german.replace(';', "\t")), umlaut, ""),
        ("plain.csv", b"a,1\nb,x\\ny".to_vec(), "a\t1\nb\tx\\\\ny\n", ""),
        ("pairs.tsv", b"a\t\"1\"\nb\tx\\ny\n".to_vec(), "a\t\"1\"\nb\tx\\ny\n", ""),
        ("header.tsv", b"key\tvalue\na\t1\n".to_vec(), "a\t1\n", ""),
        (
            "lines.json",
            b"{\"key\":\"a\",\"value\":\"1\"}\n{\"key\":\"b\",\"found\":false}\n".to_vec(),
            "a\t1\n",
            "warning: lines.json: items skipped because they have `\"found\":false`: 1\n",
        ),
    ] {
        fs::write(path.join(name), bytes).unwrap();
        for command in ["set --from", "import"] {
            let server = Server::start();
            let (code, _, stderr) = shell(&server, path, &format!("kvcli {command} {name}"));
            assert_eq!((code, &*stderr), (0, note), "{command} {name}");
            assert_eq!(stored(&server, path), expected, "{command} {name}");
        }
    }

    let server = Server::start();
    printed(&server, path, "printf 'key,value\n' | kvcli set --from - --no-header; kvcli get key | kvcli set copy -");
    assert_eq!(stored(&server, path), "copy\tvalue\n\\x6bey\tvalue\n");
    printed(&server, path, "kvcli get copy,key | kvcli set --from -");
}

#[test]
fn ambiguous_tables_are_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let server = Server::start();

    for (text, error, hint) in [
        (
            "key,value,note\na,1,x\n",
            "t:1: unknown column `note`",
            "the supported columns are key, value, ttl and content_type; remove any others",
        ),
        ("a;1,5\n", "t: cannot determine whether the separator is , or ;", "add a header line, such as `key;value`"),
        (
            "{\"kvd_export\":1}\n{\"end\":true,\"items\":0}\n",
            "t: this is a kvd export or a Redis snapshot",
            "use `kvcli import t` \
             instead",
        ),
    ] {
        fs::write(path.join("t"), text).unwrap();
        let expected = (8, String::new(), format!("error: {error}\nhint: {hint}\n"));
        assert_eq!(shell(&server, path, "kvcli set --from t"), expected);
    }
    assert_eq!(printed(&server, path, "kvcli list"), "");
}

#[test]
fn an_error_in_a_long_file_changes_nothing_and_a_pipe_can_resume() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let server = Server::start();
    let mut lines: Vec<String> = (0..12_000).map(|number| format!("k{number:05},{number:020}")).collect();
    fs::write(path.join("long.csv"), lines.join("\n")).unwrap();

    let (code, _, stderr) = shell(&server, path, "kvcli set --from long.csv");
    assert!(code == 7 && stderr.ends_with("hint: use `kvcli import long.csv`, which writes in batches\n"), "{stderr}");
    assert_eq!(printed(&server, path, "kvcli list"), "", "a rejected set must store nothing");

    lines[11_000] = "k11000,\"1\",2".to_owned();
    fs::write(path.join("long.csv"), lines.join("\n")).unwrap();
    assert_eq!(shell(&server, path, "kvcli import long.csv").0, 8);
    assert_eq!(printed(&server, path, "kvcli list"), "");

    let expected = "error: standard input:11001: this line has 3 cells, expected 2\nhint: put \"quotes\" around a cell \
         that contains the separator; after fixing the error, continue with --skip 11000\n";
    assert_eq!(shell(&server, path, "cat long.csv | kvcli import -"), (8, String::new(), expected.to_owned()));
    assert_eq!(printed(&server, path, "kvcli list | wc -l").trim(), "11000");

    // Another format could also change the keys that are already imported.
    let (_, _, stderr) = shell(&server, path, "sed 's/^k11000,.*/k11000, x/' long.csv | kvcli import -");
    assert!(
        stderr.contains("--format csv; then import the whole file again") && !stderr.contains("--skip"),
        "{stderr}"
    );

    lines[11_000] = "k11000,11000".to_owned();
    fs::write(path.join("long.csv"), lines.join("\n")).unwrap();
    let response = printed(&server, path, "kvcli import long.csv --skip 11000 --json");
    assert!(response.contains("\"created\":1000,"), "{response}");
    assert_eq!(printed(&server, path, "kvcli get k11000"), "11000");
}

#[test]
fn comments_blank_lines_and_trailing_separators_are_ignored() {
    let server = Server::start();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();

    let jsonl = "# exported, by hand\n{\"key\":\"A\",\"value\":\"a,b\"}\n{\"key\":\"B\",\"value\":\"2\"}\n";
    for (name, text) in [
        (".env", "A=a,b\nB=2"),
        ("settings", "\u{feff}# hosts, ports\r\nexport A=\"a,b\" # two\r\n\r\nB='2'\r\n"),
        ("rows.tsv", "A\ta,b\n\t\n\nB\t2\t\n"),
        ("rows.csv", "A,\"a,b\",\n\n,,\nB,2,\n"),
        ("rows.jsonl", jsonl),
    ] {
        fs::write(path.join(name), text).unwrap();
        for command in ["set --from", "import"] {
            printed(&server, path, &format!("kvcli delete --all --yes && kvcli {command} {name}"));
            assert_eq!(stored(&server, path), "A\ta,b\nB\t2\n", "{command} {name}");
        }
    }
}

#[test]
fn env_output_is_read_back_by_kvcli_and_by_a_shell() {
    let server = Server::start();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();

    let values = ["a,b", "", " two\n\tlines\n", "it's \"$HOME\" `id` \\n\\\n\\", "~ # $(id) é", r"C:\temp\new"];
    for (number, value) in values.iter().enumerate() {
        fs::write(path.join("value"), value).unwrap();
        printed(&server, path, &format!("kvcli set -F app/V{number}=value"));
    }

    let (code, output, stderr) = shell(&server, path, "kvcli export app/ --format env -f out");
    assert!(
        code == 8 && output.is_empty() && stderr.contains("`app/V0`") && stderr.contains("--strip-prefix"),
        "{stderr}"
    );
    assert!(!path.join("out").exists());

    let exported = printed(&server, path, "kvcli export app/ --format env --strip-prefix -f out && cat out");
    let sourced = printed(&server, path, r#". ./out && printf '%s|' "$V0" "$V1" "$V2" "$V3" "$V4" "$V5""#);
    assert_eq!(sourced, values.join("|") + "|");
    assert_eq!(printed(&server, path, "kvcli import - < out && kvcli get V0,V1,V2,V3,V4,V5 -o raw"), values.concat());
    assert_eq!(printed(&server, path, "kvcli get V0,V1,V2,V3,V4,V5 -o env"), exported);

    let (code, output, stderr) = shell(&server, path, "kvcli set -k V9 --value-b64 AA== && kvcli get V0,V9 -o env");
    assert!(code == 8 && output.is_empty() && stderr.contains("the value of `V9`"), "{stderr}");
    assert_eq!(shell(&server, path, "kvcli list -o env").0, 2);
}
