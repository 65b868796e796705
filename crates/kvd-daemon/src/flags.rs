//! Defines the command line of `kvd` and its help text, and maps flags to settings.

mod cluster;
mod rewind;
mod security;

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use kvd_config::{CommandLine, ConfigError, Fsync, LISTEN_DEFAULT, Loaded, LogFormat, LogLevel, RESP_DEFAULT};
use toml::Value;

use crate::daemon::{OwnSettings, PreflightArgs, ServerSelector, StopArgs};
pub(crate) use cluster::ClusterCommand;
pub(crate) use rewind::RewindArgs;
pub(crate) use security::{CertCommand, NewToken, TokenCommand};

/// kvd: an in-memory key-value store with a REST API and the Redis protocol.
///
/// All data is held in memory, and is recovered from a journal and snapshots after a restart or crash. `--fsync`
/// controls how many recent writes can be lost in a power failure. With `--in-memory`, nothing is persisted.
#[derive(Parser)]
#[command(name = "kvd", version, arg_required_else_help = true, after_help = EXAMPLES)]
pub(crate) struct Flags {
    #[command(subcommand)]
    pub(crate) command: Command,
}

const EXAMPLES: &str = "\
Examples:
  kvd start                          serve http://127.0.0.1:7480 in the background
  kvd status                         show whether the server is ready, and its addresses
  kvd stop                           finish in-flight requests, then stop
  kvd serve --listen 127.0.0.1:8000  run in the foreground and log to standard error
  kvd config check                   validate the configuration without starting
  kvd check DIR                      verify the data of a stopped server
  kvd start --help                   show how to start a throwaway server for tests

See `kvd COMMAND --help` for details, and `kvd config --help` for the configuration.
Exit status: 0 success; 1 failure; 2 invalid usage or configuration; for `status` also 3 not running, 4 not ready.";

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Run the server in the foreground until SIGTERM or Ctrl-C
    ///
    /// Loads the data directory, then prints one line with the listen addresses to standard output. The log goes to
    /// standard error, and includes the result and duration of recovery.
    #[command(after_help = "\
Examples:
  kvd serve
  kvd serve --max-memory 4GiB --set memory.policy=evict   run as a cache that evicts rarely used keys
  kvd serve --set limits.value_bytes_max=1MiB

A throwaway server for tests, which prints its free ports as JSON:
  kvd serve --config /dev/null --in-memory --data-dir \"$(mktemp -d)\" \\
    --listen 0 --resp 0 --log-format json

Every setting is a key in kvd.toml: see `kvd config --help`.")]
    Serve {
        #[command(flatten)]
        args: ServeArgs,
        /// Run as a daemon in a new session (used by `kvd start`). The value is the first instance number to try when
        /// servers share a directory.
        #[arg(long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "1")]
        daemon: Option<u32>,
    },
    /// Start the server in the background and wait until it is ready
    ///
    /// Shows loading progress on a terminal, then prints the startup line. The log goes to kvd.log in the data
    /// directory. If the server cannot start, shows its log and exits with 1. Also exits with 1 if a server is already
    /// running with this data directory.
    #[command(after_help = "\
Examples:
  kvd start
  kvd start --data-dir ./data --listen 127.0.0.1:8000
  kvd stop --data-dir ./data

A throwaway server for tests, on free ports that the startup line shows:
  dir=$(mktemp -d)
  ready=$(kvd start --config /dev/null --in-memory --data-dir \"$dir\" \\
    --listen 0 --resp 0)
  export KVD_URL=$(echo \"$ready\" | grep -o 'http://[0-9.:]*')
  export REDIS_URL=$(echo \"$ready\" | grep -o 'redis://[0-9.:]*')
  # Run the tests here.
  kvd stop --data-dir \"$dir\" && rm -r \"$dir\"

Pass the same --config or --data-dir to `kvd stop` and `kvd status`.")]
    Start(ServeArgs),
    /// Stop the server and wait for it to exit
    ///
    /// Sends SIGTERM: the server stops accepting connections and finishes in-flight requests. Exits with 0 if no server
    /// is running. Exits with 1 on timeout, or if another process is using the --listen address. After a disk failure,
    /// recent writes may exist only in memory, so the server is not stopped unless you pass --force.
    #[command(after_help = "\
Examples:
  kvd stop
  kvd stop --data-dir ./data --timeout 2m
  kvd stop --listen 127.0.0.1:8000")]
    Stop {
        #[command(flatten)]
        which: SelectorArgs,
        #[command(flatten)]
        ending: StopArgs,
    },
    /// Restart the server with its original flags
    ///
    /// Reuses the original flags, environment and working directory, and reads the current configuration file. With
    /// --config, the server reads that file from now on. If the configuration is invalid, or a missing or different file
    /// would cost the server its data directory, its tokens or older data, it keeps running and the exit status is 2. Unless
    /// you pass --force, it also keeps running if the new server could not start: for example if the disk is full or has
    /// failed, a data file is damaged, a new address is in use, or the data would not fit within memory.max. A killed or
    /// stopped server is started again. A foreground server cannot be restarted with this command.
    #[command(after_help = "\
Examples:
  kvd restart
  kvd restart --data-dir ./data
  kvd restart --data-dir ./data --config new.toml")]
    Restart {
        #[command(flatten)]
        which: SelectorArgs,
        #[command(flatten)]
        ending: StopArgs,
    },
    /// Reload the configuration of a running server
    ///
    /// Changes to cluster.extra_secret_file, cluster.nodes, cluster.secret_file, http.allowed_hosts,
    /// http.allowed_origins, limits.inbound_bytes_max, log.level, memory.max, memory.policy, resp.notify,
    /// security.admin_token_file, security.tokens, server.stop_timeout, `[slow_log]` and `[tls]`, and to the files that
    /// they name, take effect immediately. Other changed settings are listed as needing a restart. If the configuration
    /// is invalid, nothing changes and the exit status is 2. SIGHUP also triggers a reload. A reload
    /// reopens the log file, which supports log rotation.
    ///
    /// The command names each setting that has changed, and each edit that a flag, a variable or CONFIG SET overrides.
    ///
    /// With --config, the server reads that file from now on. It keeps its other flags and its environment.
    ///
    /// A value from `kvcli config set` or CONFIG SET stays in effect, unless you have edited that setting and the server
    /// is standalone.
    ///
    /// If you select no server, and none is running in the default data directory, this command reloads a server in ./data
    /// that reads the same configuration file.
    #[command(after_help = "\
Examples:
  kvd reload
  kvd reload --data-dir ./data
  kvd reload --data-dir ./data --config new.toml")]
    Reload {
        /// Select the server by process ID, for use by service managers
        #[arg(long, value_name = "PID", conflicts_with_all = ["listen", "data_dir"])]
        pid: Option<u32>,
        #[command(flatten)]
        which: SelectorArgs,
    },
    /// Show whether the server is running and ready
    ///
    /// Queries the server. Exits with 0 if it is ready, 3 if it is not running, and 4 if it is running but not ready.
    /// If several in-memory servers share the directory, shows all of them unless --listen selects one.
    #[command(after_help = "\
Examples:
  kvd status
  kvd status --data-dir ./data
  kvd status --listen 127.0.0.1:8000")]
    Status(SelectorArgs),
    /// Verify the data directory of a stopped server and summarize its contents
    ///
    /// Does not modify the directory, and works on read-only storage. Exits with 0 if a server could start from it. If
    /// it is damaged or contains no kvd data, prints the problem and exits with 1. For a node, all replicas are checked
    /// too.
    #[command(after_help = "\
Examples:
  kvd check ./data")]
    Check(DataDir),
    /// Print every record in a data directory's journal and snapshots
    ///
    /// Use this to see what was written and when. docs/internals/format.md describes the format. Does not modify the directory.
    /// The server must be stopped.
    #[command(after_help = "\
Examples:
  kvd dump ./data
  kvd dump ./data | grep bad")]
    Dump(DataDir),
    /// Copy the intact data of a damaged data directory to a new directory
    ///
    /// Recovers the newest intact snapshot and the commits after it, up to the first unreadable commit. Later commits
    /// are lost. Use this if you have no backup or export. The damaged directory is not modified.
    ///
    /// A cluster member or a partition replica is saved as a standalone store. Do this only for the last copy: if the
    /// other members have a quorum, move the damaged directory away and join again.
    #[command(after_help = "\
Examples:
  kvd salvage ./data ./saved
  kvd start --data-dir ./saved")]
    Salvage {
        /// The damaged data directory
        dir: PathBuf,
        /// The new data directory; created if it does not exist
        to: PathBuf,
    },
    /// Export the keys as they were at an earlier time or revision
    ///
    /// Rebuilds that state from the data directory and writes all databases to a file for `kvcli import`. Does not
    /// modify the directory, and the server can keep running. Needs as much memory as the data did at that time. The
    /// setting storage.keep_for extends how far back it can go. A node exports only the partitions that it holds.
    #[command(after_help = "\
Examples:
  kvd rewind --list
  kvd rewind --to-time 10m --prefix user/ -f before.ndjson
  kvcli import --mode insert before.ndjson   restore only the missing keys")]
    Rewind {
        #[command(flatten)]
        args: RewindArgs,
        #[command(flatten)]
        config: ConfigArgs,
    },
    /// Create, import, list and revoke access tokens
    ///
    /// Tokens are stored in the file named by security.tokens. When that is set, the server rejects clients without a
    /// valid token. A running cluster needs no such file: its first token protects all members.
    Token {
        #[command(subcommand)]
        command: TokenCommand,
    },
    /// Create or recover a replicated cluster
    ///
    /// Every member stores the same data and can serve any request. The cluster is available while a quorum (a majority
    /// of members) is up. A write is acknowledged once a quorum has it on disk.
    Cluster {
        #[command(subcommand)]
        command: ClusterCommand,
    },
    /// Create TLS certificates for the server and for clients
    ///
    /// The first use creates a private certificate authority. You can also use certificates from any other authority.
    Cert {
        #[command(subcommand)]
        command: CertCommand,
    },
    /// Check, show or create a configuration
    #[command(after_help = config_help())]
    Config {
        #[command(subcommand)]
        command: ConfigCommand,
    },
    /// Print a shell completion script for `kvd`
    #[command(after_help = "\
Examples:
  source <(kvd completions bash)             in ~/.bashrc
  kvd completions fish > ~/.config/fish/completions/kvd.fish")]
    Completions {
        /// The shell to generate the script for
        shell: clap_complete::Shell,
    },
    /// Write manual pages, one for each command
    #[command(after_help = "\
Examples:
  kvd man ~/.local/share/man/man1
  man kvd-serve")]
    Man {
        /// The output directory; created if it does not exist
        dir: PathBuf,
    },
    /// Print the version
    Version,
}

/// The data directory to inspect, given as an argument or a flag.
#[derive(Args)]
#[group(required = true, multiple = false)]
pub(crate) struct DataDir {
    /// The data directory
    dir: Option<PathBuf>,
    /// The data directory, as an alternative to the positional argument
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

#[derive(Subcommand)]
pub(crate) enum ConfigCommand {
    /// Validate the configuration and show where each setting comes from. Prints `ok` if it is valid; otherwise prints
    /// the error and exits with 2
    #[command(after_help = "\
Examples:
  kvd config check
  kvd config check --config ./kvd.toml --listen 127.0.0.1:8000")]
    Check {
        #[command(flatten)]
        args: ServeArgs,
        #[command(flatten)]
        restart: PreflightArgs,
    },
    /// Show all effective settings, including defaults, as a configuration file
    #[command(after_help = "\
Examples:
  kvd config show
  kvd config show --origin   include each value's source: file line, variable, flag or default")]
    Show {
        #[command(flatten)]
        args: ServeArgs,
        /// Show the source of each setting
        #[arg(long)]
        origin: bool,
    },
    /// Write a configuration file that documents every setting and its default
    ///
    /// An existing file is never overwritten.
    #[command(after_help = "\
Examples:
  kvd config init
  kvd config init /etc/kvd/kvd.toml
  kvd config init -   to standard output")]
    Init {
        /// The file to create, or - for standard output
        #[arg(default_value = "kvd.toml")]
        file: PathBuf,
    },
}

/// Flags that locate the configuration and the data directory.
#[derive(Args, Clone)]
pub(crate) struct ConfigArgs {
    /// Read this configuration file
    /// [default: $KVD_CONFIG, ./kvd.toml, $XDG_CONFIG_HOME/kvd/kvd.toml, /etc/kvd/kvd.toml]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Directory for the journal, snapshots, pid file and log [default: /var/lib/kvd for root, else
    /// $XDG_STATE_HOME/kvd, which is ~/.local/state/kvd]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Disable persistence: all data is lost when the server stops. Several in-memory servers can share a directory for
    /// their pid files and logs [default directory: $XDG_RUNTIME_DIR/kvd, else /run for root and
    /// $XDG_STATE_HOME/kvd/in-memory for other users]
    #[arg(long)]
    in_memory: bool,
}

/// Flags that select a running server.
#[derive(Args)]
pub(crate) struct SelectorArgs {
    /// Select the server by listen address, in any data directory [default: select by data directory]
    #[arg(long, alias = "port", value_name = "HOST:PORT|unix:PATH")]
    listen: Vec<String>,
    #[command(flatten)]
    common: ConfigArgs,
}

/// Flags that configure a server.
#[derive(Args, Clone)]
pub(crate) struct ServeArgs {
    #[arg(long, alias = "port", value_name = "[tls:]HOST:PORT|unix:PATH", help = listen_help())]
    listen: Vec<String>,
    #[arg(long, value_name = "[tls:]HOST:PORT|unix:PATH|off", help = resp_help())]
    resp: Option<String>,
    /// Report the leader to Redis Sentinel clients on this address, by convention with port 26679 [default: off]
    #[arg(long, value_name = "[tls:]HOST:PORT|off")]
    sentinel: Option<String>,
    /// Number of worker threads [default: the number of cores]
    #[arg(long, value_name = "N", value_parser = workers)]
    workers: Option<u16>,
    /// When to sync commits to disk: before acknowledging them, every storage.interval, or at the operating system's
    /// discretion [default: interval]
    #[arg(long, value_name = "WHEN")]
    fsync: Option<Fsync>,
    /// Keep N older versions of each key for `?rev=` reads, history and rollback [default: 0, none]
    #[arg(long, value_name = "N")]
    history: Option<u16>,
    /// Limit memory to a size such as 4GiB, to a share such as 75% of the container's or machine's memory, or to
    /// what fits in that memory with `auto`; memory.policy controls what happens at the limit [default: none]
    #[arg(long, alias = "memory", value_name = "SIZE")]
    max_memory: Option<String>,
    /// Address at which other cluster members reach this server; a member remembers it across restarts
    #[arg(long, value_name = "HOST:PORT")]
    cluster: Option<String>,
    /// Join a cluster through these members (comma-separated); requires an empty data directory
    #[arg(long, value_name = "HOST:PORT")]
    join: Option<String>,
    /// Form a cluster of these nodes (comma-separated), such as 'kvd-{0..2}.kvd:7490'; every node gets the same list
    #[arg(long, value_name = "HOST:PORT")]
    nodes: Option<String>,
    #[command(flatten)]
    partitions: cluster::PartitionsArg,
    /// Minimum severity of logged events [default: info]
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<LogLevel>,
    /// Format of the log and the startup line [default: text]
    #[arg(long, value_name = "FORMAT")]
    log_format: Option<LogFormat>,
    /// Set any configuration key, such as log.level=debug; separate list items with commas. Repeatable
    #[arg(long, value_name = "SECTION.KEY=VALUE")]
    set: Vec<String>,
    #[command(flatten)]
    common: ConfigArgs,
}

impl DataDir {
    pub(crate) fn path(self) -> PathBuf {
        self.dir.or(self.data_dir).expect("clap requires one of the two arguments")
    }
}

impl SelectorArgs {
    /// Converts the flags to configuration input. Listen addresses are not validated, because the running server may
    /// have received its token and TLS settings as flags.
    pub(crate) fn command_line(&self) -> CommandLine<'_> {
        CommandLine { skips_listen_checks: true, ..self.common.command_line() }
    }

    pub(crate) fn own_settings<'a>(&self, loaded: &'a Loaded) -> OwnSettings<'a> {
        OwnSettings { loaded, is_file_named: self.common.config.is_some() }
    }

    /// Returns the server selection. Fails if a `--listen` address is invalid.
    pub(crate) fn which(&self) -> Result<ServerSelector, ConfigError> {
        let listen = kvd_config::addresses("--listen", &self.listen)?;
        Ok(ServerSelector {
            listen,
            is_dir_named: self.common.data_dir.is_some(),
            is_in_memory_named: self.common.in_memory,
        })
    }
}

impl ConfigArgs {
    pub(crate) fn command_line(&self) -> CommandLine<'_> {
        let mut flags = Vec::new();
        if let Some(dir) = &self.data_dir {
            flags.push(("storage.dir", "--data-dir", dir.as_str().into()));
        }
        if self.in_memory {
            flags.push(("storage.in_memory", "--in-memory", true.into()));
        }
        CommandLine { file: self.config.as_deref(), flags, ..CommandLine::default() }
    }
}

impl ServeArgs {
    pub(crate) fn command_line(&self) -> CommandLine<'_> {
        let mut line = CommandLine { assignments: &self.set, ..self.common.command_line() };
        if !self.listen.is_empty() {
            line.flags.push(("server.listen", "--listen", self.listen.clone().into()));
        }
        if let Some(resp) = &self.resp {
            line.flags.push(("resp.listen", "--resp", resp.as_str().into()));
        }
        if let Some(sentinel) = &self.sentinel {
            line.flags.push(("sentinel.listen", "--sentinel", sentinel.as_str().into()));
        }
        if let Some(workers) = self.workers {
            line.flags.push(("server.workers", "--workers", i64::from(workers).into()));
        }

        if let Some(fsync) = self.fsync {
            line.flags.push(("storage.fsync", "--fsync", text(fsync)));
        }
        if let Some(versions) = self.history {
            line.flags.push(("history.versions", "--history", i64::from(versions).into()));
        }
        if let Some(size) = &self.max_memory {
            line.flags.push(("memory.max", "--max-memory", size.as_str().into()));
        }

        if let Some(address) = &self.cluster {
            line.flags.push(("cluster.address", "--cluster", address.as_str().into()));
        }
        if let Some(members) = &self.join {
            let members: Vec<&str> = members.split(',').map(str::trim).collect();
            line.flags.push(("cluster.join", "--join", members.into()));
        }
        if let Some(nodes) = &self.nodes {
            line.flags.push(("cluster.nodes", "--nodes", Vec::from_iter(nodes.split(',').map(str::trim)).into()));
        }
        if let Some(partitions) = self.partitions.partitions {
            line.flags.push(("cluster.partitions", "--partitions", i64::from(partitions.count()).into()));
        }

        if let Some(level) = self.log_level {
            line.flags.push(("log.level", "--log-level", text(level)));
        }
        if let Some(format) = self.log_format {
            line.flags.push(("log.format", "--log-format", text(format)));
        }
        line
    }
}

/// Parses `--workers`, with a clearer error message than the default parser's.
fn workers(text: &str) -> Result<u16, &'static str> {
    text.parse().map_err(|_| "expected a whole number of threads, such as 4")
}

/// Converts an enum flag to its value in the configuration file.
fn text(choice: impl serde::Serialize) -> Value {
    Value::try_from(choice).expect("a choice is a string")
}

fn listen_help() -> String {
    format!(
        "Serve REST on this address; port 0 picks a free port, a bare port binds to 127.0.0.1, and 0.0.0.0:PORT \
         binds to all interfaces. Repeatable [default: {LISTEN_DEFAULT}]"
    )
}

fn resp_help() -> String {
    format!("Serve the Redis protocol on this address, or disable it with off [default: {RESP_DEFAULT}]")
}

fn config_help() -> String {
    let keys: Vec<String> = kvd_config::known_keys().map(|key| format!("  {key}")).collect();
    format!(
        "\
Sources, in increasing precedence:
  1. a file: --config, else $KVD_CONFIG, ./kvd.toml, $XDG_CONFIG_HOME/kvd/kvd.toml or /etc/kvd/kvd.toml
  2. environment variables KVD_SECTION__KEY, such as KVD_SERVER__LISTEN=127.0.0.1:8000
  3. --set section.key=value
  4. flags such as --listen

Keys (see kvd.example.toml; write sizes in bytes or like 64MiB, and durations like 10s):
{}",
        keys.join("\n")
    )
}
