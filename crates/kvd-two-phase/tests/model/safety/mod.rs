//! A safety model of kvd-two-phase's two-phase commit.
//!
//! The client's node coordinates, the prepare phase locks and reads keys, and the decision carries the changes. Each
//! partition is a reliable log with one key. Operations with lower numbers are older. Lock queues are covered by the
//! `waiting` model.
//!
//! # Simplifications, and why they exclude no behaviour
//!
//! * A response to a coordinator or to a release arrives immediately or never. The receiver's next message can still be
//!   delayed.
//! * A status query arrives immediately. The reply "keep" changes nothing, and the reply "drop" is sent as a `Drop`,
//!   which can be delayed or duplicated.
//! * A request that waits for a lock stays in the network.
//! * A leader erases each record in a separate step, so a record can outlive any later commit.

mod case;
pub(crate) mod cases;
mod coordinator;
mod fingerprint;
mod leader;
mod message;
mod operation;
mod participant_state;
mod search;
mod sorted;
mod state;
mod steps;
mod trace;
mod unlatched;
mod verdict;

pub(crate) use search::explore;
