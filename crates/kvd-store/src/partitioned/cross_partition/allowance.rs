//! Limits the values that the partitions send to a coordinator, so that it reserves their memory before it receives them.
//!
//! Each read carries an allowance, which at first follows the client's recent responses. A partition whose values exceed it
//! reports only their size. The coordinator then claims the memory for all values, releases its locks, and reads again.

use kvd_two_phase::{KeyRequest, PerPartition, ReadResult};

use crate::budget::PEERS;
use crate::budget::account::{Account, Charge};
use crate::budget::claims::{self, Expected, RESPONSE_COPIES};
use crate::budget::sizes::{SMALL_BYTES, TURN_BYTES_MAX};
use crate::error::StoreError;

/// An allowance exceeds the reported size by this fraction, so that a request does not chase values that keep growing.
const GROWTH_DIVISOR: usize = 8;

/// The size of the values that each partition may send for one request.
pub(crate) struct Allowance {
    /// The charge for the first read. `None` if the request needs no values or has no budget, and therefore has no limit.
    expected: Option<Expected>,
    /// Each partition's equal share of `expected`.
    share_bytes: Option<usize>,
    /// The largest size that each partition has reported in an incomplete read.
    reported_bytes: PerPartition<usize>,
}

impl Allowance {
    pub(crate) fn new(parts: &PerPartition<KeyRequest>) -> Allowance {
        let count = parts.values().filter(|request| request.has_values()).count();
        let expected = if count > 0 { Expected::several(count) } else { None };
        let share_bytes = expected.as_ref().map(|expected| (expected.bytes() / count).max(SMALL_BYTES));
        Allowance { expected, share_bytes, reported_bytes: PerPartition::new() }
    }

    /// Returns a copy of a partition's request that carries its allowance.
    pub(crate) fn limit(&self, partition: u16, request: &KeyRequest) -> KeyRequest {
        let reported_bytes = self.reported_bytes.get(&partition).copied().unwrap_or(0);
        let allowed_bytes = self.share_bytes.map(|share| share.max(reported_bytes + reported_bytes / GROWTH_DIVISOR));
        KeyRequest { allowed_bytes, ..request.clone() }
    }

    /// Returns whether `found` has all values. If not, raises the allowances and claims their memory. The caller must then read
    /// again, unless that claim [was refused](claims::is_refused).
    pub(crate) fn accept(&mut self, found: &PerPartition<ReadResult>) -> bool {
        if let Some(expected) = &self.expected {
            expected.note(found.values().map(ReadResult::bytes).max().unwrap_or(0));
        }
        if found.values().all(|result| result.withheld_bytes.is_none()) {
            return true;
        }

        for (partition, result) in found {
            let reported_bytes = self.reported_bytes.entry(*partition).or_default();
            *reported_bytes = result.bytes().max(*reported_bytes);
        }
        // Like a response, the values exist twice while they are decoded.
        claims::admit(self.reported_bytes.values().sum());
        false
    }
}

/// Reserves a partition's memory for copying and encoding large values, because its node can be fuller than the coordinator's.
pub(crate) fn reserve_for_sending(request: &KeyRequest) -> Result<Option<Charge>, StoreError> {
    let Some(allowed_bytes) = request.allowed_bytes.filter(|bytes| *bytes > TURN_BYTES_MAX) else { return Ok(None) };
    let mut charge = Account::new(&PEERS, None).charge_for_work();
    charge.reserve_now(RESPONSE_COPIES * allowed_bytes)?;
    Ok(Some(charge))
}
