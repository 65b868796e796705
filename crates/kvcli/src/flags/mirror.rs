//! The options of `kvcli mirror`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

/// Copy a running store into another, follow its changes, and switch over
///
/// The target must be empty. It accepts only the mirror's writes until the cut-over. Both stores need an admin token, which
/// kvcli takes from KVD_TOKEN, or from the profile that has the store's URL.
///
/// The source can also be Redis or Valkey, as `redis://[USER@]HOST[:PORT]`, or as `rediss://` for TLS. kvcli takes its password
/// from REDISCLI_AUTH. For a Redis Cluster, name any one of its nodes.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  kvcli mirror run --from old:7480 --to new:7480
  kvcli mirror status --to new:7480
  kvcli mirror verify --from old:7480 --to new:7480
  kvcli mirror cutover --from old:7480 --to new:7480
  kvcli mirror check --from redis://old:6379 --to new:7480
  kvcli mirror run --from redis://old:6379 --to new:7480
  kvcli mirror verify --from new:7480 --to redis://old:6379")]
pub(crate) struct Mirror {
    #[command(subcommand)]
    pub(crate) command: MirrorCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum MirrorCommand {
    /// Show what would not work or fit after a move from Redis or Valkey, and exit with 5 if there are problems
    ///
    /// The check reads the source's command statistics, modules, eviction policy and size. It changes neither store.
    Check {
        /// The source, as a Redis URL
        #[arg(long, value_name = "URL")]
        from: String,
        /// The target
        #[arg(long, value_name = "URL")]
        to: String,
        #[command(flatten)]
        options: RedisOptions,
    },

    /// Copy the source, and follow its changes until a cut-over
    ///
    /// The mirror stores its position in the target, so it resumes after a crash, also on another machine.
    Run {
        /// The source, which can be a Redis URL; separate the members of a kvd cluster with commas
        #[arg(long, value_name = "URL")]
        from: String,
        /// The target; separate cluster members with commas
        #[arg(long, value_name = "URL")]
        to: String,
        /// Follow the source although it may have lost writes, and replace or delete the target's keys to match it
        #[arg(long)]
        accept_loss: bool,
        #[command(flatten)]
        options: RedisOptions,
    },

    /// Show the state of the mirror, and how far the target lags behind
    Status {
        /// The target
        #[arg(long, value_name = "URL")]
        to: String,
    },

    /// Compare the keys, types, values and expiry times of two stores, and exit with 5 if they differ
    ///
    /// Each store can be kvd, Redis or Valkey. The mirror can keep running. Keys that the source changes during the comparison
    /// are counted as `changing`.
    Verify {
        /// The source, which can be a Redis URL
        #[arg(long, value_name = "URL")]
        from: String,
        /// The target, which can be a Redis URL
        #[arg(long, value_name = "URL")]
        to: String,
        /// Give the target the source's version of the differing keys, and then compare again
        #[arg(long)]
        repair: bool,
        /// Let the repair overwrite and delete keys, although the target may have the only copy of their values
        #[arg(long, requires = "repair")]
        accept_loss: bool,
        #[command(flatten)]
        options: RedisOptions,
    },

    /// Compare the stores, make the source read-only, apply its last changes, and open the target for writes
    ///
    /// The cut-over takes over from a running mirror. If it is interrupted, repeat it or use --abort.
    Cutover(Cutover),
}

#[derive(Debug, Args)]
pub(crate) struct Cutover {
    /// The source
    #[arg(long, value_name = "URL", required_unless_present = "force")]
    pub(crate) from: Option<String>,
    /// The target
    #[arg(long, value_name = "URL")]
    pub(crate) to: String,
    /// Keep the target's tokens, instead of replacing them with the source's
    #[arg(long)]
    pub(crate) no_tokens: bool,
    /// Cancel an unfinished cut-over, and let the source accept writes again
    #[arg(long, conflicts_with = "no_tokens")]
    pub(crate) abort: bool,
    /// Open the target although the source is lost. Writes that the mirror has not applied are lost too
    #[arg(long, conflicts_with_all = ["from", "abort"])]
    pub(crate) force: bool,
    /// Leave the settings of a Redis source unchanged, because you have stopped all of its writers
    #[arg(long, conflicts_with_all = ["abort", "force"])]
    pub(crate) source_stopped: bool,
    /// Cut over although the source may have lost writes, and replace or delete the target's keys to match it
    #[arg(long, conflicts_with_all = ["abort", "force"])]
    pub(crate) accept_loss: bool,
    /// Set the longest time for which a Redis source refuses writes before the cut-over gives up [default: 2s]
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = humantime::parse_duration,
        conflicts_with_all = ["abort", "force", "source_stopped"]
    )]
    pub(crate) max_pause: Option<Duration>,
    #[command(flatten)]
    pub(crate) options: RedisOptions,
}

/// The options for a Redis or Valkey server.
#[derive(Debug, Args)]
pub(crate) struct RedisOptions {
    /// Trust the certificate authorities in this PEM file for a Redis server, instead of the system's
    #[arg(long, value_name = "FILE")]
    pub(crate) source_cacert: Option<PathBuf>,
    /// Present this client certificate to a Redis server
    #[arg(long, value_name = "FILE", requires = "source_key")]
    pub(crate) source_cert: Option<PathBuf>,
    /// The private key of --source-cert
    #[arg(long, value_name = "FILE", requires = "source_cert")]
    pub(crate) source_key: Option<PathBuf>,
    /// Assume that the databases which a Redis source refuses to select have no keys
    #[arg(long)]
    pub(crate) skip_refused_databases: bool,
}
