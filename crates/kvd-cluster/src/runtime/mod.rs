//! Helpers for scheduling work. They know nothing about Raft.
//!
//! | Module | Contents |
//! |---|---|
//! | `load` | The number of a node's leaders with batches in flight |
//! | `offload` | Blocking work on the async runtime |
//! | `rounds` | Overlapping requests, and their spacing |
//! | `throttle` | Pauses for background work and for writes |
//! | `ticks` | Periodic timers that expire together |
//! | `turns` | An order among concurrent futures |

pub(crate) mod load;
pub(crate) mod offload;
pub(crate) mod rounds;
pub(crate) mod throttle;
pub(crate) mod ticks;
pub(crate) mod turns;
