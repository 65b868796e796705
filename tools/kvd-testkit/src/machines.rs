//! Simulates several machines on one host with Linux namespaces. Each machine has its own IP address, processes, /etc,
//! /run and /var/lib. A bridge connects the machines and the test. Everything is removed when the test process exits.

use std::env;
use std::fs::{self, File, Permissions};
use std::io::{self, BufRead, BufReader};
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tempfile::TempDir;

use crate::mount::not_tested;
use crate::server::find_binary;

/// The environment variable that marks a process as running inside the test network.
const INSIDE: &str = "KVD_TEST_NETWORK";

/// The directories that are private to each machine.
const OWN: [&str; 3] = ["etc", "run", "var/lib"];

/// The home and working directory of scripts on a machine.
const HOME: &str = "/var/lib/user";

/// A stand-in for `scp` that copies directly from another machine's directories.
const SCP: &str = r#"#!/bin/sh
set -e
[ "$#" = 3 ] && [ "$1" = -r ]
exec cp -r "$KVD_TEST_MACHINES/${2%%:*}${2#*:}" "$3"
"#;

/// A private network that connects the test and its machines.
#[derive(Debug)]
pub struct Network(TempDir);

#[derive(Debug)]
pub struct Machine {
    /// The process that holds the namespaces. It exits when its stdin closes, which kills all processes on the machine.
    keeper: Child,
    address: Ipv4Addr,
    /// The host directory that backs the machine's private directories.
    dir: PathBuf,
    all: PathBuf,
}

impl Network {
    /// Reruns the calling test, `name`, in a child process with a private network. Returns the network in the child and
    /// `None` in the parent.
    ///
    /// Panics if the child fails. Calls [`not_tested`] if the system does not allow the namespaces.
    pub fn enter(name: &str) -> Option<Network> {
        if env::var_os(INSIDE).is_some() {
            return Some(Network::new());
        }

        match again_inside() {
            Ok(mut test) => {
                let run = test
                    .args(["--exact", name, "--include-ignored", "--nocapture"])
                    .output()
                    .expect("the test binary can be run");
                assert!(run.status.success(), "{}", output_text(&run));
                assert!(output_text(&run).contains(" 1 passed;"), "expected the full name of this test, found {name}");
            }
            Err(refusals) => not_tested(&format!("{name}: cannot create a network namespace: {refusals}")),
        }
        None
    }

    /// Reruns the current program with the same arguments in a private network. The child gets the network. The parent
    /// gets `Err` with the child's exit status, or with the reason why it could not start.
    pub fn enter_program() -> Result<Network, io::Result<ExitStatus>> {
        if env::var_os(INSIDE).is_some() {
            return Ok(Network::new());
        }
        Err(again_inside()
            .map_err(io::Error::other)
            .and_then(|mut program| program.args(env::args_os().skip(1)).status()))
    }

    fn new() -> Network {
        let network = Network(tempfile::tempdir().expect("a temporary directory can be made"));
        let scp = network.0.path().join("scp");
        fs::write(&scp, SCP).expect("a file can be written");
        fs::set_permissions(&scp, Permissions::from_mode(0o755)).expect("its mode can be set");

        // Set a fixed MAC address. Otherwise the bridge changes its address when links are added or removed, and ARP
        // caches go stale.
        let script = "ip link add name switch address 02:00:00:00:00:fe type bridge &&
            ip address add 10.0.0.254/24 dev switch &&
            ip link set dev switch up && ip link set dev lo up";
        succeeds(Command::new("sh").args(["-c", script]));
        network
    }

    /// Runs a script in the network's namespace, outside all machines, and panics if it fails. `$DIR` is a scratch
    /// directory.
    pub fn run(&self, script: &str) -> String {
        succeeds(Command::new("sh").args(["-c", script]).env("DIR", self.0.path()))
    }

    /// Creates a machine with the address 10.0.0.NUMBER.
    pub fn machine(&self, number: u8) -> Machine {
        let address = Ipv4Addr::new(10, 0, 0, number);
        let all = self.0.path().to_owned();
        let dir = self.0.path().join(address.to_string());
        for name in OWN.iter().chain(&[HOME.trim_start_matches('/')]) {
            fs::create_dir_all(dir.join(name)).expect("a directory can be made");
        }

        let script = r#"for name in "$@"; do mount --bind "$name" "/$name" || exit; done; echo made && exec cat"#;
        let mut command = Command::new("unshare");
        command.args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c", script, "sh"]);
        command.args(OWN).current_dir(&dir).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut keeper = command.spawn().expect("unshare can be run");

        let mut line = String::new();
        let stdout = keeper.stdout.take().expect("stdout is piped");
        BufReader::new(stdout).read_line(&mut line).expect("its output can be read");
        assert_eq!(line, "made\n", "cannot mount the machine's directories");
        let machine = Machine { keeper, address, dir, all };

        let pid = machine.keeper.id();
        let cable = format!("cable{number}");
        let script = format!(
            "ip link add name {cable} type veth peer name eth0 netns {pid} && ip link set dev {cable} master switch up"
        );
        succeeds(Command::new("sh").args(["-c", &script]));
        machine
            .run(&format!("ip address add {address}/24 dev eth0 && ip link set dev eth0 up && ip link set dev lo up"));
        machine
    }
}

/// Returns a command that runs this program in new namespaces, or the reason why the system does not allow them.
fn again_inside() -> Result<Command, String> {
    let unshare = |way: &[&str]| {
        let mut command = Command::new("unshare");
        command.args(way).args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]);
        command.stdin(Stdio::null());
        command
    };

    // Some containers allow only user namespaces, and others allow only root's network namespaces, so try both.
    let ways: [&[&str]; 2] = [&["--user", "--map-root-user"], &[]];
    let mut refusals = String::new();
    for way in ways {
        match unshare(way).args(["ip", "link", "add", "name", "switch", "type", "bridge"]).output() {
            Ok(Output { status, .. }) if status.success() => {
                let mut again = unshare(way);
                again.arg(env::current_exe().expect("the current executable has a path")).env(INSIDE, "1");
                return Ok(again);
            }
            Ok(refusal) => refusals += &output_text(&refusal),
            Err(error) => refusals += &format!("unshare: {error}\n"),
        }
    }
    Err(refusals)
}

impl Machine {
    pub fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// Returns the host path of a file in one of the machine's private directories. Relative paths start at its home
    /// directory.
    pub fn path(&self, path: &str) -> PathBuf {
        self.dir.join(Path::new(HOME).join(path).strip_prefix("/").expect("the path is absolute"))
    }

    /// Returns the host path of the machine's `/proc`.
    pub fn processes(&self) -> PathBuf {
        ["/proc", &self.keeper.id().to_string(), "root", "proc"].iter().collect()
    }

    /// Runs a script on the machine as root, with the workspace's binaries in `PATH`. Returns its output, and panics if
    /// it fails.
    pub fn run(&self, script: &str) -> String {
        succeeds(&mut self.command(script))
    }

    /// Runs a script that must fail, and returns its output.
    pub fn run_failing(&self, script: &str) -> String {
        let output = self.command(script).output().expect("nsenter can be run");
        assert!(!output.status.success(), "{script}: {}", output_text(&output));
        output_text(&output)
    }

    fn command(&self, script: &str) -> Command {
        let process = format!("/proc/{}", self.keeper.id());
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.keeper.id().to_string(), "--net", "--mount"]);
        command.arg(format!("--pid={process}/ns/pid_for_children"));
        command.args(["bash", "-e", "-c", &format!("cd\n{script}")]).stdin(Stdio::null()).env_clear();
        // A program that tests prebuilt binaries has no kvd beside it.
        let binaries = find_binary("kvd").and_then(|kvd| Some(format!("{}:", kvd.parent()?.display())));
        let path = format!("{}{}:/usr/sbin:/usr/bin:/sbin:/bin", binaries.unwrap_or_default(), self.all.display());
        command.env("PATH", path).env("HOME", HOME).env("KVD_TEST_MACHINES", &self.all);
        command
    }

    /// Calls `connect` in the machine's network namespace. Sockets that it opens remain in that namespace.
    pub fn within<T: Send>(&self, connect: impl FnOnce() -> T + Send) -> T {
        let network = File::open(format!("/proc/{}/ns/net", self.keeper.id())).expect("the machine is running");
        let connecting = || {
            move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network)).expect(
                "root can enter the \
                 namespace",
            );
            connect()
        };
        // Network namespaces are per thread, so use a temporary thread.
        std::thread::scope(|scope| scope.spawn(connecting).join()).expect("`connect` does not panic")
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // These calls fail only if the process has already exited.
        drop(self.keeper.kill());
        drop(self.keeper.wait());
    }
}

fn succeeds(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", output_text(&output));
    output_text(&output)
}

fn output_text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}
