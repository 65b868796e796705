//! The benchmark scenarios. For fairness, each round of a timed comparison measures every implementation.

mod engine;
mod eviction;
mod floor;
mod growth;
mod journal;
mod load;
mod maps;
mod memory;
mod rounds;

pub(crate) use engine::engine;
pub(crate) use eviction::{Trace, eviction};
pub(crate) use floor::floor;
pub(crate) use growth::{Grown, grow};
pub(crate) use journal::journal;
pub(crate) use load::load;
pub(crate) use maps::maps;
pub(crate) use memory::{measure_memory, memory};
