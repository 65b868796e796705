//! The command line of `kvd`: what can be typed, and its help. Says which settings the flags stand for; knows nothing
//! of what the commands do.

mod cluster;
mod security;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use toml::Value;

use crate::config::{self, CommandLine, ConfigError, Fsync, LISTEN_DEFAULT, LogFormat, LogLevel, RESP_DEFAULT};
use crate::daemon::Which;

pub(crate) use cluster::ClusterCommand;
pub(crate) use security::{CertCommand, NewToken, TokenCommand};

/// kvd: an in-memory key-value store behind a REST API and the Redis protocol.
///
/// All data is in memory, and a journal and snapshots in the data directory bring it back after a stop or a crash.
/// `--fsync` says how much a crash may cost; with `--in-memory` nothing is kept.
#[derive(Parser)]
#[command(name = "kvd", version, arg_required_else_help = true, after_help = EXAMPLES)]
pub(crate) struct Flags {
    #[command(subcommand)]
    pub(crate) command: Command,
}

const EXAMPLES: &str = "\
Examples:
  kvd start                          serve http://127.0.0.1:7480 in the background
  kvd status                         is it ready, and where
  kvd stop                           end it, requests under way included
  kvd serve --listen 127.0.0.1:8000  stay in the foreground, log to standard error
  kvd config check                   try the configuration without starting
  kvd check DIR                      is the data of a stopped server whole

`kvd COMMAND --help` tells more; `kvd config --help` is about the configuration.
Exit status: 0 done; 1 failed; 2 wrong usage or configuration; of `status` also 3 not running, 4 not ready.";

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Serve in the foreground, until SIGTERM or Ctrl-C
    ///
    /// One line on standard output tells the addresses once the server is ready; the log goes to standard error. Data
    /// of the data directory is loaded first; its end, and how long it took, are in the log.
    #[command(after_help = "\
Examples:
  kvd serve
  kvd serve --listen 127.0.0.1:0 --log-format json   any free port; the startup line as JSON
  kvd serve --max-memory 4GiB --set memory.policy=evict   a cache: keys of little use make room
  kvd serve --set limits.value_bytes_max=1MiB

Every setting is a key of kvd.toml: see `kvd config --help`.")]
    Serve {
        #[command(flatten)]
        args: ServeArgs,
        /// Begin a session of its own: this is the process that `kvd start` leaves behind. The number is that of its files where
        /// servers share a directory; if another has them, the next.
        #[arg(long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "1")]
        daemon: Option<u32>,
    },
    /// Serve in the background; return once the server is ready
    ///
    /// Prints the server's startup line; while data is loaded, a terminal shows how far that is. The log goes to kvd.log
    /// in the data directory. If the server can't start, shows what it logged and exits with 1, as it does when a server
    /// with this data directory is running already.
    #[command(after_help = "\
Examples:
  kvd start
  kvd start --data-dir ./data --listen 127.0.0.1:8000
  kvd stop --data-dir ./data

`kvd stop` and `kvd status` find the server by the same --config or --data-dir.")]
    Start(ServeArgs),
    /// End the server of this data directory and wait until it has ended
    ///
    /// Sends SIGTERM: the server takes no new connections and finishes the requests under way. Exits with 0 when
    /// nothing is running, and with 1 when the server hasn't ended in time, or something else listens on the address of
    /// --listen. After the disk has failed only the server may have what was written last: then it goes on, unless --force is
    /// given.
    #[command(after_help = "\
Examples:
  kvd stop
  kvd stop --data-dir ./data --timeout 2m
  kvd stop --listen 127.0.0.1:8000")]
    Stop {
        #[command(flatten)]
        which: WhichArgs,
        #[command(flatten)]
        ending: Ending,
    },
    /// End the server of this data directory and start it again as it was started
    ///
    /// With the flags and variables of then, in the directory of then, and the configuration file as it is now. If that has a
    /// mistake, the old one goes on, and the exit status is 2. It goes on, too, when the disk has failed or is full, unless
    /// --force is given. One that was killed is started again. One that runs in the foreground is left to its owner.
    #[command(after_help = "\
Examples:
  kvd restart
  kvd restart --data-dir ./data")]
    Restart {
        #[command(flatten)]
        which: WhichArgs,
        #[command(flatten)]
        ending: Ending,
    },
    /// Have the server of this data directory read its configuration again
    ///
    /// At once change http.allowed_hosts, limits.inbound_bytes_max, log.level, memory.max, security.tokens, server.stop_timeout
    /// and `[tls]`, with the files that they name; of the others that differ it says that they need a restart. With a mistake in
    /// the configuration nothing changes, and the exit status is 2. SIGHUP does the same. Either begins a new log file where the
    /// old one was moved away.
    #[command(after_help = "\
Examples:
  kvd reload
  kvd reload --data-dir ./data")]
    Reload {
        /// The server with this process id, as a service manager knows it
        #[arg(long, value_name = "PID", conflicts_with_all = ["listen", "data_dir"])]
        pid: Option<u32>,
        #[command(flatten)]
        which: WhichArgs,
    },
    /// Tell whether the server of this data directory is running and ready
    ///
    /// Asks the server itself. Exits with 0 when it is ready, 3 when it isn't running, 4 when it is running but not
    /// ready. Of several servers without data on disk it tells all, unless --listen says which.
    #[command(after_help = "\
Examples:
  kvd status
  kvd status --data-dir ./data
  kvd status --listen 127.0.0.1:8000")]
    Status(WhichArgs),
    /// Check the data of a server that is not running: is it whole, and what is in it
    ///
    /// Only reads, also where nothing can be written. Exits with 0 when a server could start with it, else with 1 and
    /// what is wrong; a directory without data of kvd is wrong, too. A node's directory is checked with all its replicas.
    #[command(after_help = "\
Examples:
  kvd check ./data")]
    Check(DataDir),
    /// Print everything in a data directory's journal and snapshots, record by record
    ///
    /// For people who want to see what happened, and when; the bytes are explained in docs/format.md. Only reads; the
    /// server must not be running.
    #[command(after_help = "\
Examples:
  kvd dump ./data
  kvd dump ./data | grep bad")]
    Dump(DataDir),
    /// Save what is whole of a damaged data directory into a new one
    ///
    /// That is the store as it was before the damage: the newest whole snapshot, and the commits after it up to the first that
    /// can't be read. For when there is no copy and no export to go back to. The damaged directory is only read.
    ///
    /// A cluster member or a partition replica is saved as a standalone store. Use that only for the last copy: while the other
    /// members have a quorum, move the damaged directory away and join again.
    #[command(after_help = "\
Examples:
  kvd salvage ./data ./saved
  kvd start --data-dir ./saved")]
    Salvage {
        /// The damaged data directory
        dir: PathBuf,
        /// The new one; made if it isn't there
        to: PathBuf,
    },
    /// Make, show and end tokens: who may use the server, and for what
    ///
    /// They are in the file that security.tokens names. With it the server refuses every client that says no secret of them.
    Token {
        #[command(subcommand)]
        command: TokenCommand,
    },
    /// Make a cluster: several servers with the same data, of which any serves any request
    ///
    /// It goes on as long as most of its members are there. What is acknowledged is on the disks of most of them.
    Cluster {
        #[command(subcommand)]
        command: ClusterCommand,
    },
    /// Make certificates for TLS: for the server, and for clients
    ///
    /// They are of an authority that is made with the first one. Certificates of any other do as well.
    Cert {
        #[command(subcommand)]
        command: CertCommand,
    },
    /// Check, show or begin a configuration
    #[command(after_help = config_help())]
    Config {
        #[command(subcommand)]
        command: ConfigCommand,
    },
    /// Print a script by which a shell completes what is typed behind `kvd`
    #[command(after_help = "\
Examples:
  source <(kvd completions bash)             in ~/.bashrc
  kvd completions fish > ~/.config/fish/completions/kvd.fish")]
    Completions {
        /// The shell it is for
        shell: clap_complete::Shell,
    },
    /// Write manual pages, one for each command
    #[command(after_help = "\
Examples:
  kvd man ~/.local/share/man/man1
  man kvd-serve")]
    Man {
        /// Where to; made if it isn't there
        dir: PathBuf,
    },
    /// Print the version
    Version,
}

/// Whose files are looked at.
#[derive(Args)]
#[group(required = true, multiple = false)]
pub(crate) struct DataDir {
    /// The data directory
    dir: Option<PathBuf>,
    /// The same, as for other commands
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

/// How a server is ended.
#[derive(Args)]
pub(crate) struct Ending {
    /// Wait so long for the server to end, such as 30s or 2m [default: server.stop_timeout + 5s]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(crate) timeout: Option<Duration>,
    /// End it also after its disk has failed, which loses what only its memory has, and restart it also on a full one
    #[arg(long)]
    pub(crate) force: bool,
}

#[derive(Subcommand)]
pub(crate) enum ConfigCommand {
    /// Print what is set, and by whom; then `ok`, or the mistake with exit status 2
    #[command(after_help = "\
Examples:
  kvd config check
  kvd config check --config ./kvd.toml --listen 127.0.0.1:8000")]
    Check(ServeArgs),
    /// Print every setting in effect, defaults too, as a file that would set the same
    #[command(after_help = "\
Examples:
  kvd config show
  kvd config show --origin   with who set it: a line of the file, a variable, a flag, or nobody")]
    Show {
        #[command(flatten)]
        args: ServeArgs,
        /// Say behind each setting who set it
        #[arg(long)]
        origin: bool,
    },
    /// Write a file with every setting, what it does, and its default
    ///
    /// Never over a file that exists.
    #[command(after_help = "\
Examples:
  kvd config init
  kvd config init /etc/kvd/kvd.toml
  kvd config init -   to standard output")]
    Init {
        /// The file
        #[arg(default_value = "kvd.toml")]
        file: PathBuf,
    },
}

/// What finds the configuration, and with it the server of a data directory.
#[derive(Args, Clone)]
pub(crate) struct ConfigArgs {
    /// Read this configuration file
    /// [default: $KVD_CONFIG, ./kvd.toml, $XDG_CONFIG_HOME/kvd/kvd.toml, /etc/kvd/kvd.toml]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Directory of journal, snapshots, pid file and log
    /// [default: /var/lib/kvd for root, else $XDG_STATE_HOME/kvd, which is ~/.local/state/kvd]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Keep nothing on disk: all data is gone when the server stops. Several such servers may share a directory. The pid file and
    /// the log are in $XDG_RUNTIME_DIR/kvd or /run [default directory of other users: $XDG_STATE_HOME/kvd/in-memory]
    #[arg(long)]
    in_memory: bool,
}

/// What finds a server that runs.
#[derive(Args)]
pub(crate) struct WhichArgs {
    /// The server that listens here, whatever its data directory is [default: the one of the data directory]
    #[arg(long, alias = "port", value_name = "HOST:PORT|unix:PATH")]
    listen: Vec<String>,
    #[command(flatten)]
    common: ConfigArgs,
}

/// What a server is started with.
#[derive(Args, Clone)]
pub(crate) struct ServeArgs {
    #[arg(long, alias = "port", value_name = "[tls:]HOST:PORT|unix:PATH", help = listen_help())]
    listen: Vec<String>,
    #[arg(long, value_name = "[tls:]HOST:PORT|unix:PATH|off", help = resp_help())]
    resp: Option<String>,
    /// Serving threads [default: the number of cores]
    #[arg(long, value_name = "N", value_parser = workers)]
    workers: Option<u16>,
    /// When commits are on disk: before they are answered, every storage.interval, or when the system likes
    /// [default: interval]
    #[arg(long, value_name = "WHEN")]
    fsync: Option<Fsync>,
    /// Keep N older versions of each key, for `?rev=`, history and rollback [default: 0, none]
    #[arg(long, value_name = "N")]
    history: Option<u16>,
    /// Limit memory to a size such as 4GiB, or to a share such as 75% of the container's or machine's memory; memory.policy
    /// says what happens to a write that needs more [default: none]
    #[arg(long, alias = "memory", value_name = "SIZE")]
    max_memory: Option<String>,
    /// Where the other members of the cluster reach this server; one that has been a member remembers it
    #[arg(long, value_name = "HOST:PORT")]
    cluster: Option<String>,
    /// Join the cluster of this member, with an empty data directory; several with commas
    #[arg(long, value_name = "HOST:PORT")]
    join: Option<String>,
    /// Log events from this severity on [default: info]
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<LogLevel>,
    /// Write the log and the startup line like this [default: text]
    #[arg(long, value_name = "FORMAT")]
    log_format: Option<LogFormat>,
    /// Set any key of the configuration, such as log.level=debug; lists with commas. Repeatable
    #[arg(long, value_name = "SECTION.KEY=VALUE")]
    set: Vec<String>,
    #[command(flatten)]
    common: ConfigArgs,
}

impl DataDir {
    pub(crate) fn path(self) -> PathBuf {
        self.dir.or(self.data_dir).expect("one of them is required")
    }
}

impl WhichArgs {
    /// What these say about the configuration. A server that runs may have got as flags what its addresses need.
    pub(crate) fn command_line(&self) -> CommandLine<'_> {
        CommandLine { is_unfinished: true, ..self.common.command_line() }
    }

    /// Which server is meant.
    ///
    /// # Errors
    /// An address is none.
    pub(crate) fn which(&self) -> Result<Which, ConfigError> {
        let listen = config::addresses("--listen", &self.listen)?;
        Ok(Which { listen, is_dir_named: self.common.data_dir.is_some(), is_in_memory_named: self.common.in_memory })
    }
}

impl ConfigArgs {
    /// What these say about the configuration.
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
    /// What these say about the configuration.
    pub(crate) fn command_line(&self) -> CommandLine<'_> {
        let mut line = CommandLine { assignments: &self.set, ..self.common.command_line() };
        if !self.listen.is_empty() {
            line.flags.push(("server.listen", "--listen", self.listen.clone().into()));
        }
        if let Some(resp) = &self.resp {
            line.flags.push(("resp.listen", "--resp", resp.as_str().into()));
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
        if let Some(level) = self.log_level {
            line.flags.push(("log.level", "--log-level", text(level)));
        }
        if let Some(format) = self.log_format {
            line.flags.push(("log.format", "--log-format", text(format)));
        }
        line
    }
}

/// In our own words: the library's speak of digits and offsets.
fn workers(text: &str) -> Result<u16, &'static str> {
    text.parse().map_err(|_| "the number of threads is a whole number, such as 4")
}

fn duration(text: &str) -> Result<Duration, &'static str> {
    humantime::parse_duration(text).map_err(|_| "a duration is a number with a unit, such as 30s or 2m")
}

/// A flag's choice as the file spells it.
fn text(choice: impl serde::Serialize) -> Value {
    Value::try_from(choice).expect("a choice is a string")
}

fn listen_help() -> String {
    format!(
        "Serve REST here; port 0 takes a free one, a port alone is one of 127.0.0.1, 0.0.0.0:PORT one of every address. \
         Repeatable [default: {LISTEN_DEFAULT}]"
    )
}

fn resp_help() -> String {
    format!("Serve the Redis protocol here, or nowhere [default: {RESP_DEFAULT}]")
}

fn config_help() -> String {
    let keys: Vec<String> = config::known_keys().map(|key| format!("  {key}")).collect();
    format!(
        "\
Sources, each over the one before:
  1. a file: --config, else $KVD_CONFIG, ./kvd.toml, $XDG_CONFIG_HOME/kvd/kvd.toml or /etc/kvd/kvd.toml
  2. environment variables KVD_SECTION__KEY, such as KVD_SERVER__LISTEN=127.0.0.1:8000
  3. --set section.key=value
  4. flags such as --listen

Keys (kvd.example.toml explains each; sizes are bytes or like 64MiB, durations like 10s):
{}",
        keys.join("\n")
    )
}
