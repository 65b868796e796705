//! The waiting rules of `src/locks.rs`: is there a deadlock, or a fair run without end in which one request never ends?
//! The search watches each client in turn, while the others come again and again. There are no faults and no time-outs.
//! A new age is younger than all others: a Lamport clock that lags gives only finitely many older ones.

mod case;
pub(crate) mod cases;
mod locks;
mod search;
mod state;
mod steps;

pub(crate) use search::explore;
