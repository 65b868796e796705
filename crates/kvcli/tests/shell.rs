//! Tests `kvcli shell` on a terminal and with scripts: commands, transactions, error reporting, Ctrl-C, completion and
//! history.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use kvd_testkit::{Server, TerminalSession, binary};

use crate::user::User;

fn kvcli(server: &Server, home: &Path, words: &[&str]) -> Command {
    let mut command = Command::new(binary("kvcli"));
    command.args(words).env_clear().env("KVD_URL", server.url()).env("HOME", home).env("NO_COLOR", "1");
    command
}

/// Runs a script in the shell and returns its exit code, standard output and standard error.
fn script(server: &Server, words: &[&str], text: &str) -> (i32, String, String) {
    let home = tempfile::tempdir().unwrap();
    let mut command = kvcli(server, home.path(), &[&["shell"], words].concat());
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(text.as_bytes()).unwrap();

    let output = child.wait_with_output().unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

#[test]
fn script_lines_run_as_kvcli_commands() {
    let server = Server::start();
    let lines = "# a comment\n\nset 'a=two words' b=2\nget a\nincr b -5\nget a,b -o tsv\nexit\nget c\n";
    assert_eq!(script(&server, &[], lines), (0, "two words-3\na\ttwo words\nb\t-3\n".into(), String::new()));

    let (_, stdout, _) = script(&server, &["--json"], "get b\nget b -o raw");
    assert!(stdout.starts_with('{') && stdout.ends_with("}\n-3"), "{stdout}");
}

#[test]
fn a_script_stops_at_the_first_line_that_fails_and_names_it() {
    let server = Server::start();
    for (line, code, message) in [
        ("get missing", 1, "missing: missing"),
        ("sett a=1", 2, "unrecognized subcommand 'sett'"),
        ("set a", 2, "expected KEY=VALUE, found `a`"),
        ("set 'a=1", 8, "a quote is not closed"),
        ("set text=x\nincr text", 5, "`text`"),
        ("set k -", 2, "use a file name instead of -"),
        ("get a --url http://127.0.0.1:1", 2, "kvcli shell --url URL"),
        ("commit", 2, "no transaction is open"),
        ("begin\nbegin", 2, "a transaction is already open"),
        ("shell", 2, "already in a shell"),
    ] {
        let (found, _, stderr) = script(&server, &[], &format!("{line}\nset after=1\n"));
        let number = line.lines().count();
        assert_eq!(found, code, "{line}: {stderr}");
        assert!(stderr.contains(message) && stderr.contains(&format!("standard input:{number}: ")), "{line}: {stderr}");
    }
    assert_eq!(script(&server, &[], "get after").0, 1, "no line after the failure may run");
}

#[test]
fn from_begin_to_commit_all_lines_are_one_transaction() {
    let server = Server::start();
    let lines = "set a=1\nbegin\nset a=2\nget a --tx\n";
    assert_eq!(script(&server, &[], lines).0, 2, "--tx needs an id");
    assert_eq!(script(&server, &[], "get a").1, "1", "uncommitted writes are rolled back");

    let (code, stdout, stderr) = script(&server, &[], "begin\nset a=2\nincr a\ncommit\nget a\n");
    assert_eq!((code, stdout.as_str()), (0, "3\n3"), "{stderr}");

    let (code, _, stderr) = script(&server, &[], "begin\nset a=9\n");
    let expected = "rolled back the open transaction\nerror: the script ended with an open transaction\n";
    assert!(code == 2 && stderr.starts_with(expected), "{code}: {stderr}");

    let (code, stdout, _) = script(&server, &[], "begin --read-only\nlist\nrollback\nget a");
    assert_eq!((code, stdout.as_str()), (0, "a\n3"));
}

#[test]
fn the_prompt_shows_the_transaction_and_how_the_last_command_ended() {
    let server = Server::start();
    let home = tempfile::tempdir().unwrap();
    let mut command = kvcli(&server, home.path(), &["shell"]);
    command.env("TERM", "dumb");
    let mut shell = TerminalSession::start(command);

    let mut shown = String::new();
    for line in [
        "set a=1",
        "begin",
        "get a",
        "set a=2",
        "commit",
        "get b",
        "begin",
        "get a",
        "tx rollback",
        "rollback a --to 99",
        "begin",
        "get a",
    ] {
        shown += &shell.wait_for("> ");
        shell.type_in(&format!("{line}\n"));
    }
    shown += &shell.wait_for("tx> ");

    // Another client writes the key first, which makes the commit fail.
    let other = kvcli(&server, home.path(), &["set", "a=3"]).status().unwrap();
    assert!(other.success());
    for line in ["set a=4", "commit"] {
        shell.type_in(&format!("{line}\n"));
        shown += &shell.wait_for("> ");
    }

    shell.type_in("exit\n");
    let (status, rest) = shell.finish();
    assert!(status.success());
    shown += &rest;

    let prompts: Vec<_> = shown.lines().filter(|line| line.starts_with("kvd") && line.contains("> ")).collect();
    let expected = [
        "kvd> set a=1",
        "kvd> begin",
        "kvd tx> get a",
        "kvd tx> set a=2",
        "kvd tx> commit",
        "kvd> get b",
        "kvd [1]> begin",
        "kvd tx> get a",
        "kvd tx> tx rollback",
        "kvd> rollback a --to 99",
        "kvd [5]> begin",
        "kvd tx> get a",
        "kvd tx> set a=4",
        "kvd tx> commit",
        "kvd [5]> exit",
    ];
    assert_eq!(prompts, expected, "{shown}");
    assert!(shown.contains("hint: start a new transaction with `begin`"), "{shown}");
}

/// A user may pause at the prompt for longer than the server's transaction idle timeout.
#[test]
fn transaction_stays_open_while_the_shell_is_idle() {
    let server = Server::start_with(&["--set", "limits.transaction_idle_timeout=6s"]);
    let home = tempfile::tempdir().unwrap();
    let mut command = kvcli(&server, home.path(), &["shell"]);
    command.env("TERM", "dumb");
    let mut shell = TerminalSession::start(command);

    for line in ["begin", "set a=1"] {
        shell.wait_for("> ");
        shell.type_in(&format!("{line}\n"));
    }
    shell.wait_for("tx> ");

    // A second, unused transaction expires and thereby shows that the idle timeout has passed.
    assert!(kvcli(&server, home.path(), &["tx", "begin"]).stdout(Stdio::null()).status().unwrap().success());
    let mut command = kvcli(&server, home.path(), &["stats", "--watch=100ms", "--json"]);
    let mut stats = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut samples = BufReader::new(stats.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(samples.any(|sample| sample.contains(r#""transactions":2,"#)));
    assert!(samples.any(|sample| sample.contains(r#""transactions":1,"#)));
    stats.kill().unwrap();
    stats.wait().unwrap();

    shell.type_in("commit\n");
    shell.wait_for("committed at revision");
}

#[test]
fn ctrl_c_ends_a_command_and_not_the_shell() {
    let server = Server::start();
    let home = tempfile::tempdir().unwrap();
    let mut command = kvcli(&server, home.path(), &["shell"]);
    command.env("TERM", "dumb");
    let mut shell = TerminalSession::start(command);

    shell.wait_for("> ");
    shell.type_in("set a=1\n");
    shell.wait_for("kvd> ");

    shell.type_in("watch --from 1\n");
    shell.wait_for("a = 1");
    shell.interrupt();
    shell.wait_for("kvd [130]> ");

    shell.type_in("get a\n");
    assert!(shell.wait_for("kvd> ").ends_with("\n1\nkvd> "));
    // Ctrl-D
    shell.type_in("\u{4}");
    assert!(shell.finish().0.success());
}

#[test]
fn tab_completes_commands_and_keys_and_history_is_private() {
    let server = Server::start();
    let home = tempfile::tempdir().unwrap();
    let set = kvcli(&server, home.path(), &["set", "-f", "user 1, Ann=here"]).status().unwrap();
    assert!(set.success());

    let start = || {
        let mut command = kvcli(&server, home.path(), &["shell"]);
        command.env("TERM", "xterm");
        let mut shell = TerminalSession::start(command);
        shell.wait_for("kvd> ");
        shell
    };

    let mut shell = start();
    shell.type_in("hea\t us\t\n");
    shell.wait_for("content type");
    shell.wait_for("kvd> ");
    shell.type_in(" get secret\n");
    shell.wait_for("missing: secret");
    shell.wait_for("[1]> ");
    shell.type_in("exit\n");
    assert!(shell.finish().0.success());

    let history = home.path().join(".local/state/kvcli/history");
    let text = std::fs::read_to_string(&history).unwrap();
    assert!(text.contains("head user\\") && !text.contains("secret"), "{text}");
    assert_eq!(std::fs::metadata(&history).unwrap().permissions().mode() & 0o777, 0o600);

    let mut shell = start();
    // Press Ctrl-P twice to recall the command before `exit`.
    shell.type_in("\u{10}\u{10}\n");
    shell.wait_for("content type");
}

#[test]
fn tab_completion_uses_the_saved_token() {
    let (_server, user) = User::with_token("--write=app/");
    user.ok("kvcli set app/greeting=hello");
    let mut shell = user.on_terminal("exec kvcli shell");
    shell.wait_for("kvd> ");
    shell.type_in("get app/gr\t\n");
    assert!(shell.wait_for("hello").contains("get app/greeting"));
}
