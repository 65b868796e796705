//! The slow log's settings as CONFIG SET spells them, and their overrides in a cluster's replicated settings.

use std::time::Duration;

use kvd_cluster::{EntryKind, ReplicatedEntries};
use kvd_config::{SLOW_LOG_ENTRIES_MAX, SlowLog};
use tracing::error;

use crate::memory_settings::DEFAULT;

/// The names of the settings in a cluster's replicated entries.
pub(crate) const THRESHOLD_ENTRY: &str = "slow_log.threshold";
pub(crate) const ENTRIES_MAX_ENTRY: &str = "slow_log.entries_max";

/// Parses a value of `slowlog-log-slower-than`. Returns `None` if the value turns the log off.
pub(crate) fn parse_threshold(text: &str, configured: SlowLog) -> Result<Option<Duration>, String> {
    match text.parse::<i64>() {
        Ok(us @ -1..) => Ok(u64::try_from(us).ok().map(Duration::from_micros)),
        _ if text.eq_ignore_ascii_case(DEFAULT) => Ok(configured.threshold),
        _ => Err(format!("expected a number of microseconds, -1 to turn the slow log off, or {DEFAULT}")),
    }
}

/// Parses a value of `slowlog-max-len`.
pub(crate) fn parse_entries_max(text: &str, configured: SlowLog) -> Result<usize, String> {
    match text.parse() {
        Ok(entries @ ..=SLOW_LOG_ENTRIES_MAX) => Ok(entries),
        _ if text.eq_ignore_ascii_case(DEFAULT) => Ok(configured.entries_max),
        _ => Err(format!("expected a number from 0 to {SLOW_LOG_ENTRIES_MAX}, or {DEFAULT}")),
    }
}

/// Applies the overrides found in `entries` to `settings`.
pub(crate) fn adopt(settings: &mut SlowLog, entries: &ReplicatedEntries, configured: SlowLog) {
    let text = |name: &str| EntryKind::Setting(name).decode(entries);
    let results = [
        text(THRESHOLD_ENTRY).map(|text| parse_threshold(&text, configured).map(|new| settings.threshold = new)),
        text(ENTRIES_MAX_ENTRY).map(|text| parse_entries_max(&text, configured).map(|new| settings.entries_max = new)),
    ];
    for reason in results.into_iter().flatten().filter_map(Result::err) {
        error!("this version cannot apply a slow log setting of the cluster: {reason}");
    }
}
