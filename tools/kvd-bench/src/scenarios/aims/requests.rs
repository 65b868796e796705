//! Measures the CPU time and throughput of GETs over HTTP, multi-key requests and durable writes.

use anyhow::ensure;

use super::{Instance, KVD_HTTP, KVD_RESP, REDIS, Run, VALKEY, in_order, single};
use crate::keys::{self, Dist};
use crate::load::{Clients, Protocol, Shape, Traffic};
use crate::measure::pinned;
use crate::results::{DURABLE_RATE, HTTP_GET_CPU, MSET_CPU};
use crate::scenarios::load::turn;
use crate::servers::{Fsync, Program, Side, cpu_time};

const CONNECTIONS: usize = 50;
/// The number of keys in a multi-key request.
const BATCH: usize = 100;
/// How often a measurement of multi-key sets overwrites the data. With a million keys, each server then takes at least
/// one snapshot or rewrites its log, so the median cannot omit that cost.
const OVERWRITES: u64 = 4;
const DURABLE_CLIENTS: usize = 64;
/// A key count small enough that memory access does not affect durable writes.
const DURABLE_KEYS: u32 = 100_000;

pub(super) fn http(run: &Run<'_>) -> anyhow::Result<()> {
    let sides = [Program::Kvd, Program::Floor, Program::Fasthttp].map(|program| Side::of(program, Protocol::Http));
    let instances = run.start_all(&sides, run.keys())?;
    // Shorter responses are cheaper, so a fair comparison requires the same headers from every server.
    let names = |instance: &Instance| instance.server.header_names("/v1/keys/key:000000000001");
    for other in &instances[1..] {
        let (ours, theirs) = (names(&instances[0])?, names(other)?);
        ensure!(ours == theirs, "{} returned the headers {theirs:?}, but kvd returned {ours:?}", other.side.name);
    }
    let get = single(Protocol::Http, 0);
    gets(run, &instances, HTTP_GET_CPU, get, 1.0)?;
    gets(run, &instances, "GET, 16 pipelined: server CPU per request, us", Shape { depth: 16, ..get }, 0.5)
}

pub(super) fn batches(run: &Run<'_>) -> anyhow::Result<()> {
    const JSON: Side = Side { name: "kvd, JSON", ..KVD_HTTP };
    let instances = run.start_all(&[JSON, KVD_RESP, VALKEY, REDIS], run.keys())?;
    let batch = |protocol, set_percent| Shape { batch: Some(BATCH), ..single(protocol, set_percent) };
    gets(run, &instances, "Get of 100 keys: server CPU per key, us", batch(Protocol::Resp, 0), 0.5)?;

    let sequence = keys::sequence(Dist::Uniform, run.options.keys);
    let requests = OVERWRITES * u64::from(run.keys()) / BATCH as u64;
    for round in run.rounds() {
        for Instance { side, server, .. } in in_order(round, &instances) {
            let mut traffic = Traffic::new(&batch(side.protocol, 100), run.keys(), &sequence)?;
            let mut clients = Clients::connect(server.address(side.protocol)?, CONNECTIONS)?;
            let before = cpu_time(server.pid())?;
            let measured =
                pinned(Some(run.client_core), || clients.run(&mut traffic, None, |_, sent| sent >= requests))??;
            server.wait_for_background_work()?;
            let cpu = cpu_time(server.pid())?.saturating_sub(before);
            run.record(MSET_CPU, side.name, cpu.as_secs_f64() * 1e6 / (measured.requests as f64 * BATCH as f64));
        }
    }
    Ok(())
}

/// Records the server CPU time per key of a read-only workload. Each measurement takes `factor` times `--seconds`.
fn gets(run: &Run<'_>, instances: &[Instance], metric: &str, shape: Shape, factor: f64) -> anyhow::Result<()> {
    let sequence = keys::sequence(Dist::Uniform, run.options.keys);
    for round in run.rounds() {
        for Instance { side, server, .. } in in_order(round, instances) {
            let mut traffic = Traffic::new(&Shape { protocol: side.protocol, ..shape }, run.keys(), &sequence)?;
            let mut clients = Clients::connect(server.address(side.protocol)?, CONNECTIONS)?;
            let measure = || turn(&mut clients, &mut traffic, None, run.length(factor), Some(server.pid()));
            let usage = pinned(Some(run.client_core), measure)??.server.expect("the process ID was given");
            run.record(metric, side.name, usage.cpu_us_per_request / shape.batch.unwrap_or(1) as f64);
        }
    }
    Ok(())
}

/// Measures writes that are synced before each response. Each measurement has a new server that may use all cores.
pub(super) fn durable(run: &Run<'_>) -> anyhow::Result<()> {
    let sides = run.sides(&[KVD_RESP, KVD_HTTP, VALKEY, REDIS]);
    let sequence = keys::sequence(Dist::Uniform, DURABLE_KEYS as usize);
    for round in run.rounds() {
        for side in in_order(round, &sides) {
            let instance = run.start(*side, Fsync::Always, None)?;
            let mut traffic = Traffic::new(&single(side.protocol, 100), DURABLE_KEYS, &sequence)?;
            let mut clients = Clients::connect(instance.server.address(side.protocol)?, DURABLE_CLIENTS)?;
            let turn = turn(&mut clients, &mut traffic, None, run.length(1.5), Some(instance.server.pid()))?;
            run.record(DURABLE_RATE, side.name, turn.requests_per_second);
            let usage = turn.server.expect("the process ID was given");
            run.record("Server CPU per write, us", side.name, usage.cpu_us_per_request);
            run.record("p50 latency, us", side.name, turn.p50_us);
            run.record("p99.9 latency, us", side.name, turn.p99_9_us);
        }
    }
    Ok(())
}
