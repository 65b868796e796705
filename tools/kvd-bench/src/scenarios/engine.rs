//! `kvd-bench engine` compares kvd's engine with other concurrent maps. Each round measures every map and thread count
//! on the same workload.

use std::collections::BTreeMap;

use anyhow::ensure;
use procfs::Current;

use super::{growth, memory};
use crate::args::{EngineOptions, Scenario};
use crate::keys::{self, Dist};
use crate::machine::{self, Machine};
use crate::measure::{self, Job, Work};
use crate::results::{Cell, EngineResults, Workload};
use crate::sides::{Loaded, SideName};
use crate::{report, results};

/// The lowest percentage of sets at which kvd is also measured with pipelines.
const PIPELINED_PERCENT_MIN: u32 = 50;

/// The maps that are currently loaded.
type LoadedMaps = BTreeMap<SideName, Box<dyn Loaded>>;

struct Run<'a> {
    options: &'a EngineOptions,
    sequences: BTreeMap<(usize, u8), Vec<u32>>,
    cells: Vec<Cell>,
    left_out: Vec<String>,
    /// Group number of the maps that are currently loaded.
    company: usize,
}

/// A combination of map, operation and thread count that is measured once per round.
#[derive(Clone, Copy)]
struct Lane {
    side: SideName,
    work: Work,
    threads: usize,
}

pub(crate) fn engine(options: &EngineOptions) -> anyhow::Result<()> {
    let cores = measure::cores()?.len();
    ensure!(
        options.threads.iter().all(|threads| (1..=cores).contains(threads)),
        "--threads must be from 1 to {cores}, the number of cores"
    );
    ensure!(options.seconds_per_cell > 0.0, "--seconds-per-cell must be greater than 0");

    let machine = Machine::current()?;
    let mut run = Run { options, sequences: BTreeMap::new(), cells: Vec::new(), left_out: Vec::new(), company: 0 };
    run.cells()?;
    let (growth, noise) = if run.wants(Scenario::Growth) { growth::rounds(options)? } else { Default::default() };
    let memory = if run.wants(Scenario::Memory) { memory::of_engine(options)? } else { Vec::new() };

    let results = EngineResults {
        machine,
        command: machine::command(),
        rounds: options.rounds,
        seconds_per_cell: options.seconds_per_cell,
        value_bytes: options.value_bytes,
        left_out: run.left_out,
        cells: run.cells,
        growth,
        noise,
        memory,
    };
    results::save(&options.paths.engine(), &results)?;
    anstream::eprint!("{}", report::verdicts(&results));
    report::write(&options.paths)
}

impl Run<'_> {
    fn wants(&self, scenario: Scenario) -> bool {
        self.options.scenarios.contains(&scenario)
    }

    fn cells(&mut self) -> anyhow::Result<()> {
        let timed = [Scenario::Get, Scenario::Chained, Scenario::Write, Scenario::Hot, Scenario::Atomic];
        if !timed.into_iter().any(|scenario| self.wants(scenario)) {
            return Ok(());
        }

        let mut sizes = self.options.keys.clone();
        sizes.sort_unstable();
        sizes.dedup();
        for keys in sizes {
            if self.fits(&self.options.sides, keys) {
                self.all_together(keys)?;
            } else {
                self.one_peer_at_a_time(keys)?;
            }
            self.sequences.clear();
        }
        Ok(())
    }

    fn all_together(&mut self, keys: usize) -> anyhow::Result<()> {
        let mut loaded = LoadedMaps::new();
        for &side in &self.options.sides {
            self.load(&mut loaded, side, keys);
        }
        self.work(&loaded, keys)
    }

    /// Loads the other maps one at a time, while kvd and the baseline stay in memory.
    fn one_peer_at_a_time(&mut self, keys: usize) -> anyhow::Result<()> {
        let (peers, others): (Vec<SideName>, Vec<SideName>) =
            self.options.sides.iter().partition(|side| side.is_peer());
        let peers = if peers.is_empty() { vec![None] } else { peers.into_iter().map(Some).collect() };

        let mut loaded = LoadedMaps::new();
        for peer in peers {
            let group: Vec<SideName> = others.iter().copied().chain(peer).collect();
            let absent = group.iter().copied().filter(|side| !loaded.contains_key(side)).collect::<Vec<_>>();
            if !self.fits(&absent, keys) {
                let names = group.iter().map(SideName::to_string).collect::<Vec<_>>().join(", ");
                let text = format!("{keys} keys in {names}: not enough memory is available");
                anstream::eprintln!("warning: skipped {text}");
                self.left_out.push(text);
                continue;
            }

            for side in absent {
                self.load(&mut loaded, side, keys);
            }
            self.work(&loaded, keys)?;
            if let Some(peer) = peer {
                loaded.remove(&peer);
            }
        }
        Ok(())
    }

    /// Runs all selected workloads on the loaded maps.
    fn work(&mut self, loaded: &LoadedMaps, keys: usize) -> anyhow::Result<()> {
        self.company += 1;
        let threads = self.options.threads.clone();
        for dist in self.options.dist.clone() {
            self.gets(loaded, keys, dist, &threads)?;
            if self.wants(Scenario::Write) {
                for percent in self.options.writes.clone().into_iter().filter(|&percent| percent > 0) {
                    let mut mixed = maps(loaded, Work::Mixed(percent), &threads);
                    if percent >= PIPELINED_PERCENT_MIN && loaded.contains_key(&SideName::Kvd) {
                        mixed.extend(lanes([&SideName::Kvd], Work::Pipelined(percent), &threads));
                    }
                    self.group(loaded, keys, dist, mixed)?;
                }
            }
        }

        if self.wants(Scenario::Hot) {
            self.group(loaded, keys, Dist::Hot, maps(loaded, Work::Get, &threads))?;
        }

        if self.wants(Scenario::Atomic) && loaded.contains_key(&SideName::Kvd) {
            let lanes = [Work::SetSingly, Work::BatchedSet, Work::SetTogether].map(|work| Lane {
                side: SideName::Kvd,
                work,
                threads: 1,
            });
            self.group(loaded, keys, Dist::Uniform, lanes.to_vec())?;
        }
        Ok(())
    }

    fn gets(&mut self, loaded: &LoadedMaps, keys: usize, dist: Dist, threads: &[usize]) -> anyhow::Result<()> {
        if self.wants(Scenario::Get) {
            let mut lanes = lanes(loaded.keys(), Work::Get, threads);
            if loaded.contains_key(&SideName::Kvd) {
                lanes.extend(self::lanes([&SideName::Kvd], Work::BatchedGet, threads));
            }
            self.group(loaded, keys, dist, lanes)?;
        }
        if self.wants(Scenario::Chained) {
            self.group(loaded, keys, dist, lanes(loaded.keys(), Work::ChainedGet, &[1]))?;
        }
        Ok(())
    }

    fn load(&self, loaded: &mut LoadedMaps, side: SideName, keys: usize) {
        anstream::eprintln!("{keys} keys: loading {side}");
        loaded.insert(side, side.load(keys, &keys::value(self.options.value_bytes)));
    }

    /// Runs all rounds for a set of measurements that are compared with each other.
    fn group(&mut self, loaded: &LoadedMaps, keys: usize, dist: Dist, mut lanes: Vec<Lane>) -> anyhow::Result<()> {
        let first = self.cells.len();
        self.cells.extend(lanes.iter().map(|&Lane { side, work, threads }| Cell {
            workload: Workload { work, keys, dist, threads },
            side,
            company: self.company,
            ns: Vec::new(),
        }));

        let sequence = self.sequences.entry((keys, dist as u8)).or_insert_with(|| keys::sequence(dist, keys));
        for round in 0..self.options.rounds as usize {
            for &Lane { side, work, threads } in &lanes {
                // Start at a new offset to avoid the keys that the previous round left in the CPU cache.
                let start = round * sequence.len() / self.options.rounds as usize;
                let job = Job { work, threads, keys, sequence, start, seconds: self.options.seconds_per_cell };
                let ns = loaded[&side].measure(&job)?;
                let workload = Workload { work, keys, dist, threads };
                let cell = self.cells[first..].iter_mut().find(|cell| cell.side == side && cell.workload == workload);
                cell.expect("each lane has its cell").ns.push((ns * 100.0).round() / 100.0);
            }
            // Rotate the order to avoid bias from warm-up.
            lanes.rotate_left(1);
        }

        for cell in &self.cells[first..] {
            anstream::eprintln!("{}", report::line(cell));
        }
        Ok(())
    }

    fn fits(&self, sides: &[SideName], keys: usize) -> bool {
        let needed: usize = sides.iter().map(|side| keys * side.bytes_per_key_max(self.options.value_bytes)).sum();
        // If the available memory is unknown, assume that the maps fit.
        let available = procfs::Meminfo::current().ok().and_then(|memory| memory.mem_available);
        available.is_none_or(|available| (needed as u64) < available)
    }
}

fn lanes<'a>(sides: impl IntoIterator<Item = &'a SideName>, work: Work, threads: &[usize]) -> Vec<Lane> {
    let of_side = |&side: &SideName| threads.iter().map(move |&threads| Lane { side, work, threads });
    sides.into_iter().flat_map(of_side).collect()
}

fn maps(loaded: &LoadedMaps, work: Work, threads: &[usize]) -> Vec<Lane> {
    lanes(loaded.keys().filter(|side| side.is_map()), work, threads)
}
