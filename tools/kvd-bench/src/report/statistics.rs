//! Computes medians and ratios. Ratios are computed within each round, so that changes in machine speed cancel out.

use crate::keys::Dist;
pub(super) use crate::keys::count;
use crate::measure::Work;
use crate::results::{Cell, EngineResults, Workload};
use crate::sides::SideName;

/// Returns the distinct names in order of first appearance.
pub(super) fn distinct<'r, T>(results: &'r [T], name: impl Fn(&'r T) -> &'r String) -> Vec<&'r str> {
    let mut found: Vec<&str> = Vec::new();
    for name in results.iter().map(name) {
        if !found.contains(&name.as_str()) {
            found.push(name);
        }
    }
    found
}

/// Returns the median, or NaN for an empty slice.
pub(super) fn median(figures: &[f64]) -> f64 {
    let mut sorted = figures.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    match sorted.len() {
        0 => f64::NAN,
        length if length % 2 == 1 => sorted[middle],
        _ => (sorted[middle - 1] + sorted[middle]) / 2.0,
    }
}

pub(super) fn min(figures: &[f64]) -> f64 {
    figures.iter().copied().fold(f64::NAN, f64::min)
}

pub(super) fn name(workload: &Workload) -> String {
    let Workload { work, keys, dist, threads } = *workload;
    let work = match work {
        Work::Get => "gets".to_owned(),
        Work::ChainedGet => "chained gets".to_owned(),
        Work::BatchedGet => "gets in batches of 16".to_owned(),
        Work::Mixed(percent) => format!("{percent}% sets"),
        Work::Pipelined(percent) => format!("{percent}% sets in pipelines of 16"),
        Work::SetSingly => "16 single sets".to_owned(),
        Work::BatchedSet => "sets in batches of 16".to_owned(),
        Work::SetTogether => "atomic sets of 16".to_owned(),
    };
    let threads = if threads == 1 { "1 thread".to_owned() } else { format!("{threads} threads") };
    format!("{work}, {} keys, {dist}, {threads}", count(keys))
}

impl EngineResults {
    /// Returns a map's results for a workload. There are several if the map was measured in several groups.
    fn cells(&self, side: SideName, workload: Workload) -> impl Iterator<Item = &Cell> {
        self.cells.iter().filter(move |cell| cell.side == side && cell.workload == workload)
    }

    /// Returns nanoseconds per operation for each round.
    pub(super) fn ns(&self, side: SideName, workload: Workload) -> Vec<f64> {
        self.cells(side, workload).flat_map(|cell| cell.ns.iter().copied()).collect()
    }

    /// Returns the median per-round ratio of the time of `above` to the time of `below`.
    pub(super) fn ratio(&self, above: (SideName, Workload), below: (SideName, Workload)) -> Option<f64> {
        let ratios = self.ratios(above, below);
        (!ratios.is_empty()).then(|| median(&ratios))
    }

    /// Returns each round's ratio of the time of `above` to the time of `below`.
    pub(super) fn ratios(&self, above: (SideName, Workload), below: (SideName, Workload)) -> Vec<f64> {
        let mut ratios = Vec::new();
        for above in self.cells(above.0, above.1) {
            let same_group = self.cells(below.0, below.1).filter(|below| below.company == above.company);
            ratios.extend(
                same_group.flat_map(|below| above.ns.iter().zip(&below.ns).map(|(above, below)| above / below)),
            );
        }
        ratios
    }

    /// Returns the fastest map other than kvd and the baseline.
    pub(super) fn best_peer(&self, workload: Workload) -> Option<SideName> {
        let peers = self.cells.iter().filter(|cell| cell.side.is_peer() && cell.workload == workload);
        let best = peers.min_by(|a, b| median(&a.ns).total_cmp(&median(&b.ns)))?;
        Some(best.side)
    }

    /// Returns the fastest other map's time on `peers` divided by kvd's time on `kvd_workload`, and that map's name.
    pub(super) fn against_best_peer(&self, kvd_workload: Workload, peers: Workload) -> Option<(f64, SideName)> {
        let best = self.best_peer(peers)?;
        Some((self.ratio((best, peers), (SideName::Kvd, kvd_workload))?, best))
    }

    /// Returns the throughput on `workload.threads` threads relative to one thread.
    pub(super) fn scaling(&self, side: SideName, workload: Workload) -> Option<f64> {
        let ratio = self.ratio((side, Workload { threads: 1, ..workload }), (side, workload))?;
        Some(ratio * workload.threads as f64)
    }

    /// Returns the matching workloads in measurement order.
    pub(super) fn workloads(&self, wanted: impl Fn(&Workload) -> bool) -> Vec<Workload> {
        let mut workloads = Vec::new();
        for cell in &self.cells {
            if wanted(&cell.workload) && !workloads.contains(&cell.workload) {
                workloads.push(cell.workload);
            }
        }
        workloads
    }
}

/// Returns false for the hot-key workload, which measures thread scaling and not the effect of key count.
pub(super) fn is_spread(workload: &Workload) -> bool {
    workload.dist != Dist::Hot
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::machine::Machine;

    pub(in crate::report) fn workload(work: Work, threads: usize) -> Workload {
        Workload { work, keys: 1_000_000, dist: Dist::Zipf, threads }
    }

    pub(in crate::report) fn results(cells: Vec<(SideName, Workload, usize, Vec<f64>)>) -> EngineResults {
        let cells = cells.into_iter().map(|(side, workload, company, ns)| Cell { workload, side, company, ns });
        EngineResults {
            machine: Machine {
                cpu: "any".to_owned(),
                cores: 2,
                memory_bytes: 1 << 30,
                kernel: "any".to_owned(),
                huge_pages: "never".to_owned(),
                load_average_before: 0.0,
                allocator: "system".to_owned(),
                commit: "unknown".to_owned(),
                versions: Default::default(),
            },
            command: "kvd-bench engine".to_owned(),
            rounds: 3,
            seconds_per_cell: 0.1,
            value_bytes: 64,
            left_out: Vec::new(),
            cells: cells.collect(),
            growth: Vec::new(),
            noise: Vec::new(),
            memory: Vec::new(),
        }
    }

    #[test]
    fn median_and_minimum_are_correct() {
        assert_eq!(median(&[3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(&[4.0, 1.0, 2.0, 3.0]), 2.5);
        assert!(median(&[]).is_nan());
        assert_eq!(min(&[3.0, 1.0, 2.0]), 1.0);
    }

    #[test]
    fn ratios_are_computed_per_round() {
        let get = workload(Work::Get, 1);
        // The machine is three times slower in the second round, which must not affect the ratio.
        let kvd = (SideName::Kvd, get, 1, vec![100.0, 300.0, 102.0]);
        let papaya = (SideName::Papaya, get, 1, vec![200.0, 600.0, 204.0]);
        let results = results(vec![kvd, papaya]);
        assert_eq!(results.ratio((SideName::Papaya, get), (SideName::Kvd, get)), Some(2.0));
        assert_eq!(results.ratio((SideName::Scc, get), (SideName::Kvd, get)), None);
    }

    #[test]
    fn ratios_use_results_from_the_same_group() {
        let get = workload(Work::Get, 1);
        let results = results(vec![
            (SideName::Kvd, get, 1, vec![100.0]),
            (SideName::Papaya, get, 1, vec![200.0]),
            (SideName::Kvd, get, 2, vec![50.0]),
            (SideName::Scc, get, 2, vec![75.0]),
        ]);
        assert_eq!(results.ratio((SideName::Scc, get), (SideName::Kvd, get)), Some(1.5));
        assert_eq!(results.against_best_peer(get, get), Some((1.5, SideName::Scc)));
        assert_eq!(results.ns(SideName::Kvd, get), [100.0, 50.0]);
    }

    #[test]
    fn linear_scaling_on_two_threads_is_two() {
        let one = workload(Work::Get, 1);
        let two = workload(Work::Get, 2);
        let results = results(vec![(SideName::Kvd, one, 1, vec![100.0]), (SideName::Kvd, two, 1, vec![100.0])]);
        assert_eq!(results.scaling(SideName::Kvd, two), Some(2.0));
    }
}
