//! The configuration: from its sources to the settings in effect.
//!
//! | file | what it owns |
//! |---|---|
//! | `settings` | every key, its type and default |
//! | `shared` | the settings that must be equal on all members of a cluster |
//! | `address` | where a protocol can be served |
//! | `units` | how sizes, durations and addresses are spelt |
//! | `available_memory` | the memory limit of the cgroup or the machine |
//! | `layer` | file < environment < `--set` < flags, and who set what |
//! | `check` | what must be true of the result |
//! | `locate` | the well-known files and directories |
//! | `paths` | what is made of a path that is relative, or begins with `~` |
//!
//! Knows nothing of commands and of the server that uses the settings.

mod address;
mod advertised;
mod available_memory;
mod check;
mod layer;
mod locate;
mod paths;
mod settings;
mod shared;
mod units;

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs};

use kvd_files::expand_in;
use kvd_types::Limits;
use kvd_wire::resp::events::Events;
use kvd_wire::resp::parse::KEYS_MAX_DEFAULT;
use kvd_wire::text::decode_utf8;
use toml::{Table, Value};

pub(crate) use address::Address;
pub(crate) use advertised::Advertised;
pub(crate) use available_memory::AvailableMemory;
pub(crate) use check::{MEMORY_BYTES_MIN, no_member};
pub(crate) use layer::{Layers, known_keys};
pub(crate) use locate::in_memory_dir;
pub(crate) use paths::{DataDir, data_dir};
pub(crate) use settings::{
    Cluster, Fsync, History, LISTEN_DEFAULT, Log, LogFormat, LogLevel, Memory, MemoryPolicy, RESP_DEFAULT,
    ReadsDefault, Script, Tls,
};

/// Every setting with its meaning and its default, as a file.
pub(crate) const EXAMPLE: &str = include_str!("../../../../kvd.example.toml");

/// The settings in effect, checked.
#[derive(Clone, Debug)]
pub(crate) struct Config {
    /// Where REST is served, at least one. Port 0 is whichever port is free.
    pub(crate) listen: Vec<Address>,
    /// Whether somebody has set that, and it is not the default.
    pub(crate) is_listen_set: bool,
    /// Where RESP is served; empty for nowhere.
    pub(crate) resp: Vec<Address>,
    /// The addresses announced to Redis Cluster clients instead of those in `resp`.
    pub(crate) advertise: Vec<Advertised>,
    /// Which keyspace notifications are sent until CONFIG SET changes it.
    pub(crate) notify: Events,
    /// Who may connect to the Unix sockets among them: their permission bits.
    pub(crate) socket_mode: u32,
    /// Serving threads, at least one.
    pub(crate) workers: usize,
    /// How long a stop waits for the requests that are under way.
    pub(crate) stop_timeout: Duration,
    /// Host names, or patterns such as `*.example`, that clients may use besides localhost and IP addresses.
    pub(crate) allowed_hosts: Vec<String>,
    /// Time to live of what is set without one, in milliseconds; none for ever.
    pub(crate) default_ttl_ms: Option<u64>,
    /// The bounds of what comes from outside. Request bodies together take no more than the memory limit leaves to them.
    pub(crate) limits: Limits,
    /// The limits for the Redis protocol. They allow more keys than `limits`, unless the user has set those counts.
    pub(crate) resp_limits: Limits,
    /// `limits.inbound_bytes_max` as configured, before the memory limit caps it.
    pub(crate) uncapped_inbound_bytes_max: usize,
    /// Where journal, snapshots, pid file and log are. Absolute; need not exist.
    pub(crate) data_dir: PathBuf,
    /// What the user should know of how that directory was found, if anything.
    pub(crate) data_dir_warning: Option<String>,
    /// What the user has allowed and should know, if anything.
    pub(crate) warnings: Vec<String>,
    /// How data is kept there; none for a store that never touches the disk.
    pub(crate) durability: Option<Durability>,
    /// The limits of Lua scripts.
    pub(crate) script: Script,
    /// What is kept of the past of keys.
    pub(crate) history: History,
    /// How much memory is used, and what happens when that is not enough.
    pub(crate) memory: Memory,
    /// Bytes of the newest commits that are kept for watches.
    pub(crate) watch_bytes: u64,
    /// Where the tokens of clients are; without a file every client may do everything.
    pub(crate) tokens: Option<PathBuf>,
    /// What addresses with TLS need; both files are there if there is such an address.
    pub(crate) tls: Tls,
    /// Of a member of a cluster.
    pub(crate) cluster: Cluster,
    /// The settings that must be equal on all members of a cluster, by name.
    pub(crate) shared_settings: BTreeMap<String, String>,
    /// What is logged, and how.
    pub(crate) log: Log,
}

/// How data is kept on disk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Durability {
    /// When commits are put there.
    pub(crate) fsync: Fsync,
    /// How often, with [`Fsync::Interval`].
    pub(crate) interval: Duration,
    /// A snapshot is made when the journal has grown by this, and by as much as there is data.
    pub(crate) snapshot_journal_bytes: u64,
    /// And when the last one is as old as this, if there are commits since.
    pub(crate) snapshot_interval: Duration,
}

impl Config {
    /// Has `next`, which is to follow while the server serves, keep the addresses that are open, and whatever keeps clients out
    /// there and `next` lacks: that goes by a restart alone. Returns what it keeps.
    pub(crate) fn keep_guards(&self, next: &mut Config) -> Vec<&'static str> {
        (next.listen, next.resp) = (self.listen.clone(), self.resp.clone());
        let guards = [
            ("security.tokens", &self.tokens, &mut next.tokens),
            ("tls.cert", &self.tls.cert, &mut next.tls.cert),
            ("tls.key", &self.tls.key, &mut next.tls.key),
            ("tls.client_ca", &self.tls.client_ca, &mut next.tls.client_ca),
        ];
        let lacks = guards.into_iter().filter(|(_, now, next)| now.is_some() && next.is_none());
        lacks
            .map(|(name, now, next)| {
                next.clone_from(now);
                name
            })
            .collect()
    }

    /// What becomes of the data, in a word.
    pub(crate) fn policy(&self) -> &'static str {
        match self.durability.map(|durability| durability.fsync) {
            None => "in-memory",
            Some(Fsync::Always) => "always",
            Some(Fsync::Interval) => "interval",
            Some(Fsync::Off) => "off",
        }
    }
}

/// A configuration that can't be used. Says where the mistake is, what it is, and what to do.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct ConfigError(String);

impl ConfigError {
    pub(crate) fn new(message: impl Into<String>) -> Self {
        ConfigError(message.into())
    }
}

/// What the command line says about the configuration, weakest first.
#[derive(Debug, Default)]
pub(crate) struct CommandLine<'a> {
    /// The file to read instead of the well-known ones.
    pub(crate) file: Option<&'a Path>,
    /// The `--set` arguments.
    pub(crate) assignments: &'a [String],
    /// Key, flag, and the flag's value.
    pub(crate) flags: Vec<(&'static str, &'static str, Value)>,
    /// Where relative paths begin; empty for the current directory.
    pub(crate) dir: PathBuf,
    /// An address may still lack the tokens or the certificate that it needs.
    pub(crate) is_unfinished: bool,
}

/// A configuration, and what it was made of.
pub(crate) struct Loaded {
    pub(crate) config: Config,
    /// The file that was read, if any.
    pub(crate) file: Option<PathBuf>,
    pub(crate) layers: Layers,
    /// All settings in effect, by table and key.
    pub(crate) settings: Table,
}

impl Loaded {
    /// What `section.key` is set to: as it was written, or the default. None for one that has no default.
    pub(crate) fn value(&self, name: &str) -> Option<&Value> {
        self.layers.value(name).or_else(|| layer::find(&self.settings, name))
    }
}

/// The keys whose values differ in two configurations, as `section.key`.
pub(crate) fn differences(one: &Table, other: &Table) -> Vec<String> {
    known_keys().filter(|name| layer::find(one, name) != layer::find(other, name)).collect()
}

/// Returns the limits that bind the Redis protocol only when they are set, with their names.
pub(crate) fn counts(limits: &Limits) -> [(&'static str, usize); 2] {
    [("limits.batch_items_max", limits.batch_items_max), ("limits.transaction_ops_max", limits.transaction_ops_max)]
}

/// Warns about counts that are set to their REST defaults, as they are in files from earlier versions of `kvd config init`.
fn count_warnings(resp_limits: &Limits) -> impl Iterator<Item = String> {
    counts(resp_limits).into_iter().filter(|count| counts(&Limits::DEFAULT).contains(count)).map(|(name, count)| {
        format!(
            "{name} is set to {count}, which also limits Redis clients; to lift the limit for them, remove the line \
             and restart"
        )
    })
}

/// Reads all sources, lays them over each other, and checks the result.
///
/// # Errors
/// The first mistake, by the name of the source it stands in.
pub(crate) fn load(command_line: &CommandLine<'_>) -> Result<Loaded, ConfigError> {
    let mut layers = Layers::default();
    let dir = &command_line.dir;
    let file = read_file(command_line.file, dir)?;
    if let Some((path, text)) = &file {
        layers.read_file(path, text)?;
    }
    layers.read_environment(env::vars_os())?;
    for assignment in command_line.assignments {
        layers.read_assignment(assignment)?;
    }
    for (name, flag, value) in &command_line.flags {
        layers.assign(name, value.clone(), (*flag).to_owned())?;
    }
    let mut settings = layers.resolve().map_err(|error| ConfigError::new(error.message()))?;
    check::check(&settings, &layers, command_line.is_unfinished)?;
    let refuse = |key: &str, error| ConfigError::new(format!("{key} ({}): {error:#}", layers.origin(key)));
    let written = match settings.storage.dir {
        Some(dir) => dir,
        None => locate::default_data_dir(settings.storage.in_memory)?,
    };
    let data_dir = data_dir(dir, &written).map_err(|error| refuse("storage.dir", error))?;
    settings.storage.dir = Some(data_dir.path.clone());
    for (key, listen) in [("server.listen", &mut settings.server.listen), ("resp.listen", &mut settings.resp.listen)] {
        let completed = listen.iter_mut().try_for_each(|address| paths::complete(dir, address));
        completed.map_err(|error| refuse(key, error))?;
    }
    let files = [
        ("security.tokens", &mut settings.security.tokens),
        ("tls.cert", &mut settings.tls.cert),
        ("tls.key", &mut settings.tls.key),
        ("tls.client_ca", &mut settings.tls.client_ca),
        ("cluster.secret_file", &mut settings.cluster.secret_file),
    ];
    for (key, path) in files {
        if let Some(path) = path {
            *path = paths::absolute(dir, path).map_err(|error| refuse(key, error))?;
        }
    }
    let table = Table::try_from(&settings).expect("settings are valid TOML");
    let inbound_bytes_max = settings.limits.inbound_bytes_max.min(settings.memory.inbound_bytes_max());
    let limits = Limits { inbound_bytes_max, ..settings.limits };
    let if_set = |name, count| if layers.value(name).is_some() { count } else { KEYS_MAX_DEFAULT };
    let resp_limits = Limits {
        batch_items_max: if_set("limits.batch_items_max", limits.batch_items_max),
        transaction_ops_max: if_set("limits.transaction_ops_max", limits.transaction_ops_max),
        ..limits
    };
    let config = Config {
        warnings: check::warnings(&settings).into_iter().chain(count_warnings(&resp_limits)).collect(),
        data_dir: data_dir.path,
        data_dir_warning: data_dir.warning,
        is_listen_set: layers.value("server.listen").is_some(),
        listen: settings.server.listen,
        resp: settings.resp.listen,
        advertise: settings.resp.advertise,
        notify: settings.resp.notify,
        socket_mode: settings.server.socket_mode,
        workers: settings.server.workers,
        stop_timeout: settings.server.stop_timeout,
        allowed_hosts: settings.http.allowed_hosts,
        default_ttl_ms: settings.expiry.default_ttl.map(|ttl| ttl.as_millis() as u64),
        limits,
        uncapped_inbound_bytes_max: settings.limits.inbound_bytes_max,
        durability: (!settings.storage.in_memory).then_some(Durability {
            fsync: settings.storage.fsync,
            interval: settings.storage.interval,
            snapshot_journal_bytes: settings.storage.snapshot_journal_bytes as u64,
            snapshot_interval: settings.storage.snapshot_interval,
        }),
        script: settings.script,
        history: settings.history,
        memory: settings.memory,
        watch_bytes: settings.watch.retain_bytes as u64,
        tokens: settings.security.tokens,
        tls: settings.tls,
        cluster: settings.cluster,
        shared_settings: shared::of(&table, &resp_limits),
        resp_limits,
        log: settings.log,
    };
    Ok(Loaded { config, file: file.map(|(path, _)| path), layers, settings: table })
}

/// The file that was named, which must exist, or the first of the well-known ones that does.
fn read_file(named: Option<&Path>, dir: &Path) -> Result<Option<(PathBuf, String)>, ConfigError> {
    if let Some(path) = named {
        return read(path, dir, "--config").map(Some);
    }
    if let Some(path) = env::var_os("KVD_CONFIG") {
        return read(Path::new(&path), dir, "KVD_CONFIG").map(Some);
    }
    for path in locate::config_candidates() {
        match read_text(&dir.join(&path)) {
            Ok(text) => return Ok(Some((path, text))),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {}
            Err(error) => return Err(unreadable(&path, &error, "; name another file with --config")),
        }
    }
    Ok(None)
}

fn read(path: &Path, dir: &Path, named_by: &str) -> Result<(PathBuf, String), ConfigError> {
    let path = expand_in(dir, path).map_err(|error| ConfigError::new(format!("{named_by}: {error}")))?;
    let text = read_text(&dir.join(&path)).map_err(|error| {
        let make = if error.kind() == ErrorKind::NotFound { "; `kvd config init FILE` writes one" } else { "" };
        unreadable(&path, &error, &format!(", named by {named_by}{make}"))
    })?;
    Ok((path, text))
}

/// However an editor has saved it.
fn read_text(path: &Path) -> io::Result<String> {
    decode_utf8(&fs::read(path)?).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
}

fn unreadable(path: &Path, error: &std::io::Error, more: &str) -> ConfigError {
    ConfigError::new(format!("can't read the configuration file {}: {error}{more}", path.display()))
}

/// The addresses that a flag names, as `server.listen` does.
///
/// # Errors
/// One of them is no address.
pub(crate) fn addresses(flag: &str, texts: &[String]) -> Result<Vec<Address>, ConfigError> {
    let mut addresses = Vec::new();
    for text in texts {
        let refuse = |error: &dyn std::fmt::Display| ConfigError::new(format!("{flag}: {error:#}"));
        let mut named = units::resolve::<serde::de::value::Error>(text).map_err(|error| refuse(&error))?;
        let completed = named.iter_mut().try_for_each(|address| paths::complete(Path::new(""), address));
        completed.map_err(|error| refuse(&error))?;
        addresses.append(&mut named);
    }
    Ok(addresses)
}
