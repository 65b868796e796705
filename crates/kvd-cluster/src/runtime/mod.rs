//! Helpers for scheduling work. They know nothing about Raft.
//!
//! | Module | Contents |
//! |---|---|
//! | `load` | The number of batches in flight on a node |
//! | `offload` | Blocking work on the async runtime |
//! | `throttle` | Pauses for background work and for writes |
//! | `ticks` | Periodic timers that expire together |

pub(crate) mod load;
pub(crate) mod offload;
pub(crate) mod throttle;
pub(crate) mod ticks;
