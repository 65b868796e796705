//! Reads and writes that are atomic across partitions. Owns the protocol; knows no store, no network and no command.
//!
//! The *coordinator* is the client's node. One partition of a write is its *home*, and a commit there is the decision.
//!
//! ```text
//!  coordinator   begin --> hold ------------> run the request --> decide ------------> answer
//!  home          lock, name, read                                 log: all changes --> release --> forget
//!  others                  lock, log, read                                                  log: its change; unlock
//! ```
//!
//! | what fails | then |
//! |---|---|
//! | the coordinator | home ends the attempt when its lease runs out |
//! | home's leader, before the decision | the next one does not know the attempt. The others ask it, and drop their holds |
//! | home's leader, after the decision | the next one finds the decision, and releases |
//! | another leader | the next one finds the hold |
//!
//! A read of many keys locks nothing: it reads, and then asks whether anything has changed. After two tries it holds its keys.
//!
//! | file | what it owns |
//! |---|---|
//! | `message`, `cbor`, `footprint`, `age` | what nodes say to each other |
//! | `coordinator` | the steps of a write and of a read, and when they begin again |
//! | `leader` | what a partition's leader does for each message |
//! | `ledger`, `record` | what that leader remembers, and what its log has of it |
//! | `admission` | whether the partitions have memory for a write |
//! | `locks` | which request waits for which |

#![expect(async_fn_in_trait, reason = "no future of this crate leaves its thread")]

mod admission;
mod age;
pub mod cbor;
mod coordinator;
mod footprint;
mod leader;
mod ledger;
mod locks;
mod message;
mod planted;
mod record;
#[cfg(test)]
mod simulation;

pub use age::Ages;
pub use coordinator::{Failure, Plan, read, write};
pub use footprint::Footprint;
pub use leader::{Leader, NotCommitted, Store, TEND_PERIOD};
pub use ledger::{Ledger, Pass};
pub use message::{
    Answer, Applied, Change, Credit, Found, Message, Network, Parts, Refusal, Seen, Unanswered, Value, Version, Want,
};
pub use record::Marks;
