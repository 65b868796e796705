//! The Redis protocol (RESP): parses requests and encodes replies, without performing I/O.
//!
//! | Module | Purpose |
//! |---|---|
//! | `parse`, `inline` | Incremental request parsing |
//! | `plain_get` | A fast path for GET that bypasses the parser |
//! | `commands` | The command table, and translation into store commands |
//! | `docs`, `syntax` | Replies to COMMAND and its subcommands |
//! | `reply`, `error` | Conversion of store results and errors into Redis replies |
//! | `encode`, `answers` | Encoding and decoding of RESP2 and RESP3 replies |
//! | `glob`, `number` | Redis-compatible glob matching and number parsing |
//! | `compare` | Value digests, and the comparisons of SET and DELEX |
//! | `events` | Keyspace notifications |
//! | `bits`, `lcs` | Bitmap operations and longest common subsequence |
//!
//! The server keeps the connection state and handles commands such as INFO, CLIENT and SCAN, which it receives as an
//! [`Action`](commands::Action).

pub mod answers;
pub mod bits;
pub mod commands;
pub mod compare;
pub mod docs;
pub mod encode;
pub mod error;
pub mod events;
mod inline;
pub mod lcs;
mod number;
pub mod parse;
pub mod plain_get;
pub mod reply;
mod requests;
mod syntax;

pub use kvd_operations::glob;
