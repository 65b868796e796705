//! The results of the benchmark, and their Markdown tables.

use std::collections::BTreeMap;

use serde::Serialize;

use super::cluster::Role;
use super::{Case, Subject};
use crate::load::Load;
use crate::rounds::median;

/// The results of one case.
#[derive(Serialize)]
pub(super) struct Row {
    #[serde(flatten)]
    pub(super) case: Case,
    pub(super) measured_rtt_ms: f64,
    pub(super) cells: Vec<Cell>,
}

/// The rounds of one subject in one role.
#[derive(Serialize)]
pub(super) struct Cell {
    subject: Subject,
    role: Role,
    /// The median of the rounds' median latencies, divided by the measured round trip.
    round_trips: f64,
    medians_ms: Vec<f64>,
    operations: usize,
    per_second: f64,
}

impl Cell {
    pub(super) fn of(subject: Subject, role: Role, rounds: &[Load], rtt_ms: f64) -> Cell {
        let medians_ms = Vec::from_iter(rounds.iter().map(|load| load.quantile_ms(0.5)));
        Cell {
            subject,
            role,
            round_trips: (100.0 * median(medians_ms.iter().copied()) / rtt_ms).round() / 100.0,
            medians_ms,
            operations: rounds.iter().map(Load::count).sum(),
            per_second: median(rounds.iter().map(Load::rate)).round(),
        }
    }
}

impl Row {
    fn misses_target(&self, cell: &Cell) -> bool {
        let Some([at_leader, at_follower]) = self.case.targets() else { return false };
        let target = if cell.role == Role::Leader { at_leader } else { at_follower };
        cell.subject == Subject::Kvd && cell.round_trips > target
    }

    /// Formats the row for a table that has a column for each subject.
    pub(super) fn format(&self, subjects: &[Subject]) -> String {
        let mut columns = vec![self.case.operation.title().to_owned(), self.case.clients.to_string()];
        for subject in subjects {
            let cells = self.cells.iter().filter(|cell| cell.subject == *subject);
            let figures = cells.map(|cell| {
                let emphasis = if self.misses_target(cell) { "**" } else { "" };
                format!("{emphasis}{:.2}{emphasis}", cell.round_trips)
            });
            columns.push(Vec::from_iter(figures).join("; "));
        }

        let is_missed = self.cells.iter().any(|cell| self.misses_target(cell));
        let verdict = if is_missed { " (missed)" } else { "" };
        let targets =
            self.case.targets().map(|[at_leader, at_follower]| format!("{at_leader}; {at_follower}{verdict}"));
        columns.push(targets.unwrap_or_default());
        format!("| {} |", columns.join(" | "))
    }
}

/// Prints the head of the table for one delay.
pub(super) fn print_head(rtt_ms: f64, measured_rtt_ms: f64, roles: &[Role], subjects: &[Subject]) {
    let places = roles.iter().map(|role| if *role == Role::Leader { "at the leader" } else { "at a follower" });
    let names = Vec::from_iter(subjects.iter().map(|subject| subject.title()));

    anstream::println!(
        "\nThe members are {rtt_ms} ms apart, and the measured round trip is {measured_rtt_ms:.2} ms.\n"
    );
    anstream::println!(
        "| Median round trips {} | Clients | {} | Target |",
        Vec::from_iter(places).join("; "),
        names.join(" | ")
    );
    anstream::println!("|---|--:|{}--:|", "--:|".repeat(subjects.len()));
}

pub(super) fn print_versions(versions: &BTreeMap<Subject, String>) {
    for (subject, version) in versions {
        anstream::println!("- {}: {version}", subject.title());
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::super::operations::Operation;
    use super::*;

    #[test]
    fn only_the_judged_case_of_kvd_can_miss_a_target() {
        let cell = |subject, role, latency_ms| {
            let load = Load::of(vec![(Instant::now(), Duration::from_millis(latency_ms))], Duration::from_secs(1));
            Cell::of(subject, role, &[load], 20.0)
        };
        let format = |clients| {
            let cells = vec![
                cell(Subject::Kvd, Role::Leader, 25),
                cell(Subject::Kvd, Role::Follower, 56),
                cell(Subject::Etcd, Role::Leader, 30),
            ];
            let case = Case { operation: Operation::Write, rtt_ms: 20.0, clients };
            Row { case, measured_rtt_ms: 20.0, cells }.format(&[Subject::Kvd, Subject::Etcd])
        };

        assert_eq!(format(16), "| A write | 16 | 1.25; **2.80** | 1.50 | 1.25; 2.35 (missed) |");
        assert_eq!(format(128), "| A write | 128 | 1.25; 2.80 | 1.50 |  |");
    }
}
