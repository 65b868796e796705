//! The Redis protocol: bytes to commands and replies to bytes, without I/O.
//!
//! | file | what it owns |
//! |---|---|
//! | `parse`, `inline` | bytes to requests, however they arrive |
//! | `plain_get` | the most frequent request, read without them |
//! | `commands` | the one table of commands, and how the arguments of each become commands for the store |
//! | `docs`, `syntax` | what COMMAND says of them |
//! | `reply`, `error` | the store's replies and refusals, as Redis would give them |
//! | `encode`, `answers` | the shapes of RESP2 and RESP3: written, and taken apart again |
//! | `glob`, `number` | patterns and numbers, as Redis reads them |
//! | `compare` | value digests, and the comparisons of SET and DELEX |
//! | `events` | keyspace notifications |
//! | `bits`, `lcs` | the bits of values; what two values have in common |
//!
//! What a connection remembers, and what only a server can answer (INFO, CLIENT, SCAN, ..), is the server's: it gets those as
//! an [`Action`](commands::Action).

pub mod answers;
pub mod bits;
pub mod commands;
pub mod compare;
pub mod docs;
pub mod encode;
pub mod error;
pub mod events;
pub mod glob;
mod inline;
pub mod lcs;
mod number;
pub mod parse;
pub mod plain_get;
pub mod reply;
mod requests;
mod syntax;
