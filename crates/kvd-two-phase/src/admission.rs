//! Memory admission control for cross-partition writes.
//!
//! A partition accepts its change if the change fits, or if the change frees more memory than it uses. If the write as
//! a whole frees memory, a full partition may also exceed its memory limit by a bounded amount, called its overdraft.

use std::collections::BTreeMap;

use kvd_types::RECORD_OVERHEAD_BYTES;

use crate::message::{Change, Credit, KeyRequest, PerPartition, ReadResult};

/// The available memory, in bytes, and the `Credit` that each partition has reported for a write.
pub(crate) struct MemoryOffers(PerPartition<(u64, Option<Credit>)>);

impl MemoryOffers {
    pub(crate) fn take(results: &mut PerPartition<ReadResult>) -> MemoryOffers {
        MemoryOffers(
            results
                .iter_mut()
                .map(|(partition, result)| (*partition, (result.available_bytes, result.credit.take())))
                .collect(),
        )
    }

    /// Returns whether every partition has enough memory for its change. If not, records in `requests` how much memory
    /// each partition must make available.
    pub(crate) fn admit(&self, changes: &PerPartition<Change>, requests: &mut PerPartition<KeyRequest>) -> bool {
        let fits = |partition: &u16| changes[partition].required_bytes() <= self.0[partition].0;
        if changes.keys().all(fits) {
            return true;
        }

        // A partition without space may still accept a change that frees memory, there or elsewhere.
        let credit = |partition: &u16| self.0[partition].1.as_ref();
        let growth: PerPartition<i64> = changes
            .iter()
            .map(|(partition, change)| (*partition, net_growth(change, &requests[partition], credit(partition))))
            .collect();
        let frees_overall = growth.values().sum::<i64>() < 0;
        let is_admitted = |partition: &u16| {
            let in_overdraft = |credit: &Credit| frees_overall && growth[partition].unsigned_abs() <= credit.overdraft;
            fits(partition) || growth[partition] < 0 || credit(partition).is_some_and(in_overdraft)
        };
        if changes.keys().all(is_admitted) {
            return true;
        }

        for (partition, change) in changes.iter().filter(|(partition, _)| growth[partition] >= 0) {
            requests.entry(*partition).or_default().reserve_bytes = change.required_bytes();
        }
        false
    }
}

/// Returns the bytes that a change uses, minus the bytes that it is known to free.
fn net_growth(change: &Change, request: &KeyRequest, credit: Option<&Credit>) -> i64 {
    let (Change::Keys(keys), Some(credit)) = (change, credit) else { return change.required_bytes() as i64 };
    let stored: BTreeMap<_, _> = request.keys.keys().zip(&credit.value_lens).collect();
    let freed = keys
        .iter()
        .filter(|(_, value)| value.is_none() || !credit.keeps_history)
        .filter_map(|(key, _)| Some(key.0.len() as u64 + (**stored.get(key)?)? + RECORD_OVERHEAD_BYTES));
    change.required_bytes() as i64 - freed.sum::<u64>() as i64
}
