//! Measures a server's resident memory per key and per idle connection.

use anyhow::Context;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::{KEY_BYTES, KVD, KVD_HTTP, MEMCACHED, REDIS, Run, VALUE_BYTES, single};
use crate::keys::{self, Dist};
use crate::load::{Clients, Shape, Traffic};
use crate::results::BATCHED_KEYS;
use crate::servers::{Fsync, Server, Side, resident_bytes};

/// File descriptors reserved for uses other than connections.
const FILES: u64 = 200;

pub(super) fn memory(run: &Run<'_>) -> anyhow::Result<()> {
    allow_connections(run.options.idle)?;
    for side in run.sides(&[KVD, REDIS, MEMCACHED]) {
        let server = run.start(side, Fsync::Never, VALUE_BYTES, true)?;
        let before = resident_bytes(server.pid())?;
        let keys = run.keys(VALUE_BYTES);
        let shape = single(side.protocol, 100, 1, VALUE_BYTES);
        Clients::fill(server.address(side.protocol)?, &shape, 0..keys)?;
        let each = (resident_bytes(server.pid())?.saturating_sub(before)) as f64 / f64::from(keys);
        record_bytes(run, &format!("a key of 16 B with its value of {VALUE_BYTES} B"), side, each);
        connections(run, side, &server)?;
    }
    for side in run.sides(&[KVD_HTTP, REDIS, MEMCACHED]) {
        in_batches(run, side)?;
    }
    // Measure kvd's idle connections over HTTP too.
    let side = Side { name: "kvd, HTTP", ..KVD_HTTP };
    let server = run.start_filled(side, Fsync::Never, VALUE_BYTES)?;
    connections(run, side, &server)
}

/// Measures memory overhead per key after concurrent batch writes, which interleave temporary allocations with records.
fn in_batches(run: &Run<'_>, side: Side) -> anyhow::Result<()> {
    const BATCH: usize = 100;
    let server = run.start(side, Fsync::Never, VALUE_BYTES, true)?;
    let before = resident_bytes(server.pid())?;
    let keys = run.options.keys_max.clamp(BATCH, 3_000_000) as u32;
    let firsts: Vec<u32> = (0..keys).step_by(BATCH).collect();
    let shape = Shape { batch: Some(BATCH), ..single(side.protocol, 100, 1, VALUE_BYTES) };
    let mut traffic = Traffic::new(&shape, keys, &firsts)?;
    let mut clients = Clients::connect(server.address(side.protocol)?, 4)?;
    clients.run(&mut traffic, None, |_, sent| sent >= firsts.len() as u64)?;
    let each = resident_bytes(server.pid())?.saturating_sub(before) as f64 / f64::from(keys);
    record_bytes(run, BATCHED_KEYS, side, each - (KEY_BYTES + VALUE_BYTES) as f64);
    Ok(())
}

fn connections(run: &Run<'_>, side: Side, server: &Server) -> anyhow::Result<()> {
    let count = run.options.idle as usize;
    let keys = run.keys(VALUE_BYTES);
    let sequence = keys::sequence(Dist::Uniform, keys as usize);
    let mut traffic = Traffic::new(&single(side.protocol, 0, 1, VALUE_BYTES), keys, &sequence)?;
    let address = server.address(side.protocol)?;
    Clients::connect(address, 1)?.run(&mut traffic, None, |_, sent| sent > 100)?;
    let before = resident_bytes(server.pid())?;
    let mut clients = Clients::connect(address, count)?;
    clients.run(&mut traffic, None, |_, sent| sent >= count as u64)?;
    let each = (resident_bytes(server.pid())?.saturating_sub(before)) as f64 / count as f64;
    anstream::eprintln!("{count} idle connections:");
    record_bytes(run, "an idle connection", side, each);
    Ok(())
}

fn record_bytes(run: &Run<'_>, what: &str, side: Side, bytes: f64) {
    run.record(what, "resident bytes", side, bytes);
    anstream::eprintln!("{what}: {}: {bytes:.0} resident bytes", side.name);
}

/// Raises the open file limit to allow `count` connections. Servers started later inherit the limit.
fn allow_connections(count: u32) -> anyhow::Result<()> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let needed = u64::from(count) + FILES;
    if current.is_some_and(|current| current < needed) {
        setrlimit(Resource::Nofile, Rlimit { current: Some(needed), maximum }).with_context(|| {
            format!(
                "the system allows {maximum:?} open files, not {needed}: raise `ulimit -n` or give a smaller --idle"
            )
        })?;
    }
    Ok(())
}
