//! The Redis commands on collections. Each command is one function, which parses its arguments, reads and edits its keys, and
//! writes its answer. See [`kvd_types::Operation`] for how the engine runs it.

pub mod arguments;
mod definition;
pub mod double;
pub mod glob;
mod hashes;
mod hyperloglog;
mod lists;
mod members;
mod random;
mod scan;
mod sets;
mod sort;
mod sorted_sets;
mod streams;

pub use definition::{Definition, Effect, Family, KeyPositions};

/// The commands of each family. Each table is sorted by name.
pub const TABLES: [(Family, &[Definition]); 7] = [
    (Family::Hash, hashes::COMMANDS),
    (Family::Set, sets::COMMANDS),
    (Family::List, lists::COMMANDS),
    (Family::SortedSet, sorted_sets::COMMANDS),
    (Family::Stream, streams::COMMANDS),
    (Family::HyperLogLog, hyperloglog::COMMANDS),
    (Family::Generic, sort::COMMANDS),
];
