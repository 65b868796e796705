//! Defines every server setting and its default. The file, the environment, `--set` and the flags are all deserialized
//! into these types. `check` validates combinations of values, and `layer` tracks their origins.

mod log;

use std::path::{Path, PathBuf};
use std::time::Duration;

use kvd_resp::events::Events;
use kvd_types::Limits;
use serde::{Deserialize, Serialize};

pub use self::log::{Log, LogFormat, LogLevel};
use super::advertised::Advertised;
use super::{Address, units};

/// The default REST address of both `kvd` and `kvcli`.
pub const LISTEN_DEFAULT: &str = "127.0.0.1:7480";

/// The default RESP address. The port differs from Redis's so that both can run on one machine.
pub const RESP_DEFAULT: &str = "127.0.0.1:6679";

/// All tables of kvd.toml.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Settings {
    pub server: Server,
    pub resp: Resp,
    pub sentinel: Sentinel,
    pub script: Script,
    pub slow_log: SlowLog,
    pub http: Http,
    pub storage: Storage,
    pub backup: Backup,
    pub history: History,
    pub memory: Memory,
    pub index: Index,
    pub watch: Watch,
    pub expiry: Expiry,
    #[serde(with = "LimitsTable")]
    pub limits: Limits,
    pub security: Security,
    pub tls: Tls,
    pub cluster: Cluster,
    pub log: Log,
}

/// The `[server]` table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub(crate) struct Server {
    /// The REST listen addresses. Port 0 selects a free port.
    #[serde(deserialize_with = "units::addresses")]
    pub listen: Vec<Address>,
    /// The permission bits of Unix sockets, including those in `[resp]`.
    #[serde(with = "units::mode")]
    pub socket_mode: u32,
    /// The number of worker threads. Defaults to the number of cores.
    #[serde(deserialize_with = "units::count")]
    pub workers: usize,
    /// Whether a worker uses Linux's calls for asynchronous I/O to read and write many sockets at once.
    pub socket_batching: bool,
    /// How long shutdown waits for in-flight requests.
    #[serde(with = "units::duration")]
    pub stop_timeout: Duration,
}

/// The `[resp]` table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub(crate) struct Resp {
    /// The RESP listen addresses. Empty if RESP is disabled.
    #[serde(with = "units::addresses_or_off")]
    pub listen: Vec<Address>,
    /// The addresses announced to Redis Cluster and Sentinel clients: at most one for plain connections and one for TLS.
    #[serde(deserialize_with = "units::advertised")]
    pub advertise: Vec<Advertised>,
    /// Which keyspace notifications are sent.
    #[serde(with = "units::events")]
    pub notify: Events,
}

/// The `[sentinel]` table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Sentinel {
    /// The TCP addresses on which Sentinel clients find the leader. Empty if Sentinel discovery is disabled.
    #[serde(with = "units::addresses_or_off")]
    pub listen: Vec<Address>,
    /// The master names under which the leader is reported.
    pub names: Vec<String>,
    /// Whether Sentinel clients need a token.
    pub auth: bool,
    /// The addresses that other members announce instead of those in `listen`.
    #[serde(deserialize_with = "units::advertised")]
    pub advertise: Vec<Advertised>,
}

impl Sentinel {
    pub fn is_enabled(&self) -> bool {
        !self.listen.is_empty()
    }
}

impl Default for Sentinel {
    fn default() -> Self {
        Sentinel { listen: Vec::new(), names: vec!["mymaster".to_owned()], auth: false, advertise: Vec::new() }
    }
}

/// The `[script]` table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Script {
    /// The time limit for a script, including all retries.
    #[serde(with = "units::duration")]
    pub time_max: Duration,
    /// The Lua memory limit for one script, in bytes. With the default value, the long scripts share one budget instead.
    #[serde(with = "units::size")]
    pub memory_max: usize,
}

/// The `[slow_log]` table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct SlowLog {
    /// The duration from which a request is logged. `None` turns the log off.
    #[serde(with = "units::duration_or_none")]
    pub threshold: Option<Duration>,
    /// The number of requests that the log keeps.
    #[serde(deserialize_with = "units::count")]
    pub entries_max: usize,
}

/// The `[http]` table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub(crate) struct Http {
    /// Host names, without a port, that are accepted in the `Host` header in addition to localhost, IP addresses and
    /// the listen addresses.
    pub allowed_hosts: Vec<String>,
    /// The origins of the web pages that may use the server through CORS.
    pub allowed_origins: Vec<String>,
    /// Whether the web console is served.
    pub console: bool,
    /// Has no effect. It lets the files of earlier releases load.
    #[serde(skip_serializing)]
    query_encoding: Option<String>,
}

impl Default for Http {
    fn default() -> Self {
        Http { allowed_hosts: Vec::new(), allowed_origins: Vec::new(), console: true, query_encoding: None }
    }
}

/// The `[storage]` table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub(crate) struct Storage {
    /// The data directory. `None` selects the default location.
    pub dir: Option<PathBuf>,
    pub fsync: Fsync,
    /// The fsync interval for [`Fsync::Interval`].
    #[serde(with = "units::duration")]
    pub interval: Duration,
    /// The number of journal bytes written since the last snapshot that triggers a new snapshot. If the data set is
    /// larger than this value, its size is the threshold instead.
    #[serde(with = "units::size")]
    pub snapshot_journal_bytes: usize,
    /// The age of the last snapshot that triggers a new one, provided there are new commits.
    #[serde(with = "units::duration")]
    pub snapshot_interval: Duration,
    /// How long old snapshots and journal segments are kept for `kvd rewind`, if disk space allows.
    #[serde(with = "units::duration_or_none")]
    pub keep_for: Option<Duration>,
    /// Whether persistence is disabled.
    pub in_memory: bool,
}

/// The `[backup]` table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Backup {
    /// A directory or `s3://BUCKET/PREFIX`. `None` turns scheduled backups off.
    pub to: Option<PathBuf>,
    /// The time between the starts of two backups.
    #[serde(with = "units::duration")]
    pub every: Duration,
    /// The number of this store's backups to keep.
    #[serde(deserialize_with = "units::count")]
    pub keep: usize,
}

impl Default for Backup {
    fn default() -> Self {
        Backup { to: None, every: Duration::from_secs(24 * 60 * 60), keep: 7 }
    }
}

/// The `[history]` table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct History {
    /// The number of older versions to keep for each key. 0 disables history.
    #[serde(deserialize_with = "units::count")]
    pub versions: usize,
    /// The number of most recently deleted keys whose history is kept.
    #[serde(deserialize_with = "units::count")]
    pub deleted_keys: usize,
}

/// The `[index]` table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub(crate) struct Index {
    pub ordered: OrderedIndex,
}

/// When a database has an ordered index, which makes listing by prefix cheap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OrderedIndex {
    /// While the database is being listed and memory allows it.
    #[default]
    Auto,
    Always,
    Never,
}

/// The `[watch]` table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub(crate) struct Watch {
    /// The size, in bytes, of the recent commits kept for watches.
    #[serde(with = "units::size")]
    pub retain_bytes: usize,
}

/// The `[expiry]` table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub(crate) struct Expiry {
    /// The TTL of values that are set without one. `None` means no expiry.
    #[serde(with = "units::duration_or_none")]
    pub default_ttl: Option<Duration>,
}

/// The policy for syncing commits to disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Fsync {
    /// Sync before acknowledging each write.
    Always,
    /// Sync every `storage.interval`; recent writes can be lost in a power failure.
    #[default]
    Interval,
    /// Leave syncing to the operating system; recent writes can be lost in a power failure.
    Off,
}

/// The `[memory]` table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Memory {
    /// The limit in bytes, if there is one. A percentage is converted when the configuration is read.
    #[serde(deserialize_with = "units::memory_limit")]
    pub max: Option<usize>,
    pub policy: MemoryPolicy,
}

impl Memory {
    /// Returns the limit in bytes, or `u64::MAX` if there is none.
    pub fn bytes_max(&self) -> u64 {
        self.max.map_or(u64::MAX, |max| max as u64)
    }

    /// Returns how many bytes all in-flight request bodies may use. With eviction enabled, this is half the memory
    /// limit, because buffering a request body can evict keys even if the request is never applied.
    pub fn inbound_bytes_max(&self) -> usize {
        let max = self.max.unwrap_or(usize::MAX);
        match self.policy {
            MemoryPolicy::Reject => max,
            MemoryPolicy::Evict | MemoryPolicy::Volatile => max / 2,
        }
    }
}

/// The policy for a write that would exceed the memory limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemoryPolicy {
    #[default]
    Reject,
    /// Evict the least used keys to free memory for the write.
    Evict,
    /// Evict the least used keys among those with an expiry. If there are none, reject the write.
    Volatile,
}

/// The `[limits]` table: a serde mirror of [`Limits`], which has no serialization of its own for configuration files.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Limits", default = "Limits::default", deny_unknown_fields, expecting = "a table")]
struct LimitsTable {
    #[serde(with = "units::size")]
    key_bytes_max: usize,
    #[serde(with = "units::size")]
    value_bytes_max: usize,
    #[serde(deserialize_with = "units::count")]
    batch_items_max: usize,
    #[serde(deserialize_with = "units::count")]
    transaction_ops_max: usize,
    #[serde(with = "units::size")]
    batch_bytes_max: usize,
    #[serde(with = "units::size")]
    inbound_bytes_max: usize,
    #[serde(with = "units::size")]
    header_bytes_max: usize,
    #[serde(deserialize_with = "units::count")]
    connections_max: usize,
    #[serde(deserialize_with = "units::count")]
    transactions_max: usize,
    #[serde(with = "units::size")]
    transactions_bytes_max: usize,
    #[serde(with = "units::duration")]
    transaction_idle_timeout: Duration,
    #[serde(with = "units::duration")]
    transaction_age_max: Duration,
    #[serde(with = "units::duration")]
    header_timeout: Duration,
    #[serde(with = "units::duration")]
    body_idle_timeout: Duration,
    #[serde(with = "units::duration")]
    keep_alive_timeout: Duration,
}

/// The `[security]` table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub(crate) struct Security {
    /// The path of the token file, or [`NO_TOKENS`].
    pub tokens: Option<PathBuf>,
    /// The path of a file with the secret of the token `admin`.
    pub admin_token_file: Option<PathBuf>,
    /// Whether non-loopback addresses may be served without authentication, which makes every client an admin.
    pub insecure_no_auth: bool,
    /// Whether non-loopback addresses may be served without TLS.
    pub insecure_no_tls: bool,
}

/// The value of `security.tokens` that turns authentication off on purpose.
const NO_TOKENS: &str = "none";

impl Security {
    pub(crate) fn is_auth_disabled(&self) -> bool {
        self.tokens.as_ref().is_some_and(|path| path.as_os_str() == NO_TOKENS)
    }

    pub(crate) fn has_tokens(&self) -> bool {
        self.tokens.is_some() && !self.is_auth_disabled() || self.admin_token_file.is_some()
    }
}

/// The `[tls]` table: the PEM files for addresses that begin with `tls:`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Tls {
    /// The server's certificate chain.
    pub cert: Option<PathBuf>,
    /// The certificate's private key.
    pub key: Option<PathBuf>,
    /// The certificate authorities for client certificates. If set, clients must present a certificate.
    pub client_ca: Option<PathBuf>,
}

/// The `[cluster]` table, used by cluster members and by servers that are joining a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Cluster {
    /// The `host:port` at which other members reach this member. The last configured value is persisted.
    pub address: Option<String>,
    /// The `host:port` on which this member listens for other members, if it differs from `address`.
    pub listen: Option<String>,
    /// The addresses of all nodes, which then form the cluster by themselves. [`load`](crate::load) expands the ranges.
    pub nodes: Vec<String>,
    /// Whether the listed nodes create a new cluster if all of them are empty.
    pub bootstrap: bool,
    /// The number of partitions of a new cluster, or 0 for none.
    pub partitions: u16,
    /// The name of this node's failure domain, or an empty string.
    pub zone: String,
    /// The zone to which the leadership returns, or an empty string.
    pub leader_zone: String,
    /// The addresses of existing members, which a new member contacts to join.
    pub join: Vec<String>,
    /// The path of the file that contains the cluster's shared secret.
    pub secret_file: Option<PathBuf>,
    /// The path of a second secret, which is accepted during a rotation. The file may be missing.
    pub extra_secret_file: Option<PathBuf>,
    /// The consistency level of reads that do not specify one.
    pub reads: ReadsDefault,
    /// Whether a node redirects Redis clients to the leader of a key's partition, as Redis Cluster does.
    pub redirect: bool,
    /// How long the leader must be silent before a follower starts an election.
    #[serde(with = "units::duration")]
    pub election_timeout: Duration,
}

/// The name of the cluster secret file in the data directory.
pub const SECRET_FILE: &str = "cluster.secret";

impl Cluster {
    /// Returns the path of the cluster secret file. The file exists only if the server is or becomes a member.
    pub fn secret_path(&self, data_dir: &Path) -> PathBuf {
        self.secret_file.clone().unwrap_or_else(|| data_dir.join(SECRET_FILE))
    }
}

impl Default for Cluster {
    fn default() -> Cluster {
        Cluster {
            address: None,
            listen: None,
            nodes: Vec::new(),
            bootstrap: true,
            partitions: 0,
            zone: String::new(),
            leader_zone: String::new(),
            join: Vec::new(),
            secret_file: None,
            extra_secret_file: None,
            reads: ReadsDefault::default(),
            redirect: false,
            election_timeout: Duration::from_secs(1),
        }
    }
}

/// Returns the port of a valid member address.
pub(super) fn port(address: &str) -> &str {
    address.rsplit_once(':').map_or("", |(_, port)| port)
}

impl Cluster {
    /// Returns the address on which to listen for other members, or `None` if that is the member's own address.
    pub fn peer_listen(&self) -> Option<String> {
        let everywhere = |first: &String| format!("0.0.0.0:{}", port(self.address.as_ref().unwrap_or(first)));
        self.listen.clone().or_else(|| self.nodes.first().map(everywhere))
    }
}

/// The default read consistency level: [`Reads`](kvd_rest::reads::Reads) without the option of a revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReadsDefault {
    /// Reads see every acknowledged write.
    #[default]
    Linearizable,
    /// Any member reads its own data under a lease, which is linearizable only while the clocks run.
    Lease,
    /// Reads use the receiving member's local data, which may be stale.
    Local,
}

impl Default for Resp {
    fn default() -> Self {
        Resp {
            listen: vec![RESP_DEFAULT.parse().expect("a literal address")],
            advertise: Vec::new(),
            notify: Events::default(),
        }
    }
}

impl Default for Script {
    fn default() -> Self {
        Script { time_max: Duration::from_secs(5), memory_max: 16 << 20 }
    }
}

impl Default for SlowLog {
    fn default() -> Self {
        SlowLog { threshold: Some(Duration::from_millis(10)), entries_max: 128 }
    }
}

impl Default for Storage {
    fn default() -> Self {
        Storage {
            dir: None,
            fsync: Fsync::default(),
            interval: Duration::from_secs(1),
            snapshot_journal_bytes: 48 << 20,
            snapshot_interval: Duration::from_secs(60 * 60),
            keep_for: None,
            in_memory: false,
        }
    }
}

impl Default for History {
    fn default() -> Self {
        History { versions: 0, deleted_keys: 100_000 }
    }
}

impl Default for Watch {
    fn default() -> Self {
        Watch { retain_bytes: 64 << 20 }
    }
}

impl Default for Server {
    fn default() -> Self {
        Server {
            listen: vec![LISTEN_DEFAULT.parse().expect("a literal address")],
            socket_mode: 0o600,
            // Fall back to one worker if the number of cores is unknown.
            workers: std::thread::available_parallelism().map_or(1, usize::from),
            socket_batching: true,
            stop_timeout: Duration::from_secs(25),
        }
    }
}
