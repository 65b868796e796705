//! Atomic reads and writes across partitions, using two-phase commit. Storage and networking are provided through
//! traits.
//!
//! The client's node is the *coordinator*. One partition of each write is the *primary* (`primary` in the code), and a
//! commit in its Raft log is the commit decision. The other partitions are *participants*.
//!
//! ```text
//! coordinator   begin --> prepare --> run the request --> decide --> respond
//! primary       lock, assign ID, read; then log all changes --> release --> forget
//! participants  lock, log the lock, read; on release, log own change and unlock
//! ```
//!
//! | Failure | Recovery |
//! |---|---|
//! | Coordinator | The primary aborts the attempt when its lease expires |
//! | Primary's leader, before the decision | The new leader does not know the attempt. Participants query it and unlock |
//! | Primary's leader, after the decision | The new leader finds the decision in the log and releases the participants |
//! | Participant's leader | The new leader restores the prepared lock from the log |
//!
//! Reads are optimistic: they read without locking, then validate that nothing changed. After two failed tries, a read
//! locks its keys. A read in a single partition usually needs no latch either: see [`ParticipantState::unlocked`].

#![expect(async_fn_in_trait, reason = "futures in this crate never move between threads")]

mod admission;
mod age;
pub mod cbor;
mod coordinator;
mod leader;
mod lock_set;
mod lock_summary;
mod locks;
mod message;
mod participant_state;
mod record;
#[cfg(test)]
mod simulation;

pub use age::LamportClock;
pub use coordinator::{Failure, Plan, read, write};
pub use leader::{Leader, MAINTENANCE_PERIOD, NotCommitted, Store};
pub use lock_set::LockSet;
pub use lock_summary::Unlocked;
pub use message::{
    Applied, CallError, Change, Credit, KeyRequest, Message, Network, PerPartition, ReadResult, ReadVersions,
    Rejection, Response, Value, Version,
};
pub use participant_state::{LatchGuard, ParticipantState};
pub use record::RecordUpdates;
