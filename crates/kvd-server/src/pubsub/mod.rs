//! Push messages for Redis clients: pub/sub, keyspace notifications and cache invalidations. All threads share this state.
//!
//! | Module | Purpose |
//! |---|---|
//! | `mailbox` | Each connection's queue of messages |
//! | `channels` | Subscriptions |
//! | `order` | The order of the messages of scripts and transactions |
//! | `tracked` | The keys that clients have cached |
//! | `feed`, `relay` | Turning commits into messages, without and with partitions |

pub(crate) mod channels;
pub(crate) mod feed;
pub(crate) mod mailbox;
pub(crate) mod order;
pub(crate) mod relay;
pub(crate) mod tracked;
