//! Checks that transactions are strictly serializable in revision order, by finding cycles in their dependency graph.
//! Range scans are not supported.
//!
//! The store assigns each commit a store-wide revision that must agree with data dependencies, process order and real
//! time. Revisions therefore give the version order of each key, and any cycle is a violation.
//!
//! | Edge | From | To |
//! |---|---|---|
//! | `ww` | the writer of a version | the writer of the key's next version |
//! | `wr` | the writer of a version | its readers |
//! | `rw` | the reader of a version or an absence | the writer of the next version |
//! | `process` | a transaction | the next transaction of the same process |
//! | `realtime` | a transaction | the transactions invoked after its response |
//! | `revision` | a commit or snapshot | the commits and snapshots with higher revisions |
//!
//! **Absent keys** have no revision, so the checker must infer which absence a read observed. It gives each transaction
//! a position in the revision order. A commit uses its own revision, and a reader uses its reported revision. Every
//! other transaction, in invocation order, gets the lowest position at which all its reads are valid and that does not
//! precede any completed transaction. Because each position is minimal, the resulting edges cause no false positives.
//! If no position fits, every choice creates a cycle.
//!
//! **Unknown outcomes** cause no false positives either. Such a transaction counts as a writer once another transaction
//! reads one of its values, and it takes the revision that the reader reported. A commit with an unknown revision has
//! only `wr` edges. If it may have deleted a key, reads of that key as absent are ignored. Versions are identified by
//! value, so a test must write each value only once per key.
//!
//! ```
//! use kvd_testkit::history::serializable::{Kind, Mode, Outcome, Transaction, check};
//! use kvd_testkit::history::{LogicalClock, Process, Version, merge};
//!
//! let clock = LogicalClock::new();
//! let (mut writer, mut reader) = (Process::new(1, || clock.tick()), Process::new(2, || clock.tick()));
//! let transaction = |revision, reads, writes| {
//!     let outcome = Outcome::Committed { revision };
//!     Transaction { mode: Mode::OneShot, outcome, read_revision: None, reads, writes }
//! };
//! let invocation = writer.invoke();
//! writer.respond(invocation, transaction(Some(1), vec![], vec![(7, Some(10)), (8, Some(11))]));
//! let invocation = reader.invoke();
//! let torn = vec![(7, Some(Version { value: 10, revision: Some(1) })), (8, None)];
//! reader.respond(invocation, transaction(None, torn, vec![]));
//! let found = check(&merge([writer.into_records(), reader.into_records()])).unwrap_err();
//! assert_eq!(found.0[0].kind, Kind::ReadSkew);
//! ```
//!
//! # Source
//! A. Adya, Weak Consistency, 1999, for the anomalies; K. Kingsbury and P. Alvaro, Elle, 2020, for finding them as
//! cycles.

mod anomaly;
mod cycles;
mod graph;
mod placement;
#[cfg(test)]
mod tests;
mod versions;

use std::fmt;

pub use anomaly::{Anomalies, Anomaly, Kind, Order};
use graph::Graph;
use placement::place;
use versions::Versions;

use super::{Record, Version, at};

/// The reads, writes and outcome of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transaction {
    pub mode: Mode,
    pub outcome: Outcome,
    /// The revision that the store reported for the reads.
    pub read_revision: Option<u64>,
    /// The keys read and their versions, or `None` for an absent key. Omit reads of the transaction's own writes.
    pub reads: Vec<(u64, Option<Version>)>,
    /// The keys written and their values in program order, or `None` for a delete. Include a delete of a missing key
    /// only if the transaction received a revision.
    pub writes: Vec<(u64, Option<u64>)>,
}

/// The kind of a transaction, which determines the guarantees for its reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// An interactive read-only transaction. It reads a snapshot at `read_revision`, which is at least as recent as its
    /// start.
    View,
    /// An interactive read-write transaction. It reads a snapshot at `read_revision` even if it aborts, and its reads
    /// are still valid when it commits.
    Update,
    /// A single request, such as a batch or a multi-get. It is like [`Mode::Update`], except that newer commits to
    /// other keys may exist after `read_revision`.
    OneShot,
    /// An optimistic transaction, as with `WATCH` and `EXEC`. Its reads are guaranteed to be consistent only if it
    /// commits.
    Optimistic,
    /// A read of the past state at `read_revision`, with no other guarantee.
    Historic,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Committed {
        /// The commit's revision, if the transaction wrote and the response included it.
        revision: Option<u64>,
    },
    /// The transaction was rejected or rolled back, and had no effect.
    Aborted,
    /// The transaction may have committed or may still commit. Every record without a response is treated this way.
    Unknown,
}

/// Checks a history in roughly linear time. On failure, returns at least one anomaly, but not necessarily all of them.
///
/// Panics if two transactions write the same value to the same key, or if a response precedes its invocation.
pub fn check(history: &[Record<Transaction>]) -> Result<(), Anomalies> {
    find_anomalies(history, Versions::of(history))
}

/// Checks a history in which revisions order only the versions of each key, as in a partitioned store. `written` lists
/// the versions that the write responses reported. The check can miss a stale read if the newer version's revision is
/// unknown.
///
/// Panics like [`check`], and also if a transaction deletes a key or has a store-wide revision. Deletes are unsupported
/// because distinguishing absences requires a total order of commits.
pub fn check_by_key(history: &[Record<Transaction>], written: &[(u64, Version)]) -> Result<(), Anomalies> {
    for Record { operation, .. } in history {
        let has_revision = matches!(operation.outcome, Outcome::Committed { revision: Some(_) });
        let deletes = operation.writes.iter().any(|(_, value)| value.is_none());
        assert!(
            !has_revision && !deletes && operation.read_revision.is_none(),
            "cannot be checked by key: \
             {operation}"
        );
    }
    find_anomalies(history, Versions::by_key(history, written))
}

fn find_anomalies(
    history: &[Record<Transaction>],
    (versions, mut found): (Versions, Vec<Anomaly>),
) -> Result<(), Anomalies> {
    // The version order is undefined if two commits share a revision.
    if found.iter().all(|anomaly| anomaly.kind != Kind::RevisionReused) {
        found.extend(versions.wrong_states(history));
        let graph = Graph::of(history, &versions, &place(history, &versions));
        found.extend(graph.cycles().iter().map(|cycle| Anomaly::of_cycle(history, &versions, cycle)));
    }
    if found.is_empty() { Ok(()) } else { Err(Anomalies(found)) }
}

/// Runs [`check`] and panics with a report if it finds an anomaly.
pub fn assert_serializable(history: &[Record<Transaction>]) {
    check(history).unwrap_or_else(|anomalies| panic!("{anomalies}"));
}

/// Returns the transaction's outcome, which is unknown if it has no response.
fn outcome(record: &Record<Transaction>) -> Outcome {
    if record.responded.is_some() { record.operation.outcome } else { Outcome::Unknown }
}

/// Returns the time at which the transaction finished, or `None` if it may still take effect.
fn response(record: &Record<Transaction>) -> Option<u64> {
    if outcome(record) == Outcome::Unknown { None } else { record.responded }
}

impl fmt::Display for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mode = match self.mode {
            Mode::View => "view",
            Mode::Update => "update",
            Mode::OneShot => "one-shot",
            Mode::Optimistic => "optimistic",
            Mode::Historic => "historic",
        };
        match self.outcome {
            Outcome::Committed { revision } => write!(f, "{mode}, committed{}", at(revision))?,
            Outcome::Aborted => write!(f, "{mode}, aborted")?,
            Outcome::Unknown => write!(f, "{mode}, outcome unknown")?,
        }
        if let Some(revision) = self.read_revision {
            write!(f, ", reads of revision {revision}")?;
        }

        for (key, found) in &self.reads {
            match found {
                Some(version) => write!(f, "; read {key} = {version}")?,
                None => write!(f, "; read {key} absent")?,
            }
        }
        for (key, value) in &self.writes {
            match value {
                Some(value) => write!(f, "; wrote {key} = {value}")?,
                None => write!(f, "; deleted {key}")?,
            }
        }
        Ok(())
    }
}
