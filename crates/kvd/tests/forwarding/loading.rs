//! Tests that the state that a connection gets while its member is loading still holds on the leader.

use std::net::SocketAddr;
use std::path::Path;
use std::{fs, process, thread};

use kvd_testkit::{Faults, Launch, Nodes, RespConnection};

use crate::resp::deployments::{eventually, expect};

const LOADING: &str = "(error) LOADING kvd is loading the dataset in memory";

/// Creates a token, and returns its secret.
fn create_token(name: &str, file: &Path, data_dir: &Path) -> String {
    let mut create = Launch::default().command("kvd");
    create.args(["token", "create", name, "--admin", "--data-dir"]).arg(data_dir);
    let output = create.env("KVD_SECURITY__TOKENS", file).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

#[test]
fn logins_and_transactions_that_begin_during_loading_stay_valid() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("tokens.toml");
    let old_secret = create_token("old", &file, &dir.path().join("data"));
    let mut nodes = Nodes::unpartitioned_with(3, &["--set", &format!("security.tokens={}", file.display())]);

    // The restarting member knows the second token only from its log.
    let stale_file = dir.path().join("stale.toml");
    fs::copy(&file, &stale_file).unwrap();
    let new_secret = create_token("new", &file, &nodes[0].data_dir());
    assert!(nodes[2].stop().success());

    // All of 127.0.0.0/8 is loopback, so a fixed port is free on an address derived from the process ID.
    let [_, a, b, c] = process::id().to_be_bytes();
    let address = SocketAddr::from(([127, a, b, c], 6681));
    let faults = Faults::build();
    let held_start = faults.of_start(&[
        "--resp",
        &address.to_string(),
        "--set",
        &format!("security.tokens={}", stale_file.display()),
    ]);
    nodes[2].launch_mut().args.extend(held_start.args);
    nodes[2].launch_mut().env.extend(held_start.env);

    let [mut plain, mut greeted, mut queued, mut early] = thread::scope(|scope| {
        scope.spawn(|| nodes[2].restart());
        let _held = faults.hold();

        let [mut plain, mut greeted, mut queued, mut early] = [(); 4].map(|()| RespConnection::open(address));
        expect(&mut plain, &format!("AUTH {old_secret}; SELECT 1; GET a"), &["OK", "OK", LOADING]);
        assert!(greeted.run_line(&format!("HELLO 3 AUTH old {old_secret} SETNAME greeted")).contains("redis"));
        expect(&mut queued, &format!("AUTH {old_secret}; MULTI; INCR n"), &["OK", "OK", "QUEUED"]);
        expect(&mut early, &format!("AUTH {new_secret}"), &[LOADING]);
        [plain, greeted, queued, early]
    });

    eventually(|| plain.run_line("GET a") == "(nil)");
    expect(&mut plain, "SET a 1; GET a; ACL WHOAMI", &["OK", "\"1\"", "\"old\""]);
    expect(&mut greeted, "SET b 1; GET a; CLIENT GETNAME", &["OK", "(nil)", "\"greeted\""]);
    expect(&mut queued, "INCR n; EXEC", &["QUEUED", "[(integer) 1, (integer) 2]"]);
    expect(&mut early, &format!("AUTH {new_secret}; SET c 1"), &["OK", "OK"]);

    // A login on the leader also applies to the reads on the follower.
    expect(&mut plain, &format!("AUTH {new_secret}"), &["OK"]);
    expect(&mut plain, "GET a; RESET", &["\"1\"", "RESET"]);
    assert!(plain.run_line("GET a").starts_with("(error) NOAUTH"));
}
