//! `kvd-bench maps` compares the engine with other concurrent maps on two threads, with half gets and half sets.

use super::{PIPELINED, record};
use crate::args::RoundOptions;
use crate::keys::Dist;
use crate::measure::{self, Lane, Work};
use crate::sides::SideName;

const METRICS: [(&str, Dist); 2] =
    [("Uniform: million operations/s", Dist::Uniform), ("Zipf: million operations/s", Dist::Zipf)];
const THREADS: usize = 2;

pub(crate) fn maps(options: &RoundOptions) -> anyhow::Result<()> {
    let kvd = SideName::Kvd.load(options.keys);
    let peers = SideName::PEERS.map(|side| side.load(options.keys));

    let lane = |map, work| Lane { map, work, threads: THREADS };
    let mut lanes = vec![lane(&kvd, Work::Mixed), lane(&kvd, Work::Pipelined)];
    lanes.extend(peers.iter().map(|map| lane(map, Work::Mixed)));

    for (metric, dist) in METRICS {
        let times = measure::compare(&lanes, options.keys, dist, options.rounds, options.seconds / 2.0)?;
        for (lane, ns) in lanes.iter().zip(times) {
            let side = if lane.work == Work::Pipelined { PIPELINED } else { lane.map.side.name() };
            record(metric, side, ns.iter().map(|ns| THREADS as f64 * 1e3 / ns));
        }
    }
    Ok(())
}
