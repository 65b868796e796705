//! `kvd-bench engine` compares the gets of kvd's engine with those of other concurrent maps. Each round measures every
//! map and thread count on the same workload.

use anyhow::ensure;

use crate::args::EngineOptions;
use crate::keys::{Dist, VALUE_BYTES};
use crate::machine::{self, Machine};
use crate::measure::{self, Lane, Work};
use crate::results::{Cell, EngineResults, Workload};
use crate::sides::{Loaded, SideName};
use crate::{report, results};

pub(crate) fn engine(options: &EngineOptions) -> anyhow::Result<()> {
    let cores = measure::cores()?.len();
    ensure!(
        options.threads.iter().all(|threads| (1..=cores).contains(threads)),
        "--threads must be from 1 to {cores}, the number of cores"
    );

    let machine = Machine::current()?;
    let kvd = SideName::Kvd.load(options.keys);
    let peers = SideName::PEERS.map(|side| side.load(options.keys));
    let floor = SideName::Floor.load(options.keys);
    let maps: Vec<&Loaded> = [&kvd].into_iter().chain(&peers).collect();
    let maps_and_floor = [&maps[..], &[&floor]].concat();

    let mut cells = Vec::new();
    for dist in [Dist::Uniform, Dist::Zipf] {
        let mut gets = lanes(&maps_and_floor, Work::Get, &options.threads);
        gets.extend(lanes(&[&kvd], Work::BatchedGet, &options.threads));
        cells.extend(compare(options, dist, &gets)?);
        cells.extend(compare(options, dist, &lanes(&maps_and_floor, Work::ChainedGet, &[1]))?);
    }
    cells.extend(compare(options, Dist::Hot, &lanes(&maps, Work::Get, &options.threads))?);

    let results = EngineResults {
        machine,
        command: machine::command(),
        rounds: options.rounds,
        seconds_per_cell: options.seconds_per_cell,
        value_bytes: VALUE_BYTES,
        cells,
    };
    results::save(&options.paths.engine(), &results)?;
    report::write(&options.paths)
}

/// Returns a lane for each map and thread count.
fn lanes<'a>(maps: &[&'a Loaded], work: Work, thread_counts: &[usize]) -> Vec<Lane<'a>> {
    let mut lanes = Vec::new();
    for &map in maps {
        lanes.extend(thread_counts.iter().map(|&threads| Lane { map, work, threads }));
    }
    lanes
}

/// Measures lanes that are compared with each other, and returns a cell for each.
fn compare(options: &EngineOptions, dist: Dist, lanes: &[Lane<'_>]) -> anyhow::Result<Vec<Cell>> {
    let times = measure::compare(lanes, options.keys, dist, options.rounds, options.seconds_per_cell)?;

    let mut cells = Vec::new();
    for (lane, ns) in lanes.iter().zip(times) {
        let workload = Workload { work: lane.work, keys: options.keys, dist, threads: lane.threads };
        let rounded_ns = ns.iter().map(|ns| (ns * 100.0).round() / 100.0).collect();
        let cell = Cell { workload, side: lane.map.side, ns: rounded_ns };
        anstream::eprintln!("{workload}: {}: {:.1} ns", cell.side.name(), cell.median_ns());
        cells.push(cell);
    }
    Ok(cells)
}
