//! Tests RESP request parsing, command translation and reply encoding without a socket.

mod commands;
mod docs;
mod frames;
mod replies;
mod support;
