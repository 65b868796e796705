//! Lets a member whose data directory is an outdated copy rejoin its cluster under a new ID.
//!
//! A marker file stores the addresses needed for joining, so that the join resumes after a crash at any step. The old
//! data is moved to a subdirectory instead of being deleted, because it is the last resort if the other members are
//! lost in the meantime.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::Path;

use anyhow::Context;
use kvd_config::Config;
use kvd_files::AtomicFile;
use tracing::warn;

use super::formation::PROCESS_ID;
use super::member::Member;
use crate::data_dir::SET_ASIDE;
use crate::util::unless_missing;

/// The marker file. Its first line is this member's address, and the remaining lines are the other members' addresses.
const MARKER: &str = "cluster.rejoin";

/// The marker file of a removed node. It has the ID of the process that was removed.
const REMOVED_MARKER: &str = "cluster.removed";

/// The staging directory, which exists until all old files have been moved into it.
const STAGING: &str = "set-aside.new";

/// Writes the marker file that makes this member rejoin its cluster at the next start.
pub(crate) fn request_rejoin(config: &Config, member: &Member) -> anyhow::Result<()> {
    let local_address = member.address(config)?;
    let members = member.cluster().members().into_iter().map(|member| member.address);
    let mut others: Vec<String> =
        members.chain(config.cluster.join.clone()).filter(|address| *address != local_address).collect();
    others.sort();
    others.dedup();

    let write = || {
        fs::create_dir_all(config.data_dir.join(STAGING))?;
        File::open(&config.data_dir)?.sync_all()?;
        let mut marker = AtomicFile::new(&config.data_dir.join(MARKER))?;
        writeln!(marker, "{local_address}\n{}", others.join("\n"))?;
        marker.replace()
    };
    write().with_context(|| format!("cannot write {}", config.data_dir.join(MARKER).display()))
}

/// Keeps a listed node from rejoining until its process is restarted. Without this, a node that an operator removes before
/// taking it off the list would return at once.
pub(crate) fn stay_removed(config: &Config) -> anyhow::Result<()> {
    let path = config.data_dir.join(REMOVED_MARKER);
    fs::write(&path, PROCESS_ID.to_string()).with_context(|| format!("cannot write {}", path.display()))
}

/// Returns whether this process has called [`stay_removed`].
pub(crate) fn stays_removed(config: &Config) -> anyhow::Result<bool> {
    let path = config.data_dir.join(REMOVED_MARKER);
    if fs::read_to_string(&path).is_ok_and(|process| process == PROCESS_ID.to_string()) {
        return Ok(true);
    }
    unless_missing(fs::remove_file(&path)).map(|()| false).with_context(|| format!("cannot remove {}", path.display()))
}

/// If a rejoin is pending, sets the old data aside and returns the configuration with which to join.
pub fn resume_rejoin(config: &Config) -> anyhow::Result<Option<Config>> {
    let path = config.data_dir.join(MARKER);
    if config.durability.is_none() {
        return Ok(None);
    }

    let marker = match fs::read_to_string(&path) {
        // If the directory itself is unusable, opening the store reports that with a better message.
        Err(_) if !path.exists() => return Ok(None),
        marker => marker.with_context(|| format!("cannot read {}", path.display()))?,
    };

    set_aside(&config.data_dir)
        .with_context(|| format!("cannot move the old data in {}", config.data_dir.display()))?;
    if !config.cluster.nodes.is_empty() {
        // A listed node finds its address and its cluster by itself.
        return Ok(None);
    }

    let mut addresses = marker.lines().map(str::to_owned);
    let mut config = config.clone();
    config.cluster.address = addresses.next();
    config.cluster.join = addresses.collect();
    Ok(Some(config))
}

fn set_aside(dir: &Path) -> io::Result<()> {
    let staging = dir.join(STAGING);
    let target = dir.join(SET_ASIDE);
    if !staging.exists() {
        return Ok(());
    }

    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        if Path::new(&name).extension().is_some_and(|kind| kind == "journal" || kind == "snapshot") {
            fs::rename(dir.join(&name), staging.join(&name))?;
        }
    }

    File::open(&staging)?.sync_all()?;
    File::open(dir)?.sync_all()?;

    unless_missing(fs::remove_dir_all(&target))?;
    fs::rename(&staging, &target)?;
    warn!("the old data is in {}. Delete it when `kvcli status` shows no alarm", target.display());
    File::open(dir)?.sync_all()
}

/// Returns whether the node with this data directory has left a cluster, and has not joined it again yet.
pub fn is_rejoining(data_dir: &Path) -> bool {
    data_dir.join(MARKER).exists()
}

/// Removes the rejoin marker file, if there is one, once the member has joined.
pub(crate) fn finish_rejoin(config: &Config) -> anyhow::Result<()> {
    let path = config.data_dir.join(MARKER);
    unless_missing(fs::remove_file(&path)).with_context(|| format!("cannot remove {}", path.display()))
}

/// Returns whether startup failed only because the cluster had no reachable leader or the settings changed, so that a retry may
/// succeed.
pub fn may_succeed_later(error: &anyhow::Error) -> bool {
    error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == ErrorKind::NotConnected)
}
