//! Evaluates write preconditions against a key's current version.

use kvd_types::{ANY_COLLECTION, ANY_STRING, Condition, Entry, Epoch, Error, Etag, ItemFailure, Revision, ValueRef};

use crate::index::Version;

/// A version of a key that a condition can be evaluated against.
pub(crate) trait ConditionTarget: Copy {
    fn revision(self) -> Revision;
    fn has_value(self, value: &[u8]) -> bool;
    fn is_string(self) -> bool;
    fn stream_fingerprint(self) -> Option<u64>;
}

impl ConditionTarget for Version<'_> {
    fn revision(self) -> Revision {
        self.revision
    }

    fn has_value(self, value: &[u8]) -> bool {
        equals(self.record.value_ref(), value)
    }

    fn is_string(self) -> bool {
        self.record.value_ref().string_len().is_some()
    }

    fn stream_fingerprint(self) -> Option<u64> {
        self.record.value_ref().stream_fingerprint(self.record.expiry())
    }
}

impl ConditionTarget for &Entry {
    fn revision(self) -> Revision {
        self.revision
    }

    fn has_value(self, value: &[u8]) -> bool {
        equals(self.value_ref(), value)
    }

    fn is_string(self) -> bool {
        self.value_ref().string_len().is_some()
    }

    fn stream_fingerprint(self) -> Option<u64> {
        self.value_ref().stream_fingerprint(self.expiry)
    }
}

fn equals(stored: ValueRef<'_>, value: &[u8]) -> bool {
    stored.string_len() == Some(value.len()) && stored.string_range(0..value.len()) == value
}

/// Returns whether `condition` holds for the key's current version.
pub(crate) fn holds(condition: &Condition, current: Option<impl ConditionTarget>, epoch: Epoch) -> bool {
    match condition {
        Condition::Always => true,
        Condition::Absent => current.is_none(),
        Condition::Exists => current.is_some(),
        Condition::Revision(revision) => {
            current.is_some_and(|version| is_committed(version) && version.revision() == *revision)
        }
        Condition::AnyOf(tags) => current.is_some_and(|version| is_one_of(tags, version, epoch)),
        Condition::NoneOf(tags) => current.is_none_or(|version| !is_one_of(tags, version, epoch)),
        Condition::Value(value) => current.is_some_and(|version| version.has_value(value)),
        // The revision decides after a change of the leader, and across partitions, where the fingerprint always differs.
        Condition::StreamUnchanged { revision, fingerprint } => current.is_some_and(|version| {
            version.revision() == *revision || version.stream_fingerprint() == Some(*fingerprint)
        }),
    }
}

/// Returns whether the version is committed. Revision 0 marks a transaction's uncommitted write.
fn is_committed(version: impl ConditionTarget) -> bool {
    version.revision() != Revision(0)
}

fn is_one_of(tags: &[Etag], version: impl ConditionTarget, epoch: Epoch) -> bool {
    is_committed(version) && tags.contains(&etag(epoch, version))
        || tags.contains(if version.is_string() { &ANY_STRING } else { &ANY_COLLECTION })
}

/// Checks the condition of a single-key command, and returns [`Error::PreconditionFailed`] if it does not hold.
/// Comparing a collection with a value fails with [`Error::WrongType`].
#[inline(always)]
pub(crate) fn check_one(
    condition: &Condition,
    current: Option<impl ConditionTarget>,
    epoch: Epoch,
) -> Result<(), Error> {
    if matches!(condition, Condition::Always) { Ok(()) } else { check_condition(condition, current, epoch) }
}

fn check_condition(condition: &Condition, current: Option<impl ConditionTarget>, epoch: Epoch) -> Result<(), Error> {
    if holds(condition, current, epoch) {
        return Ok(());
    }
    if matches!(condition, Condition::Value(_)) && current.is_some_and(|version| !version.is_string()) {
        return Err(Error::WrongType);
    }

    let failure = ItemFailure { index: 0, have: current.map(|version| etag(epoch, version)) };
    Err(Error::PreconditionFailed { failures: vec![failure], total: 1 })
}

/// Checks the conditions of a batch. [`Error::PreconditionFailed`] lists every condition that does not hold.
pub(crate) fn check_all<'c, V: ConditionTarget>(
    conditions: impl ExactSizeIterator<Item = &'c Condition>,
    current: impl Iterator<Item = Option<V>>,
    epoch: Epoch,
) -> Result<(), Error> {
    let total = conditions.len();
    let failures = failures(conditions, current, epoch);
    if failures.is_empty() { Ok(()) } else { Err(Error::PreconditionFailed { failures, total }) }
}

/// Returns the position and current ETag of each item whose condition does not hold.
pub(crate) fn failures<'c, V: ConditionTarget>(
    conditions: impl Iterator<Item = &'c Condition>,
    current: impl Iterator<Item = Option<V>>,
    epoch: Epoch,
) -> Vec<ItemFailure> {
    let failed = |(_, (condition, current)): &(usize, (&Condition, Option<V>))| !holds(condition, *current, epoch);
    let failure = |(index, (_, current)): (usize, (&Condition, Option<V>))| ItemFailure {
        index,
        have: current.map(|version| etag(epoch, version)),
    };
    conditions.zip(current).enumerate().filter(failed).map(failure).collect()
}

fn etag(epoch: Epoch, version: impl ConditionTarget) -> Etag {
    Etag { epoch, revision: version.revision() }
}
