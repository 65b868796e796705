//! `kvd-bench compare`: the server beside others, in turns and under the same load, each server on one core and the clients on
//! another. Owns what makes the comparison fair and the order of its parts; what each part does stands in the modules below.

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
use crate::results::{CompareResults, Compared, Figure};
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
/// What the values of a server come to at most, for each of the keys that were asked for: with long values there are fewer.
const VALUE_BYTES_MEAN: usize = 256;

/// # Errors
/// A program is missing or fails, there are fewer than two cores, or a file can't be written.
pub(crate) fn compare(options: &CompareOptions) -> anyhow::Result<()> {
    ensure!(options.seconds > 0.0, "--seconds: more than 0");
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
        // After each part: a run that is ended keeps what it has.
        results::save(&path, &all)?;
    }
    report::write(&options.paths)
}

/// A part of the comparison while it runs.
struct Run<'a> {
    options: &'a CompareOptions,
    /// All data of all servers.
    work: &'a Path,
    server_core: usize,
    client_core: usize,
    figures: RefCell<Vec<Figure>>,
    /// Of the programs that were started.
    versions: RefCell<BTreeMap<String, String>>,
}

impl Run<'_> {
    /// Those that take part.
    fn sides(&self, sides: &[Side]) -> Vec<Side> {
        let is_ours = |side: &&Side| matches!(side.program, Program::Kvd | Program::Floor);
        sides.iter().filter(|side| !self.options.without_peers || is_ours(side)).copied().collect()
    }

    /// Who goes first changes, so that neither always finds the machine warmer.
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

    /// On its core, or on all of them.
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

    /// A directory of its own for each, empty: what one server left is not for the next.
    fn data(&self, side: Side) -> anyhow::Result<PathBuf> {
        let data = tempfile::Builder::new().prefix(side.program.name()).tempdir_in(self.work);
        Ok(data.context("cannot make a directory for a server")?.keep())
    }

    /// Starts those of `sides` that take part, each with its keys.
    fn start_all(&self, sides: &[Side], fsync: Fsync, value_bytes: usize) -> anyhow::Result<Vec<(Side, Server)>> {
        let start = |side| Ok((side, self.start_filled(side, fsync, value_bytes)?));
        self.sides(sides).into_iter().map(start).collect()
    }

    /// Starts a server and sets its keys; over RESP, where there is a choice.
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

    /// Adds what one round saw.
    fn saw(&self, what: &str, figure: &str, side: Side, value: f64) {
        let mut figures = self.figures.borrow_mut();
        let is_same = |each: &&mut Figure| each.what == what && each.figure == figure && each.side == side.name;
        match figures.iter_mut().find(is_same) {
            Some(known) => known.values.push(value),
            None => figures.push(Figure {
                what: what.to_owned(),
                figure: figure.to_owned(),
                side: side.name.to_owned(),
                values: vec![value],
            }),
        }
    }
}

/// Gets and sets of one key.
fn single(protocol: Protocol, set_percent: u32, depth: usize, value_bytes: usize) -> Shape {
    Shape { protocol, set_percent, batch: None, depth, key_bytes: KEY_BYTES, value_bytes, expires_at_ms: None }
}
