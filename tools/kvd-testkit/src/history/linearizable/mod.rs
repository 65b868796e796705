//! A linearizability checker for single keys. It searches for an order of each key's operations that respects real time
//! and explains every response. [`serializable`](super::serializable) checks operations on several keys.
//!
//! If responses include revisions, the revisions of writes must increase along the order, and a read must report the
//! revision of the write that it observed. A failed revision condition is always accepted while the current revision is
//! unknown. Expiry is not modelled, so keys must not have a TTL.

mod search;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;

use search::{Step, search};

use super::{Record, Version, at};

/// The maximum number of recent operations that a violation report shows.
const SHOWN_EARLIER_MAX: usize = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyOperation {
    /// A numeric key ID chosen by the test.
    pub key: u64,
    pub operation: Operation,
}

/// A request and its result. The result is ignored if the record has no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Get {
        /// The version that was read, or `None` if the key was absent.
        found: Option<Version>,
        /// The minimum revision that the response reported, if any. All commits up to this revision precede the read.
        at_least: Option<u64>,
    },
    /// A write that takes effect if and only if its condition holds.
    Set {
        /// The new value. The search is fastest if each value is written only once per key.
        value: u64,
        condition: Condition,
        answer: WriteResult,
    },
    /// A delete that takes effect if and only if the key exists and the condition holds.
    Delete {
        condition: Condition,
        /// The result. Deleting a missing key counts as `WriteResult::Refused`.
        answer: WriteResult,
    },
}

/// The precondition of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    Always,
    Absent,
    Exists,
    /// The key must have this revision.
    Revision(u64),
}

/// The result of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteResult {
    Done {
        /// The commit's revision, if the response included it.
        revision: Option<u64>,
    },
    /// The write had no effect.
    Refused,
}

/// A set of operations on one key that cannot be linearized.
#[derive(Clone, Debug)]
pub struct Violation {
    pub key: u64,
    /// The first operation, in response order, that contradicts the operations completed before it.
    pub operation: Record<KeyOperation>,
    /// The possible states of the key just before the failing operation's response.
    pub states: Vec<String>,
    /// The operations that overlap the failing operation in time.
    pub concurrent: Vec<Record<KeyOperation>>,
    /// The most recent earlier operations, and the write of the value that the failing operation read.
    pub earlier: Vec<Record<KeyOperation>>,
}

/// Checks that the history of each key is linearizable, and returns the violation for the lowest failing key.
///
/// The cost is roughly linear in the number of operations, but exponential in the number of concurrent writes whose
/// order no revision or read reveals.
///
/// Panics if a key has more than 64 concurrent operations, or more than 128 unobserved writes with an unknown outcome.
pub fn check(history: &[Record<KeyOperation>]) -> Result<(), Box<Violation>> {
    let mut keys: BTreeMap<u64, Vec<Record<KeyOperation>>> = BTreeMap::new();
    for record in history {
        keys.entry(record.operation.key).or_default().push(record.clone());
    }
    for (key, mut records) in keys {
        records.sort_by_key(|record| record.invoked);
        let steps = search::prepare(&records);
        search(&steps).map_err(|dead| report(key, &records, &steps, dead))?;
    }
    Ok(())
}

/// Runs [`check`] and panics with a report if it finds a violation.
pub fn assert_linearizable(history: &[Record<KeyOperation>]) {
    check(history).unwrap_or_else(|violation| panic!("{violation}"));
}

fn report(key: u64, records: &[Record<KeyOperation>], steps: &[Step], dead: search::DeadEnd) -> Box<Violation> {
    let failed = steps[dead.step].record;
    let operation = records[failed].clone();
    let end = steps[dead.step].responded.expect("the search ends at a response");

    let before = |record: &Record<KeyOperation>| record.responded.is_some_and(|instant| instant < operation.invoked);
    let others = || records.iter().enumerate().filter(|&(index, record)| index != failed && record.invoked <= end);
    let concurrent = others().map(|(_, record)| record).filter(|record| !before(record)).cloned().collect();

    let mut past: Vec<&Record<KeyOperation>> =
        others().map(|(_, record)| record).filter(|record| before(record)).collect();
    past.sort_by_key(|record| record.responded);
    let recent = past.len().saturating_sub(SHOWN_EARLIER_MAX);
    let is_source = |record: &Record<KeyOperation>| match (operation.operation.operation, record.operation.operation) {
        (Operation::Get { found: Some(found), .. }, Operation::Set { value, .. }) => found.value == value,
        _ => false,
    };
    let shown = |&(index, record): &(usize, &Record<KeyOperation>)| index >= recent || is_source(record);
    let earlier = past.into_iter().enumerate().filter(shown).map(|(_, record)| record.clone()).collect();

    Box::new(Violation { key, operation, states: dead.states, concurrent, earlier })
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "key {} is not linearizable; nothing explains\n    {}", self.key, self.operation)?;
        writeln!(f, "possible states of the key before its response:")?;
        self.states.iter().try_for_each(|state| writeln!(f, "    {state}"))?;
        for (title, records) in [("concurrent", &self.concurrent), ("earlier", &self.earlier)] {
            if !records.is_empty() {
                writeln!(f, "{title}")?;
                records.iter().try_for_each(|record| writeln!(f, "    {record}"))?;
            }
        }
        Ok(())
    }
}

impl fmt::Display for KeyOperation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.operation {
            Operation::Get { found: Some(version), at_least } => write!(f, "get -> {version}{}", not_older(at_least)),
            Operation::Get { found: None, at_least } => write!(f, "get -> absent{}", not_older(at_least)),
            Operation::Set { value, condition, answer } => write!(f, "set {value}{condition} -> {answer}"),
            Operation::Delete { condition, answer } => write!(f, "delete{condition} -> {answer}"),
        }
    }
}

fn not_older(at_least: Option<u64>) -> String {
    at_least.map(|revision| format!(", not older than {revision}")).unwrap_or_default()
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Condition::Always => Ok(()),
            Condition::Absent => f.write_str(" if absent"),
            Condition::Exists => f.write_str(" if it exists"),
            Condition::Revision(revision) => write!(f, " if @ {revision}"),
        }
    }
}

impl fmt::Display for WriteResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            WriteResult::Done { revision } => write!(f, "done{}", at(*revision)),
            WriteResult::Refused => f.write_str("refused"),
        }
    }
}
