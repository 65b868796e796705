//! `kvd-trials`: clusters on several machines that are one, each with a network, processes and files of its own. `faults` has
//! them fail while clients write and read, and checks what those were told; `figures` measures them beside etcd; `partitions`
//! measures how a store with partitions grows; `upgrade` changes their version while they serve.
//!
//! | module | what it owns |
//! |---|---|
//! | `lab` | the machines, the links between them, and what goes wrong there |
//! | `systems` | how members of kvd, Redis and etcd are started, and what their clients say |
//! | `faults` | one fault after the other, at random |
//! | `nodes`, `majority` | with partitions: a node that leaves and joins; a partition without a majority |
//! | `clients` | what clients ask meanwhile, and whether the answers fit together |
//! | `contents` | what the members hold at the end |
//! | `load` | clients that ask as fast as they are answered, or at a steady rate |
//! | `scaling` | the figures of a store with partitions |
//! | `settle` | whether a cluster is whole again |
//! | `trial` | a run: faults, clients, and the end |
//! | `summary` | the file that adds up all runs |

mod clients;
mod contents;
mod faults;
mod figures;
mod lab;
mod load;
mod majority;
mod nodes;
mod scaling;
mod settle;
mod summary;
mod systems;
mod time;
mod trial;
mod upgrade;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use kvd_testkit::Network;
use kvd_types::Partitions;

use crate::systems::Which;

/// Clusters on several machines that are one.
#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Have members fail at random, and check what clients were told
    Faults(Faults),
    /// Measure a cluster beside one of etcd
    Figures(figures::Options),
    /// Measure how a store with partitions grows with its nodes
    Partitions(scaling::Options),
    /// Change the version of one member after the other, while clients write and read
    Upgrade(upgrade::Options),
}

#[derive(clap::Args)]
struct Faults {
    /// Where the binaries under test are
    #[arg(long, default_value = "target/release")]
    bin_dir: PathBuf,
    /// No run begins after so many seconds
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Where to begin; each run has the next one
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Members at the begin: 3, or 5 with partitions
    #[arg(long)]
    members: Option<u8>,
    /// Split the store into so many partitions
    #[arg(long, value_parser = partitions)]
    partitions: Option<Partitions>,
    /// Only runs of this kind; otherwise the seed chooses
    #[arg(long, value_enum, requires = "partitions")]
    kind: Option<trial::Kind>,
    /// Only these faults, as a run's line names them; then all runs are of the random kind, unless --kind names another
    #[arg(long, value_enum, value_delimiter = ',', ignore_case = true, value_name = "NAME")]
    fault: Vec<faults::Fault>,
    /// What is tried
    #[arg(long, value_enum, default_value_t = Which::Kvd)]
    system: Which,
    /// Inject a bug that the run must find; needs a kvd that was built with the feature `planted`
    #[arg(long, value_parser = ["shown-before-majority", "nothing-taken-back", "read-unconfirmed", "own-clock"])]
    plant: Option<String>,
    /// A file to which the runs are added
    #[arg(long)]
    summary: Option<PathBuf>,
}

fn partitions(count: &str) -> Result<Partitions, String> {
    count
        .parse()
        .ok()
        .and_then(Partitions::new)
        .ok_or_else(|| format!("a store has 2 to {} partitions", Partitions::MAX))
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let network = match Network::enter_program() {
        Ok(network) => network,
        Err(Ok(status)) => return status.code().map_or(ExitCode::FAILURE, |code| ExitCode::from(code as u8)),
        Err(Err(error)) => {
            anstream::eprintln!("error: there are no networks to be had here: {error}");
            return ExitCode::FAILURE;
        }
    };
    // Clients ask until they are told to end, which nobody would do any more.
    let told = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        told(panic);
        std::process::exit(101);
    }));
    figures::remove_caps();
    let done = match arguments.command {
        Command::Faults(options) => trial::run(network, &options),
        Command::Figures(options) => figures::run(network, &options),
        Command::Partitions(options) => scaling::run(network, &options),
        Command::Upgrade(options) => upgrade::run(network, &options),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            anstream::eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
