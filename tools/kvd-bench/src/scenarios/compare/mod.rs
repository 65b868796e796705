//! `kvd-bench compare` runs the same workloads against kvd and other servers, with the servers on one core and the
//! client on another.

mod cells;
mod expiry;
mod growth;
mod keys;
mod latency;
mod memory;
mod overload;
mod process;
mod witness;
mod wrk;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

use crate::args::{CompareOptions, Part};
use crate::load::{Clients, Protocol, Shape};
use crate::machine::Machine;
use crate::measure::cores;
use crate::results::{CompareResults, Compared, Metric};
use crate::servers::{self, Fsync, Program, Server, Setup, Side};
use crate::{report, results};

const KVD: Side = Side { name: "kvd", program: Program::Kvd, protocol: Protocol::Resp };
const REDIS: Side = Side { name: "redis", program: Program::Redis, protocol: Protocol::Resp };
const MEMCACHED: Side = Side { name: "memcached", program: Program::Memcached, protocol: Protocol::Memcached };
const KVD_HTTP: Side = Side { name: "kvd", program: Program::Kvd, protocol: Protocol::Http };
const FLOOR: Side = Side { name: "epoll loop", program: Program::Floor, protocol: Protocol::Resp };
const FLOOR_HTTP: Side = Side { protocol: Protocol::Http, ..FLOOR };
const FASTHTTP: Side = Side { name: "fasthttp", program: Program::Fasthttp, protocol: Protocol::Http };

const KEY_BYTES: usize = 16;
const VALUE_BYTES: usize = 64;
/// Limit on total value bytes, per key given in `--keys`. Workloads with larger values use fewer keys.
const VALUE_BYTES_MEAN: usize = 256;

pub(crate) fn compare(options: &CompareOptions) -> anyhow::Result<()> {
    ensure!(options.seconds > 0.0, "--seconds must be greater than 0");
    let cores = cores()?;
    ensure!(cores.len() >= 2, "the comparison needs two cores, one for the servers and one for the clients");
    if !options.without_peers {
        servers::install_missing(&[Program::Redis, Program::Memcached, Program::Fasthttp])?;
    }
    let directory = match &options.dir {
        Some(directory) => directory.clone(),
        None => options.bin_dir.parent().unwrap_or(Path::new(".")).to_owned(),
    };
    let work = tempfile::Builder::new().prefix("bench-compare.").tempdir_in(&directory);
    let work = work.with_context(|| format!("cannot make a directory in {}", directory.display()))?;
    let path = options.paths.compare();
    let mut all: CompareResults = results::read(&path)?.unwrap_or_default();
    for part in &options.only {
        let machine = Machine::current()?;
        let run = Run {
            options,
            work: work.path(),
            server_core: cores[0],
            client_core: cores[1],
            figures: RefCell::default(),
            versions: RefCell::default(),
        };
        match part {
            Part::Resp => cells::resp(&run)?,
            Part::Witness => witness::witness(&run)?,
            Part::Rest => cells::rest(&run)?,
            Part::Wrk => wrk::wrk(&run)?,
            Part::Batches => cells::batches(&run)?,
            Part::Journal => cells::journal(&run)?,
            Part::Memory => memory::memory(&run)?,
            Part::Expiry => expiry::expiry(&run)?,
            Part::Latency => latency::latency(&run)?,
            Part::Overload => overload::overload(&run)?,
            Part::Keys => keys::keys(&run)?,
            Part::Growth => growth::growth(&run)?,
            Part::Process => process::process(&run)?,
        }
        let compared = Compared {
            machine,
            command: super::engine::command(),
            servers: run.versions.into_inner(),
            rounds: options.rounds,
            seconds: options.seconds,
            keys: options.keys,
            figures: run.figures.into_inner(),
        };
        all.insert(*part, compared);
        // Save after each benchmark so that an interrupted run keeps its results.
        results::save(&path, &all)?;
    }
    report::write(&options.paths)
}

/// The state of one running benchmark.
struct Run<'a> {
    options: &'a CompareOptions,
    /// Parent of the servers' data directories.
    work: &'a Path,
    server_core: usize,
    client_core: usize,
    figures: RefCell<Vec<Metric>>,
    /// Versions of the servers started so far.
    versions: RefCell<BTreeMap<String, String>>,
}

impl Run<'_> {
    /// Returns `sides`, without third-party servers if `--without-peers` is set.
    fn sides(&self, sides: &[Side]) -> Vec<Side> {
        let is_ours = |side: &&Side| matches!(side.program, Program::Kvd | Program::Floor);
        sides.iter().filter(|side| !self.options.without_peers || is_ours(side)).copied().collect()
    }

    /// Returns the measurement order for a round. The order alternates to avoid bias from warm-up.
    fn turn<'s, T>(&self, round: u32, sides: &'s [T]) -> Vec<&'s T> {
        let mut sides: Vec<&T> = sides.iter().collect();
        if round.is_multiple_of(2) {
            sides.reverse();
        }
        sides
    }

    fn keys(&self, value_bytes: usize) -> u32 {
        self.options.keys.min(self.options.keys * VALUE_BYTES_MEAN / value_bytes).max(16) as u32
    }

    /// Starts a server, pinned to the server core if `is_pinned` is set.
    fn start(&self, side: Side, fsync: Fsync, value_bytes: usize, is_pinned: bool) -> anyhow::Result<Server> {
        let data = self.data(side)?;
        let core = is_pinned.then_some(self.server_core);
        let keys = self.keys(value_bytes);
        let setup = Setup { bin_dir: &self.options.bin_dir, data: &data, fsync, core, keys, value_bytes };
        let server = Server::start(side.program, &setup)?;
        let version = || side.program.version(&self.options.bin_dir);
        self.versions.borrow_mut().entry(side.program.name().to_owned()).or_insert_with(version);
        Ok(server)
    }

    /// Creates an empty data directory, so that no server sees another's files.
    fn data(&self, side: Side) -> anyhow::Result<PathBuf> {
        let data = tempfile::Builder::new().prefix(side.program.name()).tempdir_in(self.work);
        Ok(data.context("cannot make a directory for a server")?.keep())
    }

    fn start_all(&self, sides: &[Side], fsync: Fsync, value_bytes: usize) -> anyhow::Result<Vec<(Side, Server)>> {
        let start = |side| Ok((side, self.start_filled(side, fsync, value_bytes)?));
        self.sides(sides).into_iter().map(start).collect()
    }

    /// Starts a server and loads its keys, over RESP if the server supports it.
    fn start_filled(&self, side: Side, fsync: Fsync, value_bytes: usize) -> anyhow::Result<Server> {
        let server = self.start(side, fsync, value_bytes, true)?;
        let protocol = match side.program {
            Program::Kvd | Program::Redis => Protocol::Resp,
            Program::Memcached => Protocol::Memcached,
            Program::Floor | Program::Fasthttp => return Ok(server),
        };
        Clients::fill(server.address(protocol)?, &single(protocol, 100, 1, value_bytes), 0..self.keys(value_bytes))?;
        Ok(server)
    }

    /// Records one round's value of a metric.
    fn record(&self, what: &str, figure: &str, side: Side, value: f64) {
        let mut figures = self.figures.borrow_mut();
        let is_same = |each: &&mut Metric| each.what == what && each.figure == figure && each.side == side.name;
        match figures.iter_mut().find(is_same) {
            Some(known) => known.values.push(value),
            None => figures.push(Metric {
                what: what.to_owned(),
                figure: figure.to_owned(),
                side: side.name.to_owned(),
                values: vec![value],
            }),
        }
    }
}

/// Returns a workload of single-key requests.
fn single(protocol: Protocol, set_percent: u32, depth: usize, value_bytes: usize) -> Shape {
    Shape { protocol, set_percent, batch: None, depth, key_bytes: KEY_BYTES, value_bytes, expires_at_ms: None }
}
