//! Tests that backups, exports and mirrors carry function libraries.

use std::fs;

use kvd_client::Libraries;
use kvd_client::blocking::Client;
use kvd_testkit::{Nodes, Server};

use super::schedule::{ids, location, wait_for_new_backup, wait_until};
use super::{Operator, run_all};
use crate::switching::mirror::relay::start_relay;
use crate::user::User;

/// Returns a library for each word. A word is a one-letter name and a version, such as `a1`.
pub(crate) fn libraries(words: &str) -> Libraries {
    let source = |word: &str| {
        let (name, version) = word.split_at(1);
        format!("#!lua name={name}\nredis.register_function('{name}', function() return {version} end)").into_bytes()
    };
    words.split_whitespace().map(source).collect()
}

pub(crate) fn client(server: &Server) -> Client {
    Client::new(kvd_client::Client::builder(&server.url()).build().unwrap()).unwrap()
}

pub(crate) fn set(server: &Server, words: &str) {
    client(server).set_libraries(&libraries(words)).unwrap();
}

pub(crate) fn has(server: &Server, words: &str) -> bool {
    client(server).libraries().unwrap() == libraries(words)
}

#[test]
fn restore_adds_or_replaces_libraries_unless_it_has_a_prefix() {
    let operator = Operator::new();
    let source = Server::start();
    let manifest = |id: &str| fs::read_to_string(operator.path(&format!("saved/{id}/manifest.json"))).unwrap();
    run_all(&source, &["SET key 1"]);

    let plain = operator.ok(&source.url(), "backup create saved");
    assert!(manifest(&plain).starts_with(r#"{"kvd_backup":1,"#) && !manifest(&plain).contains("libraries"));
    set(&source, "a1 b1");
    let id = operator.ok(&source.url(), "backup create saved");
    assert!(manifest(&id).starts_with(r#"{"kvd_backup":2,"#));

    let target = Server::start();
    set(&target, "a2 c2");
    for (flags, expected) in [
        (format!("--id {id}"), "a1 b1 c2"),
        (format!("--id {plain} --prefix k --replace --yes"), "a1 b1 c2"),
        (format!("--id {id} --replace --yes"), "a1 b1"),
        (format!("--id {plain} --replace --yes"), ""),
        (format!("--id {id} --prefix k --replace --yes"), ""),
    ] {
        operator.ok(&target.url(), &format!("backup restore saved {flags}"));
        assert!(has(&target, expected), "{flags}");
    }

    set(&target, "a1 c2");
    operator.fails(&target.url(), "backup restore saved --replace", 2, "and 1 function library");
}

#[test]
fn restore_changes_nothing_if_the_libraries_are_refused() {
    let operator = Operator::new();
    let source = Server::start();
    run_all(&source, &["SET key 1"]);
    set(&source, "a1");
    operator.ok(&source.url(), "backup create saved");

    let target = Server::start();
    let clashing = Libraries::from_iter([b"#!lua name=other\nredis.register_function('a', function() end)".to_vec()]);
    client(&target).set_libraries(&clashing).unwrap();
    operator.fails(&target.url(), "backup restore saved", 8, "the store was not changed");

    assert_eq!(client(&target).libraries().unwrap(), clashing);
    run_all(&target, &["FUNCTION DELETE other"]);
    operator.ok(&target.url(), "backup restore saved");
    assert!(has(&target, "a1"));
}

#[test]
fn scheduled_backup_has_the_libraries() {
    let operator = Operator::new();
    let source = Server::start_with(&[&location(&operator), "--set=backup.every=1s", "--set=backup.keep=1000"]);
    set(&source, "a1");
    wait_for_new_backup(&source);

    let nodes = Nodes::start_with(2, 1, &[]);
    operator.ok(&nodes[0].url(), &format!("backup restore saved --id {}", ids(&operator).pop().unwrap()));
    assert!(has(&nodes[0], "a1"));
}

#[test]
fn local_read_lists_the_libraries_without_a_quorum() {
    let mut nodes = Nodes::unpartitioned(2);
    set(&nodes[1], "a1");
    assert!(has(&nodes[0], "a1"));
    nodes[1].kill();

    let local_client = client(&nodes[0]).reading("local".parse().unwrap());
    assert_eq!(local_client.libraries().unwrap(), libraries("a1"));
}

#[test]
fn export_has_the_whole_store_and_import_restores_it() {
    let standalone = Server::start();
    let cluster = Nodes::unpartitioned(2);
    let partitions = Nodes::start(2, 2);

    for server in [&standalone, &cluster[0], &cluster[1], &partitions[1]] {
        let user = User::at(server.url());
        run_all(server, &["SET key 0", "SELECT 3", "SET key 3"]);
        set(server, "a1 b1");
        let whole = user.ok("kvcli export");

        for format in ["ndjson", "cbor"] {
            user.ok(&format!("kvcli export --format {format} -f all && kvcli redis flushall"));
            set(server, "");
            user.ok(if format == "cbor" { "kvcli import - < all" } else { "kvcli import all" });
            assert!(has(server, "a1 b1"));
            assert_eq!([user.ok("kvcli get key --db 3"), user.ok("kvcli export")], ["3", &whole]);
        }
    }
}

#[test]
fn only_an_export_and_an_import_of_the_whole_store_have_libraries() {
    let (_server, user) = User::with_token("--write --db 0");
    let admin = |line: &str| user.ok(&format!("export KVD_TOKEN=$(cat admin); {line}"));
    let load = |word| {
        let source = String::from_utf8(libraries(word).sources.pop_first().unwrap()).unwrap();
        admin(&format!("kvcli redis function load replace \"{source}\n--$(seq -s - 20000)\""));
    };
    assert!(admin("kvcli set key=1 && kvcli export").starts_with(r#"{"kvd_export":1,"all_databases":true}"#));
    load("a1");
    load("b1");

    let has_libraries = |flags: &str| admin(&format!("kvcli export {flags}")).contains("sources_b64");
    assert_eq!(["", "--db all", "--db 0", "k --db all"].map(has_libraries), [true, true, false, false]);
    assert_eq!(admin("kvcli export --format resp").matches("FUNCTION\r\n$4\r\nLOAD\r\n$7\r\nREPLACE").count(), 2);
    assert!(
        admin("kvcli export -f all && kvcli import all --dry-run").contains("2 function libraries would be loaded")
    );
    admin("kvcli diff k -f all");

    assert!(user.run("kvcli export -f all", 6).contains("add --db N"));
    assert!(user.run("kvcli delete key && kvcli import all", 6).contains("cannot load the file's function libraries"));
    user.run("kvcli exists key", 1);

    for (flags, expected) in [("--prefix p", "2 -"), ("--mode insert", "2 1"), ("--mode replace", "1 -"), ("", "1 1")] {
        admin("kvcli redis function flush");
        load("a2");
        admin(&format!("kvcli import all {flags}"));
        let results = admin("echo $(kvcli redis fcall a 0) $(kvcli redis fcall b 0 2>/dev/null || echo -)");
        assert_eq!(results.trim(), expected, "{flags}");
    }
}

#[test]
fn mirror_follows_libraries_and_copies_them_at_the_cutover() {
    let operator = Operator::new();
    let source = Server::start();
    let nodes = Nodes::start_with(2, 1, &[]);
    let target = &nodes[0];
    let stores = format!("--from {} --to {}", source.url(), target.url());
    set(&source, "a1 b1");
    set(target, "c1");
    operator.mirror(&format!("cutover {stores}"), 5, "it has function libraries");
    assert!(has(target, "c1"));
    run_all(target, &["FUNCTION FLUSH"]);

    let running = operator.start_mirror(&source.url(), &target.url());
    operator.wait_for_mirror(&target.url());
    assert!(has(target, "a1 b1"));
    set(&source, "a2");
    operator.mirror(&format!("verify {stores}"), 0, "differences 0");
    wait_until(|| has(target, "a2"));
    drop(running);

    // This change comes after the cut-over's first copy, so only the copy behind the fence can find it.
    let source_client = client(&source);
    let from = start_relay(source.address(), move |packet| {
        if packet.starts_with(b"PUT /v1/admin/access") {
            source_client.set_libraries(&libraries("a3")).unwrap();
        }
    });
    operator.mirror(&format!("cutover --from {} --to {}", from.replace("redis", "http"), target.url()), 0, "");
    assert!(has(target, "a3"));
}

#[test]
fn verify_reports_and_repairs_libraries() {
    let operator = Operator::new();
    let source = Server::start();
    let target = Server::start();
    let verify = format!("verify --from {} --to {}", source.url(), target.url());
    set(&source, "a1 b1");

    operator.mirror(&verify, 5, "libraries missing");
    operator.mirror(&format!("{verify} --repair"), 0, "");
    assert!(has(&target, "a1 b1"));

    set(&target, "a2 b1");
    operator.mirror(&format!("{verify} --json"), 5, r#""libraries":"different""#);
    operator.mirror(&format!("{verify} --repair"), 5, "add --accept-loss");
    assert!(has(&target, "a2 b1"));
    operator.mirror(&format!("{verify} --repair --accept-loss"), 0, "");
    assert!(has(&target, "a1 b1"));
}
