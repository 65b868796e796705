//! Tests of the engine's public interface. The loom and shuttle tests are separate binaries.

#![cfg(not(any(kvd_loom, kvd_shuttle)))]

mod apply;
mod assembly;
mod clear;
mod collections;
mod concurrency;
mod discard;
mod durable;
mod eviction;
mod expiry;
mod expiry_alarm;
mod flooding;
mod histories;
mod history;
mod memory;
mod model;
mod ordered;
mod pins;
mod pipelines;
mod pool;
mod refusal;
mod rekeying;
mod sorted;
mod time_and_views;
mod transactions;
mod updates;
mod watch;
