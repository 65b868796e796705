//! Tests `list --after` and `list --limit`.

use kvd_testkit::{Nodes, Server};
use serde_json::json;

use crate::user::User;

fn check_ranges(user: &User) {
    user.ok(r"kvcli set --escapes 'a=1,b/1=1,b/2=1,c\,d=1,e\x0d\\=1,\xff=1' -k '' --value 1 && kvcli --db 3 set x=1,y=1,z=1");

    for (arguments, keys) in [
        ("--limit 3", "\na\nb/1\n"),
        ("--after '' -n 1", "a\n"),
        ("--after b/1 --limit 2", "b/2\nc,d\n"),
        (r"--after 'c\,d' -n 1", "e\\r\\\\\n"),
        ("--after f --limit 100000", "\\xff\n"),
        (r"--after '\xff' --escapes", ""),
        ("b/ --after a", "b/1\nb/2\n"),
        ("b/ --after c", ""),
        ("--delimiter / --after a --limit 2", "b/\nc,d\n"),
        ("--delimiter / --after b/ --limit 1", "c,d\n"),
        ("--after a --limit 2 -0", "b/1\0b/2\0"),
        ("--db 3 --after x", "y\nz\n"),
    ] {
        assert_eq!(user.ok(&format!("kvcli list {arguments}")), keys, "{arguments}");
    }

    // Each printed line continues the listing, whichever bytes its key has.
    let all = user.ok("kvcli list --sort");
    let lines: Vec<&str> = all.lines().collect();
    for pair in lines.windows(2) {
        assert_eq!(user.ok(&format!("kvcli list --escapes --after '{}' -n 1", pair[0])), format!("{}\n", pair[1]));
    }
}

#[test]
fn a_standalone_server_lists_ranges() {
    let server = Server::start();
    check_ranges(&User::at(server.url()));
}

#[test]
fn a_partitioned_store_lists_ranges() {
    let nodes = Nodes::start(4, 1);
    check_ranges(&User::at(nodes[0].url()));
}

#[test]
fn a_limit_spans_several_pages() {
    let server = Server::start();
    let user = User::at(server.url());
    user.ok("kvcli set $(seq -s, -f %g=1 10000 15000) && kvcli set $(seq -s, -f %g=1 15001 20010)");

    assert_eq!(user.ok("kvcli list --after 10001 --limit 10003"), user.ok("seq 10002 20004"));

    let cut = user.json("kvcli list --limit 10003");
    assert_eq!(cut["items"].as_array().unwrap().len(), 10_003);
    assert!(cut["cursor"].is_string());
    assert_eq!(user.json("kvcli list --limit 10011")["cursor"], json!(null));
}

#[test]
fn a_table_says_how_to_continue() {
    let server = Server::start();
    let user = User::at(server.url());
    user.ok(r"kvcli set 'a\, b=1,c=1'");

    let first = user.ok("kvcli list -n 1 -o table");
    let (_, advice) = first.split_once("more keys follow; continue with ").unwrap();
    let second = user.ok(&format!("kvcli list -n 1 -o table {advice}"));
    assert!(second.ends_with(" c\n"), "{second}");

    let third = user.ok("kvcli list --after c -o table");
    assert!(third.ends_with("there are no matching keys after `c`\n"), "{third}");
}

#[test]
fn a_restricted_token_lists_only_its_prefix() {
    let (_server, user) = User::with_token("--read=app/");
    user.ok("KVD_TOKEN_FILE=admin kvcli set a=1,app/1=1,app/2=1,b=1");

    assert_eq!(user.ok("kvcli list app/ --after a"), "app/1\napp/2\n");
    assert_eq!(user.ok("kvcli list app/ --after app/1"), "app/2\n");
    assert_eq!(user.ok("kvcli list --after app/1 2>/dev/null || echo refused"), "refused\n");
}

#[test]
fn invalid_ranges_are_rejected() {
    let server = Server::start();
    let user = User::at(server.url());
    for (arguments, message) in [("--limit 0", "--limit"), (r"--after 'a\q' --escapes", r"--after: unknown escape \q")]
    {
        let error = user.run(&format!("kvcli list {arguments}"), 2);
        assert!(error.contains(message), "{arguments}: {error}");
    }
}
