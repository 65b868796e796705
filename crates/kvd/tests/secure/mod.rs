//! Tests authentication, authorization and TLS with the real binaries.

mod certificates;
mod databases;
mod fence;
mod guarded;
mod messages;
mod saved_files;
mod strangers;
mod tls;
mod token_files;
mod tokens;
