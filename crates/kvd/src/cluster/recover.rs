//! `kvd cluster recover`: what one member has becomes a new cluster, when most of the others are gone for good.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, ensure};
use rustix::fs::{Gid, Uid, chown};
use rustix::process::geteuid;

use crate::config::{Config, ConfigError, no_member};
use crate::daemon::{Home, PidFile, quoted};
use crate::server::{self, PARTITIONS_DIR, SECRET_FILE};
use crate::{note, say};

/// Writes the data directory of its first member, which others reach at `address`. What is in `old` stays.
pub(crate) fn recover(config: &Config, old: &Path, address: &str) -> anyhow::Result<ExitCode> {
    if let Some(why) = no_member(address) {
        return Err(ConfigError::new(why).into());
    }
    ensure!(old.is_dir(), "{} is no directory", old.display());
    ensure!(
        !old.join(PARTITIONS_DIR).exists(),
        "{} is of a store with partitions, and each is recovered by itself: name one of the directories in {}. See \
         docs/partitions.md",
        old.display(),
        old.join(PARTITIONS_DIR).display()
    );
    let is_inside = fs::canonicalize(old).is_ok_and(|old| config.data_dir.starts_with(old));
    ensure!(!is_inside, "the new data directory is inside of {}: name another one with --data-dir", old.display());
    let owner = fs::metadata(old).context("can't read the old data directory")?;
    let home = Home::create(&config.data_dir, "name another one with --data-dir")?;
    ensure!(
        !home.has_data(),
        "{} has data: move it away, and name it as the old directory, or name an empty one with --data-dir",
        config.data_dir.display()
    );
    if geteuid().is_root() {
        // The files that follow get the directory's owner.
        chown(&config.data_dir, Some(Uid::from_raw(owner.uid())), Some(Gid::from_raw(owner.gid())))?;
    }
    let _lock = PidFile::acquire(&home)?;
    let (secret, own) = (old.join(SECRET_FILE), config.data_dir.join(SECRET_FILE));
    if config.cluster.secret_file.is_none() && secret.exists() && !own.exists() {
        fs::copy(&secret, &own).with_context(|| format!("can't copy {}", secret.display()))?;
        if geteuid().is_root() {
            chown(&own, Some(Uid::from_raw(owner.uid())), Some(Gid::from_raw(owner.gid())))?;
        }
    }
    let recovered = server::recover(config, old, address)?;
    let (term, entry, keys) = (recovered.term, recovered.entry, recovered.keys);
    say(&format!("saved      {keys} keys, up to revision {}", recovered.revision))?;
    say(&format!("the end    entry {entry} of term {term}"))?;
    note(&format!(
        "If several members are left, do this for each: the newest is that of the highest term, and of those the highest entry.
Start that one alone, and have all other machines join it with empty data directories:
  kvd start --data-dir {}",
        quoted(&config.data_dir)
    ));
    Ok(ExitCode::SUCCESS)
}
