//! Runs the command scripts in `scripts/` and compares kvd's replies with the recorded replies of Redis 7. The
//! scripts also run against Redis itself, which keeps the recorded replies accurate.

use std::fs;

use kvd_testkit::{Flavor, RedisServer, Server, run_script};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/resp/scripts");

fn scripts() -> Vec<(String, String)> {
    let files = fs::read_dir(SCRIPTS).unwrap().map(|file| file.unwrap().path());
    let mut scripts: Vec<_> =
        files.map(|path| (path.display().to_string(), fs::read_to_string(&path).unwrap())).collect();
    scripts.sort();
    assert!(scripts.len() >= 5);
    scripts
}

#[test]
fn kvd_replies_match_the_scripts() {
    for (name, script) in scripts() {
        println!("{name}");
        run_script(Server::start().resp_address(), &script, false);
    }
}

#[test]
#[ignore = "needs Redis: make test-commands"]
fn redis_replies_match_the_scripts() {
    for (name, script) in scripts() {
        println!("{name}");
        run_script(RedisServer::start(Flavor::Redis, "").address(), &script, true);
    }
}
