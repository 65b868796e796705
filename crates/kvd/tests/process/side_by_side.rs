//! Tests several in-memory servers that share a directory. Each is selected by its address, and an ambiguous command
//! lists the servers and does nothing.

use std::process::Command;
use std::{fs, process};

use rustix::process::Pid;
use serde_json::Value;

use crate::process::sandbox::{self, Outcome, Sandbox};

/// Runs `kvd` without `--data-dir`.
fn kvd(sandbox: &Sandbox, args: &[&str]) -> Outcome {
    Outcome::of(command(sandbox, args).output().unwrap())
}

fn command(sandbox: &Sandbox, args: &[&str]) -> Command {
    let mut command = sandbox.bare_command(args);
    command.env("XDG_RUNTIME_DIR", sandbox.dir.path().join("run"));
    command
}

/// Starts an in-memory server, and returns its address and startup line.
fn start(sandbox: &Sandbox) -> (String, Value) {
    // Derive the loopback address from the process ID, so that no other test process reuses it.
    let [_, a, b, c] = process::id().to_be_bytes();
    let address = format!("127.{a}.{b}.{c}:0");
    let ready = kvd(sandbox, &["start", "--in-memory", "--listen", &address, "--log-format", "json"]).ready();
    (ready["listen"][0].as_str().unwrap().to_owned(), ready)
}

/// Kills the server that printed the startup line `ready`.
fn kill(ready: &Value) {
    sandbox::kill(Pid::from_raw(ready["pid"].as_i64().unwrap().try_into().unwrap()).unwrap());
}

/// A guard that stops all servers of a test when dropped.
struct StopGuard<'p>(&'p Sandbox);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        for dir in ["run/kvd", "data"].map(|dir| self.0.dir.path().join(dir)) {
            for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
                let ready = fs::read(entry.path()).ok().and_then(|text| serde_json::from_slice::<Value>(&text).ok());
                let address = ready.and_then(|ready| Some(ready["listen"][0].as_str()?.to_owned()));
                if let Some(address) = address {
                    // Without /proc, kvd finds a server only in the directory that it is given.
                    let mut stop = command(self.0, &["stop", "--force", "--listen", &address]);
                    stop.arg("--data-dir").arg(&dir);
                    drop(stop.output());
                }
            }
        }
    }
}

#[test]
fn each_of_several_is_found_by_its_address() {
    let sandbox = Sandbox::new();
    let _stopped = StopGuard(&sandbox);
    let (first, ready) = start(&sandbox);
    let (second, other) = start(&sandbox);

    let run = sandbox.dir.path().canonicalize().unwrap().join("run/kvd");
    // The first server uses the plain name kvd.pid, which existing programs rely on.
    assert_eq!(fs::read_to_string(run.join("kvd.pid")).unwrap(), format!("{}\n", ready["pid"]));
    assert_eq!((&ready["data_dir"], &other["data_dir"]), (&run.to_str().into(), &run.to_str().into()));
    assert_ne!(ready["log"], other["log"]);

    let status = kvd(&sandbox, &["status", "--in-memory"]).exits_with(0).stdout;
    assert!(status.contains(&first) && status.contains(&second), "{status}");
    for command in ["stop", "restart", "reload"] {
        let refused = kvd(&sandbox, &[command, "--in-memory"]).exits_with(1).stderr;
        for (address, ready) in [(&first, &ready), (&second, &other)] {
            let line = format!("  --listen {address}  (pid {})", ready["pid"]);
            assert!(refused.contains("nothing was done") && refused.contains(&line), "{refused}");
        }
    }

    // The servers are also listed without `--in-memory`.
    let lost = kvd(&sandbox, &["status"]).exits_with(3).stdout;
    assert!(lost.contains(&format!("--listen {first}")) && lost.contains(&format!("--listen {second}")), "{lost}");
    let status = kvd(&sandbox, &["status", "--listen", &second]).exits_with(0).stdout;
    assert!(status.contains(&second) && !status.contains(&first), "{status}");

    assert!(
        kvd(&sandbox, &["reload", "--listen", &second]).exits_with(0).stdout.contains("all settings are in effect")
    );
    kvd(&sandbox, &["stop", "--listen", &second]).exits_with(0);
    assert!(kvd(&sandbox, &["stop", "--listen", &second]).exits_with(0).stdout.contains("no ready kvd"));
    kvd(&sandbox, &["status", "--listen", &second]).exits_with(3);
    // Only one server is left, so no address is needed.
    kvd(&sandbox, &["restart", "--in-memory"]).exits_with(0);
    kvd(&sandbox, &["stop", "--in-memory"]).exits_with(0);
    kvd(&sandbox, &["status", "--in-memory"]).exits_with(3);
}

#[test]
fn configured_address_selects_the_server() {
    let sandbox = Sandbox::new();
    let _stopped = StopGuard(&sandbox);
    let (first, _) = start(&sandbox);
    let (second, _) = start(&sandbox);

    let mut stop = command(&sandbox, &["stop", "--in-memory"]);
    Outcome::of(stop.env("KVD_SERVER__LISTEN", &second).output().unwrap()).exits_with(0);
    kvd(&sandbox, &["status", "--listen", &first]).exits_with(0);
    kvd(&sandbox, &["status", "--listen", &second]).exits_with(3);
}

#[test]
fn in_memory_server_is_not_confused_with_a_running_store() {
    let sandbox = Sandbox::new();
    let _stopped = StopGuard(&sandbox);
    let store = sandbox.start().ready();
    let memory = sandbox.kvd(&["start", "--in-memory", "--listen", "127.0.0.1:0", "--log-format", "json"]).ready();
    let address = memory["listen"][0].as_str().unwrap();

    let refused = sandbox.start().exits_with(1).stderr;
    assert!(refused.contains("kvd is already running"), "{refused}");
    assert!(sandbox.kvd(&["status"]).exits_with(0).stdout.contains(&format!("{}\n", store["pid"])));
    sandbox.kvd(&["stop"]).exits_with(0);
    assert!(sandbox.kvd(&["status", "--in-memory"]).exits_with(0).stdout.contains(address));
}

#[test]
fn in_memory_server_is_not_confused_with_a_stopped_store() {
    let sandbox = Sandbox::new();
    let _stopped = StopGuard(&sandbox);
    sandbox.start().ready();
    let memory = sandbox.kvd(&["start", "--in-memory", "--listen", "127.0.0.1:0", "--log-format", "json"]).ready();
    let address = memory["listen"][0].as_str().unwrap();
    let line = format!("--listen {address}  (pid {})", memory["pid"]);

    sandbox.kvd(&["stop"]).exits_with(0);
    for (command, code) in [("stop", 0), ("status", 3), ("reload", 1)] {
        let Outcome { stdout, stderr, .. } = sandbox.kvd(&[command]).exits_with(code);
        assert!((stdout.clone() + &stderr).contains(&line), "{command}: {stdout}{stderr}");
    }

    let restarted = sandbox.kvd(&["restart"]).exits_with(0).stdout;
    kill(&serde_json::from_str(restarted.lines().last().unwrap()).unwrap());
    assert!(sandbox.kvd(&["stop"]).exits_with(0).stdout.contains(&line));
    assert!(sandbox.kvd(&["restart"]).exits_with(0).stdout.contains("policy"), "the persistent server is restarted");
    let found = sandbox.kvd(&["status", "--in-memory"]).exits_with(0).stdout;
    assert!(found.contains(&format!("{}\n", memory["pid"])), "{found}");

    // Stopping the in-memory server twice must not stop the persistent one.
    sandbox.kvd(&["stop", "--in-memory"]).exits_with(0);
    sandbox.kvd(&["stop", "--in-memory"]).exits_with(0);
    sandbox.kvd(&["status"]).exits_with(0);
}

#[test]
fn in_memory_server_does_not_reuse_the_files_of_a_killed_store() {
    let sandbox = Sandbox::new();
    let _stopped = StopGuard(&sandbox);
    let store = sandbox.start().ready();
    kill(&store);

    sandbox.kvd(&["start", "--in-memory", "--listen", "127.0.0.1:0"]).exits_with(0);
    sandbox.kvd(&["restart"]).exits_with(0);
    assert!(sandbox.kvd(&["status"]).exits_with(0).stdout.contains("interval"));
}

#[test]
fn deleted_pid_file_does_not_prevent_another_start() {
    let sandbox = Sandbox::new();
    let _stopped = StopGuard(&sandbox);
    let (first, _) = start(&sandbox);
    let run = sandbox.dir.path().join("run/kvd");
    fs::remove_file(run.join("kvd.pid")).unwrap();

    let (second, _) = start(&sandbox);
    assert!(run.join("kvd-2.pid").is_file() && !run.join("kvd-3.pid").exists());
    let status = kvd(&sandbox, &["status", "--in-memory"]).exits_with(0).stdout;
    assert!(status.contains(&first) && status.contains(&second), "{status}");
}

#[test]
fn each_killed_server_restarts_with_its_own_settings() {
    let sandbox = Sandbox::new();
    let _stopped = StopGuard(&sandbox);
    let start = |socket: &str| {
        let flags = ["start", "--in-memory", "--listen", socket, "--resp", "off", "--log-format", "json"];
        kvd(&sandbox, &flags).ready()
    };

    let first = start("unix:1.sock");
    let second = start("unix:2.sock");
    kill(&first);
    kill(&second);

    let restart = |more: &[&str]| kvd(&sandbox, &[&["restart", "--in-memory"], more].concat());
    restart(&["--listen", "unix:2.sock"]).exits_with(0);
    let refused = restart(&[]).exits_with(1).stderr;
    assert!(refused.contains("1.sock  (was killed)") && refused.contains("2.sock  (pid "), "{refused}");
    restart(&["--listen", "unix:1.sock"]).exits_with(0);

    for (name, socket) in [("kvd.ready", "1.sock"), ("kvd-2.ready", "2.sock")] {
        let contents = fs::read_to_string(sandbox.dir.path().join("run/kvd").join(name)).unwrap();
        assert!(contents.contains(socket), "{name}: {contents}");
    }
    assert!(!sandbox.dir.path().join("run/kvd/kvd-3.ready").exists());
}

#[test]
fn stop_by_address_fails_if_the_listener_is_not_a_ready_server() {
    let sandbox = Sandbox::new();
    let _stopped = StopGuard(&sandbox);
    let (address, ready) = start(&sandbox);

    // Simulate a server that is still starting.
    fs::remove_file(sandbox.dir.path().join("run/kvd/kvd.ready")).unwrap();
    let stop = |more: &[&str]| kvd(&sandbox, &[&["stop", "--listen", &address], more].concat());

    let refused = stop(&[]).exits_with(1).stderr;
    assert!(refused.contains(&format!("{address} is in use by another program")), "{refused}");
    let refused = stop(&["--in-memory"]).exits_with(1).stderr;
    assert!(refused.contains("kvd is starting") && refused.contains(&format!("(pid {})", ready["pid"])), "{refused}");
    kvd(&sandbox, &["stop", "--in-memory"]).exits_with(0);
    stop(&[]).exits_with(0);
}
