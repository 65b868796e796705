//! Renders the durability section of the report. Ratios to Redis are medians of per-round ratios.

use super::statistics::{cell, count, median, ratios};
use super::tables::{short, table};
use crate::results::{DurableResults, ManyKeys, Snapshot, Writes};

const SETUP: &str = "\
kvd and Redis run one after the other on the same disk, with all cores and their default thread counts. A
single-threaded client uses keep-alive connections without pipelining. *kvd* uses HTTP, and *kvd, RESP* uses the
same protocol as Redis, which separates the cost of the journal from that of the protocol. Keys have 16 bytes
and values 64. Automatic snapshots and journal rewrites are disabled. Values are medians over the rounds, and
ratios are medians of the per-round ratios.
";
const WRITES: &str = "\
The clients overwrite 100,000 keys. *always* syncs each write before acknowledging it (`--fsync always`,
`appendfsync always`). *each second* is kvd's default (`--fsync interval`, `appendfsync everysec`). *never*
disables persistence (`--in-memory`, `appendonly no`). CPU is the server's user and system time. *Steal* is the
CPU time taken by the hypervisor across all cores (`/proc/stat`).";
const COST: &str = "The table divides each server's *each second* result by its *never* result, with 64 clients.";
const RESTART: &str = "\
Restart time runs from process start to the first response. It is measured with only the journal after SIGKILL,
and with a snapshot after a clean shutdown. Sizes are disk usage. For Redis, the journal is the append-only file
and the snapshot is the RDB file.";

pub(super) fn section(results: &DurableResults) -> String {
    let DurableResults { machine, keys, seconds, rounds, key_rounds, gets_per_second, .. } = results;
    let gib = machine.memory_bytes as f64 / f64::from(1 << 30);
    let servers: Vec<&str> = results.servers.values().map(String::as_str).collect();
    let facts = [
        ("machine", format!("{}, {} cores, {gib:.1} GiB, Linux {}", machine.cpu, machine.cores, machine.kernel)),
        ("load average before", machine.load_average_before.to_string()),
        ("commit", machine.commit.clone()),
        ("servers", servers.join("; ")),
        (
            "the disk alone",
            format!("{} writes of 128 bytes with fdatasync/s", short(median(&results.disk_syncs_per_second))),
        ),
        ("command", format!("`{}`", results.command)),
    ];
    let facts = facts.into_iter().map(|(what, value)| vec![what.to_owned(), value]).collect();
    let mut text = format!("{SETUP}\n{}", table(&["", ""], facts).unwrap_or_default());
    let mut add = |title: &str, words: &str, head: &[&str], rows: Vec<Vec<String>>| {
        text += &format!("\n### {title}\n\n{words}\n\n{}", table(head, rows).unwrap_or_default());
    };
    let sides = ["what", "kvd", "redis", "kvd / redis"];
    let ours = ours(results);
    let mut writers = vec!["what".to_owned()];
    writers.extend(ours.iter().copied().chain(["redis"]).map(str::to_owned));
    writers.extend(ours.iter().map(|side| format!("{side} / redis")));
    let writers: Vec<&str> = writers.iter().map(String::as_str).collect();

    let words = format!("{rounds} rounds of {seconds} s each.\n{WRITES}");
    add("Writes", &words, &writers, writes(results, &ours));
    add("The cost of a journal", COST, &writers[..ours.len() + 2], cost(results, &ours));
    let keys = count(*keys);
    let words = format!(
        "{key_rounds} rounds with {keys} uniformly chosen keys, at {gets_per_second} gets per second on 16 \
         connections. Latency is measured from the\nscheduled send time. *Without* covers the {seconds} s before \
         the snapshot. Values are medians over all snapshots."
    );
    let rows = [
        snapshots(results, "p99.9 without, us", |made| made.gets_before.p99_9_us),
        snapshots(results, "p99.9 during a snapshot, us", |made| made.gets_during.p99_9_us),
        snapshots(results, "during / without", |made| made.gets_during.p99_9_us / made.gets_before.p99_9_us),
        snapshots(results, "p50 without, us", |made| made.gets_before.p50_us),
        snapshots(results, "p50 during a snapshot, us", |made| made.gets_during.p50_us),
        snapshots(results, "longest without, us", |made| made.gets_before.longest_us),
        snapshots(results, "longest during a snapshot, us", |made| made.gets_during.longest_us),
        snapshots(results, "the snapshot, s", |made| made.seconds),
    ];
    add("Gets during a snapshot", &words, &sides, rows.to_vec());
    let all = results.keys as f64;
    let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    let rows = [
        many(results, "restart with the journal, keys/s", |run| all / run.journal_start_seconds),
        many(results, "restart with the snapshot, keys/s", |run| all / run.snapshot_start_seconds),
        many(results, "restart with the journal, s", |run| run.journal_start_seconds),
        many(results, "restart with the snapshot, s", |run| run.snapshot_start_seconds),
        many(results, "journal, MiB", |run| mib(run.journal_bytes)),
        many(results, "snapshot, MiB", |run| mib(run.snapshot_bytes)),
        many(results, "journal and snapshots after several, MiB", |run| mib(run.total_bytes)),
    ];
    add(&format!("Restart with {keys} keys, and bytes on disk"), RESTART, &sides, rows.to_vec());
    text
}

/// A metric's label and the function that extracts it.
type WritesFigure = (&'static str, fn(&Writes) -> f64);

/// Returns the kvd configurations that have write results.
fn ours(results: &DurableResults) -> Vec<&'static str> {
    let wrote = |side: &&str| results.writes.iter().any(|run| run.side == *side);
    ["kvd", "kvd, RESP"].into_iter().filter(wrote).collect()
}

fn writes(results: &DurableResults, ours: &[&str]) -> Vec<Vec<String>> {
    let mut turns: Vec<(&str, usize)> = Vec::new();
    for run in &results.writes {
        if !turns.contains(&(&run.fsync, run.clients)) {
            turns.push((&run.fsync, run.clients));
        }
    }
    let figures: [WritesFigure; 5] = [
        ("writes/s", |run| run.writes_per_second),
        ("server CPU per write, us", |run| run.server_cpu_us_per_write),
        ("p50, us", |run| run.p50_us),
        ("p99.9, us", |run| run.p99_9_us),
        ("steal, ms/s", |run| run.steal_ms_per_second.unwrap_or(f64::NAN)),
    ];
    let row = |(fsync, clients): (&str, usize), (what, figure): WritesFigure| {
        let of = |side: &str| written(results, side, fsync, clients, figure);
        let plural = if clients == 1 { "" } else { "s" };
        beside(
            &format!("{fsync}, {clients} client{plural}: {what}"),
            &ours.iter().map(|side| of(side)).collect::<Vec<_>>(),
            &of("redis"),
        )
    };
    turns.into_iter().flat_map(|turn| figures.map(|figure| row(turn, figure))).collect()
}

/// Returns one value of the metric per round.
fn written(results: &DurableResults, side: &str, fsync: &str, clients: usize, figure: fn(&Writes) -> f64) -> Vec<f64> {
    let wanted = |run: &&Writes| run.side == side && run.fsync == fsync && run.clients == clients;
    results.writes.iter().filter(wanted).map(figure).collect()
}

fn cost(results: &DurableResults, ours: &[&str]) -> Vec<Vec<String>> {
    let figures: [WritesFigure; 2] =
        [("writes/s", |run| run.writes_per_second), ("server CPU per write", |run| run.server_cpu_us_per_write)];
    let row = |(what, figure): WritesFigure| {
        let of = |side: &str| {
            let [with, without] = ["each second", "never"].map(|fsync| written(results, side, fsync, 64, figure));
            cell(&ratios(&with, &without))
        };
        let sides = ours.iter().copied().chain(["redis"]);
        std::iter::once(what.to_owned()).chain(sides.map(of)).collect()
    };
    figures.map(row).to_vec()
}

fn many(results: &DurableResults, what: &str, figure: impl Fn(&ManyKeys) -> f64) -> Vec<String> {
    let of = |side: &str| runs(results, side).map(&figure).collect::<Vec<_>>();
    beside(what, &[of("kvd")], &of("redis"))
}

fn snapshots(results: &DurableResults, what: &str, figure: impl Fn(&Snapshot) -> f64) -> Vec<String> {
    let of = |side: &str| runs(results, side).flat_map(|run| &run.snapshots).map(&figure).collect::<Vec<_>>();
    beside(what, &[of("kvd")], &of("redis"))
}

fn runs<'a>(results: &'a DurableResults, side: &'a str) -> impl Iterator<Item = &'a ManyKeys> {
    results.many_keys.iter().filter(move |run| run.side == side)
}

fn beside(what: &str, ours: &[Vec<f64>], redis: &[f64]) -> Vec<String> {
    let mut row = vec![what.to_owned()];
    row.extend(ours.iter().map(|ours| cell(ours)));
    row.push(cell(redis));
    row.extend(ours.iter().map(|ours| {
        let ratios = ratios(ours, redis);
        // Leave the cell empty after a division by zero.
        if ratios.iter().all(|ratio| ratio.is_finite()) { cell(&ratios) } else { String::new() }
    }));
    row
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_are_per_round_and_missing_results_are_blank() {
        // The per-round ratios are 0.5, 2 and 0.5. The ratio of the medians would be 1.
        assert_eq!(beside("x", &[vec![1.0, 2.0, 4.0]], &[2.0, 1.0, 8.0]), ["x", "2.00", "2.00", "0.50"]);
        assert_eq!(beside("x", &[vec![1.0]], &[]), ["x", "1.00", "", ""]);
        assert_eq!(beside("x", &[vec![1.0, 0.0]], &[0.0, 0.0]), ["x", "0.50", "0", ""]);
    }
}
