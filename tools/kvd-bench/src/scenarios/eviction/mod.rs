//! `kvd-bench eviction` compares kvd's hit ratio with exact LRU, Valkey, Redis and the optimal policy on several traces.

mod caches;
mod peers;
mod redis;
mod traces;

use crate::args::EvictionOptions;
use crate::machine::{self, Machine};
use crate::results::{EvictionResults, HitRatio};
use crate::{report, results};
use caches::{Kvd, Lru, hit_ratio, optimum};
use peers::Peer;
use redis::Redis;
use traces::Extent;
pub(crate) use traces::Trace;

/// Approximate bytes per key in kvd, excluding the value. Used to size the loop and scan traces.
const BYTES_PER_KEY: usize = 56;

/// The first 1/N of each trace warms up the caches and is not counted.
const WARM_UP_SHARE: usize = 4;

const REDIS_POLICIES: [&str; 2] = ["allkeys-lru", "allkeys-lfu"];

pub(crate) fn eviction(options: &EvictionOptions) -> anyhow::Result<()> {
    let peers = if options.without_peers { Vec::new() } else { peers::find(&options.peers)? };
    for Peer { name, version, path } in &peers {
        anstream::eprintln!("using {name} {version} ({})", path.display());
    }
    let servers = peers.iter().map(|peer| (peer.name.to_owned(), peer.version.clone())).collect();
    let machine = Machine::current()?;

    let extent = Extent {
        keys: options.keys,
        requests: options.requests,
        fitting: options.memory_bytes as usize / (BYTES_PER_KEY + options.value_bytes),
        value_bytes: options.value_bytes,
    };
    let mut ratios = Vec::new();
    for trace in &options.traces {
        run(*trace, extent, options, &peers, &mut ratios)?;
    }

    let results = EvictionResults {
        machine,
        command: machine::command(),
        servers,
        memory_bytes: options.memory_bytes,
        keys: options.keys,
        requests: options.requests,
        value_bytes: options.value_bytes,
        ratios,
    };
    results::save(&options.paths.eviction(), &results)?;
    report::write(&options.paths)
}

fn run(
    trace: Trace,
    extent: Extent,
    options: &EvictionOptions,
    peers: &[Peer],
    ratios: &mut Vec<HitRatio>,
) -> anyhow::Result<()> {
    let requests = trace.requests(extent);
    let warm_up = requests.len() / WARM_UP_SHARE;
    let value_bytes = |key: u32| trace.value_bytes(key, extent);
    let longest = requests.iter().map(|key| value_bytes(*key)).max().unwrap_or(0);
    let mut add = |cache: &str, keys: u64, hit_ratio: f64| {
        anstream::eprintln!("{}: {cache}: {:.2}% of {keys} keys", trace.name(), 100.0 * hit_ratio);
        ratios.push(HitRatio { trace: trace.name().to_owned(), cache: cache.to_owned(), keys, hit_ratio });
    };

    let mut kvd = Kvd::new(options.memory_bytes, &value_bytes, longest);
    let ratio = hit_ratio(&mut kvd, &requests, warm_up)?;
    let (keys, overhead) = kvd.usage();
    drop(kvd);
    add("kvd", keys, ratio);

    // Give the simulated LRU cache the same memory overhead per key as kvd, and do not count the memory of its linked
    // list.
    let keys_end = requests.iter().max().map_or(0, |key| key + 1);
    let mut lru = Lru::new(options.memory_bytes, overhead, &value_bytes, keys_end);
    let ratio = hit_ratio(&mut lru, &requests, warm_up)?;
    let keys = lru.keys();
    add("LRU", keys, ratio);
    if longest == options.value_bytes {
        add("optimum", keys, optimum(&requests, keys as usize, warm_up));
    }

    for peer in peers {
        for policy in REDIS_POLICIES {
            let mut redis = Redis::start(&peer.path, policy, options.memory_bytes, &value_bytes, longest)?;
            let ratio = hit_ratio(&mut redis, &requests, warm_up)?;
            add(&format!("{} {policy}", peer.name), redis.keys()?, ratio);
        }
    }
    Ok(())
}
