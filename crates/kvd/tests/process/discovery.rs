//! Tests how kvd commands find a server by its data directory or address, including when its files were deleted or
//! moved.

use std::fs;
use std::process::{Command, Stdio};

use kvd_testkit::{not_tested, wait_for_exit};

use crate::process::place::{Outcome, Sandbox, kill};

#[test]
fn server_with_only_a_unix_socket_is_found() {
    let place = Sandbox::new();
    place.kvd(&["start", "--listen", "unix:kvd.sock", "--resp", "off"]).exits_with(0);
    let status = place.kvd(&["status"]).exits_with(0);
    let socket = place.dir.path().canonicalize().unwrap().join("kvd.sock");
    assert!(status.stdout.contains(&format!(" unix://{}\n", socket.display())), "{}", status.stdout);
}

#[test]
fn server_is_found_when_its_configuration_is_valid_only_with_flags() {
    let place = Sandbox::new();
    let kvd = |args: &[&str]| {
        let mut command = place.command(args);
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
    let place = Sandbox::new();
    place.start().ready();
    for command in ["status", "stop"] {
        let outcome = Outcome::of(place.bare_command(&[command, "--data-dir", "elsewhere"]).output().unwrap());
        let expected = format!(
            "kvd is not running with the data directory {}\nanother server (pid {}) is running with ./data; select \
             it with --data-dir ./data\n",
            place.dir.path().canonicalize().unwrap().join("elsewhere").display(),
            place.pid().as_raw_nonzero()
        );
        assert_eq!(outcome.stdout, expected);
    }
    place.kvd(&["status"]).exits_with(0);
}

#[test]
fn a_data_directory_has_one_server() {
    let place = Sandbox::new();
    place.start().ready();
    let pid = place.pid();
    let second = place.start().exits_with(1);
    let says = format!("kvd is already running with the data directory {} (pid", place.data().display());
    assert!(second.stderr.contains(&says), "{}", second.stderr);
    let third = place.kvd(&["serve", "--listen", "127.0.0.1:0"]).exits_with(1);
    assert!(third.stderr.contains(&says), "{}", third.stderr);
    assert_eq!((place.pid(), place.kvd(&["status"]).code), (pid, Some(0)));
}

#[test]
fn a_server_is_found_also_when_its_files_are_gone() {
    let place = Sandbox::new();
    let pid = place.start().ready()["pid"].to_string();
    fs::remove_file(place.data().join("kvd.pid")).unwrap();
    place.kvd(&["status"]).exits_with(0);
    for command in ["start", "serve"] {
        let refused = place.kvd(&[command, "--listen", "127.0.0.1:0"]).exits_with(1);
        assert!(refused.stderr.contains(&format!("(pid {pid})")), "{}", refused.stderr);
    }
    place.kvd(&["restart"]).exits_with(0);

    let pid = place.pid().as_raw_nonzero();
    fs::remove_dir_all(place.data()).unwrap();
    let status = place.kvd(&["status"]).exits_with(4);
    assert!(status.stdout.starts_with(&format!("kvd is running (pid {pid}), but its files were removed")));
    let second = place.start().exits_with(1);
    assert!(second.stderr.contains(&format!("(pid {pid})")), "{}", second.stderr);
    let kept = place.kvd(&["stop"]).exits_with(1);
    assert!(kept.stderr.contains("`kvd stop --force --data-dir "), "{}", kept.stderr);
    place.kvd(&["stop", "--force"]).exits_with(0);
    place.start().ready();
}

#[test]
fn address_in_use_error_names_the_other_kvd() {
    let (first, second) = (Sandbox::new(), Sandbox::new());
    let ready = first.start().ready();
    let refused = second.kvd(&["start", "--listen", ready["listen"][0].as_str().unwrap()]).exits_with(1);
    let dir = first.data().display().to_string();
    let says = format!("(pid {}): stop it with `kvd stop --data-dir {dir}`", ready["pid"]);
    assert!(refused.stderr.contains(&says), "{}", refused.stderr);
}

#[test]
fn exactly_one_of_several_concurrent_starts_succeeds() {
    let place = Sandbox::new();
    let start = || {
        let mut command = place.command(&["start", "--listen", "127.0.0.1:0"]);
        command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
    };
    let mut starting: Vec<_> = std::iter::repeat_with(start).take(8).collect();
    let up = starting.iter_mut().filter_map(|start| wait_for_exit(start).success().then_some(())).count();
    assert_eq!(up, 1);
    place.kvd(&["status"]).exits_with(0);
}

#[test]
fn stale_files_of_a_killed_server_do_not_prevent_startup() {
    let place = Sandbox::new();
    place.start().ready();
    let killed = place.pid();
    kill(killed);
    place.kvd(&["status"]).exits_with(3);
    place.kvd(&["stop"]).exits_with(0);
    assert!(place.data().join("kvd.pid").exists());
    place.start().ready();
    assert_ne!(place.pid(), killed);
}

#[test]
fn stale_pid_file_does_not_stop_an_unrelated_process() {
    let place = Sandbox::new();
    fs::create_dir(place.data()).unwrap();
    let mut innocent = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
    fs::write(place.data().join("kvd.pid"), format!("{}\n", innocent.id())).unwrap();
    let stop = place.kvd(&["stop"]).exits_with(0);
    assert!(stop.stdout.starts_with("kvd is not running"), "{}", stop.stdout);
    assert_eq!(innocent.try_wait().unwrap(), None);
    drop(innocent.stdin.take());
    assert!(wait_for_exit(&mut innocent).success());
}

#[test]
fn server_is_found_after_its_directory_is_moved() {
    let place = Sandbox::new();
    place.start().ready();
    let moved = place.dir.path().join("moved here");
    fs::rename(place.data(), &moved).unwrap();
    let on_moved = |command| {
        let output = place.bare_command(&[command, "--data-dir", moved.to_str().unwrap()]).output().unwrap();
        Outcome::of(output)
    };
    on_moved("status").exits_with(0);
    let refused = on_moved("restart").exits_with(1);
    let typed = format!("`kvd stop --data-dir '{}'`", moved.canonicalize().unwrap().display());
    assert!(refused.stderr.contains("nothing was done") && refused.stderr.contains(&typed), "{}", refused.stderr);
    let next = place.start().ready();
    on_moved("stop").exits_with(0);
    assert_eq!(next["pid"], place.pid().as_raw_nonzero().get());
    place.kvd(&["status"]).exits_with(0);
}

#[test]
fn start_requires_a_data_directory_if_a_local_store_exists() {
    let place = Sandbox::new();
    place.start().ready();
    place.kvd(&["stop"]).exits_with(0);
    let kvd = |args: &[&str]| Outcome::of(place.bare_command(args).output().unwrap());
    let other = ["--listen", "127.0.0.1:0", "--data-dir", "other"];
    let notes = kvd(&[&["start"], &other[..]].concat()).exits_with(0).stderr;
    assert!(
        notes.lines().all(|line| line.starts_with("web console: ")),
        "an explicit directory needs no warning: {notes}"
    );
    kvd(&["stop", "--data-dir", "other"]).exits_with(0);
    if rustix::process::geteuid().is_root() {
        return not_tested("starting without --data-dir, because root would use the system-wide directory");
    }
    let refused = kvd(&["start", "--listen", "127.0.0.1:0"]).exits_with(1);
    assert!(refused.stderr.contains("add --data-dir ./data to use the existing store"), "{}", refused.stderr);
}

#[test]
fn a_server_without_durability_has_its_files_in_the_runtime_directory() {
    let place = Sandbox::new();
    let run = place.dir.path().join("run");
    let kvd = |args: &[&str]| {
        let mut command = place.bare_command(args);
        Outcome::of(command.env("XDG_RUNTIME_DIR", &run).arg("--in-memory").output().unwrap())
    };
    kvd(&["start", "--listen", "127.0.0.1:0"]).exits_with(0);
    assert!(run.join("kvd/kvd.pid").is_file() && run.join("kvd/kvd.log").is_file());
    let elsewhere = place.kvd(&["status"]).code;
    kvd(&["stop"]).exits_with(0);
    assert_eq!(elsewhere, Some(3));
}
