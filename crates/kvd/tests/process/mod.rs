//! Tests the lifecycle of the server process: start, readiness, startup errors, reload, stop and restart.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use kvd_testkit::{Launch, RawConnection, Server, on_terminal};
use rustix::process::{Signal, getsid, kill_process};
use serde_json::Value;

mod advice;
mod descriptors;
mod discovery;
mod live_settings;
mod options;
mod restart;
mod safeguards;
mod sandbox;
mod side_by_side;
mod throwaway;
mod tilde;

use sandbox::{Outcome, Sandbox, kill};

#[test]
fn invalid_configuration_file_does_not_prevent_stop() {
    let sandbox = Sandbox::new();
    let ready = sandbox.start().ready();
    let file = sandbox.dir.path().join("kvd.toml");
    fs::write(&file, "[history]\nfoo = 1\n").unwrap();

    let mut by_address = sandbox.bare_command(&["status", "--listen", ready["listen"][0].as_str().unwrap()]);
    let found = Outcome::of(by_address.env("KVD_CONFIG", &file).output().unwrap()).exits_with(0);
    assert!(found.stderr.contains("foo") && found.stdout.contains(&ready["pid"].to_string()), "{}", found.stderr);

    let lost = Outcome::of(sandbox.bare_command(&["stop"]).env("KVD_CONFIG", &file).output().unwrap()).exits_with(2);
    assert!(lost.stderr.contains("foo") && lost.stderr.contains("--listen or --data-dir"), "{}", lost.stderr);

    for command in ["status", "stop"] {
        let found = Outcome::of(sandbox.command(&[command]).env("KVD_CONFIG", &file).output().unwrap()).exits_with(0);
        assert!(found.stderr.contains("foo"), "{}", found.stderr);
    }
}

#[test]
fn start_and_status_print_the_address_of_the_console_if_it_is_enabled() {
    let sandbox = Sandbox::new();
    let started = sandbox.kvd(&["start", "--listen", "127.0.0.1:0"]).exits_with(0);
    let url = started.stdout.split([' ', ',']).find(|word| word.starts_with("http://")).unwrap();
    assert!(started.stderr.contains(&format!("web console: {url}/ui/\n")), "{}", started.stderr);
    assert!(sandbox.kvd(&["status"]).exits_with(0).stdout.contains(&format!("web console     {url}/ui/\n")));
    sandbox.kvd(&["stop"]).exits_with(0);

    let disabled = sandbox.kvd(&["start", "--listen", "127.0.0.1:0", "--set", "http.console=false"]).exits_with(0);
    assert!(!disabled.stderr.contains("web console"), "{}", disabled.stderr);
    sandbox.kvd(&["stop"]).exits_with(0);
}

#[test]
fn start_suggests_a_worker_count_only_when_it_would_help() {
    let sandbox = Sandbox::new();
    let start = |workers: &str| {
        let started = sandbox.kvd(&["start", "--listen", "127.0.0.1:0", "--workers", workers]).exits_with(0);
        assert_eq!(started.stdout.lines().count(), 1, "programs read one line");
        sandbox.kvd(&["stop"]).exits_with(0);
        started.stderr
    };

    let cores = std::thread::available_parallelism().unwrap().get();
    let stderr = start(&(cores + 1).to_string());
    assert!(stderr.contains(&format!("with `--workers {cores}`")), "{stderr}");
    assert!(!start(&cores.to_string()).contains("workers"));
}

#[test]
fn an_idle_connection_takes_few_kilobytes() {
    const COUNT: usize = 400;
    // With transparent huge pages, resident memory would grow in steps of 2 MiB.
    let mut launch = Launch::with(&["--workers", "1"]);
    launch.env.push(("_RJEM_MALLOC_CONF".into(), "thp:never".into()));
    let server = Server::launched(launch);

    let resident_bytes = || {
        let status = fs::read_to_string(format!("/proc/{}/status", server.pid())).unwrap();
        let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next());
        kib.unwrap().parse::<usize>().unwrap() << 10
    };

    let mut connections = Vec::new();
    let resp = (server.resp_address(), &b"PING\r\n"[..], 7_500);
    for (address, request, bytes_max) in
        [resp, (server.address(), b"GET /v1/keys/a HTTP/1.1\r\nHost: localhost\r\n\r\n", 4_500)]
    {
        let mut ask = || {
            let mut connection = TcpStream::connect(address).unwrap();
            connection.write_all(request).unwrap();
            connection.read_exact(&mut [0]).unwrap();
            connections.push(connection);
        };

        ask();
        let before = resident_bytes();
        for _ in 0..COUNT {
            ask();
        }
        let bytes_each = resident_bytes().saturating_sub(before) / COUNT;
        assert!(
            bytes_each <= bytes_max,
            "{bytes_each} bytes per connection after the request {}",
            request.escape_ascii()
        );
    }
}

#[test]
fn start_waits_for_readiness_and_stop_waits_for_exit() {
    let sandbox = Sandbox::new();
    let ready = sandbox.start().ready();
    assert_eq!(ready["pid"], sandbox.pid().as_raw_nonzero().get());
    assert_eq!((&ready["policy"], &ready["keys"]), (&Value::from("interval"), &Value::from(0)));
    assert_eq!(ready["data_dir"], sandbox.data().to_str().unwrap());
    let address = ready["listen"][0].as_str().unwrap();
    let resp = ready["resp"][0].as_str().unwrap();
    let mut connection = RawConnection::open(address.parse().unwrap());
    connection.send(b"GET /readyz HTTP/1.1\r\nHost: localhost\r\n\r\n");
    assert_eq!(connection.read_response().status, 200);

    let status = sandbox.kvd(&["status"]).exits_with(0);
    for part in
        ["kvd is ready\n", &format!("http://{address} redis://{resp}\n"), "data/kvd.log\n", "interval\n", "uptime"]
    {
        assert!(status.stdout.contains(part), "{part:?} is not in {}", status.stdout);
    }

    sandbox.kvd(&["stop"]).exits_with(0);
    let status = sandbox.kvd(&["status"]).exits_with(3);
    assert!(status.stdout.starts_with("kvd is not running with the data directory /"), "{}", status.stdout);
    assert!(
        status.stdout.ends_with("pass the --data-dir or --config that it was started with, or its --listen address\n"),
        "{}",
        status.stdout
    );
    assert!(!sandbox.data().join("kvd.pid").exists() && !sandbox.data().join("kvd.ready").exists());
    sandbox.kvd(&["stop"]).exits_with(0);
}

#[test]
fn daemon_is_detached_and_its_files_are_private() {
    let sandbox = Sandbox::new();
    sandbox.start().ready();
    let pid = sandbox.pid();
    assert_eq!(getsid(Some(pid)).unwrap(), pid);
    assert_eq!(fs::read_link(format!("/proc/{}/cwd", pid.as_raw_nonzero())).unwrap().to_str(), Some("/"));
    let mode = |path: PathBuf| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(sandbox.data()), mode(sandbox.data().join("kvd.log"))), (0o700, 0o600));
}

#[test]
fn a_failed_start_shows_what_this_server_logged_and_nothing_older() {
    let sandbox = Sandbox::new();
    fs::create_dir(sandbox.data()).unwrap();
    fs::write(sandbox.data().join("kvd.log"), "of an earlier life\n").unwrap();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();

    let failed = sandbox.kvd(&["start", "--listen", &address]).exits_with(1);
    assert_eq!(failed.stdout, "");
    assert!(failed.stderr.contains(&address) && failed.stderr.contains("in use"), "{}", failed.stderr);
    assert!(failed.stderr.contains("data/kvd.log") && !failed.stderr.contains("earlier life"), "{}", failed.stderr);

    sandbox.kvd(&["status"]).exits_with(3);
    sandbox.start().ready();
}

#[test]
fn restart_reuses_the_flags_and_rereads_the_configuration_file() {
    let sandbox = Sandbox::new();
    let file = sandbox.dir.path().join("kvd.toml");
    fs::write(&file, "").unwrap();
    let flags =
        ["--listen", "127.0.0.1:0", "--listen", "unix:kvd.sock", "--config", "kvd.toml", "--log-format", "json"];
    let before = sandbox.kvd(&[&["start"], &flags[..]].concat()).ready();
    let mut connection = RawConnection::open(before["listen"][0].as_str().unwrap().parse().unwrap());
    connection.send(b"PUT /v1/keys/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n");
    assert_eq!(connection.read_response().status, 201);

    // Restart from another directory and without the original environment variables.
    let restart = || {
        let mut command = sandbox.bare_command(&["restart", "--data-dir", sandbox.data().to_str().unwrap()]);
        Outcome::of(command.current_dir("/").env_remove("KVD_RESP__LISTEN").output().unwrap())
    };

    fs::write(&file, "[server]\nworkers = 0\n").unwrap();
    let refused = restart().exits_with(2);
    let advice = format!("kvd was not restarted (pid {})", before["pid"]);
    assert!(refused.stderr.contains(&advice) && refused.stderr.contains("(kvd.toml:2:1)"), "{}", refused.stderr);
    assert_eq!(before["pid"], sandbox.pid().as_raw_nonzero().get());

    fs::write(&file, "[storage]\nfsync = \"always\"\n").unwrap();
    let restarted = restart().exits_with(0);
    let (stopped, ready) = restarted.stdout.trim_end().split_once('\n').unwrap();
    assert_eq!(stopped, format!("kvd has stopped (pid {})", before["pid"]));
    let ready: Value = serde_json::from_str(ready).unwrap();
    assert_eq!((&ready["listen"][1], &ready["data_dir"]), (&before["listen"][1], &before["data_dir"]));
    assert_eq!((&ready["policy"], &ready["keys"]), (&"always".into(), &1.into()));
    assert_ne!(ready["pid"], before["pid"]);

    // A killed server can be restarted too, because its command line is recorded on disk.
    kill(sandbox.pid());
    let again = restart().exits_with(0);
    let (notice, ready) = again.stdout.trim_end().split_once('\n').unwrap();
    assert!(notice.starts_with("kvd was not running: starting it"), "{notice}");
    let ready: Value = serde_json::from_str(ready).unwrap();
    assert_eq!((&ready["listen"][1], &ready["policy"]), (&before["listen"][1], &"always".into()));
}

#[test]
fn start_reload_and_restart_warn_about_a_duration_in_months() {
    let sandbox = Sandbox::new();
    let write =
        |ttl: &str| fs::write(sandbox.dir.path().join("kvd.toml"), format!("expiry.default_ttl = '{ttl}'")).unwrap();
    let log = || fs::read_to_string(sandbox.data().join("kvd.log")).unwrap();

    for (ttl, command) in [
        ("30M", &["start", "--listen", "127.0.0.1:0", "--config", "kvd.toml"][..]),
        ("31M", &["reload"]),
        ("32M", &["restart"]),
    ] {
        write(ttl);
        let stderr = sandbox.kvd(command).exits_with(0).stderr;
        assert!(stderr.contains(&format!("M means months, so \"{ttl}\"")), "{command:?}: {stderr}");
        assert!(log().contains(&format!("\"{ttl}\" is about")), "{command:?}: {}", log());
    }

    assert!(sandbox.kvd(&["rewind", "--to-time", "1M", "-f", "out"]).stderr.contains("M means months"));
    assert!(sandbox.kvd(&["stop", "--timeout", "1M"]).exits_with(0).stderr.contains("M means months"));
}

#[test]
fn only_background_servers_can_be_restarted() {
    let sandbox = Sandbox::new();
    let nothing = sandbox.kvd(&["restart"]).exits_with(1);
    assert!(nothing.stderr.contains("kvd is not running with") && nothing.stderr.contains("`kvd start --data-dir /"));

    let server = Server::start();
    let foreground =
        sandbox.bare_command(&["restart", "--data-dir", server.data_dir().to_str().unwrap()]).output().unwrap();
    let foreground = Outcome::of(foreground).exits_with(1);
    assert!(foreground.stderr.contains("runs in the foreground"), "{}", foreground.stderr);
    drop(RawConnection::open(server.address()));
}

#[test]
fn reload_reopens_a_rotated_log() {
    let sandbox = Sandbox::new();
    sandbox.start().ready();

    let log = sandbox.data().join("kvd.log");
    let moved = sandbox.data().join("kvd.log.1");
    fs::rename(&log, &moved).unwrap();
    let before = fs::read(&moved).unwrap();

    let reloaded = sandbox.kvd(&["reload"]).exits_with(0);
    assert_eq!(reloaded.stdout, "the configuration was reloaded, and all settings are in effect\n");
    assert!(fs::read_to_string(&log).unwrap().contains("reloaded the configuration"));
    assert_eq!(fs::read(&moved).unwrap(), before);

    sandbox.kvd(&["stop"]).exits_with(0);
    sandbox.kvd(&["reload"]).exits_with(1);
}

#[test]
fn a_wrong_configuration_starts_nothing() {
    let sandbox = Sandbox::new();
    sandbox.kvd(&["start", "--set", "limits.value_bytes_max=-1"]).exits_with(2);
    sandbox.kvd(&["serve", "--listen", "0.0.0.0:0"]).exits_with(2);
    assert!(!sandbox.data().exists());
}

#[test]
fn server_without_a_ready_file_is_not_ready() {
    let sandbox = Sandbox::new();
    sandbox.start().ready();
    fs::remove_file(sandbox.data().join("kvd.ready")).unwrap();
    let status = sandbox.kvd(&["status"]).exits_with(4);
    assert!(status.stdout.starts_with("kvd is starting with the data directory "), "{}", status.stdout);
}

#[test]
fn stop_times_out_with_advice() {
    let sandbox = Sandbox::new();
    sandbox.start().ready();
    let pid = sandbox.pid();

    kill_process(pid, Signal::STOP).unwrap();
    let late = sandbox.kvd(&["stop", "--timeout", "50ms"]).exits_with(1);
    let advice = format!("process {} did not exit within 50ms", pid.as_raw_nonzero());
    assert!(late.stderr.contains(&advice) && late.stderr.contains("kill -9"), "{}", late.stderr);

    kill_process(pid, Signal::CONT).unwrap();
    sandbox.kvd(&["stop"]).exits_with(0);
}

#[test]
fn signal_shuts_down_a_foreground_server_cleanly() {
    for signal in [Signal::TERM, Signal::INT] {
        let mut server = Server::start();
        server.signal(signal);
        let status = server.wait();
        assert_eq!((status.code(), server.further_output()), (Some(0), String::new()));
        let files =
            fs::read_dir(server.data_dir()).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
        let mut files: Vec<String> = files.collect();
        files.sort();
        assert_eq!(files, ["00000000000000000001.journal", "journal.lock", "kvd.last", "timelines"]);
    }
}

#[test]
fn startup_line_shows_the_durability_policy() {
    let server = Server::start_with(&["--in-memory"]);
    assert!(!server.data_dir().join("journal.lock").exists());

    let sandbox = Sandbox::new();
    let start = |more: &str| sandbox.kvd(&["start", "--listen", "127.0.0.1:0", more]).exits_with(0);
    let line = format!("data directory {}, policy in-memory (data is lost when it stops)", sandbox.data().display());
    assert!(start("--in-memory").stdout.contains(&line));
    sandbox.kvd(&["stop"]).exits_with(0);

    let started = start("--fsync=always");
    let line = format!("data directory {}, policy always (0 keys loaded)", sandbox.data().display());
    assert!(
        started.stdout.starts_with(concat!("kvd ", env!("CARGO_PKG_VERSION"), " is ready: http://127.0.0.1:")),
        "{}",
        started.stdout
    );
    assert!(started.stdout.contains(&line), "{}", started.stdout);
    sandbox.kvd(&["stop"]).exits_with(0);

    let started = start("--in-memory");
    let line = "(data is lost when it stops; the existing store in that directory was neither loaded nor changed)";
    assert!(started.stdout.contains(line), "{}", started.stdout);
    // The directory has only this server, so `--data-dir` is enough to find it.
    assert!(sandbox.kvd(&["stop"]).exits_with(0).stdout.starts_with("kvd has stopped"));
}

/// Creates a stopped store with a snapshot that contains one key.
fn with_a_snapshot(sandbox: &Sandbox) {
    let ready = sandbox.start().ready();
    let ask = |line: &str| {
        let mut connection = RawConnection::open(ready["listen"][0].as_str().unwrap().parse().unwrap());
        connection.send(format!("{line} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n").as_bytes());
        connection.read_response()
    };

    assert_eq!(ask("PUT /v1/keys/a").status, 201);
    assert_eq!(ask("POST /v1/admin/snapshot?wait=true").status, 204);
    sandbox.kvd(&["stop"]).exits_with(0);
}

#[test]
fn startup_line_reports_repairs() {
    let sandbox = Sandbox::new();
    with_a_snapshot(&sandbox);

    let snapshot = sandbox.data().join("00000000000000000001.snapshot");
    let mut bytes = fs::read(&snapshot).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(&snapshot, bytes).unwrap();

    let ready = sandbox.start().ready();
    assert_eq!(ready["mended"][0], "00000000000000000001.snapshot is damaged, but no data is lost");
    sandbox.kvd(&["stop"]).exits_with(0);

    let again = sandbox.kvd(&["start", "--listen", "127.0.0.1:0"]).exits_with(0).stdout;
    assert!(again.contains("(1 key loaded; 00000000000000000001.snapshot is damaged, but no data is lost)"), "{again}");
}

#[test]
fn loading_progress_is_shown_only_on_a_terminal() {
    let sandbox = Sandbox::new();
    with_a_snapshot(&sandbox);
    let start = || sandbox.command(&["start", "--listen", "127.0.0.1:0"]);

    let piped = Outcome::of(start().output().unwrap()).exits_with(0);
    assert!(
        piped.stdout.starts_with(concat!("kvd ", env!("CARGO_PKG_VERSION"), " is ready"))
            && piped.stdout.lines().count() == 1,
        "{}",
        piped.stdout
    );
    assert!(piped.stderr.lines().all(|line| line.starts_with("web console: ")), "{}", piped.stderr);
    sandbox.kvd(&["stop"]).exits_with(0);

    let shown = on_terminal(start());
    let (loading, ready) = shown.rsplit_once("\r\x1b[K").expect("the progress line is erased");
    assert_eq!(loading, "\r\x1b[Kloading: 1 keys of the snapshot (100%)");
    assert!(
        ready.starts_with(concat!("kvd ", env!("CARGO_PKG_VERSION"), " is ready")) && ready.lines().count() == 2,
        "{ready}"
    );
}

#[test]
fn after_a_crash_it_can_be_started_again() {
    let mut server = Server::start();
    let first = server.pid();
    server.kill();
    server.restart();
    assert_ne!(server.pid(), first);
    assert!(server.stop().success());
}
