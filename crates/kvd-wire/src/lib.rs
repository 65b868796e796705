//! Encoding and decoding of kvd's two protocols: REST (HTTP with JSON or CBOR) and RESP (the Redis protocol).
//!
//! The server and the client share this crate, so they always agree on the protocol. It does no I/O and executes no
//! commands.

pub mod output;
pub mod resp;
pub mod rest;
pub mod text;
