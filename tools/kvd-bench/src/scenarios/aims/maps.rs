//! Compares the engine with other concurrent maps on two threads, with half gets and half sets.

use super::{Run, VALUE_BYTES, in_order};
use crate::keys::{self, Dist};
use crate::measure::{Job, Work};
use crate::results::{MAPS_UNIFORM, MAPS_ZIPF, PIPELINED};
use crate::sides::SideName;

const MAPS: [SideName; 5] = [SideName::Kvd, SideName::Papaya, SideName::Dashmap, SideName::Scc, SideName::Shards];
const THREADS: usize = 2;
const SET_PERCENT: u32 = 50;

pub(super) fn maps(run: &Run<'_>) -> anyhow::Result<()> {
    let keys = run.options.keys;
    let maps = MAPS.map(|name| (name, name.load(keys, &keys::value(VALUE_BYTES))));
    let mut sides: Vec<_> = maps.iter().map(|(name, map)| (name.to_string(), map, Work::Mixed(SET_PERCENT))).collect();
    sides.insert(1, (PIPELINED.to_owned(), &maps[0].1, Work::Pipelined(SET_PERCENT)));
    for (metric, dist) in [(MAPS_UNIFORM, Dist::Uniform), (MAPS_ZIPF, Dist::Zipf)] {
        let sequence = &keys::sequence(dist, keys);
        for round in run.rounds() {
            // Start at a new offset to avoid the keys that the previous round left in the CPU cache.
            let start = round as usize * sequence.len() / run.options.rounds as usize;
            for (name, map, work) in in_order(round, &sides) {
                let job =
                    Job { work: *work, threads: THREADS, keys, sequence, start, seconds: run.options.seconds / 2.0 };
                run.record(metric, name, THREADS as f64 * 1e3 / map.measure(&job)?);
            }
        }
    }
    Ok(())
}
