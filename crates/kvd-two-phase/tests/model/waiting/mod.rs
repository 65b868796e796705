//! A liveness model of the lock rules in `src/locks.rs`, which checks for deadlock and for starvation under fair
//! scheduling.
//!
//! The search observes each client in turn while the others repeat their requests. There are no faults or timeouts. A
//! new timestamp is modelled as younger than all others, because a lagging Lamport clock issues only finitely many
//! older ones.

mod case;
pub(crate) mod cases;
mod locks;
mod search;
mod state;
mod steps;

pub(crate) use search::explore;
