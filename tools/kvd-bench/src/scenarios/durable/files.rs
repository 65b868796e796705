//! Triggers snapshots and inspects the on-disk state of kvd and Redis.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use serde_json::Value;

use crate::servers::{Program, Server};

/// Starts a snapshot in the background.
pub(super) fn begin_snapshot(server: &Server) -> anyhow::Result<()> {
    match server.program {
        Program::Kvd => server.http("POST", "/v1/admin/snapshot").map(drop),
        _ => server.resp("BGSAVE").map(drop),
    }
}

/// Returns whether the snapshot is complete. Assumes that there are no concurrent writes.
pub(super) fn has_snapshot(server: &Server) -> anyhow::Result<bool> {
    if server.program == Program::Kvd {
        let stats = stats(server)?;
        return Ok(stats["durability"]["snapshot_revision"] == stats["revision"]);
    }
    let info = server.resp("INFO persistence")?;
    ensure!(info.contains("rdb_last_bgsave_status:ok"), "BGSAVE failed: {info}");
    Ok(info.contains("rdb_bgsave_in_progress:0"))
}

/// Returns whether all writes have been synced to disk.
pub(super) fn is_durable(server: &Server) -> anyhow::Result<bool> {
    if server.program == Program::Kvd {
        let stats = stats(server)?;
        return Ok(stats["durability"]["revision_durable"] == stats["revision"]);
    }
    Ok(server.resp("INFO persistence")?.contains("aof_pending_bio_fsync:0"))
}

fn stats(server: &Server) -> anyhow::Result<Value> {
    Ok(serde_json::from_str(&server.http("GET", "/v1/stats")?)?)
}

/// A file name filter.
type Names = fn(&str) -> bool;

/// Returns the disk usage of the journal and of the snapshots, in bytes.
pub(super) fn bytes(program: Program, directory: &Path) -> anyhow::Result<(u64, u64)> {
    let (journal, snapshot): (Names, Names) = match program {
        Program::Kvd => (|name| name.ends_with(".journal"), |name| name.ends_with(".snapshot")),
        Program::Redis => (|name| name.starts_with("appendonly"), |name| name == "dump.rdb"),
        _ => bail!("{} has no files", program.name()),
    };
    Ok((bytes_on_disk(directory, journal)?, bytes_on_disk(directory, snapshot)?))
}

/// Returns the disk usage of the matching files, including those in subdirectories.
fn bytes_on_disk(directory: &Path, fits: Names) -> anyhow::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        if metadata.is_dir() {
            bytes += bytes_on_disk(&entry.path(), fits)?;
        } else if fits(&entry.file_name().to_string_lossy()) {
            // `st_blocks` counts 512-byte units regardless of the file system's block size.
            bytes += metadata.blocks() * 512;
        }
    }
    Ok(bytes)
}
