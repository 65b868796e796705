//! Measures single-key throughput by cluster size. All nodes share one core with equal CPU limits, and the clients use
//! another core. Each round grows a new store through all sizes.

use anyhow::{Context as _, bail, ensure};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use serde::Serialize;
use serde_json::Value;

use super::store::Store;
use super::{Plan, by_doubling};
use crate::load::{self, Target, Work};
use crate::rounds::median;
use crate::systems::System;
use crate::time::pass;
use crate::usage::CpuUsage;

const KEYS: u64 = 12_000;

const VALUE_BYTES: usize = 100;

/// The workloads: a name, a request kind, and whether clients connect directly to the leaders.
const WORKS: [(&str, Work, bool); 4] = [
    ("GET at the leader", Work::Read, true),
    ("SET at the leader", Work::Write, true),
    ("GET at any node", Work::Read, false),
    ("SET at any node", Work::Write, false),
];

/// The results for one cluster size in one round.
#[derive(Serialize)]
struct Round {
    nodes: usize,
    /// The CPU usage of an idle node, in percent of a core.
    idle_percent: f64,
    /// The results, in the order of `WORKS`.
    works: Vec<Figure>,
}

#[derive(Serialize)]
struct Figure {
    work: &'static str,
    a_second: f64,
    p99_ms: f64,
    /// The CPU time per request across all nodes, including their idle overhead.
    cpu_us_a_request: f64,
    /// The CPU usage per node, in percent of a core. A value far below the limit means that the bottleneck is
    /// elsewhere.
    node_percent: f64,
    clients_percent: f64,
    failed: usize,
    first_failure: Option<String>,
}

pub(super) fn measure(store: &mut Store, plan: &Plan) -> anyhow::Result<Value> {
    let size_max = plan.sizes.last().context("there is no size")?;
    ensure!(
        *size_max as u32 * plan.percent <= 100,
        "{size_max} nodes with {}% each need more than one core",
        plan.percent
    );

    let allowed = sched_getaffinity(None)?;
    let cores: Vec<usize> = (0..CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core)).collect();
    let [client_core, .., node_core] = cores[..] else { bail!("the nodes and the clients need a core each") };
    let mut client_cpus = CpuSet::new();
    client_cpus.set(client_core);
    // The client threads inherit this affinity.
    sched_setaffinity(None, &client_cpus)?;

    let mut rounds = Vec::new();
    for _ in 0..plan.rounds {
        store.begin(plan.partitions, &format!("taskset --cpu-list {node_core}"), "")?;
        store.fill(KEYS, VALUE_BYTES)?;
        for size in &plan.sizes {
            store.grow(*size)?;
            store.cap(Some(plan.percent));
            let idle_percent = CpuUsage::during(&store.group, plan.window)?.percent_of_a_node();
            store.cap(None);

            let mut works = Vec::new();
            for workload @ (_, work, _) in WORKS {
                works.push(store.group.committing(System::Kvd, work, || measure_work(store, plan, workload))??);
            }
            rounds.push(Round { nodes: *size, idle_percent, works });
        }
    }

    sched_setaffinity(None, &allowed)?;
    print(plan, &rounds);
    Ok(serde_json::to_value(rounds)?)
}

fn measure_work(
    store: &Store,
    plan: &Plan,
    (name, work, is_direct): (&'static str, Work, bool),
) -> anyhow::Result<Figure> {
    // The previous load may have caused an election.
    store.settle()?;
    store.cap(Some(plan.percent));

    let addresses = store.group.addresses();
    let all = Vec::from_iter(0..KEYS);
    let split = store.split(0..KEYS);
    let clients = if is_direct {
        let placements = store.group.placements().map_err(anyhow::Error::msg)?;
        let leaders = placements.iter().zip(split.values()).map(|(placement, keys)| {
            Some(Target { member: System::Kvd.client_address(addresses[placement.leader?]), keys })
        });
        leaders.cycle().take(plan.clients).collect::<Option<_>>().context("a partition has no leader")?
    } else {
        load::spread(System::Kvd, &addresses, plan.clients, &all)
    };

    let observe = || {
        // Give the clients time to connect.
        pass(plan.window / 3);
        CpuUsage::during(&store.group, plan.window)
    };
    let (full_load, usage) =
        load::during(|ended| load::run(System::Kvd, &clients, work, VALUE_BYTES, None, ended), observe);
    store.cap(None);

    let usage = usage?;
    let load = full_load.within(&usage.time);
    Ok(Figure {
        work: name,
        a_second: load.rate(),
        p99_ms: load.quantile_ms(0.99),
        cpu_us_a_request: usage.percent() * 10_000.0 / load.rate(),
        node_percent: usage.percent_of_a_node(),
        clients_percent: usage.generator_percent,
        failed: full_load.failures.len(),
        first_failure: full_load.failures.into_iter().min().map(|(_, why)| why),
    })
}

fn print(plan: &Plan, rounds: &[Round]) {
    let of_size = |at: usize| rounds.iter().filter(move |round| round.nodes == plan.sizes[at]);
    anstream::println!(
        "{} partitions, {}% of a core for each node, {} clients, values of {VALUE_BYTES} bytes, medians of {}:\n\n| \
         workload | nodes | per second | growth per doubling (target 1.7) | CPU per request | node CPU | client CPU \
         | p99 | failed |\n|---|---|---|---|---|---|---|---|---|",
        plan.partitions,
        plan.percent,
        plan.clients,
        plan.rounds
    );

    for (work, (name, ..)) in WORKS.iter().enumerate() {
        let median_of = |at, figure: fn(&Figure) -> f64| median(of_size(at).map(|round| figure(&round.works[work])));
        for (at, size) in plan.sizes.iter().enumerate() {
            anstream::println!(
                "| {name} | {size} | {:.0} | {} | {:.0} µs | {:.1}% | {:.0}% | {:.0} ms | {} |",
                median_of(at, |figure| figure.a_second),
                by_doubling(&plan.sizes, at, |at| median_of(at, |figure| figure.a_second)),
                median_of(at, |figure| figure.cpu_us_a_request),
                median_of(at, |figure| figure.node_percent),
                median_of(at, |figure| figure.clients_percent),
                median_of(at, |figure| figure.p99_ms),
                of_size(at).map(|round| round.works[work].failed).sum::<usize>()
            );
        }
    }

    anstream::println!("\n| nodes | CPU of an idle node |\n|---|---|");
    for (at, size) in plan.sizes.iter().enumerate() {
        anstream::println!("| {size} | {:.2}% |", median(of_size(at).map(|round| round.idle_percent)));
    }
    anstream::println!();
}
