//! Tests which files `kvd token import` accepts, which tokens it creates, and who can read their hashes.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};

use kvd_testkit::{RespConnection, not_tested};
use rustix::process::geteuid;

use super::{Setup, resp_accepts, rest_status, stderr, succeeded};

const USERS: &str = "requirepass s3cret\nuser worker on >s3cret-é ~jobs:* %R~config:* +@all\n";

const LISTED: &str = "\
redis-default  may do everything; imported from Redis
worker  may read keys that begin with \"config:\"; may write keys that begin with \"jobs:\"; imported from Redis";

const NO_CLEAR: &str = "may not clear a database or delete by prefix";

/// Asserts that an import fails with this message, reveals no password, and leaves the token file unchanged.
#[track_caller]
fn assert_refused(setup: &Setup, users: &str, flags: &[&str], expected: &str) {
    let before = fs::read(setup.path("tokens.toml")).ok();
    let output = setup.import(users, flags);

    let error = stderr(&output);
    assert!(!output.status.success() && output.stdout.is_empty(), "{users}: {output:?}");
    assert!(error.contains(expected) && error.contains("nothing was imported"), "{users}: {error}");
    assert!(!error.contains("s3cret"), "{users}: {error}");
    assert_eq!(fs::read(setup.path("tokens.toml")).ok(), before);
}

#[test]
fn rules_that_a_token_cannot_enforce_need_widen() {
    for (rules, named, nearest) in [
        ("~* +@all -flushall", "-flushall", "may write every key"),
        ("~* +@all -@dangerous +flushdb", "-@dangerous", "may write every key"),
        ("~* +@all -flushall -flushdb -keys", "-keys", &format!("may write every key; {NO_CLEAR}")),
        ("~* +@read +select|1", "+select|1", "may read every key"),
        ("&a +publish", "+publish without +spublish", "may read the server's metrics; may publish to \"a\""),
        ("~* +@all\nrename-command KEYS ''", "rename-command KEYS", "may do everything"),
        ("~a:* +@all -@write", "-@write", "may read keys that begin with \"a:\""),
        ("~a:*:b +@all", "~a:*:b", "may write keys that begin with \"a:\""),
        ("~exact +@read", "~exact", "may read keys that begin with \"exact\"; only in database 0"),
        ("~a[bc]* +@read", "~a[bc]*", "may read keys that begin with \"a\"; only in database 0"),
        ("~?* +@all", "~?*", "may write every key"),
        ("%W~a* +@all", "%W~a*", "may write keys that begin with \"a\""),
        ("~a* +@write", "+@write without +@read", "may write keys that begin with \"a\"; only in database 0"),
        ("~a* +GET +xinfo", "+get`, `+xinfo", "may read keys that begin with \"a\"; only in database 0"),
        ("~a* +@read +set", "+set", &format!("may write keys that begin with \"a\"; only in database 0; {NO_CLEAR}")),
        ("~a* +@hash", "+@hash", &format!("may write keys that begin with \"a\"; only in database 0; {NO_CLEAR}")),
        ("~* +info", "+info", "may read the server's metrics"),
        (
            "~a* +@read db=1 (~b* +@all db=2)",
            "(~b* +@all db=2)",
            "may read keys that begin with \"a\"; may write keys that begin with \"b\"; only in database 1 or 2",
        ),
        ("~a* +@all\nrename-command FLUSHALL ''", "rename-command FLUSHALL", "may write keys that begin with \"a\""),
    ] {
        let setup = Setup::new();
        let users = format!("user app on >s3cret {rules}\n");
        assert_refused(&setup, &users, &[], &format!("user app: a token cannot enforce `{named}`; add `--widen app`"));

        let output = setup.import(&users, &["--widen", "app"]);
        assert_eq!(succeeded(&output), format!("app  {nearest}; imported from Redis"));
        assert!(stderr(&output).contains("widened user app"), "{output:?}");
    }
}

#[test]
fn rules_that_a_token_can_enforce_give_the_same_token_with_and_without_widen() {
    let careful = format!("may write every key; {NO_CLEAR}");
    let channels = "may read the server's metrics; may publish to \"a*\" or \"b\"; may subscribe to \"a*\" or \"b\"";
    for (rules, token, note) in [
        ("~* +@all -@dangerous", &*careful, "may still run KEYS and SORT"),
        ("~* +@all -@admin -@dangerous +info", &careful, "does not show the commands that rename-command disables"),
        ("~* +@all -flushall -flushdb -config -debug", &careful, "no rule permits a channel"),
        ("~* +@all\nrename-command FLUSHALL \"\"\nrename-command flushdb s3cret", &careful, "is not an admin"),
        ("~* &* +@all -@pubsub -@dangerous +@write", "may write every key", ""),
        ("~* &* +@read", "may read every key; only in database 0", "SELECT is not permitted"),
        ("~* +@all -function", "may write every key", "may still run FUNCTION"),
        ("~* +@read +select", "may read every key", ""),
        ("~* +@read db=1", "may read the server's metrics", ""),
        ("~* +@all -select", "may write every key; only in database 0", ""),
        ("&b &a* +@pubsub", channels, ""),
        ("&* resetchannels +@pubsub", "may read the server's metrics", ""),
        (
            "+publish +spublish\nacl-pubsub-default allchannels",
            "may read the server's metrics; may publish to \"*\"",
            "",
        ),
    ] {
        for flags in [&[][..], &["--widen=app"]] {
            let output = Setup::new().import(format!("user app on >s3cret {rules}\n"), flags);
            assert_eq!(succeeded(&output), format!("app  {token}; imported from Redis"), "{rules}");
            assert!(stderr(&output).contains(note) && !stderr(&output).contains("widened"), "{rules}: {output:?}");
        }
    }
}

#[test]
fn excluding_one_flush_command_gets_advice_that_works() {
    let setup = Setup::new();
    let file = "requirepass s3cret\nrename-command FLUSHALL \"\"\n";
    assert_refused(&setup, file, &[], "`rename-command FLUSHDB \"\"`");

    let output = setup.import(format!("{file}rename-command FLUSHDB \"\"\n"), &[]);
    assert!(succeeded(&output).contains(NO_CLEAR), "{output:?}");
}

#[test]
fn a_quoted_password_beside_rename_command_follows_the_rules_of_redis_conf() {
    let setup = Setup::new();
    succeeded(&setup.import("user app on >\"s3cret\" ~* +@all\nrename-command CONFIG \"\"\n", &["--widen=app"]));

    let server = setup.start();
    assert_eq!(rest_status(0, &server, "GET /v1/keys/missing", "s3cret"), 404);
}

#[test]
fn tokens_from_version_0_2_0_keep_their_rights_and_are_reported() {
    const USER: &str = "user app on >s3cret ~* +@all -@dangerous";
    let setup = Setup::new();
    succeeded(&setup.import(USER, &[]));

    // Older versions reject a token with unknown fields, so the restrictions must be fields.
    let file = fs::read_to_string(setup.path("tokens.toml")).unwrap();
    let old_file =
        file.replace("no_clear = true\npublish = []\nsubscribe = []\n", "").replace("needs_password = true\n", "");
    fs::write(setup.path("tokens.toml"), &old_file).unwrap();

    let output = setup.import(USER, &["--widen=app"]);
    assert_eq!(succeeded(&output), "app  may write every key; imported from Redis");
    assert!(stderr(&output).contains("`kvd token revoke app`") && stderr(&output).contains(NO_CLEAR), "{output:?}");
    assert!(stderr(&setup.token(&["list"])).contains("more than their users in Redis: app"));
    assert_refused(&setup, "user app on >s3cret ~a* +@all", &[], "already exists");
    succeeded(&setup.import("user app on >s3cret ~* +@read db=1", &[]));
    assert_eq!(fs::read_to_string(setup.path("tokens.toml")).unwrap(), old_file);

    let server = setup.start();
    assert_eq!(rest_status(1, &server, "DELETE /v1/keys?all=true", "s3cret"), 200);
}

#[test]
fn unusable_users_and_files_are_refused_even_with_widen() {
    let setup = Setup::new();
    for (lines, expected) in [
        ("user default on nopass ~* +@all", "line 2: user default has the rule nopass"),
        ("user a on > ~* +@all", "an empty password"),
        ("user a on >s3cret1 >s3cret2", "user a has several passwords"),
        ("user a on >s3cret-good", "good and a have the same password"),
        ("user good off", "line 2: this user is already defined"),
        ("user >s3cret on >s3cret1", "rename the user"),
        ("user redis-default on >s3cret", "rename the user"),
        ("user a on s3cret", "line 2: user a: rule 2: expected an ACL rule"),
        ("user a on >s3cret (>s3cret)", "rule 3: expected an ACL rule"),
        ("user a on #s3cret", "64 hexadecimal digits"),
        ("user a on >s3cret1 <s3cret2", "a password that the user does not have"),
        ("user a on >s3cret (~a* +get", "closing parenthesis"),
        ("user a on >s3cret db=x", "expected database numbers"),
        ("user a on >\"s3cret\"", "kept in an ACL file"),
        ("requirepass \"s3cret", "line 2: the quotes are unbalanced"),
        ("requirepass s3cret s3cret", "expected one password"),
        ("2) \"user a on >s3cret ~*", "the quotes are unbalanced"),
        ("user a on >s3cret ~* +@all\n-@dangerous", "line 3: expected a directive"),
        ("rename-command FLUSHALL", "expected a command and its new name"),
        ("aclfile users.acl", "import the aclfile"),
        ("include other.conf", "the included file can change users"),
    ] {
        assert_refused(&setup, &format!("user good on >s3cret-good ~* +@all\n{lines}\n"), &["--widen=good"], expected);
    }

    assert_refused(&setup, "NOAUTH Authentication required.\n", &[], "set REDISCLI_AUTH");
    assert_refused(&setup, "requirepass s3cret\nrequirepass ''\n", &[], "found no requirepass or user line");
    assert_refused(&setup, "requirepass s3cret\nuser default off\n", &[], "every user in the file is off");
    assert_refused(&setup, "requirepass s3cret\rport 1\r", &[], "CR");
    assert_refused(&setup, USERS, &["--widen=wroker"], "wroker, who is not in the file");
    assert_refused(&setup, &"#".repeat(5 << 20), &[], "at most 4 MiB");
}

#[test]
fn files_from_any_editor_give_the_same_tokens() {
    let windows = format!("\u{feff}# A comment's quote\n\n  {USERS}\n").replace('\n', "\r\n");
    let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();

    let setup = Setup::new();
    succeeded(&setup.import(USERS, &[]));
    for file in [windows.as_bytes(), &utf16] {
        let output = setup.import(file, &[]);
        assert_eq!(succeeded(&output).lines().count(), 2);
        assert!(stderr(&output).contains("tokens imported: 0; already present: 2"), "{output:?}");
    }
    assert_eq!(succeeded(&setup.token(&["list"])), LISTED);
}

#[test]
fn an_import_never_changes_an_existing_token() {
    let setup = Setup::new();
    succeeded(&setup.import(USERS, &[]));

    let new_user = "user new on >s3cret-new\n";
    assert_refused(&setup, &format!("{new_user}user worker on >s3cret-é ~* +@all"), &[], "`kvd token revoke worker`");
    assert_refused(&setup, &format!("{new_user}user other on >s3cret"), &[], "redis-default already uses the password");

    let output = setup.import(format!("{new_user}user worker off"), &[]);
    succeeded(&output);
    assert!(stderr(&output).contains("the token worker from an earlier import still works"), "{output:?}");

    succeeded(&setup.token(&["revoke", "worker"]));
    succeeded(&setup.import("user worker on >s3cret-é ~* +@all", &[]));
}

#[test]
fn a_running_server_accepts_the_passwords_once_it_requires_tokens() {
    let setup = Setup::new();
    fs::write(setup.path("kvd.toml"), "").unwrap();
    let server = setup.start();
    let mut anonymous = RespConnection::open(server.resp_address());

    let output = setup.import_into(&server, USERS);
    succeeded(&output);
    for advice in ["to require tokens, add these lines", "clients without a password are rejected", "statistics"] {
        assert!(stderr(&output).contains(advice), "{output:?}");
    }
    assert_eq!(anonymous.run_line("SET a 1"), "OK");

    // Repeating the import reloads the server.
    fs::write(setup.path("kvd.toml"), "security.tokens = 'tokens.toml'").unwrap();
    succeeded(&setup.import_into(&server, USERS));
    assert!(anonymous.run_line("GET a").contains("NOAUTH"));

    assert!(resp_accepts(1, &server, "s3cret") && resp_accepts(1, &server, "worker s3cret-é"));
    assert!(!resp_accepts(1, &server, "s3cret-é") && !resp_accepts(1, &server, "worker s3cret"));
    assert_eq!(rest_status(1, &server, "GET /v1/keys/a", "s3cret"), 200);
    assert_eq!(rest_status(1, &server, "GET /v1/keys/a", "s3cret-é"), 403);
}

#[test]
fn the_token_file_and_its_exports_are_private() {
    let setup = Setup::new();
    let is_public = |name| fs::metadata(setup.path(name)).unwrap().mode() & 0o004 != 0;
    succeeded(&setup.token(&["create", "ops", "--admin"]));
    succeeded(&setup.token(&["export", "-f", "old.toml"]));
    assert!(is_public("tokens.toml") && is_public("old.toml"));

    succeeded(&setup.import(USERS, &[]));
    succeeded(&setup.token(&["export", "-f", "old.toml"]));
    succeeded(&setup.token(&["export", "-f", "new.toml"]));

    let redirected = File::create(setup.path("redirected.toml")).unwrap();
    redirected.set_permissions(Permissions::from_mode(0o644)).unwrap();
    succeeded(&setup.command(&setup.path("data"), &["export"]).stdout(redirected).output().unwrap());

    for name in ["tokens.toml", "old.toml", "new.toml", "redirected.toml"] {
        assert!(!is_public(name), "{name}");
        assert_eq!(fs::read_to_string(setup.path(name)).unwrap().matches("imported = true").count(), 2, "{name}");
    }
}

#[test]
fn the_servers_user_can_read_a_file_that_root_has_imported() {
    const SERVER_USER: u32 = 12_345;
    let setup = Setup::new();
    fs::create_dir(setup.path("data")).unwrap();
    if !geteuid().is_root() || chown(setup.path("data"), Some(SERVER_USER), None).is_err() {
        return not_tested("changing the owner of a file needs root");
    }

    succeeded(&setup.import(USERS, &[]));
    succeeded(&setup.token(&["create", "ops", "--admin"]));

    // If the service is installed on this machine, its group gets access instead.
    let file = fs::metadata(setup.path("tokens.toml")).unwrap();
    let is_in_service_group = file.gid() != 0 && file.mode() & 0o777 == 0o640;
    assert!(file.uid() == SERVER_USER || is_in_service_group, "{file:?}");
}
