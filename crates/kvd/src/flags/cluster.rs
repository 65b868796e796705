//! The flags of `kvd cluster`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use kvd_types::Partitions;

use super::ServeArgs;

#[derive(Subcommand)]
pub(crate) enum ClusterCommand {
    /// Make the store of a stopped server the first member of a cluster
    ///
    /// It keeps its keys, revisions and ETags. A new directory does as well. Makes the secret that all members share, in
    /// cluster.secret in the data directory unless cluster.secret_file names another place.
    #[command(after_help = "\
Examples:
  kvd cluster init 10.0.0.1:7490
  kvd cluster init 10.0.0.1:7490 --partitions
  kvd start
and on each other machine, which has a copy of cluster.secret in its data directory:
  kvd start --join 10.0.0.1:7490")]
    Init {
        /// Where the other members will reach this one
        #[arg(value_name = "HOST:PORT")]
        address: String,
        #[command(flatten)]
        partitions: PartitionsArg,
        #[command(flatten)]
        args: Box<ServeArgs>,
    },
    /// Make a new cluster of what one member has, when most of the others are gone for good
    ///
    /// Reads the member's data directory, and writes that of the new cluster's first member, which has to be empty. Whatever the
    /// member has is kept, also what was still under way. The other members of before are none here: see docs/operations.md.
    #[command(after_help = "\
Example:
  mv /var/lib/kvd /var/lib/kvd.old
  kvd cluster recover /var/lib/kvd.old 10.0.0.2:7490
  kvd start")]
    Recover {
        /// The data directory of the member that is left
        #[arg(value_name = "OLD-DIR")]
        dir: PathBuf,
        /// Where other members will reach the new one
        #[arg(value_name = "HOST:PORT")]
        address: String,
        #[command(flatten)]
        args: Box<ServeArgs>,
    },
    /// Start three members on this machine, to try a cluster
    ///
    /// They listen on 127.0.0.1, from port 7480 on for REST and 6679 for Redis. Their data is in ./kvd-try.
    #[command(after_help = "\
Examples:
  kvd cluster try
  kvd cluster try --partitions
  kvd cluster try --stop")]
    Try {
        /// Stop them
        #[arg(long)]
        stop: bool,
        #[command(flatten)]
        partitions: PartitionsArg,
    },
}

#[derive(Args)]
pub(crate) struct PartitionsArg {
    /// Split a new store into N partitions (64 without a number), so that more machines hold more. It can't be changed later
    #[arg(long, value_name = "N", num_args = 0..=1, default_missing_value = "64")]
    #[arg(value_parser = partitions)]
    pub(crate) partitions: Option<Partitions>,
}

fn partitions(count: &str) -> Result<Partitions, String> {
    count.parse().ok().and_then(Partitions::new).ok_or_else(|| format!("a number from 2 to {}", Partitions::MAX))
}
