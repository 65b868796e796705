//! Executes commands: reads, writes, conditions and listings.

pub(crate) mod allowance;
mod blocking;
pub(crate) mod clear;
pub(crate) mod condition;
pub(crate) mod counts;
pub(crate) mod current;
pub(crate) mod decide;
pub(crate) mod execute;
pub(crate) mod history;
pub(crate) mod indexed;
pub(crate) mod list_cache;
mod long;
pub(crate) mod modify;
pub(crate) mod moment;
pub(crate) mod names;
pub(crate) mod operation;
pub(crate) mod paged;
mod pipeline;
pub(crate) mod read;
pub(crate) mod read_your_writes;
pub(crate) mod rollback;
pub(crate) mod scan;
pub(crate) mod single;
pub(crate) mod sorted;
mod string_outcome;
pub(crate) mod unsorted;
pub(crate) mod write;
