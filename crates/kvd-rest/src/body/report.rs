//! Response types for `/v1/stats`, `/v1/info`, `/v1/cluster`, `/v1/whoami` and `/v1/admin/reload`.

use std::borrow::Cow;
use std::collections::BTreeMap;

use kvd_types::{LIST_ITEMS_DEFAULT, LIST_ITEMS_MAX, Limits, URL_BYTES_MAX};
use serde::{Deserialize, Serialize};

use super::ClientMemoryStats;

/// The response to `GET /v1/stats` and `GET /v1/stats/totals`. Statistics that do not apply to the server are 0 or `None`.
///
/// Sizes are in bytes, and the suffix of a time field gives its unit. Operations are counted per key since the process
/// started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StatsAnswer {
    /// The number of keys.
    pub keys: u64,
    /// The total size of all current values.
    pub value_bytes: u64,
    /// The total size of all keys.
    pub key_bytes: u64,
    /// Operation counts by type.
    pub ops: OperationStats,
    /// The number of keys with an expiry.
    #[serde(default)]
    pub expires: u64,
    /// The number of reads that found the key.
    pub hits: u64,
    /// The number of reads of keys that did not exist.
    pub misses: u64,
    /// The number of deletes of keys that did not exist.
    pub delete_misses: u64,
    /// The number of rejected operations.
    pub rejected: u64,
    /// The number of keys removed because they expired.
    pub expired: u64,
    /// The number of keys evicted to free memory.
    pub evicted: u64,
    /// The delay between the expiry of keys and their removal.
    pub expiry_lag_ms: u64,
    /// Memory usage by category.
    pub memory: MemoryStats,
    /// The number of open connections.
    pub connections: u64,
    /// The number of open transactions.
    pub transactions: u64,
    /// Watch statistics.
    pub watch: WatchStats,
    /// The number of requests with a missing or invalid token.
    #[serde(default)]
    pub auth_failures: u64,
    /// The expiry time of the TLS certificate in Unix seconds, or `None` without TLS.
    #[serde(default)]
    pub certificate_expires_s: Option<u64>,
    /// The time since the process started.
    pub uptime_s: u64,
    /// The latest revision.
    pub revision: u64,
    /// The state of the journal and snapshots.
    pub durability: DurabilityStats,
    /// The state of the system clock.
    #[serde(default)]
    pub clock: ClockStats,
    /// Statistics for each non-empty database other than 0, by database number. The other fields are totals over all
    /// databases.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty", with = "by_number")]
    pub databases: BTreeMap<u8, DatabaseStats>,
    /// The state of scheduled backups, if the server has a schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupStats>,
    /// The memory that clients make the responding server hold. Members omit it in their reports to each other.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_memory: Option<ClientMemoryStats>,
}

/// The field `backup` of `GET /v1/stats`, which only a server with scheduled backups reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BackupStats {
    /// The time between backups.
    pub interval_s: u64,
    /// The start of the store's newest complete backup in Unix seconds, or `None` if the server has found none.
    pub last_success_s: Option<u64>,
    /// The number of this server's failed attempts to create or prune backups.
    pub failures: u64,
}

/// Serializes a map's numeric keys as strings, in both JSON and CBOR.
mod by_number {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    use super::{BTreeMap, DatabaseStats};

    pub(super) fn serialize<S: Serializer>(map: &BTreeMap<u8, DatabaseStats>, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(map.iter().map(|(number, stats)| (number.to_string(), stats)))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<BTreeMap<u8, DatabaseStats>, D::Error> {
        let map = BTreeMap::<String, DatabaseStats>::deserialize(from)?;
        map.into_iter().map(|(number, stats)| Ok((number.parse().map_err(Error::custom)?, stats))).collect()
    }
}

/// The size of one database.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DatabaseStats {
    /// The number of keys.
    pub keys: u64,
    /// The number of keys with an expiry.
    pub expires: u64,
    /// The total size of the keys, in bytes.
    pub key_bytes: u64,
    /// The total size of the current values, in bytes.
    pub value_bytes: u64,
}

/// The state of the server's system clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClockStats {
    /// How far the clock has been set forward since the process started. The value is negative if the clock was set
    /// back.
    pub set_ms: i64,
    /// A description of a detected clock problem, if any.
    pub warning: Option<String>,
}

/// Operation counts by type. A batch counts once per key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OperationStats {
    /// The number of keys read by name. Listings and exports are not counted, even if they return values.
    pub get: u64,
    /// The number of keys written.
    pub set: u64,
    /// The number of keys in delete requests.
    pub delete: u64,
    /// The total number of operations.
    pub total: u64,
}

/// Statistics about watches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct WatchStats {
    /// The number of open watches.
    pub watches: u64,
    /// The number of watches that were closed because they fell too far behind.
    pub lagged: u64,
    /// The memory used by the commits retained for watches, in bytes. Commits that are only on disk do not count.
    pub retained_bytes: u64,
}

/// Memory usage by category, in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemoryStats {
    /// The total memory that the store accounts for.
    pub used: u64,
    /// The memory limit, or `None` if there is no limit.
    pub limit: Option<u64>,
    /// Memory used by the index.
    pub index: u64,
    /// Memory used by old versions, which are kept as history or for open readers.
    pub history: u64,
    /// Memory of removed entries that cannot be freed until their readers finish.
    pub retired: u64,
    /// Memory used by in-flight requests and responses, and by commits retained for watches.
    pub buffers: u64,
    /// The resident set size of the process, or `None` if the operating system does not report it.
    pub rss: Option<u64>,
}

/// The state of the journal and snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DurabilityStats {
    /// The durability policy. With `in-memory`, all data is lost when the server stops.
    pub policy: Cow<'static, str>,
    /// The latest revision that is durable on disk, or `None` for an in-memory store.
    pub revision_durable: Option<u64>,
    /// The size of the journal in bytes.
    pub journal_bytes: u64,
    /// The revision of the latest snapshot, if there is one.
    pub snapshot_revision: Option<u64>,
    /// The number of keys loaded at startup.
    pub loaded_keys: u64,
    /// The number of bytes loaded at startup.
    pub loaded_bytes: u64,
    /// Why writes are being rejected or the last snapshot failed, if either is the case.
    pub error: Option<String>,
}

/// The response to `GET /v1/cluster`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClusterAnswer {
    /// The ID of the responding member, or `None` on a standalone server.
    pub member: Option<u64>,
    /// All members, ordered by ID.
    pub members: Vec<ClusterMember>,
    /// The current Raft term.
    #[serde(default)]
    pub term: u64,
}

/// A member of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClusterMember {
    /// The member ID.
    pub id: u64,
    /// The address at which the other members reach this member.
    pub address: String,
    /// `leader`, `follower`, or `joining` for a member that cannot vote yet.
    pub role: Cow<'static, str>,
    /// The number of log entries by which the member trails the leader, or `None` if unknown.
    pub behind: Option<u64>,
    /// The milliseconds since the leader last heard from the member, or `None` if unknown.
    pub heard_ms: Option<u64>,
    /// The milliseconds by which the member's clock is ahead of the responding member's clock, or `None` if unknown.
    #[serde(default)]
    pub clock_ahead_ms: Option<i64>,
}

/// The response to `GET /v1/whoami`. Permissions are key prefixes, and the empty prefix matches every key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct WhoamiAnswer {
    /// The token's name, or `None` if the server does not require authentication.
    pub name: Option<String>,
    /// The key prefixes that the client may read.
    pub read: Vec<String>,
    /// The readable prefixes that are not valid UTF-8, in base64.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub read_b64: Vec<String>,
    /// The key prefixes that the client may read and write.
    pub write: Vec<String>,
    /// The writable prefixes that are not valid UTF-8, in base64.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub write_b64: Vec<String>,
    /// The databases in which the permissions apply, or `None` for all databases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub databases: Option<Vec<u8>>,
    /// Whether the client has all permissions.
    pub admin: bool,
    /// The token's expiry time in Unix milliseconds, or `None` if it does not expire.
    pub expires_at_ms: Option<u64>,
    /// Whether the client cannot clear or swap databases, or delete by prefix.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_clear: bool,
    /// The glob patterns of the channels to which the client may publish, or `None` if its writable prefixes apply.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub publish: Option<Vec<String>>,
    /// The glob patterns of the channels to which the client may subscribe, or `None` if its readable prefixes apply.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subscribe: Option<Vec<String>>,
}

/// The limits of a token that its key prefixes do not express.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each field mirrors the field of the same name in WhoamiAnswer")]
pub struct Restrictions {
    pub no_clear: bool,
    pub publish: Option<Vec<String>>,
    pub subscribe: Option<Vec<String>>,
}

impl Restrictions {
    /// Creates restrictions with these values of the fields.
    pub fn new(no_clear: bool, publish: Option<Vec<String>>, subscribe: Option<Vec<String>>) -> Restrictions {
        Restrictions { no_clear, publish, subscribe }
    }
}

/// The response to `POST /v1/admin/reload` when some changes need a restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReloadAnswer {
    /// The changed settings that take effect only after a restart, as `section.key`.
    pub needs_restart: Vec<String>,
}

/// The response to `GET /v1/info`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct InfoAnswer {
    /// The server's version.
    pub version: Cow<'static, str>,
    /// The REST API version, currently 1.
    pub api: u32,
    /// The store's epoch, as it appears in entity tags.
    pub epoch: String,
    /// The latest revision.
    pub revision: u64,
    /// The server's current limits.
    pub limits: InfoLimits,
    /// The TTL of keys that are set without one, or `None` if such keys do not expire.
    pub default_ttl_ms: Option<u64>,
    /// The names of the optional features that the server supports.
    pub features: Vec<Cow<'static, str>>,
    /// The number of seconds since the process started.
    pub uptime_s: u64,
}

/// The server's current limits, under the names used in errors and in the configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each field mirrors the field of the same name in kvd_types")]
#[non_exhaustive]
pub struct InfoLimits {
    pub key_bytes_max: u64,
    pub value_bytes_max: u64,
    pub batch_items_max: u64,
    pub transaction_ops_max: u64,
    pub batch_bytes_max: u64,
    pub inbound_bytes_max: u64,
    pub header_bytes_max: u64,
    pub url_bytes_max: u64,
    pub connections_max: u64,
    pub transactions_max: u64,
    pub transactions_bytes_max: u64,
    pub list_items_default: u64,
    pub list_items_max: u64,
    pub transaction_idle_timeout_ms: u64,
    pub transaction_age_max_ms: u64,
    pub header_timeout_ms: u64,
    pub body_idle_timeout_ms: u64,
    pub keep_alive_timeout_ms: u64,
    /// The number of old versions kept per key (`history.versions`), or 0 if history is disabled.
    #[serde(default)]
    pub history_versions: u64,
    /// The memory limit in bytes, or `None` if there is no limit.
    pub memory_bytes_max: Option<u64>,
    /// The policy for writes that would exceed the memory limit: `reject` or `evict`. It is `None` if there is no
    /// limit.
    pub memory_policy: Option<Cow<'static, str>>,
}

impl From<&Limits> for InfoLimits {
    fn from(limits: &Limits) -> Self {
        InfoLimits {
            key_bytes_max: limits.key_bytes_max as u64,
            value_bytes_max: limits.value_bytes_max as u64,
            batch_items_max: limits.batch_items_max as u64,
            transaction_ops_max: limits.transaction_ops_max as u64,
            batch_bytes_max: limits.batch_bytes_max as u64,
            inbound_bytes_max: limits.inbound_bytes_max as u64,
            header_bytes_max: limits.header_bytes_max as u64,
            url_bytes_max: URL_BYTES_MAX as u64,
            connections_max: limits.connections_max as u64,
            transactions_max: limits.transactions_max as u64,
            transactions_bytes_max: limits.transactions_bytes_max as u64,
            list_items_default: LIST_ITEMS_DEFAULT as u64,
            list_items_max: LIST_ITEMS_MAX as u64,
            transaction_idle_timeout_ms: limits.transaction_idle_timeout.as_millis() as u64,
            transaction_age_max_ms: limits.transaction_age_max.as_millis() as u64,
            header_timeout_ms: limits.header_timeout.as_millis() as u64,
            body_idle_timeout_ms: limits.body_idle_timeout.as_millis() as u64,
            keep_alive_timeout_ms: limits.keep_alive_timeout.as_millis() as u64,
            history_versions: 0,
            memory_bytes_max: None,
            memory_policy: None,
        }
    }
}
