//! The settings that must be equal on all members of a cluster, because the leader's values apply to all data and all clients.

use std::collections::BTreeMap;

use toml::Table;

use super::layer::find;

/// The names of the settings that must match across members. Connection and buffer limits are excluded because they may
/// depend on the machine.
const NAMES: [&str; 14] = [
    "cluster.election_timeout",
    "cluster.leader_zone",
    "expiry.default_ttl",
    "history.deleted_keys",
    "history.versions",
    "limits.batch_bytes_max",
    "limits.batch_items_max",
    "limits.key_bytes_max",
    "limits.transaction_ops_max",
    "limits.transactions_bytes_max",
    "limits.transactions_max",
    "limits.value_bytes_max",
    "memory.max",
    "memory.policy",
];

/// Extracts the values of the settings that must match across members.
pub(super) fn of(settings: &Table) -> BTreeMap<String, String> {
    let value = |name| find(settings, name).map_or("not set".to_owned(), ToString::to_string);
    NAMES.iter().map(|name| ((*name).to_owned(), value(name))).collect()
}
