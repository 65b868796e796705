//! Tests several in-memory servers that share a directory. Each is selected by its address, and an ambiguous command
//! lists the servers and does nothing.

use std::process::Command;
use std::{fs, process};

use rustix::process::Pid;
use serde_json::Value;

use crate::process::place::{self, Outcome, Sandbox};

/// Runs `kvd` without `--data-dir`.
fn kvd(place: &Sandbox, args: &[&str]) -> Outcome {
    Outcome::of(command(place, args).output().unwrap())
}

fn command(place: &Sandbox, args: &[&str]) -> Command {
    let mut command = place.bare_command(args);
    command.env("XDG_RUNTIME_DIR", place.dir.path().join("run"));
    command
}

/// Starts an in-memory server, and returns its address and startup line.
fn start(place: &Sandbox) -> (String, Value) {
    // Derive the loopback address from the process ID, so that no other test process reuses it.
    let [_, a, b, c] = process::id().to_be_bytes();
    let address = format!("127.{a}.{b}.{c}:0");
    let ready = kvd(place, &["start", "--in-memory", "--listen", &address, "--log-format", "json"]).ready();
    (ready["listen"][0].as_str().unwrap().to_owned(), ready)
}

/// Kills the server that printed the startup line `ready`.
fn kill(ready: &Value) {
    place::kill(Pid::from_raw(ready["pid"].as_i64().unwrap().try_into().unwrap()).unwrap());
}

/// A guard that stops all servers of a test when dropped.
struct StopGuard<'p>(&'p Sandbox);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        for dir in ["run/kvd", "data"].map(|dir| self.0.dir.path().join(dir)) {
            for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
                let ready = fs::read(entry.path()).ok().and_then(|text| serde_json::from_slice::<Value>(&text).ok());
                let address = ready.and_then(|ready| Some(ready["listen"][0].as_str()?.to_owned()));
                if let Some(address) = address {
                    drop(command(self.0, &["stop", "--force", "--listen", &address]).output());
                }
            }
        }
    }
}

#[test]
fn each_of_several_is_found_by_its_address() {
    let place = Sandbox::new();
    let _stopped = StopGuard(&place);
    let ((first, ready), (second, other)) = (start(&place), start(&place));
    let run = place.dir.path().canonicalize().unwrap().join("run/kvd");
    // The first server uses the plain name kvd.pid, which existing programs rely on.
    assert_eq!(fs::read_to_string(run.join("kvd.pid")).unwrap(), format!("{}\n", ready["pid"]));
    assert_eq!((&ready["data_dir"], &other["data_dir"]), (&run.to_str().into(), &run.to_str().into()));
    assert_ne!(ready["log"], other["log"]);

    let status = kvd(&place, &["status", "--in-memory"]).exits_with(0).stdout;
    assert!(status.contains(&first) && status.contains(&second), "{status}");
    for command in ["stop", "restart", "reload"] {
        let refused = kvd(&place, &[command, "--in-memory"]).exits_with(1).stderr;
        for (address, ready) in [(&first, &ready), (&second, &other)] {
            let line = format!("  --listen {address}  (pid {})", ready["pid"]);
            assert!(refused.contains("nothing was done") && refused.contains(&line), "{refused}");
        }
    }
    // The servers are also listed without `--in-memory`.
    let lost = kvd(&place, &["status"]).exits_with(3).stdout;
    assert!(lost.contains(&format!("--listen {first}")) && lost.contains(&format!("--listen {second}")), "{lost}");
    let status = kvd(&place, &["status", "--listen", &second]).exits_with(0).stdout;
    assert!(status.contains(&second) && !status.contains(&first), "{status}");

    assert!(kvd(&place, &["reload", "--listen", &second]).exits_with(0).stdout.contains("all settings are in effect"));
    kvd(&place, &["stop", "--listen", &second]).exits_with(0);
    assert!(kvd(&place, &["stop", "--listen", &second]).exits_with(0).stdout.contains("no ready kvd"));
    kvd(&place, &["status", "--listen", &second]).exits_with(3);
    // Only one server is left, so no address is needed.
    kvd(&place, &["restart", "--in-memory"]).exits_with(0);
    kvd(&place, &["stop", "--in-memory"]).exits_with(0);
    kvd(&place, &["status", "--in-memory"]).exits_with(3);
}

#[test]
fn configured_address_selects_the_server() {
    let place = Sandbox::new();
    let _stopped = StopGuard(&place);
    let ((first, _), (second, _)) = (start(&place), start(&place));
    let mut stop = command(&place, &["stop", "--in-memory"]);
    Outcome::of(stop.env("KVD_SERVER__LISTEN", &second).output().unwrap()).exits_with(0);
    kvd(&place, &["status", "--listen", &first]).exits_with(0);
    kvd(&place, &["status", "--listen", &second]).exits_with(3);
}

#[test]
fn in_memory_server_is_not_confused_with_a_running_store() {
    let place = Sandbox::new();
    let _stopped = StopGuard(&place);
    let store = place.start().ready();
    let memory = place.kvd(&["start", "--in-memory", "--listen", "127.0.0.1:0", "--log-format", "json"]).ready();
    let address = memory["listen"][0].as_str().unwrap();
    let refused = place.start().exits_with(1).stderr;
    assert!(refused.contains("kvd is already running"), "{refused}");
    assert!(place.kvd(&["status"]).exits_with(0).stdout.contains(&format!("{}\n", store["pid"])));
    place.kvd(&["stop"]).exits_with(0);
    assert!(place.kvd(&["status", "--in-memory"]).exits_with(0).stdout.contains(address));
}

#[test]
fn in_memory_server_is_not_confused_with_a_stopped_store() {
    let place = Sandbox::new();
    let _stopped = StopGuard(&place);
    place.start().ready();
    let memory = place.kvd(&["start", "--in-memory", "--listen", "127.0.0.1:0", "--log-format", "json"]).ready();
    let address = memory["listen"][0].as_str().unwrap();
    let line = format!("--listen {address}  (pid {})", memory["pid"]);
    place.kvd(&["stop"]).exits_with(0);
    for (command, code) in [("stop", 0), ("status", 3), ("reload", 1), ("restart", 1)] {
        let Outcome { stdout, stderr, .. } = place.kvd(&[command]).exits_with(code);
        assert!((stdout.clone() + &stderr).contains(&line), "{command}: {stdout}{stderr}");
    }

    kill(&place.start().ready());
    assert!(place.kvd(&["stop"]).exits_with(0).stdout.contains(&line));
    assert!(place.kvd(&["restart"]).exits_with(0).stdout.contains("policy"), "the persistent server is restarted");
    let found = place.kvd(&["status", "--in-memory"]).exits_with(0).stdout;
    assert!(found.contains(&format!("{}\n", memory["pid"])), "{found}");

    // Stopping the in-memory server twice must not stop the persistent one.
    place.kvd(&["stop", "--in-memory"]).exits_with(0);
    place.kvd(&["stop", "--in-memory"]).exits_with(0);
    place.kvd(&["status"]).exits_with(0);
}

#[test]
fn in_memory_server_does_not_reuse_the_files_of_a_killed_store() {
    let place = Sandbox::new();
    let _stopped = StopGuard(&place);
    let store = place.start().ready();
    kill(&store);
    place.kvd(&["start", "--in-memory", "--listen", "127.0.0.1:0"]).exits_with(0);
    place.kvd(&["restart"]).exits_with(0);
    assert!(place.kvd(&["status"]).exits_with(0).stdout.contains("interval"));
}

#[test]
fn deleted_pid_file_does_not_prevent_another_start() {
    let place = Sandbox::new();
    let _stopped = StopGuard(&place);
    let (first, _) = start(&place);
    let run = place.dir.path().join("run/kvd");
    fs::remove_file(run.join("kvd.pid")).unwrap();
    let (second, _) = start(&place);
    assert!(run.join("kvd-2.pid").is_file() && !run.join("kvd-3.pid").exists());
    let status = kvd(&place, &["status", "--in-memory"]).exits_with(0).stdout;
    assert!(status.contains(&first) && status.contains(&second), "{status}");
}

#[test]
fn each_killed_server_restarts_with_its_own_settings() {
    let place = Sandbox::new();
    let _stopped = StopGuard(&place);
    let start = |socket: &str| {
        let flags = ["start", "--in-memory", "--listen", socket, "--resp", "off", "--log-format", "json"];
        kvd(&place, &flags).ready()
    };
    let (first, second) = (start("unix:1.sock"), start("unix:2.sock"));
    kill(&first);
    kill(&second);
    let restart = |more: &[&str]| kvd(&place, &[&["restart", "--in-memory"], more].concat());
    restart(&["--listen", "unix:2.sock"]).exits_with(0);
    let refused = restart(&[]).exits_with(1).stderr;
    assert!(refused.contains("1.sock  (was killed)") && refused.contains("2.sock  (pid "), "{refused}");
    restart(&["--listen", "unix:1.sock"]).exits_with(0);
    for (name, socket) in [("kvd.ready", "1.sock"), ("kvd-2.ready", "2.sock")] {
        let left = fs::read_to_string(place.dir.path().join("run/kvd").join(name)).unwrap();
        assert!(left.contains(socket), "{name}: {left}");
    }
    assert!(!place.dir.path().join("run/kvd/kvd-3.ready").exists());
}

#[test]
fn stop_by_address_fails_if_the_listener_is_not_a_ready_server() {
    let place = Sandbox::new();
    let _stopped = StopGuard(&place);
    let (address, ready) = start(&place);
    // Simulate a server that is still starting.
    fs::remove_file(place.dir.path().join("run/kvd/kvd.ready")).unwrap();
    let stop = |more: &[&str]| kvd(&place, &[&["stop", "--listen", &address], more].concat());
    let refused = stop(&[]).exits_with(1).stderr;
    assert!(refused.contains(&format!("{address} is in use by another program")), "{refused}");
    let refused = stop(&["--in-memory"]).exits_with(1).stderr;
    assert!(refused.contains("kvd is starting") && refused.contains(&format!("(pid {})", ready["pid"])), "{refused}");
    kvd(&place, &["stop", "--in-memory"]).exits_with(0);
    stop(&[]).exits_with(0);
}
