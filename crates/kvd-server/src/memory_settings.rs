//! The memory limit and policy of a running server: the configured values, and the overrides from CONFIG SET.

use kvd_cluster::{EntryKind, ReplicatedEntries};
use tracing::error;

use kvd_config::{Config, MEMORY_BYTES_MIN, Memory, MemoryPolicy};

/// The names of the settings in a cluster's replicated entries.
pub(crate) const MAX_ENTRY: &str = "memory.max";
pub(crate) const POLICY_ENTRY: &str = "memory.policy";

/// The CONFIG SET value that removes an override and restores the configured setting.
pub(crate) const DEFAULT: &str = "default";

pub(crate) struct MemorySettings {
    configured: Memory,
    uncapped_inbound_bytes_max: usize,
    /// The override of `memory.max`, in bytes. 0 means no limit.
    pub(crate) max: Option<usize>,
    /// The override of `memory.policy`.
    pub(crate) policy: Option<MemoryPolicy>,
}

impl MemorySettings {
    pub(crate) fn new(config: &Config) -> MemorySettings {
        MemorySettings {
            configured: config.memory.clone(),
            uncapped_inbound_bytes_max: config.uncapped_inbound_bytes_max,
            max: None,
            policy: None,
        }
    }

    /// Returns the effective memory settings: the configured values with any overrides applied.
    pub(crate) fn current(&self) -> Memory {
        let mut memory = self.configured.clone();
        memory.max = self.max.map_or(memory.max, |max| (max > 0).then_some(max));
        memory.policy = self.policy.unwrap_or(memory.policy);
        memory
    }

    /// Returns the names of the settings to which CONFIG SET has given another value than the configured one.
    pub(crate) fn overridden(&self) -> impl Iterator<Item = &'static str> + use<> {
        let current = self.current();
        let max = (current.max != self.configured.max).then_some("memory.max");
        let policy = (current.policy != self.configured.policy).then_some("memory.policy");
        [max, policy].into_iter().flatten()
    }

    /// Returns the limit for all request bodies together.
    pub(crate) fn inbound_bytes_max(&self) -> usize {
        self.uncapped_inbound_bytes_max.min(self.current().inbound_bytes_max())
    }

    /// Applies a reloaded configuration. A setting that has changed replaces its CONFIG SET override, except in a cluster.
    pub(crate) fn reload(&mut self, config: &Config, is_member: bool) {
        if self.configured.max != config.memory.max && !is_member {
            self.max = None;
        }
        if self.configured.policy != config.memory.policy && !is_member {
            self.policy = None;
        }

        self.configured.max = config.memory.max;
        self.configured.policy = config.memory.policy;
        self.uncapped_inbound_bytes_max = config.uncapped_inbound_bytes_max;
    }

    /// Applies the `memory.max` and `memory.policy` overrides found in `entries`.
    pub(crate) fn adopt(&mut self, entries: &ReplicatedEntries) {
        let text = |name: &str| EntryKind::Setting(name).decode(entries);
        let max = text(MAX_ENTRY).map(|text| parse_max(&text).map(|max| self.max = max));
        let policy = text(POLICY_ENTRY).map(|text| parse_policy(&text).map(|policy| self.policy = policy));
        for reason in [max, policy].into_iter().flatten().filter_map(Result::err) {
            error!("this version cannot apply a memory setting of the cluster: {reason}");
        }
    }
}

/// Parses a value of `maxmemory` with Redis' units, in which `k` is 1000 and `kb` is 1024. Returns `None` for `default`.
pub(crate) fn parse_max(text: &str) -> Result<Option<usize>, String> {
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

    if text.eq_ignore_ascii_case(DEFAULT) {
        return Ok(None);
    }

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
        bytes => Ok(bytes),
    }
}

/// Parses a value of `maxmemory-policy`. Returns `None` for `default`.
pub(crate) fn parse_policy(text: &str) -> Result<Option<MemoryPolicy>, String> {
    match text.to_ascii_lowercase().as_str() {
        DEFAULT => Ok(None),
        "noeviction" => Ok(Some(MemoryPolicy::Reject)),
        "allkeys-lfu" | "allkeys-lru" | "allkeys-random" => Ok(Some(MemoryPolicy::Evict)),
        "volatile-lfu" | "volatile-lru" | "volatile-random" | "volatile-ttl" => Ok(Some(MemoryPolicy::Volatile)),
        _ => {
            Err("argument(s) must be one of the following: volatile-lru, volatile-lfu, volatile-random, volatile-ttl, \
                  allkeys-lru, allkeys-lfu, allkeys-random, noeviction"
                .to_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_values_use_the_units_of_redis() {
        for (text, bytes) in [("0", 0), ("2000k", 2_000_000), ("100MB", 100 << 20), ("2m", 2_000_000), ("1Gb", 1 << 30)]
        {
            assert_eq!(parse_max(text), Ok(Some(bytes)), "{text}");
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
            if let Ok(Some(bytes)) = parse_max(&text) {
                assert!(bytes == 0 || bytes >= MEMORY_BYTES_MIN, "{text}");
                assert_eq!(parse_max(&bytes.to_string()), Ok(Some(bytes)), "{text}");
            }
        }
    }
}
