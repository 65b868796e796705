//! The benchmark scenarios. For fairness, each round of a timed comparison measures every implementation.

mod aims;
mod engine;
mod eviction;
mod floor;
mod growth;
mod load;
mod memory;

pub(crate) use aims::aims;
pub(crate) use engine::engine;
pub(crate) use eviction::{Trace, eviction};
pub(crate) use floor::floor;
pub(crate) use growth::{Grown, grow};
pub(crate) use load::load;
pub(crate) use memory::{allocators, measure_memory, memory};
