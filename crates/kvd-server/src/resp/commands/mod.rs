//! The commands that are more than one store command. They work on whichever store the session has.
//!
//! | Module | Purpose |
//! |---|---|
//! | `actions` | Dispatches the commands below, and implements connection and server commands |
//! | `transaction`, `exec` | MULTI and WATCH; EXEC |
//! | `procedure` | Scripts and other commands that run as jobs |
//! | `functions` | FUNCTION |
//! | `scan`, `lcs` | KEYS, SCAN and RANDOMKEY; LCS |
//! | `pubsub`, `tracking` | Pub/sub and client-side caching |
//! | `blocking` | BLPOP and the other commands that wait for members |
//! | `configure`, `wait` | CONFIG SET and WAIT |
//! | `server` | Commands that never wait for keys, and so can also run inside EXEC |
//! | `diagnostics` | SLOWLOG, LATENCY and CONFIG RESETSTAT |
//! | `sizes` | Estimates of response sizes |

pub(crate) mod actions;
pub(crate) mod blocking;
pub(crate) mod configure;
pub(crate) mod diagnostics;
pub(crate) mod exec;
mod functions;
pub(crate) mod lcs;
pub(crate) mod procedure;
pub(crate) mod pubsub;
pub(crate) mod scan;
pub(crate) mod server;
pub(crate) mod sizes;
pub(crate) mod tracking;
pub(crate) mod transaction;
pub(crate) mod wait;
