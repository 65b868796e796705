//! Measures latency under a fixed load while a fourth node joins a loaded three-node cluster and receives replicas.
//! Nodes have no CPU limit.

use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};

use super::Plan;
use super::store::Store;
use crate::load::{self, Load, Work};
use crate::systems::System;
use crate::time::pass;
use crate::usage::{CpuUsage, stolen_percent, ticks};

/// The number of nodes before the move. Each of them holds all keys.
pub(super) const NODES: usize = 3;

const VALUE_BYTES: usize = 1_000;

/// The number of readers, and also the number of writers.
const CLIENTS: usize = 30;

const GETS_FOR_A_SET: u32 = 10;

/// A node whose CPU usage exceeds this percentage is still processing the initial data.
const QUIET_PERCENT: f64 = 15.0;

/// The time limit for the nodes to become idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn measure(store: &mut Store, plan: &Plan) -> anyhow::Result<Value> {
    store.begin(plan.partitions, "", "")?;
    store.grow(NODES)?;
    // The new node receives three quarters of the partitions.
    let keys = plan.moved_bytes * (NODES as u64 + 1) / NODES as u64 / VALUE_BYTES as u64;
    store.fill(keys, VALUE_BYTES)?;
    wait_for_quiet(store)?;

    let keys = Vec::from_iter(0..keys);
    let clients = load::spread(System::Kvd, &store.group.addresses(), CLIENTS, &keys);
    let run_load =
        |work, rate, ended: &AtomicBool| load::run(System::Kvd, &clients, work, VALUE_BYTES, Some(rate), ended);

    let add_node = || {
        pass(plan.window / 2);
        let steady = Instant::now();
        let first = ticks();
        pass(5 * plan.window);
        let joins = Instant::now();
        let second = ticks();

        store.grow(NODES + 1)?;
        anyhow::Ok(([steady..joins, joins..Instant::now()], [first?, second?, ticks()?]))
    };
    let (gets, (sets, times)) = load::during(
        |ended| run_load(Work::Read, plan.gets_a_second, ended),
        || load::during(|ended| run_load(Work::Write, plan.gets_a_second / GETS_FOR_A_SET, ended), add_node),
    );

    let (times, ticks) = times?;
    let stolen = [0, 1].map(|at| stolen_percent(ticks[at], ticks[at + 1]));
    let bytes = store.group.client(0).partitions()?.nodes.last().context("there is no node")?.bytes;
    let seconds = (times[1].end - times[1].start).as_secs_f64();
    let failures = || gets.failures.iter().chain(&sets.failures);
    let failed = failures().count();
    let first_failure = failures().min().map(|(_, why)| why);
    let gets = times.each_ref().map(|time| gets.within(time));
    let sets = times.each_ref().map(|time| sets.within(time));
    let ratio = gets[1].quantile_ms(0.99) / gets[0].quantile_ms(0.99);

    anstream::println!(
        "{:.0} MB moved to a fourth node in {seconds:.1} s, from its start until all leaders were in place. The p99 \
         of gets was {ratio:.2} times the baseline (target at most 1.5). {failed} requests failed{}. CPU steal was \
         {:.1}% before and {:.1}% during the move.\n\n| at any node | per second | median | p99 | p99.9 | longest \
         |\n|---|---|---|---|---|---|",
        bytes as f64 / 1e6,
        first_failure.map_or(String::new(), |why| format!(", the first with: {}", why.trim_end())),
        stolen[0],
        stolen[1]
    );
    let phases =
        [("GET before", &gets[0]), ("GET during", &gets[1]), ("SET before", &sets[0]), ("SET during", &sets[1])];
    let phases = phases.map(|(name, load)| row(name, load));
    anstream::println!();
    Ok(json!({
        "bytes": bytes, "seconds": seconds, "p99_ratio": ratio, "phases": phases,
        "failed": failed, "first_failure": first_failure, "stolen_percents": stolen,
    }))
}

/// Waits until the nodes are idle, because snapshots of the initial data would inflate the baseline latency.
fn wait_for_quiet(store: &Store) -> anyhow::Result<()> {
    let start = Instant::now();
    store.group.lab.machines[0].run("sync --file-system /var/lib/kvd");
    while CpuUsage::during(&store.group, Duration::from_secs(1))?
        .percents
        .iter()
        .any(|percent| *percent > QUIET_PERCENT)
    {
        ensure!(start.elapsed() < IDLE_TIMEOUT, "the nodes stay busy without clients");
    }
    store.settle()
}

/// Prints a table row and returns its raw data.
fn row(name: &str, load: &Load) -> Value {
    let rate = load.rate();
    let [median, p99, p999, longest] = [0.5, 0.99, 0.999, 1.0].map(|quantile| load.quantile_ms(quantile));
    anstream::println!("| {name} | {rate:.0} | {median:.2} ms | {p99:.2} ms | {p999:.1} ms | {longest:.0} ms |");
    json!({ "name": name, "a_second": rate, "median_ms": median, "p99_ms": p99, "p999_ms": p999, "longest_ms": longest })
}
