//! Tests configuration reloads and the notifications that the server sends to a service manager. An invalid
//! configuration file must change nothing.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::process::Command;

use kvd_client::blocking::Client;
use kvd_testkit::{Launch, RawConnection, RawResponse, Server};
use rustix::process::Signal;
use serde_json::Value;

/// Sends a request with the given `Host` header, to exercise `http.allowed_hosts`.
fn ask_as(server: &Server, host: &str, line: &str) -> RawResponse {
    let mut connection = RawConnection::open(server.address());
    connection.send(format!("{line} HTTP/1.1\r\nHost: {host}\r\n\r\n").as_bytes());
    connection.read_response()
}

fn client(server: &Server) -> Client {
    Client::new(kvd_client::Client::new(&server.url()).unwrap()).unwrap()
}

/// Starts a server with an empty configuration file. Returns the server, the file's directory and its path.
fn configured() -> (Server, tempfile::TempDir, std::path::PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("kvd.toml");
    fs::write(&file, "").unwrap();
    let server = Server::start_with(&["--config", file.to_str().unwrap()]);
    (server, dir, file)
}

#[test]
fn reload_applies_dynamic_settings_and_lists_the_others() {
    let (server, _dir, file) = configured();
    let reload = || ask_as(&server, "localhost", "POST /v1/admin/reload");
    assert_eq!(ask_as(&server, "kv.example", "GET /v1/info").status, 421);

    fs::write(&file, "[http]\nallowed_hosts = [\"kv.example\"]\n").unwrap();
    assert_eq!((reload().status, ask_as(&server, "kv.example", "GET /v1/info").status), (204, 200));

    fs::write(&file, "[http]\nallowed_hosts = []\n[server]\nworkers = 3\n[limits]\nvalue_bytes_max = 5\n").unwrap();
    let response = reload();
    assert_eq!(
        (response.status, response.text()),
        (200, r#"{"needs_restart":["limits.value_bytes_max","server.workers"]}"#)
    );
    assert_eq!(ask_as(&server, "kv.example", "GET /v1/info").status, 421);
    assert_eq!(reload().status, 200, "a restart is still needed");

    fs::write(&file, "[http]\nallowed_hosts = [\"kv.example\"]\n[server]\nworkers = 0\n").unwrap();
    let refused = reload();
    let problem: Value = serde_json::from_slice(&refused.body).unwrap();
    assert_eq!((refused.status, &problem["code"]), (422, &"bad-configuration".into()));
    let expected = format!("server.workers ({}:4:1): expected at least 1, found 0", file.display());
    assert_eq!(problem["detail"], expected);
    assert!(server.log().contains(&expected), "{}", server.log());
    assert_eq!(
        ask_as(&server, "kv.example", "GET /v1/info").status,
        421,
        "no setting of an invalid file may take \
         effect"
    );
}

#[test]
fn open_connections_are_rechecked_when_allowed_hosts_change() {
    let (server, _dir, file) = configured();
    let reload = |text: &str| {
        fs::write(&file, text).unwrap();
        assert_eq!(ask_as(&server, "localhost", "POST /v1/admin/reload").status, 204);
    };

    reload("http.allowed_hosts = [\"kv.example\"]\n");
    let mut connection = RawConnection::open(server.address());
    let mut get = || {
        connection.send(b"GET /v1/keys/a HTTP/1.1\r\nHost: kv.example\r\n\r\n");
        connection.read_response().status
    };
    assert_eq!([get(), get()], [404, 404]);

    reload("");
    assert_eq!(get(), 421);
}

#[test]
fn a_reload_by_the_service_manager_fails_when_the_configuration_is_refused() {
    let (server, _dir, file) = configured();
    let unit = include_str!("../../../dist/kvd.service");
    let line = unit.lines().find_map(|line| line.strip_prefix("ExecReload=/usr/local/bin/kvd ")).unwrap();
    let reload = || {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kvd"));
        let line = line.replace("$MAINPID", &server.pid().to_string());
        let output = command.args(line.split(' ')).arg("--config").arg(&file).output().unwrap();
        (output.status.code(), String::from_utf8(output.stderr).unwrap())
    };

    assert_eq!(reload(), (Some(0), String::new()));

    // The server is found by its process ID, because the configured directory only applies after a restart.
    fs::write(&file, "[storage]\ndir = \"elsewhere\"\n[http]\nallowed_hosts = [\"kv.example\"]\n").unwrap();
    let (code, messages) = reload();
    assert_eq!(code, Some(0));
    assert!(messages.starts_with("http.allowed_hosts changed"), "{messages}");
    assert!(
        messages.contains("storage.dir has no effect, because the server was started with --data-dir"),
        "{messages}"
    );
    assert_eq!(ask_as(&server, "kv.example", "GET /v1/info").status, 200);

    fs::write(&file, "[server]\nworkers = 0\n").unwrap();
    let (code, reason) = reload();
    assert_eq!(code, Some(2));
    assert!(reason.contains("expected at least 1, found 0"), "{reason}");
}

#[test]
fn the_limit_on_memory_changes_without_a_restart() {
    let (server, _dir, file) = configured();
    let ask = |line: &str, body: &[u8]| {
        let mut connection = RawConnection::open(server.address());
        connection
            .send(format!("{line} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n", body.len()).as_bytes());
        connection.send(body);
        connection.read_response()
    };
    let put = |key: usize| ask(&format!("PUT /v1/keys/{key}"), &[7; 300_000]).status;

    assert!((0..5).all(|key| put(key) == 201));

    fs::write(&file, "memory.max = \"1MiB\"\n").unwrap();
    assert_eq!((ask("POST /v1/admin/reload", b"").status, put(5)), (204, 507));
    let info: Value = serde_json::from_slice(&ask("GET /v1/info", b"").body).unwrap();
    let limits = &info["limits"];
    assert_eq!((&limits["memory_bytes_max"], &limits["inbound_bytes_max"]), (&1_048_576.into(), &1_048_576.into()));

    fs::write(&file, "memory.max = \"4MiB\"\n").unwrap();
    assert_eq!((ask("POST /v1/admin/reload", b"").status, put(5)), (204, 201));
}

#[test]
fn lowered_memory_limit_allows_writes_and_a_restart() {
    let (mut server, _dir, file) = configured();
    let limited = client(&server);
    let lower = |max: &str| {
        fs::write(&file, format!("memory.max = \"{max}\"\n")).unwrap();
        assert_eq!(ask_as(&server, "localhost", "POST /v1/admin/reload").status, 204);
    };

    lower("64MiB");
    // Fill memory with commits retained for watches, and with more keys than the lower limit allows.
    for _ in 0..40 {
        limited.set("often", vec![7; 300_000]).unwrap();
    }
    for key in 0..8 {
        limited.set(format!("{key}"), vec![7; 300_000]).unwrap();
    }

    // This snapshot exceeds the lower limit. It also empties the journal, so that only that limit can cause the next snapshot.
    limited.snapshot().unwrap();
    let overfilled = Some(limited.stats().unwrap().revision);
    lower("2MiB");
    for key in 0..8 {
        limited.delete(format!("{key}")).unwrap();
    }
    limited.set("small", "fits").unwrap();

    // The server takes a snapshot on its own.
    while limited.stats().unwrap().durability.snapshot_revision <= overfilled {}

    // The snapshot can precede the last write, which a kill may lose until the journal has it.
    let last_write = Some(limited.stats().unwrap().revision);
    while limited.stats().unwrap().durability.revision_durable < last_write {}
    server.kill();
    server.restart();
    assert_eq!(client(&server).stats().unwrap().keys, 2);
}

#[test]
fn a_reload_changes_what_is_logged() {
    let (server, _dir, file) = configured();
    let reload = || assert_eq!(ask_as(&server, "localhost", "POST /v1/admin/reload").status, 204);
    let reloads_logged = || server.log().matches("reloaded the configuration").count();

    reload();
    assert_eq!(reloads_logged(), 1);

    fs::write(&file, "log.level = \"error\"\n").unwrap();
    reload();
    assert_eq!(reloads_logged(), 1);

    fs::write(&file, "").unwrap();
    reload();
    assert_eq!(reloads_logged(), 2);
}

#[test]
fn service_manager_is_notified_of_ready_reloading_and_stopping() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("notify");
    let manager = UnixDatagram::bind(&path).unwrap();
    let next_message = || {
        let mut message = [0; 4096];
        let length = manager.recv(&mut message).unwrap();
        String::from_utf8(message[..length].to_vec()).unwrap()
    };

    let env = vec![("NOTIFY_SOCKET".to_owned(), path.to_str().unwrap().to_owned())];
    let mut server = Server::launched(Launch { env, ..Launch::default() });
    assert_eq!(next_message(), "READY=1\nSTATUS=ready\n");

    server.signal(Signal::HUP);
    let reloading = next_message();
    let monotonic_us = reloading.strip_prefix("RELOADING=1\nMONOTONIC_USEC=").expect(&reloading);
    assert!(monotonic_us.trim_end().parse::<u64>().is_ok(), "{reloading}");
    assert_eq!(next_message(), "READY=1\nSTATUS=ready\n");

    assert!(server.stop().success());
    assert!(next_message().starts_with("STOPPING=1\n"));
}
