//! Randomised schedule testing of the engine with shuttle.
//!
//! Each scenario runs a few threads on a real store under many interleavings. No schedule may fail with the unmodified
//! engine, and each injected bug must fail at least one, which shows that the scenarios are effective. Weak memory
//! ordering is covered by the loom tests.
//!
//! ```text
//! RUSTFLAGS="--cfg kvd_shuttle" cargo test -p kvd-engine --test shuttle
//! KVD_SCHEDULES=100 RUSTFLAGS="--cfg kvd_shuttle" cargo test -p kvd-engine --test shuttle   # 100 times more schedules
//! ```
#![cfg(kvd_shuttle)]

mod alone;
mod appends;
mod attempts;
mod batch_transaction;
mod clears;
mod client;
mod databases;
mod durable;
mod eviction;
mod history;
mod large_delete;
mod last_attempts;
mod order;
mod ordered;
mod pipelines;
mod reads;
mod rekeying;
mod relocation;
mod run;
mod structure;
mod taking_back;
mod time;
mod transactions;
mod watching;
