//! `kvd cluster try`: runs a three-member demo cluster on this machine, with one server process per member.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::{env, fs};

use anyhow::{Context, bail};
use kvd_config::Address;
use kvd_store::{PARTITIONS_DIR, SECRET_FILE};
use kvd_types::Partitions;

use crate::daemon::{Instance, address_conflict_hint, running_pid};
use crate::{note, print_line, print_warnings};

/// The directory that holds the members' data directories.
const DIR: &str = "kvd-try";

const MEMBERS: [Member; 3] = [Member(0), Member(1), Member(2)];

/// A member of the demo cluster. Its zero-based index determines its ports.
#[derive(Clone, Copy)]
struct Member(u16);

impl Member {
    fn dir(self) -> PathBuf {
        Path::new(DIR).join((self.0 + 1).to_string())
    }

    fn rest(self) -> String {
        format!("127.0.0.1:{}", 7480 + self.0)
    }

    fn resp(self) -> String {
        format!("127.0.0.1:{}", 6679 + self.0)
    }

    fn peers(self) -> String {
        format!("127.0.0.1:{}", 7490 + self.0)
    }
}

/// Returns the data directories of the members, relative to the directory in which the demo was started.
pub(crate) fn demo_dirs() -> [PathBuf; 3] {
    MEMBERS.map(Member::dir)
}

/// Starts the members that are not running, and prints the addresses of all members.
pub(crate) fn start_demo(partitions: Option<Partitions>, reads: Option<&str>) -> anyhow::Result<ExitCode> {
    if env::var_os("KVD_CONFIG").is_some_and(|file| Path::new(&file).is_file()) {
        print_warnings(["KVD_CONFIG has no effect, because the demo cluster reads no configuration file".to_owned()]);
    }

    let first = MEMBERS[0];
    let secret = first.dir().join(SECRET_FILE);
    if !secret.exists() {
        for member in MEMBERS {
            ensure_unused_ports(member)?;
        }

        let address = first.peers();
        let split = partitions.map(|partitions| format!("--partitions={}", partitions.count()));
        kvd(first, &["cluster", "init", &address].into_iter().chain(split.as_deref()).collect::<Vec<_>>())?;
    } else if partitions.is_some() && !first.dir().join(PARTITIONS_DIR).exists() {
        bail!("{DIR} holds a cluster without partitions: run `kvd cluster try --stop`, remove {DIR}, and try again");
    } else if partitions.is_some() {
        note(&format!("{DIR} already exists, so its number of partitions is unchanged"));
    }

    let reads_flag = reads.map(|reads| format!("--set=cluster.reads={reads}"));
    for member in MEMBERS {
        let rest = member.rest();
        let resp = member.resp();
        let peers = member.peers();
        let join = first.peers();
        let mut arguments = vec!["start", "--listen", &rest, "--resp", &resp];
        arguments.extend(reads_flag.as_deref());
        if member.0 > 0 {
            let dir = member.dir();
            fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
            fs::copy(&secret, dir.join(SECRET_FILE)).context("cannot copy the cluster secret")?;
            arguments.extend(["--cluster", &peers, "--join", &join]);
        }

        let is_running = is_running(member)?;
        if is_running && reads.is_some() {
            print_warnings([format!(
                "--reads has no effect on {rest}, which is already running: run `kvd cluster try --stop` first"
            )]);
        }
        if !is_running && let Err(error) = kvd(member, &arguments) {
            // The ports are checked afterwards, because `kvd start` waits for a killed member to release them.
            if error.to_string().contains("is in use") {
                ensure_unused_ports(member)?;
            }
            return Err(error);
        }
        print_line(&format!("http://{rest}  redis://{resp}  data in {}", member.dir().display()))?;
    }

    print_line(
        "\nYou can send any request to any member:
  kvcli set greeting=hello
  kvcli --url http://127.0.0.1:7482 get greeting
  kvcli status
The web console is at http://127.0.0.1:7481/ui/
To require a token on all members, run `kvd token create NAME --admin`
Stop the cluster with `kvd cluster try --stop`",
    )?;
    if first.dir().join(PARTITIONS_DIR).exists() {
        print_line(
            "The cluster tolerates a node failure once all replicas are copied; run `kvcli status --wait` to wait \
             until then",
        )?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Stops all members and keeps their data.
pub(crate) fn stop_demo(partitions: Option<Partitions>) -> anyhow::Result<ExitCode> {
    if partitions.is_some() {
        print_warnings(["--partitions has no effect with --stop".to_owned()]);
    }
    if !Path::new(DIR).exists() {
        bail!("no {DIR} in this directory: change to the directory where you ran `kvd cluster try`");
    }
    for member in MEMBERS.into_iter().rev().filter(|member| member.dir().exists()) {
        kvd(member, &["stop"])?;
    }
    print_line(&format!("the cluster is stopped; its data is in {DIR}"))?;
    Ok(ExitCode::SUCCESS)
}

/// Returns whether `member` is running, even if it is not ready.
fn is_running(member: Member) -> anyhow::Result<bool> {
    // A killed member keeps its pid file locked until it exits. `kvd status` waits until the member's sockets close, so
    // `running_pid` then sees that the member is exiting.
    if kvd(member, &["status"]).is_ok() {
        return Ok(true);
    }

    let is_running = running_pid(&Instance::new(&member.dir()))?.is_some();
    if is_running {
        note(&format!("{} is running, but is not ready at the moment", member.rest()));
    }
    Ok(is_running)
}

/// Fails if another program listens on a port of `member`. The server's own error suggests flags that the demo lacks.
fn ensure_unused_ports(member: Member) -> anyhow::Result<()> {
    for address in [member.rest(), member.resp(), member.peers()] {
        let address: SocketAddr = address.parse()?;
        let is_in_use = TcpListener::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse);
        if is_in_use {
            let conflict = address_conflict_hint(&Address::Tcp(address));
            let conflict = conflict.unwrap_or_else(|| format!("{address} is in use by another program: stop it"));
            bail!("{conflict}, and then run this command again. The ports of `kvd cluster try` are fixed");
        }
    }
    Ok(())
}

/// Runs a `kvd` subcommand on a member's data directory.
fn kvd(member: Member, arguments: &[&str]) -> anyhow::Result<()> {
    let mut command = Command::new(env::current_exe().context("cannot find the kvd executable")?);
    // Ignore the user's configuration files, so that the demo behaves the same everywhere.
    command.args(arguments).args(["--config", "/dev/null", "--data-dir"]).arg(member.dir());

    let output = command.output().context("cannot run the kvd executable")?;
    if !output.status.success() {
        let error = String::from_utf8_lossy(&output.stderr);
        bail!(
            "{}\nStop any running members with `kvd cluster try --stop`",
            error.trim_end().trim_start_matches("kvd: ")
        );
    }
    Ok(())
}
