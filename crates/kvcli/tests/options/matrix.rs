//! Runs every command with every global option from every source, against a mock that records and refuses all requests.

use std::fs;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Stdio;
use std::sync::mpsc::{Receiver, Sender, channel};

use kvd_testkit::Launch;
use tempfile::TempDir;

/// Each row has a command, and groups of outcomes with one outcome for each source:
///
/// 1. The server: `--url`, `--profile`, `KVD_URL`, `KVD_PROFILE`, and both variables.
/// 2. The database: `--db`, `KVD_DB`, and the profile.
/// 3. The transaction: `--tx` and `KVD_TX`.
/// 4. The consistency: `--read`.
/// 5. The format: `--json` and `-o`.
///
/// The outcomes are `a` if a request has the setting, `w` for a warning, `r` for a refusal, and `.` for none of those. A
/// command ends at its first request, so `.` includes a setting that only a later step applies or refuses.
const COMMANDS: &[(&str, &str)] = &[
    ("get k", "aaaar aaa aa a .."),
    ("get --prefix k", "aaaar aaa aa a .."),
    ("get k --rev 1", "aaaar aaa rr a .."),
    ("exists k", "aaaar aaa aa a .."),
    ("head k", "aaaar aaa aa a .."),
    ("ttl k", "aaaar aaa aa a .."),
    ("members k", "aaaar aaa aa a .."),
    ("list", "aaaar aaa aa a .."),
    ("list -0", "aaaar aaa aa a ww"),
    ("history k", "aaaar aaa rr a .."),
    ("diff a b", "aaaar aaa rr a .."),
    ("set k=1", "aaaar aaa aa w .."),
    ("set k=1 --dry-run", "....r ... .. w .."),
    ("delete k", "aaaar aaa aa w .."),
    ("delete k --dry-run", "aaaar aaa aa a .."),
    ("delete --all --yes", "aaaaw aaa rr w .."),
    ("expire k 1s", "aaaar aaa aa w .."),
    ("expire --prefix k 1s", "aaaar ... rr . .."),
    ("persist k", "aaaar aaa aa w .."),
    ("copy a b", "aaaar aaa aa w .."),
    ("copy --prefix a b", "aaaar aaa rr a .."),
    ("rename a b", "aaaar aaa aa w .."),
    ("incr k", "aaaar aaa aa w .."),
    ("append k v", "aaaar aaa aa w .."),
    ("add -t list k v", "aaaar aaa aa w .."),
    ("remove k v", "aaaar aaa aa w .."),
    ("pop k", "aaaar aaa aa w .."),
    ("edit k", "aaaar aaa rr a .."),
    ("rollback k --to 1", "aaaar aaa rr w .."),
    ("txn script", "aaaar aaa rr w .."),
    ("redis get k", "aaaar aaa rr w .."),
    ("shell", "aaaar aaa aa a .."),
    ("tx begin", "aaaar aaa w. w .."),
    ("tx commit", "aaaar w.. aa w .."),
    ("tx rollback", "aaaar w.. aa w ww"),
    ("watch k", "aaaar aaa rr w .."),
    ("watch k -- true", "aaaar aaa rr w ww"),
    ("lock k -- true", "aaaar aaa rr w ww"),
    ("subscribe c", "aaaar w.. rr w .."),
    ("publish c m", "aaaar waa rr w .."),
    ("export", "aaaar aaa rr a .r"),
    ("export --format cbor", "aaaar aaa rr a ww"),
    ("import pairs.env", "aaaar aaa rr w .."),
    ("backup create saved", "aaaar r.. rr . .."),
    ("backup list saved", "ww... r.. w. w .."),
    ("backup verify saved", "ww... r.. w. w .."),
    ("backup prune saved --keep 1", "ww... r.. w. w .."),
    ("backup restore saved", "....r rrr rr w .."),
    ("backup restore saved --replace --yes", "....w rww rr w .."),
    ("backup restore saved --prefix k", "....r ... rr w .."),
    ("mirror check --from redis://MOCK --to MOCK", "rr... r.. w. r .."),
    ("mirror status --to MOCK", "rr... r.. w. r .."),
    ("mirror verify --from MOCK --to MOCK", "rr... r.. w. r .."),
    ("mirror verify --from MOCK --to MOCK --repair", "rr... rr. rr r .."),
    ("mirror run --from MOCK --to MOCK", "rr... rr. rr r ww"),
    ("mirror cutover --from MOCK --to MOCK", "rr... rr. rr r ww"),
    ("top", "aaaar w.. w. w .."),
    ("top --largest", "aaaar aaa aa a .."),
    ("slow", "aaaar w.. w. w .."),
    ("slow --reset", "aaaar rrr rr w ww"),
    ("stats", "aaaar w.. w. w .."),
    ("status", "aaaar w.. w. w .."),
    ("ping", "aaaar w.. w. w .."),
    ("info", "aaaar w.. w. w .."),
    ("whoami", "aaaar w.. w. w .."),
    ("access", "aaaar w.. w. w .."),
    ("access read-only", "aaaar rrr rr w .."),
    ("access read-write", "aaaar rrr rr w .."),
    ("clients", "aaaar w.. w. w .."),
    ("clients close 1", "aaaar w.. rr w ww"),
    ("config get", "aaaar waa rr w .."),
    ("config set memory.max 1GiB", "aaaar waa rr w ww"),
    ("member lead 1", "aaaar w.. rr w ww"),
    ("snapshot", "aaaar w.. w. w ww"),
    ("login MOCK", "w.... ... w. w ww"),
    ("completions fish", "ww... w.. w. w ww"),
    // The directory cannot be created, which saves the time to write the pages.
    ("man script/pages", "ww... w.. w. w ww"),
];

const TX: &str = "0123456789abcdef0123456789abcdef";

const REFUSAL: &str = "HTTP/1.1 401 Unauthorized\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";

/// A home directory with profiles, whose server is the mock.
struct Setup {
    home: TempDir,
    address: String,
    requests: Receiver<String>,
}

impl Setup {
    fn new() -> Setup {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (sender, requests) = channel();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let sender = sender.clone();
                std::thread::spawn(move || refuse(&stream?, &sender));
            }
        });

        let home = tempfile::tempdir().unwrap();
        let profiles = format!(
            "profile.default.url = 'http://{address}'\nprofile.other.url = 'http://{address}/chosen'\n\
             profile.one = {{ url = 'http://{address}', db = 1 }}"
        );
        fs::create_dir(home.path().join("kvd")).unwrap();
        fs::create_dir(home.path().join("saved")).unwrap();
        for (name, text) in [("kvd/cli.toml", profiles.as_str()), ("script", "get k\n"), ("pairs.env", "k=1\n")] {
            fs::write(home.path().join(name), text).unwrap();
        }
        Setup { home, address, requests }
    }

    /// Runs a command with flags and variables. `evidence` is the text by which a request shows the setting.
    fn outcome(&self, line: &str, settings: &str, evidence: &str) -> (char, String) {
        let mut command = Launch::default().command("kvcli");
        command.env_clear().env("XDG_CONFIG_HOME", self.home.path()).env("EDITOR", "true").current_dir(&self.home);
        command.stdin(fs::File::open(self.home.path().join("script")).unwrap()).stdout(Stdio::null());
        if line.starts_with("tx ") && line != "tx begin" && !settings.contains(TX) {
            command.env("KVD_TX", TX);
        }
        for word in format!("{settings} {line}").replace("MOCK", &self.address).split(' ') {
            match word.split_once('=').filter(|_| word.starts_with("KVD_")) {
                Some((name, value)) => command.env(name, value),
                None => command.arg(word),
            };
        }

        let output = command.output().unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        let requests: String = self.requests.try_iter().collect();
        let is_refused =
            ["error: a backup always", "error: a mirror covers", "not supported in an interactive", "--yes accepts"];
        let outcome = if stderr.contains("warning: ") {
            'w'
        } else if output.status.code() == Some(2) && is_refused.iter().any(|text| stderr.contains(text)) {
            'r'
        } else if requests.contains(evidence) {
            'a'
        } else {
            '.'
        };
        (outcome, stderr)
    }
}

/// Records the head of a request before it responds, so that the record is complete when kvcli exits.
fn refuse(mut stream: &TcpStream, requests: &Sender<String>) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") && reader.read_line(&mut head)? > 0 {}
    requests.send(head).map_err(io::Error::other)?;

    stream.write_all(REFUSAL.as_bytes())?;
    stream.shutdown(Shutdown::Write)?;
    io::copy(&mut reader, &mut io::sink()).map(drop)
}

/// Checks one group of outcomes for all commands.
fn check(group: usize, sources: &[&str], evidence: &str) {
    let setup = Setup::new();
    let mut failures = Vec::new();
    for (line, outcomes) in COMMANDS {
        let outcomes = outcomes.split(' ').nth(group).unwrap();
        assert_eq!(outcomes.len(), sources.len(), "{line}");

        for (source, expected) in sources.iter().zip(outcomes.chars()) {
            let (found, stderr) = setup.outcome(line, source, evidence);
            if found != expected {
                failures.push(format!("{source} {line}: expected {expected}, found {found}: {stderr}"));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn the_server_is_used_refused_or_reported() {
    let both = "KVD_URL=http://MOCK KVD_PROFILE=other";
    let sources =
        ["--url http://MOCK/chosen", "--profile other", "KVD_URL=http://MOCK/chosen", "KVD_PROFILE=other", both];
    check(0, &sources, " /chosen/");
}

#[test]
fn the_database_is_used_refused_or_reported() {
    check(1, &["--db 1", "KVD_DB=1", "KVD_PROFILE=one"], "db=1");
}

#[test]
fn the_transaction_is_used_refused_or_reported() {
    check(2, &[&format!("--tx {TX}"), &format!("KVD_TX={TX}")], TX);
}

#[test]
fn the_consistency_is_used_refused_or_reported() {
    check(3, &["--read lease"], "read=lease");
}

#[test]
fn the_format_is_used_or_reported() {
    check(4, &["--json", "-o tsv"], "no request shows the format");
}

#[test]
fn the_table_has_every_command() {
    let setup = Setup::new();
    setup.outcome("man pages", "--quiet", "");

    let pages: Vec<_> =
        fs::read_dir(setup.home.path().join("pages")).unwrap().map(|page| page.unwrap().path()).collect();
    assert!(pages.len() > 50, "{pages:?}");
    for page in pages {
        let name = page.file_stem().unwrap().to_str().unwrap();
        let is_listed =
            |(line, _): &(&str, &str)| format!("kvcli-{}-", line.replace(' ', "-")).starts_with(&format!("{name}-"));
        assert!(COMMANDS.iter().any(is_listed), "{name}");
    }
}

#[test]
fn a_line_of_a_shell_chooses_its_consistency() {
    let setup = Setup::new();
    fs::write(setup.home.path().join("script"), "get k --read lease\n").unwrap();
    assert_eq!(setup.outcome("shell", "--read local", "read=lease").0, 'a');
}
