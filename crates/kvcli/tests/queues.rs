//! Tests `pop --wait`, `pop --to` and `remove --once`.

use std::thread;
use std::time::{Duration, Instant};

use kvd_testkit::{RespConnection, Server};

use crate::user::User;

fn await_waiting(observer: &mut RespConnection, count: usize) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !observer.run_line("INFO clients").contains(&format!("blocked_clients:{count}\\r")) {
        assert!(Instant::now() < deadline, "timed out");
    }
}

#[test]
fn a_job_is_awaited_moved_and_acknowledged() {
    let server = Server::start();
    let user = User::at(server.url());
    user.run("kvcli pop jobs --wait 10ms", 1);

    thread::scope(|scope| {
        let worker = scope.spawn(|| user.ok("kvcli pop jobs --wait 1m --to active -o raw"));
        await_waiting(&mut RespConnection::open(server.resp_address()), 1);
        user.ok(r"kvcli add -t list jobs --value 'a\n' --value b --value 'a\n'");
        assert_eq!(worker.join().unwrap(), r"a\n");
    });

    user.ok("kvcli pop jobs --count 2 --to active --to-front");
    assert_eq!(user.ok(r"kvcli remove active --once --value 'a\n'"), "1\n");
    assert!(user.run("kvcli remove active --once unknown", 1).contains("--value-file"));
    assert_eq!(user.ok("kvcli members active -o raw"), "b\na\\n\n");

    for (line, message) in [
        ("kvcli pop active --wait 30", "such as 500ms"),
        ("kvcli pop active --wait 2h", "to 1h"),
        ("kvcli pop active --to active", "the same key"),
        ("kvcli pop active --to-front", "--to"),
        ("kvcli remove active --once a b", "expected one value"),
    ] {
        assert!(user.run(line, 2).contains(message), "{line}");
    }
}

#[test]
fn an_interrupted_wait_in_the_shell_takes_nothing() {
    let server = Server::start();
    let user = User::at(server.url());
    let observer = &mut RespConnection::open(server.resp_address());

    let mut shell = user.on_terminal("exec kvcli shell");
    shell.wait_for("kvd> ");
    shell.type_in("pop jobs --wait 1h\n");
    await_waiting(observer, 1);
    shell.interrupt();
    await_waiting(observer, 0);

    observer.run_line("RPUSH jobs 1");
    assert_eq!(observer.run_line("LLEN jobs"), "(integer) 1");
}

#[test]
fn a_wait_needs_a_valid_token_for_both_lists() {
    let (server, user) = User::with_token("--write=app/");
    user.ok("kvcli add -t list app/jobs 1");
    user.run("kvcli pop app/jobs --wait 1m --to other", 6);
    user.run("kvcli pop other --wait 1m --to app/active", 6);
    assert_eq!(user.ok("kvcli pop app/jobs --wait 1m --to app/active"), "1");

    let observer = &mut RespConnection::open(server.resp_address());
    assert_eq!(observer.run_line(&format!("AUTH {}", user.ok("cat admin").trim())), "OK");
    thread::scope(|scope| {
        let worker = scope.spawn(|| user.run("kvcli pop app/jobs --wait 1m", 6));
        await_waiting(observer, 1);
        user.ok(&format!(
            "KVD_CONFIG=$HOME/server.toml kvd token revoke app --data-dir {}",
            server.data_dir().display()
        ));
        observer.run_line("RPUSH app/jobs 2");
        worker.join().unwrap();
    });
    assert_eq!(observer.run_line("LLEN app/jobs"), "(integer) 1");
}
