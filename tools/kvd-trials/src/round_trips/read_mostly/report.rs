//! The results of the benchmark, and their Markdown tables.

use std::collections::BTreeMap;

use anyhow::ensure;
use serde::Serialize;

use super::Subject;
use super::workloads::{Request, Workload};
use crate::leases::LeaseReads;
use crate::round_trips::JUDGED_RTT_MS;
use crate::round_trips::busy_clients::Sample;
use crate::round_trips::cluster::Role;
use crate::rounds::median;

/// The longest that a write may take when the holder of a lease stops responding.
const STALL_TARGET_S: f64 = 0.5;

const ROLES: [Role; 2] = [Role::Leader, Role::Follower];

/// One measurement of a workload in one cluster.
pub(super) struct Round {
    pub(super) samples: Vec<Sample<(Role, Request)>>,
    pub(super) lease_reads: LeaseReads,
}

impl Round {
    fn latencies_ms(&self, role: Role, request: Request) -> Vec<f64> {
        let samples = self.samples.iter().filter(|sample| sample.kind == (role, request));
        samples.map(|sample| sample.latency.as_secs_f64() * 1_000.0).collect()
    }
}

/// The results of a workload in one cluster. Each pair has the values at the leader and at the followers.
#[derive(Serialize)]
pub(super) struct Cell {
    /// The median of the rounds' mean latencies, in round trips.
    read_round_trips: [f64; 2],
    /// The median latency of the writes of all rounds, in round trips.
    write_round_trips: [f64; 2],
    reads: [usize; 2],
    writes: [usize; 2],
    /// The share of the reads that a lease has covered.
    covered_percent: Option<u64>,
}

impl Cell {
    /// Summarises the rounds. Fails if they are too short to contain reads and writes in both roles.
    pub(super) fn of(rounds: &[Round], rtt_ms: f64) -> anyhow::Result<Cell> {
        let latencies = |role, request| Vec::from_iter(rounds.iter().map(|round| round.latencies_ms(role, request)));
        let reads = ROLES.map(|role| latencies(role, Request::Read));
        let writes = ROLES.map(|role| latencies(role, Request::Write).concat());
        let is_complete = !reads.iter().flatten().chain(&writes).any(Vec::is_empty);
        ensure!(is_complete, "expected reads and writes at the leader and at a follower; raise --seconds");

        let mut lease_reads = LeaseReads::default();
        for round in rounds {
            lease_reads += round.lease_reads;
        }

        let mean = |values: &Vec<f64>| values.iter().sum::<f64>() / values.len() as f64;
        let round_trips = |latency_ms: f64| (100.0 * latency_ms / rtt_ms).round() / 100.0;
        Ok(Cell {
            read_round_trips: reads.each_ref().map(|rounds| round_trips(median(rounds.iter().map(mean)))),
            write_round_trips: writes.each_ref().map(|writes| round_trips(median(writes.iter().copied()))),
            reads: reads.each_ref().map(|rounds| rounds.iter().map(Vec::len).sum()),
            writes: writes.each_ref().map(Vec::len),
            covered_percent: lease_reads.percent(),
        })
    }

    fn round_trips(&self, request: Request) -> [f64; 2] {
        if request == Request::Read { self.read_round_trips } else { self.write_round_trips }
    }
}

#[derive(Serialize)]
pub(super) struct Row {
    pub(super) workload: Workload,
    pub(super) cells: BTreeMap<Subject, Cell>,
}

/// The results at one delay.
#[derive(Serialize)]
pub(super) struct Table {
    pub(super) rtt_ms: f64,
    pub(super) measured_rtt_ms: f64,
    pub(super) rows: Vec<Row>,
    /// The longest write of each round while a follower was paused.
    pub(super) longest_writes_s: BTreeMap<Subject, Vec<f64>>,
}

impl Table {
    /// Prints the table, with a column for each subject.
    pub(super) fn print(&self, subjects: &[Subject]) {
        let Table { rtt_ms, measured_rtt_ms, .. } = self;
        let names = Vec::from_iter(subjects.iter().map(|subject| subject.title()));
        anstream::println!(
            "\nThe members are {rtt_ms} ms apart, and the measured round trip is {measured_rtt_ms:.2} ms.\n"
        );
        anstream::println!("| At the leader; at a follower | {} | Target of `lease` |", names.join(" | "));
        anstream::println!("|---|{}--:|", "--:|".repeat(subjects.len()));

        for request in [Request::Read, Request::Write] {
            for row in &self.rows {
                anstream::println!("{}", self.format_row(row, request, subjects));
            }
        }
        anstream::println!("{}", self.format_stall(subjects));

        let share = |row: &Row| {
            let percent = row.cells.get(&Subject::Lease)?.covered_percent?;
            Some(format!("{percent}% for {}", row.workload.title(Request::Read)))
        };
        let shares = Vec::from_iter(self.rows.iter().filter_map(share));
        if !shares.is_empty() {
            anstream::println!("\nThe reads under a lease were {}.", shares.join(", "));
        }
    }

    fn format_row(&self, row: &Row, request: Request, subjects: &[Subject]) -> String {
        let statistic = if request == Request::Read { "Mean" } else { "Median" };
        let title = format!("{statistic} round trips of {}", row.workload.title(request));
        let figures = |subject| row.cells.get(&subject).map(|cell| cell.round_trips(request).to_vec());

        // A request's time on its own member is a larger part of a shorter round trip.
        let targets = row.workload.targets(request);
        let targets = if self.rtt_ms == JUDGED_RTT_MS { &targets[..] } else { &[] };
        format_line(&title, subjects, figures, targets)
    }

    fn format_stall(&self, subjects: &[Subject]) -> String {
        let longest = |rounds: &Vec<f64>| vec![rounds.iter().copied().fold(0.0, f64::max)];
        let figures = |subject| self.longest_writes_s.get(&subject).map(longest);
        format_line("The longest write when a follower stops responding, in s", subjects, figures, &[STALL_TARGET_S])
    }
}

/// Formats a row, and marks the figures of the mode `lease` that exceed their targets.
fn format_line(
    title: &str,
    subjects: &[Subject],
    figures: impl Fn(Subject) -> Option<Vec<f64>>,
    targets: &[f64],
) -> String {
    let mut columns = vec![title.to_owned()];
    let mut verdict = "";
    for &subject in subjects {
        let mut texts = Vec::new();
        for (at, figure) in figures(subject).into_iter().flatten().enumerate() {
            if subject == Subject::Lease && targets.get(at).is_some_and(|target| figure > *target) {
                verdict = " (missed)";
                texts.push(format!("**{figure:.2}**"));
            } else {
                texts.push(format!("{figure:.2}"));
            }
        }
        columns.push(texts.join("; "));
    }

    columns.push(Vec::from_iter(targets.iter().map(f64::to_string)).join("; ") + verdict);
    format!("| {} |", columns.join(" | "))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    fn round(latencies_ms: &[(Request, u64)]) -> Round {
        let sample = |role, &(request, ms): &(Request, u64)| Sample {
            kind: (role, request),
            completed_at: Instant::now(),
            latency: Duration::from_millis(ms),
        };
        let samples = ROLES.into_iter().flat_map(|role| latencies_ms.iter().map(move |entry| sample(role, entry)));
        Round { samples: samples.collect(), lease_reads: LeaseReads::default() }
    }

    #[test]
    fn one_slow_read_raises_the_mean_and_only_lease_misses_a_target() {
        let read = Request::Read;
        let write = Request::Write;
        let cell = || Cell::of(&[round(&[(read, 0), (read, 0), (read, 9), (write, 22)])], 20.0).unwrap();
        let subjects = [Subject::Lease, Subject::Local, Subject::Etcd];
        let cells = BTreeMap::from([(Subject::Lease, cell()), (Subject::Local, cell())]);
        let row = Row { workload: Workload::Zipf, cells };
        let table = Table { rtt_ms: 20.0, measured_rtt_ms: 20.0, rows: Vec::new(), longest_writes_s: BTreeMap::new() };

        assert_eq!(
            table.format_row(&row, read, &subjects),
            "| Mean round trips of GET of Zipf keys | **0.15**; 0.15 | 0.15; 0.15 |  | 0.1; 0.2 (missed) |"
        );
    }

    #[test]
    fn rounds_without_writes_are_an_error() {
        assert!(Cell::of(&[round(&[(Request::Read, 1)])], 20.0).is_err());
    }
}
