//! Tests RESP request parsing without a socket.

mod frames;
mod support;
