//! Records the operations of concurrent clients and checks them for consistency. The checkers do not depend on kvd.
//!
//! Each thread records into its own [`Process`], and [`merge`] combines the records into one history.
//!
//! | Guarantee | Checker |
//! |---|---|
//! | single keys are linearizable | [`linearizable::check`] |
//! | transactions are strictly serializable in revision order | [`serializable::check`] |
//! | transactions across partitions are strictly serializable | [`serializable::check_by_key`] |
//!
//! The checkers have no false positives, even with unknown outcomes. Each documents the violations that it can miss.
//! **Write each value only once**, so that a read identifies the write that it observed. The store is assumed to start
//! empty, so record any initial writes too.
//!
//! ```
//! use std::thread;
//!
//! use kvd_testkit::history::linearizable::{WriteResult, Condition, KeyOperation, Operation, assert_linearizable};
//! use kvd_testkit::history::{LogicalClock, Process, Version, merge};
//! # use std::sync::Mutex;
//! # let store = Mutex::new((0, 0));
//! # let get = || *store.lock().unwrap();
//! # let set = |value| { let mut s = store.lock().unwrap(); *s = (value, s.1 + 1); s.1 };
//!
//! let clock = LogicalClock::new();
//! let client = |id: u32| {
//!     let mut process = Process::new(id, || clock.tick());
//!     for round in 0..100 {
//!         let value = u64::from(id) * 1_000 + round;
//!         let invocation = process.invoke();
//!         let answer = WriteResult::Done { revision: Some(set(value)) };
//!         let operation = Operation::Set { value, condition: Condition::Always, answer };
//!         process.respond(invocation, KeyOperation { key: 7, operation });
//!         let invocation = process.invoke();
//!         let (value, revision) = get();
//!         let found = Some(Version { value, revision: Some(revision) });
//!         process.respond(invocation, KeyOperation { key: 7, operation: Operation::Get { found, at_least: None } });
//!     }
//!     process.into_records()
//! };
//! let records = thread::scope(|scope| {
//!     let client = &client;
//!     let clients: Vec<_> = (1..=2).map(|id| scope.spawn(move || client(id))).collect();
//!     clients.into_iter().map(|client| client.join().unwrap()).collect::<Vec<_>>()
//! });
//! assert_linearizable(&merge(records));
//! ```

pub mod linearizable;
#[cfg(test)]
mod long_histories;
mod record;
pub mod serializable;

pub use record::{Invocation, LogicalClock, Process, Record, merge};

/// A value returned by a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Version {
    pub value: u64,
    /// The revision of the commit that wrote the value, if the response included it.
    pub revision: Option<u64>,
}

impl std::fmt::Display for Version {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}{}", self.value, at(self.revision))
    }
}

/// Formats a revision as ` @ 7`, or as an empty string if it is unknown.
fn at(revision: Option<u64>) -> String {
    revision.map(|revision| format!(" @ {revision}")).unwrap_or_default()
}
