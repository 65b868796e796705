//! Builds the table of performance targets, with a column per processor and one for the worst result.

use super::compare::{CPU, values};
use super::statistics::{median, ratios};
use super::tables::{short, table};
use crate::args::Part;
use crate::measure::Work;
use crate::results::{
    AimResults, BATCHED_KEYS, Column, CompareResults, DurableResults, EngineResults, GROWTH, Ratio, growth_name,
};
use crate::sides::SideName;

/// The measurement that a row is computed from.
#[derive(Clone, Copy)]
enum Source {
    /// Server CPU time per key, as (benchmark, workload, kvd side, other side).
    Cpu(Part, &'static str, &'static str, &'static str),
    /// The named result of the overload benchmark.
    Overload(&'static str),
    Engine,
    Memory,
    /// Write throughput for (kvd side, fsync policy), relative to Redis with `appendfsync always`.
    Durable(&'static str, &'static str),
    Growth,
}
use Source::{Cpu, Durable, Overload};

#[derive(Clone, Copy)]
enum Aim {
    AtMost(f64),
    AtLeast(f64),
    /// No target. The row gives context for the previous row, and higher is better.
    None,
}
use Aim::{AtLeast, AtMost};

const GET: &str = "GET, 64 B, 50 connections, 1 deep";
const SET: &str = "SET, 64 B, 50 connections, 1 deep";
const SET_500: &str = "SET, 64 B, 500 connections, 1 deep";
const SET_DEEP: &str = "SET, 64 B, 50 connections, 16 deep";
const SET_LARGE: &str = "SET, 1 MiB, 50 connections, 1 deep";
const MSET: &str = "set of 100 keys, 64 B, 50 connections, 1 deep";
const MGET: &str = "get of 100 keys, 64 B, 50 connections, 1 deep";
const JSON: &str = "kvd, REST with JSON";
const CBOR: &str = "kvd, REST with CBOR";

const ROWS: [(&str, Source, Aim); 21] = [
    ("GET, RESP: CPU / epoll loop", Cpu(Part::Resp, GET, "kvd", "epoll loop"), AtMost(1.10)),
    ("GET, HTTP: CPU / epoll loop", Cpu(Part::Rest, GET, "kvd", "epoll loop"), AtMost(1.08)),
    ("SET, 50 connections: CPU / Redis", Cpu(Part::Resp, SET, "kvd", "redis"), AtMost(0.95)),
    ("SET, 500 connections: CPU / Redis", Cpu(Part::Resp, SET_500, "kvd", "redis"), AtMost(0.95)),
    ("SET, 50 connections: CPU / memcached", Cpu(Part::Resp, SET, "kvd", "memcached"), AtMost(1.05)),
    ("SET, 500 connections: CPU / memcached", Cpu(Part::Resp, SET_500, "kvd", "memcached"), AtMost(1.05)),
    ("SET, 16 deep, with a journal: CPU / Redis", Cpu(Part::Journal, SET_DEEP, "kvd", "redis"), AtMost(0.5)),
    ("SET of 1 MiB: CPU / memcached", Cpu(Part::Resp, SET_LARGE, "kvd", "memcached"), AtMost(1.05)),
    ("set of 100 keys, JSON: CPU / Redis MSET", Cpu(Part::Batches, MSET, JSON, "redis"), AtMost(1.0)),
    ("set of 100 keys, CBOR: CPU / Redis MSET", Cpu(Part::Batches, MSET, CBOR, "redis"), AtMost(0.8)),
    ("get of 100 keys, JSON: CPU / Redis MGET", Cpu(Part::Batches, MGET, JSON, "redis"), AtMost(0.5)),
    ("get of 100 keys, CBOR: CPU / Redis MGET", Cpu(Part::Batches, MGET, CBOR, "redis"), AtMost(0.4)),
    ("overload: requests/s / the peak", Overload("requests/s of the peak before and after"), AtLeast(0.95)),
    ("overload: ms until p99 is as before", Overload("until p99 is that of before, ms"), AtMost(100.0)),
    ("engine, half sets, 2 threads: speed / best map", Source::Engine, AtLeast(1.0)),
    ("memory above key and value, set by REST, bytes", Source::Memory, AtMost(32.0)),
    ("fsync always, RESP: writes/s / Redis", Durable("kvd, RESP", "always"), AtLeast(1.5)),
    ("the same with no disk at all, RESP", Durable("kvd, RESP", "never"), Aim::None),
    ("fsync always, HTTP: writes/s / Redis", Durable("kvd", "always"), AtLeast(1.2)),
    ("the same with no disk at all, HTTP", Durable("kvd", "never"), Aim::None),
    ("gets while a store grows: p99.9 / Redis", Source::Growth, AtMost(1.0)),
];

/// Returns the processor name and its column of results. Rows that were not measured are omitted.
pub(crate) fn column(compared: &CompareResults, durable: &DurableResults, engine: &EngineResults) -> (String, Column) {
    let of = |part, what: &str, figure, side| {
        compared.get(&part).map_or(Vec::new(), |compared| values(compared, what, figure, side).to_vec())
    };
    let writes = |side: &str, fsync: &str| {
        let turns = durable.writes.iter().filter(|turn| turn.side == side && turn.fsync == fsync && turn.clients > 1);
        turns.map(|turn| turn.writes_per_second).collect()
    };
    let ratio = |(row, source, _): &(&str, Source, Aim)| {
        let (ours, theirs): (Vec<f64>, Option<Vec<f64>>) = match *source {
            Cpu(part, what, ours, theirs) => (of(part, what, CPU, ours), Some(of(part, what, CPU, theirs))),
            Overload(what) => (of(Part::Overload, what, "three times as many", "kvd"), None),
            Source::Engine => engine_speeds(engine)?,
            Source::Memory => (of(Part::Memory, BATCHED_KEYS, "resident bytes", "kvd"), None),
            Durable(side, fsync) => (writes(side, fsync), Some(writes("redis", "always"))),
            Source::Growth => {
                // Take the worst growth step in each round.
                let worst = |side| {
                    let steps = GROWTH[1..].iter().map(|keys| of(Part::Growth, &growth_name(*keys), "p99.9, us", side));
                    let worse = |one: Vec<f64>, other: Vec<f64>| one.iter().zip(other).map(|(a, b)| a.max(b)).collect();
                    steps.reduce(worse).unwrap_or_default()
                };
                (worst("kvd"), Some(worst("redis")))
            }
        };
        let ratio = theirs.as_ref().map_or_else(|| median(&ours), |theirs| median(&ratios(&ours, theirs)));
        (!ratio.is_nan()).then(|| Ratio { row: (*row).to_owned(), ratio, ours, theirs: theirs.unwrap_or_default() })
    };
    // Use the Git commit that the first benchmark recorded. Later benchmarks see uncommitted changes, because the first
    // one has written its results to the repository.
    let machine = compared.values().next().map_or(&durable.machine, |first| &first.machine);
    (machine.cpu.clone(), Column { commit: machine.commit.clone(), ratios: ROWS.iter().filter_map(ratio).collect() })
}

/// Returns operations per microsecond for kvd and the fastest other map, on the workload where kvd compares worst.
fn engine_speeds(engine: &EngineResults) -> Option<(Vec<f64>, Option<Vec<f64>>)> {
    let places = engine.places(|place| place.work == Work::Mixed(50) && place.threads == 2);
    let found = places.into_iter().filter_map(|place| Some((place, engine.against_best_peer(place, place)?)));
    let (place, (_, best)) = found.min_by(|(_, (a, _)), (_, (b, _))| a.total_cmp(b))?;
    let speeds = |side| engine.ns(side, place).iter().map(|ns| 1e3 / ns).collect();
    Some((speeds(SideName::Kvd), Some(speeds(best))))
}

pub(super) fn section(results: &AimResults) -> String {
    let mut head = vec!["work".to_owned(), "aim".to_owned()];
    head.extend(results.iter().map(|(processor, column)| format!("{processor}, at {}", column.commit)));
    head.push("worst".to_owned());
    let row = |(row, _, aim): &(&str, Source, Aim)| {
        let of = |column: &Column| column.ratios.iter().find(|ratio| ratio.row == *row).map(|ratio| ratio.ratio);
        let ratios: Vec<Option<f64>> = results.values().map(of).collect();
        let is_met = |ratio: f64| match *aim {
            AtMost(most) => ratio <= most,
            AtLeast(least) => ratio >= least,
            Aim::None => true,
        };
        let cell = |ratio: Option<f64>| match ratio {
            Some(ratio) if is_met(ratio) => short(ratio),
            Some(ratio) => format!("{} (missed)", short(ratio)),
            None => String::new(),
        };
        let (words, worse): (String, fn(f64, f64) -> f64) = match *aim {
            AtMost(most) => (format!("at most {}", short(most)), f64::max),
            AtLeast(least) => (format!("at least {}", short(least)), f64::min),
            Aim::None => (String::new(), f64::min),
        };
        let worst = ratios.iter().flatten().copied().reduce(worse);
        [(*row).to_owned(), words].into_iter().chain(ratios.into_iter().chain([worst]).map(cell)).collect()
    };
    let table = table(&head, ROWS.iter().map(row).collect()).unwrap_or_default();
    format!(
        "`make bench-aims` updates the column for the processor it runs on. Requests are not pipelined unless a row \
         gives a depth.\n\n{table}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_column_shows_the_worst_result() {
        let column = |cpu: f64, share: f64| {
            let ratio = |row: usize, ratio| Ratio { row: ROWS[row].0.to_owned(), ratio, ours: vec![], theirs: vec![] };
            Column { commit: "abc".to_owned(), ratios: vec![ratio(0, cpu), ratio(12, share)] }
        };
        let text = section(&[("A".to_owned(), column(1.0, 0.9)), ("B".to_owned(), column(1.2, 1.0))].into());
        for line in [
            "| work | aim | A, at abc | B, at abc | worst |",
            "| GET, RESP: CPU / epoll loop | at most 1.10 | 1.00 | 1.20 (missed) | 1.20 (missed) |",
            "| overload: requests/s / the peak | at least 0.95 | 0.90 (missed) | 1.00 | 0.90 (missed) |",
            "| GET, HTTP: CPU / epoll loop | at most 1.08 |  |  |  |",
        ] {
            assert!(text.lines().any(|own| own == line), "{line} is not in:\n{text}");
        }
    }
}
