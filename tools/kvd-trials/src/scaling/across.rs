//! Requests of ten keys that lie in one, two and ten partitions, beside a transaction of etcd on the same machines; and what
//! writes across partitions cost the requests of single keys. No node has a cap. Each round measures every case once, so the
//! cases alternate.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Instant;

use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom as _;
use serde::Serialize;
use serde_json::{Value, json};

use super::Plan;
use super::store::Store;
use super::usage::{stolen_percent, ticks};
use crate::figures::median;
use crate::load::{self, MANY, Protocol, Work};
use crate::settle::SETTLE;
use crate::systems::Which;
use crate::time::{pass, until};

const NODES: usize = 3;

/// Also in a tiny run, since a request has keys of ten.
const PARTITIONS: u16 = 12;

const VALUE_BYTES: usize = 100;

/// For throughput, and for a steady rate.
const CLIENTS: usize = 32;

/// A steady rate of writes is that of the gets, divided by this.
const GETS_FOR_A_WRITE: u32 = 10;

/// Clients of one kind.
#[derive(Clone, Copy)]
struct Asking<'a> {
    which: Which,
    work: Work,
    keys: &'a [u64],
    clients: usize,
    /// A second; none for full speed.
    rate: Option<u32>,
}

/// A line of the table.
struct Row<'a> {
    name: String,
    /// The clients whose latency counts, and those whose throughput counts.
    cases: [Asking<'a>; 2],
    /// Clients that ask meanwhile.
    beside: Option<Asking<'a>>,
}

/// One case in one round.
#[derive(Serialize)]
struct Figure {
    a_second: f64,
    median_ms: f64,
    p99_ms: f64,
    /// What the clients beside it have reached.
    beside_a_second: Option<f64>,
    stolen_percent: f64,
    /// With those of the clients beside it.
    failed: usize,
    first_failure: Option<String>,
}

/// What was measured of a row, in each round.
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
    let mut measured: Vec<_> =
        rows.iter().map(|row| Rounds { name: &row.name, latency: Vec::new(), throughput: Vec::new() }).collect();
    let before = ticks()?;
    for round in 0..plan.rounds {
        for (row, rounds) in rows.iter().zip(&mut measured) {
            // The load before may have cost a leader its lead.
            store.settle()?;
            rounds.latency.push(one(store, plan, round, row.cases[0], row.beside)?);
            rounds.throughput.push(one(store, plan, round, row.cases[1], row.beside)?);
        }
    }
    let stolen = stolen_percent(before, ticks()?);
    for machine in &store.group.lab.machines {
        machine.run(&format!("kill -9 {}", Which::Etcd.process()));
    }
    print(plan, &measured, stolen);
    Ok(
        json!({ "nodes": NODES, "partitions": PARTITIONS, "clients": CLIENTS, "stolen_percent": stolen, "rows": measured }),
    )
}

fn start_etcd(store: &Store) -> anyhow::Result<()> {
    Which::Etcd.begin(&store.group.lab, &store.group.setup).map_err(anyhow::Error::msg)?;
    let serves = |member| Which::Etcd.client(member).get("settled").map(drop).map_err(|why| format!("etcd: {why:?}"));
    until(SETTLE, || store.group.addresses().into_iter().try_for_each(serves)).map_err(anyhow::Error::msg)
}

/// The numbers of the keys of many requests, each of them in so many partitions. Few keys are in two requests.
fn requests(store: &Store, keys: u64, partitions: usize) -> Vec<u64> {
    let (mut random, mut numbers) = (SmallRng::seed_from_u64(0), Vec::new());
    let mut unused: Vec<_> = store.split(0..keys).into_values().map(|keys| keys.into_iter().cycle()).collect();
    for _ in 0..keys / MANY as u64 {
        let chosen = (0..unused.len()).sample(&mut random, partitions);
        numbers.extend(chosen.iter().cycle().take(MANY).filter_map(|partition| unused[*partition].next()));
    }
    numbers
}

fn rows<'a>(plan: &Plan, spreads: &'a [(usize, Vec<u64>); 3], all: &'a [u64]) -> Vec<Row<'a>> {
    let full = |which, work, keys| Asking { which, work, keys, clients: CLIENTS, rate: None };
    let many = |name, asking| Row { name, cases: [Asking { clients: 1, ..asking }, asking], beside: None };
    let mset = Work::WriteMany(Protocol::Redis);
    let works = [
        ("MSET", mset),
        ("REST mset", Work::WriteMany(Protocol::Rest)),
        ("MGET", Work::ReadMany(Protocol::Redis)),
        ("REST mget", Work::ReadMany(Protocol::Rest)),
    ];
    let mut rows = vec![many(format!("etcd, transaction of {MANY} puts"), full(Which::Etcd, mset, &spreads[0].1))];
    for (name, work) in works {
        for (partitions, keys) in spreads {
            let name = format!("{name}, {MANY} keys in {partitions} of the partitions");
            rows.push(many(name, full(Which::Kvd, work, keys)));
        }
    }
    let writes_a_second = plan.gets_a_second / GETS_FOR_A_WRITE;
    for (name, work, rate) in [("GET", Work::Read, plan.gets_a_second), ("SET", Work::Write, writes_a_second)] {
        let asking = full(Which::Kvd, work, all);
        let cases = [Asking { rate: Some(rate), ..asking }, asking];
        rows.push(Row { name: format!("{name} alone"), cases, beside: None });
        // Writes in one partition show how much of the cost any write has.
        for (partitions, keys) in &spreads[..2] {
            let beside = Some(Asking { rate: Some(writes_a_second), ..full(Which::Kvd, mset, keys) });
            rows.push(Row { name: format!("{name} beside MSETs in {partitions} of the partitions"), cases, beside });
        }
    }
    rows
}

fn one(
    store: &Store,
    plan: &Plan,
    round: usize,
    case: Asking<'_>,
    beside: Option<Asking<'_>>,
) -> anyhow::Result<Figure> {
    let (mut members, is_over) = (store.group.addresses(), AtomicBool::new(false));
    // A single client asks another member in each round: of etcd's members only one leads.
    members.rotate_left(round % NODES);
    let ask = |Asking { which, work, keys, clients, rate }| {
        load::run(which, &load::spread(&members, clients, keys), work, VALUE_BYTES, rate, &is_over)
    };
    let (whole, other, time, before, after) = thread::scope(|scope| {
        let (whole, other) = (scope.spawn(|| ask(case)), scope.spawn(|| beside.map(ask)));
        // The clients connect meanwhile.
        pass(plan.window / 10);
        let (begun, before) = (Instant::now(), ticks());
        // There are many cases, and all rounds are to end within three minutes.
        pass(plan.window * 11 / 20);
        let (time, after) = (begun..Instant::now(), ticks());
        is_over.store(true, Ordering::Relaxed); // no partner: soon is enough
        (whole.join().expect("it does not panic"), other.join().expect("as above"), time, before, after)
    });
    let load = whole.within(&time);
    let failures = || whole.failures.iter().chain(other.iter().flat_map(|other| &other.failures));
    Ok(Figure {
        a_second: load.rate(),
        median_ms: load.quantile_ms(0.5),
        p99_ms: load.quantile_ms(0.99),
        beside_a_second: other.as_ref().map(|other| other.within(&time).rate()),
        stolen_percent: stolen_percent(before?, after?),
        failed: failures().count(),
        first_failure: failures().min().map(|(_, why)| why.clone()),
    })
}

fn print(plan: &Plan, measured: &[Rounds<'_>], stolen: f64) {
    let (gets, writes) = (plan.gets_a_second, plan.gets_a_second / GETS_FOR_A_WRITE);
    anstream::println!(
        "{NODES} nodes, {PARTITIONS} partitions, {} keys, values of {VALUE_BYTES} bytes, medians of {}. Latency is that of one \
         client for {MANY} keys, of {gets} GETs a second, and of {writes} SETs a second. The MSETs beside those are to be \
         {writes} a second. The host took {stolen:.1}% of the processors.\n\n\
         | at any node | median | p99 | a second, {CLIENTS} clients | MSETs beside those | failed |\n|---|---|---|---|---|---|",
        plan.across_keys,
        plan.rounds
    );
    let middle = |figures: &[Figure], figure: fn(&Figure) -> f64| median(figures.iter().map(figure).collect());
    for Rounds { name, latency, throughput } in measured {
        let beside: Option<Vec<f64>> = throughput.iter().map(|figure| figure.beside_a_second).collect();
        anstream::println!(
            "| {name} | {:.2} ms | {:.2} ms | {:.0} | {} | {} |",
            middle(latency, |figure| figure.median_ms),
            middle(latency, |figure| figure.p99_ms),
            middle(throughput, |figure| figure.a_second),
            beside.map_or(String::new(), |rates| format!("{:.0}", median(rates))),
            latency.iter().chain(throughput).map(|figure| figure.failed).sum::<usize>()
        );
    }
    anstream::println!();
}
