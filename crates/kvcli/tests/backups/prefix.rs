//! Tests `kvcli backup restore --prefix`.

use std::fs;

use kvd_testkit::{Nodes, RespConnection, Server, TerminalSession};
use serde_json::Value;

use super::schedule::{ids, key_counts, location, wait_until};
use super::tokens::Team;
use super::{Operator, add_every_type, run_all};

const RESTORE: &str = "backup restore saved --prefix app/";

/// Returns the records of all databases that have the prefix, and the others.
fn split_contents(operator: &Operator, url: &str, prefix: &str) -> (Vec<String>, Vec<String>) {
    let records = operator.contents(url).into_iter().filter(|line| line.contains(r#""key":"#));
    records.partition(|line| line.contains(&format!(r#""key":"{prefix}"#)))
}

/// Restores the keys that start with `s` (a string, a set, a sorted set and a stream), `l` (a long list) and `e` (an expiry).
fn only_the_prefix_changes(server: &Server) {
    let operator = Operator::new();
    let url = server.url();
    wait_until(|| RespConnection::open(server.resp_address()).run_line("SADD ready 1").starts_with("(integer)"));
    add_every_type(server);
    operator.ok(&url, "backup create saved");
    let prefixes = ["s", "l", "e"];
    let saved = prefixes.map(|prefix| split_contents(&operator, &url, prefix).0);

    // The hash is outside the prefixes, so a restore must undo neither its change nor its deletion.
    for (database, hash_change) in [(0, "HSET hash field new"), (15, "DEL hash")] {
        let select = format!("SELECT {database}");
        run_all(server, &[&select, "SET string new", "SET since 1", "DEL set", "LPOP long", "PERSIST expiring"]);
        run_all(server, &[&select, hash_change, "SET other 1"]);
    }

    for (prefix, saved) in prefixes.into_iter().zip(saved) {
        let before = split_contents(&operator, &url, prefix);
        let restore = format!("backup restore saved --prefix {prefix} --db all");
        operator.fails(&url, &restore, 5, "add --replace");
        operator.fails(&url, &format!("{restore} --replace"), 2, "add --yes");
        assert_eq!(split_contents(&operator, &url, prefix), before);

        operator.ok(&url, &format!("{restore} --replace --yes"));
        assert_eq!(split_contents(&operator, &url, prefix), (saved, before.1));
    }
}

#[test]
fn only_the_prefix_changes_on_a_standalone_server() {
    only_the_prefix_changes(&Server::start());
}

#[test]
fn only_the_prefix_changes_through_a_follower() {
    only_the_prefix_changes(&Nodes::unpartitioned(2)[1]);
}

#[test]
fn only_the_prefix_changes_in_a_partitioned_store() {
    only_the_prefix_changes(&Nodes::start(3, 1)[0]);
}

#[test]
fn only_the_selected_database_changes() {
    let mut operator = Operator::new();
    let server = Server::start();
    let url = server.url();
    operator.ok(&url, "set app/a=0");
    operator.ok(&url, "set app/a=3 app/b=3 --db 3");
    operator.ok(&url, "backup create saved");
    run_all(&server, &["FLUSHALL", "SELECT 5", "SET app/a 5"]);

    let (code, _, warning) = operator.run(&url, RESTORE);
    assert!(code == 0 && warning.contains("other databases have 2 keys"), "{warning}");
    assert_eq!(operator.ok(&url, "list --db 3"), "");
    operator.fails(&url, &format!("{RESTORE} --db 5 --replace --yes"), 1, "--db selects them");

    operator.set("KVD_DB", "3");
    let restored: Value =
        serde_json::from_str(&operator.ok(&url, &format!("{RESTORE} --replace --yes --json"))).unwrap();
    assert_eq!((&restored["keys"], &restored["restored_keys"]), (&3.into(), &2.into()));
    for database in ["0", "3", "5"] {
        assert_eq!(operator.ok(&url, &format!("get app/a --db {database}")), database);
    }
}

#[test]
fn a_refused_restore_changes_nothing() {
    let operator = Operator::new();
    let server = Server::start();
    let url = server.url();
    operator.ok(&url, "set app/a=1");
    let id = operator.ok(&url, "backup create saved");
    operator.ok(&url, "set app/a=2 new/a=2");
    let contents = operator.contents(&url);
    let refuse = |options: &str, code, message| {
        operator.fails(&url, &format!("backup restore saved --replace --yes {options}"), code, message);
        assert_eq!(operator.contents(&url), contents, "{options}");
    };

    refuse("--prefix=", 2, "found an empty argument");
    refuse("--prefix new/", 1, "has 0 keys with the prefix `new/`");
    refuse("--prefix app/ --tokens-file tokens", 2, "cannot be used with");
    refuse("--db 0", 2, "covers all databases");

    operator.ok(&url, "access read-only");
    refuse("--prefix app/", 5, "read-only");
    operator.ok(&url, "access read-write");

    run_all(&server, &["CONFIG SET maxmemory 100mb maxmemory-policy allkeys-lfu"]);
    refuse("--prefix app/ --no-memory-check", 5, "could evict keys outside the prefix");
    run_all(&server, &["CONFIG SET maxmemory-policy noeviction"]);

    fs::write(operator.path(&format!("saved/{id}/000000.zst")), "damaged").unwrap();
    refuse("--prefix app/", 8, "is damaged");
}

#[test]
fn the_prefix_must_fit_beside_the_other_keys() {
    let operator = Operator::new();
    let server = Server::start();
    let url = server.url();
    operator.add_megabytes(&url, 6);
    operator.ok(&url, "set app/a=1");
    operator.ok(&url, "backup create saved");

    // The large keys fit only in place of themselves.
    run_all(&server, &["CONFIG SET maxmemory 11000000"]);
    operator.ok(&url, "backup restore saved --prefix large --replace --yes --db all");

    run_all(&server, &["CONFIG SET maxmemory 0", "SWAPDB 0 1", "CONFIG SET maxmemory 11000000"]);
    operator.fails(&url, "backup restore saved --prefix large", 7, "beside the other keys");
    assert_eq!(operator.ok(&url, "list"), "");
    operator.ok(&url, RESTORE);
}

/// Lets a restore run out of memory, and then starts a schedule that keeps only one backup.
fn failed_restore_pauses_the_schedule(server: &mut Server) {
    let operator = Operator::new();
    operator.add_megabytes(&server.url(), 10);
    operator.ok(&server.url(), "set app/a=1");
    let id = operator.ok(&server.url(), "backup create saved");
    let restore = format!("backup restore saved --prefix large --replace --yes --no-memory-check --id {id}");

    run_all(server, &["FLUSHALL", "CONFIG SET maxmemory 8mb"]);
    operator.fails(&server.url(), &restore, 7, "only partly restored");
    run_all(server, &["CONFIG SET maxmemory 1gb"]);
    operator.fails(&server.url(), "backup create saved", 5, "a restore is running or has failed");
    operator.fails(&server.url(), RESTORE, 5, "has failed: the prefix `large` in database 0");

    server.stop();
    let schedule = [&location(&operator), "--set=backup.every=1s", "--set=backup.keep=1"];
    server.launch_mut().args.extend(schedule.map(str::to_owned));
    server.restart();
    wait_until(|| server.log().contains("scheduled backups are paused"));
    assert_eq!(ids(&operator), [id]);

    operator.ok(&server.url(), &restore);
    wait_until(|| key_counts(&operator, "saved") == [10]);
}

#[test]
fn failed_restore_pauses_the_schedule_of_a_standalone_server() {
    failed_restore_pauses_the_schedule(&mut Server::start());
}

#[test]
fn failed_restore_pauses_the_schedule_of_a_partitioned_store() {
    failed_restore_pauses_the_schedule(&mut Nodes::start(2, 1)[0]);
}

#[test]
fn the_prefix_can_include_the_mark() {
    let operator = Operator::new();
    let server = Server::start();
    let url = server.url();
    operator.ok(&url, "set _a=1");
    operator.ok(&url, "backup create saved");

    operator.ok(&url, "backup restore saved --prefix _ --replace --yes");
    assert_eq!(operator.ok(&url, "list"), "_a");
}

#[test]
fn a_token_that_cannot_pause_backups_is_refused() {
    let Team { setting, members: [admin, app] } = Team::new(["ops", "app"], &["--write=app/"]);
    let server = Server::start_with(&[&setting]);
    admin.ok(&server.url(), "set app/a=1");
    admin.ok(&server.url(), &format!("backup create {}", app.path("saved").display()));

    app.fails(&server.url(), &format!("{RESTORE} --replace --yes"), 6, "`__kvd_restore__` in database 0");
}

#[test]
fn a_token_for_the_prefix_and_the_mark_is_sufficient() {
    let permissions = ["--write=app/", "--write=__kvd_restore__", "--db=0"];
    let Team { setting, members: [admin, app] } = Team::new(["ops", "app"], &permissions);
    let server = Server::start_with(&[&setting]);
    let url = server.url();
    admin.ok(&url, "set app/a=1 apple=1");
    admin.ok(&url, &format!("backup create {}", app.path("saved").display()));
    admin.ok(&url, "set app/a=2 apple=2");

    for options in ["--prefix app", "--prefix app/ --db all"] {
        app.fails(&url, &format!("backup restore saved --replace --yes {options}"), 6, "the store was not changed");
    }
    app.ok(&url, &format!("{RESTORE} --replace --yes"));
    assert_eq!(admin.ok(&url, "get app/a,apple -o tsv"), "app/a\t1\napple\t2");
}

#[test]
fn the_prompt_counts_the_keys_and_the_restore_outlives_the_backup() {
    let operator = Operator::new();
    let server = Server::start();
    let url = server.url();
    operator.ok(&url, "set app/a=1 other=1");
    operator.ok(&url, "backup create saved");
    operator.ok(&url, "set app/b=2");

    for (answer, keys) in [("n\n", 3), ("y\n", 2)] {
        let mut command = operator.command();
        command.args(["--url", &url]).args(RESTORE.split(' ')).arg("--replace");
        let mut terminal = TerminalSession::start(command);

        let shown = terminal.wait_for("[y/N]");
        assert!(shown.contains("has 1 key with the prefix `app/` in database 0"), "{shown}");
        assert!(shown.contains("delete 2 keys with the prefix `app/` in database 0?"), "{shown}");
        if answer == "y\n" {
            fs::remove_dir_all(operator.path("saved")).unwrap();
        }

        terminal.type_in(answer);
        assert!(terminal.finish().0.success());
        assert_eq!(operator.ok(&url, "list").lines().count(), keys);
    }
}
