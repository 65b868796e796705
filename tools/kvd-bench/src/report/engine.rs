//! Renders the engine section of the report.

use std::collections::BTreeSet;

use super::{distinct, facts, table};
use crate::keys::Dist;
use crate::machine::Machine;
use crate::measure::Work;
use crate::results::{Cell, EngineResults, Workload};
use crate::rounds::{format_ratio, median, ratios};
use crate::sides::SideName;

const SIDES: &str = "\
kvd's engine is compared in process with papaya, dashmap, scc and *shards*, a set of 256 hashbrown tables with
parking_lot read-write locks. kvd uses its own hash function and the others use rapidhash. All maps use the same
allocator, and a get copies the value out. The *floor* is a lower bound: it hashes the key, takes two dependent
cache misses and copies the value, without key comparison or synchronization.

Each round measures every map. Values are medians over the rounds, and ratios are medians of the per-round
ratios. Minimums are in parentheses.
";
const GETS: &str = "\
Values are nanoseconds per get on each thread. Consecutive gets can overlap in the CPU. A batch reads 16 keys in
one call.";
const CHAINED: &str = "\
Values are nanoseconds per get. Each key depends on the previous value, so gets cannot overlap.";
const SCALING: &str = "Values are read throughput relative to one thread.";

pub(super) fn section(results: &EngineResults) -> String {
    let EngineResults { rounds, seconds_per_cell, value_bytes, cells, .. } = results;
    let mut text = format!("{SIDES}\n{}\n", setup(&results.machine, &results.command));
    text +=
        &format!("{rounds} rounds of {seconds_per_cell} s each, with 16-byte keys and {value_bytes}-byte values.\n");

    let workloads = distinct(cells.iter().map(|cell| cell.workload));
    let thread_counts: BTreeSet<usize> = workloads.iter().map(|workload| workload.threads).collect();
    for threads in thread_counts {
        let unit = if threads == 1 { "thread" } else { "threads" };
        let selected = workloads.iter().filter(|workload| workload.threads == threads);
        let (chained, gets): (Vec<&Workload>, _) = selected.partition(|workload| workload.work == Work::ChainedGet);

        for (title, introduction, workloads) in [("Gets", GETS, gets), ("Chained gets", CHAINED, chained)] {
            let rows = workloads.into_iter().map(|workload| cost_row(cells, *workload)).collect();
            let title = format!("{title}, {threads} {unit}");
            text += &subsection(&title, introduction, &["best map / kvd", "kvd / floor"], rows);
        }
    }

    let scaling_rows = workloads.iter().filter_map(|workload| scaling_row(cells, *workload)).collect();
    text + &subsection("More threads", SCALING, &[], scaling_rows)
}

fn setup(machine: &Machine, command: &str) -> String {
    let Machine { cpu, cores, kernel, huge_pages, load_average_before, allocator, versions, .. } = machine;
    let gib = machine.memory_bytes as f64 / f64::from(1 << 30);
    let versions: Vec<String> = versions.iter().map(|(name, version)| format!("{name} {version}")).collect();
    facts([
        ("machine", format!("{cpu}, {cores} cores, {gib:.1} GiB, Linux {kernel}, huge pages: {huge_pages}")),
        ("load average before", load_average_before.to_string()),
        ("allocator", allocator.clone()),
        ("versions", versions.join(", ")),
        ("command", format!("`{command}`")),
    ])
}

/// Renders a table with a column for each side and each of `ratio_names`. Returns an empty string if there are no rows.
fn subsection(title: &str, introduction: &str, ratio_names: &[&str], rows: Vec<Vec<String>>) -> String {
    if rows.is_empty() {
        return String::new();
    }

    let head = [&["what"], &SideName::ALL.map(SideName::name)[..], ratio_names].concat();
    format!("\n### {title}\n\n{introduction}\n\n{}", table(&head, rows))
}

/// Returns each side's time, and kvd's ratios to the fastest other map and to the floor.
fn cost_row(cells: &[Cell], workload: Workload) -> Vec<String> {
    let mut row = vec![workload.to_string()];
    row.extend(SideName::ALL.map(|side| find(cells, side, workload).map(cost).unwrap_or_default()));

    // Only kvd has batches, so they are compared with the single gets of the other sides.
    let unbatched = if workload.work == Work::BatchedGet { Workload { work: Work::Get, ..workload } } else { workload };
    let peers = SideName::PEERS.into_iter().filter_map(|side| find(cells, side, unbatched));
    let best_peer = peers.min_by(|first, second| first.median_ns().total_cmp(&second.median_ns()));
    let kvd = find(cells, SideName::Kvd, workload);
    let floor = find(cells, SideName::Floor, unbatched);

    for (numerator, denominator) in [(best_peer, kvd), (kvd, floor)] {
        row.push(time_ratios(numerator, denominator).map(|ratios| format_ratio(&ratios)).unwrap_or_default());
    }
    row
}

/// Returns each side's throughput relative to one thread, if the workload is one of several threads on popular keys.
fn scaling_row(cells: &[Cell], workload: Workload) -> Option<Vec<String>> {
    if workload.threads == 1 || workload.work != Work::Get || workload.dist == Dist::Uniform {
        return None;
    }

    let one_thread = Workload { threads: 1, ..workload };
    let mut row = vec![workload.to_string()];
    for side in SideName::ALL {
        let ratios = time_ratios(find(cells, side, one_thread), find(cells, side, workload));
        row.push(ratios.map(|ratios| short(median(ratios) * workload.threads as f64)).unwrap_or_default());
    }
    Some(row)
}

fn find(cells: &[Cell], side: SideName, workload: Workload) -> Option<&Cell> {
    cells.iter().find(|cell| cell.side == side && cell.workload == workload)
}

/// Returns each round's ratio of two cells' times, if both cells were measured.
fn time_ratios(numerator: Option<&Cell>, denominator: Option<&Cell>) -> Option<Vec<f64>> {
    Some(ratios(&numerator?.ns, &denominator?.ns, |ns| *ns))
}

/// Formats the median time, with the minimum in parentheses.
fn cost(cell: &Cell) -> String {
    let minimum = cell.ns.iter().copied().fold(f64::NAN, f64::min);
    format!("{} ({})", short(cell.median_ns()), short(minimum))
}

/// Formats a number with about three significant digits. More would only show noise.
fn short(number: f64) -> String {
    match number {
        100.0.. => format!("{number:.0}"),
        10.0.. => format!("{number:.1}"),
        _ => format!("{number:.2}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GET: Workload = Workload { work: Work::Get, keys: 1_000_000, dist: Dist::Zipf, threads: 1 };

    fn cell(side: SideName, workload: Workload, ns: &[f64]) -> Cell {
        Cell { workload, side, ns: ns.to_vec() }
    }

    #[test]
    fn kvd_is_compared_with_single_gets_of_the_fastest_map_and_the_floor() {
        let batched = Workload { work: Work::BatchedGet, ..GET };
        let cells = [
            cell(SideName::Kvd, GET, &[100.0, 90.0, 110.0]),
            cell(SideName::Kvd, batched, &[50.0, 45.0, 55.0]),
            cell(SideName::Papaya, GET, &[200.0, 180.0, 220.0]),
            cell(SideName::Scc, GET, &[150.0, 135.0, 165.0]),
            cell(SideName::Floor, GET, &[40.0, 36.0, 44.0]),
        ];

        assert_eq!(
            cost_row(&cells, GET).join("|"),
            "gets, 1 M keys, Zipf, 1 thread|100 (90.0)|200 (180)||150 (135)||40.0 (36.0)|1.50|2.50"
        );
        assert!(cost_row(&cells, batched).join("|").ends_with("|50.0 (45.0)||||||3.00|1.25"));
    }

    #[test]
    fn scaling_is_the_throughput_relative_to_one_thread() {
        let two_threads = Workload { threads: 2, ..GET };
        let cells = [cell(SideName::Kvd, GET, &[100.0]), cell(SideName::Kvd, two_threads, &[125.0])];

        assert_eq!(scaling_row(&cells, two_threads).unwrap()[1], "1.60");
    }
}
