//! Tests what misplaced, contradictory and ignored options do to the data of a real server.

use kvd_testkit::Server;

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

/// Commands whose documented meaning is probably not the intended one, and a part of their errors.
const DOUBTFUL: [(&str, &str); 26] = [
    ("kvcli redis del k --dry-run", "for data, write `kvcli redis -- COMMAND"),
    ("kvcli redis del k --db=1", "for an option, put it before the command"),
    ("kvcli redis del k -n", "`-n` looks like an option"),
    ("kvcli redis del k -ojson", "`-ojson` looks like an option"),
    ("kvcli --db 1 redis flushall", "--db is ignored"),
    ("KVD_DB=1 kvcli redis FLUSHALL", "send FLUSHDB"),
    ("kvcli --db 1 set k=new --db 0", "--db has different values"),
    ("kvcli --profile one set k=new --url $KVD_URL", "--profile is ignored"),
    ("kvcli --url $KVD_URL delete k --profile one", "--profile is ignored"),
    ("KVD_PROFILE=one kvcli incr n", "KVD_PROFILE is ignored"),
    ("kvcli set -k k --value --dry-run", "write --value=--dry-run"),
    ("kvcli set -k k --value --yes", "write --value=--yes"),
    ("kvcli set -k k --value -q", "write --value=-q"),
    ("kvcli txn empty.kvd", "write --value=--if-absent"),
    ("kvcli set k=@a.csv", "--value-file a.csv"),
    ("kvcli delete geo:51.5,7", "for one key, write -k"),
    ("kvcli import a.csv --database 1", "--database is ignored"),
    ("kvcli backup create -", "write ./-"),
    ("kvcli --json set k=new -o tsv", "--output is ignored"),
    ("kvcli export -o env --format cbor --db 1", "--format is ignored"),
    ("kvcli export -f out.env", "to write a .env file, add --format env"),
    ("kvcli export -o tsv", "for a tab-separated table"),
    ("kvcli export -f out.rdb", "kvd does not write Redis's files"),
    ("kvcli export -q -f out.ndjson.ZST", "| zstd >"),
    ("kvcli --db 1 slow --reset", "--db is ignored"),
    ("KVD_DB=1 kvcli access read-write", "add --db all"),
];

const FILES: &str = "echo a,1 > a.csv; echo 'set -k k --value --if-absent' > empty.kvd";

#[test]
fn a_doubtful_command_fails_in_a_script_and_on_a_terminal() {
    let (_server, user) = start();
    let before = user.ok(&format!("{FILES}; kvcli export --db all"));

    for (line, message) in DOUBTFUL {
        let error = user.run(line, 2);
        assert!(error.contains(message), "{line}: {error}");

        let (status, shown) = user.on_terminal(line).finish();
        assert_eq!((status.code(), shown.replace('\r', "")), (Some(2), error), "{line}");
    }
    assert_eq!(user.ok("kvcli export --db all"), before);
}

#[test]
fn yes_accepts_a_doubtful_command() {
    let (_server, user) = start();
    user.ok(FILES);

    for (line, message) in DOUBTFUL {
        let text = user.ok(&format!("kvcli set k=one --db 1 && {}", line.replace("kvcli", "kvcli --yes")));
        assert!(text.contains(message), "{line}: {text}");
    }

    user.ok("echo 'delete --all' | kvcli shell --yes");
    assert_eq!(user.ok("kvcli list"), "");
}

#[test]
fn unambiguous_forms_pass_options_as_data() {
    let (_server, user) = start();
    assert_eq!(user.ok("kvcli redis -- set word --dry-run && kvcli get word"), "OK\n--dry-run");
    assert_eq!(user.ok("kvcli set -k word --value=--yes && kvcli get word"), "--yes");
    assert_eq!(user.ok("kvcli redis rpush words - -0 -1 -inf -other --- '-- a comment'"), "7\n");
    assert_eq!(user.ok("kvcli -q --db 1 get k --db 1 -q"), "one");
    assert_eq!(user.ok("kvcli --json get k -o json"), user.ok("kvcli get k --json"));
}

#[test]
fn an_option_that_cannot_change_the_result_is_only_reported() {
    let (_server, user) = start();
    user.ok(r#"echo a,1 >a.csv; echo "profile.same.url = '$KVD_URL'" >> .config/kvd/cli.toml"#);

    for line in [
        "kvcli --read local set a=1",
        "kvcli --read local get a --read lease",
        "KVD_TX=$(kvcli tx begin) kvcli get k --read local",
        "kvcli -o raw incr n -o tsv",
        "kvcli --json slow --reset",
        "kvcli --db 1 publish channel message",
        "kvcli --profile same set a=1 --url $KVD_URL",
        "kvcli --url $KVD_URL get k --profile one --db 1",
        "kvcli import a.csv --database 1 --db 1",
        "kvcli ping --db 1",
    ] {
        assert!(user.ok(line).contains("warning: "), "{line}");
    }

    assert!(!user.ok("KVD_DB=1 kvcli backup create saved").contains("warning"));
    user.ok(r#"echo "profile.same.url = '$KVD_URL'" > .config/kvd/cli.toml"#);
    assert_eq!(user.ok("KVD_PROFILE=same kvcli get k"), "zero");
}

#[test]
fn a_terminal_confirms_a_deletion_of_many_keys() {
    let (_server, user) = start();
    user.ok("kvcli backup create saved && kvcli set k=new");

    for command in [
        "delete --all",
        "delete --prefix k",
        "backup restore saved --replace",
        "backup restore saved --replace --prefix k",
    ] {
        let mut terminal = user.on_terminal(&format!("kvcli {command}"));
        terminal.wait_for("[y/N]");
        terminal.type_in("n\n");
        terminal.finish();
        assert_eq!(user.ok("kvcli get k"), "new", "{command}");
    }
}

#[test]
fn a_shell_checks_each_line() {
    let (_server, user) = start();
    let shell =
        |lines: &str, code| user.run(&format!("printf '{lines}' | kvcli shell --db 1 --read lease --json"), code);

    assert!(!shell(r"ping\nset a=1\nbegin\nget a\nrollback\n", 0).contains("warning"));
    assert!(shell("ping --db 2", 0).contains("warning: --db is ignored"));
    assert!(shell("access read-write", 2).contains("the shell selects database 1"));
    assert!(shell(r"begin\naccess read-write --db all\nrollback", 2).contains("the open transaction is ignored"));
    assert!(!shell(r"begin --profile one\nrollback", 0).contains("warning"));
    assert!(user.run("echo begin --url $KVD_URL/other | kvcli shell", 2).contains("cannot change the server"));
}
