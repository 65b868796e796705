//! Tests `stats --watch`: it redraws in place on a terminal, prints one line per sample to a pipe, and is terminated by
//! Ctrl-C.

use std::io::{BufRead as _, BufReader};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, Stdio};

use kvd_testkit::{Server, TerminalSession, binary};

fn watch(server: &Server) -> Command {
    // A shell starts background jobs with SIGINT ignored, and kvcli would inherit that from the test process.
    let mut command = Command::new("env");
    command.arg("--default-signal=INT").arg(binary("kvcli")).args(["stats", "--watch=50ms"]);
    command.env_clear().env("KVD_URL", server.url()).env("NO_COLOR", "1");
    command
}

#[test]
fn terminal_output_is_redrawn_in_place() {
    let server = Server::start();
    let mut stats = TerminalSession::start(watch(&server));
    let first = stats.wait_for("uptime");
    assert!(first.starts_with("Data\n") && first.contains("\nKey operations per second\n"), "{first}");

    let second = stats.wait_for("uptime");
    let lines = first.lines().count();
    assert!(second.contains(&format!("\u{1b}[{lines}F\u{1b}[JData\n")), "{second:?}");

    stats.interrupt();
    assert_eq!(stats.finish().0.signal(), Some(2));
}

#[test]
fn piped_output_has_a_header_and_one_line_per_sample() {
    let server = Server::start();
    let mut stats = watch(&server).stdout(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(stats.stdout.take().unwrap()).lines().take(3).map(Result::unwrap);
    let lines: Vec<Vec<String>> = lines.map(|line| line.split('\t').map(str::to_owned).collect()).collect();
    assert_eq!(lines[0][..5], ["keys", "value_bytes", "memory.used", "connections", "ops.get/s"]);
    assert!(lines[1..].iter().all(|line| line.len() == lines[0].len() && line[0] == "0"), "{lines:?}");
    // The pipe is closed now, so kvcli exits successfully.
    assert!(stats.wait().unwrap().success());
}
