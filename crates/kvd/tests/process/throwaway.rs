//! Runs the documented commands for a throwaway server, exactly as they are printed.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use kvd_testkit::{RawConnection, RespConnection};
use serde_json::Value;

use super::sandbox::{Outcome, Sandbox};

/// Returns the commands below the heading about a throwaway server in the help of `command`.
fn example(sandbox: &Sandbox, command: &str) -> String {
    let help = sandbox.sh(&format!("kvd {command} --help")).exits_with(0).stdout;
    let lines = help.lines().skip_while(|line| !line.starts_with("A throwaway server")).skip(1);
    lines.map_while(|line| line.strip_prefix("  ")).collect::<Vec<_>>().join("\n")
}

#[test]
fn two_background_servers_run_side_by_side_and_leave_nothing_behind() {
    let sandbox = Sandbox::new();
    let example = example(&sandbox, "start");
    assert!(include_str!("../../../../docs/operations.md").contains(&example), "{example}");

    // The second server runs in a subshell while the first is running.
    let report = "kvd status --listen ${KVD_URL#http://} >&2; echo $KVD_URL $REDIS_URL";
    let inner = example.replace("# Run the tests here.", report);
    let script = example.replace("# Run the tests here.", &format!("({inner})\n{report}"));
    let output = sandbox.shell(&script).env_remove("KVD_RESP__LISTEN").env_remove("KVD_CONFIG").output().unwrap();
    let stdout = Outcome::of(output).exits_with(0).stdout;

    let ports = stdout.split_whitespace().filter_map(|url| url.split_once("://127.0.0.1:")?.1.parse::<u16>().ok());
    let ports: std::collections::BTreeSet<u16> = ports.collect();
    assert!(ports.len() == 4 && !ports.contains(&7480) && !ports.contains(&6679), "{stdout}");
    assert_eq!(std::fs::read_dir(sandbox.dir.path()).unwrap().count(), 0);
}

#[test]
fn two_foreground_servers_print_their_own_ports() {
    let sandbox = Sandbox::new();
    let script = format!("exec {}", example(&sandbox, "serve"));
    let mut servers = [(); 2].map(|()| {
        let mut shell = sandbox.shell(&script);
        shell.env_remove("KVD_RESP__LISTEN").stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap()
    });

    let mut replies = Vec::new();
    for server in &mut servers {
        let mut line = String::new();
        BufReader::new(server.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        let ready: Value = serde_json::from_str(&line).unwrap();
        let address = |field: &str| ready[field][0].as_str().unwrap().parse().unwrap();

        let mut rest = RawConnection::open(address("listen"));
        rest.send(b"PUT /v1/keys/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n");
        replies.push((rest.read_response().status, RespConnection::open(address("resp")).run_line("SET b 1")));
    }

    for server in &mut servers {
        server.kill().unwrap();
        server.wait().unwrap();
    }
    assert_eq!(replies, [(201, "OK".to_owned()), (201, "OK".to_owned())]);
}
