//! `kvd cluster recover`: creates a new cluster from one member's data after a quorum is permanently lost.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, ensure};
use kvd_config::{Config, ConfigError, Loaded, member_address_error};
use kvd_files::quoted;
use kvd_store::{PARTITIONS_DIR, RecoveredNode, SECRET_FILE, recover_cluster, recover_node};
use rustix::fs::{Gid, Uid, chown};
use rustix::process::geteuid;

use crate::daemon::{Instance, PidFile, Safeguards};
use crate::{is_directory, note, print_line};

/// Creates the data directory of the new cluster's first member, which listens at `address`. The data in `old` is kept.
pub(crate) fn recover(loaded: &Loaded, old: &Path, address: &str) -> anyhow::Result<ExitCode> {
    let config = &loaded.config;
    if let Some(why) = member_address_error(address) {
        return Err(ConfigError::new(why).into());
    }
    ensure!(is_directory(old)?, "{} is not a directory", old.display());
    let is_inside = fs::canonicalize(old).is_ok_and(|old| config.data_dir.starts_with(old));
    ensure!(!is_inside, "the new data directory is inside {}: choose another directory with --data-dir", old.display());

    let safeguards = Safeguards::of_store(old)?;
    safeguards.check_conversion(loaded, old)?;

    let owner = fs::metadata(old).context("cannot read the old data directory")?;
    let instance = Instance::create(&config.data_dir, "choose another directory with --data-dir")?;
    ensure!(
        !kvd_store::has_data(instance.dir()),
        "{} already contains data: move it elsewhere and pass the new path as the old directory, or choose an empty \
         directory with --data-dir",
        config.data_dir.display()
    );
    if geteuid().is_root() {
        // Files created later get the same owner as the directory.
        chown(&config.data_dir, Some(Uid::from_raw(owner.uid())), Some(Gid::from_raw(owner.gid())))?;
    }
    let _lock = PidFile::acquire(&instance)?;
    safeguards.pass_to(&config.data_dir)?;

    let secret = old.join(SECRET_FILE);
    let new_secret = config.data_dir.join(SECRET_FILE);
    if config.cluster.secret_file.is_none() && secret.exists() && !new_secret.exists() {
        fs::copy(&secret, &new_secret).with_context(|| format!("cannot copy {}", secret.display()))?;
        if geteuid().is_root() {
            chown(&new_secret, Some(Uid::from_raw(owner.uid())), Some(Gid::from_raw(owner.gid())))?;
        }
    }

    if old.join(PARTITIONS_DIR).exists() {
        let recovered = recover_node(config, old, address);
        report_node(config, address, &recovered.context("the recovery is incomplete, so do not start the nodes yet")?)?;
        return Ok(ExitCode::SUCCESS);
    }

    let recovered = recover_cluster(config, old, address)?;
    let term = recovered.term;
    let entry = recovered.entry;
    let keys = recovered.keys;
    print_line(&format!("saved      {keys} keys, up to revision {}", recovered.revision))?;
    print_line(&format!("log ends   entry {entry} of term {term}"))?;
    note(&format!(
        "If several members survive, recover each one and pick the result with the highest term, then the highest entry.
Start only that member with its usual command and settings, on the data directory {}.
Then start the other machines with empty data directories. Unless they have a list of nodes, add `--join {address}`.",
        quoted(&config.data_dir)
    ));
    Ok(ExitCode::SUCCESS)
}

fn report_node(config: &Config, address: &str, recovered: &RecoveredNode) -> anyhow::Result<()> {
    let RecoveredNode { partitions, keys, missing } = recovered;
    let saved = usize::from(partitions.count()) - missing.len();
    print_line(&format!("saved      {keys} keys in {saved} of {} partitions", partitions.count()))?;

    if !missing.is_empty() {
        let numbers: Vec<_> = missing.iter().map(u16::to_string).collect();
        print_line(&format!("missing    partitions {}", numbers.join(" ")))?;
        note(
            "warning: this node had no replica of the missing partitions, so THEIR KEYS ARE LOST in the new store.
If another survivor has them, start it and stop it with `kvd stop`, so that its replicas hold all of its writes. Then copy those
directories from its `partitions` to the old directory, remove the new directory, and repeat this command. Otherwise restore a
backup.",
        );
    }

    note(&format!(
        "Start this node with its usual command and settings, on the data directory {}.
Then start the other machines with empty data directories. Unless they have a list of nodes, add `--join {address}`.",
        quoted(&config.data_dir)
    ));
    Ok(())
}
