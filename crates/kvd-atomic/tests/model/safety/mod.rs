//! The protocol as kvd-atomic builds it: the client's node coordinates, holds lock and read, and the decision carries
//! the changes. A partition is one reliable log with one key. An operation with a lower number is older.
//! The model `waiting` has the queues.
//!
//! # What the model shortens, and why it loses no run
//!
//! * An answer to a coordinator or to a release arrives at once or never. The next message of its receiver can still be late.
//! * A question arrives at once. The answer "keep" changes nothing, and the answer "drop" travels as a `Drop`, late or twice.
//! * A request that waits for a lock stays in the network.
//! * A leader erases each record in a step of its own, so a record can outlast any later commit.

mod case;
pub(crate) mod cases;
mod coordinator;
mod fingerprint;
mod leader;
mod ledger;
mod message;
mod operation;
mod search;
mod sorted;
mod state;
mod steps;
mod trace;
mod verdict;

pub(crate) use search::explore;
