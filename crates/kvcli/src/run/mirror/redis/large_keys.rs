//! Limits how often large keys are copied, because DUMP blocks the source for a time that grows with the key.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::run::mirror::records::Name;

/// The least time between two copies of a large key.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The interval between copies, as a multiple of the time that it takes to copy all changed large keys.
const INTERVAL_FACTOR: u32 = 10;

/// The limit on the tracked names, which the mirror's state must hold. Further keys are copied after each change.
const NAMES_BYTES_MAX: usize = 32 << 10;
const BYTES_PER_NAME: usize = 32;

/// The durations of one copy of a key.
#[derive(Clone, Copy)]
pub(super) struct Cost {
    pub(super) dump: Duration,
    pub(super) total: Duration,
}

struct LargeKey {
    copied_at: Instant,
    cost: Cost,
    /// Present if the key has changed since the copy. The target had the key's value until at least this Unix time.
    current_until_ms: Option<u64>,
}

/// The large keys that were copied recently.
#[derive(Default)]
pub(super) struct LargeKeys(BTreeMap<Name, LargeKey>);

impl LargeKeys {
    pub(super) fn record_copy(&mut self, name: Name, cost: Cost, now: Instant) {
        self.0.remove(&name);
        let names_bytes: usize = self.0.keys().chain([&name]).map(|name| BYTES_PER_NAME + name.key.len()).sum();
        if names_bytes <= NAMES_BYTES_MAX {
            self.0.insert(name, LargeKey { copied_at: now, cost, current_until_ms: None });
        }
    }

    /// Records a change, and returns true, if the key's next copy must wait. The change is later than `synced_at_ms`.
    pub(super) fn defer(&mut self, name: &Name, synced_at_ms: u64) -> bool {
        let Some(key) = self.0.get_mut(name) else { return false };
        key.current_until_ms.get_or_insert(synced_at_ms);
        true
    }

    pub(super) fn is_deferred(&self, name: &Name) -> bool {
        self.0.get(name).is_some_and(|key| key.current_until_ms.is_some())
    }

    /// Returns the keys whose changes the target lacks.
    pub(super) fn deferred(&self) -> impl Iterator<Item = &Name> {
        self.0.iter().filter(|(_, key)| key.current_until_ms.is_some()).map(|(name, _)| name)
    }

    /// Returns the last time at which the target had the values of all deferred keys.
    pub(super) fn current_until_ms(&self) -> Option<u64> {
        self.0.values().filter_map(|key| key.current_until_ms).min()
    }

    /// Stops tracking the keys whose interval has passed, and returns those that must be copied.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<Name> {
        let changed = self.0.values().filter(|key| key.current_until_ms.is_some());
        let interval_of_changed = INTERVAL_FACTOR * changed.map(|key| key.cost.total).sum::<Duration>();
        let is_due = |key: &LargeKey| {
            now - key.copied_at >= INTERVAL_MIN.max(interval_of_changed).max(INTERVAL_FACTOR * key.cost.total)
        };

        let due = self.0.extract_if(.., |_, key| is_due(key));
        due.filter(|(_, key)| key.current_until_ms.is_some()).map(|(name, _)| name).collect()
    }

    /// Stops tracking all deferred keys, and returns them.
    pub(super) fn take_deferred(&mut self) -> Vec<Name> {
        self.0.extract_if(.., |_, key| key.current_until_ms.is_some()).map(|(name, _)| name).collect()
    }

    /// Returns the longest DUMP of the tracked keys, and the time to copy all of them.
    pub(super) fn cost(&self) -> Cost {
        let costs = || self.0.values().map(|key| key.cost);
        Cost {
            dump: costs().map(|cost| cost.dump).max().unwrap_or_default(),
            total: costs().map(|cost| cost.total).sum(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COST: Cost = Cost { dump: Duration::from_millis(100), total: Duration::from_millis(300) };

    fn name(number: u32) -> Name {
        Name { db: 0, key: number.to_be_bytes().to_vec() }
    }

    #[test]
    fn interval_grows_with_the_cost_of_all_changed_keys() {
        let start = Instant::now();
        let mut keys = LargeKeys::default();
        for number in 0..3 {
            keys.record_copy(name(number), COST, start);
        }
        assert!(keys.defer(&name(0), 7) && keys.defer(&name(1), 8) && keys.defer(&name(0), 9));
        assert!(!keys.defer(&name(3), 1));
        assert_eq!(keys.current_until_ms(), Some(7));

        assert_eq!(keys.take_due(start + Duration::from_secs(5)), []);
        assert_eq!(keys.take_due(start + Duration::from_secs(6)), [name(0), name(1)]);
        assert!(!keys.defer(&name(2), 10));
    }

    #[test]
    fn tracked_names_are_bounded() {
        let mut keys = LargeKeys::default();
        for number in 0..1_000 {
            keys.record_copy(name(number), COST, Instant::now());
        }
        assert_eq!(keys.0.len(), NAMES_BYTES_MAX / (BYTES_PER_NAME + 4));
    }
}
