//! The history of a server's activity, from which dashboards can draw plots without a time series database.

use std::collections::VecDeque;
use std::mem;
use std::sync::Mutex;
use std::time::Duration;

use kvd_rest::activity::{Sample, SamplesAnswer};
use kvd_rest::body::StatsAnswer;
use kvd_store::locked;
use kvd_store::timing::Distribution;

use super::counters::Totals;
use super::label::Protocol;

/// The time between two samples.
pub(crate) const INTERVAL: Duration = Duration::from_secs(1);

/// The number of samples that are kept, which covers 15 minutes.
const SAMPLES_MAX: usize = 900;

#[derive(Default)]
pub(crate) struct Samples(Mutex<History>);

#[derive(Default)]
struct History {
    /// The samples, in the order of their times.
    samples: VecDeque<Sample>,
    /// The counters at the time of the last sample.
    totals: Totals,
    stats: StatsAnswer,
}

impl Samples {
    /// Adds a sample with the changes since the previous call.
    pub(super) fn add(&self, time_ms: u64, totals: &Totals, stats: &StatsAnswer) {
        let history = &mut *locked(&self.0);
        let new = totals.clone().since(&mem::replace(&mut history.totals, totals.clone()));
        let before = mem::replace(&mut history.stats, stats.clone());
        // A node's counters fall when a replica moves away.
        let increase = |counter: fn(&StatsAnswer) -> u64| counter(stats).saturating_sub(counter(&before));

        let mut sample = Sample::default();
        let mut durations = Distribution::default();
        for (_, total) in new.operations.iter().filter(|(operation, _)| operation.is_workload()) {
            sample.requests += total.requests;
            durations.add(&total.durations);
        }

        sample.time_ms = time_ms;
        sample.errors = Protocol::ALL.into_iter().map(|protocol| new.errors(protocol)).sum();
        sample.gets = increase(|stats| stats.ops.get);
        sample.hits = increase(|stats| stats.hits);
        sample.misses = increase(|stats| stats.misses);
        sample.sets = increase(|stats| stats.ops.set);
        sample.deletes = increase(|stats| stats.ops.delete);
        sample.p50_us = durations.quantile_us(0.5);
        sample.p99_us = durations.quantile_us(0.99);
        sample.keys = stats.keys;
        sample.memory_bytes = stats.memory.used;
        sample.connections = stats.connections;

        // If the system clock was set back, drop the samples that now seem to lie in the future.
        while history.samples.pop_back_if(|newest| newest.time_ms >= time_ms).is_some() {}
        if history.samples.len() == SAMPLES_MAX {
            history.samples.pop_front();
        }
        history.samples.push_back(sample);
    }

    /// Returns the samples that were taken after `since_ms`.
    pub(crate) fn report(&self, since_ms: u64) -> SamplesAnswer {
        let mut answer = SamplesAnswer::default();
        answer.interval_ms = INTERVAL.as_millis() as u64;
        answer.samples = locked(&self.0).samples.iter().filter(|sample| sample.time_ms > since_ms).cloned().collect();
        answer
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_is_bounded_ordered_and_holds_increases() {
        let samples = Samples::default();
        let add = |time_ms, hits| {
            let mut stats = StatsAnswer::default();
            stats.hits = hits;
            samples.add(time_ms, &Totals::default(), &stats);
        };
        let after = |since_ms| {
            Vec::from_iter(samples.report(since_ms).samples.iter().map(|sample| (sample.time_ms, sample.hits)))
        };

        for second in 1..=1_000 {
            add(second * 1_000, second * 3);
        }
        assert_eq!((after(0).len(), after(998_000)), (SAMPLES_MAX, vec![(999_000, 3), (1_000_000, 3)]));

        add(998_500, 0);
        assert_eq!(after(997_000), [(998_000, 3), (998_500, 0)]);
    }
}
