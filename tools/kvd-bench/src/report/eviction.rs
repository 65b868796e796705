//! Renders the eviction section of the report: the hit ratio of each cache on each trace.

use super::{distinct, facts, table};
use crate::keys::count;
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
    let servers: Vec<String> = results.servers.iter().map(|(name, version)| format!("{name} {version}")).collect();
    let facts = facts([
        ("machine", format!("{}, {} cores, Linux {}", machine.cpu, machine.cores, machine.kernel)),
        ("servers", servers.join("; ")),
        ("version of kvd's engine", machine.versions.get("kvd-engine").cloned().unwrap_or_default()),
        ("memory of each cache", format!("{:.1} MiB", *memory_bytes as f64 / f64::from(1 << 20))),
        (
            "each kind of traffic",
            format!("{} requests, popular keys of {}, values of {value_bytes} bytes", count(*requests), count(*keys)),
        ),
        ("command", format!("`{}`", results.command)),
    ]);

    let hits = by_trace_and_cache(ratios, |ratio| format!("{:.2}%", 100.0 * ratio.hit_ratio));
    let key_counts = by_trace_and_cache(ratios, |ratio| ratio.keys.to_string());
    format!("{SETUP}\n\n{facts}\n### Hits\n\n{hits}\n### Keys\n\n{KEYS}\n\n{key_counts}")
}

/// Renders a table with a row for each trace and a column for each cache.
fn by_trace_and_cache(ratios: &[HitRatio], format_cell: fn(&HitRatio) -> String) -> String {
    let caches = distinct(ratios.iter().map(|ratio| ratio.cache.as_str()));
    let mut rows = Vec::new();
    for trace in distinct(ratios.iter().map(|ratio| &ratio.trace)) {
        let mut row = vec![trace.clone()];
        for cache in &caches {
            let found = ratios.iter().find(|ratio| ratio.trace == *trace && ratio.cache == *cache);
            row.push(found.map(format_cell).unwrap_or_default());
        }
        rows.push(row);
    }
    table(&[&["traffic"], &caches[..]].concat(), rows)
}
