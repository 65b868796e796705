//! Tests the engine and its journal on a disk that loses power, fails and fills up.
//!
//! Acknowledged writes must survive and rejected writes must not appear. Recovery must leave no gaps, no revision may
//! be assigned twice, no response may reveal a write that is later lost, and size totals must be exact. Each injected
//! durability bug violates one of these guarantees.

mod appends;
mod collections;
mod crash;
mod databases;
mod deltas;
mod eviction;
mod expiry;
mod failures;
mod full_disk;
mod injected_bugs;
mod life;
mod load;
mod member;
mod model;
mod past;
mod queue_memory;
mod read_your_writes;
mod start;
mod watch_backlog;
