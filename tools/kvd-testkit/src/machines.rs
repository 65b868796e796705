//! Several machines on this one, for what crosses a network: each has an address, processes, and /etc, /run and /var/lib of its
//! own. A switch connects them with each other and with the test. All of it is gone with the test's process. Knows nothing of
//! what runs on them.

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
use crate::server::binary;

/// Set where machines can be made.
const INSIDE: &str = "KVD_TEST_NETWORK";

/// What a machine has for itself.
const OWN: [&str; 3] = ["etc", "run", "var/lib"];

/// Where scripts begin there.
const HOME: &str = "/var/lib/user";

/// Copies from another machine, whose directories it knows, in the place of one that asks by the network.
const SCP: &str = r#"#!/bin/sh
set -e
[ "$#" = 3 ] && [ "$1" = -r ]
exec cp -r "$KVD_TEST_MACHINES/${2%%:*}${2#*:}" "$3"
"#;

/// A network, with the test in it.
#[derive(Debug)]
pub struct Network(TempDir);

/// A machine in it.
#[derive(Debug)]
pub struct Machine {
    /// Ends with its input, and all that runs there with it.
    keeper: Child,
    address: Ipv4Addr,
    /// What others see as its directories.
    dir: PathBuf,
    all: PathBuf,
}

impl Network {
    /// Has the test that calls this, `name`, run in a network of its own: in another process, where this gives it. None to the
    /// first process, which has nothing more to do.
    ///
    /// # Panics
    /// When the test has failed there. Where the system allows no such network, that is said ([`not_tested`]).
    pub fn enter(name: &str) -> Option<Network> {
        if env::var_os(INSIDE).is_some() {
            return Some(Network::new());
        }
        match again_inside() {
            Ok(mut test) => {
                let run = test.args(["--exact", name, "--nocapture"]).output().expect("what was run before can be run");
                assert!(run.status.success(), "{}", said(&run));
            }
            Err(refusals) => not_tested(&format!("{name}, for want of a network of its own: {refusals}")),
        }
        None
    }

    /// The same for a program that is no test: it runs again with its arguments.
    ///
    /// # Errors
    /// To the first process: how the other one has ended, or why there is none.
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
        // Without a word on its own address a bridge changes that when a cable comes or goes, and others don't learn of it.
        let script = "ip link add name switch address 02:00:00:00:00:fe type bridge &&
            ip address add 10.0.0.254/24 dev switch &&
            ip link set dev switch up && ip link set dev lo up";
        succeeds(Command::new("sh").args(["-c", script]));
        network
    }

    /// Runs a script in the network itself, beside the machines; `$DIR` is a directory for what it leaves.
    ///
    /// # Panics
    /// When it fails.
    pub fn run(&self, script: &str) -> String {
        succeeds(Command::new("sh").args(["-c", script]).env("DIR", self.0.path()))
    }

    /// A machine with the address 10.0.0.NUMBER.
    ///
    /// # Panics
    /// When the system does not give it.
    pub fn machine(&self, number: u8) -> Machine {
        let address = Ipv4Addr::new(10, 0, 0, number);
        let (all, dir) = (self.0.path().to_owned(), self.0.path().join(address.to_string()));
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
        BufReader::new(stdout).read_line(&mut line).expect("what it says can be read");
        assert_eq!(line, "made\n", "the machine has no directories of its own");
        let machine = Machine { keeper, address, dir, all };
        let (pid, cable) = (machine.keeper.id(), format!("cable{number}"));
        let script = format!(
            "ip link add name {cable} type veth peer name eth0 netns {pid} && ip link set dev {cable} master switch up"
        );
        succeeds(Command::new("sh").args(["-c", &script]));
        machine
            .run(&format!("ip address add {address}/24 dev eth0 && ip link set dev eth0 up && ip link set dev lo up"));
        machine
    }
}

/// A command that runs this program in a network of its own, or why there is none.
fn again_inside() -> Result<Command, String> {
    let unshare = |way: &[&str]| {
        let mut command = Command::new("unshare");
        command.args(way).args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]);
        command.stdin(Stdio::null());
        command
    };
    // Root in a container may have networks where it may have no users of its own, and the other way round.
    let ways: [&[&str]; 2] = [&["--user", "--map-root-user"], &[]];
    let mut refusals = String::new();
    for way in ways {
        match unshare(way).args(["ip", "link", "add", "name", "switch", "type", "bridge"]).output() {
            Ok(Output { status, .. }) if status.success() => {
                let mut again = unshare(way);
                again.arg(env::current_exe().expect("what runs is a file")).env(INSIDE, "1");
                return Ok(again);
            }
            Ok(refusal) => refusals += &said(&refusal),
            Err(error) => refusals += &format!("unshare: {error}\n"),
        }
    }
    Err(refusals)
}

impl Machine {
    /// Where others reach it.
    pub fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// One of its files, as the test reaches it: in a directory that it has for itself, or where scripts begin.
    pub fn path(&self, path: &str) -> PathBuf {
        self.dir.join(Path::new(HOME).join(path).strip_prefix("/").expect("it begins there"))
    }

    /// Its `/proc`, as the test reaches it.
    pub fn processes(&self) -> PathBuf {
        ["/proc", &self.keeper.id().to_string(), "root", "proc"].iter().collect()
    }

    /// Runs a script there, as root. The workspace's binaries are found by their names. Returns what it has said.
    ///
    /// # Panics
    /// When it fails.
    pub fn run(&self, script: &str) -> String {
        succeeds(&mut self.command(script))
    }

    /// The same, where it is expected to fail.
    ///
    /// # Panics
    /// When it succeeds.
    pub fn refuses(&self, script: &str) -> String {
        let output = self.command(script).output().expect("nsenter can be run");
        assert!(!output.status.success(), "{script}: {}", said(&output));
        said(&output)
    }

    fn command(&self, script: &str) -> Command {
        let process = format!("/proc/{}", self.keeper.id());
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.keeper.id().to_string(), "--net", "--mount"]);
        command.arg(format!("--pid={process}/ns/pid_for_children"));
        command.args(["bash", "-e", "-c", &format!("cd\n{script}")]).stdin(Stdio::null()).env_clear();
        let binaries = binary("kvd").parent().map(Path::to_owned).expect("a file is in a directory");
        let path = format!("{}:{}:/usr/sbin:/usr/bin:/sbin:/bin", binaries.display(), self.all.display());
        command.env("PATH", path).env("HOME", HOME).env("KVD_TEST_MACHINES", &self.all);
        command
    }

    /// Calls `connect` in the machine's network. A connection that it opens stays there.
    ///
    /// # Panics
    /// When `connect` does.
    pub fn within<T: Send>(&self, connect: impl FnOnce() -> T + Send) -> T {
        let network = File::open(format!("/proc/{}/ns/net", self.keeper.id())).expect("the machine is there");
        let connecting = || {
            move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network)).expect("root may go there");
            connect()
        };
        // The network is that of a thread.
        std::thread::scope(|scope| scope.spawn(connecting).join()).expect("see above")
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // What can't be killed is gone already.
        drop(self.keeper.kill());
        drop(self.keeper.wait());
    }
}

fn succeeds(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", said(&output));
    said(&output)
}

fn said(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}
