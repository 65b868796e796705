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
    fs::write(path.join("utf32"), b"\xff\xfe\0\0a\0\0\0\t\0\0\0").unwrap();
    fs::write(path.join("latin"), b"{\"key\":\"a\",\"value\":\"5\"}\n{\"key\":\"b\xe4\",\"value\":\"6\"}\n").unwrap();

    for (line, error) in [
        ("kvcli set --from utf32 --format tsv", "error: utf32: encoded in UTF-32: save it as UTF-8\n"),
        ("kvcli get --keys-from utf32", "error: utf32: encoded in UTF-32: save it as UTF-8\n"),
        ("kvcli txn utf32", "error: utf32: encoded in UTF-32: save it as UTF-8\n"),
        ("kvcli import utf32", "error: cannot read utf32: encoded in UTF-32: save it as UTF-8\n"),
        ("kvcli shell < utf32", "error: cannot read standard input: encoded in UTF-32: save it as UTF-8\n"),
        (
            "printf 'a,1\\nb,\\344\\n' | kvcli set --from -",
            "error: standard input:2: this line is not UTF-8 (it may be Windows-1252): save the file as UTF-8\n",
        ),
        (
            "kvcli set --from latin --format ndjson",
            "error: latin: line 2 is not UTF-8 (possibly Windows-1252): save the file as UTF-8\n",
        ),
    ] {
        assert_eq!(shell(&server, path, line), (8, String::new(), error.to_owned()), "{line}");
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
    let (_, _, stderr) = shell(&server, path, "kvcli delete --keys-from keys");
    assert!(stderr.starts_with("deleted 0, missing 1\nhint: ") && stderr.contains("--keys-from - -0"), "{stderr}");

    let exact = r"kvcli list -0 --escapes '\xef' | kvcli get --keys-from - -0; kvcli get --escapes '\xef\xbb\xbfa,a' > pairs; cat pairs";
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
    assert!(status == 400 && error.contains("encoded in UTF-16: save it as UTF-8"), "{status}: {error}");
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
    let header = |file| format!("{file}: the first line is read as a header; use --no-header to read it as data\n");
    let umlaut = "M\u{fc}ller, Ann\t1,5\nb\tsay \"hi\"\n";

    for (name, bytes, expected, note) in [
        ("people.csv", german.as_bytes().to_vec(), umlaut, header("people.csv")),
        ("unicode.txt", utf16(&german.replace(';', "\t")), umlaut, header("unicode.txt")),
        (
            "padded.csv",
            b"a, 1\n".to_vec(),
            "a\t 1\n",
            "padded.csv: the space after each separator is stored as part of the data\n".to_owned(),
        ),
        ("plain.csv", b"a,1\nb,x\\ny".to_vec(), "a\t1\nb\tx\\\\ny\n", String::new()),
        ("pairs.tsv", b"a\t\"1\"\nb\tx\\ny\n".to_vec(), "a\t\"1\"\nb\tx\\ny\n", String::new()),
        ("header.tsv", b"key\tvalue\na\t1\n".to_vec(), "a\t1\n", header("header.tsv")),
        (
            "lines.json",
            b"{\"key\":\"a\",\"value\":\"1\"}\n{\"key\":\"b\",\"found\":false}\n".to_vec(),
            "a\t1\n",
            "warning: lines.json: items skipped because they have `\"found\":false`: 1\n".to_owned(),
        ),
    ] {
        fs::write(path.join(name), bytes).unwrap();
        for command in ["set --from", "import"] {
            let server = Server::start();
            let (code, _, stderr) = shell(&server, path, &format!("kvcli {command} {name}"));
            assert_eq!((code, stderr), (0, note.clone()), "{command} {name}");
            assert_eq!(stored(&server, path), expected, "{command} {name}");
        }
    }

    let server = Server::start();
    printed(&server, path, "printf 'key,value\n' | kvcli set --from - --no-header; kvcli get key | kvcli set copy -");
    assert_eq!(stored(&server, path), "copy\tvalue\nkey\tvalue\n");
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
            "t: this is a kvd export file",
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
fn long_file_is_imported_in_batches_and_can_resume_after_an_error() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let server = Server::start();
    let mut lines: Vec<String> = (0..12_000).map(|number| format!("k{number:05},{number}")).collect();
    fs::write(path.join("long.csv"), lines.join("\n")).unwrap();

    let (code, _, stderr) = shell(&server, path, "kvcli set --from long.csv");
    assert!(code == 7 && stderr.ends_with("hint: use `kvcli import long.csv`, which writes in batches\n"), "{stderr}");
    assert_eq!(printed(&server, path, "kvcli list"), "", "a rejected set must store nothing");

    lines[11_000] = "k11000,\"1\",2".to_owned();
    fs::write(path.join("long.csv"), lines.join("\n")).unwrap();
    let expected = "error: long.csv:11001: this line has 3 cells, expected 2\nhint: put \"quotes\" around a cell \
         that contains the separator; after fixing the error, continue with --skip 11000\n";
    assert_eq!(shell(&server, path, "kvcli import long.csv"), (8, String::new(), expected.to_owned()));
    assert_eq!(printed(&server, path, "kvcli list | wc -l").trim(), "11000");

    lines[11_000] = "k11000,11000".to_owned();
    fs::write(path.join("long.csv"), lines.join("\n")).unwrap();
    let response = printed(&server, path, "kvcli import long.csv --skip 11000 --json");
    assert!(response.contains("\"created\":1000,"), "{response}");
    assert_eq!(printed(&server, path, "kvcli get k11999"), "11999");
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
fn an_ambiguous_file_is_rejected_with_an_option_for_each_reading() {
    let server = Server::start();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();

    // `kvcli get` never writes CRLF, so these TSV files cannot be its output.
    for (name, text, cause, readings) in [
        (
            "a.tsv",
            "dir\tC:\\temp\\new\r\n",
            "Windows path",
            [("csv", "dir\tC:\\\\temp\\\\new\n"), ("tsv", "dir\tC:\\temp\\new\n")],
        ),
        ("a.tsv", "\"name\"\t\"Ada\"\r\n", "in quotes", [("csv", "name\tAda\n"), ("tsv", "\"name\"\t\"Ada\"\n")]),
        ("a.tsv", "a\t\"\"\"x\"\"\"\r\n", "quoting", [("csv", "a\t\"x\"\n"), ("tsv", "a\t\"\"\"x\"\"\"\n")]),
        ("a.txt", "HOSTS=a,b\n", ".env file or CSV", [("csv", "HOSTS=a\tb\n"), ("env", "HOSTS\ta,b\n")]),
    ] {
        fs::write(path.join(name), text).unwrap();
        for (command, (format, expected)) in ["set --from", "import"].into_iter().zip(readings) {
            let (code, _, stderr) = shell(&server, path, &format!("kvcli {command} {name}"));
            assert!(code == 8 && stderr.contains(cause) && stderr.contains(&format!("--format {format}")), "{stderr}");

            assert_eq!(printed(&server, path, "kvcli list"), "");
            printed(&server, path, &format!("kvcli {command} {name} --format {format}"));
            assert_eq!(
                printed(&server, path, "kvcli get -o tsv -k \"$(kvcli list)\"; kvcli delete --all --yes"),
                expected
            );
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

#[test]
fn relative_paths_quoted_rows_and_comments_are_not_stored_by_mistake() {
    let server = Server::start();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();

    for (name, text, cause) in [
        ("a.tsv", "a\t.\\temp\n", "Windows path"),
        ("a.tsv", "a\t..\\new\n", "Windows path"),
        ("a.tsv", "a\t%APP_DATA%\\temp\n", "Windows path"),
        ("a.tsv", "name\tcount\n\"a\"\t\"1\"\n\"b\"\t\"2\"\n", "in quotes"),
        ("a.csv", "#exported, by hand\na,1\n", "looks like a comment"),
        ("a.txt", "#exported,today\na,1\n", "looks like a comment"),
    ] {
        fs::write(path.join(name), text).unwrap();
        let (code, _, stderr) = shell(&server, path, &format!("kvcli import {name}"));
        assert!(code == 8 && stderr.contains(cause), "{text:?}: {stderr}");
    }
    assert_eq!(printed(&server, path, "kvcli list"), "");

    fs::write(path.join("a.csv"), "#f00,red\n#00f,blue\n").unwrap();
    fs::write(path.join("a.tsv"), "a\t.\\\\temp\n").unwrap();
    assert_eq!(
        printed(&server, path, "kvcli import a.csv && kvcli import a.tsv && kvcli get '#f00,a' -o raw"),
        r"red.\temp"
    );
}
