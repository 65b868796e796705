//! What is measured, and in which order, so that a comparison is fair: all sides in one process, in turns, in every round.
//! Knows nothing of how a side works, nor what is expected of the figures.

mod aims;
mod compare;
mod durable;
mod during;
mod engine;
mod eviction;
mod floor;
mod growth;
mod load;
mod memory;

pub(crate) use aims::aims;
pub(crate) use compare::compare;
pub(crate) use durable::durable;
pub(crate) use engine::engine;
pub(crate) use eviction::eviction;
pub(crate) use floor::floor;
pub(crate) use growth::{Grown, grow};
pub(crate) use load::load;
pub(crate) use memory::{allocators, memory, remember};
