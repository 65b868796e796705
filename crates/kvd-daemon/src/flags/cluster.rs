//! The flags of `kvd cluster`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use kvd_types::Partitions;

use super::ServeArgs;

#[derive(Subcommand)]
pub(crate) enum ClusterCommand {
    /// Convert a stopped server into the first member of a new cluster
    ///
    /// Keys, revisions and ETags are preserved. The data directory can also be new. Generates the shared cluster secret
    /// in cluster.secret in the data directory, or at the path in cluster.secret_file.
    #[command(after_help = "\
Examples:
  kvd cluster init 10.0.0.1:7490
  kvd cluster init 10.0.0.1:7490 --partitions
  kvd start
On each other machine, copy cluster.secret into the data directory, then run:
  kvd start --join 10.0.0.1:7490")]
    Init {
        /// The address at which other members will reach this member
        #[arg(value_name = "HOST:PORT")]
        address: String,
        #[command(flatten)]
        args: Box<ServeArgs>,
    },
    /// Write a random secret to each file that does not exist yet
    ///
    /// The files suit cluster.secret_file, cluster.extra_secret_file and security.admin_token_file. Only their owner can
    /// read them.
    #[command(after_help = "\
Example:
  kvd cluster secret /etc/kvd/cluster.secret /etc/kvd/admin.token")]
    Secret {
        /// The files to create
        #[arg(value_name = "FILE", required = true)]
        files: Vec<PathBuf>,
    },
    /// Wait until the cluster can do without this node
    ///
    /// The leader permits one node at a time to stop, and only if every Raft group keeps a quorum. If all nodes are waiting,
    /// all may stop. Stop the node within 10 seconds. The command needs the node's settings, and does not stop it.
    #[command(after_help = "\
Example:
  kvd cluster drain && kvd restart")]
    Drain {
        /// Wait this long first, so that a load balancer can stop sending connections to this node
        #[arg(long, value_name = "SECONDS", default_value_t = 0)]
        delay: u64,
        #[command(flatten)]
        args: Box<ServeArgs>,
    },
    /// Remove the members that are not in --nodes, one at a time
    ///
    /// Waits until their replicas have moved. The command needs the cluster secret, and can run on any machine. Afterwards,
    /// shorten cluster.nodes on the remaining nodes, and stop the removed ones.
    #[command(after_help = "\
Example:
  kvd cluster shrink --nodes 'kvd-{0..2}.kvd:7490'")]
    Shrink(Box<ServeArgs>),
    /// Create a new cluster from one member's data after a quorum is permanently lost
    ///
    /// Reads the surviving member's directory and writes the new cluster's first member to an empty data directory. All
    /// of that member's data is kept, including unacknowledged writes. Writes that it never received are lost. The old
    /// members do not belong to the new cluster: see docs/recovery.md.
    #[command(after_help = "\
Example:
  mv /var/lib/kvd /var/lib/kvd.old
  kvd cluster recover /var/lib/kvd.old 10.0.0.2:7490
  kvd start")]
    Recover {
        /// The data directory of the surviving member
        #[arg(value_name = "OLD-DIR")]
        dir: PathBuf,
        /// The address at which other members will reach the new member
        #[arg(value_name = "HOST:PORT")]
        address: String,
        #[command(flatten)]
        args: Box<ServeArgs>,
    },
    /// Start a three-member demo cluster on this machine
    ///
    /// The members listen on 127.0.0.1, on ports 7480-7482 for REST, 6679-6681 for Redis and 7490-7492 for each
    /// other. Their data is in ./kvd-try.
    #[command(after_help = "\
Examples:
  kvd cluster try
  kvd cluster try --partitions
  kvd cluster try --reads lease
  kvd cluster try --stop")]
    Try {
        /// Stop the demo cluster
        #[arg(long)]
        stop: bool,
        /// Set cluster.reads, the default consistency of reads, on the members that this command starts
        #[arg(long, value_name = "LEVEL", value_parser = ["linearizable", "lease", "local"], conflicts_with = "stop")]
        reads: Option<String>,
        #[command(flatten)]
        partitions: PartitionsArg,
    },
}

#[derive(Args, Clone)]
pub(crate) struct PartitionsArg {
    /// Split a new store into N partitions (12 if N is omitted), so that adding machines adds capacity. N cannot be
    /// changed later. Each partition adds to the cost of a write, so choose twice the largest number of nodes that you expect
    #[arg(long, value_name = "N", num_args = 0..=1, default_missing_value = "12")]
    #[arg(value_parser = partitions)]
    pub(crate) partitions: Option<Partitions>,
}

fn partitions(count: &str) -> Result<Partitions, String> {
    count
        .parse()
        .ok()
        .and_then(Partitions::new)
        .ok_or_else(|| format!("expected a number from 2 to {}", Partitions::MAX))
}
