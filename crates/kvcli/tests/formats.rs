//! Golden tests of every command in every output format, in a pipe and on a terminal, so that output that scripts rely
//! on cannot change by accident. Each file in `golden` holds the output of one group of commands. Set `KVD_BLESS=1` to
//! regenerate the files.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use kvd_testkit::{Server, binary, on_terminal};
use serde_json::Value;

/// The arguments that select each output format. The first entry uses the default format for a pipe.
const FORMATS: [&[&str]; 6] =
    [&[], &["-o", "raw"], &["-o", "table"], &["-o", "tsv"], &["-o", "json"], &["-o", "ndjson"]];

/// Records the output of a group of commands for comparison with a golden file.
struct Golden {
    server: Server,
    text: String,
    /// Whether to mask numbers, because they differ between runs.
    masks_numbers: bool,
}

impl Golden {
    /// Starts a server and runs the setup commands without recording their output.
    fn new(preparations: &[&str]) -> Golden {
        Golden::on(Server::start_with(&["--history", "9"]), preparations)
    }

    fn on(server: Server, preparations: &[&str]) -> Golden {
        let golden = Golden { server, text: String::new(), masks_numbers: false };
        for line in preparations {
            let output = golden.kvcli(&words(line)).output().unwrap();
            assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        }
        golden
    }

    fn kvcli(&self, words: &[String]) -> Command {
        let mut command = Command::new(binary("kvcli"));
        command.args(words).env_clear().env("KVD_URL", self.server.url()).env("NO_COLOR", "1").env("TERM", "dumb");
        command.stdin(Stdio::null());
        command
    }

    /// Records a command in every format in a pipe, and then on a terminal.
    fn in_all_formats(&mut self, line: &str) {
        for format in FORMATS {
            let output = self.kvcli(&[words(line), format.iter().map(|word| (*word).to_owned()).collect()].concat());
            self.piped(&[&[line], format].concat().join(" "), output);
        }
        self.terminal(line);
    }

    /// Records a command in its default format, in a pipe and on a terminal.
    fn in_default_format(&mut self, line: &str) {
        let command = self.kvcli(&words(line));
        self.piped(line, command);
        self.terminal(line);
    }

    fn piped(&mut self, line: &str, mut command: Command) {
        let output = command.output().unwrap();
        self.text += &format!("$ kvcli {line} | cat\n");
        self.text += &prefixed("  ", &output.stdout);
        self.text += &prefixed("! ", &output.stderr);
        if output.status.code() != Some(0) {
            self.text += &format!("exit {:?}\n", output.status.code().unwrap());
        }
    }

    fn terminal(&mut self, line: &str) {
        let shown = on_terminal(self.kvcli(&words(line)));
        self.text += &format!("$ kvcli {line}\n{}", prefixed("  ", shown.as_bytes()));
    }

    /// Records the first `lines` lines of a streaming command in every format.
    fn streaming(&mut self, line: &str, lines: usize) {
        for format in FORMATS {
            let all = [words(line), format.iter().map(|word| (*word).to_owned()).collect()].concat();
            let mut child = self.kvcli(&all).stdout(Stdio::piped()).spawn().unwrap();
            let mut shown = String::new();
            let mut stdout = BufReader::new(child.stdout.take().unwrap());
            for _ in 0..lines {
                stdout.read_line(&mut shown).unwrap();
            }
            child.kill().unwrap();
            child.wait().unwrap();

            let line = [&[line], format].concat().join(" ");
            self.text += &format!("$ kvcli {line} | head -{lines}\n{}", prefixed("  ", shown.as_bytes()));
        }
    }

    #[track_caller]
    fn assert_matches(self, name: &str) {
        let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(format!("{name}.txt"));
        let text = normalize(&self.text, self.masks_numbers);
        if std::env::var_os("KVD_BLESS").is_some() {
            fs::write(path, text).unwrap();
            return;
        }

        let expected = fs::read_to_string(&path).unwrap_or_default();
        let mismatch = expected.lines().zip(text.lines()).position(|(expected, shown)| expected != shown);
        let line = mismatch.unwrap_or(expected.lines().count().min(text.lines().count())) + 1;
        assert!(expected == text, "the output differs from {}:{line}:\n{text}", path.display());
    }
}

/// Splits a command line at spaces. `\s` is a space within an argument.
fn words(line: &str) -> Vec<String> {
    line.split(' ').map(|word| word.replace(r"\s", " ")).collect()
}

/// Prefixes each line with `mark`. Makes tabs and a missing final newline visible, and escapes binary data.
fn prefixed(mark: &str, bytes: &[u8]) -> String {
    let text = match std::str::from_utf8(bytes) {
        Ok(text) => text.to_owned(),
        Err(_) => bytes.escape_ascii().to_string().replace(r"\n", "\n"),
    };
    let shown = |line: &str| line.trim_end_matches(['\r', ' ']).replace('\t', "→");
    let lines: String =
        text.lines().map(|line| format!("{mark}{}", shown(line)).trim_end().to_owned() + "\n").collect();

    if text.ends_with('\n') || text.is_empty() { lines } else { format!("{}¬\n", lines.trim_end_matches('\n')) }
}

/// Replaces the parts that differ between runs (epochs, IDs and times) with placeholders.
fn normalize(text: &str, masks_numbers: bool) -> String {
    let mut normal = String::new();
    let mut rest = text;
    while let Some(letter) = rest.chars().next() {
        if let [_, _, _, _, b'-', _, _, b'-', _, _, b'T', .., b'Z'] = rest.as_bytes().get(..20).unwrap_or_default() {
            normal.push_str("0000-00-00T00:00:00Z");
            rest = &rest[20..];
            continue;
        }

        let word_length = rest.len() - rest.trim_start_matches(|letter: char| letter.is_ascii_alphanumeric()).len();
        if word_length == 0 {
            normal.push(letter);
            rest = &rest[letter.len_utf8()..];
            continue;
        }

        let (word, after) = rest.split_at(word_length);
        let is_hex = word.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        let is_number = word.bytes().all(|byte| byte.is_ascii_digit());
        normal.push_str(match word.len() {
            8 if is_hex && after.starts_with('-') => "EPOCH",
            32 if is_hex => "ID",
            10.. if is_number => "TIME",
            _ if masks_numbers && word.starts_with(|letter: char| letter.is_ascii_digit()) => "N",
            _ => word,
        });
        rest = after;
    }
    normal
}

#[test]
fn reading() {
    let mut golden = Golden::new(&["set a=1 b=two\\swords empty=", "set -k tab\tkey --value-b64 AAH/"]);
    golden.in_all_formats("get a");
    golden.in_all_formats("get a,missing,b,empty");
    golden.in_all_formats("get missing");
    golden.in_all_formats("get -k tab\tkey");
    golden.in_all_formats("exists a");
    golden.in_all_formats("exists a,missing");
    golden.in_all_formats("head b");
    golden.in_all_formats("head missing");
    golden.assert_matches("reading");
}

#[test]
fn listing() {
    let mut golden = Golden::new(&["set d/x=1 d/y=22 a=333 z="]);
    golden.in_all_formats("list --sort");
    golden.in_all_formats("list d/ --sort");
    golden.in_all_formats("list --delimiter /");
    golden.in_default_format("list none");
    golden.assert_matches("listing");
}

#[test]
fn writing() {
    let mut golden = Golden::new(&[]);
    golden.in_all_formats("set a=1,b=2");
    golden.in_all_formats("set a=3");
    golden.in_all_formats("set a=4 --get");
    golden.in_all_formats("set a=5,new=1 --get");
    golden.in_all_formats("set a=6 --dry-run");
    golden.in_all_formats("set a=7 --if-absent");
    golden.in_default_format("set lock=me --if-absent --ttl 30000d");
    golden.in_default_format("set a=1 --ttl 30");
    golden.in_all_formats("delete a,b");
    golden.in_all_formats("delete missing --require");
    golden.in_all_formats("delete --prefix n --yes");
    golden.in_default_format("delete --prefix n");
    golden.in_all_formats("delete --all --yes");
    golden.assert_matches("writing");
}

#[test]
fn modifying() {
    let mut golden = Golden::new(&["set word=x stays=1", "set goes=1 --ttl 30000d"]);
    golden.in_all_formats("incr n");
    golden.in_all_formats("incr n -5");
    golden.in_all_formats("incr word");
    golden.in_all_formats("append log abc");
    golden.in_all_formats("ttl stays");
    golden.in_default_format("ttl goes --json");
    golden.in_default_format("ttl goes -o tsv");
    golden.in_all_formats("ttl missing");
    golden.in_all_formats("expire stays 400d");
    golden.in_all_formats("persist stays");
    golden.in_all_formats("expire missing 1s");
    golden.assert_matches("modifying");
}

#[test]
fn versions() {
    let mut golden = Golden::new(&["set a=1", "set a=22", "delete a", "set a=333"]);
    golden.in_all_formats("history a");
    golden.in_all_formats("history missing");
    golden.in_all_formats("get a --rev 2");
    golden.in_all_formats("get a,missing --rev 2");
    golden.in_default_format("get a --rev 3");
    golden.in_all_formats("rollback a --to 2");
    golden.assert_matches("versions");
}

fn script(directory: &Path, name: &str, text: &str) -> String {
    let path = directory.join(name);
    fs::write(&path, text).unwrap();
    path.to_str().unwrap().to_owned()
}

#[test]
fn transacting() {
    let directory = tempfile::tempdir().unwrap();
    let all = "check b exists\nset a=1\nget b\nget missing\ndelete b\nincr n 5\nappend l 'two words'\nexpire a 400d\n\
               persist a\nset b=again\n";
    let all = script(directory.path(), "all", all);
    let instead = script(directory.path(), "else", "check b absent\nset b=mine\nelse\nget b\n");
    let refused = script(directory.path(), "refused", "check b absent\nset b=mine\n");
    let failing = script(directory.path(), "failing", "set c=1\nincr b\n");
    let broken = script(directory.path(), "broken", "set c=1\n\nsett d=2\n");

    let mut golden = Golden::new(&["set b=before"]);
    for path in [&all, &instead, &refused] {
        golden.in_all_formats(&format!("txn {path}"));
    }
    golden.in_default_format(&format!("txn {failing}"));
    golden.in_default_format(&format!("txn {broken}"));
    golden.in_all_formats("tx begin");
    golden.in_default_format("tx commit");

    golden.text = golden.text.replace(&format!("{}/", directory.path().display()), "");
    golden.assert_matches("transacting");
}

#[test]
fn watching() {
    let mut golden = Golden::new(&["set a=1,b=two\\swords", "set -k tab\tkey --value-b64 AAH/", "delete a", "incr c"]);
    golden.streaming("watch --from 1", 3);
    golden.streaming("watch b --from 1", 1);
    golden.assert_matches("watching");
}

/// Checks the errors and hints for common beginner errors.
#[test]
fn usage_errors() {
    let directory = tempfile::tempdir().unwrap();
    let keys = script(directory.path(), "keys", "a\r\nb\r\n");
    let five = script(directory.path(), "five", "5\n");
    let mut golden = Golden::on(Server::start(), &["set a=1", &format!("set -F five={five}")]);

    for line in [
        // Syntax of other stores.
        "set a 1",
        "set a -100",
        "decr n",
        "set a:1",
        "get",
        "gte a",
        "SET a=1",
        "keys *",
        "list user:*",
        "get a --jsno",
        "get a -o yaml",
        "set a=1 --ttl 30",
        "expire a 30",
        // Values with commas, spaces and escapes.
        "set a=hello,\\sworld",
        "set a=hello, world",
        "set a=1,2",
        "set a=C:\\users",
        "set a=1,a=2",
        // Stray line endings from a file or a command.
        "get -k a\n",
        &format!("get --keys-from {keys}"),
        "incr five",
        // Files.
        "set -F a=/no/such/file",
        "set -F a=/",
        "set --from /no/such/file --format tsv",
        "txn /no/such/file",
        // Server addresses.
        "get a --url https://127.0.0.1:1",
        "get a --url http://127.0.0.1:1",
        "get a --url unix:///no/such/kvd.sock",
        "get a --url unix:kvd.sock",
        "get a --profile home",
        // Features that are disabled by default.
        "history a",
        "get a --rev 1",
        // Destructive commands.
        "delete --all",
        "delete",
    ] {
        golden.in_default_format(line);
    }

    let resp = format!("http://{}", golden.server.resp_address());
    golden.in_default_format(&format!("get a --url {resp}"));
    golden.text = golden.text.replace(&resp, "RESP").replace(&format!("{}/", directory.path().display()), "");
    golden.assert_matches("mistakes");
}

#[test]
fn server_commands() {
    let mut golden = Golden::new(&["set a=1"]);
    golden.masks_numbers = true;
    golden.in_all_formats("ping");
    golden.in_all_formats("snapshot");
    golden.assert_matches("server");
}

/// Collects the dotted paths of a JSON document's fields in order, once for each array element.
fn names(name: &str, value: &Value, into: &mut Vec<String>) {
    match value {
        Value::Object(fields) => {
            for (field, value) in fields {
                let dot = if name.is_empty() { "" } else { "." };
                names(&format!("{name}{dot}{field}"), value, into);
            }
        }
        Value::Array(items) => {
            for item in items {
                names(name, item, into);
            }
        }
        _ => into.push(name.to_owned()),
    }
}

/// Stats and info gain fields with each version, so this test compares the formats with each other and not with a
/// golden file.
#[test]
fn stats_and_info_have_the_same_fields_in_every_format() {
    let golden = Golden::new(&["set a=1"]);
    for (command, fields) in [
        ("stats", &["keys", "value_bytes", "ops.get", "memory.used", "durability.policy", "watch.watches"][..]),
        ("info", &["version", "api", "limits.key_bytes_max", "features"]),
    ] {
        let outputs = FORMATS.map(|format| {
            let words = [&[command], format].concat().iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
            let output = golden.kvcli(&words).output().unwrap();
            assert!(output.status.success() && output.stderr.is_empty(), "{words:?}");
            String::from_utf8(output.stdout).unwrap()
        });
        let [piped, raw, table, tsv, json, ndjson] = &outputs;

        let mut expected = Vec::new();
        names("", &serde_json::from_str(json).unwrap(), &mut expected);
        let first = |text: &str, mark| -> Vec<String> {
            text.lines()
                .map(|line| line.split_once(mark).expect("each line has a name and a value").0.to_owned())
                .collect()
        };
        assert_eq!(first(piped, ' '), expected);
        assert_eq!(first(raw, ' '), expected);
        assert_eq!(first(tsv, '\t'), expected);
        assert_eq!((json.lines().count(), ndjson.lines().count()), (1, 1));

        for field in fields {
            assert!(expected.iter().any(|name| name == field), "{command} lacks {field}");
        }

        let shown = on_terminal(golden.kvcli(&[command.to_owned()]));
        let labels = |text: &str| -> Vec<String> {
            text.lines().map(|line| line.trim_start().split("  ").next().unwrap_or(line).to_owned()).collect()
        };
        assert_eq!(labels(table), labels(&shown), "terminal output and `-o table` have the same labels");
    }
}
