//! Which server is found by which directory and address: never more than one for each, also where its files were removed or
//! moved, and nobody else's.

use std::fs;
use std::process::{Command, Stdio};

use kvd_testkit::{not_tested, wait_for_exit};

use crate::process::place::{Outcome, Place, kill};

#[test]
fn a_server_that_is_in_no_network_is_found_all_the_same() {
    let place = Place::new();
    place.kvd(&["start", "--listen", "unix:kvd.sock", "--resp", "off"]).ends_with(0);
    let status = place.kvd(&["status"]).ends_with(0);
    let socket = place.dir.path().canonicalize().unwrap().join("kvd.sock");
    assert!(status.stdout.contains(&format!(" unix://{}\n", socket.display())), "{}", status.stdout);
}

#[test]
fn a_server_is_found_that_has_by_flags_what_its_settings_lack() {
    let place = Place::new();
    let kvd = |args: &[&str]| {
        let mut command = place.command(args);
        Outcome::of(command.env("KVD_RESP__LISTEN", "tls:127.0.0.1:0").output().unwrap())
    };
    kvd(&["start", "--listen", "127.0.0.1:0"]).ends_with(2);
    kvd(&["start", "--listen", "127.0.0.1:0", "--resp", "off"]).ends_with(0);
    for command in ["status", "restart", "stop"] {
        kvd(&[command]).ends_with(0);
    }
}

#[test]
fn who_forgets_the_data_directory_is_told_of_the_one_that_make_run_uses() {
    let place = Place::new();
    place.start().ready();
    for command in ["status", "stop"] {
        let outcome = Outcome::of(place.bare_command(&[command, "--data-dir", "elsewhere"]).output().unwrap());
        let expected = format!(
            "kvd is not running with the data directory {}\n\
             another (pid {}) is running with ./data, and found by --data-dir ./data\n",
            place.dir.path().canonicalize().unwrap().join("elsewhere").display(),
            place.pid().as_raw_nonzero()
        );
        assert_eq!(outcome.stdout, expected);
    }
    place.kvd(&["status"]).ends_with(0);
}

#[test]
fn a_data_directory_has_one_server() {
    let place = Place::new();
    place.start().ready();
    let pid = place.pid();
    let second = place.start().ends_with(1);
    let says = format!("kvd is already running with the data directory {} (pid", place.data().display());
    assert!(second.stderr.contains(&says), "{}", second.stderr);
    let third = place.kvd(&["serve", "--listen", "127.0.0.1:0"]).ends_with(1);
    assert!(third.stderr.contains(&says), "{}", third.stderr);
    assert_eq!((place.pid(), place.kvd(&["status"]).code), (pid, Some(0)));
}

#[test]
fn a_server_is_found_also_when_its_files_are_gone() {
    let place = Place::new();
    let pid = place.start().ready()["pid"].to_string();
    fs::remove_file(place.data().join("kvd.pid")).unwrap();
    place.kvd(&["status"]).ends_with(0);
    for command in ["start", "serve"] {
        let refused = place.kvd(&[command, "--listen", "127.0.0.1:0"]).ends_with(1);
        assert!(refused.stderr.contains(&format!("(pid {pid})")), "{}", refused.stderr);
    }
    place.kvd(&["restart"]).ends_with(0);

    let pid = place.pid().as_raw_nonzero();
    fs::remove_dir_all(place.data()).unwrap();
    let status = place.kvd(&["status"]).ends_with(4);
    assert!(status.stdout.starts_with(&format!("kvd is running (pid {pid}), but its files were removed")));
    let second = place.start().ends_with(1);
    assert!(second.stderr.contains(&format!("(pid {pid})")), "{}", second.stderr);
    let kept = place.kvd(&["stop"]).ends_with(1);
    assert!(kept.stderr.contains("`kvd stop --force --data-dir "), "{}", kept.stderr);
    place.kvd(&["stop", "--force"]).ends_with(0);
    place.start().ready();
}

#[test]
fn who_finds_an_address_in_use_is_told_which_kvd_has_it() {
    let (first, second) = (Place::new(), Place::new());
    let ready = first.start().ready();
    let refused = second.kvd(&["start", "--listen", ready["listen"][0].as_str().unwrap()]).ends_with(1);
    let dir = first.data().display().to_string();
    let says = format!("(pid {}): `kvd stop --data-dir {dir}` ends it", ready["pid"]);
    assert!(refused.stderr.contains(&says), "{}", refused.stderr);
}

#[test]
fn of_servers_started_at_once_exactly_one_comes_up() {
    let place = Place::new();
    let start = || {
        let mut command = place.command(&["start", "--listen", "127.0.0.1:0"]);
        command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
    };
    let mut starting: Vec<_> = std::iter::repeat_with(start).take(8).collect();
    let up = starting.iter_mut().filter_map(|start| wait_for_exit(start).success().then_some(())).count();
    assert_eq!(up, 1);
    place.kvd(&["status"]).ends_with(0);
}

#[test]
fn what_a_killed_server_left_behind_is_no_obstacle() {
    let place = Place::new();
    place.start().ready();
    let killed = place.pid();
    kill(killed);
    place.kvd(&["status"]).ends_with(3);
    place.kvd(&["stop"]).ends_with(0);
    assert!(place.data().join("kvd.pid").exists());
    place.start().ready();
    assert_ne!(place.pid(), killed);
}

#[test]
fn a_pid_file_that_nobody_holds_gets_nobody_killed() {
    let place = Place::new();
    fs::create_dir(place.data()).unwrap();
    let mut innocent = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
    fs::write(place.data().join("kvd.pid"), format!("{}\n", innocent.id())).unwrap();
    let stop = place.kvd(&["stop"]).ends_with(0);
    assert!(stop.stdout.starts_with("kvd is not running"), "{}", stop.stdout);
    assert_eq!(innocent.try_wait().unwrap(), None);
    drop(innocent.stdin.take());
    assert!(wait_for_exit(&mut innocent).success());
}

#[test]
fn a_directory_that_is_moved_keeps_its_server_and_leaves_the_next_one_alone() {
    let place = Place::new();
    place.start().ready();
    let moved = place.dir.path().join("moved here");
    fs::rename(place.data(), &moved).unwrap();
    let on_moved = |command| {
        let output = place.bare_command(&[command, "--data-dir", moved.to_str().unwrap()]).output().unwrap();
        Outcome::of(output)
    };
    on_moved("status").ends_with(0);
    let refused = on_moved("restart").ends_with(1);
    let typed = format!("`kvd stop --data-dir '{}'`", moved.canonicalize().unwrap().display());
    assert!(refused.stderr.contains("nothing was done") && refused.stderr.contains(&typed), "{}", refused.stderr);
    let next = place.start().ready();
    on_moved("stop").ends_with(0);
    assert_eq!(next["pid"], place.pid().as_raw_nonzero().get());
    place.kvd(&["status"]).ends_with(0);
}

#[test]
fn no_store_is_begun_beside_one_that_is_there_unless_somebody_says_where() {
    let place = Place::new();
    place.start().ready();
    place.kvd(&["stop"]).ends_with(0);
    let kvd = |args: &[&str]| Outcome::of(place.bare_command(args).output().unwrap());
    let other = ["--listen", "127.0.0.1:0", "--data-dir", "other"];
    assert_eq!(kvd(&[&["start"], &other[..]].concat()).ends_with(0).stderr, "", "they know where");
    kvd(&["stop", "--data-dir", "other"]).ends_with(0);
    if rustix::process::geteuid().is_root() {
        return not_tested("a start without a directory, which for root is one of the machine's");
    }
    let refused = kvd(&["start", "--listen", "127.0.0.1:0"]).ends_with(1);
    assert!(refused.stderr.contains("add --data-dir ./data to serve"), "{}", refused.stderr);
}

#[test]
fn a_server_without_durability_has_its_files_in_the_runtime_directory() {
    let place = Place::new();
    let run = place.dir.path().join("run");
    let kvd = |args: &[&str]| {
        let mut command = place.bare_command(args);
        Outcome::of(command.env("XDG_RUNTIME_DIR", &run).arg("--in-memory").output().unwrap())
    };
    kvd(&["start", "--listen", "127.0.0.1:0"]).ends_with(0);
    assert!(run.join("kvd/kvd.pid").is_file() && run.join("kvd/kvd.log").is_file());
    let elsewhere = place.kvd(&["status"]).code;
    kvd(&["stop"]).ends_with(0);
    assert_eq!(elsewhere, Some(3));
}
