//! Computes and formats the per-second rates for `kvcli stats --watch`.

use std::io::{self, Write};

use kvd_client::StatsAnswer;
use serde_json::{Map, Value, json};

use super::report::{Group, duration, size};

/// A counter's display label, its name in the statistics, and its accessor.
type Counter = (&'static str, &'static str, fn(&StatsAnswer) -> u64);

const COUNTERS: [Counter; 7] = [
    ("get", "ops.get", |stats| stats.ops.get),
    ("  found", "hits", |stats| stats.hits),
    ("set", "ops.set", |stats| stats.ops.set),
    ("delete", "ops.delete", |stats| stats.ops.delete),
    ("rejected", "rejected", |stats| stats.rejected),
    ("expired", "expired", |stats| stats.expired),
    ("evicted", "evicted", |stats| stats.evicted),
];

/// A statistics sample, with the per-second rate of each of [`COUNTERS`] since the previous sample.
#[derive(Debug)]
pub(crate) struct RateSample<'s> {
    stats: &'s StatsAnswer,
    rates: [f64; COUNTERS.len()],
}

impl<'s> RateSample<'s> {
    /// Computes the rates over the `seconds` since `before`. If a counter has decreased, a server has restarted, so the rates are
    /// unknown, and are reported as 0.
    pub(crate) fn new(before: &StatsAnswer, stats: &'s StatsAnswer, seconds: f64) -> Self {
        let has_decreased = COUNTERS.iter().any(|(_, _, count)| count(stats) < count(before));
        let before = if has_decreased { stats } else { before };
        RateSample { stats, rates: COUNTERS.map(|(_, _, count)| (count(stats) - count(before)) as f64 / seconds) }
    }

    /// Returns the sample as a human-readable report.
    pub(crate) fn groups(&self) -> Vec<Group> {
        let RateSample { stats, rates } = self;
        vec![
            (
                "Data",
                vec![
                    ("keys", stats.keys.to_string()),
                    ("size of all values", size(stats.value_bytes)),
                    ("memory used", size(stats.memory.used)),
                ],
            ),
            (
                "Key operations per second",
                COUNTERS.iter().zip(rates).map(|((label, _, _), rate)| (*label, format!("{rate:.1}"))).collect(),
            ),
            (
                "Server",
                vec![
                    ("connections", stats.connections.to_string()),
                    ("transactions", stats.transactions.to_string()),
                    ("uptime", duration(stats.uptime_s)),
                ],
            ),
        ]
    }

    /// Writes the header for the lines of [`RateSample::line`].
    pub(crate) fn heading(out: &mut impl Write) -> io::Result<()> {
        let rates: String = COUNTERS.iter().map(|(_, name, _)| format!("\t{name}/s")).collect();
        writeln!(out, "keys\tvalue_bytes\tmemory.used\tconnections{rates}")
    }

    /// Writes the sample as one tab-separated line.
    pub(crate) fn line(&self, out: &mut impl Write) -> io::Result<()> {
        let stats = self.stats;
        let rates: String = self.rates.iter().map(|rate| format!("\t{rate:.1}")).collect();
        writeln!(out, "{}\t{}\t{}\t{}{rates}", stats.keys, stats.value_bytes, stats.memory.used, stats.connections)
    }

    /// Adds a `per_second` field to the JSON statistics.
    pub(crate) fn document(&self, stats: &[u8]) -> io::Result<Vec<u8>> {
        let mut document: Map<String, Value> = serde_json::from_slice(stats)?;
        let rates = COUNTERS.iter().zip(self.rates);
        let rates: Map<_, _> = rates.map(|((_, name, _), rate)| ((*name).to_owned(), json!(rate))).collect();
        document.insert("per_second".to_owned(), rates.into());
        Ok(serde_json::to_vec(&document)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::render::shown;

    fn stats(gets: u64, hits: u64) -> StatsAnswer {
        let mut stats = StatsAnswer::default();
        stats.keys = 3;
        stats.hits = hits;
        stats.ops.get = gets;
        stats
    }

    #[test]
    fn rates_are_per_second() {
        let before = stats(100, 40);
        let now = stats(130, 41);
        let sample = RateSample::new(&before, &now, 2.0);
        assert_eq!(shown(|out| sample.line(out)), "3\t0\t0\t0\t15.0\t0.5\t0.0\t0.0\t0.0\t0.0\t0.0\n");
        let columns = |text: String| text.matches('\t').count();
        assert_eq!(columns(shown(|out| sample.line(out))), columns(shown(RateSample::heading)));
        let document = String::from_utf8(sample.document(br#"{"keys":3}"#).unwrap()).unwrap();
        assert!(document.starts_with(r#"{"keys":3,"per_second":{"ops.get":15.0,"hits":0.5,"#), "{document}");
    }

    #[test]
    fn rates_are_zero_after_a_server_restart() {
        let before = stats(100, 40);
        let now = stats(10, 10);
        assert_eq!(RateSample::new(&before, &now, 1.0).rates[..2], [0.0, 0.0]);
    }
}
