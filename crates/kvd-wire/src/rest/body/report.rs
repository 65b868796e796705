//! What the server tells of itself and of who asks: `/v1/stats`, `/v1/info`, `/v1/whoami` and `/v1/admin/reload`. Only names and
//! units; the figures come from the server.

use std::borrow::Cow;
use std::collections::BTreeMap;

use kvd_types::{LIST_ITEMS_DEFAULT, LIST_ITEMS_MAX, Limits, URL_BYTES_MAX};
use serde::{Deserialize, Serialize};

/// The answer to `GET /v1/stats`. A figure of something this version does not have is 0 or null.
///
/// # Units
/// Sizes in bytes, times in the unit the name ends with; operation counts are per key and start at 0 with the process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatsAnswer {
    /// Keys that have a value.
    pub keys: u64,
    /// Sum of the lengths of all current values.
    pub value_bytes: u64,
    /// Sum of the lengths of all keys that have a value.
    pub key_bytes: u64,
    /// Operations by kind.
    pub ops: OperationStats,
    /// Keys that have an expiry.
    #[serde(default)]
    pub expires: u64,
    /// Gets that found a value.
    pub hits: u64,
    /// Gets that found none.
    pub misses: u64,
    /// Deletes of keys that had no value.
    pub delete_misses: u64,
    /// Operations that were refused.
    pub rejected: u64,
    /// Keys removed because their time was over.
    pub expired: u64,
    /// Keys removed to make room.
    pub evicted: u64,
    /// How far the sweep of expired keys is behind.
    pub expiry_lag_ms: u64,
    /// Where memory goes.
    pub memory: MemoryStats,
    /// Open connections.
    pub connections: u64,
    /// Open transactions.
    pub transactions: u64,
    /// Who watches.
    pub watch: WatchStats,
    /// Requests with a missing or wrong token.
    #[serde(default)]
    pub auth_failures: u64,
    /// When the certificate for TLS ends, in seconds since 1970; null without one.
    #[serde(default)]
    pub certificate_expires_s: Option<u64>,
    /// Since the process started.
    pub uptime_s: u64,
    /// The newest commit.
    pub revision: u64,
    /// What would survive a crash.
    pub durability: DurabilityStats,
    /// How the system clock is doing.
    #[serde(default)]
    pub clock: ClockStats,
    /// By number, each database other than 0 that has keys. The figures above are sums over all databases.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty", with = "by_number")]
    pub databases: BTreeMap<u8, DatabaseStats>,
}

/// A map whose keys are numbers, written as text in CBOR as in JSON.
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

/// What one database holds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseStats {
    /// Keys that have a value.
    pub keys: u64,
    /// Keys that have an expiry.
    pub expires: u64,
    /// Sum of the lengths of its keys.
    pub key_bytes: u64,
    /// Sum of the lengths of its current values.
    pub value_bytes: u64,
}

/// How the system clock is doing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockStats {
    /// How far it was set ahead since the process started; negative where it was set back.
    pub set_ms: i64,
    /// What is wrong with it; null where nothing is known to be.
    pub warning: Option<String>,
}

/// Operations by kind, counted per key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationStats {
    /// Keys read.
    pub get: u64,
    /// Keys given a value.
    pub set: u64,
    /// Keys named in deletes.
    pub delete: u64,
    /// All of them.
    pub total: u64,
}

/// Who watches commits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchStats {
    /// Open watches.
    pub watches: u64,
    /// Watches that were too slow, and lost their place.
    pub lagged: u64,
    /// Bytes of the commits that are kept for them.
    pub retained_bytes: u64,
}

/// Where memory goes, in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryStats {
    /// What the store accounts for.
    pub used: u64,
    /// What it may use; null without a limit.
    pub limit: Option<u64>,
    /// The index.
    pub index: u64,
    /// Versions beside the newest: kept as history, or for readers.
    pub history: u64,
    /// Removed, waiting for their last reader.
    pub retired: u64,
    /// Requests and answers under way, and commits kept for watches.
    pub buffers: u64,
    /// The process's resident set, as the system tells it; null where it doesn't.
    pub rss: Option<u64>,
}

/// What would survive a crash.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DurabilityStats {
    /// `in-memory`: nothing.
    pub policy: Cow<'static, str>,
    /// The newest commit that is safe on disk; null without a disk.
    pub revision_durable: Option<u64>,
    /// Length of the journal.
    pub journal_bytes: u64,
    /// The commit of the newest snapshot; null without one.
    pub snapshot_revision: Option<u64>,
    /// Keys read at start.
    pub loaded_keys: u64,
    /// Bytes read at start.
    pub loaded_bytes: u64,
    /// Why writes are refused; null when they are not.
    pub error: Option<String>,
}

/// The answer to `GET /v1/cluster`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterAnswer {
    /// The number of the member that answers; null on a server that is in no cluster.
    pub member: Option<u64>,
    /// All of them, in order of their numbers.
    pub members: Vec<ClusterMember>,
    /// The number of the newest vote on who leads.
    #[serde(default)]
    pub term: u64,
}

/// A member of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMember {
    /// Its number.
    pub id: u64,
    /// Where the others reach it.
    pub address: String,
    /// `leader`, `follower`, or `joining` for one that has no vote yet.
    pub role: Cow<'static, str>,
    /// Entries of the log that it lacks, as the leader knows; null where nobody does.
    pub behind: Option<u64>,
    /// How long ago the leader has heard of it, in milliseconds; null as above.
    pub heard_ms: Option<u64>,
    /// How far its clock is ahead of that of the member that answers, in milliseconds; null where that is not known.
    #[serde(default)]
    pub clock_ahead_ms: Option<i64>,
}

/// The answer to `GET /v1/whoami`. Rights are told by what keys begin with; an empty text is every key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WhoamiAnswer {
    /// The token's name; null where the server asks for none.
    pub name: Option<String>,
    /// Keys that may be read.
    pub read: Vec<String>,
    /// The same for beginnings that are no text, in base64.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub read_b64: Vec<String>,
    /// Keys that may be read and written.
    pub write: Vec<String>,
    /// As `read_b64`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub write_b64: Vec<String>,
    /// The databases in which these rights apply; none for all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub databases: Option<Vec<u8>>,
    /// Whether everything is allowed.
    pub admin: bool,
    /// When the token ends, in milliseconds since 1970; null for never.
    pub expires_at_ms: Option<u64>,
}

/// The answer to `POST /v1/admin/reload`, where there is something to tell.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReloadAnswer {
    /// Settings, as `section.key`, that have changed and are not in force.
    pub needs_restart: Vec<String>,
}

/// The answer to `GET /v1/info`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InfoAnswer {
    /// The server's version.
    pub version: Cow<'static, str>,
    /// The version of this protocol: 1.
    pub api: u32,
    /// The store's epoch, as it stands in entity tags.
    pub epoch: String,
    /// The newest commit.
    pub revision: u64,
    /// The limits in force.
    pub limits: InfoLimits,
    /// Time to live of what is set without one; null for ever.
    pub default_ttl_ms: Option<u64>,
    /// What this server can do beyond the plain routes, by name.
    pub features: Vec<Cow<'static, str>>,
    /// Since the process started.
    pub uptime_s: u64,
}

/// The limits in force, by the names they have in errors and in the configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each is the field of the same name in kvd_types")]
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
    /// Older versions kept of each key: `history.versions`, 0 where there is no history.
    #[serde(default)]
    pub history_versions: u64,
    /// Most bytes of memory; null without a limit.
    pub memory_bytes_max: Option<u64>,
    /// What happens to a write that needs more: `reject` or `evict`; null without a limit.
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
