//! Throughput and CPU benchmarks across value sizes, connection counts and pipeline depths.

use std::time::Duration;

use anyhow::ensure;

use super::{FASTHTTP, FLOOR, FLOOR_HTTP, KVD, KVD_HTTP, MEMCACHED, REDIS, Run, VALUE_BYTES, single};
use crate::keys::{self, Dist};
use crate::load::{Clients, Protocol, Shape, Traffic};
use crate::measure::pinned;
use crate::results::{CONNECTIONS, DEPTHS, load_name};
use crate::scenarios::load::turn;
use crate::servers::{Fsync, Program, Server, Side};

/// The default number of connections.
pub(super) const CONNECTIONS_USUAL: usize = 50;
/// Value sizes with their connection counts and pipeline depths. More than 64 MiB in flight would mostly measure the
/// kernel's socket buffers.
const VALUES: [(usize, &[usize], &[usize]); 4] = [
    (VALUE_BYTES, &CONNECTIONS, &DEPTHS),
    (4 << 10, &[50], &DEPTHS),
    (1 << 20, &[1, 50], &[1]),
    (16 << 20, &[1, 4], &[1]),
];
/// Number of keys per batch request.
const BATCH: usize = 100;
/// Duration multiplier for the journal benchmark, so that each measurement includes some of the once-per-second fsyncs.
const JOURNAL_TURN: f64 = 5.0;

pub(super) struct Cell {
    pub(super) what: String,
    pub(super) shape: Shape,
    pub(super) connections: usize,
}

pub(super) fn resp(run: &Run<'_>) -> anyhow::Result<()> {
    for (value_bytes, connections, depths) in VALUES {
        let mut cells = Vec::new();
        for (name, set_percent) in [("GET", 0), ("SET", 100)] {
            for &connections in connections {
                let shapes = depths.iter().map(|&depth| single(Protocol::Resp, set_percent, depth, value_bytes));
                cells.extend(shapes.map(|shape| cell(name, shape, connections)));
            }
        }
        // The baseline epoll server copies each value, so its cost is not a lower bound for large values.
        let sides =
            if value_bytes == VALUE_BYTES { &[KVD, REDIS, MEMCACHED, FLOOR][..] } else { &[KVD, REDIS, MEMCACHED] };
        let servers = run.start_all(sides, Fsync::Never, value_bytes)?;
        measure(run, &servers, &cells, run.keys(value_bytes), run.options.seconds)?;
    }
    Ok(())
}

pub(super) fn rest(run: &Run<'_>) -> anyhow::Result<()> {
    let servers = run.start_all(&[KVD_HTTP, FLOOR_HTTP, FASTHTTP], Fsync::Never, VALUE_BYTES)?;
    // Shorter responses are cheaper, so a fair comparison requires the same headers from every server.
    let names = |server: &Server| server.header_names("/v1/keys/key:000000000001");
    for (side, server) in &servers[1..] {
        let (ours, theirs) = (names(&servers[0].1)?, names(server)?);
        ensure!(ours == theirs, "{} returned the headers {theirs:?}, but kvd returned {ours:?}", side.name);
    }
    let cells = DEPTHS.map(|depth| cell("GET", single(Protocol::Http, 0, depth, VALUE_BYTES), CONNECTIONS_USUAL));
    measure(run, &servers, &cells, run.keys(VALUE_BYTES), run.options.seconds)
}

pub(super) fn batches(run: &Run<'_>) -> anyhow::Result<()> {
    const JSON: Side = Side { name: "kvd, REST with JSON", program: Program::Kvd, protocol: Protocol::Http };
    const CBOR: Side = Side { name: "kvd, REST with CBOR", program: Program::Kvd, protocol: Protocol::Cbor };
    const RESP: Side = Side { name: "kvd, RESP", program: Program::Kvd, protocol: Protocol::Resp };
    let servers = run.start_all(&[JSON, CBOR, RESP, REDIS], Fsync::Never, VALUE_BYTES)?;
    let batch = |name: &str, set_percent| {
        let shape = Shape { batch: Some(BATCH), ..single(Protocol::Resp, set_percent, 1, VALUE_BYTES) };
        cell(&format!("{name} of {BATCH} keys"), shape, CONNECTIONS_USUAL)
    };
    measure(run, &servers, &[batch("get", 0), batch("set", 100)], run.keys(VALUE_BYTES), run.options.seconds)
}

pub(super) fn journal(run: &Run<'_>) -> anyhow::Result<()> {
    let servers = run.start_all(&[KVD, REDIS], Fsync::Second, VALUE_BYTES)?;
    let cells = [1, 16].map(|depth| cell("SET", single(Protocol::Resp, 100, depth, VALUE_BYTES), CONNECTIONS_USUAL));
    measure(run, &servers, &cells, run.keys(VALUE_BYTES), run.options.seconds * JOURNAL_TURN)
}

fn cell(name: &str, shape: Shape, connections: usize) -> Cell {
    let what = load_name(name, shape.value_bytes, connections, shape.depth);
    Cell { what, shape, connections }
}

/// Measures every server on every workload, for all rounds.
fn measure(run: &Run<'_>, servers: &[(Side, Server)], cells: &[Cell], keys: u32, seconds: f64) -> anyhow::Result<()> {
    let sequence = keys::sequence(Dist::Uniform, keys as usize);
    (1..=run.options.rounds).try_for_each(|round| turns(run, round, servers, cells, (keys, &sequence), seconds))
}

/// Runs one round. `drawn` holds the key count and the access sequence.
pub(super) fn turns(
    run: &Run<'_>,
    round: u32,
    servers: &[(Side, Server)],
    cells: &[Cell],
    drawn: (u32, &[u32]),
    seconds: f64,
) -> anyhow::Result<()> {
    for Cell { what, shape, connections } in cells {
        // The epoll server supports only GET.
        let is_able = |(side, _): &&(Side, Server)| shape.set_percent == 0 || side.program != Program::Floor;
        for (side, server) in run.turn(round, servers).into_iter().filter(is_able) {
            let shape = Shape { protocol: side.protocol, ..*shape };
            let mut traffic = Traffic::new(&shape, drawn.0, drawn.1)?;
            let length = Duration::from_secs_f64(seconds);
            let turn = pinned(Some(run.client_core), || {
                let mut clients = Clients::connect(server.address(side.protocol)?, *connections)?;
                turn(&mut clients, &mut traffic, None, length, Some(server.pid()))
            })??;
            let per_request = shape.batch.unwrap_or(1) as f64;
            let cpu = turn.server.as_ref().map_or(f64::NAN, |used| used.cpu_us_per_request / per_request);
            let client_cpu = turn.client_cpu_us_per_request / per_request;
            let per_second = turn.requests_per_second * per_request;
            run.record(what, "keys/s", *side, per_second);
            run.record(what, "server CPU per key, us", *side, cpu);
            run.record(what, "client CPU per key, us", *side, client_cpu);
            run.record(what, "p50, us", *side, turn.p50_us);
            run.record(what, "p99.9, us", *side, turn.p99_9_us);
            anstream::eprintln!(
                "round {round}: {what}: {}: {per_second:.0}/s, CPU per key: server {cpu:.3} us, client \
                 {client_cpu:.3} us",
                side.name
            );
        }
    }
    Ok(())
}
