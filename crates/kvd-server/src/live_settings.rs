//! The settings that CONFIG SET can change in a running server: their configured values, and the overrides of those values.

use std::collections::BTreeMap;
use std::time::Duration;

use kvd_cluster::{EntryKind, ReplicatedEntries};
use kvd_config::{Config, MEMORY_BYTES_MIN, Memory, MemoryPolicy, SLOW_LOG_ENTRIES_MAX, SlowLog};
use kvd_resp::events::Events;
use tracing::error;

/// The CONFIG SET value that removes an override and restores the configured value.
const DEFAULT: &str = "default";

/// A setting that CONFIG SET can change.
pub(crate) struct Setting {
    /// The name in kvd.toml and in a cluster's replicated entries.
    pub(crate) name: &'static str,
    redis_name: &'static str,
    /// Parses a value in Redis's notation, and stores it. An invalid value changes nothing.
    set: fn(&mut Values, &str) -> Result<(), String>,
    differs: fn(&Values, &Values) -> bool,
}

static SETTINGS: [Setting; 5] = [
    Setting {
        name: "memory.max",
        redis_name: "maxmemory",
        set: |values, text| parse_max(text).map(|bytes| values.memory.max = (bytes > 0).then_some(bytes)),
        differs: |a, b| a.memory.max != b.memory.max,
    },
    Setting {
        name: "memory.policy",
        redis_name: "maxmemory-policy",
        set: |values, text| parse_policy(text).map(|policy| values.memory.policy = policy),
        differs: |a, b| a.memory.policy != b.memory.policy,
    },
    Setting {
        name: "resp.notify",
        redis_name: "notify-keyspace-events",
        set: |values, text| text.parse().map(|events| values.events = events).map_err(str::to_owned),
        differs: |a, b| a.events != b.events,
    },
    Setting {
        name: "slow_log.threshold",
        redis_name: "slowlog-log-slower-than",
        set: |values, text| parse_threshold(text).map(|threshold| values.slow_log.threshold = threshold),
        differs: |a, b| a.slow_log.threshold != b.slow_log.threshold,
    },
    Setting {
        name: "slow_log.entries_max",
        redis_name: "slowlog-max-len",
        set: |values, text| parse_entries_max(text).map(|entries| values.slow_log.entries_max = entries),
        differs: |a, b| a.slow_log.entries_max != b.slow_log.entries_max,
    },
];

impl Setting {
    pub(crate) fn with_redis_name(name: &[u8]) -> Option<&'static Setting> {
        SETTINGS.iter().find(|setting| name.eq_ignore_ascii_case(setting.redis_name.as_bytes()))
    }
}

/// A value for each [`Setting`].
#[derive(Clone)]
pub(crate) struct Values {
    pub(crate) memory: Memory,
    pub(crate) events: Events,
    pub(crate) slow_log: SlowLog,
}

pub(crate) struct LiveSettings {
    configured: Values,
    /// The valid values from CONFIG SET, by the name of the setting.
    overrides: BTreeMap<&'static str, String>,
    /// The configured values with the overrides applied.
    current: Values,
    uncapped_inbound_bytes_max: usize,
}

impl LiveSettings {
    pub(crate) fn new(config: &Config) -> LiveSettings {
        let configured = Values { memory: config.memory.clone(), events: config.notify, slow_log: config.slow_log };
        LiveSettings {
            current: configured.clone(),
            configured,
            overrides: BTreeMap::new(),
            uncapped_inbound_bytes_max: config.uncapped_inbound_bytes_max,
        }
    }

    /// Returns the values that are in effect.
    pub(crate) fn current(&self) -> &Values {
        &self.current
    }

    /// Returns the values from CONFIG SET, by the name of the setting.
    pub(crate) fn overrides(&self) -> &BTreeMap<&'static str, String> {
        &self.overrides
    }

    /// Returns the limit for all request bodies together.
    pub(crate) fn inbound_bytes_max(&self) -> usize {
        self.uncapped_inbound_bytes_max.min(self.current.memory.inbound_bytes_max())
    }

    /// Returns the names of the settings to which CONFIG SET has given another value than the configured one.
    pub(crate) fn overridden(&self) -> Vec<&'static str> {
        let overridden = SETTINGS.iter().filter(|setting| (setting.differs)(&self.current, &self.configured));
        overridden.map(|setting| setting.name).collect()
    }

    pub(crate) fn has_override(&self, setting: &Setting) -> bool {
        self.overrides.contains_key(setting.name)
    }

    /// Validates a value of CONFIG SET, and returns whether it changes this server's settings.
    pub(crate) fn is_change(&self, setting: &Setting, text: &str) -> Result<bool, String> {
        if text.eq_ignore_ascii_case(DEFAULT) {
            return Ok(self.has_override(setting));
        }

        let mut next = self.current.clone();
        (setting.set)(&mut next, text)?;
        Ok((setting.differs)(&self.current, &next))
    }

    /// Applies the overrides found in `entries`. A value that this version cannot parse leaves the previous override.
    pub(crate) fn adopt(&mut self, entries: &ReplicatedEntries) {
        for setting in &SETTINGS {
            let Some(text) = EntryKind::Setting(setting.name).decode(entries) else { continue };
            if text.eq_ignore_ascii_case(DEFAULT) {
                self.overrides.remove(setting.name);
            } else if let Err(reason) = (setting.set)(&mut self.current, &text) {
                error!("this version cannot apply the stored {} setting: {reason}", setting.redis_name);
            } else {
                self.overrides.insert(setting.name, text.into_owned());
            }
        }
        self.update_current();
    }

    /// Applies a reloaded configuration. A setting that has changed replaces its override, except in a cluster.
    pub(crate) fn reload(&mut self, config: &Config, is_member: bool) {
        let previous = std::mem::replace(self, LiveSettings::new(config));
        self.overrides = previous.overrides;
        for setting in &SETTINGS {
            if !is_member && (setting.differs)(&previous.configured, &self.configured) {
                self.overrides.remove(setting.name);
            }
        }
        self.update_current();
    }

    fn update_current(&mut self) {
        self.current = self.configured.clone();
        for setting in &SETTINGS {
            if let Some(text) = self.overrides.get(setting.name) {
                (setting.set)(&mut self.current, text).expect("only valid overrides are stored");
            }
        }
    }
}

/// Parses a value of `maxmemory` with Redis' units, in which `k` is 1000 and `kb` is 1024.
fn parse_max(text: &str) -> Result<usize, String> {
    const UNITS: [(&str, usize); 8] = [
        ("", 1),
        ("b", 1),
        ("k", 1_000),
        ("kb", 1 << 10),
        ("m", 1_000_000),
        ("mb", 1 << 20),
        ("g", 1_000_000_000),
        ("gb", 1 << 30),
    ];

    let (digits, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let factor = UNITS.iter().find(|(name, _)| unit.eq_ignore_ascii_case(name));
    let bytes = factor.and_then(|(_, factor)| digits.parse::<usize>().ok()?.checked_mul(*factor));
    match bytes.filter(|bytes| i64::try_from(*bytes).is_ok()) {
        None => Err(format!(
            "argument must be a memory value: a whole number of bytes with an optional unit (k, kb, m, mb, g or gb), 0 for \
             no limit, or {DEFAULT}; a percentage works only in memory.max and --max-memory"
        )),
        Some(bytes @ 1..MEMORY_BYTES_MIN) => {
            Err(format!("expected at least 1mb, or 0 for no limit, found {bytes} bytes"))
        }
        Some(bytes) => Ok(bytes),
    }
}

/// Parses a value of `maxmemory-policy`.
fn parse_policy(text: &str) -> Result<MemoryPolicy, String> {
    match text.to_ascii_lowercase().as_str() {
        "noeviction" => Ok(MemoryPolicy::Reject),
        "allkeys-lfu" | "allkeys-lru" | "allkeys-random" => Ok(MemoryPolicy::Evict),
        "volatile-lfu" | "volatile-lru" | "volatile-random" | "volatile-ttl" => Ok(MemoryPolicy::Volatile),
        _ => {
            Err("argument(s) must be one of the following: volatile-lru, volatile-lfu, volatile-random, volatile-ttl, \
                  allkeys-lru, allkeys-lfu, allkeys-random, noeviction"
                .to_owned())
        }
    }
}

/// Parses a value of `slowlog-log-slower-than`. Returns `None` if the value turns the log off.
fn parse_threshold(text: &str) -> Result<Option<Duration>, String> {
    match text.parse::<i64>() {
        Ok(us @ -1..) => Ok(u64::try_from(us).ok().map(Duration::from_micros)),
        _ => Err(format!("expected a number of microseconds, -1 to turn the slow log off, or {DEFAULT}")),
    }
}

/// Parses a value of `slowlog-max-len`.
fn parse_entries_max(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(entries @ ..=SLOW_LOG_ENTRIES_MAX) => Ok(entries),
        _ => Err(format!("expected a number from 0 to {SLOW_LOG_ENTRIES_MAX}, or {DEFAULT}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the settings of a server that has 100 MiB of memory and otherwise the defaults.
    fn settings() -> LiveSettings {
        let memory = Memory { max: Some(100 << 20), policy: MemoryPolicy::Reject };
        let values = Values { memory, events: Events::default(), slow_log: SlowLog::default() };
        LiveSettings {
            configured: values.clone(),
            current: values,
            overrides: BTreeMap::new(),
            uncapped_inbound_bytes_max: 0,
        }
    }

    fn adopt(settings: &mut LiveSettings, name: &str, text: &str) {
        settings.adopt(&EntryKind::Setting(name).encode(Some(text)));
    }

    /// The name of each setting, a value that is in effect, and another value. The names are also those of the replicated
    /// entries, so they must never change.
    const VALUES: [(&str, &str, &str); SETTINGS.len()] = [
        ("memory.max", "100mb", "1gb"),
        ("memory.policy", "noeviction", "allkeys-lfu"),
        ("resp.notify", "", "Ex"),
        ("slow_log.threshold", "10000", "-1"),
        ("slow_log.entries_max", "128", "5"),
    ];

    #[test]
    fn only_another_value_or_the_removal_of_an_override_is_a_change() {
        for (setting, (name, configured, other)) in SETTINGS.iter().zip(VALUES) {
            let mut settings = settings();
            let changes = |settings: &LiveSettings| {
                [configured, other, "DEFAULT"].map(|text| settings.is_change(setting, text).unwrap())
            };
            assert_eq!(changes(&settings), [false, true, false], "{name}");

            adopt(&mut settings, name, other);
            assert_eq!(changes(&settings), [true, false, true], "{name}");

            adopt(&mut settings, name, DEFAULT);
            assert_eq!(changes(&settings), [false, true, false], "{name}");
        }
    }

    #[test]
    fn an_unknown_replicated_value_keeps_the_previous_override() {
        for (name, _, other) in VALUES {
            let mut settings = settings();
            adopt(&mut settings, name, other);
            adopt(&mut settings, "unknown.setting", other);
            adopt(&mut settings, name, "?");

            assert_eq!(settings.overridden(), [name]);
        }
    }

    #[test]
    fn memory_values_use_the_units_of_redis() {
        for (text, bytes) in [("0", 0), ("2000k", 2_000_000), ("100MB", 100 << 20), ("2m", 2_000_000), ("1Gb", 1 << 30)]
        {
            assert_eq!(parse_max(text), Ok(bytes), "{text}");
        }

        for text in ["", "mb", "-1", "+2mb", "1.5gb", "50%", "1 gb", "1", "99999999999gb", "18446744073709551615"] {
            assert!(parse_max(text).is_err(), "{text}");
        }
    }

    #[test]
    fn every_accepted_memory_value_is_a_valid_limit() {
        const PIECES: [&str; 11] = ["", "0", "1", "4294967296", "k", "M", "g", "b", "-", " ", "é"];
        for number in 0..PIECES.len().pow(4) {
            let text: String =
                (0..4).map(|position| PIECES[number / PIECES.len().pow(position) % PIECES.len()]).collect();
            if let Ok(bytes) = parse_max(&text) {
                assert!(bytes == 0 || bytes >= MEMORY_BYTES_MIN, "{text}");
                assert_eq!(parse_max(&bytes.to_string()), Ok(bytes), "{text}");
            }
        }
    }
}
