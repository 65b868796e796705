//! Tests operations that read before they write: modify rules, transfers, one-shot transactions and interactive
//! transactions. Replies, counters, sizes and journalled effects must match a simple model.

mod attempts;
mod batch_transaction;
mod capacity;
mod cases;
mod databases;
mod interactive;
mod large;
mod model;
mod rules;
mod scans;
mod strategies;
