//! Encoding and decoding of kvd's REST protocol (HTTP with JSON or CBOR), and the buffers that `kvd-resp` also uses.
//!
//! The server and the client share this crate, so they always agree on the protocol. It does no I/O and executes no
//! commands.

pub mod output;
pub mod rest;
pub mod text;

/// Request values of at least this many bytes get their own allocation. The store shares large values instead of copying
/// them, and a shared value must not keep an entire read buffer alive.
pub const LARGE_BYTES: usize = 16 << 10;
