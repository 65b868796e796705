//! `kvd-bench eviction` compares kvd's hit ratio with exact LRU, Redis and the optimal policy on several traces.

mod caches;
mod redis;
mod traces;

use std::collections::BTreeMap;
use std::path::Path;

use crate::args::EvictionOptions;
use crate::machine::Machine;
use crate::results::{EvictionResults, HitRatio};
use crate::servers::{self, Program};
use crate::{report, results};
use caches::{Kvd, Lru, hit_ratio, optimum};
use redis::Redis;
use traces::{Extent, Kind};

/// Approximate bytes per key in kvd, excluding the value. Used to size the loop and scan traces.
const BYTES_PER_KEY: usize = 56;

/// The first 1/N of each trace warms up the caches and is not counted.
const WARM_UP_SHARE: usize = 4;

const REDIS_POLICIES: [&str; 2] = ["allkeys-lru", "allkeys-lfu"];

pub(crate) fn eviction(options: &EvictionOptions) -> anyhow::Result<()> {
    if !options.without_redis {
        servers::install_missing(&[Program::Redis])?;
    }
    let machine = Machine::current()?;
    let extent = Extent {
        keys: options.keys,
        requests: options.requests,
        fitting: options.memory_bytes as usize / (BYTES_PER_KEY + options.value_bytes),
        value_bytes: options.value_bytes,
    };
    let mut ratios = Vec::new();
    for kind in traces::ALL {
        run(kind, extent, options, &mut ratios)?;
    }
    let mut servers = BTreeMap::new();
    if !options.without_redis {
        servers.insert("redis".to_owned(), Program::Redis.version(Path::new("")));
    }
    let results = EvictionResults {
        machine,
        command: super::engine::command(),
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

fn run(kind: Kind, extent: Extent, options: &EvictionOptions, ratios: &mut Vec<HitRatio>) -> anyhow::Result<()> {
    let requests = kind.requests(extent);
    let warm_up = requests.len() / WARM_UP_SHARE;
    let value_bytes = |key: u32| kind.value_bytes(key, extent);
    let longest = requests.iter().map(|key| value_bytes(*key)).max().unwrap_or(0);
    let mut add = |cache: &str, keys: u64, hit_ratio: f64| {
        anstream::eprintln!("{}: {cache}: {:.2}% of {keys} keys", kind.name(), 100.0 * hit_ratio);
        ratios.push(HitRatio { trace: kind.name().to_owned(), cache: cache.to_owned(), keys, hit_ratio });
    };

    let mut kvd = Kvd::new(options.memory_bytes, &value_bytes, longest);
    let ratio = hit_ratio(&mut kvd, &requests, warm_up)?;
    let (keys, overhead) = kvd.holds();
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
    if !options.without_redis {
        for policy in REDIS_POLICIES {
            let mut redis = Redis::start(policy, options.memory_bytes, &value_bytes, longest)?;
            let ratio = hit_ratio(&mut redis, &requests, warm_up)?;
            add(&format!("redis {policy}"), redis.keys()?, ratio);
        }
    }
    Ok(())
}
