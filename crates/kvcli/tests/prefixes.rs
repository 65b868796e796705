//! `--prefix` of `expire`, `persist`, `copy` and `import`, and `diff`.

use std::io::{self, Write as _};
use std::net::TcpStream;

use kvd_testkit::Server;

use crate::user::User;

/// Starts a server with a string, a binary key and a list of several export lines under `a/`.
fn start() -> (Server, User) {
    let server = Server::start();
    let user = User::at(server.url());
    user.ok(r"kvcli set a/text=1 --content-type text/x-one && kvcli set --escapes 'a/\xff=\xfe',outside=1");
    user.ok("kvcli redis rpush a/list $(seq 2500)");
    (server, user)
}

#[test]
fn a_dry_run_names_the_keys_and_changes_nothing() {
    let (_server, user) = start();
    let before = user.ok("kvcli export | tee all.ndjson");

    let keys = "a/list\na/text\na/\\xff\n";
    assert_eq!(user.ok("kvcli expire --prefix a/ 1s --dry-run -q"), keys);
    assert_eq!(user.ok("kvcli persist --prefix a/ --dry-run"), format!("{keys}selected 3 keys, and changed nothing\n"));
    assert!(user.ok("kvcli copy --prefix a/ b/ --dry-run").starts_with("a/list\tb/list\na/text\tb/text\n"));
    assert_eq!(
        user.ok("kvcli import all.ndjson --prefix x/ --dry-run -q"),
        "x/a/list\nx/a/text\nx/a/\\xff\nx/outside\n"
    );
    assert_eq!(user.ok("kvcli export"), before);
}

#[test]
fn an_unknown_prefix_changes_no_expiry_and_all_keys_need_a_confirmation() {
    let (_server, user) = start();
    assert!(user.run("kvcli expire --all 1h", 2).contains("add --yes"));
    assert!(user.run("kvcli expire --prefix 'a/*' 1h", 1).contains("omit the *"));
    assert_eq!(user.ok("kvcli ttl a/text"), "none\n");

    assert_eq!(user.ok("kvcli expire --all 1h --yes"), "changed the expiry of 4 of 4 keys\n");
    user.ok("kvcli persist --prefix a/");
    assert_eq!(user.ok("kvcli ttl a/list"), "none\n");
    assert_ne!(user.ok("kvcli ttl outside"), "none\n");
}

#[test]
fn a_copy_keeps_existing_keys_unless_it_is_forced() {
    let (_server, user) = start();
    user.ok("kvcli set b/text=mine");
    assert!(user.run("kvcli copy --prefix a/ b/", 5).contains("add --force"));
    assert_eq!(user.run("kvcli diff a/ b/", 1), "~\ttext\n");

    user.ok("kvcli copy --prefix a/ b/ --force");
    assert_eq!(user.ok("kvcli diff a/ b/"), "");
    assert_eq!(user.json("kvcli head b/text")["content_type"], "text/x-one");

    // The copies are not copied again.
    user.ok("kvcli copy --prefix a/ a/a/");
    assert_eq!(user.ok("kvcli list a/ | wc -l").trim(), "6");
}

#[test]
fn a_diff_compares_members_and_files() {
    let (_server, user) = start();
    user.ok("kvcli export -f all.ndjson && kvcli export --format cbor -f all.cbor && kvcli copy --prefix a/ b/");
    assert_eq!(user.ok("kvcli diff a/ -f all.ndjson"), "all.ndjson: ignored 1 key without the prefix `a/`\n");

    user.ok("kvcli redis lset b/list 2400 x && kvcli redis sadd a/set x y z && kvcli redis sadd b/set z y x");
    assert_eq!(user.run("kvcli diff a/ b/ --json", 1), "{\"name\":\"list\",\"difference\":\"different\"}\n");

    user.ok(r"printf '\357\273\277key;value\r\nhost;db\r\nport;5\r\n' > app.csv && kvcli set app/host=db,app/port=6,app/user=me");
    assert_eq!(user.run("kvcli diff app/ -f app.csv -q", 1), "~\tport\n-\tuser\n");
    assert!(user.run("kvcli diff app/ -f app.csv -o table", 1).contains("~ port: 6 -> 5\n"));

    assert!(user.run("head -n 3 all.ndjson | kvcli diff a/ -f -", 8).contains("incomplete"));
    assert!(user.run("cat all.ndjson all.ndjson | kvcli diff a/ -f -", 8).contains("follows the final record"));
    assert!(user.run("kvcli diff a/ -f all.cbor", 2).contains("CBOR"));
    assert!(user.run("kvcli diff -f all.ndjson --db all", 2).contains("--db N"));
    assert!(user.run("kvcli set --db 4 k=1 && kvcli export | kvcli diff -f -", 2).contains("--db N"));
}

#[test]
fn a_file_equals_the_prefix_that_it_was_imported_to() {
    let (_server, user) = start();
    user.ok(
        r"printf 'app_name=x\nHOST=h\n' > app.env && kvcli import app.env --prefix app && kvcli diff app -f app.env",
    );

    let snapshot = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/samples/collections-redis-8.8.rdb");
    user.ok(&format!("kvcli import {snapshot} --prefix redis/ && kvcli diff redis/ -f {snapshot}"));
}

#[test]
fn reads_by_prefix_are_not_counted_and_the_descriptions_say_so() {
    let server = Server::start();
    let user = User::at(server.url());
    user.ok("kvcli set a/1=1,a/2=2 && kvcli get a/1 && kvcli get --prefix a/ && kvcli export a/");
    assert_eq!(user.json("kvcli stats")["ops"]["get"], 1);

    assert!(user.ok("kvcli stats --help").contains("ops.get counts the keys that are read by name"));
    for path in ["/metrics", "/openapi.json"] {
        let mut stream = TcpStream::connect(server.address()).unwrap();
        write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
        assert!(io::read_to_string(stream).unwrap().contains("Listings and exports are not counted"), "{path}");
    }
}
