//! `kvd check` and `kvd salvage` for the directory of a cluster member, of a node with its replicas, or of one replica.

use std::fs;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::{Context, anyhow, bail, ensure};
use kvd_cluster::{CheckedMember, Halt, ReplicatedEntries, SalvagedMember};
use kvd_journal::Disk;
use kvd_store::{OfflineDir, PARTITIONS_DIR, explain_damage, is_replica_complete, replica_epoch};
use kvd_types::Epoch;

use super::{CountingLoader, print_damaged_snapshots, print_log_end};
use crate::{print_line, report};

fn check_one(dir: &Path) -> anyhow::Result<(CheckedMember, CountingLoader)> {
    let mut found = CountingLoader::default();
    let OfflineDir { disk, gap } = OfflineDir::open(dir)?;
    let checked =
        gap.map_or_else(|| kvd_cluster::check(disk, &mut found), Err).map_err(|error| explain_damage(error, dir))?;
    if let Some(halt @ Halt::Diverged(_)) = &checked.halt {
        bail!(
            "{}: {halt}. See \"A member has diverged\" in docs/cluster.md for how to export the member's data and \
             replace the member",
            dir.display()
        );
    }
    Ok((checked, found))
}

/// Checks a member's directory, and all replicas in it.
pub(super) fn check(dir: &Path) -> anyhow::Result<ExitCode> {
    let (CheckedMember { files, id, revision, partitions, .. }, found) = check_one(dir)?;
    print_line(&format!("epoch      {}", files.epoch))?;
    print_line(&format!("member     {id} of a cluster"))?;
    print_line(&format!("snapshot   entry {}, {} keys", files.report.snapshot.unwrap_or_default(), found.keys))?;
    print_damaged_snapshots(&files)?;
    let log = &files.report;
    print_line(&format!(
        "log        {} segments, {} bytes, up to entry {}",
        log.segments, log.journal_bytes, log.last
    ))?;
    print_line(&format!("revision   {revision}"))?;
    print_log_end(log)?;

    let mut damaged = 0;
    for number in 0..u16::try_from(partitions.unwrap_or(0)).context("the store has too many partitions")? {
        let path = dir.join(PARTITIONS_DIR).join(number.to_string());
        if !fs::exists(&path).with_context(|| format!("cannot read {}", path.display()))? {
            continue;
        }
        match check_replica(&path, replica_epoch(files.epoch, number)) {
            Ok((state, checked)) => {
                print_line(&format!("partition  {number}: {state}"))?;
                checked.iter().try_for_each(|checked| print_damaged_snapshots(&checked.files))?;
            }
            Err(error) => {
                print_line(&format!("partition  {number}: cannot start"))?;
                report(&error.context(format!("partition {number}")));
                damaged += 1;
            }
        }
    }

    ensure!(damaged == 0, "{damaged} of the node's replicas cannot start");
    print_line("ok")?;
    Ok(ExitCode::SUCCESS)
}

fn check_replica(path: &Path, epoch: Epoch) -> anyhow::Result<(String, Option<CheckedMember>)> {
    if !is_replica_complete(path).with_context(|| format!("cannot read {}", path.display()))? {
        return Ok((
            "no snapshot; the next start deletes this replica and copies it from another node".to_owned(),
            None,
        ));
    }

    let (checked, _) = check_one(path)?;
    if checked.files.epoch != epoch {
        bail!("{} belongs to another partition or store: move it out of the data directory", path.display());
    }

    let cut = checked.files.report.cut.as_ref();
    let cut = cut
        .map_or(String::new(), |cut| format!("; the next start truncates {} incomplete bytes from its log", cut.bytes));
    Ok((format!("ok, revision {}{cut}", checked.revision), Some(checked)))
}

/// Saves a member's keys as a standalone store.
pub(super) fn salvage(from: &dyn Disk, to: &Arc<dyn Disk>, entropy: u64) -> anyhow::Result<SalvagedMember> {
    let random =
        || getrandom::u64().map_err(|error| anyhow!("cannot get random numbers from the operating system: {error}"));
    let epoch = Epoch(random()? as u32);
    let hash_key = [random()?, random()?];
    let config = kvd_engine::Config { epoch, hash_key, ..kvd_engine::Config::default() };
    let now_ms = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64);
    Ok(kvd_cluster::salvage(from, to, config, entropy, now_ms)?)
}

/// Reports how the saved store differs from the member.
pub(super) fn print_differences(keys: u64, entries: &ReplicatedEntries) -> anyhow::Result<()> {
    print_line(&format!("store      {keys} keys in a standalone store with new ETags and without older versions"))?;
    let revoked = kvd_cluster::revoked_tokens_in(entries);
    if !revoked.is_empty() {
        print_line(&format!(
            "tokens     revoked in the cluster; revoke them here if they still work: {}",
            revoked.join(", ")
        ))?;
    }
    print_line("cluster    it cannot rejoin the old cluster; `kvd cluster init` makes it the first member of a new one")
}
