//! `kvd-bench aims` runs the same workloads against kvd and its alternatives, and checks the results against targets.

mod connections;
mod during;
mod expiry;
mod growth;
mod journal;
mod maps;
mod process;
mod requests;
mod snapshot;

use std::cell::RefCell;
use std::ops::{Range, RangeInclusive};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use tempfile::TempDir;

use crate::args::{AimsOptions, Part};
use crate::keys::KEY_BYTES;
use crate::load::{Clients, Protocol, Shape};
use crate::machine::{self, Machine};
use crate::measure::cores;
use crate::results::{AimResults, Metric, PartResults};
use crate::servers::{self, Fsync, Installed, Program, Server, Setup, Side};
use crate::{report, results};

const KVD: Side = Side::of(Program::Kvd, Protocol::Resp);
const VALKEY: Side = Side::of(Program::Valkey, Protocol::Resp);
const REDIS: Side = Side::of(Program::Redis, Protocol::Resp);
const KVD_RESP: Side = Side { name: "kvd, RESP", ..KVD };
const KVD_HTTP: Side = Side { name: "kvd, HTTP", protocol: Protocol::Http, ..KVD };
const STORES: [Side; 3] = [KVD, VALKEY, REDIS];

const VALUE_BYTES: usize = 64;
/// The limit on the rounds of the benchmarks that load a new server for each measurement.
const SLOW_ROUNDS_MAX: u32 = 3;

pub(crate) fn aims(options: &AimsOptions) -> anyhow::Result<()> {
    ensure!(options.seconds > 0.0, "--seconds must be greater than 0");
    let cores = cores()?;
    ensure!(cores.len() >= 2, "the comparison needs two cores, one for the servers and one for the clients");
    let directory = options.dir.as_deref().or(options.bin_dir.parent()).unwrap_or(Path::new("."));
    let machine = Machine::current()?;
    let installed = find_programs(options, directory)?;
    let versions = servers::announce(&installed);
    let path = options.paths.aims();
    let mut all: AimResults = results::read(&path)?.unwrap_or_default();
    for part in &options.only {
        let begun = Instant::now();
        let (server_core, client_core) = (cores[0], cores[1]);
        let run =
            Run { options, installed: &installed, directory, server_core, client_core, metrics: RefCell::default() };
        match part {
            Part::Http => requests::http(&run),
            Part::Batches => requests::batches(&run),
            Part::Durable => requests::durable(&run),
            Part::Maps => maps::maps(&run),
            Part::Journal => journal::journal(&run),
            Part::Connections => connections::connections(&run),
            Part::Snapshot => snapshot::snapshot(&run),
            Part::Expiry => expiry::expiry(&run),
            Part::Growth => growth::growth(&run),
            Part::Process => process::process(&run),
        }
        .with_context(|| format!("the {part:?} benchmark failed"))?;
        anstream::eprintln!("the {part:?} benchmark took {:.0?}", begun.elapsed());
        let (machine, servers, metrics) = (machine.clone(), versions.clone(), run.metrics.into_inner());
        all.insert(*part, PartResults { machine, command: machine::command(), servers, keys: options.keys, metrics });
        // Save after each benchmark so that an interrupted run keeps its results.
        results::save(&path, &all)?;
    }
    report::write(&options.paths)
}

/// Finds the programs that the selected benchmarks need.
fn find_programs(options: &AimsOptions, directory: &Path) -> anyhow::Result<Installed> {
    let mut installed = Installed::new();
    let with_servers = || options.only.iter().filter(|part| !matches!(part, Part::Maps | Part::Journal));
    if with_servers().next().is_some() {
        installed.extend(servers::find_own(&options.bin_dir)?);
    }
    if !options.peers.without_peers {
        if with_servers().any(|part| *part != Part::Http) {
            installed.extend(servers::find_peers(&options.peers.peers)?);
        }
        if options.only.contains(&Part::Http) {
            installed.extend(servers::build_fasthttp(directory)?.map(|binary| (Program::Fasthttp, binary)));
        }
    }
    Ok(installed)
}

/// The state of one running benchmark.
struct Run<'a> {
    options: &'a AimsOptions,
    installed: &'a Installed,
    /// The parent of the temporary data directories.
    directory: &'a Path,
    server_core: usize,
    client_core: usize,
    metrics: RefCell<Vec<Metric>>,
}

/// A server with its own data directory. The server is dropped first, so it has exited when the directory is removed.
struct Instance {
    side: Side,
    server: Server,
    data: TempDir,
}

impl Run<'_> {
    /// Returns the sides whose programs take part.
    fn sides(&self, sides: &[Side]) -> Vec<Side> {
        sides.iter().filter(|side| self.installed.contains_key(&side.program)).copied().collect()
    }

    fn rounds(&self) -> RangeInclusive<u32> {
        1..=self.options.rounds
    }

    /// Calls `measure` for each side in each of at most [`SLOW_ROUNDS_MAX`] rounds.
    fn slow_rounds(&self, sides: &[Side], measure: impl Fn(Side) -> anyhow::Result<()>) -> anyhow::Result<()> {
        for round in 1..=self.options.rounds.min(SLOW_ROUNDS_MAX) {
            in_order(round, &self.sides(sides)).try_for_each(|side| measure(*side).context(side.name))?;
        }
        Ok(())
    }

    fn keys(&self) -> u32 {
        self.options.keys as u32
    }

    /// Returns `factor` times the duration that `--seconds` gives.
    fn length(&self, factor: f64) -> Duration {
        Duration::from_secs_f64(self.options.seconds * factor)
    }

    fn data(&self) -> anyhow::Result<TempDir> {
        let data = tempfile::Builder::new().prefix("bench-aims.").tempdir_in(self.directory);
        data.with_context(|| format!("cannot create a directory in {}", self.directory.display()))
    }

    /// Starts a server with an empty data directory, pinned to `core` if it is given.
    fn start(&self, side: Side, fsync: Fsync, core: Option<usize>) -> anyhow::Result<Instance> {
        self.start_in(self.data()?, side, fsync, core)
    }

    fn start_in(&self, data: TempDir, side: Side, fsync: Fsync, core: Option<usize>) -> anyhow::Result<Instance> {
        let binary = &self.installed[&side.program].path;
        let setup = Setup { binary, data: data.path(), fsync, core, keys: self.keys(), value_bytes: VALUE_BYTES };
        Ok(Instance { side, server: Server::start(side.program, &setup)?, data })
    }

    /// Starts all sides on the server core, with `keys` keys each.
    fn start_all(&self, sides: &[Side], keys: u32) -> anyhow::Result<Vec<Instance>> {
        let start = |side| {
            let instance = self.start(side, Fsync::Second, Some(self.server_core))?;
            // The GET-only servers generate their keys at startup.
            if !matches!(side.program, Program::Floor | Program::Fasthttp) {
                fill(&instance.server, 0..keys)?;
            }
            Ok(instance)
        };
        self.sides(sides).into_iter().map(start).collect()
    }

    /// Records one round's value of a metric.
    fn record(&self, name: &str, side: &str, value: f64) {
        anstream::eprintln!("{name}: {side}: {value:.3}");
        let mut metrics = self.metrics.borrow_mut();
        match metrics.iter_mut().find(|metric| metric.name == name && metric.side == side) {
            Some(metric) => metric.values.push(value),
            None => metrics.push(Metric { name: name.to_owned(), side: side.to_owned(), values: vec![value] }),
        }
    }
}

/// Returns the measurement order for a round. The order rotates, so that no side is always first.
fn in_order<T>(round: u32, sides: &[T]) -> impl Iterator<Item = &T> {
    sides.iter().cycle().skip(round as usize - 1).take(sides.len())
}

/// Sets the keys, and waits for any snapshot or log rewrite that the writes start.
fn fill(server: &Server, keys: Range<u32>) -> anyhow::Result<()> {
    Clients::fill(server.address(Protocol::Resp)?, &single(Protocol::Resp, 100), keys)?;
    server.wait_for_background_work()
}

/// Returns a workload of single-key requests without pipelining.
fn single(protocol: Protocol, set_percent: u32) -> Shape {
    let (key_bytes, value_bytes) = (KEY_BYTES, VALUE_BYTES);
    Shape { protocol, set_percent, batch: None, depth: 1, key_bytes, value_bytes, expires_at_ms: None }
}
