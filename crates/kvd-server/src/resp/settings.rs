//! CONFIG GET, and the validation of CONFIG SET. The settings in `live_settings` can change. Any other setting
//! can only be set to its current value.

use kvd_cluster::{EntryKind, ReplicatedEntries};
use kvd_engine::MemoryPolicy;
use kvd_redis::glob;
use kvd_resp::encode::Output;
use kvd_resp::error::{self, RespError};
use kvd_store::AuditSubject;
use kvd_store::timing::micros;
use kvd_types::Database;

use crate::live_settings::Setting;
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
pub(crate) fn set(
    server: &ServerState,
    pairs: &[(&[u8], &[u8])],
    is_in_exec: bool,
) -> Result<ReplicatedEntries, RespError> {
    let mut entries = ReplicatedEntries::new();
    let settings = settings(server);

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

        if let Some(setting) = Setting::with_redis_name(name) {
            let text = String::from_utf8_lossy(value);
            let is_change = server.live_settings().is_change(setting, &text).map_err(|reason| failed(&reason))?;

            // The other members can be configured differently, and this one can be behind. MULTI cannot replicate a setting, so
            // there an equal override is enough.
            let is_settled = is_in_exec && server.live_settings().has_override(setting);
            if is_change || server.member().is_some() && !is_settled {
                entries.extend(EntryKind::Setting(setting.name).encode(Some(&text)));
            }
        } else if current.as_bytes() != *value {
            return Err(failed("can't set immutable config"));
        }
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
