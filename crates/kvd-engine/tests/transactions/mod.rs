//! What looks before it writes: rules, transfers, one-shot transactions, and commands inside open transactions. Whatever comes,
//! the answers, the counters, the sizes and what the journal is given are those of a model as simple as can be.

mod attempts;
mod batch_transaction;
mod cases;
mod databases;
mod interactive;
mod model;
mod room;
mod rules;
mod strategies;
