//! Tests interrupted exports: the previous file is kept, no temporary file remains, and the process is terminated by
//! the signal.

use std::fs;
use std::io::{self, Read as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::Command;
use std::thread;

use kvd_testkit::{Server, TerminalSession, binary, wait_for_exit};
use rustix::process::{Pid, Signal, kill_process};

/// The number of response bytes that the proxy forwards. Only the export's response is longer.
const FORWARDED_BYTES: u64 = 100_000;

/// Starts a proxy that stalls in the middle of an export, and returns its URL.
fn stalling_proxy(server: &Server) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let address = server.address();
    thread::spawn(move || {
        let mut open = Vec::new();
        for client in listener.incoming() {
            let mut client = client.unwrap();
            let server = TcpStream::connect(address).unwrap();
            let mut from_client = client.try_clone().unwrap();
            let mut to_server = server.try_clone().unwrap();
            // Keep the connection open, so that the export stalls instead of failing.
            open.push(client.try_clone().unwrap());
            thread::spawn(move || io::copy(&mut from_client, &mut to_server));
            thread::spawn(move || io::copy(&mut server.take(FORWARDED_BYTES), &mut client));
        }
    });
    url
}

fn server_with_a_large_value(directory: &Path) -> Server {
    let server = Server::start();
    fs::write(directory.join("value"), vec![b'x'; 1 << 20]).unwrap();
    let mut set = Command::new(binary("kvcli"));
    set.args(["set", "-F", "large=value", "--url", &server.url()]).current_dir(directory);
    assert!(set.status().unwrap().success());
    fs::remove_file(directory.join("value")).unwrap();
    server
}

fn names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

/// Waits until the export has created its temporary file.
fn wait_until_it_writes(directory: &Path) {
    while names(directory).len() < 2 {
        thread::yield_now();
    }
}

#[test]
fn signal_aborts_an_export_and_keeps_the_previous_file() {
    let directory = tempfile::tempdir().unwrap();
    let server = server_with_a_large_value(directory.path());
    let url = stalling_proxy(&server);
    fs::write(directory.path().join("backup"), "of yesterday").unwrap();

    for signal in [Signal::INT, Signal::TERM, Signal::HUP] {
        let mut export = Command::new(binary("kvcli"));
        export.args(["export", "-f", "backup", "--url", &url]).current_dir(directory.path());
        let mut export = export.spawn().unwrap();

        wait_until_it_writes(directory.path());
        kill_process(Pid::from_child(&export), signal).unwrap();
        assert_eq!(wait_for_exit(&mut export).signal(), Some(signal.as_raw()));

        assert_eq!(names(directory.path()), ["backup"]);
        assert_eq!(fs::read_to_string(directory.path().join("backup")).unwrap(), "of yesterday");
    }
}

#[test]
fn export_under_nohup_ignores_sighup() {
    let directory = tempfile::tempdir().unwrap();
    let server = server_with_a_large_value(directory.path());
    fs::write(directory.path().join("backup"), "of yesterday").unwrap();

    // Start the export with SIGHUP ignored, as `nohup` does.
    let mut export = Command::new("env");
    export.arg("--ignore-signal=HUP").arg(binary("kvcli"));
    export.args(["export", "-f", "backup", "--url", &stalling_proxy(&server)]).current_dir(directory.path());
    let mut export = export.spawn().unwrap();
    wait_until_it_writes(directory.path());

    for signal in [Signal::HUP, Signal::TERM] {
        kill_process(Pid::from_child(&export), signal).unwrap();
    }
    assert_eq!(wait_for_exit(&mut export).signal(), Some(Signal::TERM.as_raw()), "SIGHUP must be ignored");
    assert_eq!(names(directory.path()), ["backup"]);
}

#[test]
fn ctrl_c_in_the_shell_aborts_only_the_export() {
    let directory = tempfile::tempdir().unwrap();
    let home = tempfile::tempdir().unwrap();
    let server = server_with_a_large_value(directory.path());
    fs::write(directory.path().join("backup"), "of yesterday").unwrap();

    let mut shell = Command::new(binary("kvcli"));
    shell.args(["shell", "--url", &stalling_proxy(&server)]).current_dir(directory.path());
    shell.env("HOME", home.path()).env("TERM", "dumb").env_remove("XDG_STATE_HOME");
    let mut shell = TerminalSession::start(shell);

    shell.wait_for("kvd> ");
    shell.type_in("export -f backup\n");
    wait_until_it_writes(directory.path());
    shell.interrupt();
    shell.wait_for("kvd [130]> ");

    assert_eq!(names(directory.path()), ["backup"]);
    shell.type_in("exit\n");
    assert!(shell.finish().0.success());
}
