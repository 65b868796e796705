//! `kvd-bench maps` compares the engine with other concurrent maps on two threads, with half gets and half sets.

use super::rounds::{PIPELINED, VALUE_BYTES, in_order, record};
use crate::args::RoundOptions;
use crate::keys::{self, Dist};
use crate::measure::{Job, Work};
use crate::sides::SideName;

const MAPS: [SideName; 5] = [SideName::Kvd, SideName::Papaya, SideName::Dashmap, SideName::Scc, SideName::Shards];
const METRICS: [(&str, Dist); 2] =
    [("Uniform: million operations/s", Dist::Uniform), ("Zipf: million operations/s", Dist::Zipf)];
const THREADS: usize = 2;
const SET_PERCENT: u32 = 50;

pub(crate) fn maps(options: &RoundOptions) -> anyhow::Result<()> {
    let RoundOptions { keys, rounds, seconds } = *options;
    let maps = MAPS.map(|name| (name, name.load(keys, &keys::value(VALUE_BYTES))));
    let mut sides: Vec<_> = maps.iter().map(|(name, map)| (name.to_string(), map, Work::Mixed(SET_PERCENT))).collect();
    sides.insert(1, (PIPELINED.to_owned(), &maps[0].1, Work::Pipelined(SET_PERCENT)));

    for (metric, dist) in METRICS {
        let sequence = &keys::sequence(dist, keys);
        for round in 1..=rounds {
            // Start at a new offset to avoid the keys that the previous round left in the CPU cache.
            let start = round as usize * sequence.len() / rounds as usize;
            for (name, map, work) in in_order(round, &sides) {
                let job = Job { work: *work, threads: THREADS, keys, sequence, start, seconds: seconds / 2.0 };
                record(metric, name, THREADS as f64 * 1e3 / map.measure(&job)?);
            }
        }
    }
    Ok(())
}
