//! The Redis protocol (RESP): parses requests and encodes replies, without performing I/O. `kvd-redis` has the commands.
//!
//! | Module | Purpose |
//! |---|---|
//! | `parse`, `inline`, `requests` | Incremental request parsing |
//! | `plain_get` | A fast path for GET that bypasses the parser |
//! | `encode`, `answers` | Encoding and decoding of RESP2 and RESP3 replies |
//! | `number`, `double` | Numbers, as Redis parses and formats them |
//! | `error`, `events` | The text of error replies and of keyspace notifications |

pub mod answers;
pub mod double;
pub mod encode;
pub mod error;
pub mod events;
pub mod inline;
pub mod number;
pub mod parse;
pub mod plain_get;
mod requests;
