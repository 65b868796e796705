//! `kvd-trials` runs clusters on simulated machines, each with its own network, processes and files. `faults` injects faults
//! under load and checks the results, `figures` and `outages` compare a cluster with etcd, `pools` measures the cost of
//! connections to followers, `round-trips` measures latency between distant members, `leases` compares the read modes there,
//! `cpu` measures the cost of replication, `partitions` measures how a partitioned store scales, and `upgrade` performs a rolling
//! upgrade under load.
//!
//! | module | responsibility |
//! |---|---|
//! | `lab`, `links`, `logs` | the machines, the links between them, and their logs |
//! | `relay` | a precise delay between members, for benchmarks |
//! | `systems` | starting members of kvd, Redis and etcd, and clients for them |
//! | `group`, `nodes` | operations on a running cluster |
//! | `trial`, `round` | a run, and one of its rounds: a fault under load, then the checks |
//! | `faults` | injecting and repairing each fault |
//! | `clients` | the load during a round, and the checks of its responses |
//! | `metrics`, `overlap`, `leases` | counting the batches that are in flight together, and the reads under a lease |
//! | `preload`, `contents` | the data that every member must hold |
//! | `settle` | waiting for full redundancy, and testing it |
//! | `load`, `usage` | benchmark clients, and measuring CPU, memory and disk usage |
//! | `rounds` | the benchmarks' alternating rounds, medians and ratios |
//! | `figures`, `outages`, `pools`, `round_trips`, `cpu`, `scaling` | the benchmarks |
//! | `results` | the files of the benchmarks' raw data |
//! | `summary` | the file that records all runs |

mod clients;
mod contents;
mod cpu;
mod faults;
mod figures;
mod group;
mod lab;
mod leases;
mod links;
mod load;
mod logs;
mod metrics;
mod nodes;
mod outages;
mod overlap;
mod pools;
mod preload;
mod relay;
mod results;
mod round;
mod round_trips;
// Both tools use one method for comparisons. A dependency on `kvd-bench` would link the engine and its allocator.
#[path = "../../kvd-bench/src/rounds.rs"]
mod rounds;
mod scaling;
mod settle;
mod summary;
mod systems;
mod time;
mod trial;
mod upgrade;
mod usage;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use kvd_testkit::Network;
use kvd_types::Partitions;

/// Run fault tests and benchmarks on clusters of simulated machines
#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Inject faults under load, and check the responses and the recovery
    Faults(trial::Options),
    /// Benchmark a cluster against etcd
    Figures(figures::Options),
    /// Measure the time without writes during network faults, compared with etcd
    Outages(outages::Options),
    /// Measure the CPU time of connections to followers
    Pools(pools::Options),
    /// Measure the latency of operations in round trips between distant members
    RoundTrips(round_trips::Options),
    /// Measure read-mostly workloads with read leases, compared with the other read modes and etcd
    Leases(round_trips::read_mostly::Options),
    /// Measure the CPU time of requests on loopback, compared with Valkey with two replicas
    Cpu(cpu::Options),
    /// Measure how a partitioned store scales with the number of nodes
    Partitions(scaling::Options),
    /// Perform a rolling upgrade under load
    Upgrade(upgrade::Options),
}

fn partitions(count: &str) -> Result<Partitions, String> {
    count
        .parse()
        .ok()
        .and_then(Partitions::new)
        .ok_or_else(|| format!("a store has 2 to {} partitions", Partitions::MAX))
}

fn positive(number: &str) -> Result<f64, String> {
    let parsed = number.parse().ok().filter(|number: &f64| number.is_finite() && *number > 0.0);
    parsed.ok_or_else(|| format!("expected a positive number, found `{number}`"))
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let network = match Network::enter_program() {
        Ok(network) => network,
        Err(Ok(status)) => return status.code().map_or(ExitCode::FAILURE, |code| ExitCode::from(code as u8)),
        Err(Err(error)) => {
            anstream::eprintln!("error: cannot create a network namespace: {error}");
            return ExitCode::FAILURE;
        }
    };

    // Exit on any panic. Otherwise the client threads would wait forever for the stop signal.
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        default_hook(panic);
        std::process::exit(101);
    }));

    lab::remove_old_cgroups();
    let result = match arguments.command {
        Command::Faults(options) => trial::run(network, &options),
        Command::Figures(options) => figures::run(network, &options),
        Command::Outages(options) => outages::run(network, &options),
        Command::Pools(options) => pools::run(network, &options),
        Command::RoundTrips(options) => round_trips::run(network, &options),
        Command::Leases(options) => round_trips::read_mostly::run(network, &options),
        Command::Cpu(options) => cpu::run(&options),
        Command::Partitions(options) => scaling::run(network, &options),
        Command::Upgrade(options) => upgrade::run(network, &options),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            anstream::eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
