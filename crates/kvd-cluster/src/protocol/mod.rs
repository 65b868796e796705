//! The data that members replicate, store and exchange. These modules do no I/O.
//!
//! | Module | Contents |
//! |---|---|
//! | `control` | Entry headers, snapshot metadata and the hard state |
//! | `divergence` | Checks for a log that contradicts the leader's |
//! | `entry` | Conversions between openraft's and the journal's entries |
//! | `halt` | The reasons for leaving Raft permanently |
//! | `layout` | The desired placement of replicas, and how it is balanced |
//! | `replicated` | The replicated entries: tokens, settings, zones, client addresses, the access mode and libraries |
//! | `types` | The type configuration for openraft |
//! | `wire` | The messages between members |

pub(crate) mod control;
pub(crate) mod divergence;
pub(crate) mod entry;
pub(crate) mod halt;
pub(crate) mod layout;
pub(crate) mod libraries;
pub(crate) mod replicated;
pub(crate) mod types;
pub(crate) mod wire;
