//! Renders the engine section of the report, and provides Markdown table helpers.

use std::collections::BTreeSet;

use super::statistics::{self, median, min};
use super::targets::Verdict;
use crate::keys::Dist;
use crate::machine::Machine;
use crate::measure::Work;
use crate::results::{EngineResults, Growth, Latency, MemoryResult, Workload};
use crate::sides::SideName;

const SIDES: &str = "\
kvd's engine is compared in process with papaya, dashmap, scc and *shards*, a set of 256 hashbrown tables with
parking_lot read-write locks. kvd uses its own hash function and the others use rapidhash. All maps use the same
allocator, and a get copies the value out. The *floor* is a lower bound: it hashes the key, takes two dependent
cache misses and copies the value, without key comparison or synchronization.

Each round measures every map. Values are medians over the rounds, and ratios are medians of the per-round
ratios. Minimums are in parentheses.
";

pub(super) fn engine(results: &EngineResults) -> String {
    let EngineResults { rounds, seconds_per_cell, value_bytes, .. } = results;
    let mut text = format!("{SIDES}\n{}\n", machine(&results.machine, &results.command));
    text += &format!(
        "{rounds} rounds of {seconds_per_cell} s each, with 16-byte keys and {value_bytes}-byte \
         values.\n"
    );
    for left_out in &results.left_out {
        text += &format!("\nLeft out: {left_out}.\n");
    }

    let threads: BTreeSet<usize> = results.cells.iter().map(|cell| cell.workload.threads).collect();
    for threads in threads {
        let workloads_of =
            |work: fn(&Work) -> bool| results.workloads(|workload| workload.threads == threads && work(&workload.work));
        let title = |what: &str| format!("{what}, {threads} thread{}", if threads == 1 { "" } else { "s" });
        let gets = workloads_of(|work| matches!(work, Work::Get | Work::BatchedGet));
        section(&mut text, &title("Gets"), GETS, costs(results, &gets));
        section(
            &mut text,
            &title("Chained gets"),
            CHAINED,
            costs(results, &workloads_of(|work| *work == Work::ChainedGet)),
        );
        let mixed = workloads_of(|work| matches!(work, Work::Mixed(_) | Work::Pipelined(_)));
        section(&mut text, &title("Gets and sets"), SETS, costs(results, &mixed));
        let together = workloads_of(|work| matches!(work, Work::SetSingly | Work::BatchedSet | Work::SetTogether));
        section(&mut text, &title("Atomic sets"), ATOMIC, costs(results, &together));
    }

    section(&mut text, "More threads", SCALING, scaling(results));
    section(&mut text, "Growing from nothing", GROWTH, growth(results));
    section(&mut text, "Memory", MEMORY, memory(&results.memory));
    text
}

const GETS: &str = "\
Values are nanoseconds per get on each thread. Consecutive gets can overlap in the CPU. A batch reads 16 keys in
one call.";
const CHAINED: &str = "\
Values are nanoseconds per get. Each key depends on the previous value, so gets cannot overlap.";
const SETS: &str = "\
Values are nanoseconds per operation on each thread. Sets overwrite existing keys. Only kvd has pipelines, so a
pipelined row is compared with single operations on the other maps.";
const ATOMIC: &str = "Values are nanoseconds per key for setting 16 keys individually, in one batch, and atomically.";
const SCALING: &str = "Values are read throughput relative to one thread.";
const GROWTH: &str = "\
One thread fills an empty map while another reads an existing key every 2 us. Get latency is measured from the
scheduled start time. The longest put and get are medians over the rounds, with the maximum in parentheses. The
row *the machine* shows the pauses seen by threads that only read the clock; shorter latencies cannot be
distinguished from this noise. Latencies other than p50 are in milliseconds.";
const MEMORY: &str = "\
The table shows resident bytes per key, excluding the key and value, after loading and after churn. Churn
overwrites every value with one of 32 to 256 bytes, then removes and reinserts half of the keys. Get and set
times are for uniformly chosen keys on one thread. Each row is measured in a separate process.";

/// Appends a section, unless its table is empty.
fn section(text: &mut String, title: &str, words: &str, table: Option<String>) {
    if let Some(table) = table {
        let words = if words.is_empty() { String::new() } else { format!("{words}\n\n") };
        *text += &format!("\n### {title}\n\n{words}{table}");
    }
}

fn machine(machine: &Machine, command: &str) -> String {
    let Machine { cpu, cores, kernel, huge_pages, load_average_before, allocator, versions, .. } = machine;
    let gib = machine.memory_bytes as f64 / f64::from(1 << 30);
    let versions: Vec<String> = versions.iter().map(|(name, version)| format!("{name} {version}")).collect();
    let rows = [
        ("machine", format!("{cpu}, {cores} cores, {gib:.1} GiB, Linux {kernel}, huge pages: {huge_pages}")),
        ("load average before", load_average_before.to_string()),
        ("allocator", allocator.clone()),
        ("versions", versions.join(", ")),
        ("command", format!("`{command}`")),
    ];
    table(&["", ""], rows.into_iter().map(|(what, value)| vec![what.to_owned(), value]).collect()).unwrap_or_default()
}

pub(super) fn verdicts(verdicts: &[Verdict]) -> Option<String> {
    let rows = verdicts.iter().map(|verdict| {
        let Verdict { what, measured, bound, note } = verdict;
        let figure = |value: f64| format!("{}{}", short(value), bound.unit);
        let target = format!("{} {}", bound.words(), figure(bound.target));
        let result = verdict.result().to_owned();
        vec![what.clone(), figure(*measured), note.clone(), target, figure(bound.stretch), result]
    });
    table(&["what", "measured", "compared with", "target", "stretch", "result"], rows.collect())
}

/// Renders a table with a row per workload and a column per map.
fn costs(results: &EngineResults, workloads: &[Workload]) -> Option<String> {
    let sides = sides(results, workloads);
    let with = |wanted: fn(SideName) -> bool| sides.iter().any(|&side| wanted(side));
    let peers = with(SideName::is_peer);
    let floor = with(|side| side == SideName::Floor);

    let mut head: Vec<String> = vec!["what".to_owned()];
    head.extend(sides.iter().map(SideName::to_string));
    head.extend(peers.then(|| "best map / kvd".to_owned()));
    head.extend(floor.then(|| "kvd / floor".to_owned()));

    let rows = workloads.iter().map(|&workload| {
        // Compare kvd's batches and pipelines with the other maps' single operations.
        let others = match workload.work {
            Work::BatchedGet => Workload { work: Work::Get, ..workload },
            Work::Pipelined(percent) => Workload { work: Work::Mixed(percent), ..workload },
            _ => workload,
        };
        let mut row = vec![statistics::name(&workload)];
        row.extend(sides.iter().map(|&side| cost(&results.ns(side, workload))));

        let kvd = (SideName::Kvd, workload);
        let against_best = results.best_peer(others).map(|best| results.ratios((best, others), kvd));
        row.extend(peers.then(|| ratio_cell(&against_best.unwrap_or_default())));
        row.extend(floor.then(|| ratio_cell(&results.ratios(kvd, (SideName::Floor, others)))));
        row
    });
    table(&head, rows.collect())
}

/// Returns the median of the rounds' ratios, or their range if the rounds disagree about the winner.
fn ratio_cell(ratios: &[f64]) -> String {
    let Some(highest) = ratios.iter().copied().reduce(f64::max) else { return String::new() };
    let lowest = min(ratios);

    if (lowest..=highest).contains(&1.0) {
        format!("tie ({} to {})", short(lowest), short(highest))
    } else {
        short(median(ratios))
    }
}

fn scaling(results: &EngineResults) -> Option<String> {
    let workloads = results
        .workloads(|workload| workload.threads > 1 && workload.work == Work::Get && workload.dist != Dist::Uniform);
    let sides = sides(results, &workloads);
    let head: Vec<String> = ["what".to_owned()].into_iter().chain(sides.iter().map(SideName::to_string)).collect();
    let rows = workloads.iter().map(|&workload| {
        let scaling = sides.iter().map(|&side| results.scaling(side, workload).map_or(String::new(), short));
        [statistics::name(&workload)].into_iter().chain(scaling).collect()
    });
    table(&head, rows.collect())
}

fn sides(results: &EngineResults, workloads: &[Workload]) -> Vec<SideName> {
    let measured = results.cells.iter().filter(|cell| workloads.contains(&cell.workload));
    measured.map(|cell| cell.side).collect::<BTreeSet<_>>().into_iter().collect()
}

fn growth(results: &EngineResults) -> Option<String> {
    let sides: BTreeSet<SideName> = results.growth.iter().map(|growth| growth.side).collect();
    let mut rows: Vec<Vec<String>> = Vec::new();
    for side in sides {
        let growths: Vec<&Growth> = results.growth.iter().filter(|growth| growth.side == side).collect();
        let seconds: Vec<f64> = growths.iter().map(|growth| growth.seconds).collect();
        let mut row = vec![side.to_string(), short(median(&seconds))];
        for of in [(|growth| growth.put) as fn(&Growth) -> Latency, |growth| growth.get] {
            row.extend(latencies(&growths.iter().map(|growth| of(growth)).collect::<Vec<_>>()));
        }
        rows.push(row);
    }

    if !results.noise.is_empty() && !rows.is_empty() {
        let mut row = vec!["the machine".to_owned(), String::new()];
        row.extend(latencies(&results.noise));
        row.resize(8, String::new());
        rows.push(row);
    }

    let head =
        ["side", "seconds", "put p50, ns", "put p99.99", "longest put", "get p50, ns", "get p99.99", "longest get"];
    table(&head, rows)
}

/// Formats the p50, p99.99 and maximum latency.
fn latencies(rounds: &[Latency]) -> [String; 3] {
    let of = |figure: fn(&Latency) -> u64| rounds.iter().map(|latency| figure(latency) as f64).collect::<Vec<f64>>();
    let ms = |ns: f64| format!("{:.3}", ns / 1e6);
    let longest = of(|latency| latency.max);
    let worst = longest.iter().copied().fold(0.0, f64::max);
    let p9999 = ms(median(&of(|latency| latency.p9999)));
    [short(median(&of(|latency| latency.p50))), p9999, format!("{} ({})", ms(median(&longest)), ms(worst))]
}

fn memory(results: &[MemoryResult]) -> Option<String> {
    let rows = results.iter().map(|result| {
        vec![
            result.side.to_string(),
            statistics::count(result.keys),
            short(result.loaded.overhead_per_key(result.keys)),
            short(result.churned.overhead_per_key(result.keys)),
            cost(&result.get_ns),
            cost(&result.set_ns),
            short(result.huge_page_bytes as f64 / f64::from(1 << 20)),
        ]
    });

    let head = ["side", "keys", "loaded, B", "churned, B", "get, ns", "set, ns", "huge pages, MiB"];
    table(&head, rows.collect())
}

/// Formats the median, with the minimum in parentheses.
fn cost(ns: &[f64]) -> String {
    if ns.is_empty() { String::new() } else { format!("{} ({})", short(median(ns)), short(min(ns))) }
}

/// Formats a number with about three significant digits. More would only show noise.
pub(super) fn short(figure: f64) -> String {
    match figure.abs() {
        size if size >= 100.0 || size == 0.0 => format!("{figure:.0}"),
        size if size >= 10.0 => format!("{figure:.1}"),
        _ => format!("{figure:.2}"),
    }
}

pub(super) fn table(head: &[impl AsRef<str>], rows: Vec<Vec<String>>) -> Option<String> {
    if rows.is_empty() {
        return None;
    }
    let head: Vec<&str> = head.iter().map(AsRef::as_ref).collect();
    let mut text = format!("| {} |\n|{}\n", head.join(" | "), "---|".repeat(head.len()));
    for row in rows {
        text += &format!("| {} |\n", row.join(" | "));
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::statistics::tests::{results, workload};

    #[test]
    fn row_has_all_maps_and_both_ratios() {
        let get = workload(Work::Get, 1);
        let results = results(vec![
            (SideName::Kvd, get, 1, vec![100.0, 90.0, 110.0]),
            (SideName::Papaya, get, 1, vec![150.0, 135.0, 165.0]),
            (SideName::Floor, get, 1, vec![80.0, 72.0, 88.0]),
        ]);
        assert_eq!(
            costs(&results, &[get]).unwrap(),
            "| what | kvd | papaya | floor | best map / kvd | kvd / floor |\n\
             |---|---|---|---|---|---|\n\
             | gets, 1 M keys, Zipf, 1 thread | 100 (90.0) | 150 (135) | 80.0 (72.0) | 1.50 | 1.25 |\n"
        );
    }

    #[test]
    fn rounds_that_disagree_are_a_tie() {
        assert_eq!(ratio_cell(&[1.2, 0.9, 1.3]), "tie (0.90 to 1.30)");
    }

    #[test]
    fn empty_sections_are_omitted() {
        let text = engine(&results(Vec::new()));
        assert!(!text.contains("###"), "{text}");
        assert!(text.contains("`kvd-bench engine`"));
    }
}
