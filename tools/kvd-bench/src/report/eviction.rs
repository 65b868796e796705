//! Renders the eviction section of the report: the hit ratio of each cache on each trace.

use super::statistics::{count, distinct};
use super::tables::table;
use crate::results::{EvictionResults, HitRatio};

const SETUP: &str = "\
The hit ratio is the share of requests that find their key in the cache. Keys are requested 32 at a time and
inserted after a miss. The first quarter of each trace is warm-up. *LRU* is exact LRU with kvd's overhead per
key and no cost for its list. *optimum* is Belady's policy, the upper bound for a cache with as many keys as
LRU. Valkey and Redis have the same memory limit (`maxmemory`) and their own overhead per key. No cache has
persistence, and all other settings are the defaults.";

const KEYS: &str = "The table shows the number of keys in each cache at the end of the trace.";

pub(super) fn section(results: &EvictionResults) -> String {
    let EvictionResults { machine, memory_bytes, keys, requests, value_bytes, ratios, .. } = results;
    let facts = [
        ("machine", format!("{}, {} cores, Linux {}", machine.cpu, machine.cores, machine.kernel)),
        (
            "servers",
            results.servers.iter().map(|(name, version)| format!("{name} {version}")).collect::<Vec<_>>().join("; "),
        ),
        ("version of kvd's engine", machine.versions.get("kvd-engine").cloned().unwrap_or_default()),
        ("memory of each cache", format!("{:.1} MiB", *memory_bytes as f64 / f64::from(1 << 20))),
        (
            "each kind of traffic",
            format!("{} requests, popular keys of {}, values of {value_bytes} bytes", count(*requests), count(*keys)),
        ),
        ("command", format!("`{}`", results.command)),
    ];
    let facts = facts.into_iter().map(|(what, value)| vec![what.to_owned(), value]).collect();

    let traces = distinct(ratios, |ratio| &ratio.trace);
    let caches = distinct(ratios, |ratio| &ratio.cache);
    let head: Vec<&str> = std::iter::once("traffic").chain(caches.iter().copied()).collect();
    let rows = |show: &dyn Fn(&HitRatio) -> String| -> Vec<Vec<String>> {
        let cell = |trace: &str, cache: &str| {
            let found = ratios.iter().find(|ratio| ratio.trace == trace && ratio.cache == cache);
            found.map_or_else(String::new, show)
        };
        let row = |trace: &&str| {
            std::iter::once((*trace).to_owned()).chain(caches.iter().map(|cache| cell(trace, cache))).collect()
        };
        traces.iter().map(row).collect()
    };

    let hits = table(&head, rows(&|ratio| format!("{:.2}%", 100.0 * ratio.hit_ratio))).unwrap_or_default();
    let key_counts = table(&head, rows(&|ratio| ratio.keys.to_string())).unwrap_or_default();
    let facts = table(&["", ""], facts).unwrap_or_default();
    format!("{SETUP}\n\n{facts}\n### Hits\n\n{hits}\n### Keys\n\n{KEYS}\n\n{key_counts}")
}
