//! Measures GET latency during a snapshot, the size of the snapshot, and restart times.
//!
//! Valkey and Redis restart from their append-only file, so their equivalent of a snapshot is the rewrite of that file.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::Value;

use super::during::{CONNECTIONS, GETS_PER_SECOND, record_latency, until_done};
use super::{Instance, Run, STORES, fill, single};
use crate::keys::{self, Dist};
use crate::load::{Clients, Traffic};
use crate::servers::{Fsync, Program, Server, wait_until};

pub(super) fn snapshot(run: &Run<'_>) -> anyhow::Result<()> {
    let sequence = keys::sequence(Dist::Uniform, run.options.keys);
    run.slow_rounds(&STORES, |side| {
        let instance = run.start(side, Fsync::Second, None)?;
        fill(&instance.server, 0..run.keys())?;
        let instance = restart(run, instance, "Restart after the load, s")?;
        let server = &instance.server;
        // Write one key, because kvd skips a snapshot if nothing has changed.
        fill(server, 0..1)?;

        let mut traffic = Traffic::new(&single(side.protocol, 0), run.keys(), &sequence)?;
        let mut clients = Clients::connect(server.address(side.protocol)?, CONNECTIONS)?;
        let mut gets_until = |is_over: &dyn Fn(Duration) -> bool| {
            clients.run(&mut traffic, Some(GETS_PER_SECOND), |elapsed, sent| sent > 0 && is_over(elapsed))
        };
        record_latency(run, "before the snapshot", side, &gets_until(&|elapsed| elapsed >= run.length(0.5))?);
        let (seconds, during) = until_done(gets_until, || begin_snapshot(server), || has_snapshot(server))?;
        record_latency(run, "during the snapshot", side, &during);
        run.record("Duration of the snapshot, s", side.name, seconds);
        let bytes = snapshot_bytes(side.program, instance.data.path())?;
        run.record("Size of the snapshot, MiB", side.name, bytes as f64 / f64::from(1 << 20));
        restart(run, instance, "Restart after the snapshot, s").map(drop)
    })
}

/// Kills the server and starts it again. Records the time until its first response.
fn restart(run: &Run<'_>, instance: Instance, metric: &str) -> anyhow::Result<Instance> {
    let Instance { side, server, data } = instance;
    wait_until(|| is_durable(&server))?;
    server.kill()?;
    let instance = run.start_in(data, side, Fsync::Second, None)?;
    instance.server.check_keys(run.keys())?;
    run.record(metric, side.name, instance.server.started.as_secs_f64());
    Ok(instance)
}

fn begin_snapshot(server: &Server) -> anyhow::Result<()> {
    match server.program {
        Program::Kvd => server.http("POST", "/v1/admin/snapshot").map(drop),
        _ => server.resp("BGREWRITEAOF").map(drop),
    }
}

/// Returns whether the snapshot is complete. Assumes that there are no concurrent writes.
fn has_snapshot(server: &Server) -> anyhow::Result<bool> {
    if server.program == Program::Kvd {
        return has_reached(server, "snapshot_revision");
    }
    let is_complete = !server.has_background_work()?;
    let info = server.resp("INFO persistence")?;
    ensure!(info.contains("aof_last_bgrewrite_status:ok"), "BGREWRITEAOF failed: {info}");
    Ok(is_complete)
}

/// Returns whether all writes would survive the end of the process.
fn is_durable(server: &Server) -> anyhow::Result<bool> {
    if server.program == Program::Kvd {
        return has_reached(server, "revision_durable");
    }
    Ok(server.resp("INFO persistence")?.contains("aof_buffer_length:0\r\n"))
}

/// Returns whether a revision in kvd's durability statistics is the current revision.
fn has_reached(server: &Server, field: &str) -> anyhow::Result<bool> {
    let stats: Value = serde_json::from_str(&server.http("GET", "/v1/stats")?)?;
    Ok(stats["durability"][field] == stats["revision"])
}

/// Returns the size of the largest snapshot in the data directory.
fn snapshot_bytes(program: Program, data: &Path) -> anyhow::Result<u64> {
    let (directory, suffix) = match program {
        Program::Kvd => (data.to_owned(), ".snapshot"),
        _ => (data.join("appendonlydir"), ".base.rdb"),
    };
    let mut largest = None;
    for entry in fs::read_dir(&directory).with_context(|| format!("cannot read {}", directory.display()))? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().ends_with(suffix) {
            largest = largest.max(Some(entry.metadata()?.len()));
        }
    }
    largest.with_context(|| format!("expected a {suffix} file in {}, found none", directory.display()))
}
