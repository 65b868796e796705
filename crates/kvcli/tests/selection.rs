//! How commands select keys: patterns, empty selections, key files, dry runs and conditions.

use kvd_testkit::Server;

use crate::user::User;

fn start() -> (Server, User) {
    let server = Server::start();
    let user = User::at(server.url());
    user.ok("kvcli set user:1=a,user:2=b,7=unrelated --ttl 1h");
    (server, user)
}

/// Returns the last text in backticks.
fn suggestion(message: &str) -> &str {
    message.rsplit('`').nth(1).expect(message)
}

#[test]
fn every_command_explains_a_pattern_in_place_of_a_prefix() {
    let (_server, user) = start();
    user.ok("kvcli backup create saved");

    for command in [
        "get --prefix P",
        "list P",
        "delete --prefix P --yes",
        "delete --prefix P --dry-run",
        "expire --prefix P 1h",
        "persist --prefix P",
        "copy --prefix P new/",
        "export P",
        "export P -f out",
        "export P --format env",
        "export P --format resp",
        "top --largest P",
        "top --prefixes P --json",
        "backup restore saved --prefix P",
    ] {
        for pattern in ["'user:*'", "'*:1'"] {
            let line = format!("kvcli {}", command.replace('P', pattern));
            let message = user.run(&line, 1);
            assert!(message.contains("not a pattern"), "{line}: {message}");
        }
    }
}

#[test]
fn every_command_explains_a_pattern_in_place_of_a_key() {
    let (_server, user) = start();

    for command in ["get K", "get 7 K", "exists K", "head K", "ttl K", "expire K 1h", "members K", "rename K b"] {
        let message = user.run(&format!("kvcli {}", command.replace('K', "'user:*'")), 1);
        assert!(message.contains("--prefix user:"), "{command}: {message}");
        assert_eq!(user.ok(&format!("{} | sort", suggestion(&message))), "user:1\nuser:2\n");
    }
}

#[test]
fn wildcards_in_real_names_get_no_advice() {
    let (_server, user) = start();
    user.ok("kvcli set 'a*=1,a*b=2'");

    assert_eq!(user.ok("kvcli export 'a*' -f out && kvcli get --prefix 'a*'"), "a*\t1\na*b\t2\n");
    assert!(user.run("kvcli delete 'a*'", 2).contains("for that key, use -k KEY"));
    assert_eq!(user.ok("kvcli delete -k 'a*'"), "deleted 1, missing 0\n");
    assert_eq!(user.run("kvcli get '/page?id'", 1), "missing: /page?id\n");
}

#[test]
fn an_empty_export_replaces_no_file() {
    let (server, user) = start();
    user.ok("echo old > out");

    for format in ["ndjson", "cbor", "resp", "env"] {
        let export = format!("kvcli export -q --format {format}");
        let message = user.run(&format!("{export} -f out users:"), 1);
        assert_eq!(message, "error: no key starts with `users:`, so nothing was written\n");
        assert!(user.run(&format!("{export} -f out --db 1"), 1).contains("remove the file first"));
        user.ok(&format!("! {export} -f new users: && test ! -e new && {export} -f new --db 1 && rm new"));
    }

    user.run(
        &format!("kvd rewind --data-dir {} --to-revision 1 --prefix users: -f out", server.data_dir().display()),
        1,
    );
    assert_eq!(user.ok("cat out"), "old\n");
}

#[test]
fn the_pipelines_in_the_help_pass_exact_keys() {
    let (_server, user) = start();
    user.ok(r"kvcli set --escapes 'tmp/draft\,7=x' 'tmp/draft\\n\n=x' 'user/51.5\,7=x'");

    for (command, expected) in [("get", "user/51.5,7"), ("list", "tmp/draft,7\tx"), ("delete", "deleted 2, missing 0")]
    {
        let help = user.ok(&format!("kvcli help {command}"));
        let pipeline = help.lines().find(|line| line.starts_with("  kvcli list -0")).expect(command);
        assert!(user.ok(pipeline).contains(expected), "{pipeline}");
    }
    assert_eq!(user.ok("kvcli get 7"), "unrelated");
}

#[test]
fn a_listing_in_another_form_gets_the_pipeline_that_works() {
    let (_server, user) = start();
    user.ok(r"kvcli set --escapes 'user:\t3=c'");

    for (line, code) in [
        ("kvcli list | kvcli delete --keys-from -", 2),
        ("kvcli list | kvcli delete --keys-from - -0", 2),
        ("kvcli list -0 | kvcli delete --keys-from -", 8),
    ] {
        let message = user.run(line, code);
        assert!(user.ok(suggestion(&message)).contains("user:\\t3\tc\n"), "{line}: {message}");
    }
}

#[test]
fn a_dry_run_changes_nothing_however_the_keys_are_selected() {
    let (_server, user) = start();
    user.ok("kvcli add -t list user:list a");
    let before = user.ok("kvcli export");

    for (command, code, keys) in [
        ("delete --prefix user:", 0, "user:1\nuser:2\nuser:list\n"),
        ("delete --prefix 7 --yes --json", 0, "{\"key\":\"7\"}\n"),
        ("delete --prefix none", 0, ""),
        ("delete --all --yes", 0, "7\nuser:1\nuser:2\nuser:list\n"),
        ("delete --all --db 1", 0, ""),
        ("delete none,7 user:list", 0, "7\nuser:list\n"),
        ("delete 7,7", 0, "7\n"),
        ("delete none,7 --require", 1, "7\n"),
        ("persist 7", 0, "7\n"),
        ("persist none", 1, ""),
        ("expire 7 1s", 0, "7\n"),
        ("expire -k 7 1s", 0, "7\n"),
    ] {
        assert_eq!(user.run(&format!("kvcli {command} --dry-run -q"), code), keys, "{command}");
    }
    for line in ["expire -k 7 1s", "persist 7", "delete 7"] {
        assert!(user.run(&format!("echo '{line} --dry-run' | kvcli txn"), 8).contains("--dry-run"), "{line}");
    }
    assert_eq!(user.ok("kvcli export"), before);
}

#[test]
fn a_repeated_key_does_not_fail_a_deletion_that_requires_its_keys() {
    let (_server, user) = start();

    for option in ["--dry-run", ""] {
        user.run(&format!("kvcli delete 7,none,7 --require {option}"), 1);
        user.ok(&format!("kvcli delete user:1 7,7 --require {option}"));
    }

    assert_eq!(user.ok("kvcli list"), "user:2\n");
}

#[test]
fn the_tip_for_renaming_a_prefix_keeps_nested_keys() {
    let (_server, user) = start();
    user.ok("kvcli set app/name=outer,app/app/name=inner");

    let tip = user.run("kvcli rename --prefix app/ ''", 2);
    assert!(tip.contains("is empty or starts with the other") && tip.contains("temporary prefix"), "{tip}");
    for (from, to) in [("app/", "moving/"), ("moving/", "-k ''")] {
        for command in tip.split('`').skip(1).step_by(2) {
            user.ok(&command.replace("NEW_PREFIX", to).replace("PREFIX", from));
        }
    }
    assert_eq!(user.ok("kvcli get name,app/name && kvcli list app/app/"), "name\touter\napp/name\tinner\n");
}

#[test]
fn a_set_with_if_value_writes_only_if_every_key_has_that_value() {
    let (_server, user) = start();
    let before = user.ok("kvcli export");

    for arguments in
        ["user:1=x --if-value b", "user:1=x,user:2=x --if-value a", "none=x --if-value ''", "7=x --if-value a --get"]
    {
        user.run(&format!("kvcli set {arguments}"), 5);
    }
    user.run("echo 'set user:1=x --if-value b' | kvcli txn", 5);
    user.run("kvcli set user:1=x --if-value a --if-absent", 2);
    assert_eq!(user.ok("kvcli export"), before);

    user.ok(r"kvcli set -f 'user:1=-a,\n' --if-value a && kvcli set user:1= --if-value '-a,\n'");
    assert_eq!(user.ok("kvcli set user:1=last --if-value '' && kvcli get user:1"), "last");
}

#[test]
fn an_export_with_the_name_of_a_compressed_file_is_refused() {
    let (_server, user) = start();
    user.ok("kvcli set NAME=1");

    for format in ["ndjson", "cbor", "resp", "env"] {
        let export = format!("kvcli export NAME --format {format}");
        let note = user.run(&format!("{export} -f plain && {export} -f 'my keys.gz'"), 2);
        assert!(note.contains("is not compressed"), "{note}");
        user.ok(&format!("{export} {} && gunzip < 'my keys.gz' | cmp - plain", suggestion(&note)));
    }
}
