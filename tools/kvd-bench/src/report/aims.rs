//! Renders the results of `kvd-bench aims`: the targets, and a table for each benchmark.

use super::statistics::{cell, count, distinct, median, ratios};
use super::tables::{short, table};
use crate::args::Part;
use crate::results::{
    AimResults, DURABLE_RATE, HTTP_GET_CPU, JOURNAL_SCALING, MAPS_UNIFORM, MAPS_ZIPF, MSET_CPU, PIPELINED, PartResults,
};

const METHOD: &str = "\
`make bench-aims` measures these results. Keys have 16 bytes and values 64 bytes. All servers have their default
settings, except that Valkey and Redis get an append-only file that is synced as often as kvd's journal. The load
comes from the single-threaded generator of `kvd-bench load`. CPU time includes the user and system time of all
threads and child processes of the server.

The programs alternate for several rounds, and each value is the median of the rounds. A ratio is the median of the
ratios between kvd and each round's best alternative, so it can differ from the ratio of the values.
";

#[derive(Clone, Copy)]
enum Bound {
    AtMost(f64),
    AtLeast(f64),
}
use Bound::{AtLeast, AtMost};

/// The title, benchmark, metric, side and bound of each target.
const TARGETS: [(&str, Part, &str, &str, Bound); 10] = [
    ("GET over HTTP: CPU / bare epoll loop", Part::Http, HTTP_GET_CPU, "kvd", AtMost(1.1)),
    ("Set of 100 keys in JSON: CPU / MSET of the better peer", Part::Batches, MSET_CPU, "kvd, JSON", AtMost(1.0)),
    ("Durable writes over RESP: rate / better peer", Part::Durable, DURABLE_RATE, "kvd, RESP", AtLeast(1.2)),
    ("Durable writes over HTTP: rate / better peer", Part::Durable, DURABLE_RATE, "kvd, HTTP", AtLeast(1.0)),
    ("Half sets, uniform: rate / best map", Part::Maps, MAPS_UNIFORM, "kvd", AtLeast(0.8)),
    ("Half sets, uniform, pipelined: rate / best map", Part::Maps, MAPS_UNIFORM, PIPELINED, AtLeast(0.8)),
    ("Half sets, Zipf: rate / best map", Part::Maps, MAPS_ZIPF, "kvd", AtLeast(0.8)),
    ("Half sets, Zipf, pipelined: rate / best map", Part::Maps, MAPS_ZIPF, PIPELINED, AtLeast(0.8)),
    ("Sets with a journal: two threads / one thread", Part::Journal, JOURNAL_SCALING, "kvd", AtLeast(1.7)),
    (
        "Sets with a journal, pipelined: two threads / one thread",
        Part::Journal,
        JOURNAL_SCALING,
        PIPELINED,
        AtLeast(1.7),
    ),
];

pub(super) fn sections(results: &AimResults) -> String {
    let mut text = format!("\n## Method\n\n{METHOD}");
    if let Some(targets) = targets(results) {
        text += &format!("\n## Targets\n\n{targets}");
    }
    for (part, results) in results {
        if let Some(table) = metrics(results) {
            let (title, description) = describe(*part);
            text += &format!("\n## {title}\n\n{description}\n\n{table}\n{}\n", facts(results));
        }
    }
    text
}

/// Renders the targets for which results exist.
fn targets(results: &AimResults) -> Option<String> {
    let rows = TARGETS.into_iter().filter_map(|(title, part, metric, side, bound)| {
        let results = results.get(&part)?;
        // The scaling metric is already a ratio.
        let rounds = if metric == JOURNAL_SCALING {
            results.values(metric, side).to_vec()
        } else {
            results.ratios(metric, side)
        };
        let (least, most) = (rounds.iter().copied().reduce(f64::min)?, rounds.iter().copied().reduce(f64::max)?);
        let ratio = median(&rounds);
        let (target, is_met) = match bound {
            AtMost(limit) => (format!("at most {limit:.1}"), ratio <= limit),
            AtLeast(limit) => (format!("at least {limit:.1}"), ratio >= limit),
        };
        let (range, result) = (format!("{} to {}", short(least), short(most)), if is_met { "met" } else { "missed" });
        Some(vec![title.to_owned(), short(ratio), range, target, result.to_owned()])
    });
    table(&["Work", "Ratio", "Range of the rounds", "Target", "Result"], rows.collect())
}

/// Renders a row for each metric, with a column for each side and for each of kvd's ratios.
fn metrics(results: &PartResults) -> Option<String> {
    let sides = distinct(&results.metrics, |metric| &metric.side);
    let has_others = sides.iter().any(|side| !is_kvd(side));
    let compared: Vec<&str> = sides.iter().copied().filter(|side| has_others && is_kvd(side)).collect();
    let mut head = vec!["Measurement".to_owned()];
    head.extend(sides.iter().map(|side| (*side).to_owned()));
    head.extend(compared.iter().map(|side| format!("{side} / best other")));
    let row = |metric: &str| {
        let mut row = vec![metric.to_owned()];
        row.extend(sides.iter().map(|side| cell(results.values(metric, side))));
        row.extend(compared.iter().map(|side| cell(&results.ratios(metric, side))));
        row
    };
    table(&head, distinct(&results.metrics, |metric| &metric.name).into_iter().map(row).collect())
}

fn facts(results: &PartResults) -> String {
    let PartResults { machine, command, servers, keys, metrics } = results;
    let rounds = metrics.first().map_or(0, |metric| metric.values.len());
    let took_part = servers.iter().filter(|(name, _)| metrics.iter().any(|metric| metric.side.starts_with(*name)));
    let versions: String = took_part.map(|(name, version)| format!("{name} {version}; ")).collect();
    let (cpu, cores, commit, keys) = (&machine.cpu, machine.cores, &machine.commit, count(*keys));
    format!("Setup: `{command}`; rounds: {rounds}; `--keys`: {keys}; commit {commit}; {versions}{cpu}, {cores} cores.")
}

fn is_kvd(side: &str) -> bool {
    side.starts_with("kvd")
}

impl PartResults {
    /// Returns one value per round, or an empty slice if the side was not measured.
    fn values(&self, name: &str, side: &str) -> &[f64] {
        self.metrics
            .iter()
            .find(|metric| metric.name == name && metric.side == side)
            .map_or(&[], |metric| &metric.values)
    }

    /// Divides a side's value in each round by the best value of the alternatives to kvd in that round.
    fn ratios(&self, name: &str, side: &str) -> Vec<f64> {
        let better = if name.ends_with("/s") { f64::max } else { f64::min };
        let others = self.metrics.iter().filter(|metric| metric.name == name && !is_kvd(&metric.side));
        let best = others
            .map(|metric| metric.values.clone())
            .reduce(|best, other| best.into_iter().zip(other).map(|(best, other)| better(best, other)).collect());
        ratios(self.values(name, side), &best.unwrap_or_default())
    }
}

/// Returns the heading and description of a benchmark.
fn describe(part: Part) -> (&'static str, &'static str) {
    match part {
        Part::Http => (
            "GET over HTTP",
            "Each server runs on one core, and 50 connections read from the other core. The bare epoll loop (`kvd-bench floor`)
returns the same headers as kvd, but validates almost nothing and has no durability. If fasthttp is installed, a
minimal Go server (`bench/fasthttp`) also takes part.",
        ),
        Part::Batches => (
            "Multi-key requests",
            "`/v1/mget` and `/v1/mset` are compared with MGET and MSET. Each server runs on one core, and 50 connections send
requests from the other core. A measurement of sets overwrites the data four times, and includes the snapshots and
log rewrites that the writes start.",
        ),
        Part::Durable => (
            "Durable writes",
            "Each write is synced before it is acknowledged (`--fsync always`, `appendfsync always`). 64 clients set 100,000 keys
without pipelining. The server and the load generator share all cores.",
        ),
        Part::Maps => (
            "Half sets on two threads",
            "The engine is compared in process with other concurrent maps, without a journal. Two threads alternate between gets
and sets. *shards* is a set of 256 hashbrown tables with read-write locks. The pipelined column sends the same
operations through `Engine::execute_batch`, 16 at a time. The other maps have no pipelines.",
        ),
        Part::Journal => (
            "Sets with a journal",
            "Each thread overwrites its own keys in the engine, with single calls or in pipelines of 16. A flusher thread writes
the journal to disk and syncs it once per second, as the server does. On a machine with two cores, the flusher has a
core to itself beside one writer, but takes CPU time from two writers.",
        ),
        Part::Connections => (
            "Memory per idle connection",
            "The client opens many connections, 5,000 by default, and sends one GET on each. The growth in the server's resident
memory is divided by the number of connections.",
        ),
        Part::Snapshot => (
            "Snapshots and restarts",
            "Sixteen connections send 5,000 GETs per second while the server takes a snapshot. Valkey and Redis rewrite their
append-only file, because they restart from that file. Latency is measured from the scheduled send time. A restart
follows SIGKILL and ends with the first response. The servers may use all cores.",
        ),
        Part::Expiry => (
            "GETs while keys expire",
            "Half of the keys expire at the same time, while 16 connections send 5,000 GETs per second for the other half. Latency
is measured from the scheduled send time. The servers may use all cores.",
        ),
        Part::Growth => (
            "GETs while the store grows",
            "Four connections insert 200,000 keys per second, while 16 connections send 5,000 GETs per second. Each server runs on
one core. Latency is measured from the scheduled send time.",
        ),
        Part::Process => (
            "One get from the command line",
            "The run time of `kvcli get`, which uses HTTP, is compared with that of `valkey-cli get` and `redis-cli get`.",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::statistics::tests::results;
    use crate::results::Metric;

    fn part(name: &str, sides: &[(&str, [f64; 3])]) -> PartResults {
        let metric = |(side, values): &(&str, [f64; 3])| Metric {
            name: name.to_owned(),
            side: (*side).to_owned(),
            values: values.to_vec(),
        };
        let (machine, metrics) = (results(Vec::new()).machine, sides.iter().map(metric).collect());
        PartResults { machine, command: "kvd-bench aims".to_owned(), servers: Default::default(), keys: 1_000, metrics }
    }

    #[test]
    fn ratios_use_the_better_peer_of_each_round() {
        let sides = [("kvd, RESP", [4.0, 4.0, 4.0]), ("Valkey", [2.0, 8.0, 4.0]), ("Redis", [4.0, 1.0, 5.0])];
        assert_eq!(part(MSET_CPU, &sides).ratios(MSET_CPU, "kvd, RESP"), [2.0, 4.0, 1.0]);
        let text = sections(&[(Part::Durable, part(DURABLE_RATE, &sides))].into());
        let row = "| Durable writes over RESP: rate / better peer | 0.80 | 0.50 to 1.00 | at least 1.2 | missed |";
        assert!(text.contains(row) && !text.contains("over HTTP"), "{text}");
    }

    #[test]
    fn sections_without_results_are_omitted() {
        let parts =
            [(Part::Durable, part(DURABLE_RATE, &[("kvd, RESP", [1.0; 3])])), (Part::Http, part(HTTP_GET_CPU, &[]))];
        let text = sections(&parts.into());
        let headings: Vec<&str> = text.lines().filter(|line| line.starts_with('#')).collect();
        assert_eq!(headings, ["## Method", "## Durable writes"]);
    }
}
