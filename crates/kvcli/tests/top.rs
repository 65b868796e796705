//! Tests the live view and the snapshots of `top`, and `slow`, against real servers.

use std::thread;

use kvd_testkit::{RespConnection, Server};
use rustix::process::{Pid, Signal, kill_process};

use crate::user::User;

const LEAVE_ALTERNATE_SCREEN: &str = "\u{1b}[?1049l";

/// A key that would clear the terminal if it were printed unescaped, and its escaped form.
const KEY: (&str, &str) = ("hot\u{1b}[2J", r"hot\x1b[2J");

/// Makes the server log every request as slow, and returns a connection to the server.
fn log_everything(server: &Server) -> RespConnection {
    let mut connection = RespConnection::open(server.resp_address());
    assert_eq!(connection.run_line("CONFIG SET slowlog-log-slower-than 0"), "OK");
    connection
}

#[test]
fn live_view_shows_hot_keys_and_follows_the_terminal_size() {
    let server = Server::start();
    let user = User::at(server.url());
    let mut top = user.on_terminal("exec kvcli top");
    let screen = top.wait_for("\u{1b}[50;1H\u{1b}[2Kq quit");
    assert!(screen.contains(&server.url()) && screen.contains("gets/s"), "{screen}");

    // The load continues until the key is shown, because the server finds hot keys by sampling.
    let address = server.resp_address();
    let (loading, stopped) = std::sync::mpsc::channel::<()>();
    let load = thread::spawn(move || {
        let mut connection = RespConnection::open(address);
        while stopped.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
            connection.command(&["GET", KEY.0]);
        }
    });
    assert!(!top.wait_for(KEY.1).contains(KEY.0));
    drop(loading);
    load.join().unwrap();

    top.resize(30, 12);
    top.wait_for("\u{1b}[12;1H\u{1b}[2Kq quit");
    top.type_in("p");
    top.wait_for("PAUSED");
    top.type_in("q");
    assert!(top.finish().0.success());
}

#[test]
fn terminal_is_restored_after_a_key_or_a_signal() {
    let server = Server::start();
    let user = User::at(server.url());
    for (key, code) in [(Some("q"), 0), (Some("\u{3}"), 0), (None, 143)] {
        let mut top = user.on_terminal("stty -g; sh -c 'echo $$; exec kvcli top'; echo exit $?; stty -g");
        let settings = top.wait_for("\n");
        let pid = top.wait_for("\n");

        top.wait_for("q quit");
        match key {
            Some(key) => top.type_in(key),
            None => kill_process(Pid::from_raw(pid.trim().parse().unwrap()).unwrap(), Signal::TERM).unwrap(),
        }
        top.wait_for(LEAVE_ALTERNATE_SCREEN);

        let rest = top.finish().1;
        assert!(rest.ends_with(&format!("exit {code}\n{settings}")), "{rest}");
    }
}

#[test]
fn live_view_survives_a_restart_of_the_server() {
    let mut server = Server::start();
    // Unlike the port, the socket stays the same after a restart.
    let user = User::at(format!("unix://{}", server.data_dir().join("kvd.admin.sock").display()));
    let mut top = user.on_terminal("exec kvcli top");
    top.wait_for("keys 0");

    server.kill();
    top.wait_for("Retrying");

    server.restart();
    user.ok("kvcli set a=1,b=2");
    top.wait_for("keys 2");
}

#[test]
fn unreachable_servers_are_skipped_and_tab_switches_servers() {
    let mut stopped = Server::start();
    let first = Server::start();
    let second = Server::start();
    stopped.stop();
    let socket = stopped.data_dir().join("kvd.admin.sock");
    let user = User::at(format!("{},{},unix://{}", first.url(), second.url(), socket.display()));

    let mut top = user.on_terminal("exec kvcli top");
    assert!(top.wait_for("(1 of 3)").contains(&first.url()));

    top.type_in("\t");
    top.wait_for(&format!("{}   kvd ", second.url()));
    top.type_in("\t");
    top.wait_for("cannot reach");

    drop(first);
    assert_eq!(user.json("kvcli top")["url"], second.url());
    assert_eq!(user.ok("kvcli slow --reset"), format!("cleared the slow log of {}\n", second.url()));
}

#[test]
fn shell_continues_after_the_live_view() {
    let server = Server::start();
    let user = User::at(server.url());
    let mut shell = user.on_terminal("exec kvcli shell");

    shell.wait_for("kvd> ");
    shell.type_in("top\n");
    shell.wait_for("q quit");

    shell.type_in("\u{3}");
    shell.wait_for(LEAVE_ALTERNATE_SCREEN);
    shell.wait_for("kvd> ");

    shell.type_in("ping\n");
    shell.wait_for("ready");
}

#[test]
fn pipe_gets_one_snapshot() {
    let server = Server::start();
    log_everything(&server).command(&["SET", KEY.0, "v"]);
    let user = User::at(server.url());

    let text = user.ok("kvcli top");
    assert!(text.starts_with(&server.url()) && text.contains(KEY.1) && !text.contains('\u{1b}'), "{text}");

    let snapshot = user.json("kvcli top -n 100");
    assert_eq!(snapshot["url"], server.url());
    assert!(snapshot["slow"]["entries"].as_array().unwrap().iter().any(|entry| entry["keys"][0]["key"] == KEY.0));
    assert!(snapshot["hot_keys"]["keys"].is_array(), "{snapshot}");
}

#[test]
fn slow_lists_limits_and_resets_the_log() {
    let server = Server::start();
    let mut connection = log_everything(&server);
    connection.command(&["SET", "first", "secret value"]);
    connection.command(&["SET", KEY.0, "secret value"]);
    assert_eq!(connection.run_line("CONFIG SET slowlog-log-slower-than 3600000000"), "OK");

    let user = User::at(server.url());
    let text = user.ok("kvcli slow");
    let lines = text.lines().map(|line| line.split('\t').collect::<Vec<_>>());
    let keys: Vec<_> = lines.filter(|fields| fields[3..5] == ["resp", "set"]).map(|fields| fields[8]).collect();
    assert_eq!(keys, [KEY.1, "first"], "{text}");
    assert!(!text.contains("secret"));

    assert_eq!(user.ok("kvcli slow -n 1 -o ndjson").lines().count(), 1);
    assert_eq!(user.ok("kvcli slow -n 10000"), text);

    user.ok("kvcli slow --reset");
    let empty = format!("{} has logged no request that took 3600 s or more\n", server.url());
    assert_eq!(user.ok("kvcli slow -o table"), empty);
}

#[test]
fn saved_token_may_read_the_slow_log_but_only_an_admin_may_reset_it() {
    let (_server, user) = User::with_token("--read=app/");
    assert!(user.json("kvcli slow")["entries"].is_array());
    user.run("kvcli slow --reset", 6);
    user.ok("KVD_TOKEN_FILE=admin kvcli slow --reset");
}
