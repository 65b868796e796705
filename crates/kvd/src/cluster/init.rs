//! `kvd cluster init`: the store of a stopped server becomes a cluster's first member, and keeps its data.

use std::fs;
use std::io::{ErrorKind, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, bail, ensure};
use kvd_files::Draft;
use kvd_types::Partitions;
use rustix::fs::{Gid, Uid, chown};
use rustix::process::geteuid;

use crate::config::{Config, ConfigError, no_member};
use crate::daemon::{Home, PidFile};
use crate::server::{SECRET_FILE, found, found_partitions};
use crate::service_group::{let_read, service_group};
use crate::tokens::new_secret;
use crate::{note, say};

/// Makes it, with a secret for all members unless there is one. `address` is where the others will reach it.
pub(crate) fn init(config: &Config, address: &str, partitions: Option<Partitions>) -> anyhow::Result<ExitCode> {
    if config.durability.is_none() {
        let why =
            "a member of a cluster keeps its data on disk: it has to remember how it has voted. Leave out --in-memory";
        return Err(ConfigError::new(why).into());
    }
    // It can't be changed later.
    if let Some(why) = no_member(address) {
        return Err(ConfigError::new(why).into());
    }
    let home = Home::create(&config.data_dir, "name another one with --data-dir")?;
    let owner = fs::metadata(&config.data_dir).context("can't read the data directory")?;
    let default = config.data_dir.join(SECRET_FILE);
    let secret = config.cluster.secret_file.as_deref().unwrap_or(&default);
    let (is_own, is_root) = (owner.uid() == geteuid().as_raw(), geteuid().is_root());
    ensure!(
        is_own || is_root,
        "{} belongs to another user, whose server could not read the new files: run this as that user, with sudo -u",
        config.data_dir.display()
    );
    TcpListener::bind(address).with_context(|| format!("this machine can't listen on {address}"))?;
    // Nobody starts a server there meanwhile.
    let _lock = PidFile::acquire(&home)?;
    if make_secret(secret)? && is_root {
        // What root makes is for the server, whose user may be another.
        match service_group().filter(|_| !secret.starts_with(&config.data_dir)) {
            Some(group) => let_read(group, secret)?,
            None => chown(secret, Some(Uid::from_raw(owner.uid())), Some(Gid::from_raw(owner.gid())))?,
        }
    }
    match partitions {
        Some(partitions) => found_partitions(config, address, partitions)?,
        None => found(config, address)?,
    }
    let split = partitions.map_or(String::new(), |partitions| format!(", with {} partitions", partitions.count()));
    say(&format!("{} is the first member of a cluster now{split}", config.data_dir.display()))?;
    note(&format!(
        "Start it with the settings and flags that it had before. On each other machine, with the same settings and a copy of
{} in the same place, it is
  kvd start --join {address}",
        secret.display()
    ));
    Ok(ExitCode::SUCCESS)
}

/// Returns whether there was none.
fn make_secret(path: &Path) -> anyhow::Result<bool> {
    let context = || format!("can't write the cluster's secret, {}", path.display());
    match fs::metadata(path) {
        Ok(file) if file.len() > 0 => return Ok(false),
        Ok(_) => bail!("{} is empty: remove it, and a secret is made", path.display()),
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error).with_context(context),
    }
    let mut draft = Draft::with_mode(path, 0o600).with_context(context)?;
    writeln!(draft, "{}", new_secret()?).with_context(context)?;
    draft.keep_existing().with_context(context)?;
    Ok(true)
}
