//! Tests how kvd commands find a server by its data directory or address, including when its files were deleted or
//! moved.

use std::fs;
use std::process::{Command, Stdio};

use kvd_testkit::wait_for_exit;

use crate::process::sandbox::{Outcome, Sandbox, kill};

#[test]
fn server_with_only_a_unix_socket_is_found() {
    let sandbox = Sandbox::new();
    sandbox.kvd(&["start", "--listen", "unix:kvd.sock", "--resp", "off"]).exits_with(0);
    let status = sandbox.kvd(&["status"]).exits_with(0);
    let socket = sandbox.dir.path().canonicalize().unwrap().join("kvd.sock");
    assert!(status.stdout.contains(&format!(" unix://{}\n", socket.display())), "{}", status.stdout);
}

#[test]
fn server_is_found_when_its_configuration_is_valid_only_with_flags() {
    let sandbox = Sandbox::new();
    let kvd = |args: &[&str]| {
        let mut command = sandbox.command(args);
        Outcome::of(command.env("KVD_RESP__LISTEN", "tls:127.0.0.1:0").output().unwrap())
    };

    kvd(&["start", "--listen", "127.0.0.1:0"]).exits_with(2);
    kvd(&["start", "--listen", "127.0.0.1:0", "--resp", "off"]).exits_with(0);
    for command in ["status", "restart", "stop"] {
        kvd(&[command]).exits_with(0);
    }
}

#[test]
fn wrong_data_directory_gets_a_hint_about_the_local_one() {
    let sandbox = Sandbox::new();
    sandbox.start().ready();

    for command in ["status", "stop"] {
        let outcome = Outcome::of(sandbox.bare_command(&[command, "--data-dir", "elsewhere"]).output().unwrap());
        let expected = format!(
            "kvd is not running with the data directory {}\nanother server (pid {}) is running with ./data; select \
             it with --data-dir ./data\n",
            sandbox.dir.path().canonicalize().unwrap().join("elsewhere").display(),
            sandbox.pid().as_raw_nonzero()
        );
        assert_eq!(outcome.stdout, expected);
    }
    sandbox.kvd(&["status"]).exits_with(0);
}

#[test]
fn a_data_directory_has_one_server() {
    let sandbox = Sandbox::new();
    sandbox.start().ready();
    let pid = sandbox.pid();

    let second = sandbox.start().exits_with(1);
    let expected = format!("kvd is already running with the data directory {} (pid", sandbox.data().display());
    assert!(second.stderr.contains(&expected), "{}", second.stderr);
    let third = sandbox.kvd(&["serve", "--listen", "127.0.0.1:0"]).exits_with(1);
    assert!(third.stderr.contains(&expected), "{}", third.stderr);
    assert_eq!((sandbox.pid(), sandbox.kvd(&["status"]).code), (pid, Some(0)));
}

#[test]
fn a_server_is_found_also_when_its_files_are_gone() {
    let sandbox = Sandbox::new();
    let pid = sandbox.start().ready()["pid"].to_string();

    fs::remove_file(sandbox.data().join("kvd.pid")).unwrap();
    sandbox.kvd(&["status"]).exits_with(0);
    for command in ["start", "serve"] {
        let refused = sandbox.kvd(&[command, "--listen", "127.0.0.1:0"]).exits_with(1);
        assert!(refused.stderr.contains(&format!("(pid {pid})")), "{}", refused.stderr);
    }
    sandbox.kvd(&["restart", "--timeout", "1m"]).exits_with(0);

    let pid = sandbox.pid().as_raw_nonzero();
    fs::remove_dir_all(sandbox.data()).unwrap();
    let status = sandbox.kvd(&["status"]).exits_with(4);
    assert!(status.stdout.starts_with(&format!("kvd is running (pid {pid}), but its files were removed")));
    let second = sandbox.start().exits_with(1);
    assert!(second.stderr.contains(&format!("(pid {pid})")), "{}", second.stderr);
    let kept = sandbox.kvd(&["stop"]).exits_with(1);
    assert!(kept.stderr.contains("`kvd stop --force --data-dir "), "{}", kept.stderr);

    sandbox.kvd(&["stop", "--force"]).exits_with(0);
    sandbox.start().ready();
}

#[test]
fn address_in_use_error_names_the_other_kvd() {
    let first = Sandbox::new();
    let second = Sandbox::new();
    let ready = first.start().ready();

    let refused = second.kvd(&["start", "--listen", ready["listen"][0].as_str().unwrap()]).exits_with(1);
    let dir = first.data().display().to_string();
    let expected = format!("(pid {}): stop it with `kvd stop --data-dir {dir}`", ready["pid"]);
    assert!(refused.stderr.contains(&expected), "{}", refused.stderr);
}

#[test]
fn exactly_one_of_several_concurrent_starts_succeeds() {
    let sandbox = Sandbox::new();
    let start = || {
        let mut command = sandbox.command(&["start", "--listen", "127.0.0.1:0"]);
        command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
    };

    let mut starting: Vec<_> = std::iter::repeat_with(start).take(8).collect();
    let successes = starting.iter_mut().filter_map(|start| wait_for_exit(start).success().then_some(())).count();
    assert_eq!(successes, 1);
    sandbox.kvd(&["status"]).exits_with(0);
}

#[test]
fn stale_files_of_a_killed_server_do_not_prevent_startup() {
    let sandbox = Sandbox::new();
    sandbox.start().ready();
    let killed = sandbox.pid();
    kill(killed);

    sandbox.kvd(&["status"]).exits_with(3);
    sandbox.kvd(&["stop"]).exits_with(0);
    assert!(sandbox.data().join("kvd.pid").exists());

    sandbox.start().ready();
    assert_ne!(sandbox.pid(), killed);
}

#[test]
fn stale_pid_file_does_not_stop_an_unrelated_process() {
    let sandbox = Sandbox::new();
    fs::create_dir(sandbox.data()).unwrap();
    let mut innocent = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
    fs::write(sandbox.data().join("kvd.pid"), format!("{}\n", innocent.id())).unwrap();

    let stop = sandbox.kvd(&["stop"]).exits_with(0);
    assert!(stop.stdout.starts_with("kvd is not running"), "{}", stop.stdout);
    assert_eq!(innocent.try_wait().unwrap(), None);

    drop(innocent.stdin.take());
    assert!(wait_for_exit(&mut innocent).success());
}

#[test]
fn server_is_found_after_its_directory_is_moved() {
    let sandbox = Sandbox::new();
    sandbox.start().ready();
    let moved = sandbox.dir.path().join("moved here");
    fs::rename(sandbox.data(), &moved).unwrap();

    let on_moved = |command| {
        let output = sandbox.bare_command(&[command, "--data-dir", moved.to_str().unwrap()]).output().unwrap();
        Outcome::of(output)
    };
    on_moved("status").exits_with(0);

    let refused = on_moved("restart").exits_with(1);
    let advice = format!("`kvd stop --data-dir '{}'`", moved.canonicalize().unwrap().display());
    assert!(refused.stderr.contains("nothing was done") && refused.stderr.contains(&advice), "{}", refused.stderr);

    let next = sandbox.start().ready();
    on_moved("stop").exits_with(0);
    assert_eq!(next["pid"], sandbox.pid().as_raw_nonzero().get());
    sandbox.kvd(&["status"]).exits_with(0);
}

#[test]
fn start_requires_a_data_directory_if_a_local_store_exists() {
    let sandbox = Sandbox::new();
    let kvd = |args: &[&str]| Outcome::of(sandbox.unprivileged_command(args).output().unwrap());
    kvd(&["start", "--listen", "127.0.0.1:0", "--data-dir", "data"]).exits_with(0);
    kvd(&["stop", "--data-dir", "data"]).exits_with(0);

    let other = ["--listen", "127.0.0.1:0", "--data-dir", "other"];
    let notes = kvd(&[&["start"], &other[..]].concat()).exits_with(0).stderr;
    assert!(
        notes.lines().all(|line| line.starts_with("web console: ")),
        "an explicit directory needs no warning: {notes}"
    );
    kvd(&["stop", "--data-dir", "other"]).exits_with(0);

    let started = kvd(&["start", "--listen", "127.0.0.1:0"]);
    // If a server has started after all, the sandbox would not stop it.
    kvd(&["stop"]).exits_with(0);
    let refused = started.exits_with(1);
    assert!(refused.stderr.contains("add --data-dir ./data to use the existing store"), "{}", refused.stderr);
}

#[test]
fn a_server_without_durability_has_its_files_in_the_runtime_directory() {
    let sandbox = Sandbox::new();
    let run = sandbox.dir.path().join("run");
    let kvd = |args: &[&str]| {
        let mut command = sandbox.bare_command(args);
        Outcome::of(command.env("XDG_RUNTIME_DIR", &run).arg("--in-memory").output().unwrap())
    };

    kvd(&["start", "--listen", "127.0.0.1:0"]).exits_with(0);
    assert!(run.join("kvd/kvd.pid").is_file() && run.join("kvd/kvd.log").is_file());
    let elsewhere = sandbox.kvd(&["status"]).code;
    kvd(&["stop"]).exits_with(0);
    assert_eq!(elsewhere, Some(3));
}
