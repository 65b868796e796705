//! Tests restores between the modes, damaged backups, pruning and operators' errors.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use kvd_testkit::{Nodes, Server};

use super::{Operator, add_every_type, run_all};

#[test]
fn backup_moves_every_type_between_all_modes() {
    let operator = Operator::new();
    let first = Server::start();
    let last = Server::start();
    let cluster = Nodes::unpartitioned(1);
    let four = Nodes::start(4, 1);
    let seven = Nodes::start(7, 1);
    add_every_type(&first);

    let urls = [&first, &four[0], &cluster[0], &seven[0], &last].map(Server::url);
    for (step, pair) in urls.windows(2).enumerate() {
        let id = operator.ok(&pair[0], &format!("backup create step{step}"));
        assert_eq!(operator.ok(&pair[1], &format!("backup restore step{step}")), id);
        assert_eq!(operator.contents(&pair[1]), operator.contents(&urls[0]), "step {step}");
    }

    let listed = operator.ok(&urls[0], "backup list step3");
    assert!(matches!(listed.split('\t').collect::<Vec<_>>()[..], [_, "complete", _, _, "16", _, "no"]), "{listed}");
}

#[test]
fn damaged_backup_is_refused_before_the_store_changes() {
    let operator = Operator::new();
    let server = Server::start();
    let url = server.url();

    operator.ok(&url, "backup create saved");
    operator.add_megabytes(&url, 9);
    let directory = operator.path("saved").join(operator.ok(&url, "backup create saved"));
    operator.ok(&url, "set newer=1");

    let flip = |path: &Path| {
        let mut bytes = fs::read(path).unwrap();
        bytes[180] ^= 1;
        fs::write(path, bytes).unwrap();
    };
    let remove = |path: &Path| fs::remove_file(path).unwrap();
    let empty = |path: &Path| fs::write(path, "").unwrap();

    for (file, damage, expected) in [
        ("000002.zst", &flip as &dyn Fn(&Path), "000002.zst does not match its checksum"),
        ("000001.zst", &remove, "000001.zst is missing"),
        ("000000.zst", &empty, "000000.zst has 0 bytes"),
        ("manifest.json", &flip, "manifest.json"),
    ] {
        let path = directory.join(file);
        let original = fs::read(directory.join(file)).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);

        damage(&path);
        operator.fails(&url, "backup verify saved", 8, expected);
        operator.fails(&url, "backup restore saved --replace --yes", 8, expected);
        operator.run(&url, "backup prune saved --keep 1");
        assert_eq!(operator.ok(&url, "backup list saved").lines().count(), 2, "pruning keeps the intact backup");
        assert_eq!(operator.ok(&url, "get newer"), "1");

        fs::write(&path, original).unwrap();
    }

    operator.ok(&url, "backup restore saved --replace --yes");
    operator.fails(&url, "get newer", 1, "missing");
    assert_eq!(operator.ok(&url, "list").lines().count(), 9);

    fs::remove_file(directory.join("manifest.json")).unwrap();
    let id = directory.file_name().unwrap().display();
    operator.fails(&url, &format!("backup restore saved --id {id} --replace --yes"), 1, "is incomplete");
    operator.fails(&url, "backup verify saved", 0, &format!("skipping backup {id}"));
}

#[test]
fn new_store_does_not_displace_the_backups_of_the_old_one() {
    let operator = Operator::new();
    let mut old = Server::start();
    let new = Server::start();
    operator.ok(&old.url(), "set a=1");
    let first = operator.ok(&old.url(), "backup create saved");
    old.kill();
    old.restart();

    let url = new.url();
    let [second, third, fourth] = [&old.url(), &url, &url].map(|url| operator.ok(url, "backup create saved"));
    fs::write(operator.path("saved/notes.txt"), "not a backup").unwrap();

    for line in ["backup prune saved --keep 1 --dry-run", "backup prune saved --keep 1"] {
        assert_eq!(operator.ok(&url, line), format!("{first}\n{third}"));
    }

    operator.fails(&url, "backup restore saved", 2, "2 different stores");
    operator.fails(&url, "backup prune saved --keep 0", 2, "--store");

    let listed: serde_json::Value = serde_json::from_str(&operator.ok(&url, "backup list saved --json")).unwrap();
    let store = listed[1]["store"].as_str().unwrap();
    assert_eq!(operator.ok(&url, &format!("backup prune saved --keep 0 --store {store}")), fourth);
    assert_eq!(operator.ok(&url, "backup restore saved"), second);
    assert_eq!(operator.ok(&url, "get a"), "1");

    assert!(operator.path("saved/notes.txt").exists());
}

#[test]
fn errors_of_the_operator_change_nothing() {
    let operator = Operator::new();
    let server = Server::start();
    let url = server.url();
    operator.ok(&url, "backup create saved");
    operator.ok(&url, "set a=1 --db 9");
    fs::write(operator.path("file"), "").unwrap();

    for (line, code, expected) in [
        ("backup restore saved", 5, "database 9 has keys"),
        ("backup restore saved --replace", 2, "add --yes"),
        ("backup restore saved --replace --yes --db 9", 2, "all databases"),
        ("backup restore saved --replace --yes --tokens-file tokens.toml", 2, "has no tokens"),
        ("backup restore saved --id ../file", 2, "expected the ID"),
        ("backup restore misspelled", 8, "cannot list misspelled"),
        ("backup verify .", 1, "no complete backup"),
        ("backup create file", 8, "cannot write"),
        ("backup create gs://bucket", 2, "a directory or s3://"),
        ("backup create s3:/bucket", 2, "a directory or s3://"),
    ] {
        operator.fails(&url, line, code, expected);
    }

    assert_eq!(operator.ok(&url, "get a --db 9"), "1");
}

#[test]
fn restore_into_too_little_memory_is_reported_and_can_be_repeated() {
    let operator = Operator::new();
    let source = Server::start();
    operator.add_megabytes(&source.url(), 40);
    operator.ok(&source.url(), "backup create saved");

    for policy in ["memory.policy=reject", "memory.policy=evict"] {
        let mut small = Server::start_with(&["--max-memory", "32MiB", "--set", policy]);
        operator.fails(&small.url(), "backup restore saved --no-memory-check", 7, "only partly restored");

        small.stop();
        small.launch_mut().args.clear();
        small.restart();
        assert!(operator.ok(&small.url(), "access").starts_with("read-only, except for the writer restore-"));
        operator.ok(&small.url(), "backup restore saved --replace --yes");
        assert_eq!(operator.ok(&small.url(), "access"), "read-write");
        assert_eq!(operator.ok(&small.url(), "list").lines().count(), 40);
    }
}

#[test]
fn backup_in_format_1_can_be_restored() {
    let operator = Operator::new();
    let restored = Server::start();
    let expected = Server::start();
    let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/backups/format-1");
    std::os::unix::fs::symlink(fixture, operator.path("saved")).unwrap();

    operator.ok(&restored.url(), "backup restore saved --id 20261227T205220.975Z-dcbdb5b6 --tokens-file tokens.toml");
    assert!(fs::read_to_string(operator.path("tokens.toml")).unwrap().contains("[token.ops]"));

    add_every_type(&expected);
    // The fixture's HyperLogLogs have no cached count, which PFADD stores when it changes them.
    for server in [&restored, &expected] {
        run_all(server, &["PFADD visitors d", "SELECT 15", "PFADD visitors d"]);
    }
    assert_eq!(operator.contents(&restored.url()), operator.contents(&expected.url()));
}

#[test]
fn restore_refuses_a_store_that_is_read_only_for_another_reason() {
    let operator = Operator::new();
    let server = Server::start();
    operator.ok(&server.url(), "backup create saved");

    operator.ok(&server.url(), "access read-only --reason moved");
    operator.fails(&server.url(), "backup restore saved", 5, "the store is read-only: moved");

    operator.ok(&server.url(), "access read-write");
    operator.ok(&server.url(), "backup restore saved");
}
