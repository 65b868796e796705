//! The arguments and help texts of `clients` and `config`.

use clap::{Args, Subcommand};

use super::activity::limit;

/// List the connections of clients, or close one
///
/// Lists Redis and HTTP connections, starting with those that hold the most memory. In a cluster, the list covers all
/// members. In a pipe, each line has the ID, member, protocol, address, user, name, state, last command, age and idle
/// time in milliseconds, and memory in bytes. The command needs an admin token.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  kvcli clients
  kvcli clients --json | jq '.clients[] | select(.state == \"blocked\")'
  kvcli clients close 17
  kvcli clients close 10.0.0.7:51234")]
pub(crate) struct Clients {
    #[command(subcommand)]
    pub(crate) action: Option<ClientsAction>,

    /// List at most this many connections
    #[arg(short = 'n', long, value_name = "N", default_value_t = 1_000, value_parser = limit)]
    pub(crate) limit: usize,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ClientsAction {
    /// List the connections; this is the default
    #[command(hide = true)]
    List,
    /// Close a connection; the exit code is 1 if it is not open
    #[command(alias = "kill")]
    Close {
        /// The connection's ID, or the client's address with its port
        client: String,
    },
}

/// Show or change the settings of a running store
///
/// These settings can change: memory.max, memory.policy, resp.notify, slow_log.threshold and slow_log.entries_max.
/// The names of redis.conf also work, with Redis's values. The command needs an admin token.
///
/// A change survives restarts unless the server runs in memory, and a cluster applies it on all members. To change
/// another setting, edit kvd.toml and run `kvd reload` on the server.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  kvcli config get
  kvcli config get memory.max
  kvcli config set memory.max 2GiB
  kvcli config set maxmemory-policy allkeys-lru
  kvcli config set memory.max default        return to the configured value")]
pub(crate) struct Config {
    #[command(subcommand)]
    pub(crate) action: ConfigAction,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigAction {
    /// Print one setting, or all that can change
    #[command(alias = "list")]
    Get {
        /// The name of a setting, or a glob pattern for the names of redis.conf
        name: Option<String>,
    },
    /// Change a setting
    Set {
        /// The name of the setting
        name: String,
        /// The new value
        #[arg(allow_negative_numbers = true)]
        value: String,
    },
}
