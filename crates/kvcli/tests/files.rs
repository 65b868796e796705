//! Tests export and import with the real binaries and 100,000 keys, comparing the files byte for byte.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use kvd_testkit::{Server, binary};

/// Runs a shell command in `directory`. Returns its exit code, and its standard output followed by its standard error.
fn shell(server: &Server, directory: &Path, line: &str) -> (i32, String) {
    let mut command = Command::new("sh");
    command.arg("-c").arg(line.replace("kvcli", binary("kvcli").to_str().unwrap())).current_dir(directory);
    let output = command.env("KVD_URL", server.url()).env_remove("KVD_TX").stdin(Stdio::null()).output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.code().unwrap(), text)
}

fn ok() -> (i32, String) {
    (0, String::new())
}

/// Returns an export file with `items` items of various kinds, sorted by key.
fn file(items: usize) -> String {
    let mut file = String::from("{\"kvd_export\":1}\n");
    for number in 0..items {
        let rest = match number % 4 {
            0 => format!("\"value\":\"{number}\"}}\n"),
            1 => "\"value\":\"a \\\"quoted\\\"\\nline\",\"content_type\":\"text/plain\"}\n".to_owned(),
            2 => "\"value_b64\":\"/wD+\"}\n".to_owned(),
            _ => format!("\"value\":\"\",\"expires_at_ms\":{}}}\n", 4_000_000_000_000_u64 + number as u64),
        };
        file.push_str(&format!("{{\"key\":\"user/{number:06}/é\",{rest}"));
    }
    file.push_str(&format!("{{\"end\":true,\"items\":{items}}}\n"));
    file
}

#[test]
#[ignore = "slow: make test-full"]
fn export_and_import_round_trip_byte_for_byte() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let original = file(100_000);
    fs::write(path.join("original"), &original).unwrap();
    let first = Server::start();
    let second = Server::start();

    assert_eq!(shell(&first, path, "kvcli import original"), ok());
    assert_eq!(shell(&first, path, "kvcli export -f copy && cmp original copy"), ok());
    assert_eq!(shell(&first, path, "kvcli export --format cbor > copy.cbor"), ok());
    assert_eq!(shell(&second, path, "cat copy.cbor | kvcli import - && kvcli export | cmp - original"), ok());
    assert_eq!(shell(&second, path, "kvcli export --unsorted | sort > unsorted; grep -c user/ unsorted").1, "100000\n");

    let (_, response) = shell(&second, path, "kvcli import copy --mode insert --json");
    assert!(response.contains("\"created\":0") && response.contains("\"skipped\":100000"), "{response}");

    assert_eq!(shell(&second, path, "kvcli export user/0999 | wc -l").1.trim(), "102");
    let (code, text) = shell(&second, path, "kvcli export copy > /dev/null");
    assert!(code == 1 && text.contains("no key starts with `copy`") && text.contains("-f"), "{text}");
}

#[test]
fn truncated_import_is_rejected_and_failed_export_leaves_no_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let server = Server::start();
    let original = file(5);
    fs::write(path.join("cut"), &original[..original.len() - 4]).unwrap();

    let (code, text) = shell(&server, path, "kvcli import cut");
    assert!(code == 8 && text.contains("cut lacks the final record") && text.contains("nothing was sent"), "{text}");
    assert_eq!(shell(&server, path, "kvcli list"), ok());

    // When the input is a pipe, truncation is detected only after the earlier items were imported.
    let (code, text) = shell(&server, path, "kvcli import - < /dev/null; cat cut | kvcli import -");
    assert!(code == 8 && text.contains("the file is empty") && text.contains("--skip 5"), "{text}");
    assert!(shell(&server, path, "kvcli import missing").1.contains("cannot read missing"));

    // An existing file is replaced only once the export is complete. A named pipe is written to, not replaced.
    fs::write(path.join("old"), "old").unwrap();
    let (code, _) = shell(&server, path, "kvcli --url http://127.0.0.1:1 export -f old");
    assert_eq!((code, fs::read_to_string(path.join("old")).unwrap().as_str()), (3, "old"));
    assert_eq!(
        shell(&server, path, "ln -s old link && kvcli export -f link && test -L link && wc -l < old").1.trim(),
        "7"
    );
    let through = "mkfifo pipe && (wc -l < pipe & kvcli export -f pipe; wait) && test -p pipe";
    assert_eq!(shell(&server, path, through).1.trim(), "7");

    let mut remaining: Vec<_> = fs::read_dir(path).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    remaining.sort();
    assert_eq!(remaining, ["cut", "link", "old", "pipe"]);
}

#[test]
fn database_is_selected_by_flag_variable_or_profile() {
    let server = Server::start();
    let home = tempfile::tempdir().unwrap();
    fs::create_dir(home.path().join("kvd")).unwrap();
    let profiles = format!("[profile.cache]\nurl = '{}'\ndb = 2", server.url());
    fs::write(home.path().join("kvd/cli.toml"), profiles).unwrap();
    let script = home.path().join("script");
    fs::write(&script, "begin\nget a\ncommit\nget a --db 2\nget a\n").unwrap();

    for (variable, line, code, expected_stdout, expected_stderr) in [
        (None, "set a=zero", 0, "", ""),
        (None, "export -q -f backup", 0, "", ""),
        (Some("1"), "set a=one", 0, "", ""),
        (None, "--profile cache set a=two", 0, "", ""),
        (None, "get a", 0, "zero", ""),
        (Some("1"), "--profile cache get a", 0, "one", ""),
        (Some("1"), "--db 2 get a", 0, "two", ""),
        (Some("1"), "shell -q -o tsv", 0, "a\tone\na\ttwo\na\tone\n", ""),
        (Some(""), "get a", 2, "", "KVD_DB"),
        (None, "--db 16 get a", 2, "", "0 to 15"),
        (None, "--db all delete --all --yes", 2, "", "only export and import"),
        (Some("1"), "delete --all", 2, "", "every key in database 1"),
        (None, "stats", 0, "\ndatabases.2.keys 1\n", ""),
        (None, "stats -o table", 0, "2: keys 1,", ""),
        (None, "export --format env", 2, "", "--db N"),
        (None, "export -f backup", 0, "", ""),
        (Some("1"), "delete -q --all --yes", 0, "", ""),
        (None, "import backup --database 1", 2, "", "is a kvd export of all databases"),
        (None, "export --db all --format cbor -f packed", 0, "", ""),
        (None, "import packed --database 1", 2, "", "is a kvd export of all databases"),
        (Some("1"), "import backup", 8, "", "`--db all` in kvcli"),
        (Some("1"), "import --db all backup", 0, "", ""),
        (Some("1"), "get a", 0, "one", ""),
    ] {
        let mut command = server.launch().command("kvcli");
        command.env("KVD_URL", server.url()).env("XDG_CONFIG_HOME", home.path()).current_dir(home.path());
        command.envs(variable.map(|number| ("KVD_DB", number))).stdin(fs::File::open(&script).unwrap());
        let output = command.args(line.split(' ')).output().unwrap();

        let stdout = String::from_utf8_lossy(&output.stdout);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{line}: {stderr}");
        assert!(
            stdout.contains(expected_stdout)
                && stderr.contains(expected_stderr)
                && stderr.is_empty() == expected_stderr.is_empty(),
            "{line}: {stdout}{stderr}"
        );
    }
}
