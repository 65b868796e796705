//! The settings of keyspace notifications and the slow log in a running server: the configured values, and the overrides
//! from CONFIG SET.

use kvd_cluster::{EntryKind, ReplicatedEntries};
use kvd_config::{Config, SlowLog};
use kvd_resp::events::Events;
use tracing::error;

use crate::memory_settings::DEFAULT;
use crate::pubsub::channels::NOTIFY_ENTRY;
use crate::slow_log_settings::{self, ENTRIES_MAX_ENTRY, THRESHOLD_ENTRY};

pub(crate) struct LiveSettings {
    configured_events: Events,
    configured_slow_log: SlowLog,
    overrides: ReplicatedEntries,
}

impl LiveSettings {
    pub(crate) fn new(config: &Config) -> LiveSettings {
        LiveSettings {
            configured_events: config.notify,
            configured_slow_log: config.slow_log,
            overrides: ReplicatedEntries::new(),
        }
    }

    /// Returns the keyspace notifications that are in effect.
    pub(crate) fn events(&self) -> Events {
        let Some(text) = EntryKind::Setting(NOTIFY_ENTRY).decode(&self.overrides) else {
            return self.configured_events;
        };
        text.parse().unwrap_or_else(|reason| {
            error!("this version cannot apply the cluster's notify-keyspace-events setting: {reason}");
            self.configured_events
        })
    }

    /// Returns the settings of the slow log that are in effect.
    pub(crate) fn slow_log(&self) -> SlowLog {
        let mut settings = self.configured_slow_log;
        slow_log_settings::adopt(&mut settings, &self.overrides, self.configured_slow_log);
        settings
    }

    /// Returns the names of the settings to which CONFIG SET has given another value than the configured one.
    pub(crate) fn overridden(&self) -> impl Iterator<Item = &'static str> + use<> {
        let slow_log = self.slow_log();
        let events = (self.events() != self.configured_events).then_some("resp.notify");
        let threshold = (slow_log.threshold != self.configured_slow_log.threshold).then_some("slow_log.threshold");
        let entries = (slow_log.entries_max != self.configured_slow_log.entries_max).then_some("slow_log.entries_max");
        [events, threshold, entries].into_iter().flatten()
    }

    /// Applies the overrides found in `entries`.
    pub(crate) fn adopt(&mut self, entries: &ReplicatedEntries) {
        for entry in [NOTIFY_ENTRY, THRESHOLD_ENTRY, ENTRIES_MAX_ENTRY] {
            let kind = EntryKind::Setting(entry);
            let Some(text) = kind.decode(entries) else { continue };
            let value = (!text.eq_ignore_ascii_case(DEFAULT)).then_some(&*text);
            self.overrides.extend(kind.encode(value));
        }
    }

    /// Applies a reloaded configuration. A setting that has changed replaces its override, except in a cluster.
    pub(crate) fn reload(&mut self, config: &Config, is_member: bool) {
        let changes = [
            (NOTIFY_ENTRY, self.configured_events != config.notify),
            (THRESHOLD_ENTRY, self.configured_slow_log.threshold != config.slow_log.threshold),
            (ENTRIES_MAX_ENTRY, self.configured_slow_log.entries_max != config.slow_log.entries_max),
        ];
        for (entry, has_changed) in changes {
            if has_changed && !is_member {
                self.overrides.extend(EntryKind::Setting(entry).encode(None));
            }
        }

        self.configured_events = config.notify;
        self.configured_slow_log = config.slow_log;
    }
}
