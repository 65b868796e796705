//! The state of MULTI and WATCH. Queued requests are copied from the read buffer unchanged.

use std::collections::BTreeMap;

use kvd_redis::CommandSpec;
use kvd_resp::error::{RespError, refusal};
use kvd_resp::parse::{Request, Requests};
use kvd_types::{Check, Condition, Database, Error, Key, Limit, LimitExceeded, Limits};

/// The memory of a watched key, apart from its name.
const WATCHED_KEY_BYTES: usize = 128;

/// The requests queued since MULTI.
pub(crate) struct Queue {
    pub(crate) requests: Requests,
    pub(crate) specs: Vec<&'static CommandSpec>,
    /// The total size of the arguments.
    pub(crate) bytes: usize,
    /// The memory that the queued requests use.
    pub(crate) kept_bytes: usize,
    /// The database in which the next request would run. Maintained only if the client's permissions are checked.
    pub(crate) database: Database,
    /// Whether a request was rejected while queuing, which makes EXEC fail.
    pub(crate) has_failed: bool,
}

impl Queue {
    /// Returns the queued requests with their command specifications.
    pub(crate) fn queued(&self) -> impl Iterator<Item = (&'static CommandSpec, Request<'_>)> {
        self.specs.iter().copied().zip(self.requests.iter())
    }
}

/// The watched keys and the conditions that must hold for EXEC.
#[derive(Clone, Default)]
pub(crate) struct Watched {
    conditions: BTreeMap<Key<'static>, Condition>,
    /// The total length of the watched keys.
    pub(crate) bytes: usize,
    /// The ID of the leadership in which the revisions were read, until a quorum has confirmed that leadership.
    pub(super) unconfirmed_in: Option<u64>,
}

impl Watched {
    /// Returns whether the revisions may be stale, so that they must not be used under another leadership.
    #[inline]
    pub(crate) fn is_unconfirmed(&self) -> bool {
        self.unconfirmed_in.is_some()
    }

    #[inline]
    pub(crate) fn kept_bytes(&self) -> usize {
        self.bytes + self.conditions.len() * WATCHED_KEY_BYTES
    }

    /// Checks the limits for one more watched key, and counts it.
    fn count(&mut self, key: &Key<'_>, limits: &Limits) -> Result<(), RespError> {
        let bytes = self.bytes + key.len();
        let is_within = check_ops(limits, self.conditions.len() + 1).and(limits.check_batch_bytes(bytes));
        is_within.map_err(|error| refusal(&Error::LimitExceeded(error)))?;
        self.bytes = bytes;
        Ok(())
    }

    /// Adds a key with its condition. A key that is already watched keeps its revision. Fails
    /// if a limit is exceeded.
    pub(crate) fn add(&mut self, Check { key, condition }: Check<'static>, limits: &Limits) -> Result<(), RespError> {
        if !self.conditions.contains_key(&key) {
            self.count(&key, limits)?;
            self.conditions.insert(key, condition);
        }
        Ok(())
    }

    /// Returns the first watched key, if any.
    pub(crate) fn first(&self) -> Option<&Key<'static>> {
        self.conditions.keys().next()
    }

    pub(crate) fn checks(&self) -> impl Iterator<Item = Check<'static>> {
        self.conditions.iter().map(|(key, condition)| Check { key: key.clone(), condition: condition.clone() })
    }

    /// Removes all conditions and returns them.
    pub(crate) fn take(&mut self) -> Vec<Check<'static>> {
        if self.conditions.is_empty() {
            return Vec::new();
        }

        self.bytes = 0;
        self.unconfirmed_in = None;
        let conditions = std::mem::take(&mut self.conditions);
        conditions.into_iter().map(|(key, condition)| Check { key, condition }).collect()
    }
}

/// Checks the limit on operations per transaction before more is queued. The store checks it again.
pub(crate) fn check_ops(limits: &Limits, ops: usize) -> Result<(), LimitExceeded> {
    let max = limits.transaction_ops_max;
    let over = LimitExceeded { limit: Limit::TransactionOps, max: max as u64, actual: Some(ops as u64), item: None };
    if ops <= max { Ok(()) } else { Err(over) }
}
