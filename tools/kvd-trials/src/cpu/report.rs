//! The results of the benchmark, and their Markdown tables.

use std::collections::BTreeMap;

use serde::Serialize;

use super::Subject;
use super::cases::{BASELINE_RATIO_MAX, Case, LEASE_RATIO_MAX, LONE_WAKE_UPS_MAX};
use crate::rounds::{median, ratios};

/// The cost of one request in one round, summed over all servers.
#[derive(Clone, Copy, Serialize)]
pub(super) struct Cost {
    pub(super) cpu_us: f64,
    pub(super) wake_ups: f64,
    pub(super) per_second: f64,
}

/// The rounds of one case.
#[derive(Serialize)]
pub(super) struct Row {
    pub(super) case: Case,
    pub(super) rounds: BTreeMap<Subject, Vec<Cost>>,
}

impl Row {
    fn median(&self, subject: Subject, metric: fn(&Cost) -> f64) -> Option<f64> {
        self.rounds.get(&subject).map(|rounds| median(rounds.iter().map(metric)))
    }

    /// Formats a subject's CPU time and wake-ups.
    fn cost(&self, subject: Subject) -> String {
        let medians = self.median(subject, |cost| cost.cpu_us).zip(self.median(subject, |cost| cost.wake_ups));
        medians.map_or(String::new(), |(cpu_us, wake_ups)| format!("{cpu_us:.1} µs; {wake_ups:.2}"))
    }

    /// Returns the ratio of one subject's CPU time to another's in each round.
    fn ratios(&self, subject: Subject, other: Subject) -> Option<Vec<f64>> {
        Some(ratios(self.rounds.get(&subject)?, self.rounds.get(&other)?, |cost| cost.cpu_us))
    }

    /// Formats the median and the range of the ratios. A tie with the baseline must still show whether it meets a target.
    fn ratio(&self, subject: Subject, other: Subject) -> String {
        let Some(mut ratios) = self.ratios(subject, other) else { return String::new() };
        ratios.sort_by(f64::total_cmp);
        format!("{:.2} ({:.2} to {:.2})", median(ratios.iter().copied()), ratios[0], ratios[ratios.len() - 1])
    }

    /// Formats the targets, and marks those that kvd misses.
    fn targets(&self) -> String {
        let ratio = self.ratios(Subject::Kvd, Subject::Baseline).map(median);
        let mut text = format!("{BASELINE_RATIO_MAX}{}", verdict(ratio, BASELINE_RATIO_MAX));
        if self.case == Case::LoneSet {
            let wake_ups = self.median(Subject::Kvd, |cost| cost.wake_ups);
            text += &format!("; {LONE_WAKE_UPS_MAX} wake-ups{}", verdict(wake_ups, LONE_WAKE_UPS_MAX));
        }
        text
    }

    /// Formats the target of the mode `lease`, and marks a miss.
    fn lease_target(&self) -> String {
        let ratio = self.ratios(Subject::Lease, Subject::Standalone).map(median);
        format!("{LEASE_RATIO_MAX}{}", verdict(ratio, LEASE_RATIO_MAX))
    }

    fn has_valkey(&self) -> bool {
        self.rounds.keys().any(|subject| subject.is_valkey())
    }
}

fn verdict(found: Option<f64>, target: f64) -> &'static str {
    if found.is_some_and(|found| found > target) { " (missed)" } else { "" }
}

/// Prints the comparisons with the baseline, with a standalone server and with Valkey.
pub(super) fn print(rows: &[Row]) {
    print_baseline(rows);
    print_read_modes(rows);
    print_valkey(rows);
}

fn print_baseline(rows: &[Row]) {
    anstream::println!("\n| CPU time; wake-ups of a request | kvd | Baseline | Ratio of CPU time | Target |");
    anstream::println!("|---|--:|--:|--:|--:|");
    for row in rows {
        let columns = [
            row.cost(Subject::Kvd),
            row.cost(Subject::Baseline),
            row.ratio(Subject::Kvd, Subject::Baseline),
            row.targets(),
        ];
        anstream::println!("| {} | {} |", row.case.title(), columns.join(" | "));
    }
}

fn print_read_modes(rows: &[Row]) {
    let rows = Vec::from_iter(rows.iter().filter(|row| row.case.compares_read_modes()));
    if rows.is_empty() {
        return;
    }

    anstream::println!(
        "\n| CPU time; wake-ups of a request | Standalone | `lease` | Ratio | `linearizable` | Ratio | `local` | Ratio \
         | Target of `lease` |"
    );
    anstream::println!("|---|{}", "--:|".repeat(8));
    for row in rows {
        let modes = [Subject::Lease, Subject::Kvd, Subject::Local];
        let columns = modes.map(|mode| format!("{} | {}", row.cost(mode), row.ratio(mode, Subject::Standalone)));
        let standalone = row.cost(Subject::Standalone);
        anstream::println!(
            "| {} | {standalone} | {} | {} |",
            row.case.title(),
            columns.join(" | "),
            row.lease_target()
        );
    }
}

fn print_valkey(rows: &[Row]) {
    if !rows.iter().any(Row::has_valkey) {
        return;
    }
    let peers = [Subject::Valkey, Subject::ValkeyDurable];
    let heads = peers.map(|peer| format!("{} | Ratio of CPU time", peer.title()));
    anstream::println!("\n| CPU time; wake-ups of a request | kvd | {} |", heads.join(" | "));
    anstream::println!("|---|--:|--:|--:|--:|--:|");
    for row in rows.iter().filter(|row| row.has_valkey()) {
        let columns = peers.map(|peer| format!("{} | {}", row.cost(peer), row.ratio(Subject::Kvd, peer)));
        anstream::println!("| {} | {} | {} |", row.case.title(), row.cost(Subject::Kvd), columns.join(" | "));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_target_of_a_lone_set_is_judged_separately() {
        let targets = |cpu_us, wake_ups| {
            let cost = |cpu_us| vec![Cost { cpu_us, wake_ups, per_second: 1.0 }];
            let rounds = BTreeMap::from([(Subject::Kvd, cost(cpu_us)), (Subject::Baseline, cost(100.0))]);
            Row { case: Case::LoneSet, rounds }.targets()
        };

        assert_eq!(targets(80.0, 30.0), "1.05; 25 wake-ups (missed)");
        assert_eq!(targets(110.0, 22.0), "1.05 (missed); 25 wake-ups");
    }

    #[test]
    fn lease_is_judged_against_a_standalone_server() {
        let target = |cpu_us| {
            let cost = |cpu_us| vec![Cost { cpu_us, wake_ups: 1.0, per_second: 1.0 }];
            let rounds = BTreeMap::from([(Subject::Lease, cost(cpu_us)), (Subject::Standalone, cost(10.0))]);
            Row { case: Case::LoneGet, rounds }.lease_target()
        };

        assert_eq!(target(13.0), "1.4");
        assert_eq!(target(15.0), "1.4 (missed)");
    }
}
