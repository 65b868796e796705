//! `kvd cluster try`: three members on this machine, each a server of its own, as they would be on three.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::{env, fs};

use anyhow::{Context, bail};
use kvd_types::Partitions;

use crate::server::{PARTITIONS_DIR, SECRET_FILE};
use crate::{note, say};

/// Where their data is.
const DIR: &str = "kvd-try";

const MEMBERS: [Member; 3] = [Member(0), Member(1), Member(2)];

/// One of them, counted from 0: its ports follow from that.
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

/// Starts those that don't run, and says where all are.
pub(crate) fn begin(partitions: Option<Partitions>) -> anyhow::Result<ExitCode> {
    let first = MEMBERS[0];
    let secret = first.dir().join(SECRET_FILE);
    if !secret.exists() {
        let (address, split) =
            (first.peers(), partitions.map(|partitions| format!("--partitions={}", partitions.count())));
        kvd(first, &["cluster", "init", &address].into_iter().chain(split.as_deref()).collect::<Vec<_>>())?;
    } else if partitions.is_some() && !first.dir().join(PARTITIONS_DIR).exists() {
        bail!("{DIR} has a cluster without partitions: `kvd cluster try --stop`, remove {DIR}, and try again");
    } else if partitions.is_some() {
        note(&format!("{DIR} is there already, and keeps its number of partitions"));
    }
    for member in MEMBERS {
        let (rest, resp, peers, join) = (member.rest(), member.resp(), member.peers(), first.peers());
        let mut arguments = vec!["start", "--listen", &rest, "--resp", &resp];
        if member.0 > 0 {
            let dir = member.dir();
            fs::create_dir_all(&dir).with_context(|| format!("can't make {}", dir.display()))?;
            fs::copy(&secret, dir.join(SECRET_FILE)).context("can't copy the cluster's secret")?;
            arguments.extend(["--cluster", &peers, "--join", &join]);
        }
        if kvd(member, &["status"]).is_err() {
            kvd(member, &arguments)?;
        }
        say(&format!("http://{rest}  redis://{resp}  data in {}", member.dir().display()))?;
    }
    say("\nAny of them serves any request:
  kvcli set greeting=hello
  kvcli --url http://127.0.0.1:7482 get greeting
  kvcli status
`kvd cluster try --stop` stops them")?;
    if first.dir().join(PARTITIONS_DIR).exists() {
        say("A node may fail once the replicas are copied: `kvcli status --wait` returns then")?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Stops them. Their data stays.
pub(crate) fn end() -> anyhow::Result<ExitCode> {
    if !Path::new(DIR).exists() {
        bail!("there is no {DIR} here: go to where `kvd cluster try` was run");
    }
    for member in MEMBERS.into_iter().rev().filter(|member| member.dir().exists()) {
        kvd(member, &["stop"])?;
    }
    say(&format!("they are stopped, and their data is in {DIR}"))?;
    Ok(ExitCode::SUCCESS)
}

/// Runs this program for one of them.
fn kvd(member: Member, arguments: &[&str]) -> anyhow::Result<()> {
    let mut command = Command::new(env::current_exe().context("can't find this binary")?);
    // No file of the user's has a say: what is tried is the same everywhere.
    command.args(arguments).args(["--config", "/dev/null", "--data-dir"]).arg(member.dir());
    let output = command.output().context("can't run this binary again")?;
    if !output.status.success() {
        let error = String::from_utf8_lossy(&output.stderr);
        bail!("{}\n`kvd cluster try --stop` stops what runs", error.trim_end().trim_start_matches("kvd: "));
    }
    Ok(())
}
