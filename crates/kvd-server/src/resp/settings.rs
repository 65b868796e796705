//! CONFIG GET, and the validation of CONFIG SET. `maxmemory`, `maxmemory-policy`, `notify-keyspace-events` and the settings of
//! the slow log can change. Any other setting can only be set to its current value.

use kvd_cluster::{EntryKind, ReplicatedEntries};
use kvd_engine::MemoryPolicy;
use kvd_redis::glob;
use kvd_resp::encode::Output;
use kvd_resp::error::{self, RespError};
use kvd_resp::events::Events;
use kvd_store::AuditSubject;
use kvd_store::timing::micros;
use kvd_types::Database;

use crate::memory_settings::{MAX_ENTRY, POLICY_ENTRY, parse_max, parse_policy};
use crate::pubsub::channels::NOTIFY_ENTRY;
use crate::slow_log_settings::{ENTRIES_MAX_ENTRY, THRESHOLD_ENTRY, parse_entries_max, parse_threshold};
use crate::state::ServerState;

/// Returns the name of the Redis eviction policy that is closest to kvd's memory policy.
pub(crate) fn eviction_policy(server: &ServerState) -> &'static str {
    match server.backend.get().map(|backend| backend.info().memory_policy) {
        Some(MemoryPolicy::Evict) => "allkeys-lfu",
        Some(MemoryPolicy::Volatile) => "volatile-lfu",
        Some(MemoryPolicy::Reject) | None => "noeviction",
    }
}

/// Returns the Redis-compatible settings as name-value pairs, sorted by name.
fn settings(server: &ServerState) -> [(&'static str, String); 14] {
    let slow_log = server.activity.slow_log.settings();
    let is_durable = server.policy() != "in-memory";
    let text = str::to_owned;
    let append_fsync = match server.policy() {
        "always" | "cluster" => "always",
        "interval" => "everysec",
        _ => "no",
    };
    [
        ("appendfsync", text(append_fsync)),
        ("appendonly", text(if is_durable { "yes" } else { "no" })),
        ("databases", Database::COUNT.to_string()),
        ("maxclients", server.config.limits.connections_max.to_string()),
        ("maxmemory", memory_max(server).to_string()),
        ("maxmemory-policy", text(eviction_policy(server))),
        ("notify-keyspace-events", server.channels.events().to_string()),
        ("port", server.resp_port().to_string()),
        ("proto-max-bulk-len", server.config.limits.value_bytes_max.to_string()),
        ("requirepass", String::new()),
        // Snapshots are triggered by journal growth, not by a number of changes.
        ("save", String::new()),
        ("slowlog-log-slower-than", slow_log.threshold.map_or(text("-1"), |threshold| micros(threshold).to_string())),
        ("slowlog-max-len", slow_log.entries_max.to_string()),
        ("timeout", text("0")),
    ]
}

/// Returns the memory limit in bytes, or 0 if there is none.
fn memory_max(server: &ServerState) -> u64 {
    server.backend.get().and_then(|backend| backend.info().memory_bytes_max).unwrap_or(0)
}

/// Executes CONFIG GET.
pub(crate) fn get(output: &mut Output, server: &ServerState, patterns: &[&[u8]]) {
    let is_wanted =
        |name: &str| patterns.iter().any(|pattern| glob::matches(&pattern.to_ascii_lowercase(), name.as_bytes()));
    let found: Vec<_> = settings(server).into_iter().filter(|(name, _)| is_wanted(name)).collect();

    output.map(found.len());
    for (name, value) in found {
        // Echo the client's spelling of the name, because it will look up the result under that spelling.
        let spelt = patterns.iter().find(|pattern| pattern.eq_ignore_ascii_case(name.as_bytes()));
        output.bulk(spelt.copied().unwrap_or(name.as_bytes()));
        output.bulk(value.as_bytes());
    }
}

/// Validates a CONFIG SET, and returns an entry for each setting that it changes. Fails if a setting is unknown, is
/// named twice, cannot be changed, or has an invalid value.
pub(crate) fn set(server: &ServerState, pairs: &[(&[u8], &[u8])]) -> Result<ReplicatedEntries, RespError> {
    let mut entries = ReplicatedEntries::new();
    let settings = settings(server);
    // Cluster members can be configured differently, so a value is known to apply on all members only if it is in the
    // replicated settings.
    let is_member = server.member().is_some();

    for (index, (name, value)) in pairs.iter().enumerate() {
        let shown = error::shown(name);
        let Some((_, current)) = settings.iter().find(|(setting, _)| name.eq_ignore_ascii_case(setting.as_bytes()))
        else {
            return Err(format!("ERR Unknown option or number of arguments for CONFIG SET - '{shown}'").into());
        };
        let failed = |reason: &str| {
            RespError::from(format!("ERR CONFIG SET failed (possibly related to argument '{shown}') - {reason}"))
        };
        if pairs[..index].iter().any(|(earlier, _)| earlier.eq_ignore_ascii_case(name)) {
            return Err(failed("duplicate parameter"));
        }

        let text = String::from_utf8_lossy(value);
        let changed = match &name.to_ascii_lowercase()[..] {
            b"notify-keyspace-events" => {
                let events: Events = text.parse().map_err(failed)?;
                (events != server.channels.events()).then_some(NOTIFY_ENTRY)
            }
            b"maxmemory" => {
                let max = parse_max(&text).map_err(|reason| failed(&reason))?;
                let memory = server.memory_settings();
                let is_in_effect = !is_member && max == Some(memory.current().max.unwrap_or(0));
                (max != memory.max && !is_in_effect).then_some(MAX_ENTRY)
            }
            b"maxmemory-policy" => {
                let policy = parse_policy(&text).map_err(|reason| failed(&reason))?;
                let memory = server.memory_settings();
                let is_in_effect = !is_member && policy == Some(memory.current().policy);
                (policy != memory.policy && !is_in_effect).then_some(POLICY_ENTRY)
            }
            b"slowlog-log-slower-than" => {
                parse_threshold(&text, server.config.slow_log).map_err(|reason| failed(&reason))?;
                Some(THRESHOLD_ENTRY)
            }
            b"slowlog-max-len" => {
                parse_entries_max(&text, server.config.slow_log).map_err(|reason| failed(&reason))?;
                Some(ENTRIES_MAX_ENTRY)
            }
            _ if current.as_bytes() == *value => None,
            _ => return Err(failed("can't set immutable config")),
        };
        entries.extend(changed.into_iter().flat_map(|name| EntryKind::Setting(name).encode(Some(&text))));
    }
    Ok(entries)
}

/// Returns the subject of CONFIG SET in the audit log. An unknown name is omitted, because it may be a misplaced value.
pub(crate) fn audit_subject(server: &ServerState, pairs: &[(&[u8], &[u8])]) -> AuditSubject {
    let settings = settings(server);
    AuditSubject::list(pairs.iter().map(|(name, _)| {
        match settings.iter().find(|(setting, _)| name.eq_ignore_ascii_case(setting.as_bytes())) {
            Some((setting, _)) => AuditSubject::named("setting", setting),
            None => AuditSubject::fixed("an unknown setting"),
        }
    }))
}
