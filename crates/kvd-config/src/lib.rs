//! Loads, merges and validates the server's configuration.
//!
//! | Module | Purpose |
//! |---|---|
//! | `settings` | every key with its type and default |
//! | `shared` | the settings that must be equal on all members of a cluster |
//! | `address` | listen addresses |
//! | `units` | parsing of sizes, durations and addresses |
//! | `available_memory` | the memory limit of the cgroup or the machine |
//! | `layer` | precedence (file < environment < `--set` < flags) and the origin of each value |
//! | `check` | validation of the merged settings |
//! | `locate` | default files and directories |
//! | `paths` | resolution of relative paths and `~` |

mod address;
mod advertised;
mod available_memory;
mod check;
mod layer;
mod locate;
mod nodes;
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
use kvd_resp::events::Events;
use kvd_resp::parse::KEYS_MAX_DEFAULT;
use kvd_rest::settings::SettingEntry;
use kvd_types::Limits;
use kvd_types::text::decode_utf8;
use toml::{Table, Value};

pub use address::Address;
pub use advertised::Advertised;
pub use available_memory::{AvailableMemory, resident_bytes_max};
pub use check::{MEMORY_BYTES_MIN, SLOW_LOG_ENTRIES_MAX};
pub use layer::{Layers, known_keys};
pub use locate::{config_candidates, in_memory_dir};
pub use nodes::member_address_error;
pub use paths::{DataDir, data_dir};
pub use settings::{
    Backup, Cluster, Fsync, History, LISTEN_DEFAULT, Log, LogFormat, LogLevel, Memory, MemoryPolicy, OrderedIndex,
    RESP_DEFAULT, ReadsDefault, SECRET_FILE, Script, Sentinel, SlowLog, Tls,
};
pub use units::months_warning;

/// A sample configuration file that documents every setting and its default.
pub const EXAMPLE: &str = include_str!("../../../kvd.example.toml");

/// The name of the token file when `security.tokens` is not set.
pub const TOKEN_FILE: &str = "tokens.toml";

/// The validated, effective configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// The REST listen addresses, at least one. Port 0 selects a free port.
    pub listen: Vec<Address>,
    /// Whether `server.listen` was set explicitly.
    pub is_listen_set: bool,
    /// The RESP listen addresses. Empty if RESP is disabled.
    pub resp: Vec<Address>,
    /// The addresses announced to Redis Cluster and Sentinel clients instead of those in `resp`.
    pub advertise: Vec<Advertised>,
    pub sentinel: Sentinel,
    /// The classes of keyspace notifications that are enabled at startup. CONFIG SET can change them later.
    pub notify: Events,
    /// The permission bits of Unix sockets.
    pub socket_mode: u32,
    /// The number of worker threads, at least one.
    pub workers: usize,
    /// Whether a worker may read and write many sockets with one system call.
    pub socket_batching: bool,
    /// How long shutdown waits for in-flight requests.
    pub stop_timeout: Duration,
    /// Host names, or patterns such as `*.example`, that clients may use besides localhost and IP addresses.
    pub allowed_hosts: Vec<String>,
    /// The origins of the web pages that may use the server through CORS.
    pub allowed_origins: Vec<String>,
    /// Whether the web console is served.
    pub console: bool,
    /// Every setting with its value and origin, in the order of [`known_keys`].
    pub listed_settings: Vec<SettingEntry>,
    /// The TTL of values that are set without one, in milliseconds. `None` means no expiry.
    pub default_ttl_ms: Option<u64>,
    /// The limits on client requests. `inbound_bytes_max` is capped according to the memory limit.
    pub limits: Limits,
    /// The limits for Redis clients. They allow more keys per request than the REST `limits`, unless `batch_items_max`
    /// or `transaction_ops_max` differs from its default.
    pub resp_limits: Limits,
    /// `limits.inbound_bytes_max` as configured, before the memory limit caps it.
    pub uncapped_inbound_bytes_max: usize,
    /// The absolute path of the directory for the journal, snapshots, pid file and log. It may not exist yet.
    pub data_dir: PathBuf,
    /// A warning about how the data directory path was resolved, if any.
    pub data_dir_warning: Option<String>,
    /// Warnings about insecure, ignored or surprising settings.
    pub warnings: Vec<String>,
    /// The persistence settings, or `None` for an in-memory store.
    pub durability: Option<Durability>,
    /// The schedule of backups. A directory in it is absolute.
    pub backup: Backup,
    pub script: Script,
    /// `script.memory_max`, if it differs from its default. Otherwise the long scripts share one budget.
    pub script_bytes_max: Option<usize>,
    pub slow_log: SlowLog,
    pub history: History,
    pub memory: Memory,
    /// The memory limit that applies while the store loads. With `memory.max = "auto"`, it can exceed the limit in `memory`, so
    /// that a store that was filled to the usual share still opens.
    pub loading_bytes_max: u64,
    /// The size, in bytes, of the buffer of recent commits kept for watches.
    pub watch_bytes: u64,
    pub ordered_index: OrderedIndex,
    /// The path of the token file. Without one, every client has full access, unless the server's cluster has tokens.
    pub tokens: Option<PathBuf>,
    /// Whether `security.tokens` is `none`, which turns authentication off even for data that was served with tokens.
    pub is_auth_disabled: bool,
    /// The path of the file with the secret of the token `admin`. If it is set, the token file need not exist.
    pub admin_token_file: Option<PathBuf>,
    /// The absolute path of the configuration file, if one was read.
    pub file: Option<PathBuf>,
    /// The TLS files. The certificate and key are set if any listen address uses TLS.
    pub tls: Tls,
    pub cluster: Cluster,
    /// The settings that must be equal on all members of a cluster, by name.
    pub shared_settings: BTreeMap<String, String>,
    pub log: Log,
}

/// The fsync and snapshot settings of a persistent store.
#[derive(Clone, Copy, Debug)]
pub struct Durability {
    pub fsync: Fsync,
    /// The fsync interval for [`Fsync::Interval`].
    pub interval: Duration,
    /// The number of journal bytes written since the last snapshot that triggers a new snapshot. If the data set is
    /// larger than this value, its size is the threshold instead.
    pub snapshot_journal_bytes: u64,
    /// The age of the last snapshot that triggers a new one, provided there are new commits.
    pub snapshot_interval: Duration,
    /// How long old snapshots and journal segments are kept for `kvd rewind`, if disk space allows.
    pub keep_for: Option<Duration>,
}

impl Config {
    /// Returns the listen addresses of REST, the Redis protocol and Sentinel discovery.
    pub fn client_addresses(&self) -> impl Iterator<Item = &Address> {
        self.listen.iter().chain(&self.resp).chain(&self.sentinel.listen)
    }

    /// Copies the current listen addresses into the reloaded configuration `next`. Also copies any token or TLS
    /// settings that `next` omits, because removing them requires a restart. Returns the names of the token and TLS
    /// settings that were copied.
    pub fn retain_security_settings(&self, next: &mut Config) -> Vec<&'static str> {
        next.listen = self.listen.clone();
        next.resp = self.resp.clone();
        next.sentinel = self.sentinel.clone();

        let guards = [
            ("security.tokens", &self.tokens, &mut next.tokens),
            ("security.admin_token_file", &self.admin_token_file, &mut next.admin_token_file),
            ("tls.cert", &self.tls.cert, &mut next.tls.cert),
            ("tls.key", &self.tls.key, &mut next.tls.key),
            ("tls.client_ca", &self.tls.client_ca, &mut next.tls.client_ca),
        ];
        let mut retained = Vec::new();
        for (name, current, reloaded) in guards {
            if current.is_some() && reloaded.is_none() {
                reloaded.clone_from(current);
                retained.push(name);
            }
        }

        if next.is_auth_disabled && !self.is_auth_disabled {
            next.is_auth_disabled = false;
            if self.tokens.is_none() {
                retained.push("security.tokens");
            }
        }
        retained
    }

    /// Returns the highest memory limit under which a cache or a cluster member is loaded. Their data may exceed `memory.max`
    /// as long as it fits into the available memory.
    pub fn oversized_bytes_max(&self) -> u64 {
        self.loading_bytes_max.max(AvailableMemory::detect().usual_bytes() as u64)
    }

    /// Returns the name of the persistence policy, as shown in the startup line.
    pub fn policy(&self) -> &'static str {
        match self.durability.map(|durability| durability.fsync) {
            None => "in-memory",
            Some(Fsync::Always) => "always",
            Some(Fsync::Interval) => "interval",
            Some(Fsync::Off) => "off",
        }
    }
}

/// An invalid configuration. The message gives the location, the problem and the fix.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(String);

impl ConfigError {
    pub fn new(message: impl Into<String>) -> Self {
        ConfigError(message.into())
    }
}

/// The configuration given on the command line, with sources in increasing precedence.
#[derive(Debug, Default)]
pub struct CommandLine<'a> {
    /// The file to read instead of the default locations.
    pub file: Option<&'a Path>,
    /// The `--set` arguments.
    pub assignments: &'a [String],
    /// The settings given by flags, as (key, flag, value).
    pub flags: Vec<(&'static str, &'static str, Value)>,
    /// The base directory for relative paths. Empty means the current directory.
    pub dir: PathBuf,
    /// Whether to skip checking that listen addresses have the tokens and certificates they require.
    pub skips_listen_checks: bool,
}

/// A configuration together with the sources it was loaded from.
pub struct Loaded {
    pub config: Config,
    /// The file that was read, if any.
    pub file: Option<PathBuf>,
    pub layers: Layers,
    /// All effective settings, by table and key.
    pub settings: Table,
}

impl Loaded {
    /// Returns the value of `section.key` as written, or its default. Returns `None` if it is unset and has no default.
    pub fn value(&self, name: &str) -> Option<&Value> {
        self.layers.value(name).or_else(|| layer::find(&self.settings, name))
    }
}

/// Returns the keys whose values differ between two configurations, as `section.key`.
pub fn differences(left: &Table, right: &Table) -> Vec<String> {
    known_keys().filter(|name| layer::find(left, name) != layer::find(right, name)).collect()
}

/// Returns the limits for Redis clients. The default numbers of keys and operations apply only to REST.
fn resp_limits(limits: &Limits) -> Limits {
    let for_resp = |count, default| if count == default { KEYS_MAX_DEFAULT } else { count };
    Limits {
        batch_items_max: for_resp(limits.batch_items_max, Limits::DEFAULT.batch_items_max),
        transaction_ops_max: for_resp(limits.transaction_ops_max, Limits::DEFAULT.transaction_ops_max),
        ..*limits
    }
}

/// Reads, merges and validates all configuration sources. An error describes the first problem and names its source.
pub fn load(command_line: &CommandLine<'_>) -> Result<Loaded, ConfigError> {
    // Merge the sources in increasing precedence.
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
    check::check(&settings, &layers, command_line.skips_listen_checks)?;

    let is_auth_disabled = settings.security.is_auth_disabled();
    if is_auth_disabled {
        settings.security.tokens = None;
    }

    // Make all paths absolute.
    let to_error = |key: &str, error| ConfigError::new(format!("{key} ({}): {error:#}", layers.origin(key)));
    let configured_dir = match settings.storage.dir {
        Some(dir) => dir,
        None => locate::default_data_dir(settings.storage.in_memory)?,
    };
    let data_dir = data_dir(dir, &configured_dir).map_err(|error| to_error("storage.dir", error))?;
    settings.storage.dir = Some(data_dir.path.clone());
    for (key, listen) in [("server.listen", &mut settings.server.listen), ("resp.listen", &mut settings.resp.listen)] {
        let completed = listen.iter_mut().try_for_each(|address| paths::complete(dir, address));
        completed.map_err(|error| to_error(key, error))?;
    }

    let files = [
        ("security.tokens", &mut settings.security.tokens),
        ("tls.cert", &mut settings.tls.cert),
        ("tls.key", &mut settings.tls.key),
        ("tls.client_ca", &mut settings.tls.client_ca),
        ("security.admin_token_file", &mut settings.security.admin_token_file),
        ("cluster.secret_file", &mut settings.cluster.secret_file),
        ("cluster.extra_secret_file", &mut settings.cluster.extra_secret_file),
    ];
    for (key, path) in files {
        if let Some(path) = path {
            *path = paths::absolute(dir, path).map_err(|error| to_error(key, error))?;
        }
    }
    if let Some(to) = settings.backup.to.as_mut().filter(|to| !to.to_string_lossy().starts_with("s3://")) {
        *to = paths::absolute(dir, to).map_err(|error| to_error("backup.to", error))?;
    }

    if settings.security.admin_token_file.is_some() {
        settings.security.tokens.get_or_insert_with(|| data_dir.path.join(TOKEN_FILE));
    }
    settings.cluster.nodes = nodes::expand(&settings.cluster.nodes).expect("the nodes were checked");

    let loading_bytes_max = settings.memory.bytes_max();
    if layers.value("memory.max").and_then(Value::as_str) == Some(available_memory::AUTO) {
        let is_member = settings.cluster.secret_path(&data_dir.path).exists();
        settings.memory.max = Some(AvailableMemory::detect().fitting_bytes(is_member));
    }

    let table = Table::try_from(&settings).expect("settings are valid TOML");
    let inbound_bytes_max = settings.limits.inbound_bytes_max.min(settings.memory.inbound_bytes_max());
    let limits = Limits { inbound_bytes_max, ..settings.limits };
    let is_script_memory_changed = settings.script.memory_max != Script::default().memory_max;

    let mut warnings = check::warnings(&settings);
    warnings.extend(layers.months_warnings());
    warnings.extend(layers.removed_warning());

    let config = Config {
        warnings,
        data_dir: data_dir.path,
        data_dir_warning: data_dir.warning,
        is_listen_set: layers.value("server.listen").is_some(),
        listen: settings.server.listen,
        resp: settings.resp.listen,
        advertise: settings.resp.advertise,
        sentinel: settings.sentinel,
        notify: settings.resp.notify,
        socket_mode: settings.server.socket_mode,
        workers: settings.server.workers,
        socket_batching: settings.server.socket_batching,
        stop_timeout: settings.server.stop_timeout,
        allowed_hosts: settings.http.allowed_hosts,
        allowed_origins: settings.http.allowed_origins,
        console: settings.http.console,
        listed_settings: list_settings(&layers, &table),
        default_ttl_ms: settings.expiry.default_ttl.map(|ttl| ttl.as_millis() as u64),
        resp_limits: resp_limits(&limits),
        limits,
        uncapped_inbound_bytes_max: settings.limits.inbound_bytes_max,
        durability: (!settings.storage.in_memory).then_some(Durability {
            fsync: settings.storage.fsync,
            interval: settings.storage.interval,
            snapshot_journal_bytes: settings.storage.snapshot_journal_bytes as u64,
            snapshot_interval: settings.storage.snapshot_interval,
            keep_for: settings.storage.keep_for,
        }),
        backup: settings.backup,
        script_bytes_max: is_script_memory_changed.then_some(settings.script.memory_max),
        script: settings.script,
        slow_log: settings.slow_log,
        history: settings.history,
        memory: settings.memory,
        loading_bytes_max,
        ordered_index: settings.index.ordered,
        watch_bytes: settings.watch.retain_bytes as u64,
        tokens: settings.security.tokens,
        is_auth_disabled,
        admin_token_file: settings.security.admin_token_file,
        file: file.as_ref().and_then(|(path, _)| std::path::absolute(dir.join(path)).ok()),
        tls: settings.tls,
        cluster: settings.cluster,
        shared_settings: shared::of(&table),
        log: settings.log,
    };
    Ok(Loaded { config, file: file.map(|(path, _)| path), layers, settings: table })
}

/// Lists every setting with its value as written, or else with its default from `effective`.
fn list_settings(layers: &Layers, effective: &Table) -> Vec<SettingEntry> {
    let entry = |name: String| {
        let written = layers.value(&name);
        let value = written.or_else(|| layer::find(effective, &name)).map(Value::to_string);
        SettingEntry { value, origin: written.map(|_| layers.origin(&name).to_owned()), name }
    };
    known_keys().map(entry).collect()
}

/// Reads the file given by `--config` or `KVD_CONFIG`, which must exist, or else the first default file that exists.
fn read_file(explicit: Option<&Path>, dir: &Path) -> Result<Option<(PathBuf, String)>, ConfigError> {
    if let Some(path) = explicit {
        return read(path, dir, "--config").map(Some);
    }
    if let Some(path) = env::var_os("KVD_CONFIG") {
        return read(Path::new(&path), dir, "KVD_CONFIG").map(Some);
    }

    for path in locate::config_candidates() {
        match read_text(&dir.join(&path)) {
            Ok(text) => return Ok(Some((path, text))),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {}
            Err(error) => return Err(unreadable(&path, &error, "; specify another file with --config")),
        }
    }
    Ok(None)
}

fn read(path: &Path, dir: &Path, named_by: &str) -> Result<(PathBuf, String), ConfigError> {
    let path = expand_in(dir, path).map_err(|error| ConfigError::new(format!("{named_by}: {error}")))?;
    let text = read_text(&dir.join(&path)).map_err(|error| {
        let hint = if error.kind() == ErrorKind::NotFound { "; create one with `kvd config init FILE`" } else { "" };
        unreadable(&path, &error, &format!(", specified by {named_by}{hint}"))
    })?;
    Ok((path, text))
}

/// Reads a UTF-8 text file, tolerating a byte order mark.
fn read_text(path: &Path) -> io::Result<String> {
    decode_utf8(&fs::read(path)?).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
}

fn unreadable(path: &Path, error: &std::io::Error, suffix: &str) -> ConfigError {
    ConfigError::new(format!("cannot read the configuration file {}: {error}{suffix}", path.display()))
}

/// Parses and resolves the addresses given to `flag`, using the syntax of `server.listen`.
pub fn addresses(flag: &str, texts: &[String]) -> Result<Vec<Address>, ConfigError> {
    let mut addresses = Vec::new();
    for text in texts {
        let to_error = |error: &dyn std::fmt::Display| ConfigError::new(format!("{flag}: {error:#}"));
        let mut resolved = units::resolve::<serde::de::value::Error>(text).map_err(|error| to_error(&error))?;
        let completed = resolved.iter_mut().try_for_each(|address| paths::complete(Path::new(""), address));
        completed.map_err(|error| to_error(&error))?;
        addresses.append(&mut resolved);
    }
    Ok(addresses)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the effective configuration of a file, without the fields that say where its values come from.
    fn effective(file: &Path, text: &str) -> String {
        fs::write(file, text).unwrap();
        let loaded = load(&CommandLine { file: Some(file), ..CommandLine::default() }).unwrap();
        let config = Config { listed_settings: Vec::new(), is_listen_set: false, ..loaded.config };
        format!("{config:#?}")
    }

    #[test]
    fn a_setting_that_is_set_to_its_default_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("kvd.toml");
        let omitted = effective(&file, "");

        let all_defaults = toml::to_string(&settings::Settings::default()).unwrap();
        assert_eq!(effective(&file, &all_defaults), omitted);
        assert_eq!(effective(&file, EXAMPLE), omitted);
    }
}
