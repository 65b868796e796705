//! Tests what misplaced, contradictory and ignored options do to the data of a real server.

use kvd_testkit::{Server, TerminalSession};

use crate::user::User;

/// Starts a server with the key `k` in databases 0 and 1. The profile `one` selects database 1.
fn start() -> (Server, User) {
    let server = Server::start();
    let user = User::at(server.url());
    user.ok("kvcli set k=zero && kvcli set k=one --db 1 && mkdir -p .config/kvd");
    user.ok(r#"echo "profile.one = { url = '$KVD_URL', db = 1 }" > .config/kvd/cli.toml"#);
    (server, user)
}

#[test]
fn a_selected_database_prevents_the_replacement_of_all_databases() {
    let (_server, user) = start();
    user.ok("kvcli backup create saved && kvcli set k=new");

    for program in ["KVD_DB=1 kvcli", "KVD_DB=0 kvcli", "kvcli --profile one", "kvcli --db 1"] {
        let text = user.run(&format!("{program} backup restore saved --replace --yes"), 2);
        assert!(text.contains("covers all databases"), "{text}");
        assert_eq!(user.ok("kvcli get k"), "new");
    }

    let text = user.ok("KVD_DB=1 kvcli backup restore saved --replace --yes --db all");
    assert!(!text.contains("warning"), "{text}");
    assert_eq!(user.ok("kvcli get k"), "zero");
}

#[test]
fn the_only_database_with_keys_is_replaced_although_it_is_selected() {
    let (_server, user) = start();
    user.ok("kvcli delete k && kvcli backup create saved");

    for program in ["KVD_DB=1 kvcli", "kvcli --profile one"] {
        user.ok("kvcli set k=new --db 1");
        let text = user.ok(&format!("{program} backup restore saved --replace --yes"));
        assert!(text.contains("covers all databases"), "{text}");
        assert_eq!(user.ok("kvcli get k --db 1"), "one");
    }
}

#[test]
fn a_url_hides_a_profile_unless_a_later_profile_selects_other_data() {
    let (_server, user) = start();
    user.ok(r#"echo "profile.same.url = '$KVD_URL'" >> .config/kvd/cli.toml"#);
    user.ok(r#"echo "profile.other.url = '$KVD_URL/other'" >> .config/kvd/cli.toml"#);

    for line in ["kvcli --url $KVD_URL delete k --profile one", "kvcli --url=$KVD_URL delete k --profile=other"] {
        let text = user.run(line, 2);
        assert!(text.contains("cannot be used"), "{line}: {text}");
    }

    for (line, value) in [
        ("kvcli --profile other get k --url $KVD_URL", "zero"),
        ("kvcli --url $KVD_URL get k --profile same", "zero"),
        ("kvcli --url $KVD_URL get k --profile one --db 1", "one"),
    ] {
        let text = user.ok(line);
        assert!(text.starts_with(value) && text.contains("warning: --profile is ignored"), "{line}: {text}");
    }
}

#[test]
fn options_that_disagree_across_subcommands_are_reported() {
    let (_server, user) = start();
    for (line, result, warning) in [
        ("kvcli --json get k -o tsv", "{", "--output is ignored"),
        ("kvcli -oraw get k --json", "{", "--output is ignored"),
        ("kvcli -o json get k -o raw", "zero", "--output has different values"),
        ("kvcli --db=0 get k --db 1", "one", "--db has different values"),
        ("kvcli --read local get k --read lease", "zero", "--read has different values"),
        ("echo '--db 1 get k --db 0' | kvcli shell", "zero", "--db has different values"),
    ] {
        let text = user.ok(line);
        assert!(text.starts_with(result) && text.contains(warning), "{line}: {text}");
    }

    assert_eq!(user.ok("kvcli get k"), "zero");
    assert_eq!(user.ok("kvcli -q --db 1 get k --db 1 -q"), "one");
    assert_eq!(user.ok("kvcli --json get k -o json"), user.ok("kvcli get k --json"));
}

#[test]
fn an_option_after_a_redis_command_is_data_with_a_warning() {
    let (_server, user) = start();
    for option in ["--db", "--db=1", "--help", "-h", "--dry-run", "--yes", "-ojson", "-x", "--"] {
        let text = user.ok(&format!("kvcli redis -q set word {option}"));
        assert!(text.starts_with(&format!("OK\nwarning: `{option}` follows the Redis command")), "{text}");
        assert_eq!(user.ok("kvcli get word"), option);
        assert_eq!(user.ok(&format!("kvcli redis -- set word {option}")), "OK\n");
    }

    assert_eq!(user.ok("kvcli redis rpush words - -0 -1 -inf -other --other"), "6\n");
    // These words were not options in 0.5.0, so its scripts and users can pass them as data.
    assert_eq!(user.ok("kvcli redis rpush newer --all-members --key-format --mark-end --stdin-as -X"), "5\n");
    assert!(user.ok("echo 'redis del k --db 1' | kvcli shell").contains("warning: `--db`"));
}

#[test]
fn options_that_an_argument_overrules_are_reported() {
    let (_server, user) = start();
    for (line, warning) in [
        ("kvcli -q export -o env --format cbor", "warning: --format is ignored"),
        ("echo a,1 >a.csv; kvcli -q import a.csv --database 1", "--database"),
        ("kvcli --db 1 redis flushall", "warning: --db is ignored"),
        ("KVD_DB=1 kvcli redis FLUSHALL", "send FLUSHDB"),
    ] {
        let text = user.ok(line);
        assert!(text.contains(warning), "{line}: {text}");
    }
}

#[test]
fn an_option_in_place_of_a_value_is_data_with_a_warning() {
    let (_server, user) = start();
    assert!(user.ok("kvcli set -k a --value --dry-run").contains("write --value=--dry-run"));
    assert_eq!(user.ok("kvcli get a"), "--dry-run");
    assert_eq!(user.ok("kvcli set -k a --value=--dry-run --quiet"), "");
}

/// Commands that may write something else than the user has intended.
const DOUBTFUL: [&str; 10] = [
    "kvcli redis del k --db 1",
    "kvcli --db 1 set k=new --db 0",
    "kvcli --profile one set k=new --url $KVD_URL",
    "KVD_PROFILE=one kvcli incr n",
    "kvcli set -k k --value --dry-run",
    "kvcli set 'url=http://h:1,b/c=2'",
    "kvcli delete geo:51.5,7",
    "kvcli import a.csv --database 1",
    "kvcli --db 1 slow --reset",
    "KVD_DB=1 kvcli access read-write",
];

/// Checks that a command succeeds with a warning, and without a question. A question would get the answer no.
#[track_caller]
fn assert_only_warns(mut terminal: TerminalSession, line: &str) {
    terminal.type_in("n\n");
    let (status, text) = terminal.finish();
    assert!(status.success() && text.contains("warning: ") && !text.contains("[y/N]"), "{line}: {text}");
}

#[test]
fn a_person_is_asked_before_data_changes() {
    let (_server, user) = start();
    user.ok("echo a,1 >a.csv");

    for line in DOUBTFUL {
        let mut terminal = user.typed(line);
        terminal.wait_for("continue? [y/N]");
        terminal.type_in("n\n");
        assert_eq!(terminal.finish().0.code(), Some(2), "{line}");
    }
    assert_eq!(user.ok("kvcli list && kvcli get k"), "k\nzero");

    let mut terminal = user.typed("kvcli redis del k --db 1");
    terminal.wait_for("continue? [y/N]");
    terminal.type_in("y\n");
    assert!(terminal.finish().0.success());
    user.run("kvcli get k", 1);
}

#[test]
fn a_script_on_a_terminal_is_only_warned() {
    let (_server, user) = start();
    user.ok("echo a,1 >a.csv");

    for line in
        DOUBTFUL.into_iter().chain(["kvcli --read local set k=last", "set -m; kvcli --db 1 slow --reset & wait $!"])
    {
        assert_only_warns(user.script_on_terminal(line), line);
    }
    assert_eq!(user.ok("kvcli get k"), "last");
}

#[test]
fn yes_answers_every_question() {
    let (_server, user) = start();
    user.ok("echo a,1 >a.csv");

    let before_command = DOUBTFUL.map(|line| line.replace("kvcli", "kvcli --yes"));
    let after_command = ["kvcli set 'url=http://h:1,b/c=2' --yes", "kvcli backup create - -y"];
    for line in before_command.iter().map(String::as_str).chain(after_command) {
        assert_only_warns(user.typed(line), line);
    }

    user.ok("kvcli --yes expire --prefix '' 1h && echo 'delete --all' | kvcli shell --yes");
    assert_eq!(user.ok("kvcli list"), "");
}

#[test]
fn an_option_that_cannot_change_a_write_causes_no_question() {
    let (_server, user) = start();
    user.ok(r#"echo a,1 >a.csv; echo "profile.same.url = '$KVD_URL'" >> .config/kvd/cli.toml"#);

    for line in [
        "kvcli --read local set a=1",
        "kvcli --read local delete a --read lease",
        "kvcli --json set a=1 -o tsv",
        "kvcli -o raw incr n -o tsv",
        "kvcli --json slow --reset",
        "kvcli --db 1 publish channel message",
        "kvcli --profile same set a=1 --url $KVD_URL",
        "kvcli import a.csv --database 1 --db 1",
        "kvcli set -k a --value --yes",
        "kvcli redis exists k --db 1",
        "kvcli ping --db 1",
    ] {
        assert_only_warns(user.typed(line), line);
    }
}

#[test]
fn a_script_on_a_terminal_still_confirms_a_deletion_of_many_keys() {
    let (_server, user) = start();
    user.ok("kvcli backup create saved && kvcli set k=new");

    for command in [
        "delete --all",
        "delete --prefix k",
        "backup restore saved --replace",
        "backup restore saved --replace --prefix k",
    ] {
        let mut terminal = user.script_on_terminal(&format!("kvcli --read local {command}"));
        let shown = terminal.wait_for("[y/N]");
        assert!(!shown.contains("continue?"), "{shown}");

        terminal.type_in("n\n");
        terminal.finish();
        assert_eq!(user.ok("kvcli get k"), "new", "{command}");
    }
}

#[test]
fn only_a_setting_without_effect_is_reported() {
    let (_server, user) = start();
    let reports = |line: &str| user.ok(line).contains("warning: ");

    assert!(reports("KVD_TX=$(kvcli tx begin) kvcli get k --read local"));
    assert!(reports("KVD_PROFILE=one kvcli get k"));
    assert!(!reports("KVD_DB=1 kvcli backup create saved --db all"));

    user.ok(r#"echo "profile.same.url = '$KVD_URL'" > .config/kvd/cli.toml"#);
    assert!(!reports("KVD_PROFILE=same kvcli get k"));
}

#[test]
fn a_shell_checks_each_line() {
    let (_server, user) = start();
    let shell =
        |lines: &str, code| user.run(&format!("printf '{lines}' | kvcli shell --db 1 --read lease --json"), code);

    assert!(!shell(r"ping\nset a=1\nbegin\nget a\nrollback\n", 0).contains("warning"));
    assert!(shell("ping --db 2", 0).contains("warning: --db is ignored"));
    assert!(shell("access read-write", 0).contains("warning: the shell selects database 1"));
    assert!(shell(r"begin\naccess read-write --db all\nrollback", 0).contains("the open transaction is ignored"));
    assert!(!shell(r"begin --profile one\nrollback", 0).contains("warning"));
    assert!(user.run("echo begin --url $KVD_URL/other | kvcli shell", 2).contains("cannot change the server"));
}
