//! Benchmarks ten-key requests that span one, two and ten partitions against an etcd transaction, and measures how
//! cross-partition writes slow down single-key requests. Nodes have no CPU limit. Each round measures every case once.

use std::sync::atomic::AtomicBool;
use std::time::Instant;

use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom as _;
use serde::Serialize;
use serde_json::{Value, json};

use super::Plan;
use super::store::Store;
use crate::load::{self, MANY, Protocol, Work};
use crate::rounds::{alternate, median};
use crate::settle::SETTLE;
use crate::systems::System;
use crate::time::{pass, until};
use crate::usage::{stolen_percent, ticks};

const NODES: usize = 3;

/// The number of partitions, even with `--smoke`, because a request may span ten.
const PARTITIONS: u16 = 12;

const VALUE_BYTES: usize = 100;

/// The number of clients in the throughput and fixed-rate measurements.
const CLIENTS: usize = 32;

/// The ratio of the fixed read rate to the fixed write rate.
const GETS_FOR_A_WRITE: u32 = 10;

/// A group of clients that run the same workload.
#[derive(Clone, Copy)]
struct Workload<'a> {
    system: System,
    work: Work,
    keys: &'a [u64],
    clients: usize,
    /// The requests per second, or `None` for no limit.
    rate: Option<u32>,
}

struct Row<'a> {
    name: String,
    /// The workloads for the latency measurement and the throughput measurement.
    cases: [Workload<'a>; 2],
    /// The background load.
    beside: Option<Workload<'a>>,
}

/// The result of one case in one round.
#[derive(Serialize)]
struct Figure {
    a_second: f64,
    median_ms: f64,
    p99_ms: f64,
    /// The requests per second of the background load.
    beside_a_second: Option<f64>,
    stolen_percent: f64,
    /// The number of failed requests, including those of the background load.
    failed: usize,
    first_failure: Option<String>,
}

/// The results of one table row in all rounds.
#[derive(Serialize)]
struct Rounds<'a> {
    name: &'a str,
    latency: Vec<Figure>,
    throughput: Vec<Figure>,
}

pub(super) fn measure(store: &mut Store, plan: &Plan) -> anyhow::Result<Value> {
    store.begin(PARTITIONS, "", "")?;
    store.grow(NODES)?;
    store.fill(plan.across_keys, VALUE_BYTES)?;
    start_etcd(store)?;

    let spreads = [1, 2, MANY].map(|partitions| (partitions, requests(store, plan.across_keys, partitions)));
    let all = Vec::from_iter(0..plan.across_keys);
    let rows = rows(plan, &spreads, &all);

    let before = ticks()?;
    let by_row = alternate(plan.rounds, &rows, |round, row| {
        // The previous load may have caused an election.
        store.settle()?;
        let [latency, throughput] = row.cases;
        let measure = |case: Workload<'_>| {
            store.group.committing(case.system, case.work, || measure_case(store, plan, round, case, row.beside))?
        };
        Ok((measure(latency)?, measure(throughput)?))
    })?;
    let stolen = stolen_percent(before, ticks()?);

    let mut measured = Vec::new();
    for (row, figures) in rows.iter().zip(by_row) {
        let (latency, throughput) = figures.into_iter().unzip();
        measured.push(Rounds { name: &row.name, latency, throughput });
    }

    for machine in &store.group.lab.machines {
        machine.run(&format!("kill -9 {}", System::Etcd.process()));
    }
    print(plan, &measured, stolen);
    Ok(
        json!({ "nodes": NODES, "partitions": PARTITIONS, "clients": CLIENTS, "stolen_percent": stolen, "rows": measured }),
    )
}

fn start_etcd(store: &Store) -> anyhow::Result<()> {
    System::Etcd.begin(&store.group.lab, &store.group.setup).map_err(anyhow::Error::msg)?;
    let serves = |member| System::Etcd.client(member).get("settled").map(drop).map_err(|why| format!("etcd: {why:?}"));
    until(SETTLE, || store.group.addresses().into_iter().try_for_each(serves)).map_err(anyhow::Error::msg)
}

/// Returns the key numbers for many requests that each span `partitions` partitions. The requests rarely share a key.
fn requests(store: &Store, keys: u64, partitions: usize) -> Vec<u64> {
    let mut random = SmallRng::seed_from_u64(0);
    let mut numbers = Vec::new();
    let mut unused: Vec<_> = store.split(0..keys).into_values().map(|keys| keys.into_iter().cycle()).collect();
    for _ in 0..keys / MANY as u64 {
        let chosen = (0..unused.len()).sample(&mut random, partitions);
        numbers.extend(chosen.iter().cycle().take(MANY).filter_map(|partition| unused[*partition].next()));
    }
    numbers
}

fn rows<'a>(plan: &Plan, spreads: &'a [(usize, Vec<u64>); 3], all: &'a [u64]) -> Vec<Row<'a>> {
    let full = |system, work, keys| Workload { system, work, keys, clients: CLIENTS, rate: None };
    let many = |name, workload| Row { name, cases: [Workload { clients: 1, ..workload }, workload], beside: None };
    let mset = Work::WriteMany(Protocol::Redis);
    let works = [
        ("MSET", mset),
        ("REST mset", Work::WriteMany(Protocol::Rest)),
        ("MGET", Work::ReadMany(Protocol::Redis)),
        ("REST mget", Work::ReadMany(Protocol::Rest)),
    ];

    let mut rows = vec![many(format!("etcd, transaction of {MANY} puts"), full(System::Etcd, mset, &spreads[0].1))];
    for (name, work) in works {
        for (partitions, keys) in spreads {
            let name = format!("{name}, {MANY} keys in {partitions} of the partitions");
            rows.push(many(name, full(System::Kvd, work, keys)));
        }
    }

    let writes_a_second = plan.gets_a_second / GETS_FOR_A_WRITE;
    for (name, work, rate) in [("GET", Work::Read, plan.gets_a_second), ("SET", Work::Write, writes_a_second)] {
        let workload = full(System::Kvd, work, all);
        let cases = [Workload { rate: Some(rate), ..workload }, workload];
        rows.push(Row { name: format!("{name} alone"), cases, beside: None });
        // Single-partition writes are the baseline that shows the cost of any background write.
        for (partitions, keys) in &spreads[..2] {
            let beside = Some(Workload { rate: Some(writes_a_second), ..full(System::Kvd, mset, keys) });
            rows.push(Row { name: format!("{name} during MSETs in {partitions} of the partitions"), cases, beside });
        }
    }
    rows
}

fn measure_case(
    store: &Store,
    plan: &Plan,
    round: usize,
    case: Workload<'_>,
    beside: Option<Workload<'_>>,
) -> anyhow::Result<Figure> {
    let mut members = store.group.addresses();
    // Rotate the members each round, so that a single client does not always use etcd's leader or always a follower.
    members.rotate_left(round % NODES);
    let ask = |Workload { system, work, keys, clients, rate }, ended: &AtomicBool| {
        load::run(system, &load::spread(system, &members, clients, keys), work, VALUE_BYTES, rate, ended)
    };

    let observe = || {
        // Give the clients time to connect.
        pass(plan.window / 10);
        let start = Instant::now();
        let before = ticks();
        // Keep the window short, so that all cases and rounds finish within three minutes.
        pass(plan.window * 11 / 20);
        (start..Instant::now(), before, ticks())
    };
    let (background, (foreground, (time, before, after))) = load::during(
        |ended| beside.map(|workload| ask(workload, ended)),
        || load::during(|ended| ask(case, ended), observe),
    );

    let load = foreground.within(&time);
    let failures = || foreground.failures.iter().chain(background.iter().flat_map(|background| &background.failures));
    Ok(Figure {
        a_second: load.rate(),
        median_ms: load.quantile_ms(0.5),
        p99_ms: load.quantile_ms(0.99),
        beside_a_second: background.as_ref().map(|background| background.within(&time).rate()),
        stolen_percent: stolen_percent(before?, after?),
        failed: failures().count(),
        first_failure: failures().min().map(|(_, why)| why.clone()),
    })
}

fn print(plan: &Plan, measured: &[Rounds<'_>], stolen: f64) {
    let gets = plan.gets_a_second;
    let writes = plan.gets_a_second / GETS_FOR_A_WRITE;
    anstream::println!(
        "{NODES} nodes, {PARTITIONS} partitions, {} keys, values of {VALUE_BYTES} bytes, medians of {}. Latency is \
         measured with one client for {MANY} keys, at {gets} GETs per second, and at {writes} SETs per second. The \
         target rate of background MSETs is {writes} per second. CPU steal was {stolen:.1}%.\n\n| at any node | \
         median | p99 | per second, {CLIENTS} clients | background MSETs | failed |\n|---|---|---|---|---|---|",
        plan.across_keys,
        plan.rounds
    );

    let median_of = |figures: &[Figure], figure: fn(&Figure) -> f64| median(figures.iter().map(figure));
    for Rounds { name, latency, throughput } in measured {
        let beside: Option<Vec<f64>> = throughput.iter().map(|figure| figure.beside_a_second).collect();
        anstream::println!(
            "| {name} | {:.2} ms | {:.2} ms | {:.0} | {} | {} |",
            median_of(latency, |figure| figure.median_ms),
            median_of(latency, |figure| figure.p99_ms),
            median_of(throughput, |figure| figure.a_second),
            beside.map_or(String::new(), |rates| format!("{:.0}", median(rates))),
            latency.iter().chain(throughput).map(|figure| figure.failed).sum::<usize>()
        );
    }
    anstream::println!();
}
